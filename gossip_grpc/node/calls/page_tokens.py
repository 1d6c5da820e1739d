"""Page tokens, which keep a listing from continuing at a node that knows less than the node of its first page.

Such a node would end the listing early, without an error. So a token holds a position, and the first node's version
vector as the `required` writes. Every later page waits for them, as a read waits for a session. Each writer's entry is
lowered to its last write of the listed data, because a node that crashes usually takes some other writes with it.

If it takes some of the listed data too, no node can ever satisfy the token. A node that lacks only those last writes
therefore continues, with a warning, once the other members have shown that they lack them too (core/sync/witnesses.py).
A node that was out of sync at the first page may lack far more, and does not.
"""

import base64
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from google.protobuf.message import DecodeError
from xxhash import xxh3_64_hexdigest

from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.model.lamport import TICKS_PER_SECOND
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import Dot, Kind, Origin, Record
from gossip_grpc.core.replica.session import Session
from gossip_grpc.errors import BehindError, LocalError, LostError, NotReadyError
from gossip_grpc.gen.gossip.v1 import common_pb2
from gossip_grpc.node.calls.session_waits import SessionWaits
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.wire import common
from gossip_grpc.process.runtime.logs import LogRateLimiter, get_logger

MAX_ORIGINS = 64
"""The most writers that a token names. They are the latest ones, whose writes a lagging node lacks first."""

MAX_SKIPPED_RECORDS = 4096
"""The records of other data that a first page examines, for all writers together. Any earlier ones are required."""

CATCH_UP_TIMEOUT, CATCH_UP_ATTEMPTS = 0.5, 4
"""Seconds for which a page waits for the required writes, before its client is sent to another node. A node that was in
sync repeats the wait, unless the writers have failed. A writer that sends nothing in all that time probably hangs."""

MAX_LOST_WRITES = 1_000
"""The most writes of failed members without which a listing continues."""

LOG_PERIOD, MAX_LOGGED_WRITERS = 60.0, 20

_CHECKSUM_LENGTH = 16

_NEEDS_SYNC = b"!"
"""Begins the required writes if they leave out some writers. A node that has never synced may lack just those."""


class ListedData(NamedTuple):
    """The records that a listing shows: those of some kinds whose key has a prefix.

    Attributes:
        narrowed: a longer prefix, and the still longer one that a key with it must have too.
    """

    kinds: tuple[Kind, ...]
    prefix: str
    narrowed: tuple[str, str] = ("", "")

    def includes(self, record: Record) -> bool:
        """Whether the listing could be wrong without a record."""
        if record.kind not in self.kinds:
            return False
        key = record.slot if record.kind is Kind.REGISTER else record.slot[0]
        return (
            isinstance(key, str)  # or else it is a window
            and key.startswith(self.prefix)
            and key.startswith(self.narrowed[0]) == key.startswith(self.narrowed[1])
            and key.startswith(RESERVED_PREFIX) == self.prefix.startswith(RESERVED_PREFIX)
        )


class PageStart(NamedTuple):
    """Where a page starts.

    Attributes:
        scope: names the listing. Its tokens are valid for no other.
        last: the previous page's last item; None for the first page.
        required: the encoded writes that the listing requires, and the time; None until a page has recorded them.
    """

    scope: str
    last: bytes | None
    required: bytes | None

    @property
    def last_key(self) -> str | None:
        """`last` in a listing of keys. Raises LocalError if it is not text."""
        try:
            return None if self.last is None else self.last.decode()
        except UnicodeDecodeError:
            raise LocalError("page_token does not belong to this listing", field="page_token") from None


