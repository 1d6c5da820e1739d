"""The simulated world: nodes with the real engine, a network that carries bytes, and virtual time.

The simulation is deterministic: the same schedule and seed produce the same trace, byte for byte. Each component has
its own named random source, so removing one action does not change the others.
"""

from collections.abc import Callable
from functools import partial
from math import nextafter
from typing import Any

from gossip_grpc.common.rate_limit import RateLimit
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import MemberChange
from gossip_grpc.core.messages import CommitRequest, DecisionProgress, HostProbe, Notice, StepDown
from gossip_grpc.core.model.promise import Promise
from gossip_grpc.core.model.records import Dot, Kind, Origin, Record
from gossip_grpc.core.node.addressing import list_remembered_members
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.scheduler import DIVERGED_EVENT, LEASES_DIVERGED_EVENT
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import ProtocolError
from gossip_grpc.lab.sim.calls import SimulatedCalls
from gossip_grpc.lab.sim.connections import SimulatedConnections
from gossip_grpc.lab.sim.disk import SimulatedDisk
from gossip_grpc.lab.sim.events import EventQueue
from gossip_grpc.lab.sim.history import ACKNOWLEDGED, DOWN, PAUSED, ClientHistory, ClientWrite, SessionResponse
from gossip_grpc.lab.sim.host import NO_DEADLINE, SimulatedHost, address_of
from gossip_grpc.lab.sim.links import SimulatedNetwork
from gossip_grpc.lab.sim.scenario import CATALOG_VERBS, SERVICE_VERBS, ClusterSpec, Schedule, StartMode
from gossip_grpc.lab.sim.sites.network import SiteNetwork
from gossip_grpc.lab.sim.stats import SimulationStats
from gossip_grpc.lab.sim.trace import TraceRecorder
from gossip_grpc.node.peers.links import Dial, DiscardChannels, MessageRejected, WriteFrames
from gossip_grpc.node.peers.protocol import Exchange, Output, PeerProtocol
lazy from gossip_grpc.lab.sim.services import SimulatedServices
lazy from gossip_grpc.lab.sim.sites import calls, links, tcp
lazy from gossip_grpc.lab.sim.sites.links import SiteLinks
lazy from gossip_grpc.lab.sim.sites.tcp import SimulatedTcp

SEED_COUNT = 3
"""The number of seed nodes in each cluster."""

PRELOAD_PREFIX = "preload/"
"""The prefix of preloaded registers."""

MAX_SAMPLES = 3_600
"""Approximate maximum number of samples per run: one per second for up to an hour, then less often."""


