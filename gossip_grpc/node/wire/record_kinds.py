"""The fields of each kind of record on the wire, other than its dot and its clock.

Each kind has one function that encodes them, and one that validates and decodes them: see `WRITERS` and `READERS`.
"""

from collections.abc import Callable, Hashable, Sequence
from operator import lt
from typing import Any

from gossip_grpc.common.rate_limit import MAX_WINDOW
from gossip_grpc.core.crdt.counter.idempotency import receipt_of
from gossip_grpc.core.crdt.counter.share_batches import (
    MAX_BATCH_SHARES,
)
from gossip_grpc.core.crdt.events import event_of
from gossip_grpc.core.members.phi_accrual import MAX_PHI
from gossip_grpc.core.model.limits import (
    MAX_REQUEST_ID_BYTES,
    MAX_TTL,
    MAX_WIRE_KEY_BYTES,
    MAX_WIRE_PAYLOAD_BYTES,
    UINT64_MAX,
    is_name,
)
from gossip_grpc.core.model.records import (
    Accusation,
    Addition,
    CounterKey,
    Deletion,
    Event,
    Kind,
    Lease,
    Member,
    Origin,
    Receipt,
    Record,
    ShareBatch,
    Sums,
    UnreachableReason,
    Value,
    Window,
    WindowSums,
    make_actor,
    split_actor,
)
from gossip_grpc.errors import RemoteError
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.wire.common import malformed_error
from gossip_grpc.node.wire.member_records import MAX_UNIX_SECONDS, decode_member, encode_member_fields

RECORD_OVERHEAD = 48
"""An upper bound on a record's encoded bytes besides key and content, assuming realistic integers."""

COLUMN_OVERHEAD = 28
"""An upper bound on a plain value's bytes in columns, besides key and content."""


def size_of(value: Value) -> int:
    """Return the encoded size of a value in bytes."""
    return len(value) if isinstance(value, bytes) or value.isascii() else len(value.encode())


def index_error(path: str, index: int, origins: Sequence[Origin]) -> RemoteError:
    """Build the error for an index outside the origin table."""
    return RemoteError(f"{path} is {index}, outside its table of {len(origins)} origins", field=path)


type _Written = tuple[str, int, dict[str, Any]]
"""The name of the list that a record belongs in, its estimated size in bytes, and its fields."""

type _Index = Callable[[Origin], int]
"""Gives the index of an origin in the chunk's table."""

type _Read = tuple[Hashable, Any]
"""Slot and content of a record."""

type Reader = Callable[[Any, Origin, list[Origin]], _Read]
"""Decodes a message, given its origin and the chunk's origin table. Field paths in errors are relative."""


def _write_value(value: Value) -> dict[str, Value]:
    return {"text": value} if isinstance(value, str) else {"data": value}


def _read_key(message: Any) -> str:
    key: str = message.key
    if not key or len(key) > MAX_WIRE_KEY_BYTES:
        raise malformed_error("key", f"1 to {MAX_WIRE_KEY_BYTES} bytes", f"{len(key)} characters")
    return key


def _write_register(record: Record, _: _Index) -> _Written:
    """Encode a tombstone, a lease, or a plain value with a lineage. Other plain values go into columns."""
    key = record.slot
    if record.content is None:
        return "registers", size_of(key) + RECORD_OVERHEAD, {"key": key, "deleted": True}
    if type(lease := record.content) is not Lease:
        return "registers", size_of(key) + size_of(lease) + RECORD_OVERHEAD, {"key": key, **_write_value(lease)}
    size = size_of(key) + size_of(lease.value) + 2 * RECORD_OVERHEAD
    return "leases", size, {"key": key, **_write_expiry(lease), **_write_value(lease.value)}


def _write_expiry(lease: Lease) -> dict[str, int]:
    return {
        "expires_at_unix_milliseconds": lease.expires_at,
        "node_bound": lease.node_bound,
        "lifetime_milliseconds": lease.lifetime,
    }


