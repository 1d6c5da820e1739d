"""Checks of a cluster with sites. They compare each node's view with the paths that really work.

Two running nodes are *linked* if one can dial the other and packets pass both ways. A *side* is a set of nodes that
links connect. The cluster is *calm* when no fault has begun or ended for `SETTLE_SECONDS`.

| check       | invariant                                                                                         |
| ----------- | ------------------------------------------------------------------------------------------------- |
| `deaths`    | no node is declared dead while it is on one side with all running nodes                           |
| `detection` | a crash or a hang in a calm cluster is detected everywhere within the documented time             |
| `views`     | when calm, a node sees exactly the nodes of its side as alive                                     |
| `majority`  | when calm, at most one side has a majority, and a cluster that is whole has it and is in sync     |
| `voters`    | when calm and whole, all nodes have the same voters: the nodes that may vote                      |
| `delivery`  | a small write reaches its side in seconds, even during a bulk load or while a node hangs          |
| `copies`    | a bulk load enters each site about once, and a join at a site that has the data fetches it there  |
| `idle`      | when calm and without writes, a path carries little but heartbeats                                |

A check that another fault disturbs is skipped, and counted in `CheckCounts`. There `calm` stands for `views`,
`majority` and `voters`.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from math import inf

from gossip_grpc.core.members.membership import MemberChange, MemberState
from gossip_grpc.core.model.records import Dot, Kind, value_bytes_of
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sites.coordinator import REDIAL_ROUND_TRIPS
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.scenario import CLIENT_VERBS, SERIES_VERBS, Action
from gossip_grpc.lab.sim.sites.network import SiteNetwork
from gossip_grpc.lab.sim.world import World

SETTLE_SECONDS = 40.0
"""Seconds after a fault or a repair within which all views must be right again."""

KILL_SECONDS, HOST_SECONDS, HANG_SECONDS, LONE_WITNESS_SECONDS = 1.0, 4.5, 9.0, 6.0
"""The detection times of the profile `wan` in docs/faults.md. The last is added if no second node can confirm."""

UNDIALABLE_HANG_SECONDS = 12.0
"""The detection time of a node that one of its two accusers cannot dial."""

DELIVERY_SECONDS = 5.0
"""Seconds in which a small write must arrive, in addition to the delays of the paths."""

MAX_LOAD_COPIES, MAX_INTERRUPTED_COPIES, MAX_JOIN_COPIES = 1.3, 1.5, 0.1
"""The most bytes between sites for each byte of data: in a load, in one whose paths fail, and in a join."""

MIN_BULK_BYTES = 400_000
"""Less data does not outweigh the other traffic, so its copies are not checked."""

MAX_IDLE_RATE, IDLE_SECONDS = 4_000, 15.0
"""The most bytes a second on an average idle path, over this time."""

UNLISTING_BYTES = 500
"""Surplus bridges are unlisted in that time. Each takes a member record, which may add this much to every path."""

MAX_SLACK_PATHS = 10
"""The slowest paths whose delays extend the time limits. The many branches of a hub do not add up."""

RESTART_SECONDS = 10.0
"""A load this soon after a restart counts as interrupted: each seed pushes one chunk before the node can reject it."""

_DATA_KINDS = ("rumor", "fetch", "send")
_PATH_VERBS = ("down", "up", "nat-reset")
_CHECKS_OF_VERBS = {"crash": "detection", "pause": "detection", "put": "delivery"}
_MARGIN = 1e-6  # orders a look at the world before or after the actions of one moment


@dataclass(frozen=True, slots=True)
class CheckCounts:
    """How often each check was due, and how often it was then skipped because faults overlapped."""

    due: Counter[str] = field(default_factory=Counter)
    skipped: Counter[str] = field(default_factory=Counter)

    def __add__(self, other: CheckCounts) -> CheckCounts:
        return CheckCounts(self.due + other.due, self.skipped + other.skipped)

    def admit_check(self, check: str, *, is_disturbed: bool) -> bool:
        """Count a check that is due, and return whether it runs."""
        self.due[check] += 1
        self.skipped[check] += is_disturbed
        return not is_disturbed

    def describe_skipped(self) -> str:
        """The counts as text, such as `copies 2 of 31, delivery 9 of 70`."""
        return ", ".join(f"{check} {self.skipped[check]:,} of {due:,}" for check, due in sorted(self.due.items()))


class SiteChecks:
    """Checks a world that has sites, from its start."""

    def __init__(self, world: World, network: SiteNetwork) -> None:
        self.counts = CheckCounts()
        self._world = world
        self._network = network
        self._faults = [one for one in world.schedule.actions if one.verb not in (*CLIENT_VERBS, "agree", "check")]
        self._sides = self._find_sides()
        self._reunited_at: dict[str, float] = dict.fromkeys(world.hosts, -inf)  # infinite while a node is apart
        self._reported: set[str] = set()
        self._loaded_bytes = 0
        self._is_measuring_load = False  # loads that overlap count as one
        # News may cross every path, and a handshake or a retransmission takes further round trips.
        delays = sorted(6 * path.quality.latency.high + bool(path.quality.loss) for path in world.schedule.paths)
        self._slack = 1 + sum(delays[-MAX_SLACK_PATHS:])
        world.after_change.append(self._on_member_change)
        for time in sorted({0.0, *(fault.time for fault in self._faults)}):
            world.at(time + _MARGIN, self._update_sides)
            world.at(time + SETTLE_SECONDS, self._check_calm)
            world.at(time + SETTLE_SECONDS - IDLE_SECONDS, self._start_idle_period)
        for action in world.schedule.actions:
            world.events.at(action.time + 2 * _MARGIN, self._after_action, action)

    def _report(self, check: str, problem: str) -> None:
        if check not in self._reported:  # the first one has the cause
            self._reported.add(check)
            self._world.record_failure(f"{check}: {problem}")

    # The truth

    def _is_linked(self, one: str, other: str) -> bool:
        network = self._network
        is_dialable = network.can_dial(one, other) or network.can_dial(other, one)
        return is_dialable and not network.is_cut(one, other) and not network.is_cut(other, one)

    def _find_sides(self) -> list[list[str]]:
        rest, sides = [host.name for host in self._world.live_hosts() if not host.paused], []
        while rest:
            sides.append(side := [rest.pop(0)])
            for name in side:
                side.extend(other for other in rest if self._is_linked(name, other))
                rest = [other for other in rest if other not in side]
        return sides

    def _update_sides(self) -> None:
        self._sides = self._find_sides()
        for name in self._world.hosts:
            is_apart = len(self._sides) != 1 or name not in self._sides[0]
            self._reunited_at[name] = inf if is_apart else min(self._reunited_at.get(name, inf), self._world.now)

    def _list_faults(self, since: float) -> list[Action]:
        return [fault for fault in self._faults if since < fault.time <= self._world.now]

    def _after_action(self, action: Action) -> None:
        world, events = self._world, self._world.events
        if action.verb == "leave":  # it ends a few seconds after the action
            for second in range(1, 5):
                world.at(world.now + second, self._update_sides)
        if action.verb in SERIES_VERBS and action.args[2:]:
            size = action.args[1] * action.args[2]
            self._loaded_bytes += size
            is_load = action.verb == "fill" and size >= MIN_BULK_BYTES
            if is_load and action.time >= SETTLE_SECONDS and not self._is_measuring_load:
                self._is_measuring_load = True
                before = self._count_data_bytes() + self._count_backlog_bytes(action.args[0])
                self._poll_copies(action, size, before, is_finished=False)
        elif action.time < SETTLE_SECONDS:
            return
        elif len(self._sides) != 1:
            if check := _CHECKS_OF_VERBS.get(action.verb):
                self.counts.admit_check(check, is_disturbed=True)
        elif action.verb in ("crash", "pause"):
            events.at(action.time + self._detection_limit(action) + self._slack, self._check_detection, action)
        elif action.verb == "put" and world.history.writes and (dots := world.history.writes[-1].dots):
            clock = world.hosts[action.nodes[0]].store.clock.time
            limit = DELIVERY_SECONDS + self._slack
            if any(fault.verb == "nat-reset" for fault in self._list_faults(action.time - DELIVERY_SECONDS)):
                limit += REDIAL_ROUND_TRIPS * 2 * max(path.quality.latency.high for path in world.schedule.paths)
            events.at(action.time + limit, self._check_delivery, action, dots[-1], clock)
        elif action.verb == "join" and self._has_data_nearby(action.nodes[0]):
            self._poll_copies(action, self._loaded_bytes, self._count_data_bytes(), is_finished=False)

    # Failure detection

    def _on_member_change(self, host: SimulatedHost, change: MemberChange) -> None:
        if change.after is not MemberState.DEAD or change.before in (MemberState.DEAD, None):  # None: from a disk
            return
        member, record = self._world.hosts[change.node_id], host.store.members().get(change.node_id)
        is_current = member.up and record is not None and record.origin == member.store.origin
        if is_current and self._world.now > self._reunited_at.get(member.name, inf) + SETTLE_SECONDS:
            self._report("deaths", f"{host.name} declares {member.name} dead, which is running: {change.cause}")

    def _detection_limit(self, action: Action) -> float:
        name, network = action.nodes[0], self._network
        witnesses = [
            other for other in self._sides[0] if network.can_dial(other, name) or network.can_dial(name, other)
        ]
        callers = [other for other in witnesses if network.can_dial(other, name)]
        # Only a node that can dial the host can tell a crash from a hang.
        if not callers or len(callers) == 1 < len(witnesses):
            return UNDIALABLE_HANG_SECONDS + (LONE_WITNESS_SECONDS if len(witnesses) < 2 else 0)
        if action.verb == "pause" or len(callers) < 2:
            return HANG_SECONDS + (LONE_WITNESS_SECONDS if len(witnesses) < 2 else 0)
        if not network.cuts:
            return KILL_SECONDS
        # At a small site, the second monitor is the other end of a bridge, which may be unable to dial.
        is_small_site = sum(not network.is_far(other, name) for other in callers) < 2
        return HANG_SECONDS if is_small_site and len(callers) < len(witnesses) else HOST_SECONDS

    def _check_detection(self, action: Action) -> None:
        name = action.nodes[0]
        faults = self._list_faults(action.time - SETTLE_SECONDS)
        is_disturbed = any(one.time != action.time or one.nodes not in ((), (name,)) for one in faults)
        if not self.counts.admit_check("detection", is_disturbed=is_disturbed):
            return
        late = [other for other in self._sides[0] if self._status_at(other, name) not in (MemberState.DEAD, None)]
        if late and name not in self._sides[0]:
            seconds = self._world.now - action.time
            self._report("detection", f"{seconds:.1f} s after `{action.verb} {name}`, it is not dead for {late}")

    def _status_at(self, observer: str, name: str) -> MemberState | None:
        host = self._world.hosts[observer]
        return host.protocol.engine.membership.status(name) if name in host.store.members() else None

    # Views and voters

    def _check_calm(self) -> None:
        faults = self._list_faults(self._world.now - SETTLE_SECONDS + _MARGIN)
        if self.counts.admit_check("calm", is_disturbed=bool(faults)):
            for check, problem in self._find_calm_problems():
                self._report(check, problem)

    def _find_calm_problems(self) -> Iterator[tuple[str, str]]:
        hosts = self._world.hosts
        engines = {name: hosts[name].protocol.engine for side in self._sides for name in side}
        for side in self._sides:
            for name in side:
                alive = [other for other in hosts if self._status_at(name, other) is MemberState.ALIVE]
                # Nodes that restart during a partition may have no seed in common.
                if not set(alive) <= set(side) or (len(self._sides) == 1 and len(alive) < len(side)):
                    yield "views", f"{name} sees {alive} alive, and is connected to {sorted(side)}"
        # A side on which every node has lost its state knows nothing of the voters.
        informed = [side for side in self._sides if any(hosts[name].life.start == 0 for name in side)]
        claims = [side for side in informed if any(engines[name].sync_state.has_majority for name in side)]
        if len(claims) > 1 and self._faults and self._faults[0].time >= SETTLE_SECONDS:
            yield "majority", f"the sides {claims} each have a majority"
        absent = [host for name, host in hosts.items() if name not in engines]
        may_return = (host.life.ended != "leave" or host.life.has_left_before_joining for host in absent)
        if len(self._sides) != 1 or any(may_return):
            return
        voting = sorted(name for name in engines if hosts[name].is_voter)
        for name, engine in engines.items():
            if not engine.sync_state.has_majority or (self._world.has_converged() and not engine.sync_state.is_in_sync):
                yield "majority", f"all nodes are connected, and {name} {engine.sync_state.problem or 'has no quorum'}"
            voters = [[origin.node_id for origin in one.origins] for one in engine.quorum.voters]
            if [[one for one in names if not hosts[one].left] for names in voters] != [voting]:
                yield "voters", f"{name} has the voters {voters}, and {voting} are running"
        # A vote belongs to a node ID, so sets that differ only in ballots or generations have the same majorities.
        committed = {name: tuple(sorted(engine.quorum.committed)) for name, engine in engines.items()}
        if len(set(committed.values())) > 1:
            yield "voters", f"the nodes have different voters: {committed}"

    # Data

    def _check_delivery(self, action: Action, dot: Dot, clock: int) -> None:
        def has_write(store: Store) -> bool:
            """A later write of the key stands for this one, which is then not broadcast again."""
            record = store.get(Kind.REGISTER, action.args[0])
            return store.coverage.covers(*dot) or (record is not None and record.clock > clock)

        faults = self._list_faults(action.time - SETTLE_SECONDS)
        is_disturbed = len(faults) > 1 or any(fault.verb not in ("pause", "crash", "nat-reset") for fault in faults)
        if not self.counts.admit_check("delivery", is_disturbed=is_disturbed):
            return
        if len(self._sides) == 1 and dot.origin.node_id in self._sides[0]:
            late = [name for name in self._sides[0] if not has_write(self._world.hosts[name].store)]
            if late:
                seconds = self._world.now - action.time
                self._report("delivery", f"{late} lack a write of {dot.origin.node_id} after {seconds:.1f} s")

    def _start_idle_period(self) -> None:
        world = self._world
        if world.has_converged():
            before = self._network.traffic.total()
            world.events.at(world.now + IDLE_SECONDS, self._check_idle_traffic, before, self._count_bridges())

    def _count_bridges(self) -> int:
        return sum(len(host.protocol.engine.lifecycle.member.bridges) for host in self._world.live_hosts())

    def _check_idle_traffic(self, before: int, bridges: int) -> None:
        world = self._world
        start = world.now - IDLE_SECONDS
        is_idle = not any(start <= action.time < world.now for action in world.schedule.actions)
        rate = (self._network.traffic.total() - before) / IDLE_SECONDS / max(len(world.schedule.paths), 1)
        rate -= max(bridges - self._count_bridges(), 0) * UNLISTING_BYTES / IDLE_SECONDS
        is_disturbed = not is_idle or bool(self._list_faults(world.now - SETTLE_SECONDS + _MARGIN))
        if self.counts.admit_check("idle", is_disturbed=is_disturbed) and rate > MAX_IDLE_RATE:
            self._report("idle", f"each path carries {rate:.0f} bytes a second; the limit is {MAX_IDLE_RATE}")

    def _has_data_nearby(self, name: str) -> bool:
        others = [host for host in self._world.live_hosts() if host.name != name]
        has_neighbour = any(not self._network.is_far(name, host.name) for host in others)
        return self._loaded_bytes >= MIN_BULK_BYTES and has_neighbour and not any(host.lacks for host in others)

    def _count_data_bytes(self) -> int:
        return sum(size for (_, _, kind), size in self._network.traffic.items() if kind in _DATA_KINDS)

    def _count_backlog_bytes(self, load_prefix: str) -> int:
        """The bytes of the writes before a load that have yet to enter sites. They are no copies of the load."""
        sizes: dict[Dot, int] = {}
        stores: dict[str, list[Store]] = defaultdict(list)
        for host in self._world.live_hosts():
            stores[host.protocol.engine.lifecycle.member.zone].append(host.store)
            earlier = (one for one in host.store.records() if not str(one.slot).startswith(load_prefix))
            sizes |= {one.dot: value_bytes_of(one.kind, one.slot, one.content) for one in earlier}
        return sum(
            size
            for site in stores.values()
            for dot, size in sizes.items()
            if not any(store.coverage.covers(*dot) for store in site)
        )

    def _poll_copies(self, action: Action, size: int, before: int, *, is_finished: bool) -> None:
        """Wait until all nodes have the data, and a little longer for duplicates that are still on the way."""
        world = self._world
        if not is_finished:
            is_finished = world.has_converged()
            world.at(
                world.now + (5 if is_finished else 1),
                lambda: self._poll_copies(action, size, before, is_finished=is_finished),
            )
            return
        later = (one for one in world.schedule.actions if action.time < one.time <= world.now)
        others = [one for one in later if one.verb in SERIES_VERBS]
        if action.verb == "fill" and others and not world.has_converged():
            self._poll_copies(action, size, before, is_finished=False)
            return
        self._is_measuring_load &= action.verb != "fill"
        size += sum(one.args[1] * one.args[2] for one in others if one.args[2:])
        faults = self._list_faults(action.time)
        is_disturbed = bool(others and action.verb == "join") or any(fault.verb not in _PATH_VERBS for fault in faults)
        if not self.counts.admit_check("copies", is_disturbed=is_disturbed):
            return
        faults += [fault for fault in self._list_faults(action.time - RESTART_SECONDS) if fault.verb == "restart"]
        copies = (self._count_data_bytes() - before) / size / max(len(self._network.sites) - 1, 1)
        limit = MAX_JOIN_COPIES if action.verb == "join" else MAX_INTERRUPTED_COPIES if faults else MAX_LOAD_COPIES
        if copies > limit:
            self._report(
                "copies", f"the {action.verb} at {action.time:g} s took {copies:.2f} copies; the limit is {limit}"
            )
