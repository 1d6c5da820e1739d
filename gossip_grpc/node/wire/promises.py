"""Converts the requests and votes of conditional writes to and from protobuf."""

from functools import lru_cache

from gossip_grpc.core.model.lamport import LamportClock
from gossip_grpc.core.model.promise import Group, Promise, SiteVoters, Vote, VoteRequest
from gossip_grpc.core.model.records import Kind
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.wire.common import decode_origin, encode_origin, malformed_error
from gossip_grpc.node.wire.digests import MAX_MESSAGE_BYTES
from gossip_grpc.node.wire.records import decode_records, encode_records

CACHED_VERSIONS = 2
"""Each request and each vote has the voters, which rarely change."""


def encode_vote_request(request: VoteRequest) -> peer_pb2.VoteRequest:
    """Encode a request for a range."""
    return peer_pb2.VoteRequest(
        floor=request.floor,
        ceiling=request.ceiling,
        voters=encode_site_voters(request.voters),
        group=encode_group(request.group),
        is_barrier=request.is_barrier,
        initial_voters=sorted(request.initial_voters),
    )


def decode_vote_request(message: peer_pb2.VoteRequest, unix_time: float) -> VoteRequest:
    """Validate and decode a request. Raises RemoteError if it is malformed, or its clock is impossibly far ahead."""
    _check_range(message, unix_time)
    group = _decode_checked_group(message, "group")
    voters, listed = decode_site_voters(message.voters, unix_time), frozenset(message.initial_voters)
    return VoteRequest(message.floor, message.ceiling, voters, group, message.is_barrier, listed)


def encode_vote(vote: Vote) -> peer_pb2.Vote:
    """Encode a voter's response."""
    holder, floor, ceiling, voters, held, _ = vote.promise
    return peer_pb2.Vote(
        holder=None if holder is None else encode_origin(holder),
        floor=floor,
        ceiling=ceiling,
        voters=encode_site_voters(voters),
        held=encode_group(held),
    )


def decode_vote(message: peer_pb2.Vote, unix_time: float) -> Vote:
    """Validate and decode a response, like `decode_vote_request`."""
    _check_range(message, unix_time)
    holder = decode_origin(message.holder, "vote.holder") if message.HasField("holder") else None
    voters, held = decode_site_voters(message.voters, unix_time), _decode_checked_group(message, "held")
    return Vote(Promise(holder, message.floor, message.ceiling, voters, held))


def encode_group(group: Group) -> peer_pb2.WriteGroup:
    """Encode a group, which always fits into one chunk."""
    (records,) = encode_records(group.records, 4 * MAX_MESSAGE_BYTES) if group.records else [None]
    return peer_pb2.WriteGroup(position=group.position, records=records)


def decode_group(message: peer_pb2.WriteGroup) -> Group:
    """Decode a group. Raises RemoteError if it is malformed."""
    records = decode_records(message.records, "group.records") if message.HasField("records") else []
    if any(record.kind is not Kind.REGISTER or record.clock > message.position for record in records):
        raise malformed_error("group.records", "writes of keys from before the group's position", "other records")
    return Group(message.position, tuple(sorted(records, key=lambda record: record.sequence)))  # keeps batches together


def _decode_checked_group(message: peer_pb2.VoteRequest | peer_pb2.Vote, field: str) -> Group:
    if not message.HasField(field):  # type: ignore[arg-type]  # each of the two messages has its own name for it
        raise malformed_error(f"vote.{field}", "a group", "none")
    group = decode_group(getattr(message, field))
    if group.position > message.ceiling:
        raise malformed_error("group.position", "at most the ceiling", str(group.position))
    return group


def _check_range(message: peer_pb2.VoteRequest | peer_pb2.Vote, unix_time: float) -> None:
    LamportClock.check_plausible(message.ceiling, unix_time)
    if message.floor > message.ceiling:
        raise malformed_error("vote.floor", "at most the ceiling", str(message.floor))


@lru_cache(maxsize=CACHED_VERSIONS)
def encode_site_voters(voters: SiteVoters) -> peer_pb2.SiteVoters:
    """Encode a version of a site's voters. Do not modify the result."""
    return peer_pb2.SiteVoters(
        clock=voters.clock, current=map(encode_origin, voters.current), former=map(encode_origin, voters.former)
    )


def decode_site_voters(message: peer_pb2.SiteVoters, unix_time: float) -> SiteVoters:
    """Validate and decode a version of a site's voters, like `decode_vote_request`."""
    LamportClock.check_plausible(message.clock, unix_time)
    return _decode_site_voters(message.SerializeToString())


@lru_cache(maxsize=CACHED_VERSIONS)
def _decode_site_voters(raw: bytes) -> SiteVoters:
    message = peer_pb2.SiteVoters.FromString(raw)
    current, former = (
        tuple(sorted({decode_origin(origin, "vote.voters") for origin in origins}))
        for origins in (message.current, message.former)
    )
    return SiteVoters(message.clock, current, former)
