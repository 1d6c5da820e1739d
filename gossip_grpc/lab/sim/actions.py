"""Executes the actions of a schedule in a simulated world, and checks its expectations."""

from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import ClassVar

from xxhash import xxh3_64_intdigest

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.changes import ChangeReader
from gossip_grpc.core.model.promise import Standing
from gossip_grpc.core.model.records import Kind
from gossip_grpc.core.node.identity import generation_after
from gossip_grpc.core.node.leaving import LEAVE_RETRY_INTERVAL
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.lab.sim import checkers
from gossip_grpc.lab.sim.conditions.operator import apply_operator_action
from gossip_grpc.lab.sim.conditions.workload import ConditionsWorkload
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.scenario import (
    ANY,
    CATALOG_VERBS,
    CLIENT_VERBS,
    CONDITION_VERBS,
    COPY_VERBS,
    HOLD_VERB,
    NON_VOTER,
    OPERATOR_VERBS,
    SERIES_VERBS,
    SERVICE_VERBS,
    SESSION_VERB,
    Action,
    RepeatedAction,
    Schedule,
)
from gossip_grpc.lab.sim.schedule import format_action
from gossip_grpc.lab.sim.sessions import SessionClients
from gossip_grpc.lab.sim.trace import TraceRecorder
from gossip_grpc.lab.sim.world import World
lazy from gossip_grpc.lab.sim.catalog.workload import CatalogWorkload
lazy from gossip_grpc.lab.sim.commits import SimulatedCommits
lazy from gossip_grpc.lab.sim.copies import workload
lazy from gossip_grpc.lab.sim.copies.workload import CopiesWorkload

MAX_AGREE_POLLS = 1_000
"""Approximate maximum number of convergence checks for one `agree` action."""

AGREE_INTERVAL = 0.01
"""Minimum seconds between two convergence checks of an `agree` action."""


