"""Validates what describes an instance: its tags, metadata, ID and weight. They may contain any printable text."""

from collections.abc import Iterable, Mapping

from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT, MAX_WEIGHT, is_plain_tag
from gossip_grpc.common.parsing import has_controls
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Instance
from gossip_grpc.node.discovery.host_names import is_host_name

MAX_TAGS, MAX_TAG_BYTES = 64, 8_192
"""The tags of an instance, and their total size."""

MAX_METADATA_ENTRIES, MAX_METADATA_BYTES = 64, 4_096

MAX_ID_LENGTH = 256

CHECK_ID = "consul-check-id"
"""The metadata with a client's own name for an instance's check. A node indexes it, because heartbeats use it."""

_MAX_PLAIN_TAGS = 32
"""Release 0.12.0 hides an instance with more tags."""


def check_tags(tags: Iterable[str], field: str = "tags") -> list[str]:
    """Validate and deduplicate tags.

    Raises:
        LocalError: there are too many tags, or one is invalid.
    """
    found = list(dict.fromkeys(tags))
    if len(found) > MAX_TAGS:
        raise LocalError(f"{field} has {len(found)} tags; at most {MAX_TAGS} are allowed", field=field)
    for index, tag in enumerate(found):
        if not tag or has_controls(tag):
            path = f"{field}[{index}]"
            raise LocalError(f"{path} is {tag[:150]!r}; expected printable text that is not empty", field=path)
    _check_size(found, MAX_TAG_BYTES, field)
    return found


def check_labels(instance: Instance, path: str = "") -> None:
    """Raise LocalError unless an instance's ID, metadata and weight are valid. `path` precedes the field names."""
    if len(instance.id) > MAX_ID_LENGTH or has_controls(instance.id):
        raise LocalError(
            f"{path}id is {instance.id[:80]!r}; expected up to {MAX_ID_LENGTH} printable characters", field=f"{path}id"
        )
    check_weight(instance.weight or DEFAULT_WEIGHT, f"{path}weight")
    _check_metadata(instance.metadata, f"{path}metadata")


def check_weight(weight: int, field: str = "weight") -> int:
    """Return a weight as it is stored, where the default takes no room. Raise LocalError if it is out of range."""
    if not 0 < weight <= MAX_WEIGHT:
        raise LocalError(
            f"{field} is {weight}; expected 1 to {MAX_WEIGHT}. To stop all requests, drain the instance", field=field
        )
    return 0 if weight == DEFAULT_WEIGHT else weight


def _check_metadata(metadata: Mapping[str, str], field: str) -> None:
    if len(metadata) > MAX_METADATA_ENTRIES:
        raise LocalError(
            f"{field} has {len(metadata)} entries; at most {MAX_METADATA_ENTRIES} are allowed", field=field
        )
    for name, value in metadata.items():
        if not name or has_controls(name + value):
            raise LocalError(
                f"{field} has {name[:80]!r} with the value {value[:80]!r}; expected a name, and only printable text",
                field=field,
            )
    _check_size([*metadata, *metadata.values()], MAX_METADATA_BYTES, field)


def _check_size(texts: Iterable[str], limit: int, field: str) -> None:
    if (size := len("".join(texts).encode())) > limit:
        raise LocalError(f"{field} has {size:,} bytes; at most {limit:,} are allowed", field=field)


def with_tags_of(instance: Instance, others: Iterable[Instance]) -> Instance:
    """Return an instance with the union of its own tags and those of others. No argument is modified."""
    tags = list(dict.fromkeys(tag for one in (instance, *others) for tag in one.tags))
    if len(tags) == len(instance.tags):
        return instance
    united = Instance()
    united.CopyFrom(instance)
    united.tags[:] = tags
    return united


def name_new_feature(instance: Instance) -> str:
    """Return what release 0.12.0 would hide or ignore about an instance; empty if there is nothing."""
    features = {
        "a host name as the address": is_host_name(instance.address),
        "a permanent registration": instance.is_permanent,
        "an ID, metadata or a weight": bool(
            instance.id or instance.metadata or instance.weight not in (0, DEFAULT_WEIGHT)
        ),
        "a long tag, or one with characters other than A-Za-z0-9._:/@+=-": not all(map(is_plain_tag, instance.tags)),
        f"an instance with over {_MAX_PLAIN_TAGS} tags": len(instance.tags) > _MAX_PLAIN_TAGS,
    }
    return next((name for name, is_used in features.items() if is_used), "")