def _read_expiry(message: Any, value: Value) -> Lease | None:
    """The lease of a key or a set element; None if it has no TTL and is not node-bound."""
    expires_at, lifetime = message.expires_at_unix_milliseconds, message.lifetime_milliseconds
    if expires_at > MAX_UNIX_SECONDS * 1000:
        raise malformed_error("expires_at_unix_milliseconds", "Unix time in milliseconds, or 0", str(expires_at))
    if lifetime > (MAX_TTL if expires_at else 0):
        raise malformed_error(
            "lifetime_milliseconds", f"at most {MAX_TTL}, and 0 without an expiry time", str(lifetime)
        )
    return Lease(value, expires_at, message.node_bound, lifetime) if expires_at or message.node_bound else None


def _read_register(message: Any, _: Origin, __: list[Origin]) -> _Read:
    """Decode a tombstone, or a plain value that was not sent in columns."""
    kind = message.WhichOneof("content")
    if kind is None or (kind == "deleted" and not message.deleted):
        raise malformed_error("content", "one of text, data, deleted = true", "none of them")
    return _read_key(message), None if kind == "deleted" else getattr(message, kind)


def _read_lease(message: Any, _: Origin, __: list[Origin]) -> _Read:
    key, kind = _read_key(message), message.WhichOneof("content")
    if kind is None:
        raise malformed_error("content", "one of text, data", "none of them")
    lease = _read_expiry(message, getattr(message, kind))
    if lease is None:
        raise malformed_error("", "a value that has a TTL or is node-bound", "neither")
    return key, lease


def _write_counter_key(key: CounterKey, content: object = None) -> tuple[int, dict[str, Any]]:
    """The estimated bytes of a counter's record without its extras, and the fields of its key."""
    if isinstance(key, str):
        return size_of(key) + RECORD_OVERHEAD, {"key": key}
    keep = content.keep if isinstance(content, WindowSums) else 0
    window = peer_pb2.CounterWindow(length_milliseconds=key.length, number=key.number, keep_milliseconds=keep)
    return size_of(key.key) + 2 * RECORD_OVERHEAD, {"key": key.key, "window": window}


def _read_counter_key(message: Any) -> CounterKey:
    key = _read_key(message)
    return Window(key, *_read_window(message)) if message.HasField("window") else key


def _read_window(message: Any) -> tuple[int, int]:
    length, number = message.window.length_milliseconds, message.window.number
    if not 0 < length <= MAX_WINDOW:
        raise malformed_error("window.length_milliseconds", f"1 to {MAX_WINDOW}", str(length))
    if length * number > MAX_UNIX_SECONDS * 1000:
        raise malformed_error("window.number", "Unix time divided by the length", str(number))
    return length, number


def _read_counter_sums(message: Any, key: CounterKey) -> Sums | WindowSums:
    """The content of a share, or of a reset that is no delete."""
    return _read_sums(message) if isinstance(key, str) else WindowSums(*_read_sums(message), _read_keep(message))


def _read_keep(message: Any) -> int:
    keep: int = message.window.keep_milliseconds
    if keep > MAX_TTL:
        raise malformed_error("window.keep_milliseconds", f"at most {MAX_TTL}", str(keep))
    return keep


def _write_sums(sums: Sums) -> dict[str, int]:
    """The fields of sums, which have up to 128 bits."""
    added, subtracted = sums
    if max(sums) <= UINT64_MAX:
        return {"added": added, "subtracted": subtracted}
    return {
        "added": added & UINT64_MAX,
        "subtracted": subtracted & UINT64_MAX,
        "added_high": added >> 64,
        "subtracted_high": subtracted >> 64,
    }


def _read_sums(message: Any) -> Sums:
    return message.added | message.added_high << 64, message.subtracted | message.subtracted_high << 64


def _write_share(record: Record, _: _Index) -> _Written:
    """Encode an actor's share of a counter."""
    key, actor = record.slot
    size, fields = _write_counter_key(key, record.content)
    return "counter_shares", size, {**fields, "epoch": split_actor(actor)[1], **_write_sums(record.content[:2])}


