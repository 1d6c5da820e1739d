"""Converts the fields of one entry of an imported file to an item for `put_many`."""

import binascii
import re
import time
from base64 import b64decode
from collections.abc import Callable
from typing import Any

from gossip_grpc.common import parsing
lazy from gossip_grpc.client import Item
lazy from gossip_grpc.process.config.rules import format_value

FIELDS = ("key", "value", "ttl", "expires_at", "node_bound")

_IGNORED_FIELDS = {"clock", "version", "dot", "written_by", "written_at"}
"""The other fields of `kv get` and `kv list`, whose output can be loaded too."""

_CONSUL_FIELDS = {"key", "flags", "value", "namespace", "partition"}

_CONSUL_API_FIELDS = {
    "Key",
    "Flags",
    "Value",
    "Namespace",
    "Partition",
    "Session",
    "LockIndex",
    "CreateIndex",
    "ModifyIndex",
}
"""Those of `GET /v1/kv/?recurse`, which, unlike an export, shows the keys that a session holds."""

CONSUL_LOCK_FLAGS = 0x2DDCCBC058A50C18, 0xE0F69A2BAA414DE0
"""The flags by which Consul's libraries mark the keys of locks and of semaphores."""


class HeldKeys:
    """Recognizes the keys that a Consul session holds. A copy would outlive its session, and name a leader forever.

    An export has no sessions, but the libraries' locks have flags, and Patroni's keys have fixed names.
    """

    def __init__(self) -> None:
        self._patroni_keys: re.Pattern[str] | None = None  # an export is sorted, so `initialize` precedes them

    def is_held(self, found: object) -> bool:
        if not isinstance(found, dict):
            return False
        if "Key" in found:
            return bool(found.get("Session"))
        if found.get("flags") in CONSUL_LOCK_FLAGS:
            return True
        if (key := str(found.get("key"))).endswith("/initialize"):
            folder = key.removesuffix("initialize")
            self._patroni_keys = re.compile(f"{re.escape(folder)}(?:leader|members/[^/]+)")
        return self._patroni_keys is not None and self._patroni_keys.fullmatch(key) is not None


def convert_consul_entry(found: object) -> dict[str, Any]:
    """Convert an entry of Consul. Consul records no type, so a value that is valid UTF-8 becomes text.

    Raises:
        ValueError: the entry is invalid.
    """
    if not isinstance(found, dict):
        raise ValueError('it must be an object such as {"key": "a", "flags": 0, "value": "Yg=="}')
    # Other tools write Key and Value too, but as text, which can pass for base64. Only Consul adds ModifyIndex.
    is_listing = "Key" in found and "ModifyIndex" in found
    for name in sorted(found.keys() - (_CONSUL_API_FIELDS if is_listing else _CONSUL_FIELDS)):
        raise ValueError(f"{name[:80]!r} is not a field of `consul kv export`, which has key, flags and value")
    found = {name.lower(): value for name, value in found.items()}
    encoded = "" if found.get("value") is None else found["value"]
    try:
        value: object = b64decode(encoded, validate=True).decode()
    except UnicodeDecodeError:
        value = {"base64": encoded}
    except ValueError, TypeError:
        raise ValueError("value is not base64, as --format consul requires") from None
    return {"key": found.get("key"), "value": value, "flags": found.get("flags") or 0, "node_bound": False}


def parse_item(found: object, warn: Callable[[str, str], None] = lambda *_: None) -> Item | None:
    """Convert a JSON object to an entry; None if it has expired, because writing it would remove a renewed key.

    Args:
        warn: receives a field name and the reason why its value is suspicious.

    Raises:
        ValueError: the entry is invalid.
    """
    if not isinstance(found, dict):
        raise ValueError('it must be an object such as {"key": "a", "value": "b"}')
    if "ephemeral" in found:  # stored dumps may have this name
        found.setdefault("node_bound", found.pop("ephemeral"))
    if "flags" in found and "node_bound" not in found:  # our own output has both
        raise ValueError("flags is a field of Consul's export, whose values are base64; add --format consul")
    if "kvs" in found:
        raise ValueError("kvs is a field of etcd's export; add --format etcd")
    for name in sorted(found.keys() - {*FIELDS, "flags", *_IGNORED_FIELDS}):
        raise ValueError(parsing.unknown_name_message(name, FIELDS))
    if not isinstance(key := found.get("key"), str):
        raise ValueError("key must be text")
    bound = found.get("node_bound", False)
    if not isinstance(bound, bool):
        word = parsing.match_choice(str(bound), ("off", "on"))
        if word is None:
            raise ValueError("node_bound must be true or false")
        bound = word == "on"
    if type(flags := found.get("flags", 0)) is not int or not 0 <= flags < 2**64:
        raise ValueError("flags must be an integer from 0 to 2^64 - 1")
    ttl = _parse_ttl(found.get("ttl"), warn)
    value = _parse_value(found.get("value"))
    if found.get("expires_at") is not None:
        if ttl:
            raise ValueError("ttl and expires_at cannot be used together")
        at = _parse_seconds(
            "expires_at",
            str(found["expires_at"]),
            parsing.parse_timestamp,
            f"{parsing.TIMESTAMP_SYNTAX}; use ttl for a relative time",
        )
        if at < parsing.MIN_LIKELY_TIMESTAMP:
            raise ValueError(f"expires_at is {at:g}, which as a Unix time is long past. Did you mean ttl?")
        return Item(key, value, left, bound, flags) if (left := at - time.time()) > 0 else None
    return Item(key, value, ttl, bound, flags)


def _parse_ttl(given: Any, warn: Callable[[str, str], None]) -> float | None:
    if given in (None, ""):
        return None
    if not (ttl := _parse_seconds("ttl", given, parsing.parse_duration, parsing.DURATION_SYNTAX)):
        raise ValueError("ttl is 0; give a positive duration, or omit it for a key that never expires")
    if isinstance(given, str):
        warn("ttl", parsing.duration_warning(given))
    return ttl


def _parse_seconds(name: str, given: Any, read: Callable[[str], float], allowed: str) -> float:
    """Parse a duration or timestamp field into seconds."""
    why = ""
    if isinstance(given, str | int | float) and not isinstance(given, bool):
        try:
            found = read(given) if isinstance(given, str) else float(given)
            if 0 <= found < float("inf"):
                return found
        except ValueError as error:
            why = str(error)
    raise ValueError(f"{name} is {format_value(given)}: {why or f'expected {allowed}'}")


def _parse_value(given: Any) -> str | bytes:
    if isinstance(given, str):
        return given
    if isinstance(given, dict) and given.keys() == {"base64"} and isinstance(given["base64"], str):
        try:
            return b64decode(given["base64"], validate=True)
        except binascii.Error:
            raise ValueError("value.base64 is not base64") from None
    raise ValueError('value must be text, or {"base64": "..."} for bytes')
