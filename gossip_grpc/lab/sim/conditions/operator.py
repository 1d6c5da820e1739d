"""The actions with which an operator, or a scheduler such as Kubernetes, changes the voters of a site."""

from dataclasses import replace

from gossip_grpc.errors import LocalError
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.scenario import Action, Profile
from gossip_grpc.lab.sim.world import World


def apply_operator_action(world: World, action: Action) -> None:
    """Execute one of `OPERATOR_VERBS`. A changed setting takes effect at the node's next start."""
    if (host := world.hosts.get(action.nodes[0])) is None:
        return
    match action.verb:
        case "declare":
            for other in world.list_site_hosts(host):
                other.initial_voters = frozenset(action.nodes)
        case "reload":
            for name in action.nodes:
                _reload_list(world, world.hosts.get(name))
        case "claim":
            for other in world.list_site_hosts(host):
                other.conditional_prefixes += (f"{action.args[0]}/",)
        case "move":
            host.spec, host.zone = replace(host.spec, profile=Profile.WAN), action.args[0]
        case "readdress" if not host.up:
            world.assign_new_address(host)
        case "resolve":
            _replace_seeds(world, host, action.nodes[1:])
        case "forget-absent":
            _forget_absent_members(world, host)


def _reload_list(world: World, host: SimulatedHost | None) -> None:
    """A paused node handles SIGHUP when it resumes."""

    def reload() -> None:
        if host is not None and host.engine is not None:
            host.engine.set_initial_voters(host.initial_voters, host.monotonic_time(world.now))
            world.pump(host)

    if host is not None and host.up:
        host.handle_input(world.events, reload)


def _replace_seeds(world: World, host: SimulatedHost, names: tuple[str, ...]) -> None:
    host.seeds = [world.hosts[name].address for name in names if name in world.hosts]
    if host.engine is not None and not host.paused:
        host.engine.set_seeds(host.seeds, host.monotonic_time(world.now))
        world.pump(host)


def _forget_absent_members(world: World, host: SimulatedHost) -> None:
    """Mirrors `gossip-grpc members forget --absent`, which ends at the first error."""
    if (engine := host.engine) is None or host.paused:
        return
    try:
        for name in engine.list_blocking_members():
            engine.forget_member(name, host.monotonic_time(world.now))
    except LocalError:
        pass
    world.pump(host)
