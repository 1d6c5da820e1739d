"""The calls and observations of the clients during one act, and the faults of the nodes.

Nothing here is read from a node's internals. Times are seconds on the clock of the machine that runs the test.
"""

import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum

SPREAD = 2.0
"""Seconds for a write to reach all nodes of a healthy cluster: a hundred times the usual latency."""

UNSAVED = 5.0
"""Seconds before a kill whose changes may not be on the node's disk, unless they were acknowledged with DISK."""

WINDOW = 10
"""Seconds of a windowed counter's windows."""

LIMIT = 3
"""Hits that a rate limit admits."""

BATCH_KEYS = 10
"""The keys of the batch that is rewritten all the time."""


class Outcome(Enum):
    """The result of a write, as its client saw it."""

    OPEN = "has not been answered yet"
    DONE = "was acknowledged"
    UNKNOWN = "may have taken effect"
    NOTHING = "did nothing"


@dataclass(eq=False, kw_only=True, slots=True)
class Change:
    """A write of any data type.

    Attributes:
        node: the node of the last attempt.
        durable: whether the write was acknowledged with durability DISK.
        sights: each node that returned the write to a reader, and the time of that read.
        dot: the write's id from its acknowledgement, if the response has one.
    """

    node: str = ""
    begun: float = 0.0
    ended: float = float("inf")
    outcome: Outcome = Outcome.OPEN
    durable: bool = False
    sights: list[tuple[str, float]] = field(default_factory=list)
    dot: str = ""


@dataclass(eq=False, kw_only=True, slots=True)
class Write(Change):
    """A write to a key; `value` is None for a delete. Every value is unique.

    Attributes:
        seen: the writes to this key that the writer had seen, and that this write must therefore supersede.
    """

    key: str
    value: str | None
    seen: frozenset[Write]

    def __str__(self) -> str:
        what = f"delete {self.key}" if self.value is None else f"put {self.key} {self.value}"
        return f"`{what}` at {self.node}, which {self.outcome.value}"


@dataclass(frozen=True, slots=True)
class Read:
    """A read of a key by a client that had seen the writes `seen`; `found` is None if the key was absent."""

    node: str
    key: str
    found: Write | None
    seen: frozenset[Write]
    at: float


@dataclass(eq=False, kw_only=True, slots=True)
class Addition(Change):
    """An increment by 4 ** digit, so that the counter's value shows how often each increment was counted."""

    key: str
    digit: int


@dataclass(eq=False, kw_only=True, slots=True)
class WindowIncrement(Addition):
    """An addition to a windowed counter.

    Attributes:
        windows: the numbers of the windows during the call; empty if its node's clock was wrong.
    """

    windows: range = range(0)


@dataclass(frozen=True, slots=True)
class Burst:
    """Hits at a new rate limit within one window, and whether each was allowed. The last one went to a second node."""

    nodes: tuple[str, str]
    begun: float
    ended: float
    allowed: tuple[bool, ...]


@dataclass(slots=True)
class DeletedCounter:
    """A counter that was 1, its delete, and a later increment of 4."""

    key: str
    delete: Change = field(default_factory=Change)
    increment: Change = field(default_factory=Change)


@dataclass(frozen=True, slots=True)
class TimedCall:
    """A write with a TTL, and whether it was rejected with CLOCK_WRONG.

    Attributes:
        ahead: seconds by which the node's clock was ahead.
        since: when the node became ready with that clock.
    """

    node: str
    ahead: float
    since: float
    at: float
    rejected: bool


@dataclass(eq=False, kw_only=True, slots=True)
class Update(Change):
    """A conditional update that appends a unique word to a key. Each site has its own key."""

    key: str
    word: str


@dataclass(slots=True)
class ConfirmedWrite:
    """A put of a new key, of which the node `holder` has confirmed a copy.

    Attributes:
        was_missing: whether a read at the holder, right after the confirmation, found nothing.
    """

    key: str
    holder: str
    is_on_disk: bool
    begun: float
    ended: float
    was_missing: bool = False


@dataclass(frozen=True, slots=True)
class BatchView:
    """The version of each key of the batch, as one reader saw them together."""

    reader: str
    versions: tuple[int, ...]


@dataclass(eq=False, kw_only=True, slots=True)
class Element(Change):
    """An element that one client added to a set.

    Attributes:
        removed: its removal, by the same client in the same session.
    """

    key: str
    name: str
    removed: Change | None = None


@dataclass(eq=False, kw_only=True, slots=True)
class Lease(Change):
    """A key or set element with a TTL, or one that is bound to its node; written while that node's clock was right."""

    key: str
    ttl: float
    node_bound: bool


