"""The resets, voids and receipts of windowed counters, and when they are freed.

Each window of a key is a PN-counter of its own (pn_counter.py). Most windows have only shares (share_tables.py). Their
other records are ordinary ones, and each runs a timer from its arrival. They are dropped after the last of these
timers, but never before the shares, which would otherwise count again.
"""

from collections.abc import Hashable, Iterable, Iterator

from gossip_grpc.core.crdt.counter.share_tables import ShareTables
from gossip_grpc.core.model.records import Kind, Record, Window
from gossip_grpc.core.model.timers import TimeQueue


class _WindowState:
    """When the last timer of one window's records ends, and its receipts by slot."""

    __slots__ = ("receipts", "timer_end")

    def __init__(self, timer_end: float) -> None:
        self.timer_end = timer_end
        self.receipts: dict[Hashable, Record] = {}


class WindowRecords:
    """The windows of which one store holds a reset, a void or a receipt."""

    def __init__(self, shares: ShareTables) -> None:
        self._shares = shares
        self._states: dict[tuple[str, int, int], _WindowState] = {}
        self._queue = TimeQueue[Window]()  # keyed by an earlier `timer_end`, so new records need not requeue

    def add_record(self, record: Record, timer_end: float) -> None:
        """Register a record that has entered its slot, and extend the timer of its window."""
        window: Window = record.slot[0]
        state = self._states.get(window)
        if state is None:
            state = self._states[window] = _WindowState(timer_end)
            self._queue.add(timer_end, window)
        state.timer_end = max(state.timer_end, timer_end)
        if record.kind is Kind.COUNTER_RECEIPT:
            state.receipts[record.slot] = record

    def remove_receipt(self, record: Record) -> None:
        """Unregister a receipt that has left its slot."""
        receipts = self._states[record.slot[0]].receipts
        if receipts[record.slot] is record:
            del receipts[record.slot]

    def select_windows(self, keys: Iterable[str], length: int, number: int) -> list[Window]:
        """Those windows of the keys that have such records."""
        states = self._states
        return [Window(key, length, number) for key in keys if (key, length, number) in states] if states else []

    def timer_end(self, window: Window) -> float | None:
        """When the last timer of a window's records ends; None if it has no such records."""
        state = self._states.get(window)
        return None if state is None else state.timer_end

    def pop_expired(self, time: float) -> Iterator[Record | Window]:
        """Yield the windows whose timers had ended by `time`, and their receipts, for the store to drop.

        Each window is yielded after its receipts, and has been removed from this index by then. The caller may stop
        after any item.
        """
        for window in self._queue.pop_until(time):
            state, shares_end = self._states[window], self._shares.timer_end(window)
            end = state.timer_end if shares_end is None else max(state.timer_end, shares_end)
            self._queue.add(end, window)
            if end > time:
                continue
            yield from list(state.receipts.values())
            self._queue.remove(end, window)
            del self._states[window]
            yield window
