"""The shares of windowed counters, in one compact table for each window.

A rate limiter has a share for every client and window, so these shares are not kept as `Record` objects. A table has a
*column* for each writer, which maps a key to one integer: the share's sequence, epoch and sums. Shares are written,
merged and listed in batches. The merge rule is that of the PN-counter (pn_counter.py): the later share of an actor
wins.

Windows are aligned to Unix time, so nodes agree on them without coordination. The wall clock selects the current
window, and hides a window `keep` after its end. Only a timer frees it (timers.py). The keys of a table that have the
same `keep` share one timer, which each new share extends to the window's length plus `keep`.

Like events, windows are in no fingerprint or repair, and dropping them raises no GC floor. They supersede nothing that
lives longer, so they never cause a full sync.
"""

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import count

from gossip_grpc.core.crdt.counter.share_batches import SUM_BITS, SUM_MASK, select_shares, split_keys, to_batch_record
from gossip_grpc.core.model.changes import ChangeLog, ShareChanges
from gossip_grpc.core.model.records import (
    Actor,
    Kind,
    Origin,
    Record,
    ShareBatch,
    Window,
    WindowSums,
    make_actor,
    split_actor,
)
from gossip_grpc.core.model.sorted_keys import SortedItems, SortedKeys
from gossip_grpc.core.model.timers import TimeQueue
from gossip_grpc.core.model.version_vector import Coverage

TABLE_BYTES, KEY_BYTES, SHARE_BYTES = 1_500, 105, 90
"""Approximate memory of an empty table, of a key without its characters, and of a share."""

RECENT_KEYS_DIVISOR = 16
"""A column lists up to this fraction of its keys as recently changed."""

# A packed share has its sequence in the lowest 64 bits, its epoch in the next 64, and its sums above them.
_WORD_MASK = (1 << 64) - 1


class _Column:
    """One origin's shares in one table.

    Attributes:
        highest: the highest sequence so far.
        clock: the highest Lamport clock so far, which stands for the clock of each share.
        recent: includes the keys of all shares with a sequence above `recent_since`, so that a delta for a peer that is
            nearly current needs no scan.
    """

    __slots__ = ("clock", "highest", "recent", "recent_since", "shares")

    def __init__(self) -> None:
        self.shares: dict[str, int] = {}
        self.recent: list[str] = []
        self.highest = self.clock = self.recent_since = 0

    def keys_after(self, sequence: int) -> list[str]:
        """The keys of the shares with a higher sequence."""
        shares = self.shares
        if sequence >= self.recent_since:
            return [key for key in dict.fromkeys(self.recent) if shares.get(key, 0) & _WORD_MASK > sequence]
        return [key for key, share in shares.items() if share & _WORD_MASK > sequence]


class ShareTable:
    """The shares of all keys in one window.

    Attributes:
        totals: the value of each key's counter.
        columns: by origin and layer. A layer above 0 has an origin's further epochs of a key, which are rare.
        keep, other_keeps: the longest `keep` of each key's shares, as a default and its exceptions.
        keys_by_keep: the keys of `other_keeps` by their value, so that a timer finds its own keys.
        timers: when the timer for each `keep` ends.
    """

    __slots__ = ("columns", "keep", "keys", "keys_by_keep", "length", "number", "other_keeps", "timers", "totals")

    def __init__(self, length: int, number: int, keep: int) -> None:
        self.length, self.number, self.keep = length, number, keep
        self.totals: dict[str, int] = {}
        self.keys = SortedKeys()
        self.columns: dict[tuple[Origin, int], _Column] = {}
        self.other_keeps: dict[str, int] = {}
        self.keys_by_keep: dict[int, dict[str, None]] = {}
        self.timers: dict[int, float] = {}

    def keep_of(self, key: str) -> int:
        """Milliseconds for which a key can be read after the window's end."""
        return self.other_keeps.get(key, self.keep) if key in self.totals else 0

    def set_keep(self, key: str, keep: int) -> None:
        """Change the `keep` of a key."""
        if (former := self.other_keeps.pop(key, None)) is not None:
            del self.keys_by_keep[former][key]
            if not self.keys_by_keep[former]:
                del self.keys_by_keep[former]
        if keep != self.keep:
            self.other_keeps[key] = keep
            self.keys_by_keep.setdefault(keep, {})[key] = None

    def added_by(self, key: str, node_ids: Collection[str]) -> int:
        """What all generations of some nodes have added to a key, ignoring resets."""
        columns = self.columns.items()
        return sum([one.shares.get(key, 0) >> 128 & SUM_MASK for (who, _), one in columns if who.node_id in node_ids])

    def shares_of(self, key: str, origin: Origin) -> Iterator[tuple[_Column, int]]:
        """Yield an origin's packed shares of a key, with their columns."""
        layers = count()
        while (column := self.columns.get((origin, next(layers)))) is not None and key in column.shares:
            yield column, column.shares[key]