@dataclass(eq=False, kw_only=True, slots=True)
class Instance(Change):
    """A program that was registered as an instance of a service; no two have one port.

    Attributes:
        ttl: its time to live; 0 if it is registered as long as it runs.
        gone: when it ended, or will.
    """

    port: int
    ttl: float
    gone: float = float("inf")

    def __str__(self) -> str:
        return f"the program at port {self.port}{' with a time to live' if self.ttl else ''}"


@dataclass(frozen=True, slots=True)
class Listing:
    """The instances that a node returned for a gRPC, HTTP or DNS query."""

    node: str
    way: str
    begun: float
    ended: float
    ports: frozenset[int]


@dataclass(eq=False, kw_only=True, slots=True)
class Publication(Change):
    """An event."""

    payload: str


@dataclass(frozen=True, slots=True)
class Told:
    """An event as a subscriber got it."""

    payload: str
    origin: str
    sequence: int
    at: float


@dataclass(frozen=True, slots=True)
class MirrorSample:
    """What the mirror at one address showed: the number of each node's latest beat, and whether it had a problem."""

    beats: Mapping[str, int]
    has_problem: bool


@dataclass(slots=True)
class Subscription:
    """What one subscriber has received.

    Attributes:
        since: when it subscribed.
        last_gap: when it last received a RESET that said that events may be lost.
    """

    since: float
    payloads: set[str] = field(default_factory=set)
    last_gap: float = float("-inf")


@dataclass(frozen=True, slots=True)
class Probe:
    """A write and a read at one node, without a session; `error` is empty if both succeeded.

    `node` is empty for a client that has all addresses.
    """

    node: str
    begun: float
    ended: float
    error: str


@dataclass(frozen=True, slots=True)
class Sighting:
    """A member's status, as one node reported it."""

    observer: str
    member: str
    status: str
    at: float


@dataclass(slots=True)
class Trouble:
    """A fault of one node, with its start and end.

    Attributes:
        here: whether the node's process or disk was affected, and not only the network.
    """

    node: str
    what: str
    here: bool
    begun: float
    ended: float = float("inf")


@dataclass(frozen=True, slots=True)
class Loss:
    """A process ended at `at`, and may have lost the changes after `since`.

    Attributes:
        saved: the time from which writes with durability DISK may be lost too; 0 if the disk was lost.
    """

    node: str
    at: float
    since: float
    saved: float = float("inf")


@dataclass(slots=True)
class Content:
    """The data of one node at the end of an act.

    Converged nodes may differ in leases, which expire by each node's clock, and in their journals.

    Attributes:
        records: the keys of updates and of confirmed writes.
        journal: the values in the node's history of this act's registers.
    """

    registers: dict[str, str] = field(default_factory=dict)
    counters: dict[str, int] = field(default_factory=dict)
    sets: dict[str, set[str]] = field(default_factory=dict)
    leases: set[str] = field(default_factory=set, compare=False)
    windows: dict[tuple[str, int], int] = field(default_factory=dict, compare=False)
    deleted_counters: dict[str, int] = field(default_factory=dict, compare=False)
    records: dict[str, str] = field(default_factory=dict, compare=False)
    journal: set[str] = field(default_factory=set, compare=False)

    def copy(self) -> Content:
        """As it is now."""
        sets = {key: set(elements) for key, elements in self.sets.items()}
        return Content(dict(self.registers), dict(self.counters), sets, set(self.leases))


@dataclass(slots=True)
class Death:
    """The time until all other nodes declared a killed node dead; None if they never did."""

    node: str
    seconds: float | None


