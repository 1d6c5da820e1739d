"""Operations on topics: publish and subscribe."""

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import (
    DEFAULT_RECONNECT,
    ClientCall,
    Stream,
    resumable_stream,
    unary_call,
)
from gossip_grpc.client.operations.fields import (
    enum_reader,
    read_dot,
    read_seconds,
    read_sync,
    read_value,
)
from gossip_grpc.client.results import (
    Event,
    Json,
    ResetCause,
    Session,
    SubscriptionEvent,
    SubscriptionEventKind,
    Value,
)
from gossip_grpc.gen.gossip.v1 import event_pb2

_read_subscription_kind = enum_reader(event_pb2.SubscriptionEventKind, SubscriptionEventKind)


class PositionReport(SubscriptionEvent):
    """Advances a subscriber's position without an event. The caller never receives it."""

    __slots__ = ()


def publish_event(
    topic: str,
    payload: Value | Json,
    ordering_key: str = "",
    *,
    request_id: str | None = None,
    timeout: float | None = None,
) -> ClientCall[Session]:
    """Publishes an event to the subscribers of all nodes. The returned session has the event's dot.

    A mapping or a list is sent as JSON text, which `Event.json()` parses.

    `request_id` (at most 128 bytes) is an idempotency key: calls with the same topic and id publish one event,
    whichever nodes they reach, as long as that event is retained. By default the client generates an id for each call,
    so it can safely retry until the deadline. An empty id disables deduplication, and a call that a node may have
    received is then not retried.

    Raises UnavailableError until the node has first synced with its cluster.
    """
    return unary_call(
        lambda stubs: stubs.event.Publish,
        event_pb2.EventServicePublishRequest(
            topic=checked.check_text("topic", topic),
            payload=checked.encode_content("payload", payload),
            ordering_key=checked.check_text("ordering_key", ordering_key),
            request_id=checked.check_request_id(request_id),
        ),
        lambda response: Session.from_message(response.session),
        lambda _, session: session,
        timeout=timeout,
        needs_request_id=request_id is None,
    )


def subscribe_to_events(
    *topics: str,
    retained: bool = False,
    token: str = "",
    reconnect: float = DEFAULT_RECONNECT,
    report_sync: bool = False,
) -> Stream[SubscriptionEvent]:
    """Streams the events of these topics until it is closed. A topic that ends in `*` is a prefix.

    By default the stream starts now, with CURRENT. With `retained` it first sends the events that the node has
    retained. Pass the token of the last received event to resume after it. If the node no longer has the later events,
    it sends RESET and then all retained events.

    Each event is delivered once, and the events of one origin arrive in order. After a lost connection, the stream
    reconnects for up to `reconnect` seconds without repeating events. A RESET whose `reset_cause` is EVENTS_MAY_BE_LOST
    reports a possible gap. With `report_sync`, a SYNC event reports each change of the node's sync status.
    """
    if not topics:
        raise checked.invalid_argument("topics", 'is empty; give at least one topic, or "*" for all')
    start = (
        event_pb2.SUBSCRIPTION_START_RETAINED
        if checked.check_flag("retained", retained)
        else event_pb2.SUBSCRIPTION_START_NOW
    )
    return resumable_stream(
        lambda stubs: stubs.event.Subscribe,
        event_pb2.EventServiceSubscribeRequest(
            topics=[checked.check_text(f"topics[{index}]", topic) for index, topic in enumerate(topics)],
            start=start,
            resume_token=checked.check_text("token", token),
            report_sync=checked.check_flag("report_sync", report_sync),
            report_position=True,
        ),
        _read_subscription_event,
        _reset_events,
        reconnect=reconnect,
        is_snapshot=False,
    )


def _read_subscription_event(response: event_pb2.EventServiceSubscribeResponse) -> SubscriptionEvent:
    position = tuple(map(read_dot, (*response.before, *response.position)))
    if response.kind == event_pb2.SUBSCRIPTION_EVENT_KIND_POSITION:
        return PositionReport(SubscriptionEventKind.UNKNOWN, None, response.resume_token, "", position)
    reset_cause = None
    if response.kind == event_pb2.SUBSCRIPTION_EVENT_KIND_RESET:
        is_complete = response.reset_cause == event_pb2.RESET_CAUSE_EVENTS_MAY_REPEAT
        reset_cause = ResetCause.EVENTS_MAY_REPEAT if is_complete else ResetCause.EVENTS_MAY_BE_LOST
    return SubscriptionEvent(
        kind=_read_subscription_kind(response.kind),
        event=_read_event(response.event) if response.HasField("event") else None,
        token=response.resume_token,
        cause=response.cause,
        before=position,
        sync=read_sync(response),
        reset_cause=reset_cause,
    )


def _read_event(event: event_pb2.Event) -> Event:
    return Event(
        topic=event.topic,
        payload=read_value(event.payload),
        ordering_key=event.ordering_key,
        published_at=read_seconds(event.publish_time),
        dot=read_dot(event.dot),
        clock=event.clock,
        request_id=event.request_id,
    )


def _reset_events(cause: str) -> SubscriptionEvent:
    return SubscriptionEvent(SubscriptionEventKind.RESET, None, "", cause, reset_cause=ResetCause.EVENTS_MAY_BE_LOST)
