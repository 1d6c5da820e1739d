"""Conditional changes of keys."""

import re
import time
from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Protocol

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import ClientCall, unary_call
from gossip_grpc.client.operations.fields import check_entry_flags, read_dot, read_seconds, read_session, read_value
from gossip_grpc.client.operations.kv import read_entry
from gossip_grpc.client.results import Applied, Dot, Entry, Item, Json, Origin, Session, Value
from gossip_grpc.gen.gossip.v1 import common_pb2, kv_pb2

type Expected = Entry | Dot | str | None
"""The write that a key must have: an entry, or its `dot`, or that as text. None if the key must be absent."""

_DOT = re.compile(r"([^/]+)/([0-9]{1,19}):([0-9]{1,19})", re.ASCII)


class HeldLock(Protocol):
    """A hold of a lock: a `Hold`, an `AsyncHold` or a `LockInfo`."""

    @property
    def name(self) -> str: ...  # noqa: D102

    @property
    def token(self) -> int: ...  # noqa: D102


def get_entries(
    keys: Iterable[str], *, linearizable: bool = False, timeout: float | None = None
) -> ClientCall[dict[str, Entry | None]]:
    """Read up to 100 keys at one instant. The result has None for a key without a value, and can be `conditions`.

    With `linearizable`, the site's voters confirm that it reflects every acknowledged conditional write.
    """
    _check_collection("keys", keys, "a list of keys")
    request = kv_pb2.KeyValueServiceGetManyRequest(
        keys=[checked.check_text("keys", key) for key in keys],
        linearizable=checked.check_flag("linearizable", linearizable),
    )

    def read(response: kv_pb2.KeyValueServiceGetManyResponse) -> dict[str, Entry | None]:
        return dict.fromkeys(request.keys) | {entry.key: read_entry(entry) for entry in response.entries}

    return unary_call(lambda stubs: stubs.kv.GetMany, request, read, read_session, timeout=timeout)


def apply_changes(
    *,
    conditions: Mapping[str, Expected] | None = None,
    hold: HeldLock | None = None,
    put: Mapping[str, Value | Json] | Iterable[tuple[str, Value | Json] | Item] = (),
    delete: Iterable[str] = (),
    keep_expiry: bool = False,
    durability: str | None = None,
    timeout: float | None = None,
) -> ClientCall[Applied]:
    """Check conditions, and then write and delete up to 100 keys together (compare-and-set).

    A majority of the site's voters confirms the outcome, so these calls are linearizable. `put` ignores conditions.

    Args:
        conditions: for each key, the entry that you have read, or its `dot`. None means that the key must be absent.
        hold: a lock that must still be held, from `lock`.
        put: a mapping, or an iterable of `(key, value)` pairs or `Item`s. Several values may have 256 KiB in all.
        delete: the keys to delete.
        keep_expiry: whether a key that is written without a TTL keeps its expiry time. Otherwise it never expires.
        durability: `"memory"` or `"disk"`, as in `put`.
        timeout: the deadline in seconds; None for the client's default.

    Raises:
        ConditionFailedError: a condition does not hold, and nothing was changed.
        LockLostError: the hold has ended, and nothing was changed.
        GossipError: the call has failed. If `may_have_taken_effect` is set, retry only with the same conditions.
    """
    if not isinstance(conditions, Mapping | None):
        raise checked.invalid_argument("conditions", f"must be a mapping, not {type(conditions).__name__}")
    _check_collection("put", put, "a mapping or a list of pairs")
    _check_collection("delete", delete, "a list of keys")
    request = kv_pb2.KeyValueServiceApplyRequest(
        conditions=[_encode_condition(key, expected) for key, expected in (conditions or {}).items()],
        puts=map(_encode_put, put.items() if isinstance(put, Mapping) else put),
        deletes=[checked.check_text("delete", key) for key in delete],
        durability=checked.encode_durability(durability),
    )
    if hold is not None:
        if not getattr(hold, "token", 0):
            raise checked.invalid_argument("hold", f"must be a lock that has been acquired, not {hold!r:.60}")
        request.conditions.add(key=hold.name, hold=hold.token)
    if checked.check_flag("keep_expiry", keep_expiry):
        for each in request.puts:
            each.keep_expiry = True
    return unary_call(lambda stubs: stubs.kv.Apply, request, _read_applied, read_session, timeout=timeout)


