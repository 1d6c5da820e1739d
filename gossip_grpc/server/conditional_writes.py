"""Conditional writes: forwards each to the deciding member of the site, which checks and applies it in one step.

core/members/deciding.py chooses that member. A call is forwarded again only if it has certainly had no effect, so no
change is applied twice.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, NamedTuple, TypeAlias

import grpc.aio
from google.protobuf.message import DecodeError

from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.model.atomic_batches import MAX_ATOMIC_BYTES, MAX_ATOMIC_KEYS, fits_atomic_batch
from gossip_grpc.core.model.limits import RESERVED_PREFIX, Limits
from gossip_grpc.core.model.records import Dot, Kind, Origin, Record
from gossip_grpc.core.replica.session import Session
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import BehindError, LocalError, LostError, NotReadyError, ProtocolError, Reason
from gossip_grpc.gen.gossip.v1 import common_pb2, kv_pb2, peer_pb2
from gossip_grpc.gen.gossip.v1.history_pb2 import Author
from gossip_grpc.peers.channels import DECIDE, decode_rejection
from gossip_grpc.peers.failures import summarize_call_error
from gossip_grpc.server.history.recorder import HistoryRecorder
from gossip_grpc.server.running_node import RunningNode
from gossip_grpc.wire import common

_Request: TypeAlias = kv_pb2.KeyValueServiceApplyRequest
_Response: TypeAlias = kv_pb2.KeyValueServiceApplyResponse

HANDOVER_TIMEOUT = 10.0
"""Seconds for which a deciding member waits for the last writes of its predecessor. They may be on a failed disk."""

RESIGN_INTERVAL = 10.0
"""Minimum seconds between two resignations of a member, because the role would otherwise circle if all disks fail."""

MIN_RETRY_DELAY, MAX_RETRY_DELAY = 0.01, 0.2
"""The backoff in seconds while the deciding member changes, or cannot be reached."""

CONNECT_TIMEOUT = 0.25
"""Seconds after which a node that is still connecting checks whether another member has taken over."""

ARRIVAL_TIMEOUT = 1.0
"""Seconds for which a response waits until its writes have replicated to the node that the client has called."""

_RETRIED_REASONS = frozenset(
    {Reason.NOT_READY, Reason.STOPPING, Reason.DISK_FAILED, Reason.FOREIGN_CLUSTER, Reason.SESSION_LIMIT}
)
"""Rejections by the deciding member that have no effect, and that another attempt may not get."""


class _Change(NamedTuple):
    """A validated request. A condition has the ID of the expected write, or None if the key must be absent."""

    conditions: list[tuple[str, Dot | None]]
    puts: list[PutEntry]
    deletes: list[str]
    keeps_expiry: set[str]


class _ConflictError(Exception):
    """Ends a write whose condition has failed, before it waits for the disk."""

    def __init__(self, response: _Response) -> None:
        self.response = response


class ConditionalWrites:
    """Both sides of one node's conditional writes: those of its clients, and those that it decides."""

    def __init__(self, node: RunningNode, recorder: HistoryRecorder) -> None:
        self._recorder = recorder
        self._node = node
        self._store = node.engine.store
        self._order = node.engine.deciding_order
        self._handovers: dict[Dot, float] = {}  # each with the time at which it was first found pending
        self._resigned_at = -inf

    async def apply(self, request: _Request, context: Any) -> _Response:
        """Serve a client's call.

        Raises:
            ProtocolError: a condition has failed, or the call was rejected. Only after OUTCOME_UNKNOWN and NOT_ON_DISK
                may it have had an effect.
        """
        node = self._node
        change = _decode_change(request, node.limits)
        node.resolve_durability(request.durability)
        await node.sessions.wait_for_session(request, context)
        response = await self._reach_deciding_member(change, request, context)
        if response.HasField("conflict") and not request.return_conflict:
            raise _condition_error(response)
        return response

    async def _reach_deciding_member(self, change: _Change, request: _Request, context: Any) -> _Response:
        node, delay = self._node, MIN_RETRY_DELAY
        deadline = node.driver.now() + node.sessions.find_timeout(context)
        author = None if context is None else self._recorder.identify_author(context)
        while True:
            name = self._order.select_member()
            if name != node.config.node_id:
                node.engine.writes.check_writable()
            try:
                if name == node.config.node_id:
                    return await self._decide(change, request, author, context, deadline)
                return await self._forward(
                    name, change, peer_pb2.DecideRequest(request=request, author=author), deadline
                )
            except ProtocolError as error:
                if error.reason not in _RETRIED_REASONS or not node.engine.writes.is_writable():
                    raise
                if node.driver.now() + 2 * delay >= deadline:
                    raise LocalError(
                        f"the deciding member {name} did not accept the call in time, and nothing was changed; retry "
                        f"shortly ({error})",
                        reason=Reason.MEMBER_UNREACHABLE,
                    ) from error
            await asyncio.sleep(delay)
            delay = min(2 * delay, MAX_RETRY_DELAY)

    async def decide_for_peer(self, request: peer_pb2.DecideRequest, context: Any) -> peer_pb2.DecideResponse:
        """Serve a call that another node has forwarded."""
        node = self._node
        node.driver.step(lambda _: node.driver.protocol.check_caller(request.sender))
        change = _decode_change(request.request, node.limits)
        deadline = node.driver.now() + node.sessions.find_timeout(context)
        author = request.author if request.HasField("author") else None
        response = await self._decide(change, request.request, author, context, deadline)
        return peer_pb2.DecideResponse(response=response)

    # At the deciding member

    async def _decide(
        self, change: _Change, request: _Request, author: Author | None, context: Any, deadline: float
    ) -> _Response:
        node = self._node
        self._resign_if_unwritable()
        if pending := self._list_awaited_handovers():
            with suppress(BehindError, LostError):
                seconds = min(deadline - node.driver.now(), MAX_RETRY_DELAY)
                await node.sessions.wait(Session(complete=tuple(pending)), seconds)
        try:
            return await node.write(request, context, partial(self._check_and_write, change), author=author or Author())
        except _ConflictError as conflict:
            return conflict.response

    def _resign_if_unwritable(self) -> None:
        """A member that stays alive but cannot write would block the conditional writes of its whole site."""
        node, now = self._node, self._node.driver.now()
        if node.engine.leaving or not (node.disk.problem or not node.engine.writes.is_writable()):
            return
        if self._order.select_member() == node.config.node_id and now >= self._resigned_at + RESIGN_INTERVAL:
            self._resigned_at = now
            node.driver.step(node.engine.stop_deciding)

    def _list_awaited_handovers(self) -> list[Dot]:
        now = self._node.driver.now()
        self._handovers = {dot: self._handovers.get(dot, now) for dot in self._order.list_pending_handovers()}
        return [dot for dot, since in self._handovers.items() if now < since + HANDOVER_TIMEOUT]

    def _check_and_write(self, change: _Change, now: float) -> tuple[_Response, list[Dot]]:
        """Runs as one input of the engine, so neither the role nor a key can change in between."""
        node, store = self._node, self._store
        node.engine.writes.check_writable()
        if (name := self._order.select_member()) != node.config.node_id:
            raise NotReadyError(f"{node.config.node_id} takes {name} for the deciding member")
        if pending := self._list_awaited_handovers():
            raise NotReadyError(f"{name} has not yet received the last writes of {pending[0].origin.node_id}")
        for key, expected in change.conditions:
            record = store.registers.read(key, now)
            if (None if record is None else record.dot) != expected:
                entry = None if record is None else common.encode_entry(record)
                session = common.encode_read_session(self._find_last_writes([key]))
                raise _ConflictError(_Response(session=session, conflict=kv_pb2.Conflict(key=key, entry=entry)))
        earlier = self._find_last_writes(change.deletes)
        puts = [self._keep_expiry(put, now) if put.key in change.keeps_expiry else put for put in change.puts]
        records = node.engine.writes.apply_batch(puts, change.deletes, now)
        dots = {str(record.slot): common.encode_dot(record) for record in records}
        written = [*(record for record in earlier if record.slot not in dots), *records]
        return _Response(dots=dots), [record.dot for record in written]

    def _keep_expiry(self, put: PutEntry, now: float) -> PutEntry:
        record = self._store.registers.read(put.key, now)
        if record is None or not record.is_lease:
            return put
        if (lease := lease_of(record)).node_bound:
            raise LocalError(f"{put.key!r} is node-bound, so only a put at its node can change it", field="puts")
        return put._replace(ttl=max(lease.expires_at - self._store.unix_milliseconds(now), 1))

    def _find_last_writes(self, keys: list[str]) -> list[Record]:
        """Return the records of the keys that have one, including tombstones."""
        return [record for key in keys if (record := self._store.get(Kind.REGISTER, key)) is not None]

    # At any other member

    async def _forward(
        self, name: str, change: _Change, forwarded: peer_pb2.DecideRequest, deadline: float
    ) -> _Response:
        node, request = self._node, forwarded.request
        wants_disk = node.resolve_durability(request.durability) == common_pb2.DURABILITY_DISK
        request.ClearField("durability")  # the deciding member offers what it can
        # The client may have read here what the deciding member still lacks.
        seen = tuple(record.dot for record in self._find_last_writes([key for key, _ in change.conditions]))
        session = common.decode_session(request.session).merge(Session(dots=seen), exact=2 * MAX_ATOMIC_KEYS)
        request.session.CopyFrom(common.encode_whole_session(session))
        response = await self._call_member(name, forwarded, deadline)
        is_here = await self._wait_for_arrival(response, deadline)
        if wants_disk and response.durability == common_pb2.DURABILITY_MEMORY:
            if not is_here:
                raise LocalError(
                    f"the write is in the memory of {name}, which has no disk, and has not reached this node yet; do "
                    "not retry it",
                    reason=Reason.NOT_ON_DISK,
                )
            await node.wait_durable()
            response.durability = common_pb2.DURABILITY_DISK
        return response

    async def _call_member(self, name: str, request: peer_pb2.DecideRequest, deadline: float) -> _Response:
        driver = self._node.driver
        address = driver.engine.view.membership.address(name)
        if address is None or not await driver.try_connect(address, min(CONNECT_TIMEOUT, deadline - driver.now())):
            raise NotReadyError(f"there is no connection to {address}")
        try:
            raw = await driver.call_peer(DECIDE, address, request, max(deadline - driver.now(), MIN_RETRY_DELAY))
            return peer_pb2.DecideResponse.FromString(raw).response
        except DecodeError as error:
            raise _unknown_outcome_error(name, "the response is malformed") from error
        except grpc.aio.AioRpcError as failure:
            if failure.code() is grpc.StatusCode.UNIMPLEMENTED:
                raise LocalError(
                    f"the deciding member {name} runs a release without conditional writes, and nothing was changed; "
                    "upgrade all members of this site",
                    reason=Reason.UPGRADE_INCOMPLETE,
                ) from None
            cause = summarize_call_error(failure.details() or failure.code().name)
            raise decode_rejection(failure) or _unknown_outcome_error(name, cause) from None

    async def _wait_for_arrival(self, response: _Response, deadline: float) -> bool:
        """Let a caller without a session read here what it has written, or what it has lost against."""
        try:
            seconds = min(deadline - self._node.driver.now(), ARRIVAL_TIMEOUT)
            await self._node.sessions.wait(common.decode_session(response.session), seconds)
        except ProtocolError:  # the call has been decided, so it must not fail
            return False
        return True


