"""The checkers for copies. They look at the stores and disks themselves, and never at a version vector.

| check        | invariant                                                                                            |
| ------------ | ---------------------------------------------------------------------------------------------------- |
| `copies`     | each member that a wait names had all writes of its client, and so had the connected node's disk     |
| `lost-event` | a wait reports lost events only if another node has missed one of its client's, or has crashed       |
| `handover`   | a retired node's member had all that the node had accepted or confirmed, and has not retired as well |
| `retirement` | a retiring node rejects writes only briefly, and in a healthy cluster only the last node stays       |
| `last-copy`  | a node counts the writes that no other node has ever held, apart from retired ones                   |
"""

from collections import defaultdict
from collections.abc import Iterable

from gossip_grpc.core.copies.retirement import FINAL_ROUND_TIMEOUT
from gossip_grpc.core.copies.waits import Copy, Durability
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.model.records import Kind, Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.confirmations import Unconfirmed
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.scenario import COPY_VERBS
from gossip_grpc.lab.sim.world import World

MAX_REJECTION = FINAL_ROUND_TIMEOUT + 1.0
"""Seconds for which a retiring node may reject writes."""

RECOVERY_TIME = 15.0
"""Seconds after the last fault from which a cluster counts as healthy."""

Evidence = dict[str, set[Record]]
"""The writes that each member really had when it confirmed a copy."""


class CopyChecks:
    """Checks a world. Each write has a key of its own, so a node has a write exactly if it has its key."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._records: list[Record] = []
        self._events: set[Record] = set()
        self._received: dict[str, set[Record]] = defaultdict(set)  # the events that each node has ever held
        self._stores: dict[Store, str] = {}  # of all processes so far, with their nodes
        self._retired: set[Store] = set()
        self._duties: dict[Store, set[Record]] = defaultdict(set)  # what each has accepted or confirmed
        self._rejecting_since: dict[str, float] = {}
        for host in world.hosts.values():
            self._after_input(host)
        world.after_input.append(self._after_input)

    def _after_input(self, host: SimulatedHost) -> None:
        self._stores[host.store] = host.name
        received = self._received[host.name]
        received.update([one for one in self._events - received if host.store.get(Kind.EVENT, one.slot)])
        if host.engine is None or not host.engine.writes.is_retiring:
            self._rejecting_since.pop(host.name, None)
            return
        since = max(self._rejecting_since.setdefault(host.name, self._world.now), host.adjusted)
        if self._world.now > since + MAX_REJECTION:
            del self._rejecting_since[host.name]
            self._world.record_failure(f"retirement: {host.name} has been rejecting writes since {since:.3f} s")

    def on_write(self, host: SimulatedHost, record: Record) -> None:
        """Record an acknowledged write."""
        if record.kind is Kind.EVENT:
            self._events.add(record)
            return
        self._records.append(record)
        self._duties[host.store].add(record)

    def on_confirm(self, evidence: Evidence, member: SimulatedHost, durability: Durability) -> None:
        """Record what a member has at the moment when it confirms a copy."""
        held = self._list_on_disk(member) if durability is Durability.DISK else self._list_in(member.store)
        evidence[member.name] = held | self._received[member.name]
        self._duties[member.store] |= held

    def _list_in(self, store: Store) -> set[Record]:
        return {record for record in self._records if store.registers.get(record.slot) is not None}

    def _list_on_disk(self, host: SimulatedHost) -> set[Record]:
        return {record for record in self._records if host.disk is not None and host.disk.has_record(record.dot)}

    def _report(self, lacking: Iterable[Record], problem: str) -> None:
        if keys := sorted(str(record.slot) for record in lacking):
            self._world.record_failure(f"{problem} {keys[0]}")

    def check_wait(
        self, host: SimulatedHost, writes: set[Record], nodes: int, copies: list[Copy], evidence: Evidence
    ) -> None:
        """Check a wait that has succeeded."""
        if len(copies) < nodes:
            self._world.record_failure(f"copies: {host.name} names {len(copies)} of {nodes} members")
        for copy in copies:
            self._report(writes - evidence[copy.node_id], f"copies: {host.name} names {copy.node_id}, which lacked")
        if host.disk is not None and len(copies) == nodes:
            unsaved = writes - self._events - self._list_on_disk(host)
            self._report(unsaved, f"copies: the disk of {host.name} lacks the confirmed")

    def check_lost_events(self, host: SimulatedHost, published: set[Record]) -> None:
        """Check a wait that has reported lost events, given all that its client has published."""
        others = [name for name in self._stores.values() if name != host.name]
        has_restarted = len(others) > len(set(others))
        if not has_restarted and all(published <= self._received[name] for name in others):
            self._world.record_failure(f"lost-event: {host.name} reports a loss, although no node has missed an event")

    def check_handover(self, host: SimulatedHost, copies: list[Copy], evidence: Evidence) -> None:
        """Check a retirement that has succeeded. The node's data is gone from now on."""
        duties = self._duties[host.store]
        for copy in copies:
            self._report(duties - evidence[copy.node_id], f"handover: {host.name} leaves, and {copy.node_id} lacked")
        if host.disk is not None and all(copy.durability is not Durability.DISK for copy in copies):
            self._world.record_failure(f"handover: {host.name} leaves with its disk, and has no copy on another")
        self._retired |= {store for store, name in self._stores.items() if name == host.name}
        kept = (self._list_in(store) for store in self._stores if store not in self._retired)
        self._report(duties.difference(*kept), f"handover: {host.name} leaves, and only retired nodes had")

    def check_timeout(self, host: SimulatedHost, started_at: float) -> None:
        """Check a retirement that has timed out."""
        world, harmless = self._world, (*COPY_VERBS, "agree", "check")
        faults = (one for one in world.schedule.actions if one.verb not in harmless and one.time <= world.now)
        if not world.network.plain or any(one.time > started_at - RECOVERY_TIME for one in faults):
            return
        others = [one for one in world.live_hosts() if one is not host and one.engine and not one.engine.leaving]
        if any(one.paused or one.is_disk_failing for one in (host, *others)):
            return
        if heirs := [one.name for one in others if one.disk is not None or host.disk is None]:
            world.record_failure(f"retirement: {host.name} could not leave, although {heirs[0]} is healthy")

    def check_count(self, host: SimulatedHost, found: Unconfirmed | None) -> None:
        """Check a node's count of the writes that exist only there."""
        membership = host.protocol.engine.membership
        others = {store: name for store, name in self._stores.items() if name != host.name}
        statuses = {name: membership.status(name) for name in host.store.members() if name != host.name}
        # A node knows nothing of a retirement before its leave record, and soon replicates to a member that is alive.
        departed = {
            store
            for store, name in others.items()
            if store in self._retired and statuses.get(name) is MemberState.LEFT
            if MemberState.ALIVE not in statuses.values()
        }
        only = self._list_in(host.store).difference(*(self._list_in(one) for one in others if one not in departed))
        if found is not None and found.writes < len(only):
            self._world.record_failure(f"last-copy: {host.name} counts {found.writes} of its {len(only)} only copies")
