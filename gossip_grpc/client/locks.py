"""Holds a lock and follows a leader, in blocking and asyncio form. lock_steps.py decides on each step."""

from __future__ import annotations

import asyncio
import queue
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Self

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import ClientCall
from gossip_grpc.client.lock_steps import MAX_POLL_SECONDS, RETRY_DELAY, HoldState, Steps, is_transient
from gossip_grpc.client.operations import locks
from gossip_grpc.client.results import LockInfo
from gossip_grpc.client.runners import AsyncCallRunner, CallRunner
from gossip_grpc.client.tasks import list_awaiting_tasks
from gossip_grpc.errors import GossipError

MAX_SLEEP = 0.25
"""Seconds after which a wait reads the clock again, because timers stand still while the machine is suspended."""

MAX_WITHDRAWAL_WAIT = 1.0
"""Seconds for which a failed or cancelled caller waits for its release, because the process may be about to exit."""

_releases: set[asyncio.Task[None]] = set()
"""The event loop refers to its tasks only weakly."""


class _BaseHold:
    def __init__(self, state: HoldState) -> None:
        self._state = state
        self._entry = threading.Lock()

    def _enter_once(self) -> None:
        """Two blocks that share one hold would not exclude each other, and a later one would have no lock."""
        if not self._entry.acquire(blocking=False) or self._state.is_released:
            raise RuntimeError("a hold can be entered only once; call `lock` again for each block")

    @property
    def name(self) -> str:
        """The lock's name."""
        return self._state.name

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier hold."""
        return self._state.token

    @property
    def seconds_left(self) -> float:
        """For how long the hold is valid even without another renewal."""
        return self._state.seconds_left

    @property
    def is_held(self) -> bool:
        """Whether the hold is certainly still valid. Once this is False, it stays False."""
        return self._state.seconds_left > 0


class Hold(_BaseHold):
    """A held lock, which a thread renews. Leaving its `with` block raises `LockLostError` if it has ended too early."""

    def __init__(self, client: CallRunner, state: HoldState) -> None:
        super().__init__(state)
        self._client = client
        self._is_over = threading.Event()
        # The thread starts first, because a process that cannot start one, as at its exit, could not use the lock.
        work: queue.Queue[Callable[[], None]] = queue.Queue()
        thread = _start_thread(lambda: work.get()())  # noqa: PLW0108 - the thread must do the waiting
        try:
            _run_steps(client, state.acquire(), time.sleep)
        except BaseException:
            state.is_released = True
            work.put(self.release)
            thread.join(MAX_WITHDRAWAL_WAIT)
            raise
        work.put(self._renew)

    def _renew(self) -> None:
        _run_steps(self._client, self._state.renew(), lambda seconds: self._is_over.wait(min(seconds, MAX_SLEEP)))
        self._is_over.set()

    def wait_lost(self, timeout: float | None = None) -> bool:
        """Wait until the hold has ended, for at most `timeout` seconds. Returns whether it has."""
        end = time.monotonic() + (float("inf") if timeout is None else checked.check_seconds("timeout", timeout))
        while (left := min(self.seconds_left, end - time.monotonic())) > 0:
            self._is_over.wait(min(left, MAX_SLEEP))
        return not self.is_held

    def release(self) -> None:
        """Give the lock up. If no node confirms that, a thread keeps trying."""
        state = self._state
        state.is_released = True
        self._is_over.set()
        try:
            if state.needs_release:
                _run_steps(self._client, state.release(), time.sleep)
        finally:
            if state.needs_release:
                with suppress(RuntimeError):  # without a thread the TTL ends the hold, as the log has said
                    _start_thread(lambda: _run_steps(self._client, state.keep_releasing(), time.sleep))

    def __enter__(self) -> Self:
        self._enter_once()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        is_lost = not (self.is_held or self._state.is_released or self._state.is_inherited)
        self.release()
        if is_lost and kind is None:
            raise self._state.explain_loss()


class AsyncHold(_BaseHold):
    """A lock that is held inside `async with`. Its loss cancels the block, which then raises `LockLostError`."""

    def __init__(self, client: AsyncCallRunner, state: HoldState) -> None:
        super().__init__(state)
        self._client = client
        self._tasks: list[asyncio.Task[None]] = []
        self._has_cancelled = False
        self._creator: asyncio.Task[object] | None = None
        with suppress(RuntimeError):  # no event loop runs yet
            self._creator = asyncio.current_task()

    async def __aenter__(self) -> Self:
        self._enter_once()
        try:
            await _run_steps_async(self._client, self._state.acquire())
        except Exception, asyncio.CancelledError:
            await self._release(MAX_WITHDRAWAL_WAIT)
            raise
        self._block = asyncio.current_task()
        # `gather` enters in a task that ends at once. The block then runs in the nearest of these tasks that is left.
        owners = [self._block, self._creator, *list_awaiting_tasks()]
        renewals = asyncio.create_task(_run_steps_async(self._client, self._state.renew()))
        self._tasks = [renewals, asyncio.create_task(self._cancel_at_loss(renewals, owners))]
        return self

    async def _cancel_at_loss(self, renewals: asyncio.Task[None], owners: list[asyncio.Task[object] | None]) -> None:
        while (left := self.seconds_left) and not renewals.done():
            await asyncio.wait([renewals], timeout=min(left, MAX_SLEEP))
        self._block = next((task for task in owners if task is not None and not task.done()), None)
        self._has_cancelled = self._block is not None and self._block.cancel()

    async def __aexit__(self, kind: object, *_: object) -> None:
        is_lost = not self.is_held or self._has_cancelled
        for task in self._tasks:
            task.cancel()
        is_own_cancel = self._has_cancelled and self._block is not None and self._block.uncancel() == 0
        await self._release(None)
        if is_lost and (kind is None or (is_own_cancel and kind is asyncio.CancelledError)):
            raise self._state.explain_loss()

    async def _release(self, max_wait: float | None) -> None:
        """Wait for the first attempt. A task makes the attempts, because the caller may be cancelled again."""
        first_attempt = asyncio.get_running_loop().create_future()

        async def release() -> None:
            await _run_steps_async(self._client, self._state.release())
            first_attempt.set_result(None)
            await _run_steps_async(self._client, self._state.keep_releasing())

        self._state.is_released = True
        if self._state.needs_release:
            _releases.add(task := asyncio.create_task(release()))
            task.add_done_callback(_releases.discard)
            wait = partial(asyncio.wait, [first_attempt, task], return_when=asyncio.FIRST_COMPLETED)
            try:
                await wait(timeout=max_wait)
            except asyncio.CancelledError:
                await wait(timeout=MAX_WITHDRAWAL_WAIT)  # a shutdown closes the client next
                raise


def _start_thread(work: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=work, name="gossip-lock", daemon=True)
    thread.start()
    return thread


def _run_steps(client: CallRunner, steps: Steps, sleep: Callable[[float], object]) -> None:
    with closing(steps), suppress(StopIteration):
        step = next(steps)
        while True:
            try:
                result = client.run(step) if isinstance(step, ClientCall) else sleep(step)
            except GossipError as error:
                step = steps.throw(error)
            else:
                step = steps.send(result)


async def _run_steps_async(client: AsyncCallRunner, steps: Steps) -> None:
    with closing(steps), suppress(StopIteration):
        step = next(steps)
        while True:
            try:
                result = await (
                    client.run(step) if isinstance(step, ClientCall) else asyncio.sleep(min(step, MAX_SLEEP))
                )
            except GossipError as error:
                step = steps.throw(error)
            else:
                step = steps.send(result)


def follow_lock(client: CallRunner, name: str, margin: float) -> Iterator[LockInfo | None]:
    """Yield the present hold, and then each different one. A call may take `margin` longer than its wait."""
    last = client.run(locks.get_lock(name))
    yield last
    while True:
        try:
            found = client.run(locks.wait_for_change(name, last.token if last else 0, MAX_POLL_SECONDS, margin))
        except GossipError as error:
            if not is_transient(error):
                raise
            time.sleep(RETRY_DELAY)
        else:
            if _is_news(last, found):
                yield (last := found)


async def follow_lock_async(client: AsyncCallRunner, name: str, margin: float) -> AsyncIterator[LockInfo | None]:
    """Like `follow_lock`, with asyncio."""
    last = await client.run(locks.get_lock(name))
    yield last
    while True:
        try:
            found = await client.run(locks.wait_for_change(name, last.token if last else 0, MAX_POLL_SECONDS, margin))
        except GossipError as error:
            if not is_transient(error):
                raise
            await asyncio.sleep(RETRY_DELAY)
        else:
            if _is_news(last, found):
                yield (last := found)


def _is_news(last: LockInfo | None, found: LockInfo | None) -> bool:
    return (last and last.token) != (found and found.token)