class World:
    """Hosts, network and virtual time. actions.py adds the actions of a schedule.

    Args:
        schedule: the scenario.
        seed: the random seed.
        trace: records each event; None to disable tracing.

    Attributes:
        now: virtual seconds since the start.
        sites: the network, if the schedule has sites; otherwise None.
        services: the registries, if the schedule registers services; otherwise None.
        hosts: all nodes by name, including those that are down.
        history: the client operations.
        stats: traffic and convergence statistics.
        notices: warnings and errors of engines, with time and node.
        connections: the connections that carry the links between neighbours.
        failures: failed expectations, one line each.
        reaped: the IDs of the members that any node has ever reaped.
        reaped_writes: the dots that clients had written at those members before they were reaped.
        after_input: hooks called with a host when it starts, and after every input of its engine.
        after_heal: hooks called with a host and its notice when it finds different fingerprints at equal coverage.
        after_load: hooks called with a stopped host and the store loaded from its disk, before it starts.
        after_call: hooks called with a host and its response to a client with a session.
        after_registry_write: hooks called with a host and the time, when its registry has written a record.
        after_change: hooks called with a host and a membership change in its view.
        after_progress: hooks called with a host whose conditional writes can continue.
    """

    def __init__(self, schedule: Schedule, seed: int, *, trace: TraceRecorder | None = None) -> None:
        self.schedule = schedule
        self.seed = seed
        self.trace = trace
        self.events = EventQueue()
        self.sites = SiteNetwork(schedule.network, schedule.sites, schedule.paths) if schedule.sites else None
        self.network = self.sites or SimulatedNetwork(schedule.network)
        self.hosts: dict[str, SimulatedHost] = {}
        self.history = ClientHistory()
        self.stats = SimulationStats()
        self.notices: list[tuple[float, str, Notice]] = []
        self.failures: list[str] = []
        self.reaped: set[str] = set()
        self.reaped_writes: set[Dot] = set()
        self.after_input: list[Callable[[SimulatedHost], object]] = []
        self.after_heal: list[Callable[[SimulatedHost, Notice], object]] = []
        self.after_load: list[Callable[[SimulatedHost, Store], object]] = []
        self.after_call: list[Callable[[SimulatedHost, SessionResponse], object]] = []
        self.after_registry_write: list[Callable[[SimulatedHost, float], object]] = []
        self.after_change: list[Callable[[SimulatedHost, MemberChange], object]] = []
        self.after_progress: list[Callable[[SimulatedHost, DecisionProgress], object]] = []
        self._specs = {spec.name: spec for spec in schedule.clusters}
        self._places = {name: place for place, name in enumerate(self._specs)}
        self._clusters: dict[str, list[SimulatedHost]] = {spec.name: [] for spec in schedule.clusters}
        self._at_address: dict[str, SimulatedHost] = {}
        self._moves = 0
        self._kept = {
            action.nodes[0]
            for action in schedule.actions
            if action.verb in ("snapshot", "disk") or (action.verb in ("crash", "leave") and any(action.args))
        }
        parts = (self.events, self.network, self.stats, trace, self._at_address, self.pump)
        self.tcp: SimulatedTcp | None = None
        self.exchanges = SimulatedCalls(*parts)
        self.connections: SimulatedConnections | SiteLinks = SimulatedConnections(*parts)
        if self.sites:
            # They read the constants of the real transport, which imports gRPC.
            self.tcp = tcp.SimulatedTcp(self.events, self.sites, self.hosts)
            self.exchanges = calls.SiteCalls(*parts, tcp=self.tcp)
            self.connections = links.SiteLinks(*parts, self.tcp)
        self._ended = [0, 0, 0]  # rounds of exited processes: started, agreed, failed
        self.services: SimulatedServices | None = None
        for spec in schedule.clusters:
            self._build_cluster(spec)
        has_services = any(action.verb in (*SERVICE_VERBS, *CATALOG_VERBS) for action in schedule.actions)
        if has_services:
            self.services = SimulatedServices(self)
        self._sample_at(1)

    @property
    def now(self) -> float:
        """Virtual seconds since the start."""
        return self.events.now

    @property
    def largest_message(self) -> int:
        """Bytes of the largest message, including its sender field."""
        return self.stats.largest

    def run(self) -> list[str]:
        """Run to the schedule's end. Returns the failed expectations."""
        self.run_until(self.schedule.end)
        return self.failures

    def run_until(self, time: float) -> None:
        """Run until this virtual time."""
        self.events.run_until(time)

    def at(self, time: float, callback: Callable[[], object]) -> None:
        """Call a function at a virtual time."""
        self.events.at(time, callback)

    def live_hosts(self, cluster: str | None = None) -> list[SimulatedHost]:
        """The running hosts of one cluster or of all, including paused ones, in order of creation."""
        return [host for host in self.hosts.values() if host.up and cluster in (None, host.cluster)]

    def list_site_hosts(self, host: SimulatedHost) -> list[SimulatedHost]:
        """The hosts of a host's cluster at its site, including that host and those that are down."""
        return [other for other in self._clusters[host.cluster] if not self.sites or other.zone == host.zone]

    def assign_new_address(self, host: SimulatedHost) -> None:
        """Give a stopped host an unused address. Its old address is silent from now on."""
        self._moves += 1
        del self._at_address[host.address]
        host.address = address_of(len(self._specs), self._moves)
        self._at_address[host.address] = host

    def has_converged(self) -> bool:
        """Whether all live hosts of each cluster have equal digest hashes."""
        return all(self._is_converged(hosts) for hosts in self._clusters.values())

    def record_failure(self, problem: str) -> None:
        """Record a failed expectation. `problem` starts with the name of its check."""
        self.failures.append(f"{problem} (at {self.now:.3f} s)")
        if self.trace is not None:
            self.trace.add_event(self.now, "unmet", what=problem)

    # Startup

    def _build_cluster(self, spec: ClusterSpec) -> None:
        hosts = [self._create_host(spec, number) for number in range(1, spec.nodes + 1)]
        for host in hosts if spec.declared else ():
            host.initial_voters = frozenset(other.name for other in self.list_site_hosts(host))
            host.conditional_prefixes = (f"{host.zone}/",) if self.sites else ("",)
        formed = spec.start is StartMode.FORMED
        stores = self._preformed_stores(spec, hosts) if formed else None
        for index, host in enumerate(hosts):
            self._start_host(host, stores[index] if stores else None, ready=formed)

    def _preformed_stores(self, spec: ClusterSpec, hosts: list[SimulatedHost]) -> list[Store]:
        """Stores as after a restart from disk: each has all members, and the first node's preloaded writes."""
        stores = [Store(host.new_origin(0.0)) for host in hosts]
        for host, store in zip(hosts, stores, strict=True):
            member = host.member_record()._replace(abstains=not spec.declared)  # as the node will announce it
            store.write(Kind.MEMBER, host.name, member._replace(incarnation=1, first_incarnation=1), 0.0)
        records = [record for store in stores for record in store.records()]
        if spec.preload:
            self.history.preloaded[spec.name] = spec.preload
            first = stores[0]
            records += [
                first.write(Kind.REGISTER, f"{PRELOAD_PREFIX}{number}", f"value of {number}, as it was before", 0.0)
                for number in range(1, spec.preload + 1)
            ]
        context = {store.origin: store.coverage.sequence(store.origin) for store in stores}
        for store in stores:
            store.merge(records, 0.0)
            store.learn_context(context)
            store.promise = Promise(ceiling=int(spec.declared))  # or a listed node would start a new generation
        return stores

    def _address_of(self, spec: ClusterSpec, name: str) -> str:
        private = self.sites.private_address(name) if self.sites else None
        return private or address_of(self._places[spec.name], int(name.removeprefix(spec.name)))

    def _create_host(self, spec: ClusterSpec, number: int) -> SimulatedHost:
        name = f"{spec.name}{number}"
        first = [f"{spec.name}{seed}" for seed in range(1, min(spec.nodes, SEED_COUNT) + 1)]
        seeds = [self._address_of(spec, seed) for seed in (self.sites.list_seeds(name) if self.sites else first)]
        host = SimulatedHost(name, number, spec, self._address_of(spec, name), seeds * spec.seeds, self.seed)
        if self.sites:
            site = self.sites.site_of[name]
            host.zone, host.is_voter = site.name, not site.is_branch
            host.clock = lambda: host.monotonic_time(self.now)
        return self._register_host(host)

    def _register_host(self, host: SimulatedHost) -> SimulatedHost:
        if host.name in self._kept:
            host.disk = SimulatedDisk()
        self.hosts[host.name] = host
        siblings = self._clusters[host.cluster]
        host.cores = siblings[0].cores if siblings else [0.0] * host.spec.cores
        siblings.append(host)
        self._at_address[host.address] = host
        return host

    def _start_host(
        self, host: SimulatedHost, store: Store | None = None, *, ready: bool = False, restored: bool = False
    ) -> None:
        host.start(self.now, store=store, ready=ready, restored=restored)
        engine = self._engine_of(host)
        if not host.spec.named:
            host.protocol = PeerProtocol(engine, cluster="default", clock=host.clock)
        if not host.spec.seeds and host.lives > 1:
            remembered = list_remembered_members(host.store)
            host.protocol.addressing.set_seeds(host.seeds, remembered)
            engine.set_seeds(host.seeds, host.monotonic_time(self.now), remembered=remembered.values())
        self._on_host_start(host, "from a backup" if restored else "as from disk" if store is not None else "empty")

    def _on_host_start(self, host: SimulatedHost, how: str) -> None:
        if self.trace is not None:
            self.trace.add_event(self.now, "start", host.name, what=f"{host.store.origin} at {host.address}, {how}")
        self.history.lives.append(host.life)
        self.exchanges.on_host_start(host)
        self.stats.on_host_start(host, {other.name for other in self._clusters[host.cluster]})
        self.pump(host)

    # Inputs and effects

    def pump(self, host: SimulatedHost) -> None:
        """Execute the effects of a running host's protocol after an input, and call the hooks."""
        engine = self._engine_of(host)
        if self.services is not None:
            self.services.restore_when_ready(host)
        for broken in host.invariants.find_violations():
            self.failures.append(f"invariants: {broken} (at {host.name}, {self.now:.3f} s)")
        if host.commits is not None:
            host.commits.submit()
        for effect in host.protocol.take_effects(host.monotonic_time(self.events.now)):
            self._dispatch_effect(host, engine, effect)
        due = host.to_virtual_time(host.protocol.deadline())
        if due < host.timer:
            host.timer = due
            self.events.at(due, self._on_timer, host, engine, due)
        version = host.store.version
        if version != host.version:
            host.version = version
            if host.disk is not None and host.up:
                host.save_store()
            if host.lacks:
                self.stats.on_store_change(host, self.events.now)
            if engine.stats.purged:
                self.history.purged = True
        for hook in self.after_input:
            hook(host)

    def _dispatch_effect(self, host: SimulatedHost, engine: Engine, effect: Output) -> None:  # noqa: PLR0912  one for each effect
        if isinstance(effect, Exchange):
            self.exchanges.start_call(host, engine, effect)
        elif isinstance(effect, HostProbe):
            self.connections.probe_host(host, engine, effect)
        elif isinstance(effect, CommitRequest):
            host.when_committed(partial(self._report_commit, host, engine, effect))
        elif isinstance(effect, WriteFrames) and host.commits is not None:
            host.commits.send_on_link(effect, partial(self.connections.write, host))
        elif isinstance(effect, WriteFrames):
            self.connections.write(host, effect)
        elif isinstance(effect, Dial) and host.spec.links:
            self.connections.dial(host, effect.link)
        elif isinstance(effect, DiscardChannels):
            self.exchanges.discard_channels(host, effect.address)
        elif isinstance(effect, MessageRejected) and self.trace is not None:
            source = effect.link.origin.node_id if effect.link.origin is not None else ""
            self.trace.add_event(self.now, "refused", host.name, source, str(effect.error))
        elif isinstance(effect, MemberChange):
            self._on_member_change(host, effect)
        elif isinstance(effect, Notice):
            self._on_notice(host, effect)
        elif isinstance(effect, DecisionProgress):
            for hook in self.after_progress:
                hook(host, effect)
        elif isinstance(effect, StepDown):
            self.events.at(self.now, self._step_down, host, engine)

    def _report_commit(self, host: SimulatedHost, engine: Engine, request: CommitRequest, is_done: bool) -> None:
        def report() -> None:
            if host.engine is engine:
                engine.on_commit(request, host.monotonic_time(self.now), is_done=is_done)
                self.pump(host)

        self.events.at(self.now, host.handle_input, self.events, report)

    def _on_timer(self, host: SimulatedHost, engine: Engine, due: float) -> None:
        if host.engine is engine and host.timer == due:
            host.handle_input(self.events, self._tick_host, host, self.events.now)

    def _tick_host(self, host: SimulatedHost, due: float) -> None:
        host.timer = NO_DEADLINE
        deadline = host.protocol.deadline()
        now = host.monotonic_time(self.events.now)
        host.follow_wall_clock(self.events.now)
        host.protocol.engine.record_loop_lag(self.events.now - due, now)
        if host.to_virtual_time(deadline) <= self.events.now:
            host.protocol.tick(max(now, deadline))
        self.pump(host)

    def _step_down(self, host: SimulatedHost, engine: Engine) -> None:
        if host.engine is engine:
            self._stop_host(host, "superseded")

    def _on_member_change(self, host: SimulatedHost, change: MemberChange) -> None:
        if change.after is None:
            self.reaped.add(change.node_id)
            writes = (write for write in self.history.writes if write.node == change.node_id)
            self.reaped_writes.update(dot for write in writes for dot in write.dots)
        for hook in self.after_change:
            hook(host, change)
        if self.trace is not None:
            words = f"{change.node_id} {change.before or 'unknown'} > {change.after or 'forgotten'}: {change.cause}"
            self.trace.add_event(self.now, "member", host.name, what=words)

    def _on_notice(self, host: SimulatedHost, notice: Notice) -> None:
        if notice.event in (DIVERGED_EVENT, LEASES_DIVERGED_EVENT):
            self.history.heals += 1
            for hook in self.after_heal:
                hook(host, notice)
        if notice.level in ("error", "warning"):
            self.notices.append((self.now, host.name, notice))
        if self.trace is not None:
            facts = " ".join(f"{name}={value}" for name, value in notice.facts.items())
            self.trace.add_event(self.now, "notice", host.name, what=f"{notice.event} {facts}".rstrip())

    @staticmethod
    def _engine_of(host: SimulatedHost) -> Engine:
        assert host.engine is not None  # noqa: S101 - the host is up
        return host.engine

    # Client writes and process exits

    def _running_host(self, name: str) -> SimulatedHost | None:
        """The host if it is up; otherwise None."""
        host = self.hosts.get(name)
        return host if host is not None and host.up else None

    def write(self, name: str, verb: str, *args: Any) -> ClientWrite:
        """Make a client write at a node now."""
        host = self._running_host(name)
        writer = (host.store.origin, host.store.coverage) if host is not None else None
        write = self.history.begin_write(self.now, name, verb, args, writer)
        if host is None:
            self.history.finish_write(write, DOWN)
        elif host.paused:
            self.history.finish_write(write, PAUSED)
        else:
            self._apply_write(host, write)
        if self.trace is not None:
            dots = " ".join(str(dot.sequence) for dot in write.dots)
            words = " ".join(map(str, (verb, *args)))
            self.trace.add_event(self.now, "write", name, what=f"{words}: {write.outcome} {dots}".rstrip())
        if host is not None and not host.paused:
            self.pump(host)
        return write

    def write_batch(self, name: str, entries: list[PutEntry]) -> None:
        """Put several keys with one call at a node now. The history lists a `put` for each key."""
        host = self._running_host(name)
        if host is None or host.paused:
            return
        writer = host.store.origin, host.store.coverage
        writes = [self.history.begin_write(self.now, name, "put", entry[:2], writer) for entry in entries]
        try:
            records = self._engine_of(host).writes.put_many(entries, host.monotonic_time(self.now))
        except ProtocolError as error:
            for write in writes:
                self.history.finish_write(write, str(error.reason))
            return
        for write, record in zip(writes, records, strict=True):
            self.history.finish_write(write, ACKNOWLEDGED, [record])
        self.stats.on_write(host, records[-1].dot, self.live_hosts(host.cluster), self.now)
        self.pump(host)

    def _apply_write(self, host: SimulatedHost, write: ClientWrite) -> None:
        engine = self._engine_of(host)
        try:
            records = _write_records(engine, write.verb, write.args, host.monotonic_time(self.now))
        except ProtocolError as error:
            self.history.finish_write(write, str(error.reason))
            return
        self.history.finish_write(write, ACKNOWLEDGED, records)
        if records:
            self.stats.on_write(host, records[-1].dot, self.live_hosts(host.cluster), self.now)

    def _stop_host(self, host: SimulatedHost, how: str) -> None:
        counters = self._engine_of(host).stats
        for index, count in enumerate((counters.rounds, counters.rounds_agreed, counters.rounds_failed)):
            self._ended[index] += count
        if self.trace is not None:
            self.trace.add_event(self.now, "stop", host.name, what=how)
        if how.endswith(" disk"):
            host.save_store()
        if how.startswith("leave"):
            host.protocol.links.close(host.monotonic_time(self.now))
            self.pump(host)
        if host.commits is not None:
            self._lose_uncommitted(host, *host.commits.close(is_graceful=how.startswith("leave")))
        host.stop(self.now, how)
        self.connections.on_host_stop(host)
        self.stats.on_host_stop(host, self.now)

    def _lose_uncommitted(self, host: SimulatedHost, origin: Origin, sequence: int) -> None:
        """Record that a process ends with its own writes committed only up to a sequence."""
        own = host.store.origin
        self.history.record_loss(own, sequence if origin == own else 0)
        host.restores += 1  # its knowledge may shrink, as with a backup

    def _is_converged(self, hosts: list[SimulatedHost]) -> bool:
        live = [host.engine for host in hosts if host.engine is not None]
        if not live:
            return True
        fingerprint = live[0].store.fingerprint
        if any(engine.store.fingerprint != fingerprint for engine in live):
            return False
        digest_hash = live[0].digest()[1]
        return all(engine.digest()[1] == digest_hash for engine in live) and self._have_equal_leases(hosts)

    def _have_equal_leases(self, hosts: list[SimulatedHost]) -> bool:
        """Whether the running nodes that have the same members hold the same leases, apart from those about to end."""
        running = [host for host in hosts if host.engine is not None]
        unix_time = max(host.wall_time(self.now) for host in running)
        checksums = {host.store.leases.sums.summarize(unix_time) for host in running}
        return len(checksums) == len({checksum.members for checksum in checksums})

    def _describe_divergence(self, hosts: list[SimulatedHost]) -> str:
        groups: dict[int, list[str]] = {}
        for host in hosts:
            if host.engine is not None:
                groups.setdefault(host.engine.digest()[1], []).append(host.name)
        if len(groups) < 2:
            return "" if not groups or self._have_equal_leases(hosts) else "equal digests, but different leases"
        sizes = sorted(groups.values(), key=len, reverse=True)
        return " | ".join(
            " ".join(names[:8]) + (f" and {len(names) - 8} more" if len(names) > 8 else "") for names in sizes[:4]
        )

    def _sample_at(self, second: int) -> None:
        # just before the full second, so that a write of that moment does not count as unknown to all
        self.events.at(nextafter(second, 0.0), self._take_sample, second)

    def _take_sample(self, second: int) -> None:
        counters = [host.engine.stats for host in self.hosts.values() if host.engine is not None]
        begun, agreed, failed = self._ended
        totals = (
            begun + sum(count.rounds for count in counters),
            agreed + sum(count.rounds_agreed for count in counters),
            failed + sum(count.rounds_failed for count in counters),
        )
        self.stats.take_sample(float(second), self.hosts.values(), totals)
        self._sample_at(second + 1 + int(self.schedule.end) // MAX_SAMPLES)


def _write_records(engine: Engine, verb: str, args: tuple[Any, ...], now: float) -> list[Record]:
    """Validate and execute a client write, as a real node does. Returns the written records."""
    limits = engine.settings.limits
    limits.check_key(args[0])
    record: Record | None
    if verb == "put":
        limits.check_value(args[1])
        ttl, node_bound = args[2:] or (0.0, False)
        return [engine.writes.put(args[0], args[1], now, ttl=round(ttl * 1000), node_bound=node_bound)]
    if verb == "publish":
        return [engine.writes.publish(args[0], args[1], "", now)]
    if verb in ("reset", "counter-delete"):
        return (engine.writes.reset if verb == "reset" else engine.writes.delete_counter)(args[0], now)
    if verb in ("delete", "touch"):
        writes, first = engine.writes, engine.store.next_sequence
        record = writes.delete(args[0], now) if verb == "delete" else writes.touch(args[0], round(args[1] * 1000), now)
        return [record] if record is not None and engine.store.next_sequence > first else []
    if verb in ("add", "window-add", "limit"):
        return _add_to_counter(engine, args, now) if verb == "add" else _add_to_window(engine, verb, args, now)
    if verb == "set-lease":
        limits.check_element(args[1])
        ttl, node_bound = args[2:] or (0.0, False)
        return engine.writes.set_add(args[0], [args[1]], now, ttl=round(ttl * 1000), node_bound=node_bound)
    for element in args[1:]:
        limits.check_element(element)
    change = engine.writes.set_add if verb == "set-add" else engine.writes.set_remove
    return change(args[0], list(args[1:]), now)


def _add_to_window(engine: Engine, verb: str, args: tuple[Any, ...], now: float) -> list[Record]:
    """Add to the current window, or count one hit against a limit. A rejected hit writes nothing."""
    key, number, seconds = args
    window = engine.writes.current_window(key, round(seconds * 1000), now)
    if verb == "window-add":
        record = engine.writes.add(window, number, now)
    else:
        verdict, _ = engine.writes.limit(key, RateLimit(number, window.length), 1, now)
        actor = engine.store.counters.live_actor(window, engine.store.origin)
        record = engine.store.get(Kind.COUNTER_SHARE, (window, actor)) if verdict.allowed else None
    return [] if record is None else [record]


def _add_to_counter(engine: Engine, args: tuple[Any, ...], now: float) -> list[Record]:
    """Increment a counter, as a real node does: a request that was already counted is a no-op."""
    key, amount, *request = args
    request_id = request[0] if request else ""
    if engine.writes.find_duplicate(key, amount, request_id) is not None:
        return []
    record = engine.writes.add(key, amount, now, request_id=request_id)
    receipt = engine.store.get(Kind.COUNTER_RECEIPT, (key, request_id, engine.store.origin))
    return [one for one in (receipt, record) if one is not None]
