"""The storage classes that `limits` creates from a URI."""

import asyncio
from typing import Any

from limits.aio import storage as async_storage
from limits.storage import SlidingWindowCounterSupport, Storage
from limits.storage.base import TimestampedSlidingWindow

from gossip_grpc import GossipError
from gossip_grpc.client.limiter.backend import BackendSource
from gossip_grpc.client.limiter.host.backend import HostTableSource
from gossip_grpc.client.limiter.host.settings import build_config
from gossip_grpc.integrations.limits.counters import WindowCounters
from gossip_grpc.integrations.limits.options import StorageOptions, configuration_errors
lazy from gossip_grpc.client import blocking
lazy from gossip_grpc.client.transport import environment

__all__ = ["AsyncGossipStorage", "EmbeddedGossipStorage", "GossipStorage"]


def open_limiter_transport(**arguments: Any) -> BackendSource:
    """Connect to daemons, with the environment's defaults."""
    return blocking.open_limiter_transport(**environment.client_arguments() | arguments)


def _connect_to_daemons(uri: str, options: dict[str, Any]) -> tuple[WindowCounters, str]:
    """Return the counters of a URI, and a description of their nodes."""
    with configuration_errors():
        parsed = StorageOptions(uri, options)
        transport = open_limiter_transport(**parsed.client_arguments())
        counters = WindowCounters(transport, parsed.prefix, parsed.on_outage, parsed.timeout)
    return counters, f"gossip-grpc at {parsed.addresses or 'the default address'}"


class _StorageStatus:
    """What the storages report about themselves.

    Attributes:
        storage: a description of the backend, which `flask limiter config` prints.
    """

    storage: str
    _counters: WindowCounters

    @property
    def problem(self) -> str | None:
        """Why hits are not being shared, as readable text. None while they are."""
        return self._counters.engine.problem


class _BlockingStorage(_StorageStatus):
    """The interface of `limits`, for any backend. As a subclass of `Storage`, its methods would be wrapped twice."""

    @property
    def base_exceptions(self) -> type[Exception]:
        """The errors that `limits` wraps in `StorageError`."""
        return GossipError

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Add to the current fixed window, and return its total."""
        return self._counters.increment(key, expiry, amount)

    def get(self, key: str) -> int:
        """Return the total of the current fixed window."""
        return self._counters.get_total(key)

    def get_expiry(self, key: str) -> float:
        """Return the Unix time at which the current fixed window ends."""
        return self._counters.get_reset_time(key)

    def check(self) -> bool:
        """Whether hits can be counted."""
        return self._counters.engine.backend.is_healthy()

    def reset(self) -> int:
        """Clear all limits with this `key_prefix`, and return how many had hits."""
        return self._counters.clear_all()

    def clear(self, key: str) -> None:
        """Clear one limit."""
        self._counters.clear_key(key)

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Count `amount` hits if the sliding window allows them."""
        return self._counters.acquire_sliding(key, limit, expiry, amount)

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the total and the TTL of the previous window, and then of the current one."""
        return self._counters.get_sliding(key, expiry)

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Clear one sliding limit."""
        self._counters.clear_key(key, expiry)

    def close(self) -> None:
        """Report the last hits, and close the connections."""
        self._counters.engine.backend.close()


