"""The ground truth of the checkers: what clients wrote, and what each writer had seen."""

from collections import defaultdict
from collections.abc import Iterator, Set

from gossip_grpc.core.cleanup.past_members import ANNOUNCEMENT_KEY
from gossip_grpc.core.model.records import (
    COUNTER_KINDS,
    Actor,
    Dot,
    Kind,
    Record,
)
from gossip_grpc.lab.sim.checkers.records import Slot, is_leased_key
from gossip_grpc.lab.sim.expiry import may_be_tombstoned
from gossip_grpc.lab.sim.history import ClientWrite
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.world import World


class GroundTruth:
    """The acknowledged client writes of one cluster, indexed for the checkers."""

    def __init__(self, world: World, cluster: str) -> None:
        self.cluster = cluster
        self.machines = [host for host in world.hosts.values() if host.cluster == cluster]
        self.hosts = [host for host in self.machines if host.up]
        self.now = world.now
        names = {host.name for host in self.machines}
        self.writes = [write for write in world.history.writes if write.is_acknowledged and write.node in names]
        self.lives = [life for life in world.history.lives if life.node in names]
        self.slots: dict[Slot, list[Record]] = defaultdict(list)
        self.adds: dict[str, dict[Actor, list[tuple[Dot, int]]]] = defaultdict(lambda: defaultdict(list))
        self.resets: dict[str, list[ClientWrite]] = defaultdict(list)
        self._writes = {dot: write for write in self.writes for dot in write.dots}
        self.requests: dict[tuple[str, str], list[tuple[float, Record]]] = defaultdict(list)
        """Key and request_id -> the written receipts, with their times."""
        for write in self.writes:
            for record in write.records:
                if record.kind is Kind.COUNTER_RECEIPT:
                    self.requests[write.args[0], write.args[2]].append((write.time, record))
                else:
                    self.slots[record.kind, record.slot].append(record)
                    if write.verb == "add":
                        self.adds[write.args[0]][record.slot[1]].append((record.dot, write.args[1]))
            if write.verb == "reset":
                self.resets[write.args[0]].append(write)
        self.deleted_counters = {
            write.args[0]: [one for one in self.writes if one.keys == write.keys]
            for write in self.writes
            if write.verb == "counter-delete"
        }
        """The counters that were ever deleted, each with all its writes."""
        self.folded_counters = self._find_folded_counters()
        """The counters in which an heir may have replaced shares, each with all its writes."""
        rates = [1.0, *(action.args[0] for action in world.schedule.actions if action.verb == "drift")]
        self.slowest_rate, self.fastest_rate = min(rates), max(rates)
        self.rotten: set[Slot] = {(Kind.REGISTER, key) for _, node, key in world.history.rots if node in names}

    def _find_folded_counters(self) -> dict[str, list[ClientWrite]]:
        if not any(host.store.registers.get(ANNOUNCEMENT_KEY) for host in self.machines):
            return {}
        left = {life.node for life in self.lives if life.ended == "leave"}
        return {
            write.args[0]: [one for one in self.writes if one.keys == write.keys]
            for write in self.writes
            if write.verb == "add" and write.node in left
        }

    def intact_slots(self) -> Iterator[tuple[Slot, list[Record]]]:
        """Each uncorrupted slot with its writes. Windows, and deleted and folded counters, have their own checks."""
        for slot, records in self.slots.items():
            is_folded = slot[0] in COUNTER_KINDS and slot[1][0] in self.folded_counters
            if not (slot in self.rotten or records[0].window or is_folded or self.is_of_deleted_counter(slot)):
                yield slot, records

    def is_of_deleted_counter(self, slot: Slot) -> bool:
        """Whether a slot belongs to a counter that was ever deleted."""
        return slot[0] in (Kind.COUNTER_SHARE, Kind.COUNTER_RESET) and slot[1][0] in self.deleted_counters

    def leased_keys(self) -> set[str]:
        """The keys of registers that ever had a TTL or were bound to a node."""
        return {record.slot for _, records in self.intact_slots() for record in records if is_leased_key(record)}

    @staticmethod
    def covers(host: SimulatedHost, record: Record) -> bool:
        """Whether a write is in a host's version vector."""
        return host.store.coverage.covers(record.origin, record.sequence)

    def seen_by_writer(self, record: Record) -> Set[Dot]:
        """The earlier writes to the same slot that the writer of a record had seen."""
        return self._writes[record.dot].seen_dots

    def is_deletion(self, record: Record) -> bool:
        """Whether a record deletes the records that it supersedes, and may itself be purged later."""
        age = (self.now - self._writes[record.dot].time) * self.fastest_rate
        return record.is_tombstone or (record.is_lease and may_be_tombstoned(self.machines, record, age))


def quiet_seconds(world: World, truth: GroundTruth) -> float:
    """Seconds since the last write or fault."""
    actions = (
        one.time for one in world.schedule.actions if one.verb not in ("agree", "check") and one.time < world.now
    )
    return world.now - max((*(write.time for write in truth.writes), *actions), default=0.0)
