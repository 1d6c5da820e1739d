"""Mirrors: local, read-only mappings of the keys with a prefix, kept current by a watch."""

import asyncio
import inspect
import logging
import os
import sys
import time
from collections.abc import Callable, ItemsView, Iterable, Iterator, Mapping, ValuesView
from concurrent import futures
from dataclasses import replace
from functools import partial
from typing import Any, cast

from gossip_grpc.client.arguments import invalid_argument
from gossip_grpc.client.calls import ClientCall, Stream
from gossip_grpc.client.logs import log_visibly
from gossip_grpc.client.operations.kv_watches import watch_entries
from gossip_grpc.client.results import KeyValueEvent, KeyValueEventKind, SyncStatus, Value
from gossip_grpc.client.runners import AsyncStreamRunner, StreamRunner
from gossip_grpc.client.streaming.background_stream import (
    CONNECTING,
    AsyncBackgroundStream,
    BackgroundStream,
    BaseBackgroundStream,
)
from gossip_grpc.client.streaming.callback_delay import CallbackDelay
from gossip_grpc.client.streaming.mirror_cache import MirrorCache
from gossip_grpc.client.streaming.mirror_contents import (
    AcknowledgedWrite,
    BatchCollector,
    MirrorContents,
    Replica,
    SnapshotChunk,
    read_snapshot_chunk,
    writes_of,
)
from gossip_grpc.errors import UnavailableError
from gossip_grpc.process.runtime.green_threads import enable_gevent
from gossip_grpc.process.runtime.process import Process, current_process, on_fork

type OnChange = Callable[[str, Value | None], object]
"""A callback that receives a key and its new value, or None if the key was removed."""

type OnBatch = Callable[[dict[str, Value | None]], object]
"""A callback that receives all keys that have changed together, with their new values as in `OnChange`."""

FORK_SNAPSHOT_TIMEOUT = 5.0
"""Seconds for which the first read in a forked process waits for a new snapshot."""

CACHED_START_WAIT = 1.0
"""Default seconds for which a mirror with a cache file waits for its first snapshot."""

type CachePath = str | os.PathLike[str] | None

type _WatchItem = KeyValueEvent | SnapshotChunk


_NO_DEFAULT = sentinel("_NO_DEFAULT")

_forked_at: dict[Process, float] = {}
"""When this process and its ancestors last forked, on the monotonic clock. A child's mirrors have been stale since."""
on_fork(before=lambda: _forked_at.update({current_process(): time.monotonic()}))


class OpenMirrors(set["_BaseMirror"]):
    """The open mirrors of one client or node, which must reflect its acknowledged writes."""

    def track_writes[T](self, call: ClientCall[T]) -> tuple[ClientCall[T], Callable[[], None]]:
        """Return a call to execute instead, and a function that applies its writes to the mirrors on success."""
        responses: list[object] = []

        def read(response: object) -> T:
            responses.append(response)
            return call.read(response)

        def show() -> None:
            writes = list(writes_of(call.request, responses[-1]))
            for mirror in self.copy():
                mirror._show_writes(writes)  # noqa: SLF001  # internal to this module

        return replace(call, read=read), show


