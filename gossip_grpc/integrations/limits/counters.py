"""Maps the storage operations of `limits` to windowed counters.

The operations are written once, as coroutines. With a blocking client they never suspend, so the blocking storages run
them without an event loop.
"""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Awaitable, Callable
from typing import Any

from limits.limits import TIME_TYPES

from gossip_grpc import DeadlineError, GossipError, UnavailableError
from gossip_grpc.errors import Reason

MAX_PLAIN_KEY_BYTES = 384
"""Longer keys are hashed. They often contain request data, and a node rejects keys above 512 bytes."""

MAX_PREFIX_BYTES = 100

MAX_COUNTER_VALUE = 2**63 - 1

WINDOW_INDEX_REFRESH = 60.0
"""Seconds after which a process lists a window length in the cluster again, in case the nodes have lost their data."""

CLOCK_PROBE_WINDOW = 366 * 86_400
"""The longest window that a node accepts. The time left in it reveals the node's clock."""

CLOCK_RESOLUTION = 0.002
"""Seconds by which a node's reported time may be off, because it counts whole milliseconds."""

OUTAGE_PROBE_INTERVAL = 2.0
"""Seconds for which calls fail immediately after a probe has found no node."""

MIN_PROBE_TIMEOUT = 0.5
"""A probe gets a tenth of the timeout, but at least this many seconds."""

Request = Callable[[Any, float], Any]
"""Makes one call, given a client or node and a timeout in seconds."""

Transport = Callable[[Request, float], Awaitable[Any]]
"""Executes a request within a timeout. A listing is returned as a list."""