def _read_share(message: Any, origin: Origin, _: list[Origin]) -> _Read:
    key = _read_counter_key(message)
    return (key, make_actor(origin, message.epoch)), _read_counter_sums(message, key)


def _write_share_batch(record: Record, _: _Index) -> _Written:
    """Encode a batch of shares, which must have plain sums."""
    length, number, keep, keys, sequences, epochs, added = record.content
    window = peer_pb2.CounterWindow(length_milliseconds=length, number=number, keep_milliseconds=keep)
    fields = {"window": window, "keys": keys, "sequences": sequences, "epochs": epochs, "added": added}
    return "share_batches", size_of("".join(keys)) + COLUMN_OVERHEAD * len(keys) + RECORD_OVERHEAD, fields


def _read_share_batch(message: Any, origin: Origin, _: list[Origin]) -> _Read:
    keys, sequences, epochs, added = message.keys[:], message.sequences[:], message.epochs[:], message.added[:]
    if not 0 < len(keys) == len(sequences) == len(epochs) == len(added) <= MAX_BATCH_SHARES:
        raise malformed_error("keys", f"as long as the other columns, 1 to {MAX_BATCH_SHARES}", f"{len(keys)} long")
    if not all(keys) or max(map(len, keys)) > MAX_WIRE_KEY_BYTES:
        raise malformed_error("keys", f"1 to {MAX_WIRE_KEY_BYTES} bytes each", "an empty or a longer key")
    if sequences[-1] != message.sequence or not all(map(lt, [0, *sequences], sequences, strict=False)):
        raise malformed_error("sequences", f"increasing, up to {message.sequence}", "another order")
    batch = ShareBatch(*_read_window(message), _read_keep(message), keys, sequences, epochs, added)
    return (origin, message.sequence), batch


def _write_reset(record: Record, index: _Index) -> _Written:
    """Encode the sums that a reset or a delete has observed in one share."""
    key, actor = record.slot
    origin, epoch = split_actor(actor)
    size, fields = _write_counter_key(key, record.content)
    fields |= {"share_origin": index(origin), "epoch": epoch, "deletes": type(record.content) is Deletion}
    return "counter_resets", size, fields | _write_sums(record.content[:2])


def _read_reset(message: Any, _: Origin, origins: list[Origin]) -> _Read:
    key, origin_index = _read_counter_key(message), message.share_origin
    if origin_index >= len(origins):
        raise index_error("share_origin", origin_index, origins)
    slot = (key, make_actor(origins[origin_index], message.epoch))
    if not message.deletes:
        return slot, _read_counter_sums(message, key)
    if isinstance(key, Window):
        raise malformed_error("deletes", "false in a window", "true")
    return slot, Deletion(*_read_sums(message))


def _write_receipt(record: Record, _: _Index) -> _Written:
    """Encode the receipt of an applied request."""
    key, request_id, _origin = record.slot
    amount, mark, epoch = receipt_of(record)
    size, fields = _write_counter_key(key)
    fields |= {"request_id": request_id, "amount": amount, "epoch": epoch, **_write_sums(mark)}
    return "counter_receipts", size + size_of(request_id), fields


def _read_receipt(message: Any, origin: Origin, _: list[Origin]) -> _Read:
    key, request_id, mark = _read_counter_key(message), message.request_id, _read_sums(message)
    if not 0 < len(request_id) <= MAX_REQUEST_ID_BYTES:
        raise malformed_error("request_id", f"1 to {MAX_REQUEST_ID_BYTES} bytes", request_id[:60])
    _check_amount(message.amount, mark)
    if message.sequence == UINT64_MAX:
        raise malformed_error("sequence", "below that of the share, which is the next", str(message.sequence))
    return (key, request_id, origin), Receipt(message.amount, mark, message.epoch)


def _write_void(record: Record, index: _Index) -> _Written:
    """Encode a void: two duplicate additions, of which only one counts."""
    key, amount, *additions = record.slot
    named = []
    for actor, mark in additions:
        origin, epoch = split_actor(actor)
        named.append(peer_pb2.CounterAddition(origin=index(origin), epoch=epoch, **_write_sums(mark)))
    size, fields = _write_counter_key(key)
    return "counter_voids", size + RECORD_OVERHEAD, {**fields, "amount": amount, "additions": named}


