"""The fields of a member record on the wire. A node keeps unknown fields, and so relays those of a later release."""

import re
from typing import Any

from google.protobuf.unknown_fields import UnknownFieldSet

from gossip_grpc.core.model.records import Member
from gossip_grpc.core.model.version_marks import UNMARKED_LEVEL, read_marks, write_marks
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.wire.common import malformed_error

MAX_MEMBER_BYTES = 128 << 10
"""The largest member record accepted: tags at their highest configurable limit, plus the other fields."""

MAX_UNIX_SECONDS = 253_402_300_799.0
"""The last second of the year 9999, the upper limit of a Timestamp."""

_MARKED_FIELDS = (
    "level",
    "max_data_bytes",
    "is_non_voter",
    "has_wan_profile",
    "has_hybrid_clock",
    "abstains",
    "list_checksum",
    "is_final",
    "will_restart",
    "is_returning",
)
"""The scalar fields that version_marks.py repeats."""

_CHECKSUM = re.compile(r"([0-9a-f]{8})?")


def encode_member_fields(member: Member) -> dict[str, Any]:
    """Return the known fields of a `MemberRecord`, without its dot and its clock."""
    fields = member._asdict()
    del fields["unknown_fields"]
    fields["left_at_seconds"] = fields.pop("left_at")
    return fields | {"tags": dict(member.tags), "version": write_marks(member)}


def decode_member(message: peer_pb2.MemberRecord) -> Member:
    """Validate and decode a member record.

    Raises:
        RemoteError: the record is malformed.
    """
    if not message.incarnation:
        raise malformed_error("incarnation", "from 1", "0")
    if ":" not in message.peer_address:
        raise malformed_error("peer_address", "HOST:PORT", message.peer_address[:60])
    if not 0.0 <= message.left_at_seconds <= MAX_UNIX_SECONDS:
        raise malformed_error("left_at_seconds", "Unix time in seconds, or 0", str(message.left_at_seconds))
    if not _CHECKSUM.fullmatch(message.list_checksum):
        raise malformed_error("list_checksum", "8 hexadecimal digits, or empty", message.list_checksum[:60])
    if (size := message.ByteSize()) > MAX_MEMBER_BYTES:
        raise malformed_error("", f"at most {MAX_MEMBER_BYTES} bytes", f"{size} bytes")
    member = Member(
        message.incarnation,
        message.peer_address,
        message.client_address,
        message.zone,
        dict(message.tags),
        message.version,
        message.left,
        message.left_at_seconds,
        tuple(message.bridges),
        message.is_standalone,
        tuple(message.conditional_prefixes),
        message.is_retired,
        message.first_incarnation,
    )
    if message.level > UNMARKED_LEVEL:
        member = member._replace(
            version=message.version.partition("+")[0],
            earlier_generations=tuple(message.earlier_generations),
            **{name: getattr(message, name) for name in _MARKED_FIELDS},
        )
    else:  # release 0.13.0 has written or relayed it
        member = read_marks(member)
    return member._replace(unknown_fields=_extract_unknown_fields(message))


def _extract_unknown_fields(message: peer_pb2.MemberRecord) -> bytes:
    if not len(UnknownFieldSet(message)):
        return b""
    rest = peer_pb2.MemberRecord()
    rest.CopyFrom(message)
    for field, _ in message.ListFields():
        rest.ClearField(field.name)  # type: ignore[arg-type]  # the stubs want a literal
    return rest.SerializeToString()