class WindowCounters:
    """The rate limit counters below one key prefix.

    `PREFIX/hits/KEY` is a windowed counter. The key `PREFIX/windows/SECONDS` lists a window length that is in use,
    because counters can only be listed by their window length.

    Args:
        transport: reaches the cluster.
        prefix: separates applications that share a cluster.
        timeout: seconds for one call, including its retry.
        has_failover: whether a retry can go to another node. The first attempt then gets half of the timeout.
    """

    def __init__(self, transport: Transport, prefix: str, timeout: float, *, has_failover: bool) -> None:
        self._transport = transport
        self._hits_prefix = f"{prefix}/hits/"
        self._index_prefix = f"{prefix}/windows/"
        self._timeout = timeout
        self._probe_timeout = min(timeout, max(timeout / 10, MIN_PROBE_TIMEOUT))
        self._has_failover = has_failover
        self._outage_cause = ""
        self._next_probe_time = -math.inf
        self._indexed_until: dict[int, float] = {}
        self._keys_state_window = True
        self._clock_offset = 0.0
        """Seconds by which the clock of the node, which switches the windows, is ahead of the local one."""

    async def increment(self, key: str, window: int, amount: int) -> int:
        """Add to the current fixed window, and return its total."""
        if _parse_window(key) not in (window, None):
            self._keys_state_window = False
        await self._index_window(window)
        name, amount = self._counter_name(key), min(amount, MAX_COUNTER_VALUE)
        try:
            total: int = await self._call(
                lambda cluster, timeout: cluster.counter.add(
                    name, amount, window=window, keep=0, request_id="", durability="memory", timeout=timeout
                )
            )
        except GossipError as error:
            # A cost may come from the request, and an application that swallows storage errors would admit it.
            if error.reason == Reason.COUNTER_OVERFLOW and amount > 0:
                return MAX_COUNTER_VALUE + amount
            raise
        return total

    async def get_total(self, key: str) -> int:
        """Return the total of the current fixed window."""
        return sum([await self._read_window(key, window) for window in await self._find_windows(key)])

    async def get_reset_time(self, key: str) -> float:
        """Return the local Unix time at which the current fixed window ends."""
        windows = await self._find_windows(key)
        node_time = time.time() + self._clock_offset
        # Just after a window has begun, the caller's hit may have been rejected in the previous one.
        if len(windows) > 1 or any(node_time % window < 1 < window for window in windows):
            windows = [window for window in windows if await self._read_window(key, window)]
        ends = ((node_time // window + 1) * window - self._clock_offset for window in windows)
        # Flask-Limiter drops the fraction, which would make Retry-After too short.
        return min((float(math.ceil(end)) for end in ends), default=time.time())

    async def acquire_sliding(self, key: str, limit: int, window: int, amount: int) -> bool:
        """Count `amount` hits if the sliding window allows them."""
        if amount > limit:
            return False
        await self._index_window(window)
        name = self._counter_name(key)

        async def try_limit(allowed: int) -> bool:
            result = await self._call(
                lambda cluster, timeout: cluster.counter.limit(
                    name, allowed, window, amount, sliding=True, request_id="", durability="memory", timeout=timeout
                )
            )
            return bool(result.allowed)

        if await try_limit(limit):
            return True
        # A node rounds the previous window's share up, but `limits` rounds it down when it reports the remaining hits.
        previous = await self._read_window(key, window, ago=1)
        is_rounded = previous * self._seconds_left(window) % window > 0
        return is_rounded and await try_limit(limit + 1)

    async def get_sliding(self, key: str, window: int) -> tuple[int, float, int, float]:
        """Return the total and the TTL of the previous window, and then of the current one."""
        previous = await self._read_window(key, window, ago=1)
        current = await self._read_window(key, window)
        left = self._seconds_left(window)
        return previous, left if previous else 0.0, current, left + window

    async def clear_key(self, key: str, window: int | None = None) -> None:
        """Reset the current and the previous window of a key."""
        for length in [window] if window else await self._find_windows(key):
            await self._reset_counter(self._counter_name(key), length)

    async def clear_all(self) -> int:
        """Reset all counters below the prefix, and return how many had hits."""
        count = 0
        for window in await self._list_windows():
            names = await self._list_counters(window, ago=0) | await self._list_counters(window, ago=1)
            for name in names:
                await self._reset_counter(name, window)
            count += len(names)
        return count

    async def is_healthy(self) -> bool:
        """Whether a node responds and accepts writes."""
        self._next_probe_time = -math.inf  # the caller has its own backoff
        try:
            status = await self._call(lambda cluster, timeout: cluster.status(timeout=timeout))
        except GossipError:
            return False
        return bool(status.ready)

    async def _call(self, request: Request) -> Any:
        """Make a call through a circuit breaker, so that an outage does not block every worker for the whole timeout.

        Once a call has found no node, the next one is a probe with a short timeout. Other calls fail immediately while
        it runs, and for a while after it has failed.
        """
        timeout = self._timeout
        if cause := self._outage_cause:
            if time.monotonic() < self._next_probe_time:
                raise UnavailableError(f"the call was not sent, because a recent one failed: {cause}")
            timeout = self._probe_timeout
            self._next_probe_time = time.monotonic() + timeout + OUTAGE_PROBE_INTERVAL
        try:
            result = await self._call_with_retry(request, timeout)
        except (UnavailableError, DeadlineError) as error:
            self._outage_cause = str(error)
            raise
        except GossipError:  # a node has responded
            self._end_outage()
            raise
        self._end_outage()
        return result

    def _end_outage(self) -> None:
        self._outage_cause, self._next_probe_time = "", -math.inf

    async def _call_with_retry(self, request: Request, seconds: float) -> Any:
        """Make a call, and retry it once.

        Hits carry no request ID, since its receipt would take memory on every node for each HTTP request. So the client
        does not retry them, and this retry may count a hit twice if its node fails during the call.
        """
        deadline = time.monotonic() + seconds
        try:
            return await self._transport(request, seconds / 2 if self._has_failover else seconds)
        except (UnavailableError, DeadlineError) as error:
            left = deadline - time.monotonic()
            is_refused = isinstance(error, UnavailableError) and not error.may_have_taken_effect
            if left <= 0 or (is_refused and error.attempts):  # the client has already tried every address
                raise
        return await self._transport(request, left)

    def _counter_name(self, key: str) -> str:
        encoded = key.encode(errors="surrogatepass")
        if len(encoded) > MAX_PLAIN_KEY_BYTES or not key.isprintable():
            key = hashlib.sha256(encoded).hexdigest()
        return self._hits_prefix + key

    async def _read_window(self, key: str, window: int, ago: int = 0) -> int:
        name = self._counter_name(key)
        total: int = await self._call(
            lambda cluster, timeout: cluster.counter.get(name, window=window, ago=ago, timeout=timeout)
        )
        return total

    async def _reset_counter(self, name: str, window: int) -> None:
        await self._call(lambda cluster, timeout: cluster.counter.reset(name, window=window, timeout=timeout))

    async def _list_counters(self, window: int, ago: int) -> set[str]:
        counters = await self._call(
            lambda cluster, timeout: cluster.counter.list(self._hits_prefix, window=window, ago=ago, timeout=timeout)
        )
        return {counter.key for counter in counters if counter.value}

    async def _find_windows(self, key: str) -> list[int]:
        """The window lengths that a key may have. `limits` passes the length only when it writes."""
        window = _parse_window(key) if self._keys_state_window else None
        return [window] if window else await self._list_windows()

    async def _list_windows(self) -> list[int]:
        entries = await self._call(lambda cluster, timeout: cluster.kv.list(self._index_prefix, timeout=timeout))
        names = (entry.key.removeprefix(self._index_prefix) for entry in entries)
        return [int(name) for name in names if name.isdecimal()]

    async def _index_window(self, window: int) -> None:
        now = time.monotonic()
        if now < self._indexed_until.get(window, now):
            return
        key, ttl = f"{self._index_prefix}{window}", 2 * window + WINDOW_INDEX_REFRESH
        await self._call(
            lambda cluster, timeout: cluster.kv.put(
                key, "", ttl=ttl, idempotent=True, durability="memory", timeout=timeout
            )
        )
        await self._measure_clock_offset()
        current = {length: until for length, until in self._indexed_until.items() if until > now}
        self._indexed_until = current | {window: now + WINDOW_INDEX_REFRESH}

    async def _measure_clock_offset(self) -> None:
        """Take the smallest offset that explains the node's response, so that equal clocks give exactly 0."""
        sent = time.time()
        result = await self._call(
            lambda cluster, timeout: cluster.counter.limit(
                self._hits_prefix, 0, CLOCK_PROBE_WINDOW, 0, request_id="", durability="memory", timeout=timeout
            )
        )
        latency = time.time() - sent
        largest = math.remainder(-result.reset_after - sent, CLOCK_PROBE_WINDOW)
        self._clock_offset = min(max(0.0, largest - latency - CLOCK_RESOLUTION), largest + CLOCK_RESOLUTION)

    def _seconds_left(self, window: int) -> float:
        return window - (time.time() + self._clock_offset) % window


def _parse_window(key: str) -> int | None:
    """The window length in seconds from a key such as `LIMITER/ann/100/5/minute`; None for a custom key."""
    rest, _, unit = key.rpartition("/")
    multiple = rest.rpartition("/")[2]
    if unit not in TIME_TYPES or not multiple.isdecimal():
        return None
    seconds: int = TIME_TYPES[unit].seconds
    return int(multiple) * seconds
