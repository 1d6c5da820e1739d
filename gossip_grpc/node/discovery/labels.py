"""Validates what describes an instance: its tags, metadata, ID and weight. They may contain any printable text."""

from collections.abc import Iterable, Mapping

from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT, MAX_WEIGHT
from gossip_grpc.common.parsing import has_controls
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Instance

MAX_TAG_BYTES = 8_192
"""The total size of an instance's tags."""

MAX_METADATA_ENTRIES, MAX_METADATA_BYTES = 64, 4_096

MAX_ID_LENGTH = 256


def check_tags(tags: Iterable[str], field: str = "tags") -> list[str]:
    """Validate and deduplicate tags.

    Raises:
        LocalError: the tags are too large, or one is invalid.
    """
    found = list(dict.fromkeys(tags))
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
    check_metadata(instance.metadata, f"{path}metadata")


def check_weight(weight: int, field: str = "weight") -> int:
    """Return a weight as it is stored, where the default takes no room. Raise LocalError if it is out of range."""
    if not 0 < weight <= MAX_WEIGHT:
        raise LocalError(
            f"{field} is {weight}; expected 1 to {MAX_WEIGHT}. To stop all requests, drain the instance", field=field
        )
    return 0 if weight == DEFAULT_WEIGHT else weight


def check_warning_weight(weight: int, field: str) -> int:
    """Return the weight for a warning, or raise LocalError if it is out of range."""
    if weight > MAX_WEIGHT:
        raise LocalError(f"{field} is {weight}; expected up to {MAX_WEIGHT}", field=field)
    return weight


def check_metadata(metadata: Mapping[str, str], field: str) -> None:
    """Raise LocalError unless some pairs of text are printable, and within the limits of metadata."""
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
