"""Deadlines that share timers, because a timer costs a tenth of a small call, and few deadlines are ever reached."""

import asyncio
from collections.abc import Callable, Hashable

CALL_RESOLUTION = 0.01
"""Seconds by which a call may outlive its deadline."""


class Deadlines[T: Hashable]:
    """Calls `on_due` with each item at most `resolution` seconds after its deadline."""

    def __init__(self, on_due: Callable[[T], None], resolution: float = CALL_RESOLUTION) -> None:
        self._on_due = on_due
        self._resolution = resolution
        self._loop = asyncio.get_running_loop()
        self._slot_of: dict[T, float] = {}
        self._slots: dict[float, tuple[dict[T, None], asyncio.TimerHandle]] = {}

    def add(self, item: T, deadline: float) -> None:
        """Set an item's finite deadline, in the loop's time, unless the item has one."""
        if item in self._slot_of:
            return
        number = self._slot_of[item] = deadline // self._resolution + 1
        if (slot := self._slots.get(number)) is None:
            # unsupervised: each slot has its own timer
            timer = self._loop.call_at(number * self._resolution, self._expire_slot, number)
            slot = self._slots[number] = {}, timer
        slot[0][item] = None

    def discard(self, item: T) -> None:
        """Remove an item's deadline, if it has one."""
        if (number := self._slot_of.pop(item, None)) is not None:
            items, timer = self._slots[number]
            del items[item]
            if not items:
                timer.cancel()
                del self._slots[number]

    def close(self) -> None:
        """Release the callback after the last item, because it may refer to this object's owner."""
        del self._on_due

    def _expire_slot(self, number: float) -> None:
        items, _ = self._slots.pop(number)
        for item in items:
            del self._slot_of[item]
        for item in items:
            self._on_due(item)