class History:
    """All observations of one act."""

    def __init__(self, nodes: Iterable[str]) -> None:  # noqa: PLR0915  one attribute for each kind of observation
        self.nodes = tuple(nodes)
        self.begun = now()
        self.has_faults = True
        """False if the act has only routine operations, such as a rolling restart."""
        self.is_upgrade = False
        """Whether the nodes that stop are of an earlier release."""
        self.spread = SPREAD
        """Seconds for a write to reach all nodes, which is longer on thin links."""
        self.writes: defaultdict[str, list[Write]] = defaultdict(list)
        """By key."""
        self.reads: list[Read] = []
        self.additions: list[Addition] = []
        self.window_increments: list[WindowIncrement] = []
        self.bursts: list[Burst] = []
        self.deleted_counters: list[DeletedCounter] = []
        self.timed_calls: list[TimedCall] = []
        self.updates: list[Update] = []
        self.confirmed_writes: list[ConfirmedWrite] = []
        self.batch_views: list[BatchView] = []
        self.elements: list[Element] = []
        self.leases: list[Lease] = []
        self.instances: list[Instance] = []
        self.listings: list[Listing] = []
        self.trespasses: list[str] = []
        """For each call with limited permissions, the violation; empty if there is none."""
        self.publications: list[Publication] = []
        self.told: dict[str, list[Told | None]] = {}
        """By subscriber; None is a RESET."""
        self.keeps_events = True
        """Whether `event_retention` is longer than any fault."""
        self.beats: list[Publication] = []
        """The events that are published at each node all the time."""
        self.subscriptions: dict[str, Subscription] = {}
        """To the beats, by subscriber."""
        self.samples: list[tuple[float, dict[str, MirrorSample]]] = []
        """When all mirrors were read, and what each showed, by the name of its node."""
        self.misfits: list[str] = []
        """Watch events that were inconsistent with the watcher's copy."""
        self.watched = 0
        self.mirrors: dict[str, Content] = {}
        """Each watcher's copy at the end, by name."""
        self.probes: list[Probe] = []
        self.ended: list[str] = []
        """Nodes that exited unexpectedly, or failed to start."""
        self.sightings: list[Sighting] = []
        self.troubles: list[Trouble] = []
        self.losses: list[Loss] = []
        self.diskless: list[tuple[str, float, float]] = []
        """Which node ran without its data directory, from when to when."""
        self.deaths: list[Death] = []
        self.stalls: list[float] = []
        """The times at which a node was starved of CPU."""
        self.agreed_after: float | None = None
        """Seconds from the healing of the last fault until convergence; None if the nodes never converged."""
        self.looked_at = 0.0
        """When `contents` was read."""
        self.contents: dict[str, Content] = {}
        """At the end, by node."""
        self.former = Content()
        """The converged data at the end of the previous act."""

    @property
    def content(self) -> Content:
        """The data at the end of the act, assuming that the nodes have converged."""
        return next(iter(self.contents.values()), Content())

    def final(self, key: str) -> Write | None:
        """The write whose value a key has at the end."""
        value = self.content.registers.get(key)
        return None if value is None else next((write for write in self.writes[key] if write.value == value), None)

    def is_calm(self, begun: float, ended: float, *, but: str = "") -> bool:
        """Whether no node had a fault in the interval, `but` for one kind of fault."""
        return not any(one.what != but and one.begun <= ended and one.ended >= begun for one in self.troubles)

    def is_stalled(self, begun: float, ended: float) -> bool:
        """Whether a node was starved of CPU in the interval."""
        return any(begun <= stall <= ended for stall in self.stalls)

    def is_kept(self, change: Change) -> bool:
        """Whether an acknowledged write must have survived on some node, given the kills since."""
        if change.outcome is not Outcome.DONE:
            return False
        if not self.is_forgotten(change.node, change.begun, change.ended, durable=change.durable):
            return True
        held = list(change.sights)
        if self.is_calm(change.ended, change.ended + self.spread):
            held += [(node, change.ended + self.spread) for node in self.nodes]
        return any(not self.is_forgotten(node, at, at) for node, at in held)

    def is_heard(self, event: Publication) -> bool:
        """Whether all subscribers must receive an event, because no node was killed after it."""
        is_kept = self.keeps_events and not any(loss.at >= event.begun for loss in self.losses)
        return event.outcome is Outcome.DONE and is_kept

    def was_killed(self, change: Change) -> bool:
        """Whether the process that acknowledged a write was killed afterwards."""
        return change.outcome is Outcome.DONE and any(
            loss.node == change.node and loss.at >= change.ended for loss in self.losses
        )

    def is_orphan(self, change: Change) -> bool:
        """Whether the node that acknowledged a write may have lost it."""
        return self.was_killed(change) and self.is_forgotten(
            change.node, change.begun, change.ended, durable=change.durable
        )

    def is_troubled(self, node: str, begun: float, ended: float, *, here: bool = False) -> bool:
        """Whether a node had a fault in the interval; with `here`, a fault of its process or disk."""
        return any(
            trouble.node == node and trouble.begun <= ended and trouble.ended >= begun and (trouble.here or not here)
            for trouble in self.troubles
        )

    def is_forgotten(self, node: str, begun: float, ended: float, *, durable: bool = False) -> bool:
        """Whether a node may have lost a change from the interval. A response may arrive after the kill."""
        return any(
            loss.node == node and begun <= loss.at and ended >= (loss.saved if durable else min(loss.since, loss.saved))
            for loss in self.losses
        )


def now() -> float:
    """The time in seconds, on the clock of the history."""
    return time.monotonic()
