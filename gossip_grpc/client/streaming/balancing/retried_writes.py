"""Works around two bugs in gRPC's retries of request streams (as of grpcio 1.86).

1. gRPC reports a write as failed if its attempt has just ended, even if the request is kept for a retry. grpc.aio then
   stops sending, so the retry hangs, and replaces the status, which tells whether the call was sent, with INTERNAL. No
   public API prevents either, so `guard_writes` wraps gRPC's private channel and call objects.
2. gRPC silently drops a request that is written while a retry replays the earlier ones. A replay cannot be observed,
   so `ReplayPacer` only makes that rare.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Any

import grpc.aio

STATUS_WAIT = 0.5
"""Seconds after a failed write in which a call that has ended gets its status. Otherwise it counts as being retried."""

BLOCKED_WRITE = 0.01
"""Seconds after which a write may have waited for the backoff of a retry, which is at least twice as long."""

REPLAY_PAUSE, MAX_PAUSES = 0.05, 8
"""Seconds that a replay gets, and how often in a call. A busy process and flow control slow writes too."""


class ReplayPacer:
    """Pauses a request stream after a write that has blocked, because a replay starts at the end of the backoff."""

    def __init__(self, *, has_retry_policy: bool) -> None:
        self._pauses_left = MAX_PAUSES if has_retry_policy else 0

    def take_pause(self, write_seconds: float) -> float:
        """Return the seconds to wait after a write of this duration."""
        if write_seconds < BLOCKED_WRITE or not self._pauses_left:
            return 0.0
        self._pauses_left -= 1
        return REPLAY_PAUSE


def guard_writes(method: Any, *, has_retry_policy: bool) -> None:
    """Apply the corrections to the calls of gRPC's callable, beneath any interceptors."""
    if hasattr(channel := getattr(method, "_channel", None), "call"):
        method._channel = _CoreChannel(channel, has_retry_policy=has_retry_policy)  # noqa: SLF001  see above


class _CoreChannel:
    def __init__(self, channel: Any, *, has_retry_policy: bool) -> None:
        self._channel = channel
        self._wrap_call = _RetriedCall if has_retry_policy else _CoreCall

    def call(self, *arguments: Any, **options: Any) -> _CoreCall:
        return self._wrap_call(self._channel.call(*arguments, **options))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)


class _CoreCall:
    def __init__(self, call: Any) -> None:
        self._call = call

    def set_internal_error(self, _: str) -> None:
        """Do nothing. gRPC then waits for the real status."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)


class _RetriedCall(_CoreCall):
    def __init__(self, call: Any) -> None:
        super().__init__(call)
        self._pacer = ReplayPacer(has_retry_policy=True)

    async def send_serialized_message(self, message: bytes) -> None:
        """Fail only if the call has ended. If its status is merely late, gRPC discards the further requests."""
        started = time.monotonic()
        try:
            await self._call.send_serialized_message(message)
        except grpc.aio.InternalError:
            with suppress(TimeoutError):
                async with asyncio.timeout(STATUS_WAIT):
                    await self._call.status()
            if self._call.done():
                raise
        else:
            if pause := self._pacer.take_pause(time.monotonic() - started):
                await asyncio.sleep(pause)
