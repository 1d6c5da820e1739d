"""Reads the strings and sets of a running Redis, for `kv load`. It sends no command that writes."""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import batched
from operator import itemgetter
from typing import Any

import redis

from gossip_grpc.cli import show
from gossip_grpc.cli.batches import split_batches
from gossip_grpc.cli.store_reader import StoreReader
from gossip_grpc.cli.values import decode_if_text
from gossip_grpc.core.model.limits import MAX_ELEMENTS, Limits
from gossip_grpc.errors import ConfigError
lazy from gossip_grpc.client import Item, Value

_PAGE_KEYS, _PAGE_BYTES = 1_000, 8 << 20
"""The keys that one round trip asks for, and the bytes of their values."""

_MAX_ADD_BYTES = 900_000
"""The elements of one call. nginx rejects requests above 1 MiB."""

_GLOB_CHARACTER = re.compile(rb"[][*?\\]")

_INVALID_URL = (
    "the Redis URL is invalid; expected redis://USER@HOST:PORT/DATABASE, rediss:// for TLS, or unix:///PATH. Put the "
    "password in REDISCLI_AUTH"
)
"""It quotes nothing, because any part of a malformed URL may be a password."""


_REPLACED = "the connection was replaced, as in a failover or a restart, so the scan could miss keys"


class RedisReader(StoreReader):
    """Scans one database, at first for strings and then for sets.

    The strings come first because `put_many` buffers them, and the time in that buffer would lengthen their TTLs.

    A cursor is valid only in the process that gave it, and another process accepts it silently. So the reader never
    reconnects, and compares the server's ID at the end, in case a proxy has kept the connection across a failover.
    """

    def __init__(self, url: str, prefix: str, limits: Limits) -> None:
        """Prepare the connection.

        Raises:
            ConfigError: the URL is invalid.
        """
        super().__init__(prefix, limits)
        self._has_sets = self._has_connected = False
        self._run_id: object = None
        try:
            options = redis.connection.parse_url(url)  # type: ignore[no-untyped-call]  # redis-py lacks annotations
            # redis-py would take a path that is not a number for database 0.
            if not url.startswith("unix:") and not re.fullmatch(r"\w+://[^/?#]+(/\d*)?(\?[^@]*)?", url):
                raise ConfigError(_INVALID_URL)
            # Every version of Redis speaks protocol 2, and every proxy.
            defaults = {"password": os.environ.get("REDISCLI_AUTH"), "protocol": 2, "socket_timeout": 30}
            fixed = {"decode_responses": False, "redis_connect_func": self._on_connect}
            pool = redis.ConnectionPool(**defaults | options | fixed)
            pool.make_connection()  # checks the URL's options, without connecting
        except ValueError, TypeError, redis.RedisError:
            raise ConfigError(_INVALID_URL) from None
        self._database: int | None = options.get("db")
        self._redis: Any = redis.Redis.from_pool(pool)

    def close(self) -> None:
        self._redis.close()

    def items(self) -> Iterator[Item]:
        with self._record_error():
            self._find_unseen_keys()
            for page in self._scan():
                for key, kind in page:
                    self._has_sets |= kind == "set"
                    if kind not in ("string", "set", "none"):  # none: it has expired since the scan
                        self._omit(key, f"of the type {kind}")
                yield from self._read_strings([key for key, kind in page if kind == "string"])

    def sets(self) -> Iterator[tuple[str, list[Value], float | None]]:
        if self._has_sets and self.error is None:
            with self._record_error():
                for key in (key for page in self._scan() for key, kind in page if kind == "set"):
                    yield from self._read_set(key)

    def _on_connect(self, connection: Any) -> None:
        if self._has_connected:
            raise redis.RedisError(_REPLACED)
        connection.on_connect()
        self._has_connected = True

    @contextmanager
    def _record_error(self) -> Iterator[None]:
        try:
            yield
            if self._run_id is not None and self._redis.info().get("run_id") != self._run_id:
                raise redis.RedisError(_REPLACED)
        except redis.AuthenticationError:
            self.error = "Redis rejects the credentials; put the user in the URL, and the password in REDISCLI_AUTH"
        except (redis.RedisError, OSError) as error:
            self.error = f"cannot read from Redis: {str(error).rstrip('.')}"

    def _find_unseen_keys(self) -> None:
        """Look for data that a scan of this database does not show."""
        try:
            info = self._redis.info()
        except redis.ResponseError:
            self._notes.append("Redis denies INFO, so other databases or shards may have keys that are not counted")
            return
        self._run_id = info.get("run_id")
        if info.get("cluster_enabled"):
            self._gaps.append("cannot load the other shards of this Redis Cluster, so load each of its primaries")
        if info.get("master_link_status", "up") != "up":
            self._gaps.append("cannot load the latest writes, because this replica has lost its primary")
        for name, usage in info.items() if self._database is None else ():
            if re.fullmatch(r"db[1-9]\d*", name):
                keys = show.format_count(usage["keys"], "key")
                self._gaps.append(f"cannot load {keys} of database {name[2:]}; select one in the URL, as in /0")

    def _scan(self) -> Iterator[list[tuple[bytes, str]]]:
        """Yield pages of the keys with the prefix, each key with its type."""
        pattern = _GLOB_CHARACTER.sub(rb"\\\g<0>", self._prefix) + b"*"
        for keys in batched(self._redis.scan_iter(pattern, _PAGE_KEYS), _PAGE_KEYS, strict=False):
            yield [(key, kind.decode()) for key, kind in self._ask(keys, "TYPE")]

    def _ask(self, keys: Sequence[bytes], *commands: str) -> list[tuple[Any, ...]]:
        """Send the commands for each key in one round trip. Returns each key with its responses."""
        pipeline = self._redis.pipeline(transaction=False)
        for key in keys:
            for command in commands:
                pipeline.execute_command(command, key)
        responses = batched(pipeline.execute(), len(commands), strict=True)
        return [(key, *found) for key, found in zip(keys, responses, strict=True)]

    def _read_strings(self, keys: Sequence[bytes]) -> Iterator[Item]:
        # A value may have 512 MB, so its size is checked before it is fetched.
        sizes = [(key, size) for key, size in self._ask(keys, "STRLEN") if self._accept(key, size)]
        for batch in split_batches(sizes, itemgetter(1), _PAGE_KEYS, _PAGE_BYTES):
            for key, value, milliseconds in self._ask([key for key, _ in batch], "GET", "PTTL"):
                yield from self._convert(key, value or b"", 0 if value is None else _read_ttl(milliseconds))

    def _read_set(self, key: bytes) -> Iterator[tuple[str, list[Value], float | None]]:
        if not self._accept(key, ttl=_read_ttl(self._redis.pttl(key))):
            return
        self._count += 1
        for batch in split_batches(self._scan_set(key), len, MAX_ELEMENTS, _MAX_ADD_BYTES):
            if (ttl := _read_ttl(self._redis.pttl(key))) is None or ttl > 0:
                yield key.decode(), list(map(decode_if_text, batch)), ttl

    def _scan_set(self, key: bytes) -> Iterator[bytes]:
        limit, is_whole = self._limits.max_element_bytes, True
        for element in self._redis.sscan_iter(key, count=MAX_ELEMENTS):
            if 0 < len(element) <= limit:
                yield element
            elif is_whole:
                is_whole = False
                self._omit(key, f"in full, because an element of the set is empty or exceeds {limit:,} bytes")


def _read_ttl(milliseconds: int) -> float | None:
    """Convert a response of PTTL, which is -1 without a TTL and -2 for a missing key."""
    return None if milliseconds == -1 else milliseconds / 1000