class _BaseMirror(BaseBackgroundStream[_WatchItem], Mapping[str, Value]):
    """The mapping behind `Mirror` and `AsyncMirror`. Reads are thread-safe."""

    def _init_watch(self, client: object, prefix: str, on_change: OnChange | None, on_batch: OnBatch | None) -> str:
        """Set up the watch and the empty contents. Return a description for log messages."""
        self._watch = cast("Stream[_WatchItem]", watch_entries(prefix, report_sync=True))
        self._prefix = prefix
        self._on_change = _checked_callback("on_change", on_change, 2, "two arguments: the key and its new value")
        self._on_batch = _checked_callback("on_batch", on_batch, 1, "one argument: a dict of the changed keys")
        self._open: OpenMirrors = getattr(getattr(client, "kv", client), "_mirrors", OpenMirrors())
        self._contents = MirrorContents()
        self._incoming: Replica | None = None  # a snapshot that is incomplete, or whose node has not synced
        self._collector = BatchCollector()
        self._changes: dict[str, Value | None] = {}  # for the callbacks
        self._delay = CallbackDelay()
        self._has_contents = self._has_synced = False
        self._is_started = False
        self._is_loaded = False  # with a snapshot or a cache file
        self._cache: MirrorCache | None = None
        self._process = current_process()
        return f"the mirror of {prefix or 'all keys'}"

    def _init_offline_start(self, wait: float | None, cache_file: CachePath) -> None:
        self._allow_offline_start(CACHED_START_WAIT if wait is None and cache_file is not None else wait)
        if cache_file is None:
            return
        self._cache = MirrorCache(cache_file, self._prefix, self._contents.copy_replica, self._read_age)
        if (saved := self._cache.load()) is not None:
            (self._contents.replica.values, self._contents.replica.expiries), age = saved
            self._is_loaded = True
            self._has_synced = True  # only a synced node's contents are saved
            self._waiting.problem = self._waiting.problem or CONNECTING
            self._waiting.since = time.monotonic() - age

    def _save_contents(self) -> None:
        if self._cache is not None and self._has_synced and not self._is_closed:
            self._cache.schedule_save()

    @property
    def age(self) -> float:
        """Seconds for which the mirror may have been stale, or 0.0 while it is current. `problem` says why."""
        self._current_contents()
        return self._read_age()

    def _read_age(self) -> float:
        since, now = self._waiting.since, time.monotonic()
        return self._delay.read_staleness(now) if since is None else now - since

    @property
    def problem(self) -> str | None:
        """Why the mirror may be stale, such as an unreachable or out-of-sync node. None while it is current."""
        self._current_contents()
        is_delayed = self._delay.read_staleness(time.monotonic())
        return super().problem or ("a slow callback keeps the mirror from receiving changes" if is_delayed else None)

    def _new_stream(self) -> Stream[_WatchItem]:
        self._open.add(self)
        self._delay = CallbackDelay()  # a fork may have interrupted a callback
        self._incoming, self._collector = Replica(), BatchCollector()
        return replace(self._watch, waiting=self._waiting, read_columns=read_snapshot_chunk)

    def _on_stopped(self) -> None:
        self._open.discard(self)
        if self._cache is not None:
            self._cache.stop()

    def _apply_event(self, event: _WatchItem) -> bool:
        if isinstance(event, SnapshotChunk):
            self._incoming = self._incoming or Replica()
            self._incoming.add_chunk(event)
        elif event.kind is KeyValueEventKind.RESET:
            self._incoming, self._collector = Replica(), BatchCollector()
            self._waiting.problem = self._waiting.problem or "a new snapshot is loading"
        elif event.kind in (KeyValueEventKind.CURRENT, KeyValueEventKind.SYNC):
            return self._apply_sync_state(event)
        elif batch := self._collector.add_event(event):
            self._apply_batch(batch)
        return False

    def _apply_batch(self, events: list[KeyValueEvent]) -> None:
        if self._incoming is None:
            self._report_changes(self._contents.apply_batch(events))
            return
        for event in events:
            self._incoming.apply(event)
        if self._incoming.is_complete:
            self._show_new_writes(self._incoming, [event.key for event in events])

    def _apply_sync_state(self, event: KeyValueEvent) -> bool:
        sync = event.sync
        is_complete = event.kind is KeyValueEventKind.CURRENT or bool(event.token)
        has_synced = sync is None or sync.has_synced
        # Show an unsynced node's snapshot only if the mirror has never had one from a synced node.
        if is_complete and self._incoming is not None and (has_synced or not self._has_synced):
            self._show_snapshot(self._incoming)
        elif is_complete and self._incoming is not None:
            self._incoming.is_complete = True
            self._show_new_writes(self._incoming)
        if sync is not None and sync.status is not SyncStatus.IN_SYNC:
            self._waiting.on_stale(f"the node {sync.problem}", sync.age if self._incoming is None else 0.0)
        elif is_complete:
            self._waiting.on_recovery()
        if is_complete and has_synced:
            self._has_synced = True
            self._save_contents()  # last, because the file records the age
        return is_complete

    def _show_snapshot(self, replica: Replica) -> None:
        before, after = self._contents.replica.values, replica.values
        self._contents.replace_replica(replica)
        if self._has_contents:
            self._changes |= {key: after.get(key) for key in before | after if before.get(key) != after.get(key)}
        self._incoming, self._has_contents, self._is_loaded = None, True, True

    def _show_new_writes(self, unsynced: Replica, keys: list[str] | None = None) -> None:
        self._report_changes(self._contents.adopt_new_writes(unsynced, keys))

    def _report_changes(self, keys: list[str]) -> None:
        self._changes |= {key: self._contents.replica.values.get(key) for key in keys}
        self._save_contents()  # also without such keys, because an expiry time may have changed

    def _take_callbacks(self) -> Iterator[tuple[str, str, Callable[[], object]]]:
        """Yield each due call after its callback's name and its subject, until the mirror is closed."""
        changes, self._changes = self._changes, {}
        if not changes:
            return
        self._delay.set_running(time.monotonic(), is_running=True)
        if self._on_change is not None:
            for key, value in changes.items():
                if not self._is_closed:
                    yield "on_change", key, partial(self._on_change, key, value)
        if self._on_batch is not None and not self._is_closed:
            yield "on_batch", f"the batch of {next(iter(changes))}", partial(self._on_batch, changes)
        self._delay.set_running(time.monotonic(), is_running=False)

    def _show_writes(self, writes: Iterable[AcknowledgedWrite]) -> None:
        if self._process.is_current():  # after a fork, the first read loads a snapshot with these writes
            self._current_contents().add_writes(write for write in writes if write.key.startswith(self._prefix))

    def _current_contents(self) -> MirrorContents:
        if self._waiting.problem is None:
            self._contents.expire_writes()
        return self._contents

    def _read_contents(self) -> MirrorContents:
        """Return the contents for a read by the application. Raises UnavailableError while they are unknown."""
        contents = self._current_contents()
        if not self._is_loaded:
            raise UnavailableError(f"{self._description} is not loaded: {self.problem}")
        return contents

    def get(self, key: str, default: Any = _NO_DEFAULT) -> Any:
        """Return a key's value, or else `default` or None.

        With `wait`, a mirror may have no snapshot yet. It then returns `default`, if one is given. All other reads
        raise `UnavailableError`, because they would report a key as absent that may exist.
        """
        may_be_unknown = default is not _NO_DEFAULT and self._max_start_wait is not None and self._is_started
        value = (self._current_contents() if may_be_unknown else self._read_contents()).get(key)
        return value if value is not None or default is _NO_DEFAULT else default

    def __getitem__(self, key: str) -> Value:
        if (value := self._read_contents().get(key)) is None:
            raise KeyError(key)
        return value

    def __len__(self) -> int:
        return len(self._read_contents())

    # These methods copy the contents, which may change during an iteration.

    def __iter__(self) -> Iterator[str]:
        return iter(self._read_contents().copy())

    def items(self) -> ItemsView[str, Value]:
        """Return a snapshot of the keys and values, which later changes do not affect."""
        return self._read_contents().copy().items()

    def values(self) -> ValuesView[Value]:
        """Return a snapshot of the values, which later changes do not affect."""
        return self._read_contents().copy().values()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._contents.copy()!r})"

    __hash__ = object.__hash__


