"""Windows of windowed counters: which ones exist, how long they can be read, and when they are freed.

A window is a PN-counter of its own (counters.py) whose key is a `Window`. Windows are aligned to Unix time, so nodes
agree on them without coordination.

The wall clock decides which window is the current one, and hides a window `keep` after its end. Only a timer frees it
(timers.py). Each record of the window runs for the window's length plus `keep` from its arrival. `EXPIRED_RETENTION`
after the last of these timers, the node drops the window's shares, resets, voids and receipts.

Like events, windows are in no fingerprint or repair, and dropping them raises no GC floor. They supersede nothing that
lives longer, so they never cause a full sync.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator

from gossip_grpc.core.crdt.records import Kind, Record, Window, WindowSums
from gossip_grpc.core.crdt.sorted_keys import SortedKeys
from gossip_grpc.core.crdt.timers import TimeQueue


class _WindowState:
    """The state of one window.

    Attributes:
        timer_end: when the last timer of the window's records ends.
        keep: the longest `keep` of its writers, in milliseconds.
        receipts: its receipts, by slot.
    """

    __slots__ = ("keep", "receipts", "timer_end")

    def __init__(self, timer_end: float) -> None:
        self.timer_end = timer_end
        self.keep = 0
        self.receipts: dict[Hashable, Record] = {}


class Windows:
    """The windows of which one store holds a record."""

    def __init__(self) -> None:
        self._states: dict[Window, _WindowState] = {}
        self._keys: dict[tuple[int, int], SortedKeys] = {}  # by length and number
        self._queue = TimeQueue[Window]()  # keyed by an earlier `timer_end`, so increments need not requeue

    def __len__(self) -> int:
        return len(self._states)

    def add_record(self, record: Record, timer_end: float) -> None:
        """Register a record that has entered its slot, and extend the timer of its window."""
        window: Window = record.slot[0]
        state = self._states.get(window)
        if state is None:
            state = self._states[window] = _WindowState(timer_end)
            self._keys.setdefault(window[1:], SortedKeys()).add(window.key)
            self._queue.add(timer_end, window)
        state.timer_end = max(state.timer_end, timer_end)
        if record.kind is Kind.COUNTER_RECEIPT:
            state.receipts[record.slot] = record
        elif type(record.content) is WindowSums:
            state.keep = max(state.keep, record.content.keep)

    def remove_receipt(self, record: Record) -> None:
        """Unregister a receipt that has left its slot."""
        receipts = self._states[record.slot[0]].receipts
        if receipts[record.slot] is record:
            del receipts[record.slot]

    def timer_end(self, window: Window) -> float | None:
        """When the last timer of a window ends; None if the store holds nothing of it."""
        state = self._states.get(window)
        return None if state is None else state.timer_end

    def keep_milliseconds(self, window: Window) -> int:
        """Milliseconds for which a window can be read after its end."""
        state = self._states.get(window)
        return 0 if state is None else state.keep

    def is_readable(self, window: Window, unix_milliseconds: int) -> bool:
        """Whether a window's `keep` has not run out by the wall clock."""
        return unix_milliseconds < window.end + self.keep_milliseconds(window)

    def keys(self, length: int, number: int) -> SortedKeys:
        """The keys that have a window of this length and number."""
        keys = self._keys.get((length, number))
        return SortedKeys() if keys is None else keys

    def pop_expired(self, time: float) -> Iterator[Record | Window]:
        """Yield the windows whose timers had ended by `time`, and their receipts, for the store to drop.

        Each window is yielded after its receipts, and has been removed from this index by then. The caller may stop
        after any item.
        """
        for window in self._queue.pop_until(time):
            state = self._states[window]
            self._queue.add(state.timer_end, window)
            if state.timer_end > time:
                continue
            yield from list(state.receipts.values())
            self._queue.remove(state.timer_end, window)
            del self._states[window]
            keys = self._keys[window[1:]]
            keys.discard(window.key)
            if keys.is_empty:
                del self._keys[window[1:]]
            yield window
