"""The values that the client history allows for counters, windows and rate limits."""

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence

from gossip_grpc.core.model.records import COUNTER_KINDS, Actor, Deletion, Dot, Epoch, Kind, Record, Window, actors_of
from gossip_grpc.core.replica.store import Store
from gossip_grpc.lab.sim.history import ClientWrite
from gossip_grpc.lab.sim.host import SimulatedHost

WINDOW_VERBS = ("window-add", "limit")


class CounterBounds:
    """The range in which each counter of one cluster must stay on every node, even in the middle of a sync."""

    def __init__(self) -> None:
        self._increments: dict[str, list[tuple[Dot, int]]] = defaultdict(list)
        self._checked: dict[tuple[str, str], int] = {}  # the last value, by node and counter
        self._cancelled: set[str] = set()  # counters in which a reset, a delete or a void may cancel an increment

    def record_write(self, write: ClientWrite) -> None:
        """Record an acknowledged write."""
        if write.verb == "add" and write.records:
            self._increments[write.args[0]].append((write.dots[-1], write.args[1]))
        if write.verb in ("reset", "counter-delete") or (write.verb == "add" and len(write.records) > 1):
            self._cancelled.add(write.args[0])

    def find_violations(self, host: SimulatedHost) -> Iterator[str]:
        """Report the changed counters that have more than was ever added, or lack an increment that the node covers."""
        store = host.store
        for key, increments in self._increments.items():
            value = store.counters.value(key)
            if self._checked.get((host.name, key)) == value:
                continue
            self._checked[host.name, key] = value
            least = most = 0
            for dot, amount in increments:
                must_count = key not in self._cancelled and store.coverage.covers(*dot)
                least += amount if must_count or amount < 0 else 0
                most += amount if must_count or amount > 0 else 0
            if not least <= value <= most:
                yield f"{host.name} says that counter {key} is {value}; its increments allow {least} to {most}"


def window_violations(
    writes: Iterable[ClientWrite], hosts: Sequence[SimulatedHost], now: float, rate: float
) -> Iterator[str]:
    """No increment of a window is lost or invented, and no node admits more hits than the limit.

    Args:
        writes: the acknowledged writes with one of `WINDOW_VERBS`.
        hosts: the running nodes.
        now: virtual time.
        rate: speed of the fastest monotonic clock, relative to virtual time.
    """
    windows: dict[Window, list[ClientWrite]] = defaultdict(list)
    totals: dict[str, int] = defaultdict(int)
    for write in writes:
        key, number, length = write.args
        if not write.records:
            if write.verb == "limit" and totals[key] < number:
                yield f"{write} was rejected after only {totals[key]} hits"
            continue
        totals[key] += _window_increment(write)
        earlier = windows[write.records[-1].slot[0]]
        # After its first timer could have fired, a node may have freed a window that a skewed clock returns to.
        if write.verb == "limit" and earlier and write.time < earlier[0].time + length / rate:
            known = sum(_window_increment(one) for one in earlier if one.dots[-1] in write.seen_dots)
            if known >= number:
                yield f"{write} was admitted although its node had received {known} hits"
        earlier.append(write)
    for window, increments in windows.items():
        is_kept = now < increments[0].time + window.length / 1000 / rate
        for host in hosts:
            covered = sum(_window_increment(one) for one in increments if host.store.coverage.covers(*one.dots[-1]))
            value = host.store.counters.value(window)
            if not (covered if is_kept else 0) <= value <= sum(map(_window_increment, increments)):
                yield f"{host.name} counts {value} in window {window.number} of {window.key}, and covers {covered}"


def _window_increment(write: ClientWrite) -> int:
    return 1 if write.verb == "limit" else int(write.args[1])


def deleted_counter_violations(
    key: str, writes: Sequence[ClientWrite], host: SimulatedHost, *, has_purged: bool
) -> Iterator[str]:
    """An increment that no delete had seen is never lost, and a deleted one stays deleted.

    The documented exception: an increment that arrives after the purge may bring back the earlier ones of its share.

    Args:
        key: a counter that was deleted, and has no requests.
        writes: its increments, resets and deletes.
        host: the node to check.
        has_purged: whether a node may have purged the delete after its whole retention.
    """
    covers = host.store.coverage.covers
    least = most = 0
    for increments, cancels in _by_actor(writes).values():
        covered = [share.content for share, _ in increments if covers(*share.dot)]
        received = max(covered, default=(0, 0))
        cancelled = max((one.content[:2] for one in cancels if covers(*one.dot)), default=(0, 0))
        may_return = has_purged and _has_late_increment(increments, cancels)
        for share, amount in increments:
            if cancelled < share.content <= received:
                least, most = least + amount, most + amount
            elif may_return and share.content <= received:
                least, most = least + min(amount, 0), most + max(amount, 0)
    if not least <= (value := host.store.counters.value(key)) <= most:
        yield f"{host.name} says that counter {key} is {value}; what it covers makes {least} to {most}"


