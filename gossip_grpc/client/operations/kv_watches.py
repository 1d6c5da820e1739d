"""The watch of keys. Its result types take long to define, so `kv.py` is without them."""

from dataclasses import replace
from typing import Any, cast

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import (
    DEFAULT_RECONNECT,
    SnapshotEvents,
    Stream,
    resumable_stream,
)
from gossip_grpc.client.operations.entry_columns import read_entry_columns, read_or_default, read_versions
from gossip_grpc.client.operations.fields import (
    enum_reader,
    read_dot,
    read_sync,
    read_time,
    read_value,
)
from gossip_grpc.client.operations.kv import read_entry
from gossip_grpc.client.results import (
    KeyValueEvent,
    KeyValueEventKind,
)
from gossip_grpc.gen.gossip.v1 import kv_pb2

_read_kv_kind = enum_reader(kv_pb2.KeyValueEventKind, KeyValueEventKind)


def watch_entries(
    prefix: str = "", token: str = "", *, reconnect: float = DEFAULT_RECONNECT, report_sync: bool = False
) -> Stream[KeyValueEvent]:
    """Streams all entries with the prefix, and then their changes as the node sees them, until it is closed.

    Pass the token of the last received event to resume after it. If the node no longer has the later events, it sends
    RESET and then all entries again. After a lost connection, the stream reconnects for up to `reconnect` seconds. With
    `report_sync`, a SYNC event reports each change of the node's sync status.

    All changes of an atomic batch except the last have `batch_continues` set.
    """
    stream = resumable_stream(
        lambda stubs: stubs.kv.Watch,
        kv_pb2.KeyValueServiceWatchRequest(
            prefix=checked.check_text("prefix", prefix),
            resume_token=checked.check_text("token", token),
            report_sync=checked.check_flag("report_sync", report_sync),
        ),
        _read_kv_event,
        _reset_entries,
        reconnect=reconnect,
    )
    return replace(stream, read_snapshot=_read_snapshot)


class _UnfrozenEvent:
    """Has the layout of `KeyValueEvent`, and becomes one once it is filled in, which avoids its slow constructor."""

    __slots__ = KeyValueEvent.__slots__


def _read_kv_event(response: kv_pb2.KeyValueServiceWatchResponse) -> KeyValueEvent:
    event: Any = _UnfrozenEvent()
    has = response.HasField
    event.kind = kind = _read_kv_kind(response.kind)
    event.key, event.clock, event.root_clock = response.key, response.clock, response.root_clock
    event.version = response.version or response.root_clock or response.clock
    event.token, event.cause = response.resume_token, response.cause
    event.entry = entry = read_entry(response.entry) if has("entry") else None
    event.old_value = read_value(response.old_value) if has("old_value") else None
    event.dot = None if not has("dot") else entry.dot if entry and kind == "snapshot" else read_dot(response.dot)
    event.happened_at, event.sync = read_time(response, "observe_time"), read_sync(response)
    event.old_value_omitted, event.batch_continues = response.old_value_omitted, response.batch_continues
    event.__class__ = KeyValueEvent
    return cast("KeyValueEvent", event)


def _read_snapshot(columns: kv_pb2.EntryColumns) -> SnapshotEvents[KeyValueEvent]:
    events, kind = SnapshotEvents[KeyValueEvent](), KeyValueEventKind.SNAPSHOT
    root_clocks = read_or_default(columns, columns.root_clocks, 0)
    for entry, root_clock, version in zip(
        read_entry_columns(columns), root_clocks, read_versions(columns), strict=True
    ):
        event: Any = _UnfrozenEvent()
        event.kind, event.key, event.entry = kind, entry.key, entry
        event.dot, event.clock, event.root_clock = entry.dot, entry.clock, root_clock
        event.version = version
        event.token = event.cause = ""
        event.old_value = event.happened_at = event.sync = None
        event.old_value_omitted = event.batch_continues = False
        event.__class__ = KeyValueEvent
        events.append(event)
    return events


def _reset_entries(cause: str) -> KeyValueEvent:
    return KeyValueEvent(KeyValueEventKind.RESET, "", None, None, None, 0, "", cause)