class Simulation(World):
    """A world that runs a schedule.

    Attributes:
        checker: the function that a `check` action runs; by default `checkers.check_invariants`.
        copies: the clients that wait for copies, if the schedule has any.
        conditions: the clients that make conditional writes, likewise.
        catalog: the clients with permanent registrations, likewise.
    """

    def __init__(self, schedule: Schedule, seed: int, *, trace: TraceRecorder | None = None) -> None:
        super().__init__(schedule, seed, trace=trace)
        self.checker: Callable[[World], list[str]] = checkers.check_invariants
        self._clients = SessionClients(self)
        self.copies: CopiesWorkload | None = None
        if any(action.verb in COPY_VERBS for action in schedule.actions):
            self.copies = workload.CopiesWorkload(self, lambda host: self.apply(Action(0.0, "leave", (host.name,))))
        has_conditions = any(action.verb in (*CONDITION_VERBS, HOLD_VERB, SESSION_VERB) for action in schedule.actions)
        self.conditions = ConditionsWorkload(self) if has_conditions else None
        self.catalog: CatalogWorkload | None = None
        if self.services is not None and any(action.verb in CATALOG_VERBS for action in schedule.actions):
            self.catalog = CatalogWorkload(self, self.services)
        for action in schedule.actions:
            self.events.at(action.time, self.apply, action)
        for repeat in schedule.repeats:
            self.events.at(repeat.action.time, self._repeat_action, repeat, 1)

    def apply(self, action: Action) -> None:
        """Execute an action now, ignoring its time. An action that does not apply in the current state is a no-op."""
        if self.trace is not None and action.verb not in CLIENT_VERBS:
            self.trace.add_event(self.now, "action", what=format_action(action))
        if action.verb in CLIENT_VERBS:
            self._run_client_action(action)
        elif self.services is not None and action.verb in SERVICE_VERBS:
            self.services.apply(action)
        elif self.catalog is not None and action.verb in CATALOG_VERBS:
            self.catalog.apply(action)
        elif self.copies is not None and action.verb in COPY_VERBS:
            self.copies.apply(action)
        elif self.conditions is not None and action.verb in (*CONDITION_VERBS, HOLD_VERB, SESSION_VERB):
            self.conditions.apply(action)
        elif action.verb in OPERATOR_VERBS:
            apply_operator_action(self, action)
        else:
            self._actions[action.verb](self, action)

    def _repeat_action(self, repeat: RepeatedAction, count: int) -> None:
        action = repeat.action
        args = tuple(arg.replace("{i}", str(count)) if isinstance(arg, str) else arg for arg in action.args)
        self.apply(action._replace(time=self.now, args=args))
        following = action.time + count * repeat.every  # multiplied, so that rounding errors do not add up
        if following <= repeat.until:
            self.events.at(following, self._repeat_action, repeat, count + 1)

    def _run_client_action(self, action: Action) -> None:
        name = action.nodes[0]
        if name == ANY:
            host = self._pick_writable_host(action)
            if host is None:
                return
            name = host.name
        if action.session:
            self._clients.start_call(action.session, name, action.verb, action.args)
        elif action.verb in SERIES_VERBS:
            self._write_series(name, action)
        else:
            self.write(name, action.verb, *action.args)

    def _write_series(self, name: str, action: Action) -> None:
        prefix, count, *size = action.args
        entries = [
            PutEntry(f"{prefix}{number}", Random(f"{prefix}{number}").randbytes(size[0]) if size else str(number))
            for number in range(1, count + 1)
        ]
        if action.verb == "batch":
            self.write_batch(name, entries)
            return
        for key, value, *_ in entries:
            self.write(name, *(("put", key) if action.verb == "fill" else ("publish", prefix)), value)

    def _pick_writable_host(self, action: Action) -> SimulatedHost | None:
        """A running host that accepts writes, chosen deterministically from the seed and the action."""
        able = [
            host
            for host in self.hosts.values()
            if host.engine is not None and host.engine.ready and not host.engine.leaving and not host.paused
        ]
        if not able:
            return None
        text = f"{self.seed} {self.now!r} {action.verb} {action.args!r}"
        return able[xxh3_64_intdigest(text.encode()) % len(able)]

    def _on_crash(self, action: Action) -> None:
        host = self._running_host(action.nodes[0])
        if host is not None:
            (disk,) = action.args
            self._stop_host(host, "crash disk" if disk else "crash")

    def _on_restart(self, action: Action) -> None:
        host = self.hosts.get(action.nodes[0])
        if host is not None and not host.up:
            store = None
            if host.life.ended.endswith(" disk") and host.disk is not None and host.disk.origin is not None:
                store = host.load_store(self.now)
                for hook in self.after_load:
                    hook(host, store)
            host.seeds = [self.hosts[seed].address for seed in action.args if seed in self.hosts] or host.seeds
            self._start_host(host, store)

    def _on_snapshot(self, action: Action) -> None:
        host = self._running_host(action.nodes[0])
        if host is not None:
            host.save_store()
            host.backup = None if host.disk is None else host.disk.copy()

    def _on_restore(self, action: Action) -> None:
        host = self.hosts.get(action.nodes[0])
        before = None if host is None or host.up or host.backup is None else host.backup.origin
        if host is None or host.backup is None or before is None:
            return  # also if the snapshot was taken before the node joined, so its disk is empty
        (unmarked,) = action.args
        host.disk = host.backup.copy()
        # The `restore` command marks the data directory, so the node starts a new generation. A directory that was
        # copied by hand has no such mark.
        generation = generation_after(before.generation, host.new_origin(self.now).generation, host.random)
        origin = before if unmarked else before._replace(generation=generation)
        store = host.load_store(self.now, origin)
        if unmarked:
            self.history.record_rollback(origin, store.coverage.sequence(origin))
        else:
            store.promise = store.promise._replace(standing=Standing.RESTORED)
        self._start_host(host, store, restored=True)

    def _on_pause(self, action: Action) -> None:
        host = self._running_host(action.nodes[0])
        if host is not None:
            host.paused = host.hindered = True

    def _on_resume(self, action: Action) -> None:
        host = self._running_host(action.nodes[0])
        if host is None or not host.paused:
            return
        host.paused = False
        host.adjusted = self.now
        host.hindered = host.slow > 0 or host.busy > self.now
        waiting = list(host.waiting)
        host.waiting.clear()
        for callback, args in waiting:
            callback(*args)

    def _on_forget(self, action: Action) -> None:
        host = self._running_host(action.nodes[0])
        if host is not None:
            self.connections.blackhole_host(host)
            self.exchanges.blackhole_host(host)

    def _on_cut(self, action: Action) -> None:
        one_way, *groups = action.args
        self.network.cut(groups, one_way=one_way)

    def _on_heal(self, _: Action) -> None:
        self.network.heal()

    def _on_path_change(self, action: Action) -> None:
        if self.sites:
            self.sites.set_path_state(*action.args, is_up=action.verb == "up")

    def _on_nat_reset(self, action: Action) -> None:
        if self.tcp:
            inside = {name for name, host in self.hosts.items() if host.zone == action.args[0]}
            self.tcp.forget_connections(lambda here, there: here in inside and there not in inside)

    def _on_link(self, action: Action) -> None:
        one_way, changes = action.args
        link = replace(self.network.default, **dict(changes))
        if len(action.nodes) == 1:
            self.network.set_node(action.nodes[0], link)
            return
        here, there = action.nodes
        self.network.set_link(here, there, link)
        if not one_way:
            self.network.set_link(there, here, link)

    def _on_slow(self, action: Action) -> None:
        host = self.hosts.get(action.nodes[0])
        if host is not None:
            host.slow = action.args[0] + host.input_seconds
            host.adjusted = self.now
            # queued inputs must be handled before new ones
            host.hindered = host.paused or host.slow > 0 or host.busy > self.now

    def _on_disk(self, action: Action) -> None:
        host = self.hosts.get(action.nodes[0])
        if host is not None:
            if host.commits is None:
                host.save_store()
                host.commits = SimulatedCommits(host, self.events, lambda: self.pump(host))
            host.commits.set_state(action.args[0])

    def _on_skew(self, action: Action) -> None:
        host = self.hosts.get(action.nodes[0])
        if host is None:
            return
        host.step_wall_clock(action.args[0], self.now)
        if self.conditions is not None:
            self.conditions.compare_clocks()
        if host.engine is not None:
            self.pump(host)

    def _on_drift(self, action: Action) -> None:
        host = self.hosts.get(action.nodes[0])
        if host is None:
            return
        host.set_clock_rate(action.args[0], self.now)
        if host.engine is not None:
            self.pump(host)

    def _on_join(self, action: Action) -> None:
        name = action.nodes[0]
        cluster = name.rstrip("0123456789")
        spec = self._specs.get(cluster)
        if spec is None or name in self.hosts:
            return
        host = self._create_host(spec, int(name.removeprefix(cluster)))
        moved = {self._address_of(spec, one.name): one.address for one in self._clusters[cluster]}
        seeds = [self.hosts[seed].address for seed in action.args if seed in self.hosts]
        host.seeds = seeds or [moved.get(seed, seed) for seed in host.seeds]
        first = self.list_site_hosts(host)[0]
        host.initial_voters, host.conditional_prefixes = first.initial_voters, first.conditional_prefixes
        if first.spec.profile is not spec.profile:  # the site has moved
            spec, host.zone = replace(spec, profile=first.spec.profile), first.zone
        host.is_voter &= NON_VOTER not in action.args
        host.spec = spec
        self._start_host(host)

    def _on_leave(self, action: Action) -> None:
        host = self._running_host(action.nodes[0])
        if host is not None and not host.paused:
            self._continue_leave(host, self._engine_of(host), "leave disk" if action.args else "leave")

    def _continue_leave(self, host: SimulatedHost, engine: Engine, how: str) -> None:
        """One step of a graceful leave; mirrors `Node.leave`."""
        if host.engine is not engine:
            return
        pause: float | None = LEAVE_RETRY_INTERVAL
        if not host.paused:
            pause = engine.leave(host.monotonic_time(self.now), is_final=how == "leave" and host.backup is None)
            self.pump(host)
        if pause is None:
            host.life.may_have_left_unnoticed = not self.network.plain and not self._is_leave_known(host)
            host.life.has_left_before_joining = host.name not in host.store.members()
            self._stop_host(host, how)
            host.left = True
        else:
            self.events.at(self.now + pause, self._continue_leave, host, engine, how)

    def _is_leave_known(self, host: SimulatedHost) -> bool:
        """Whether every running peer has the host's leave record, or can get it from a peer that has."""
        record = host.store.members().get(host.name)
        peers = [peer for peer in self.live_hosts(host.cluster) if peer is not host]
        informed = [peer.name for peer in peers if peer.store.members().get(host.name) == record]
        for name in informed:
            reached = (
                peer.name
                for peer in peers
                if not self.network.is_cut(name, peer.name) and not self.network.is_cut(peer.name, name)
            )
            informed.extend([other for other in reached if other not in informed])
        return len(informed) == len(peers)

    def _on_rot(self, action: Action) -> None:
        host = self._running_host(action.nodes[0])
        (key,) = action.args
        if host is not None and host.store.get(Kind.REGISTER, key) is not None:
            # The version vector still includes the dropped record, as it would after disk corruption.
            host.store.forget(Kind.REGISTER, key)
            host.store.changes.read(ChangeReader.INVARIANTS)  # discard the change: the core did not cause it
            self.history.rots.append((self.now, host.name, key))
            self.pump(host)

    def _on_swap(self, action: Action) -> None:
        here, there = (self.hosts.get(name) for name in action.nodes)
        if here is None or there is None:
            return
        here.address, there.address = there.address, here.address
        self._at_address[here.address] = here
        self._at_address[there.address] = there
        for host in (here, there):
            self.connections.blackhole_host(host)

    # Expectations

    def _on_agree(self, action: Action) -> None:
        self._poll_convergence(self.now, self.now + action.args[0])

    def _poll_convergence(self, since: float, end: float) -> None:
        if self.has_converged():
            if self.trace is not None:
                self.trace.add_event(self.now, "agreed", what=f"after {self.now - since:.3f} s")
            return
        if self.now >= end:
            lines = "; ".join(filter(None, map(self._describe_divergence, self._clusters.values())))
            self.record_failure(f"agreement: none within {end - since:g} s: {lines}")
            return
        self.events.at(
            min(self.now + max(AGREE_INTERVAL, (end - since) / MAX_AGREE_POLLS), end),
            self._poll_convergence,
            since,
            end,
        )

    def _on_check(self, _: Action) -> None:
        for problem in self.checker(self):
            self.record_failure(problem)

    # The handlers that `apply` dispatches to, by action name.
    _actions: ClassVar[dict[str, Callable[[Simulation, Action], None]]] = {
        "crash": _on_crash,
        "restart": _on_restart,
        "snapshot": _on_snapshot,
        "restore": _on_restore,
        "pause": _on_pause,
        "resume": _on_resume,
        "forget": _on_forget,
        "cut": _on_cut,
        "heal": _on_heal,
        "link": _on_link,
        "down": _on_path_change,
        "up": _on_path_change,
        "nat-reset": _on_nat_reset,
        "slow": _on_slow,
        "disk": _on_disk,
        "skew": _on_skew,
        "drift": _on_drift,
        "join": _on_join,
        "leave": _on_leave,
        "rot": _on_rot,
        "swap": _on_swap,
        "agree": _on_agree,
        "check": _on_check,
    }