def _read_void(message: Any, _: Origin, origins: list[Origin]) -> _Read:
    key, amount, additions = _read_counter_key(message), message.amount, []
    for number, addition in enumerate(message.additions):
        if addition.origin >= len(origins):
            raise index_error(f"additions[{number}].origin", addition.origin, origins)
        mark = _read_sums(addition)
        _check_amount(amount, mark)
        additions.append(Addition(make_actor(origins[addition.origin], addition.epoch), mark))
    if len(additions) != 2 or additions[0] > additions[1]:
        raise malformed_error("additions", "two, in order of origins and sums", str(len(additions)))
    return (key, amount, *additions), None


def _check_amount(amount: int, mark: Sums) -> None:
    if not amount or amount > mark[0] or -amount > mark[1]:
        raise malformed_error("amount", f"an amount that is in the sums, +{mark[0]} -{mark[1]}", str(amount))


def _write_element(record: Record, index: _Index) -> _Written:
    """Encode an addition to a set, or a removal."""
    key, element, add_origin = record.slot
    add_sequence, removed = record.content[:2]
    size = size_of(key) + size_of(element) + RECORD_OVERHEAD
    fields: dict[str, Any] = {"key": key, **_write_value(element)}
    if (lease := record.lease) is not None:
        size += RECORD_OVERHEAD
        fields |= _write_expiry(lease)
    if removed:
        fields |= {"add_origin": index(add_origin), "add_sequence": add_sequence}
    return "set_elements", size, fields


def _read_element(message: Any, origin: Origin, origins: list[Origin]) -> _Read:
    key, kind = _read_key(message), message.WhichOneof("element")
    element = getattr(message, kind) if kind else None
    if not element:
        raise malformed_error("element", "one of text, data, not empty", "none")
    if not message.HasField("add_origin"):
        lease = _read_expiry(message, "")
        return (key, element, origin), (message.sequence, False) if lease is None else (message.sequence, False, lease)
    if message.add_origin >= len(origins):
        raise index_error("add_origin", message.add_origin, origins)
    if not message.add_sequence:
        raise malformed_error("add_sequence", "from 1 in a removal", "0")
    return (key, element, origins[message.add_origin]), (message.add_sequence, True)


def _write_event(record: Record, _: _Index) -> _Written:
    event = event_of(record)
    fields = {
        "topic": event.topic,
        "ordering_key": event.ordering_key,
        "published_at_unix_milliseconds": event.at,
        "previous": event.previous,
        "request_id": event.request_id,
        **_write_value(event.payload),
    }
    size = size_of(event.topic) + size_of(event.payload) + size_of(event.ordering_key) + RECORD_OVERHEAD
    return "events", size, fields


def _read_event(message: Any, origin: Origin, _: list[Origin]) -> _Read:
    topic, key, request_id = message.topic, message.ordering_key, message.request_id
    at, previous, sequence = message.published_at_unix_milliseconds, message.previous, message.sequence
    kind = message.WhichOneof("payload")
    if kind is None:
        raise malformed_error("payload", "one of text, data", "none of them")
    payload = getattr(message, kind)
    size = len(payload)
    for name, expected, value, is_valid in (
        ("topic", f"1 to {MAX_WIRE_KEY_BYTES} bytes", topic[:60], 0 < len(topic) <= MAX_WIRE_KEY_BYTES),
        ("ordering_key", f"at most {MAX_WIRE_KEY_BYTES} bytes", key[:60], len(key) <= MAX_WIRE_KEY_BYTES),
        ("payload", f"at most {MAX_WIRE_PAYLOAD_BYTES} bytes", size, size <= MAX_WIRE_PAYLOAD_BYTES),
        ("published_at_unix_milliseconds", "Unix time in milliseconds", at, at <= MAX_UNIX_SECONDS * 1000),
        (
            "request_id",
            f"at most {MAX_REQUEST_ID_BYTES} bytes",
            request_id[:60],
            len(request_id) <= MAX_REQUEST_ID_BYTES,
        ),
        ("previous", f"below the sequence, {sequence}", previous, previous < sequence),
    ):
        if not is_valid:
            raise malformed_error(name, expected, str(value))
    return (origin, sequence), Event(topic, payload, key, at, previous, request_id)


