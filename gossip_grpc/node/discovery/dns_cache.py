"""Keeps encoded DNS responses, because building one costs ten times as much as sending it. None is ever stale."""

import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from gossip_grpc.node.discovery.dns_messages import normalize_query

MAX_CACHED_BYTES = 8 << 20

MAX_CACHED_TURNS, TURN_INTERVAL = 64, 0.1
"""The most orders of one answer that are kept. If it has more, one of them is replaced after this many seconds."""

_OVERHEAD_BYTES = 1_000


@dataclass(slots=True)
class Lookup:
    """What one response depends on, apart from its query.

    Attributes:
        turn: selects the order of the records.
        turns: the number of different orders.
        read_state: returns a value that changes whenever the records may have.
    """

    turn: int
    turns: int = 1
    read_state: Callable[[], object] = lambda: None


@dataclass(slots=True)
class _Responses:
    """The responses to one query, by turn."""

    lookup: Lookup
    state: object
    by_turn: dict[int, bytes] = field(default_factory=dict)
    built_at: float = 0.0


class ResponseCache:
    """Answers queries with the responses of `build`, and reuses them while their state is the same."""

    def __init__(self, build: Callable[[bytes, Lookup, bool], bytes | None]) -> None:
        self.size = 0
        self._max_bytes = MAX_CACHED_BYTES
        self._build = build
        self._responses: dict[tuple[bytes, bool], _Responses] = {}

    def clear(self) -> None:
        self._responses, self.size = {}, 0

    def scale(self, fraction: float) -> None:
        """Use only a fraction of `MAX_CACHED_BYTES`, because the node is short of memory."""
        self._max_bytes = int(fraction * MAX_CACHED_BYTES)
        if self.size > self._max_bytes:
            self.clear()

    def answer_query(self, raw: bytes, *, tcp: bool) -> bytes | None:
        turn = random.getrandbits(32)
        if (normalized := normalize_query(raw)) is None:
            return self._build(raw, Lookup(turn), tcp)
        query, name_end = normalized
        response = self._find_response(query, turn, tcp=tcp)
        if response is None or response[5] != 1:  # it has no question to echo
            return response and raw[:2] + response[2:]
        return b"".join((raw[:2], response[2:12], raw[12:name_end], response[name_end:]))

    def _find_response(self, query: bytes, turn: int, *, tcp: bool) -> bytes | None:
        kept = self._responses.get((query, tcp))
        if kept is not None and kept.state != kept.lookup.read_state():
            self.size -= sum(map(len, kept.by_turn.values())) + _OVERHEAD_BYTES
            del self._responses[query, tcp]
            kept = None
        if kept is not None:
            if (found := kept.by_turn.get(turn % kept.lookup.turns)) is not None:
                return found
            if len(kept.by_turn) >= MAX_CACHED_TURNS:
                if time.monotonic() < kept.built_at + TURN_INTERVAL:
                    return list(kept.by_turn.values())[turn % MAX_CACHED_TURNS]
                self.size -= len(kept.by_turn.pop(next(iter(kept.by_turn))))
        if (response := self._build(query, lookup := Lookup(turn), tcp)) is None:
            return None
        if kept is None:
            kept = self._responses[query, tcp] = _Responses(lookup, lookup.read_state())
            self.size += _OVERHEAD_BYTES
        kept.by_turn[turn % lookup.turns], kept.built_at = response, time.monotonic()
        self.size += len(response)
        if self.size > self._max_bytes:
            self.clear()
        return response
