"""Keys as a mapping that follows the cluster: what every program would write around a watch."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from concurrent.futures import wait
from dataclasses import replace
from typing import TypeAlias

from gossip_grpc.client.calls import Stream
from gossip_grpc.client.lasting import AsyncLasting, Lasting, LastingStream, Streams, StreamsAsync
from gossip_grpc.client.results import KeyValueEvent, KeyValueEventKind, Value
from gossip_grpc.client.verbs.data import watch_entries

OnChange: TypeAlias = Callable[[str, Value | None], object]
"""Is called with a key and its new value; None if it has none any more."""

CATCH_UP = 5.0
"""Seconds for which the first read in a forked process waits for what has changed since."""

_forks: list[float] = []
"""When this process and its ancestors were forked, on the steady clock."""
os.register_at_fork(after_in_child=lambda: _forks.append(time.monotonic()))

_log = logging.getLogger("gossip_grpc.client")


class _Common(LastingStream[KeyValueEvent], Mapping[str, Value]):
    """The common parts of both kinds of mirror: the mapping. Any thread may read it."""

    def _follow(self, prefix: str, on_change: OnChange | None) -> str:
        """Note what to follow. Returns it in words."""
        self._watch = watch_entries(prefix)
        self._on_change = on_change
        self._known: dict[str, Value] = {}
        self._snapshot: dict[str, Value] | None = {}
        self._has_begun = False
        return f"the mirror of {prefix or 'all keys'}"

    @property
    def age(self) -> float:
        """For how many seconds the mirror has not been current, because no node could be reached; 0.0 while it is."""
        self._now()
        since = self._waiting.since
        return 0.0 if since is None else time.monotonic() - since

    def _stream(self) -> Stream[KeyValueEvent]:
        self._snapshot = {}
        return replace(self._watch, waiting=self._waiting)

    def _take(self, event: KeyValueEvent) -> bool:
        if event.kind is KeyValueEventKind.RESET:
            self._snapshot = {}  # what there was is shown until this is complete
        elif event.kind is KeyValueEventKind.CURRENT:
            if self._snapshot is not None:
                before, self._known, self._snapshot = self._known, self._snapshot, None
                for key in {**before, **self._known} if self._has_begun else ():
                    if before.get(key) != self._known.get(key):
                        self._tell(key, self._known.get(key))
            self._has_begun = True
        elif self._snapshot is not None:
            _enter(self._snapshot, event)
        elif _enter(self._known, event):
            self._tell(event.key, self._known.get(event.key))
        return self._snapshot is None

    def _tell(self, key: str, value: Value | None) -> None:
        if self._on_change is not None:
            try:
                self._on_change(key, value)
            except Exception:  # noqa: BLE001  it is the program's own, and the mirror goes on
                _log.exception("the function that is told of changes has failed for %s", key)

    def _now(self) -> dict[str, Value]:
        return self._known

    def __getitem__(self, key: str) -> Value:
        return self._now()[key]

    def __len__(self) -> int:
        return len(self._now())

    # Copies: the mapping may change while somebody goes through it.

    def __iter__(self) -> Iterator[str]:
        return iter(self._now().copy())

    def items(self) -> ItemsView[str, Value]:
        """All keys with their values, as of now."""
        return self._now().copy().items()

    def values(self) -> ValuesView[Value]:
        """All values, as of now."""
        return self._now().copy().values()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._known!r})"

    __hash__ = object.__hash__


class AsyncMirror(_Common, AsyncLasting[KeyValueEvent]):
    """The keys with a prefix, as a mapping that is always current, inside of `async with`.

    Args:
        client: or a node.
        prefix: of the keys.
        on_change: is called in the event loop after each change.
    """

    def __init__(self, client: StreamsAsync, prefix: str, on_change: OnChange | None) -> None:
        super().__init__(client, self._follow(prefix, on_change))


class Mirror(_Common, Lasting[KeyValueEvent]):
    """The keys with a prefix, as a mapping that is always current until `close`. A thread of its own follows them.

    Args:
        client: or a node.
        prefix: of the keys.
        on_change: is called in that thread after each change.

    Raises:
        GossipError: no node has sent them.
    """

    def __init__(self, client: Streams, prefix: str, on_change: OnChange | None) -> None:
        super().__init__(client, self._follow(prefix, on_change))
        self._process, self._forks = os.getpid(), len(_forks)
        self._made = time.monotonic()  # stands for the time of a fork that has run no hooks
        self._start()

    def _now(self) -> dict[str, Value]:
        if self._process != os.getpid() and self._holding:  # a forked process has the mapping, but not the thread
            self._process = os.getpid()
            self._waiting.since = self._waiting.since or min(_forks[self._forks :], default=self._made)
            self._forks = len(_forks)
            self._waiting.problem = "this process was forked, and begins anew"
            self._holding = None
            wait([self._start(wait=False)], CATCH_UP)
        return self._known


def _enter(known: dict[str, Value], event: KeyValueEvent) -> bool:
    """Take over a change. Returns whether it is one."""
    value = None if event.entry is None else event.entry.value
    if known.get(event.key) == value:
        return False
    if value is None:
        del known[event.key]
    else:
        known[event.key] = value
    return True
