"""Which records need version 6 of the peer protocol, and which features a member announces.

A node of protocol 5 (release 0.2.0 and older) would ignore the fields of windows, deleted counters and set elements
with a TTL, but cover their dots. So a node rejects those writes until every member announces protocol 6. Once a store
holds such a record, its node speaks only protocol 6, permanently.
"""

from __future__ import annotations

from gossip_grpc.core.model.records import WINDOWED_KINDS, Deletion, Epoch, Kind, Member, Record, actors_of

_PROTOCOL_6_SUFFIX = "+p6"
"""The suffix of the version in the member record of a node that supports protocol 6.

A separate field would not work, because older nodes drop unknown fields when they relay or store a member record.
"""

_HYBRID_CLOCK_MARK = "+hlc"
"""In the version of a node with a hybrid clock. It precedes the suffix, which 0.3.0 expects at the end."""

_PROTOCOL_7_MARK = "+p7"
"""In the version of a node that supports protocol 7 (retirement.py). The hybrid clock's mark implies it."""

_NON_VOTER_MARK = "+nv"
"""In the version of a node that asks for no vote (liveness/quorum.py)."""

_WAN_MARK = "+wan"
"""In the version of a node with the profile `wan`, whose zone is a site of its own (members/sites.py)."""

_RELEASES_WITHOUT_SITES = ("0.0.", "0.1.", "0.2.", "0.3.", "0.4.", "0.5.", "0.6.")

_AFTER_0_7 = "0.7.0" + _PROTOCOL_7_MARK + _PROTOCOL_7_MARK
"""The start of the version of the development builds between 0.7.0 and 0.8.0, which had the number 0.7.0."""


def announced_version(release: str, *, hybrid_clock: bool = False, is_voter: bool = True, is_wan: bool = False) -> str:
    """The version that a node of this release puts into its member record."""
    role = ("" if is_voter else _NON_VOTER_MARK) + (_WAN_MARK if is_wan else "")
    return release + role + (_HYBRID_CLOCK_MARK if hybrid_clock else _PROTOCOL_7_MARK) + _PROTOCOL_6_SUFFIX


def release_of(member: Member) -> str:
    """The release that a member runs, for display."""
    release = member.version.removesuffix(_PROTOCOL_6_SUFFIX).replace(_WAN_MARK, "")
    return release.replace(_HYBRID_CLOCK_MARK, "").replace(_PROTOCOL_7_MARK, "").replace(_NON_VOTER_MARK, "")


def is_non_voter(member: Member) -> bool:
    """Whether a member asks for no vote."""
    return _NON_VOTER_MARK in member.version


def has_wan_profile(member: Member) -> bool:
    """Whether a member makes its zone a site of its own."""
    return _WAN_MARK in member.version


def is_branch(member: Member) -> bool:
    """Whether a member is a non-voter at a site of its own, which is expected to be offline at times."""
    return has_wan_profile(member) and is_non_voter(member)


def supports_sites(member: Member) -> bool:
    """Whether a member derives its monitors and links from the sites, once all members can."""
    return has_wan_profile(member) or not member.version.startswith(_RELEASES_WITHOUT_SITES)


def is_newer_than_0_7(member: Member) -> bool:
    """Whether a member has the rules for branches that came after 0.7.0, which all members must apply alike."""
    return member.version.startswith(_AFTER_0_7) or not member.version.startswith((*_RELEASES_WITHOUT_SITES, "0.7."))


def promotes_non_voters(member: Member) -> bool:
    """Whether a member gives every live member a vote. Releases before 0.5.0 have no voters at all."""
    return release_of(member) == "0.5.0"


def has_hybrid_clock(member: Member) -> bool:
    """Whether a member stamps its writes with wall time, once all members do (core/node/write_order.py)."""
    return _HYBRID_CLOCK_MARK in member.version


def speaks_protocol_6(member: Member) -> bool:
    """Whether a member can hold the new records. Only simulated members state no version."""
    return not member.version or member.version.endswith(_PROTOCOL_6_SUFFIX)


def speaks_protocol_7(member: Member) -> bool:
    """Whether a member can read the archive of retired origins."""
    return has_hybrid_clock(member) or _PROTOCOL_7_MARK in member.version


def needs_protocol_6(record: Record) -> bool:
    """Whether a node of protocol 5 would misread a record."""
    if record.kind not in WINDOWED_KINDS:
        return record.kind is Kind.SET_ELEMENT and record.is_lease
    if record.window is not None or type(record.content) is Deletion:
        return True
    if record.kind is Kind.COUNTER_RECEIPT:
        return bool(record.content.epoch)
    return any(type(actor) is Epoch for actor in actors_of(record))