class GossipStorage(_BlockingStorage, Storage, SlidingWindowCounterSupport, TimestampedSlidingWindow):
    """`gossip://HOST:PORT[,HOST:PORT]`: counts at daemons, whose client addresses are tried in order.

    Args:
        uri: may carry options as query parameters. Without addresses, GOSSIP_ADDRESS or the default address is used.
        wrap_exceptions: whether a failed call raises `limits.errors.StorageError` instead of `GossipError`.
        options: `timeout` in seconds; `key_prefix`; `on_outage`; `security`, `token` and `tracing` as for `Client`; or
            the paths `cluster_key_file`, `tls_ca`, `tls_cert`, `tls_key` and `token_file`, and `tls_name`.
            Credentials default to those of `Client.from_env`.

    Raises:
        limits.errors.ConfigurationError: the URI or an option is invalid.
    """

    STORAGE_SCHEME = ["gossip"]  # noqa: RUF012  the base class declares an instance variable

    def __init__(self, uri: str = "gossip://", wrap_exceptions: bool = True, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._counters, self.storage = _connect_to_daemons(uri, options)


class EmbeddedGossipStorage(_BlockingStorage, Storage, SlidingWindowCounterSupport, TimestampedSlidingWindow):
    """`gossip+embedded://HOST:PORT[,HOST:PORT]`: counts in a table that the processes of this host share.

    `check` waits up to `timeout` for a node that is starting. `close` hands the host's node over to another process, as
    happens at exit, and the next call starts again.

    Args:
        uri: the seeds, which are the same for all workers. It may carry options as query parameters.
        wrap_exceptions: whether a failed call raises `limits.errors.StorageError` instead of `GossipError`.
        options: `timeout` in seconds; `key_prefix`; `on_outage`; and settings of `Config`, such as `cluster_key_file`,
            which defaults to GOSSIP_CLUSTER_KEY_FILE. `data_dir` is shared by the workers of one machine.

    Raises:
        limits.errors.ConfigurationError: the URI or an option is invalid.
    """

    STORAGE_SCHEME = ["gossip+embedded"]  # noqa: RUF012  the base class declares an instance variable

    def __init__(self, uri: str, wrap_exceptions: bool = True, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        with configuration_errors():
            parsed = StorageOptions(uri, options)
            source = HostTableSource(build_config(parsed.addresses, parsed.node_settings()))
            self._counters = WindowCounters(source, parsed.prefix, parsed.on_outage, parsed.timeout)
        self.storage = f"an embedded gossip-grpc node with the seeds {parsed.addresses}"


class AsyncGossipStorage(
    _StorageStatus, async_storage.Storage, async_storage.SlidingWindowCounterSupport, TimestampedSlidingWindow
):
    """`async+gossip://HOST:PORT[,HOST:PORT]`: `GossipStorage` for `limits.aio`, with the same arguments."""

    STORAGE_SCHEME = ["async+gossip"]  # noqa: RUF012  the base class declares an instance variable

    def __init__(self, uri: str = "async+gossip://", wrap_exceptions: bool = True, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._counters, self.storage = _connect_to_daemons(uri, options)

    @property
    def base_exceptions(self) -> type[Exception]:
        """The errors that `limits` wraps in `StorageError`."""
        return GossipError

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Add to the current fixed window, and return its total."""
        result = self._counters.try_increment(key, expiry, amount)
        return await asyncio.to_thread(self._counters.increment, key, expiry, amount) if result is None else result

    async def get(self, key: str) -> int:
        """Return the total of the current fixed window."""
        result = self._counters.try_get_total(key)
        return await asyncio.to_thread(self._counters.get_total, key) if result is None else result

    async def get_expiry(self, key: str) -> float:
        """Return the Unix time at which the current fixed window ends."""
        result = self._counters.try_get_reset_time(key)
        return await asyncio.to_thread(self._counters.get_reset_time, key) if result is None else result

    async def check(self) -> bool:
        """Whether hits can be counted."""
        return await asyncio.to_thread(self._counters.engine.backend.is_healthy)

    async def reset(self) -> int:
        """Clear all limits with this `key_prefix`, and return how many had hits."""
        return await asyncio.to_thread(self._counters.clear_all)

    async def clear(self, key: str) -> None:
        """Clear one limit."""
        await asyncio.to_thread(self._counters.clear_key, key)

    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Count `amount` hits if the sliding window allows them."""
        result = self._counters.try_acquire_sliding(key, limit, expiry, amount)
        return (
            await asyncio.to_thread(self._counters.acquire_sliding, key, limit, expiry, amount)
            if result is None
            else result
        )

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the total and the TTL of the previous window, and then of the current one."""
        result = self._counters.try_get_sliding(key, expiry)
        return await asyncio.to_thread(self._counters.get_sliding, key, expiry) if result is None else result

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Clear one sliding limit."""
        await asyncio.to_thread(self._counters.clear_key, key, expiry)

    async def aclose(self) -> None:
        """Report the last hits, and close the connections."""
        await asyncio.to_thread(self._counters.engine.backend.close)