def _write_member(record: Record, _: _Index) -> _Written:
    """Encode a member record."""
    member: Member = record.content
    fields = encode_member_fields(member)
    tags = sum(size_of(key) + size_of(value) + 8 for key, value in member.tags.items())
    lists = sum(size_of(text) + 3 for text in member.bridges + member.conditional_prefixes)
    return "members", 1024 + tags + lists + 34 * len(member.earlier_generations) + len(member.unknown_fields), fields


def _read_member(message: Any, origin: Origin, _: list[Origin]) -> _Read:
    return origin.node_id, decode_member(message)


_UNREACHABLE_REASONS = {int(silence): silence for silence in UnreachableReason}


def _write_accusation(record: Record, _: _Index) -> _Written:
    """Encode an accusation or its withdrawal."""
    target, _origin = record.slot
    accusation: Accusation = record.content
    fields = {
        "target_node_id": target,
        "target_generation": accusation.generation,
        "target_incarnation": accusation.incarnation,
        "made_at_seconds": accusation.at,
        "phi": accusation.phi,
        "withdrawn": accusation.withdrawn,
        "forget": accusation.forget,
        "silence": int(accusation.silence),
    }
    return "accusations", len(target) + 2 * RECORD_OVERHEAD, fields


def _read_accusation(message: Any, origin: Origin, _: list[Origin]) -> _Read:
    target, phi, at = message.target_node_id, message.phi, message.made_at_seconds
    if not is_name(target):
        raise malformed_error("target_node_id", "1 to 128 characters of A-Za-z0-9._-", target[:60])
    if not 0.0 <= phi <= MAX_PHI:
        raise malformed_error("phi", f"0 to {MAX_PHI:g}", str(phi))
    if not 0.0 <= at <= MAX_UNIX_SECONDS:
        raise malformed_error("made_at_seconds", "Unix time in seconds", str(at))
    # A later version may add reasons
    silence = _UNREACHABLE_REASONS.get(message.silence, UnreachableReason.UNSPECIFIED)
    accusation = Accusation(
        message.target_generation, message.target_incarnation, at, phi, message.withdrawn, message.forget, silence
    )
    return (target, origin.node_id), accusation


WRITERS: dict[Kind, Callable[[Record, _Index], _Written]] = {
    Kind.REGISTER: _write_register,
    Kind.COUNTER_SHARE: _write_share,
    Kind.COUNTER_RESET: _write_reset,
    Kind.SET_ELEMENT: _write_element,
    Kind.MEMBER: _write_member,
    Kind.ACCUSATION: _write_accusation,
    Kind.EVENT: _write_event,
    Kind.COUNTER_RECEIPT: _write_receipt,
    Kind.COUNTER_VOID: _write_void,
    Kind.SHARE_BATCH: _write_share_batch,
}

READERS: dict[str, tuple[Kind, Reader | None]] = {
    "members": (Kind.MEMBER, _read_member),
    "accusations": (Kind.ACCUSATION, _read_accusation),
    "columns": (Kind.REGISTER, None),  # see `_decode_columns`
    "registers": (Kind.REGISTER, _read_register),
    "counter_receipts": (Kind.COUNTER_RECEIPT, _read_receipt),  # before the shares that they refer to
    "counter_shares": (Kind.COUNTER_SHARE, _read_share),
    "share_batches": (Kind.SHARE_BATCH, _read_share_batch),
    "counter_resets": (Kind.COUNTER_RESET, _read_reset),
    "counter_voids": (Kind.COUNTER_VOID, _read_void),
    "set_elements": (Kind.SET_ELEMENT, _read_element),
    "leases": (Kind.REGISTER, _read_lease),
    "events": (Kind.EVENT, _read_event),
}
"""The readers by list name, in merge order."""