def _decode_change(request: _Request, limits: Limits) -> _Change:
    """Validate and decode a request.

    Raises:
        LocalError: the request is invalid.
    """
    if not 1 <= (count := len(request.puts) + len(request.deletes)) <= MAX_ATOMIC_KEYS:
        raise LocalError(f"puts and deletes have {count} items; give 1 to {MAX_ATOMIC_KEYS} in all", field="puts")
    if (count := len(request.conditions)) > MAX_ATOMIC_KEYS:
        raise LocalError(f"conditions has {count} items; at most {MAX_ATOMIC_KEYS} are allowed", field="conditions")
    change = _Change([], [], list(request.deletes), set())
    for index, condition in enumerate(request.conditions):
        path = f"conditions[{index}]"
        limits.check_key(condition.key, f"{path}.key", held=not condition.key.startswith(RESERVED_PREFIX))
        if not (condition.absent or condition.dot.sequence):
            raise LocalError(f"{path} expects nothing; give the dot of an entry, or absent: true", field=path)
        dot = Dot(Origin(condition.dot.origin.node_id, condition.dot.origin.generation), condition.dot.sequence)
        change.conditions.append((condition.key, None if condition.absent else dot))
    paths: dict[str, str] = {}
    for index, put in enumerate(request.puts):
        path = f"puts[{index}]"
        limits.check_key(put.key, f"{path}.key")
        value = common.decode_value(put.value, f"{path}.value")
        limits.check_value(value, f"{path}.value")
        change.puts.append(PutEntry(put.key, value, common.decode_ttl(put, f"{path}.ttl")))
        if put.keep_expiry and not put.HasField("ttl"):
            change.keeps_expiry.add(put.key)
        _check_distinct(paths, put.key, f"{path}.key")
    for index, key in enumerate(change.deletes):
        limits.check_key(key, f"deletes[{index}]", held=not key.startswith(RESERVED_PREFIX))
        _check_distinct(paths, key, f"deletes[{index}]")
    if len(paths) > 1 and not fits_atomic_batch([put.value for put in change.puts]):
        raise LocalError(
            f"puts has more than {MAX_ATOMIC_BYTES:,} bytes of values, which other nodes would not receive as a whole; "
            "write the large values first, under new keys",
            field="puts",
        )
    return change


def _check_distinct(paths: dict[str, str], key: str, path: str) -> None:
    if paths.setdefault(key, path) != path:
        raise LocalError(f"{path} is the same key as {paths[key]}; change each key only once", field=path)


def _condition_error(response: _Response) -> LocalError:
    conflict, metadata = response.conflict, {"key": response.conflict.key}
    if response.HasField("session"):
        metadata["session"] = common.format_token(response.session)
    dot = conflict.entry.dot
    write = Dot(Origin(dot.origin.node_id, dot.origin.generation), dot.sequence)
    state = f"has the value of the write {write}" if conflict.HasField("entry") else "has no value"
    return LocalError(
        f"the condition on {conflict.key!r} has failed, because the key {state}; nothing was changed",
        reason=Reason.CONDITION_FAILED,
        metadata=metadata,
    )


def _unknown_outcome_error(name: str, cause: str) -> LocalError:
    return LocalError(
        f"the deciding member {name} did not respond ({cause}); the write may have taken effect, so read the keys "
        "before you try again",
        reason=Reason.OUTCOME_UNKNOWN,
    )