def create_entry(
    key: str,
    value: Value | Json,
    *,
    ttl: float | timedelta | None = None,
    durability: str | None = None,
    timeout: float | None = None,
) -> ClientCall[Entry]:
    """Write a key only if it has no value, and return its entry. The other arguments are those of `put`.

    Raises:
        ConditionFailedError: the key has a value, which was not changed.
    """
    key = checked.check_text("key", key)
    item = Item(key, read_value(checked.encode_content("value", value)), ttl)
    put = _encode_put(item)
    request = kv_pb2.KeyValueServiceApplyRequest(
        conditions=[_encode_condition(key, None)], puts=[put], durability=checked.encode_durability(durability)
    )

    def read(response: kv_pb2.KeyValueServiceApplyResponse) -> Entry:
        expires_at = time.time() + read_seconds(put.ttl) if put.HasField("ttl") else None
        clock = response.session.clock
        return Entry(key, item.value, read_dot(response.dots[key]), clock, expires_at, version=clock)

    return unary_call(lambda stubs: stubs.kv.Apply, request, read, read_session, timeout=timeout)


def replace_entry(
    item: Item, expected: Entry | None, *, durability: str | None, timeout: float | None
) -> ClientCall[tuple[bool, Entry | None]]:
    """Write an item if the key has the expected entry. It keeps that entry's flags, and without a TTL its expiry time.

    Returns whether the item was written, and the key's entry after the call.
    """
    put = _encode_put(item)
    put.keep_expiry, put.flags = True, 0 if expected is None else expected.flags
    expires_at = None if expected is None else expected.expires_at

    def read(response: kv_pb2.KeyValueServiceApplyResponse) -> tuple[bool, Entry | None]:
        if response.HasField("conflict"):
            return False, read_entry(response.conflict.entry) if response.conflict.HasField("entry") else None
        dot, clock = read_dot(response.dots[item.key]), response.session.clock
        version = response.versions.get(item.key, clock)
        return True, Entry(item.key, item.value, dot, clock, expires_at, flags=put.flags, version=version)

    request = kv_pb2.KeyValueServiceApplyRequest(
        conditions=[_encode_condition(item.key, expected)],
        puts=[put],
        durability=checked.encode_durability(durability),
        return_conflict=True,
    )
    return unary_call(lambda stubs: stubs.kv.Apply, request, read, read_session, timeout=timeout)


def _check_collection(field: str, given: object, expected: str) -> None:
    if isinstance(given, str | bytes) or not isinstance(given, Iterable):
        raise checked.invalid_argument(field, f"must be {expected}, not {type(given).__name__}")


def _encode_condition(key: str, expected: object) -> kv_pb2.Condition:
    key = checked.check_text("conditions", key)
    dot = expected.dot if isinstance(expected, Entry) else expected
    if isinstance(dot, str) and (found := _DOT.fullmatch(dot)):
        dot = Dot(Origin(found[1], int(found[2])), int(found[3]))
    if not isinstance(dot, Dot | None):
        choices = "a write ID" if isinstance(dot, str) else "an Entry, None for an absent key, or a write ID"
        problem = f"must be {choices} such as n1/1798737600000:42, not {dot!r:.60}"
        raise checked.invalid_argument(f"conditions[{key!r}]", problem)
    if dot is None or not dot.sequence:  # `get` returns its default with the sequence 0
        return kv_pb2.Condition(key=key, absent=True)
    origin = common_pb2.Origin(node_id=dot.origin.node_id, generation=dot.origin.generation)
    return kv_pb2.Condition(key=key, dot=common_pb2.Dot(origin=origin, sequence=dot.sequence))


def _encode_put(item: object) -> kv_pb2.ApplyPut:
    if not isinstance(item, tuple | list) or not (isinstance(item, Item) or len(item) == 2):
        raise checked.invalid_argument("put", f"must have (key, value) pairs or Items, not {item!r:.60}")
    if isinstance(item, Item) and item.node_bound:
        raise checked.invalid_argument("put", "cannot have node-bound values, because another node may write them")
    key = checked.check_text("put", item[0])
    ttl = checked.encode_expiry("ttl", item.ttl) if isinstance(item, Item) else None
    flags = check_entry_flags("flags", item.flags) if isinstance(item, Item) else 0
    return kv_pb2.ApplyPut(key=key, value=checked.encode_content(f"put[{key!r}]", item[1]), ttl=ttl, flags=flags)


def _read_applied(response: kv_pb2.KeyValueServiceApplyResponse) -> Applied:
    return Applied(
        {key: read_dot(dot) for key, dot in sorted(response.dots.items())}, Session.from_message(response.session)
    )