class AsyncMirror(_BaseMirror, AsyncBackgroundStream[_WatchItem]):
    """A read-only mapping of the keys with a prefix, kept current by a task inside `async with`.

    Create it with `client.kv.mirror()`. Entering the block waits for the initial snapshot, and raises a `GossipError`
    if that fails. After that the mirror reconnects automatically. Values are `str` or `bytes`.

    Args:
        client: a client or an embedded node.
        prefix: the key prefix.
        on_change: called in the event loop after each change, and awaited if it returns a coroutine. A task or
            future that it returns is not awaited. Its exceptions are logged, and do not stop the mirror.
        wait: seconds to wait for the initial snapshot before starting without it; None to raise an error instead.
        cache_file: a file for the last contents.
        on_batch: like `on_change`, but called once with a dict of all keys that have changed together.
    """

    def __init__(
        self,
        client: AsyncStreamRunner,
        prefix: str,
        on_change: OnChange | None,
        *,
        wait: float | None = None,
        cache_file: CachePath = None,
        on_batch: OnBatch | None = None,
    ) -> None:
        super().__init__(client, self._init_watch(client, prefix, on_change, on_batch))
        self._init_offline_start(wait, cache_file)

    async def start(self) -> None:
        """Start the mirror, and wait for its initial snapshot. `async with` calls this.

        Raises:
            GossipError: the snapshot could not be loaded, and the mirror has neither `wait` nor `cache_file`.
        """
        self._is_started = True
        await super().start()
        self._has_contents = True  # so that `on_change` reports a snapshot that arrives later

    async def close(self) -> None:
        """Close the mirror. Closing it again does nothing. A callback that calls this runs to completion."""
        await super().close()
        if self._cache is not None:
            await asyncio.to_thread(self._cache.flush)

    async def _notify_application(self) -> None:
        for name, subject, call in self._take_callbacks():
            try:
                result = call()
                if inspect.isawaitable(result) and not asyncio.isfuture(result):  # a task or future runs on its own
                    await result
            except KeyboardInterrupt, SystemExit, GeneratorExit:  # these end the event loop
                raise
            except BaseException:  # an application error must not stop the mirror
                if (task := asyncio.current_task()) is not None and task.cancelling():
                    raise
                _report_callback_error(f"{name} failed for {subject}")


