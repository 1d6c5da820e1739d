"""Serves a conditional write at the deciding member: performs the waits that core/conditions/decider.py requires."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from contextvars import ContextVar
from itertools import count
from typing import Any

from gossip_grpc.core.conditions.changes import Change, Conflict
from gossip_grpc.core.conditions.decider import RETRY_BACKOFF, Wait
from gossip_grpc.core.conditions.reservation import DecidedWrite
from gossip_grpc.core.messages import DecisionProgress
from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.gen.gossip.v1.history_pb2 import Author
from gossip_grpc.server.conditions.messages import Request, Response, encode_conflict, encode_written
from gossip_grpc.server.fairness.bulk_writes import BULK_REQUEST_BYTES
from gossip_grpc.server.running_node import RunningNode

MIN_DECISION_SECONDS, DECISION_SHARE = 0.05, 0.2
"""A call that has had to wait stops with this much of its time left: too little to commit and confirm a write."""

embedded_deadline: ContextVar[float | None] = ContextVar("embedded_deadline", default=None)
"""The deadline of an embedding application's call, which has no context that could carry it."""


class Decisions:
    """The calls that one node is deciding."""

    def __init__(self, node: RunningNode) -> None:
        self._node = node
        self._progress: dict[object, asyncio.Event] = {}  # by write, and under None for the calls that have none yet
        node.driver.on_decision_progress = self._on_progress

    async def decide(self, change: Change, request: Request, author: Author, context: Any, deadline: float) -> Response:
        """Check the conditions, and write the change.

        Raises:
            ProtocolError: the call has failed. Only after OUTCOME_UNKNOWN may it have had an effect.
        """
        node = self._node
        if context is not None and request.ByteSize() > BULK_REQUEST_BYTES:
            await node.admit_bulk_write(context)
        decision = await self._wait_for_decision(change, author, context, deadline)
        if isinstance(decision, Conflict):
            return encode_conflict(decision)
        response = encode_written(node.engine.store, change, decision.records)
        response.durability = node.resolve_durability(request.durability)
        await self._wait_for_outcome(decision)
        return response

    async def _wait_for_decision(
        self, change: Change, author: Author, context: Any, deadline: float
    ) -> DecidedWrite | Conflict:
        node, retries = self._node, count()
        end = min(deadline, embedded_deadline.get() or deadline) if context is None else deadline
        give_up_at = end - max(MIN_DECISION_SECONDS, DECISION_SHARE * (end - node.driver.now()))

        def decide(now: float) -> DecidedWrite | Conflict | Wait:
            return node.engine.decide(change, now, give_up_at, deadline, is_disk_failing=bool(node.disk.problem))

        while isinstance(result := node.apply_write(decide, context, waits_for_disk=True, author=author), Wait):
            if (left := give_up_at - node.driver.now()) <= 0:
                raise result.error
            await self._sleep(None, min(RETRY_BACKOFF.delay(next(retries)), left))
        return result

    async def _wait_for_outcome(self, write: DecidedWrite) -> None:
        """The write is committed whatever durability its client wants, because no peer gets it earlier."""
        node, retries = self._node, count()
        try:
            async with asyncio.timeout(write.deadline - node.driver.now()):
                await node.wait_durable()
        except (LocalError, TimeoutError):
            raise unknown_outcome_error(f"{node.config.node_id} could not store the write on its disk") from None
        try:
            while (is_safe := node.driver.step(lambda now: node.engine.check_outcome(write, now))) is None:
                await self._sleep(write, RETRY_BACKOFF.delay(next(retries)))
        finally:
            self._progress.pop(write, None)
        if not is_safe:
            cause = "a majority has not confirmed the write" if node.engine.conditions.is_strict else "it has stalled"
            raise unknown_outcome_error(f"{node.config.node_id} may no longer be the deciding member, because {cause}")

    async def _sleep(self, write: DecidedWrite | None, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._progress.setdefault(write, asyncio.Event()).wait()

    def _on_progress(self, progress: DecisionProgress) -> None:
        if (event := self._progress.pop(progress.write, None)) is not None:
            event.set()


def unknown_outcome_error(cause: str) -> LocalError:
    """Return the error for a change that has been applied once, or not at all."""
    return LocalError(
        f"{cause}; the write may have taken effect, or still may, so retry it only with the same conditions",
        reason=Reason.OUTCOME_UNKNOWN,
    )