class PageTokens:
    """Issues and checks the page tokens of one node."""

    def __init__(self, driver: Driver, sessions: SessionWaits) -> None:
        self._engine = driver.engine
        self._sessions = sessions
        self._started_at = driver.now()
        self._now = driver.now
        self._step = driver.step
        self._limiter = LogRateLimiter(again=LOG_PERIOD, most=MAX_LOGGED_WRITERS)

    async def admit_token(self, scope: str, token: str) -> PageStart:
        """Decode a token, and wait as in `admit_position`.

        Raises:
            LocalError: the token belongs to another listing.
        """
        position = common.decode_page_token(scope, token)
        return PageStart(scope, None, None) if position is None else await self.admit_position(scope, position)

    async def admit_position(self, scope: str, position: bytes) -> PageStart:
        """Decode the result of `encode_position`, and wait briefly until this node has the required writes.

        Raises:
            NotReadyError: this node knows too little to continue the listing.
        """
        last, _, trailer = position.rpartition(b"\0")
        required, checksum = trailer[:-_CHECKSUM_LENGTH], trailer[-_CHECKSUM_LENGTH:]
        if checksum != _checksum_of(required):
            raise LocalError("page_token does not belong to this listing", field="page_token")
        if required.startswith(_NEEDS_SYNC) and not self._engine.sync_state.has_synced:
            raise _incomplete_error(self._engine.sync_state.problem)
        try:
            encoded = base64.b64decode(required.removeprefix(_NEEDS_SYNC))
            writes = common.decode_session(common_pb2.Session.FromString(encoded))
        except ValueError, DecodeError:
            raise LocalError("page_token does not belong to this listing", field="page_token") from None
        has_all = await self._wait_for_writes(Session(complete=writes.complete), writes.clock / TICKS_PER_SECOND)
        return PageStart(scope, last, required if has_all else None)

    async def _wait_for_writes(self, writes: Session, first_page_time: float) -> bool:
        """Return True once this node has the writes, or False if the listing continues without some."""
        engine, store, missing, has_witnesses = self._engine, self._engine.store, writes.complete, False
        then, began = first_page_time - store.wall_offset, self._now()
        for _ in range(CATCH_UP_ATTEMPTS):
            with suppress(BehindError, LostError):  # clients would take these for errors about their own session
                await self._sessions.wait(writes, CATCH_UP_TIMEOUT)
                return True
            missing = writes.missing_from(store.coverage).complete
            knows_writers = all(store.coverage.sequence(end.origin) for end in missing)
            if not (knows_writers and self._was_in_sync(then)):
                raise _incomplete_error("lacks writes that the node of the first page had")
            writers = {end.origin.node_id for end in missing}
            ask = partial(engine.sync_with_witnesses, writers, then, began)
            if (has_witnesses := self._step(ask)) and all(self._has_failed(end.origin) for end in missing):
                break
        if missing and not has_witnesses:
            raise _incomplete_error("cannot reach the members that may have writes of the first page's node")
        if sum(end.sequence - store.coverage.sequence(end.origin) for end in missing) > MAX_LOST_WRITES:
            raise _incomplete_error("lacks many writes that the node of the first page had")
        for name in filter(self._limiter.should_log, (end.origin.node_id for end in missing)):
            get_logger().warning("a listing continues without the last writes of a member", member=name)
        return not missing

    def _was_in_sync(self, then: float) -> bool:
        """Whether this node was running at that time, and was in sync then or is now."""
        state = self._engine.sync_state
        return self._started_at <= then and (state.is_in_sync or (state.has_synced and state.since >= then))

    def _has_failed(self, origin: Origin) -> bool:
        record = self._engine.store.members().get(origin.node_id)
        is_alive = self._engine.view.membership.status(origin.node_id) is MemberState.ALIVE
        return record is None or record.origin.generation > origin.generation or not is_alive

    def issue_token(self, start: PageStart, last: bytes, listed: ListedData | None) -> str:
        """Return the token for the page after the item `last`."""
        return common.encode_page_token(start.scope, self.encode_position(start, last, listed))

    def encode_position(self, start: PageStart, last: bytes, listed: ListedData | None = None) -> bytes:
        """Append the listing's required writes to the last item of a page. Without `listed`, all are required."""
        if (required := start.required) is None:
            coverage = self._engine.store.coverage
            ends = coverage.latest_dots(MAX_ORIGINS)
            needed = (
                [self._lower_end(end, listed, MAX_SKIPPED_RECORDS // len(ends)) for end in ends] if listed else ends
            )
            clock = round((self._now() + self._engine.store.wall_offset) * TICKS_PER_SECOND)
            writes = common.encode_whole_session(Session(clock, (), tuple(end for end in needed if end.sequence)))
            required = base64.b64encode(writes.SerializeToString())
            is_partial = len(ends) < len(coverage.origins()) or coverage.archive.size > 0
            if is_partial and self._engine.sync_state.has_synced:
                required = _NEEDS_SYNC + required
        return last + b"\0" + required + _checksum_of(required)

    def _lower_end(self, end: Dot, listed: ListedData, limit: int) -> Dot:
        """Lower an entry of the version vector past at most `limit` records that the listing does not show."""
        for number, record in enumerate(self._engine.store.newest_records_by(end.origin)):
            if number == limit or listed.includes(record):
                return Dot(end.origin, min(record.sequence, end.sequence))
        return Dot(end.origin, 0)


def _checksum_of(required: bytes) -> bytes:
    return xxh3_64_hexdigest(required).encode()


def _incomplete_error(problem: str) -> NotReadyError:
    return NotReadyError(
        f"the node {problem}, so the listing could end early; continue it at another node, or start it again"
    )