class Mirror(_BaseMirror, BackgroundStream[_WatchItem]):
    """A read-only mapping of the keys with a prefix, kept current by a thread until `close`.

    Create it with `client.kv.mirror()`, which waits for the initial snapshot. After that the mirror reconnects
    automatically. Values are `str` or `bytes`. In a forked child, the first read reloads the snapshot.

    Args:
        client: a client or an embedded node.
        prefix: the key prefix.
        on_change: called in the mirror's thread after each change. Its exceptions are logged, and do not stop the
            mirror.
        wait: seconds to wait for the initial snapshot before starting without it; None to raise an error instead.
        cache_file: a file for the last contents.
        on_batch: like `on_change`, but called once with a dict of all keys that have changed together.

    Raises:
        GossipError: the initial snapshot could not be loaded, and the mirror has neither `wait` nor `cache_file`.
    """

    def __init__(
        self,
        client: StreamRunner,
        prefix: str,
        on_change: OnChange | None,
        *,
        wait: float | None = None,
        cache_file: CachePath = None,
        on_batch: OnBatch | None = None,
    ) -> None:
        super().__init__(client, self._init_watch(client, prefix, on_change, on_batch))
        for name, callback in (("on_change", on_change), ("on_batch", on_batch)):
            if _is_defined_as(callback, inspect.iscoroutinefunction):
                raise invalid_argument(name, _NEEDS_LOOP)
        self._created_at = time.monotonic()  # a lower bound for the time of a fork that ran no hooks
        self._init_offline_start(wait, cache_file)
        self._is_started = True
        self._start_first()
        self._has_contents = True  # so that `on_change` reports a snapshot that arrives later

    def close(self) -> None:
        """Close the mirror. Closing it again does nothing."""
        super().close()
        if self._cache is not None:
            self._cache.flush()

    def _notify_application(self) -> None:
        for name, subject, call in self._take_callbacks():
            try:
                if inspect.iscoroutine(result := call()):
                    result.close()
                    _report_callback_error(f"{name} {_NEEDS_LOOP}")
            except BaseException:  # noqa: BLE001  as above; `sys.exit` would end only this thread
                _report_callback_error(f"{name} failed for {subject}")

    def _current_contents(self) -> MirrorContents:
        if not self._process.is_current():  # a forked process has the mapping, but not the thread
            forked_at = max(_forked_at.get(self._process, 0.0), self._created_at)
            self._process = current_process()
            if self._worker:
                self._waiting.since = self._waiting.since or forked_at
                self._waiting.problem = "this process was forked, and is loading a new snapshot"
                self._worker = None
                enable_gevent()  # gunicorn patches threads after the fork, and a read cannot raise an error
                seconds = FORK_SNAPSHOT_TIMEOUT if self._max_start_wait is None else self._max_start_wait
                futures.wait([self._start(wait=False)], min(seconds, FORK_SNAPSHOT_TIMEOUT))
        return super()._current_contents()


_NEEDS_LOOP = "is asynchronous, but a blocking mirror has no event loop; pass a plain function, or use AsyncClient"


def _report_callback_error(message: str) -> None:
    log_visibly(logging.ERROR, "%s", message, error=sys.exception())


def _checked_callback[T](name: str, given: T | None, count: int, arguments: str) -> T | None:
    if given is None:
        return None
    if not callable(given):
        raise invalid_argument(name, f"must be a function, not {type(given).__name__}")
    if _is_defined_as(given, inspect.isgeneratorfunction) or _is_defined_as(given, inspect.isasyncgenfunction):
        raise invalid_argument(name, "is a generator function, whose body would never run; remove its `yield`")
    try:
        inspect.signature(given, follow_wrapped=False).bind(*[None] * count)
    except ValueError:  # some builtins have no signature
        pass
    except TypeError:
        raise invalid_argument(name, f"must accept {arguments}") from None
    return given


def _is_defined_as(function: Any, is_kind: Callable[[Any], bool]) -> bool:
    return callable(function) and (is_kind(function) or is_kind(type(function).__call__))
