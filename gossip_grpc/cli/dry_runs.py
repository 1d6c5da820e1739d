"""Predicts the errors of writes without making them, so that a dry run fails where the real run would."""

from collections.abc import Sequence

from gossip_grpc.cli.exits import fail, warn
from gossip_grpc.common.prefixes import find_common_prefix
from gossip_grpc.errors import GossipError, Reason
lazy from gossip_grpc.client import Client, Status
lazy from gossip_grpc.core.model.limits import Limits
lazy from gossip_grpc.core.replica.usage import BYTES_PER_RECORD

_PROBED_KEYS = 99
"""One less than an Apply may have."""

_MAX_TOMBSTONE_BYTES = 1_500
"""More than the memory of a deleted key, however long."""


def read_limits(status: Status) -> Limits:
    """Return a node's limits on keys and values."""
    return Limits(**{name: status.limits[name].limit for name in ("max_key_bytes", "max_value_bytes")})


def check_capacity(status: Status, new_keys: int, added_bytes: int, key_bytes: int = 0) -> None:
    """Exit if a node has no room for the new keys and their values, and warn if that is uncertain.

    Args:
        key_bytes: the memory that the keys add besides their values.
    """
    if status.storage.error:
        fail(f"the real run would fail, because the disk of {status.node_id} is failing: {status.storage.error}")
    # A key may take the place of its own tombstone, and rate limits give way to other data.
    windows = status.usage.get("windows")
    reusable = min(new_keys, status.tombstones) + (windows.records if windows else 0)
    _check_limit(status, "max_records", "records", new_keys + max(added_bytes, 0) // BYTES_PER_RECORD, reusable)
    reusable = status.tombstones * _MAX_TOMBSTONE_BYTES + (windows.memory_bytes if windows else 0)
    _check_limit(status, "max_data_bytes", "bytes", added_bytes + key_bytes, reusable)


def _check_limit(status: Status, name: str, unit: str, needed: int, reusable: int) -> None:
    if (use := status.limits.get(name)) is None:
        return
    free = max(use.limit - (use.used or 0), 0)
    problem = f"it needs up to {needed:,} more {unit}, and {name} leaves {free:,}"
    if needed - reusable > free:
        fail(f"the real run would fail, because {problem}")
    if needed > free:
        warn(f"the real run may fail, because {problem}")


def warn_if_unwritable(client: Client, keys: Sequence[str]) -> None:
    """Warn if the client may not write all keys. That is no error, because a reader may preview another's change."""
    # Permissions are prefixes, so one probe usually stands for all keys.
    if not keys or not _probe_permission(client, [find_common_prefix(keys) or "\x01"]):
        return
    for start in range(0, len(keys), _PROBED_KEYS):
        if denial := _probe_permission(client, keys[start : start + _PROBED_KEYS]):
            warn(f"the real run would fail with these credentials: {denial}")
            return


def _probe_permission(client: Client, keys: Sequence[str]) -> str:
    """Return the node's error if the client may not write these keys."""
    try:
        # A node checks permissions first. It then rejects the repeated key, and the condition could not hold anyway.
        client.kv.apply(conditions={keys[0]: "dry-run/1:1"}, delete=[keys[0], *keys])
    except GossipError as error:
        if error.reason == Reason.PERMISSION_DENIED:
            return str(error)
    return ""
