"""The history of client operations: each call, its result, and the writes that its node had seen.

The checkers use it as ground truth. It never influences the simulated nodes.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence, Set
from typing import Any, NamedTuple

from gossip_grpc.core.model.records import Dot, Origin, Record
from gossip_grpc.core.model.version_vector import Coverage, Ranges
from gossip_grpc.core.replica.store import Store

ACKNOWLEDGED = "acknowledged"
DOWN = "down"
PAUSED = "paused"
LOST = "lost"

SlotKey = tuple[str, ...]
"""The target of a write: ("register", key), ("counter", key), ("window", key), ("event", topic) or
("set", key, element).
"""

_KINDS = {
    "put": "register",
    "delete": "register",
    "touch": "register",
    "end-touches": "register",
    "fill": "register",
    "add": "counter",
    "reset": "counter",
    "counter-delete": "counter",
    "window-add": "window",
    "limit": "window",
    "publish": "event",
}


def slot_keys(verb: str, args: Sequence[Any]) -> tuple[SlotKey, ...]:
    """The targets of a client operation."""
    kind = _KINDS.get(verb)
    if kind is not None:
        return ((kind, args[0]),)
    return tuple(("set", args[0], element) for element in (args[1:2] if verb == "set-lease" else args[1:]))


class SessionResponse(NamedTuple):
    """A node's response to a client with a session.

    Attributes:
        session: the session's name.
        key: the register that was read or written; None for other data types.
        records: the written records, or the record that was read, even if it is a tombstone; empty if there was none.
        wrote: whether the call was a write.
    """

    session: str
    key: str | None
    records: tuple[Record, ...]
    wrote: bool


class ClientWrite:
    """One write call of a client.

    Attributes:
        number: its index in the history.
        time: virtual seconds.
        node: the node that received the call.
        origin: that node's id and generation at the time; None if it was down.
        verb: one of the schedule's `CLIENT_VERBS`.
        args: as in `Action.args`.
        keys: its targets; several for set elements.
        records: the records that the engine wrote; empty for a no-op or an unacknowledged call.
        outcome: `acknowledged`, `down`, `paused` (no response and no effect), `lost` (its node crashed before the
            commit), or the reason of the rejection.
    """

    __slots__ = ("_history", "_knew", "args", "keys", "node", "number", "origin", "outcome", "records", "time", "verb")

    def __init__(
        self,
        history: ClientHistory,
        time: float,
        node: str,
        origin: Origin | None,
        verb: str,
        args: tuple[Any, ...],
        knew: dict[Origin, tuple[int, Ranges]],
    ) -> None:
        self.number = len(history.writes)
        self.time = time
        self.node = node
        self.origin = origin
        self.verb = verb
        self.args = args
        self.keys = slot_keys(verb, args)
        self.records: tuple[Record, ...] = ()
        self.outcome = DOWN
        self._history = history
        self._knew = knew

    @property
    def is_acknowledged(self) -> bool:
        """Whether the client received an acknowledgement."""
        return self.outcome == ACKNOWLEDGED

    @property
    def is_rejected(self) -> bool:
        """Whether the call had no effect, because the node was down or paused, or rejected it."""
        return self.outcome != ACKNOWLEDGED

    @property
    def dots(self) -> tuple[Dot, ...]:
        """The dots of the records written."""
        return tuple(record.dot for record in self.records)

    @property
    def seen_dots(self) -> SeenDots:
        """Dots of earlier writes to the same targets that the writer covered just before this one."""
        return SeenDots(self, self._history)

    def had_seen(self, dot: Dot) -> bool:
        """Whether the writer covered an earlier write to the same targets."""
        sequence, above = self._knew.get(dot.origin, (0, []))
        if dot.sequence <= sequence:
            return True
        index = bisect_right(above, (dot.sequence, float("inf"))) - 1
        return index >= 0 and dot.sequence <= above[index][1]

    def __repr__(self) -> str:
        words = " ".join(map(str, (self.verb, *self.args)))
        return f"Write({self.time:.3f} {self.node} {words}: {self.outcome} {', '.join(map(str, self.dots))})"


class SeenDots(Set[Dot]):
    """The dots that a writer had seen. Computed lazily, because lookups are far more common than iteration."""

    def __init__(self, write: ClientWrite, history: ClientHistory) -> None:
        self._write = write
        self._history = history

    def __contains__(self, dot: object) -> bool:
        # No need to compare positions in the history: a writer cannot have covered later writes.
        return isinstance(dot, Dot) and self._history.has_write(dot, self._write.keys) and self._write.had_seen(dot)

    def __iter__(self) -> Iterator[Dot]:
        for write in self._history.writes_to(*self._write.keys):
            if write.number >= self._write.number:
                return
            yield from (dot for dot in write.dots if self._write.had_seen(dot))

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __repr__(self) -> str:
        return f"{{{', '.join(map(str, self))}}}"


class ProcessRun:
    """One run of a node's process.

    Attributes:
        node: the node's name.
        start: virtual seconds.
        from_disk: whether it started with the state that the previous run persisted.
        end: virtual seconds; None while it runs.
        ended: `crash`, `crash disk` (its state was kept), `leave` or `leave disk`; empty while it runs.
        restored: whether it started from a backup.
        has_left_before_joining: whether it had no member record in which to announce its leave.
        may_have_left_unnoticed: whether a network fault kept its leave from a peer, which may take it for crashed.
    """

    __slots__ = (
        "_origin",
        "_store",
        "end",
        "ended",
        "from_disk",
        "has_left_before_joining",
        "may_have_left_unnoticed",
        "node",
        "restored",
        "start",
    )

    def __init__(self, node: str, store: Store, start: float, *, from_disk: bool, restored: bool = False) -> None:
        self.node = node
        self._origin = store.origin
        self._store: Store | None = store
        self.start = start
        self.from_disk = from_disk
        self.restored = restored
        self.end: float | None = None
        self.ended = ""
        self.may_have_left_unnoticed = self.has_left_before_joining = False

    @property
    def origin(self) -> Origin:
        """The latest id and generation of the process."""
        return self._origin if self._store is None else self._store.origin

    def close(self, end: float, ended: str) -> None:
        """Record the end of the run."""
        self._origin = self.origin
        self._store = None  # free the store
        self.end = end
        self.ended = ended

    def __repr__(self) -> str:
        return f"Life({self.origin} from {self.start:.3f} to {self.end}, {self.ended or 'lasts'})"


class ClientHistory:
    """All client writes, process runs and injected corruption.

    Attributes:
        writes: in order of time.
        lives: the process runs, in order of their start.
        rots: (time, node, key) of each record that corruption removed.
        lost: the dots of the writes that a crash took before their commit.
        heals: how often a node found different fingerprints at equal version vectors.
        purged: whether any node has purged a tombstone.
        preloaded: cluster -> number of registers `preload/1` ... that all its nodes started with. They are not in
            `writes`.
    """

    def __init__(self) -> None:
        self.writes: list[ClientWrite] = []
        self.lives: list[ProcessRun] = []
        self.rots: list[tuple[float, str, str]] = []
        self.lost: set[Dot] = set()
        self.heals = 0
        self.purged = False
        self.preloaded: dict[str, int] = {}
        self._about: defaultdict[SlotKey, list[ClientWrite]] = defaultdict(list)
        self._writers: defaultdict[SlotKey, dict[Origin, None]] = defaultdict(dict)
        self._dots: defaultdict[SlotKey, set[Dot]] = defaultdict(set)
        self._undone: list[tuple[Origin, int, int]] = []

    def writes_to(self, *keys: SlotKey) -> Iterator[ClientWrite]:
        """The acknowledged writes to any of these targets, in order and without duplicates."""
        found = {write.number: write for key in keys for write in self._about.get(key, ())}
        return iter([found[number] for number in sorted(found)])

    def keys(self) -> list[SlotKey]:
        """The targets of all acknowledged writes, in the order of their first write."""
        return list(self._about)

    def has_write(self, dot: Dot, keys: Iterable[SlotKey]) -> bool:
        """Whether an acknowledged write to any of these targets has the dot."""
        return any(dot in self._dots.get(key, ()) for key in keys)

    def record_rollback(self, origin: Origin, backup: int) -> None:
        """Record that a node resumes the same origin from a backup, and so has lost its later writes."""
        written = (dot.sequence for write in self.writes for dot in write.dots if dot.origin == origin)
        self._undone.append((origin, backup, max(written, default=0)))

    def record_loss(self, origin: Origin, committed: int) -> None:
        """Record that an origin's writes above a sequence have ended with its process, unseen by any peer."""
        for write in self.writes:
            if write.is_acknowledged and any(dot.origin == origin and dot.sequence > committed for dot in write.dots):
                write.outcome = LOST
                self.lost.update(write.dots)
                for key in write.keys:
                    self._about[key].remove(write)
                    self._dots[key].difference_update(write.dots)

    def is_rolled_back(self, dot: Dot) -> bool:
        """Whether a write is newer than the backup from which its node resumed."""
        return any(dot.origin == origin and first < dot.sequence <= last for origin, first, last in self._undone)

    def begin_write(
        self,
        time: float,
        node: str,
        verb: str,
        args: tuple[Any, ...],
        writer: tuple[Origin, Coverage] | None,
    ) -> ClientWrite:
        """Record the start of a client's call.

        Args:
            time: virtual seconds.
            node: the node that receives the call.
            verb: the operation.
            args: its arguments.
            writer: the node's current origin and version vector; None if it is down.
        """
        knew: dict[Origin, tuple[int, Ranges]] = {}
        if writer is not None:
            coverage = writer[1]
            for key in slot_keys(verb, args):
                for origin in self._writers.get(key, ()):
                    knew[origin] = (coverage.sequence(origin), list(coverage.ranges_above(origin)))
        write = ClientWrite(self, time, node, writer[0] if writer else None, verb, args, knew)
        self.writes.append(write)
        return write

    def finish_write(self, write: ClientWrite, outcome: str, records: Sequence[Record] = ()) -> None:
        """Record the result of a call."""
        write.outcome = outcome
        write.records = tuple(records)
        if outcome != ACKNOWLEDGED:
            return
        for key in write.keys:
            self._about[key].append(write)
            for record in records:
                self._writers[key][record.origin] = None
                self._dots[key].add(record.dot)
