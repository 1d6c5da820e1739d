"""Ends a stream as soon as a check fails, such as that of its caller's permission. Does not depend on gRPC."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable
from time import perf_counter
from typing import Any

IDLE_CHECK_INTERVAL = 1.0
"""Seconds between checks of an idle stream."""

CHECK_SLICE, CHECK_PAUSE = 0.02, 0.005
"""Seconds after which further checks wait, and for how long. After a reload, each may have to verify a certificate."""

type StreamCheck = Callable[[], object]
"""Raises ProtocolError to end a stream."""


class StreamChecker:
    """Checks the streams of one listener. One timer serves all of them, because a timer costs more than a check."""

    def __init__(self) -> None:
        self._idle: dict[asyncio.Timeout, StreamCheck] = {}
        self._errors: dict[asyncio.Timeout, Exception] = {}
        self._has_timer = False

    async def guard_stream(
        self, items: AsyncGenerator[Any], check: StreamCheck, *, checks_items: bool = True
    ) -> AsyncGenerator[Any]:
        """Yield items while `check` passes. It runs periodically while idle, and by default before each item."""
        async with contextlib.aclosing(items):
            while True:
                interruption, item = asyncio.timeout(None), None
                self._idle[interruption] = check
                self._schedule_timer()
                try:
                    async with interruption:
                        item = await anext(items, None)
                except TimeoutError:
                    if interruption not in self._errors:
                        raise
                finally:
                    self._idle.pop(interruption, None)
                    error = self._errors.pop(interruption, None)
                if error is not None:
                    try:
                        raise error
                    finally:
                        del error  # its traceback refers to this frame
                if item is None:
                    return
                if checks_items:
                    check()
                yield item

    def _schedule_timer(self) -> None:
        if self._idle and not self._has_timer:
            self._has_timer = True
            # unsupervised: `_check_idle_streams` never raises
            asyncio.get_running_loop().call_later(IDLE_CHECK_INTERVAL, self._check_idle_streams, [])

    def _check_idle_streams(self, remaining: list[asyncio.Timeout]) -> None:
        remaining, slice_end = remaining or list(self._idle), perf_counter() + CHECK_SLICE
        while remaining:
            if (check := self._idle.get(interruption := remaining.pop())) is None:
                continue
            try:
                check()
            except Exception as error:  # noqa: BLE001  the stream raises it
                del self._idle[interruption]
                self._errors[interruption] = error
                interruption.reschedule(0)
            if remaining and perf_counter() > slice_end:
                # unsupervised: it never raises
                asyncio.get_running_loop().call_later(CHECK_PAUSE, self._check_idle_streams, remaining)
                return
        self._has_timer = False
        self._schedule_timer()