_NO_TABLE = ShareTable(0, 0, 0)


class ShareTables:
    """The tables of one store.

    Attributes:
        share_count: the number of shares in all tables.
        reset_version: grows whenever a total shrinks.
        listeners: called with a table and the keys whose shares have changed in it.
        reset_listeners: the same for a total that resets or voids affect.
    """

    def __init__(self, changes: ChangeLog) -> None:
        self.share_count = self.reset_version = 0
        self.listeners: list[Callable[[ShareTable, Sequence[str]], None]] = []
        self.reset_listeners: list[Callable[[ShareTable, Sequence[str]], None]] = []
        self._changes = changes
        self._key_bytes = 0
        self._tables: dict[tuple[int, int], ShareTable] = {}  # by length and number
        self._by_origin: dict[Origin, SortedItems[tuple[int, int, int, int]]] = {}  # highest, length, number, layer
        self._queue = TimeQueue[tuple[int, int, int]]()  # length, number, keep; at or before the end of that timer
        self._expiring: dict[tuple[int, int, int], list[str]] = {}  # the keys that are yet to be dropped

    # Reading

    def __len__(self) -> int:
        return len(self._tables)

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory that the tables take."""
        return self.share_count * SHARE_BYTES + self._key_bytes + len(self._tables) * TABLE_BYTES

    def table(self, length: int, number: int) -> ShareTable:
        """The table of a window, or an empty one. Do not modify the result."""
        return self._tables.get((length, number), _NO_TABLE)

    def keys(self, length: int, number: int) -> SortedKeys:
        """The keys that have a window of this length and number."""
        return self.table(length, number).keys

    def lengths(self, prefix: str) -> set[int]:
        """The window lengths of the keys with a prefix."""
        found: set[int] = set()
        for table in self._tables.values():
            if table.length not in found and any(table.keys.after(prefix)):
                found.add(table.length)
        return found

    def origins(self) -> Collection[Origin]:
        """The origins that own a share."""
        return self._by_origin.keys()

    def total(self, key: str, length: int, number: int, unix_milliseconds: int) -> int:
        """The value of a window as clients see it: 0 once its `keep` has run out."""
        table = self._tables.get((length, number), _NO_TABLE)
        age = unix_milliseconds - (number + 1) * length
        return table.totals.get(key, 0) if age < 0 or age < table.keep_of(key) else 0

    def keep_milliseconds(self, window: Window) -> int:
        """Milliseconds for which a window can be read after its end."""
        return self.table(*window[1:]).keep_of(window.key)

    def is_readable(self, window: Window, unix_milliseconds: int) -> bool:
        """Whether a window's `keep` has not run out by the wall clock."""
        return unix_milliseconds < window.end + self.keep_milliseconds(window)

    def timer_end(self, window: Window) -> float | None:
        """When the timer of a window's shares ends; None if it has none."""
        table = self.table(*window[1:])
        return table.timers.get(table.keep_of(window.key)) if window.key in table.totals else None

    def actors(self, window: Window) -> list[Actor]:
        """The owners of a window's shares."""
        return [
            make_actor(origin, column.shares[window.key] >> 64 & _WORD_MASK)
            for (origin, _), column in self.table(*window[1:]).columns.items()
            if window.key in column.shares
        ]

    def live_actor(self, window: Window, origin: Origin) -> Actor | None:
        """The actor under which an origin adds to a window, or None if it has no share."""
        shares = self.table(*window[1:]).shares_of(window.key, origin)
        return next((make_actor(origin, share >> 64 & _WORD_MASK) for _, share in shares), None)

    def get_record(self, window: Window, actor: Actor) -> Record | None:
        """Return an actor's share as a new record."""
        table, (origin, epoch) = self.table(*window[1:]), split_actor(actor)
        for column, share in table.shares_of(window.key, origin):
            if share >> 64 & _WORD_MASK == epoch:
                sums = WindowSums(share >> 128 & SUM_MASK, share >> 128 + SUM_BITS, table.keep_of(window.key))
                return Record(Kind.COUNTER_SHARE, (window, actor), origin, share & _WORD_MASK, column.clock, sums)
        return None

    def missing_from(self, coverage: Coverage) -> list[Record]:
        """Return the shares that a coverage lacks, in batches."""
        batches: list[Record] = []
        for origin, columns in self._by_origin.items():
            covered = coverage.sequence(origin)
            bounds = [bound for first, last in coverage.ranges_above(origin) for bound in (first, last + 1)]
            for _, length, number, layer in columns.items((covered + 1, 0, 0, 0)):
                table = self._tables[length, number]
                column = table.columns[origin, layer]
                keys = column.keys_after(covered)
                if bounds:  # a covered sequence follows an odd number of bounds
                    keys = [key for key in keys if not bisect_right(bounds, column.shares[key] & _WORD_MASK) % 2]
                batches += [to_batch_record(origin, column.clock, one) for one in _read_batches(table, column, keys)]
        return batches

    # Writing

    def draft_batch(
        self, origin: Origin, first: int, period: tuple[int, int, int], keys: Sequence[str], amounts: Iterable[int]
    ) -> ShareBatch:
        """Return an origin's next shares, from sequence `first`, for positive increments of distinct keys.

        `period` is the length, number and `keep` of the window. A new share begins an epoch, which keeps it apart from
        one that was freed here but that a peer may still hold.
        """
        column = self.table(*period[:2]).columns.get((origin, 0))
        get = ({} if column is None else column.shares).get
        sequences = range(first, first + len(keys))
        held = [get(key) or sequence << 64 for key, sequence in zip(keys, sequences, strict=True)]
        sums = [(share >> 128) + amount for share, amount in zip(held, amounts, strict=True)]
        return ShareBatch(*period, keys, sequences, [share >> 64 & _WORD_MASK for share in held], sums)

    def merge(self, origin: Origin, clock: int, batch: ShareBatch, timer_end: float) -> None:
        """Merge shares whose dots are new."""
        table = self._tables.get(batch[:2])
        if table is None:
            table = self._tables[batch[:2]] = ShareTable(*batch[:3])
        if batch.keep == table.keep and not table.other_keeps:
            self._merge_column(table, origin, 0, clock, batch, timer_end)
        else:
            by_keep: dict[int, list[int]] = {}
            for position, key in enumerate(batch.keys):
                by_keep.setdefault(max(batch.keep, table.keep_of(key)), []).append(position)
            for keep, positions in by_keep.items():
                part = select_shares(batch, positions)._replace(keep=keep)
                self._merge_column(table, origin, 0, clock, part, timer_end)
        for listener in self.listeners:
            listener(table, batch.keys)

    def set_total(self, window: Window, total: int) -> None:
        """Set the value of a window that has resets or voids, and so is not the plain sum of its shares."""
        totals = self.table(*window[1:]).totals
        if window.key in totals:
            self.reset_version += total < totals[window.key]
            totals[window.key] = total
            for listener in self.reset_listeners:
                listener(self.table(*window[1:]), [window.key])

    def _merge_column(
        self, table: ShareTable, origin: Origin, layer: int, clock: int, batch: ShareBatch, timer_end: float
    ) -> None:
        column = self._advance_column(table, origin, layer, batch)
        shares, totals, size = column.shares, table.totals, len(column.shares)
        replaced: list[int] = []
        skipped: dict[int, bool] = {}  # by sequence: whether the share belongs in the next layer
        for key, sequence, epoch, sums in zip(batch.keys, batch.sequences, batch.epochs, batch.sums, strict=True):
            old = shares.get(key, 0)
            if not old:
                if key in totals:
                    shares[table.keys.find(key)] = 0  # all columns use one string, which saves a third of the memory
                else:
                    self._key_bytes += KEY_BYTES + len(key)
                    totals[key] = 0
                    table.keys.add(key)
                    if batch.keep != table.keep:
                        table.set_keep(key, batch.keep)
            elif old >> 64 & _WORD_MASK != epoch or old >> 128 > sums:
                skipped[sequence] = old >> 64 & _WORD_MASK != epoch
                continue
            else:
                replaced.append(old & _WORD_MASK)
            shares[key] = (sums << 64 | epoch) << 64 | sequence
            if sums <= SUM_MASK:
                totals[key] += sums - (old >> 128)
            else:
                growth = _net_value(sums) - _net_value(old >> 128)
                self.reset_version += growth < 0
                totals[key] += growth
        self.share_count += len(shares) - size
        merged = batch
        if skipped:
            merged = select_shares(batch, [at for at, one in enumerate(batch.sequences) if one not in skipped])
            if others := [at for at, one in enumerate(batch.sequences) if skipped.get(one)]:
                self._merge_column(table, origin, layer + 1, clock, select_shares(batch, others), timer_end)
        if merged.keys:
            column.clock = max(column.clock, clock)
            timer_end = self._extend_timer(table, merged, timer_end)
            self._changes.add(ShareChanges(origin, replaced, to_batch_record(origin, column.clock, merged), timer_end))

    def _advance_column(self, table: ShareTable, origin: Origin, layer: int, batch: ShareBatch) -> _Column:
        """Return the column for a batch, after updating the two indexes by which deltas find its shares."""
        column, index = table.columns.get((origin, layer)), self._by_origin.setdefault(origin, SortedItems())
        if column is None:
            column = table.columns[origin, layer] = _Column()
        else:
            index.discard((column.highest, table.length, table.number, layer))
        column.highest = max(column.highest, batch.sequences[-1])
        index.add((column.highest, table.length, table.number, layer))
        column.recent += batch.keys
        if len(column.recent) > len(column.shares) // RECENT_KEYS_DIVISOR:
            column.recent, column.recent_since = [], column.highest
        return column

    def _extend_timer(self, table: ShareTable, batch: ShareBatch, timer_end: float) -> float:
        """Put the keys of merged shares on the timer of their `keep`, and return when that timer now ends."""
        keep, timers = batch.keep, table.timers
        if keep != table.keep or table.other_keeps:
            for key in batch.keys:
                if (former := table.keep_of(key)) != keep:
                    timer_end = max(timer_end, timers[former])
                    table.set_keep(key, keep)
        if keep not in timers:
            self._queue.add(timer_end, batch[:3])
        self._expiring.pop(batch[:3], None)
        timers[keep] = max(timers.get(keep, timer_end), timer_end)
        return timers[keep]

    # Expiry

    def drop_expired(self, time: float, most: int) -> int:
        """Drop up to `most` keys whose timers had ended by `time`. Returns how many."""
        dropped = 0
        for entry in self._queue.pop_until(time):
            table, keep = self._tables[entry[:2]], entry[2]
            if table.timers[keep] > time:
                self._queue.add(table.timers[keep], entry)
                continue
            keep_of, default = table.other_keeps.get, table.keep
            candidates = table.totals if keep == default else table.keys_by_keep.get(keep, ())
            keys = self._expiring.pop(entry, None) or list(candidates)
            batch: list[str] = []
            while keys and dropped + len(batch) < most:
                if keep_of(key := keys.pop(), default) == keep and key in table.totals:
                    batch.append(key)
            self._drop_keys(table, batch)
            dropped += len(batch)
            if keys:
                self._expiring[entry] = keys
                self._queue.add(table.timers[keep], entry)
                break
            del table.timers[keep]
            if not table.timers:
                del self._tables[entry[:2]]
        return dropped

    def _drop_keys(self, table: ShareTable, keys: list[str]) -> None:
        for (origin, layer), column in list(table.columns.items()):
            held = [key for key in keys if key in column.shares]
            self._changes.add(ShareChanges(origin, [column.shares.pop(key) & _WORD_MASK for key in held]))
            self.share_count -= len(held)
            if not column.shares:
                del table.columns[origin, layer]
                self._by_origin[origin].discard((column.highest, table.length, table.number, layer))
                if self._by_origin[origin].is_empty:
                    del self._by_origin[origin]
        for key in keys:
            self._key_bytes -= KEY_BYTES + len(key)
            del table.totals[key]
            table.set_keep(key, table.keep)
            table.keys.discard(key)
        for listener in self.listeners:
            listener(table, keys)


def _net_value(sums: int) -> int:
    return (sums & SUM_MASK) - (sums >> SUM_BITS)


def _read_batches(table: ShareTable, column: _Column, keys: list[str]) -> Iterator[ShareBatch]:
    """Yield a column's shares of these keys, grouped by `keep` and sorted by sequence."""
    shares = column.shares
    keys.sort(key=lambda key: shares[key] & _WORD_MASK)
    by_keep: dict[int, list[str]] = {} if table.other_keeps else {table.keep: keys}
    for key in keys if table.other_keeps else ():
        by_keep.setdefault(table.keep_of(key), []).append(key)
    for keep, group in by_keep.items():
        for part in split_keys(group):
            packed = [shares[key] for key in part]
            sequences, epochs = [share & _WORD_MASK for share in packed], [share >> 64 & _WORD_MASK for share in packed]
            yield ShareBatch(table.length, table.number, keep, part, sequences, epochs, [one >> 128 for one in packed])
