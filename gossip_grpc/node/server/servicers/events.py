"""Serves calls about events."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

from gossip_grpc.core.crdt.events import event_of
from gossip_grpc.core.crdt.received_events import range_of
from gossip_grpc.core.model.limits import MAX_TOPICS
from gossip_grpc.core.model.records import Dot
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import (
    event_pb2,
    event_pb2_grpc,
)
from gossip_grpc.node.calls.caller import client_of
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.watch.event_view import EventView
from gossip_grpc.node.wire import common
from gossip_grpc.process.runtime.logs import get_logger


class EventServicer(event_pb2_grpc.EventServiceServicer):
    """Serves EventService."""

    def __init__(self, node: RunningNode) -> None:
        self._node = node
        self._log = get_logger(node_id=node.config.node_id)
        node.keys.notices.on_gap = self._log_gap

    def _log_gap(self, cause: str) -> None:
        self._log.warning("events may be lost", cause=cause)

    async def Publish(
        self, request: event_pb2.EventServicePublishRequest, context: Any
    ) -> event_pb2.EventServicePublishResponse:
        engine, limits = self._node.engine, self._node.limits

        def publish(now: float) -> tuple[event_pb2.EventServicePublishResponse, list[Dot]]:
            topic, request_id = request.topic, request.request_id
            payload = common.decode_value(request.payload, "payload")
            limits.check_topic(topic)
            limits.check_payload(payload)
            limits.check_prefix(request.ordering_key, "ordering_key", held=False)
            limits.check_request_id(request_id)
            before = engine.store.events.find_published(topic, request_id)
            if before is not None and event_of(before).payload != payload:
                raise LocalError(
                    f"request_id {request_id!r} has published another payload to this topic; use a new id for each "
                    "event",
                    field="request_id",
                )
            record = before or engine.writes.publish(topic, payload, request.ordering_key, now, request_id=request_id)
            response = event_pb2.EventServicePublishResponse(repeated_request=before is not None)
            response.session.events.append(common.encode_event_range(range_of(record)))
            return response, [record.dot]

        return await self._node.write(request, context, publish, on_disk=False)

    async def Subscribe(
        self, request: event_pb2.EventServiceSubscribeRequest, context: Any
    ) -> AsyncIterator[event_pb2.EventServiceSubscribeResponse]:
        await self._node.sessions.wait_for_session(request, context, is_stream=True)
        node = self._node
        topics = node.guard.find_topics(context, request)
        if not 1 <= len(topics) <= MAX_TOPICS:
            raise LocalError(f"topics has {len(topics)} items; give 1 to {MAX_TOPICS}", field="topics")
        for index, topic in enumerate(topics):
            node.limits.check_pattern(topic, f"topics[{index}]")
        if request.start not in event_pb2.SubscriptionStart.values():
            raise LocalError(f"start is {request.start}; give NOW (1) or RETAINED (2)", field="start")
        retained = request.start == event_pb2.SUBSCRIPTION_START_RETAINED
        resumed = request.resume_token != ""
        before = common.decode_last(request.before, "before") if retained or resumed else None
        view = EventView(
            node.engine.store,
            topics,
            requested=request.topics,
            retained=retained or resumed,
            before=before,
            report_position=request.report_position,
        )
        node.keys.notices.tracks_positions |= request.report_position
        responses = node.keys.watch(
            view,
            request.resume_token,
            client_of(context),
            report_sync=request.report_sync,
            allow_batches=request.allow_batches,
            batch_interval=request.batch_interval_milliseconds / 1000,
        )
        async with contextlib.aclosing(responses):
            async for response in responses:
                yield response
                del response  # an idle stream must not keep it
