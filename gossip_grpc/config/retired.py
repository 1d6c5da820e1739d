"""Removed settings and choices. A node that is given one still starts, and logs a warning."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeVar

V = TypeVar("V")

REMOVED_SETTINGS: Mapping[str, str] = {
    "channelz": "`ss -tnp` on the node's machine lists its connections",
    "check_invariants": "only the simulator checks invariants",
    "chunk_bytes": "nodes size chunks by the measured throughput",
    "exchange_timeout": "nodes choose their deadlines automatically",
    "fanout": "writes are replicated over links that nodes choose automatically",
    "indirect_probes": "it is always 3",
    "leave_timeout": "it is always 3 s",
    "max_connection_age_grace": "calls in progress always run to completion",
    "max_element_bytes": "it is always 65,536",
    "max_event_bytes": "it follows `max_value_bytes`, from 64 KiB to 1 MiB",
    "max_inbound_syncs": "it is always 16",
    "max_key_bytes": "it is always 512",
    "max_receipts": "it is always 100,000",
    "max_tags_bytes": "it is always 8,192",
    "min_deviation": "it is always 0.1 s",
    "phi_threshold": "it is always 8",
    "probe_timeout": "it is derived from `acceptable_pause`, so set that instead",
    "request_retention": "it is always 1 h",
    "rumor_interval": "it is always 5 ms",
    "seed_interval": "it is always 5 s",
    "selector=hypercube": "`random` is as fast, because writes are replicated over links",
    "selector=zone-aware": "nodes minimize cross-zone traffic with any selector, so set only `zone`",
    "suspicion_timeout": "it is derived from `acceptable_pause`, so set that instead",
}
"""Each removed setting or choice, with the behaviour that replaces it."""

REMOVED_FLAGS: Mapping[str, str] = {"fanout": "--fanout"}
"""The flags of removed settings."""


def removal_warning(name: str, source: str, given: object) -> str:
    """Return the warning for a removed setting or choice; empty if neither was removed."""
    if name in REMOVED_SETTINGS:
        return f"{name} ({source}): this setting was removed and has no effect: {REMOVED_SETTINGS[name]}; remove it"
    if isinstance(given, str) and (choice := f"{name}={given}") in REMOVED_SETTINGS:
        return f"{name} ({source}): {given!r} was removed and has no effect: {REMOVED_SETTINGS[choice]}; remove it"
    return ""


def drop_removed(
    given: Mapping[str, V],
    source: Callable[[str], str],
    warnings: list[str],
    name: Callable[[str], str | None] = lambda key: key,
) -> dict[str, V]:
    """Return the given values without removed settings and choices.

    Args:
        given: the values from one source. None counts as not given.
        source: returns the description of the source for a key.
        warnings: receives a line for each dropped value.
        name: returns the setting that a key refers to.
    """
    rest = {}
    for key, value in given.items():
        warning = removal_warning(name(key) or "", source(key), value)
        if not warning:
            rest[key] = value
        elif value is not None:
            warnings.append(warning)
    return rest
