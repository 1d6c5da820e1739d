"""Checks of the service registry, against what its clients have done."""

from collections.abc import Iterator

from gossip_grpc.lab.sim.checkers.truth import GroundTruth, quiet_seconds
from gossip_grpc.lab.sim.services import FAILOVER_GRACE, ServiceEvent, SimulatedRegistry
from gossip_grpc.lab.sim.world import World
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.registrations import DEREGISTERED_TTL, RECONNECT_GRACE_PERIOD

SERVICE_GRACE = FAILOVER_GRACE + RECONNECT_GRACE_PERIOD + 20.0
"""Seconds after the last fault within which nodes must have detected it, and all grace periods must have ended."""


def longest_service_timer(world: World) -> float:
    """The seconds for which a registry may still write or keep a record after the last action."""
    return 0.0 if world.services is None else SERVICE_GRACE + DEREGISTERED_TTL / 1000


def check_services(world: World, truth: GroundTruth) -> Iterator[str]:
    """All nodes list exactly the instances that have an open call or an unexpired TTL, and were not deregistered."""
    if world.services is None or world.network.cuts or not truth.hosts:
        return
    spec = truth.hosts[0].spec
    detects_failures = spec.heartbeat <= spec.pause and spec.links
    if quiet_seconds(world, truth) * truth.slowest_rate < SERVICE_GRACE or not detects_failures:
        return
    registries = [world.services.registries[host.name] for host in truth.hosts]
    history = [event for event in world.services.events if event.registry.host.cluster == truth.cluster]
    for service in dict.fromkeys(event.action.args[0] for event in history):
        events = [event for event in history if event.action.args[0] == service]
        yield from _check_calls(service, events, registries)
        yield from _check_reconnects(service, events, registries)
        allowed, reason = _expect_listing(service, events, registries, truth)
        for host in truth.hosts:
            found = [
                one.health for _, one in world.services.registries[host.name].state.catalog.iter_instances(service)
            ]
            state = "gone" if not found else "draining" if found == [instances.DRAINING] else "serving"
            if state not in allowed:
                yield f"{service} is {state} at {host.name}, although {reason}"


def _check_calls(service: str, events: list[ServiceEvent], registries: list[SimulatedRegistry]) -> Iterator[str]:
    """Only a deregistration ends a call at a running node."""
    if not any(event.action.verb == "deregister" for event in events):
        for registry in registries:
            for (name, worker), call in registry.calls.items():
                if name == service and call.is_ended:
                    yield f"{registry.host.name} has ended the call of {worker}, and no client deregistered {service}"


def _check_reconnects(service: str, events: list[ServiceEvent], registries: list[SimulatedRegistry]) -> Iterator[str]:
    """A registration with a holder of its own does not return after it was deregistered at all nodes."""
    for event in events:
        is_final = event.action.verb == "deregister" and not event.action.args[1] and event.had_converged
        # Clocks may run fast, and a node that loses its data may have had the only copy of the mark.
        if is_final and event.registry.is_serving and events[-1].time < event.time + DEREGISTERED_TTL / 2000:
            for registry in registries:
                for worker in sorted(event.serving):
                    if (call := registry.calls.get((service, worker))) and call.claim.is_unique and not call.is_ended:
                        yield f"{worker} holds {service} at {registry.host.name}, although it was deregistered"


def _expect_listing(
    service: str, events: list[ServiceEvent], registries: list[SimulatedRegistry], truth: GroundTruth
) -> tuple[set[str], str]:
    """Return the states in which a service's instance may be, and why."""
    last = events[-1]
    has_restarts = any(life.start >= last.time for life in truth.lives)
    if last.action.verb == "deregister" and not last.action.args[1] and last.had_converged and not has_restarts:
        return {"gone"}, "it was deregistered at all nodes"
    calls = [
        (registry.host.name, worker, call.claim.is_draining)
        for registry in registries
        for (name, worker), call in registry.calls.items()
        if name == service and not call.is_ended
    ]
    for node, worker, is_draining in calls:
        # A draining call of the same worker at another node may be the newer one.
        if not is_draining and not any(other == worker and drains for _, other, drains in calls):
            return {"serving"}, f"{worker} holds it at {node}"
    if calls:
        return {"serving", "draining"}, f"{calls[0][1]} holds it at {calls[0][0]}"
    if _is_renewal_current(events, truth):
        return {"serving"}, f"it was renewed at {last.registry.host.name} at {last.time:.3f} s"
    if any(_latest_expiry(event, truth) > truth.now for event in events):
        return {"serving", "gone"}, "no worker drains it"
    return {"gone"}, "it has neither a call nor an unexpired TTL"


def _latest_expiry(event: ServiceEvent, truth: GroundTruth) -> float:
    """The latest time at which a renewal expires, since a restart from disk restarts its TTL. 0 for other actions."""
    if event.action.verb != "renew":
        return 0.0
    restarts = (life.start for life in truth.lives if life.node == event.registry.host.name and life.from_disk)
    started_at: float = max(event.time, *restarts, 0.0)
    return started_at + (SERVICE_GRACE + float(event.action.args[1])) / truth.slowest_rate


def _is_renewal_current(events: list[ServiceEvent], truth: GroundTruth) -> bool:
    """Whether the last action is an unexpired renewal at a running process, which no other node can have overruled."""
    *earlier, last = events
    if last.action.verb != "renew" or not last.registry.is_serving:
        return False
    is_undisputed = all(event.action.verb != "deregister" and event.registry is last.registry for event in earlier)
    return is_undisputed and bool(truth.now < last.time + last.action.args[1] / truth.fastest_rate)
