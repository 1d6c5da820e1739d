"""Repeats the newer fields of a member record as marks in its version, such as `0.14.0+mem1024+nv`.

Release 0.13.0 reads these marks, and drops the fields that it does not know when it stores or relays a record. So only
the codecs of the wire and the disk use this module. A record that has the field `level` needs no marks to be read, and
so the release after this one can stop sending them.
"""

import re
from typing import Any

from gossip_grpc.core.model.records import Member

UNMARKED_LEVEL = 13
"""The level of a member that announces none."""

_FLAGS = {
    "nv": "is_non_voter",
    "wan": "has_wan_profile",
    "hlc": "has_hybrid_clock",
    "abstains": "abstains",
    "retired": "is_final",
    "again": "will_restart",
    "back": "is_returning",
}
"""The field that each mark sets."""

_TIMED_HOLDS_MARK = "+holds"
"""Without it, release 0.13.0 would take the member for an even older one."""

_MARK_WITH_VALUE = re.compile(
    r"level(?P<level>[0-9]{1,9})|mem(?P<max_data_bytes>[0-9]{1,19})|was(?P<generation>[0-9]{1,19})"
    r"|list(?P<list_checksum>[0-9a-f]{8})|more(?P<unknown_fields>(?:[0-9a-f]{2})+)"
)


def write_marks(member: Member, *, with_unknown_fields: bool = False) -> str:
    """Return a member's version with its marks. The disk has no other place for unknown fields."""
    if member.level == UNMARKED_LEVEL and "+" in member.version:
        return member.version
    marks = [member.version, f"+level{member.level}+mem{member.max_data_bytes}", _TIMED_HOLDS_MARK]
    marks += (f"+{mark}" for mark, field in _FLAGS.items() if getattr(member, field))
    marks += (f"+was{generation}" for generation in member.earlier_generations)
    if member.list_checksum:
        marks.append(f"+list{member.list_checksum}")
    if with_unknown_fields and member.unknown_fields:
        marks.append(f"+more{member.unknown_fields.hex()}")
    return "".join(marks)


def read_marks(member: Member) -> Member:
    """Return a member whose fields have the values that the marks in its version give.

    A record of an earlier release keeps its marks, so that it is stored and relayed as it was written.
    """
    release, *marks = member.version.split("+")
    fields: dict[str, Any] = {}
    generations = []
    for mark in marks:
        if mark in _FLAGS:
            fields[_FLAGS[mark]] = True
        elif (found := _MARK_WITH_VALUE.fullmatch(mark)) is not None:
            name = str(found.lastgroup)
            match name:
                case "generation":
                    generations.append(int(found[name]))
                case "list_checksum":
                    fields[name] = found[name]
                case "unknown_fields":
                    fields[name] = bytes.fromhex(found[name])
                case _:
                    fields[name] = int(found[name])
    fields |= {"version": release} if "level" in fields else {"level": UNMARKED_LEVEL}
    return member._replace(earlier_generations=tuple(generations), **fields)