def folded_counter_violations(
    key: str, writes: Sequence[ClientWrite], host: SimulatedHost, reaped: Container[str]
) -> Iterator[str]:
    """After convergence, each increment counts once, unless a reset had seen it. Only the client history is used.

    The documented exceptions: a reset by a reaped node may miss a fold, and a delete may meet a late write.
    """
    covers = host.store.coverage.covers
    known = [write for write in writes if write.dots and covers(*write.dots[-1])]
    cancels = [write for write in known if write.verb != "add"]
    is_exact = all(write.verb == "reset" and write.node not in reaped for write in cancels)
    least = most = 0
    for increments, _ in _by_actor(writes).values():
        received = max((share.sequence for share, _ in increments if covers(*share.dot)), default=0)
        seen = [share.sequence for share, _ in increments if any(share.dot in one.seen_dots for one in cancels)]
        for share, amount in increments:
            if max(seen, default=0) < share.sequence <= received:
                least, most = least + amount, most + amount
            elif share.sequence <= received and not is_exact:
                least, most = least + min(amount, 0), most + max(amount, 0)
    if not least <= (value := host.store.counters.value(key)) <= most:
        yield f"{host.name} says that counter {key} is {value}; its increments make {least} to {most}"


def has_late_write(writes: Sequence[ClientWrite]) -> bool:
    """Whether a share of a counter grew after a delete had seen it, or was reset by a node unaware of the delete."""
    cancels = [(record, write) for write in writes for record in write.records if record.kind is Kind.COUNTER_RESET]
    has_late_reset = any(
        reset.slot == delete.slot and delete.dot not in write.seen_dots and reset.dot not in deleting.seen_dots
        for reset, write in cancels
        for delete, deleting in cancels
        if type(delete.content) is Deletion and type(reset.content) is not Deletion
    )
    return has_late_reset or any(_has_late_increment(*entry) for entry in _by_actor(writes).values())


def _has_late_increment(increments: list[tuple[Record, int]], cancels: list[Record]) -> bool:
    deletes = [one.content[:2] for one in cancels if type(one.content) is Deletion]
    return bool(deletes) and any(share.content > min(deletes) for share, _ in increments)


def _by_actor(writes: Sequence[ClientWrite]) -> dict[Actor, tuple[list[tuple[Record, int]], list[Record]]]:
    """For each actor: its shares with the amount that each added, and the resets and deletes of those shares."""
    found: dict[Actor, tuple[list[tuple[Record, int]], list[Record]]] = defaultdict(lambda: ([], []))
    for write in writes:
        for record in write.records:
            if record.kind is Kind.COUNTER_SHARE:
                found[record.slot[1]][0].append((record, write.args[1]))
            elif record.kind is Kind.COUNTER_RESET:
                found[record.slot[1]][1].append(record)
    return found


def classify_deleted(store: Store) -> tuple[set[Dot], set[Dot]]:
    """The counter records of a store that are tombstones, and those that must not be in its fingerprint."""
    records = [record for record in store.records() if record.kind in COUNTER_KINDS and record.window is None]
    actors = {(record.slot[0], actor) for record in records for actor in actors_of(record)}
    deleted = {slot for slot in actors if _is_deleted(store, slot)}
    dead = set(deleted)
    voids = [{(one.slot[0], actor) for actor in actors_of(one)} for one in records if one.kind is Kind.COUNTER_VOID]
    while revived := {slot for joined in voids if not joined <= dead for slot in joined & dead}:
        dead -= revived
    tombstones = {record.dot for record in records if (record.slot[0], actors_of(record)[0]) in dead}
    return tombstones, tombstones | {
        one.dot for one in records if one.kind is Kind.COUNTER_SHARE and one.slot in deleted
    }


def _is_deleted(store: Store, slot: tuple[str, Actor]) -> bool:
    share, reset = store.get(Kind.COUNTER_SHARE, slot), store.get(Kind.COUNTER_RESET, slot)
    is_delete = reset is not None and type(reset.content) is Deletion
    if share is None:
        return reset is not None or type(slot[1]) is Epoch
    return reset is not None and is_delete and reset.content[:2] >= share.content
