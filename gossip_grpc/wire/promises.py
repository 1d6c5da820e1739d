"""Converts the requests and votes of `strict_conditions` to and from protobuf."""

from __future__ import annotations

from gossip_grpc.core.model.lamport import LamportClock
from gossip_grpc.core.model.promise import Promise, SiteVoters, Vote, VoteRequest
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.wire.common import decode_origin, encode_origin, malformed_error


def encode_vote_request(request: VoteRequest) -> peer_pb2.VoteRequest:
    """Encode a request for a range."""
    return peer_pb2.VoteRequest(floor=request.floor, ceiling=request.ceiling, voters=_encode_voters(request.voters))


def decode_vote_request(message: peer_pb2.VoteRequest, unix_time: float) -> VoteRequest:
    """Validate and decode a request. Raises RemoteError if it is malformed, or its clock is impossibly far ahead."""
    _check_range(message, unix_time)
    return VoteRequest(message.floor, message.ceiling, _decode_voters(message.voters))


def encode_vote(vote: Vote) -> peer_pb2.Vote:
    """Encode a voter's response."""
    holder, floor, ceiling, voters = vote.promise
    return peer_pb2.Vote(
        holder=None if holder is None else encode_origin(holder),
        floor=floor,
        ceiling=ceiling,
        voters=_encode_voters(voters),
        has_caught_up=vote.has_caught_up,
    )


def decode_vote(message: peer_pb2.Vote, unix_time: float) -> Vote:
    """Validate and decode a response, like `decode_vote_request`."""
    _check_range(message, unix_time)
    holder = decode_origin(message.holder, "vote.holder") if message.HasField("holder") else None
    return Vote(Promise(holder, message.floor, message.ceiling, _decode_voters(message.voters)), message.has_caught_up)


def _check_range(message: peer_pb2.VoteRequest | peer_pb2.Vote, unix_time: float) -> None:
    LamportClock.check_plausible(max(message.ceiling, message.voters.clock), unix_time)
    if message.floor > message.ceiling:
        raise malformed_error("vote.floor", "at most the ceiling", str(message.floor))


def _encode_voters(voters: SiteVoters) -> peer_pb2.SiteVoters:
    return peer_pb2.SiteVoters(
        clock=voters.clock, current=map(encode_origin, voters.current), former=map(encode_origin, voters.former)
    )


def _decode_voters(message: peer_pb2.SiteVoters) -> SiteVoters:
    current, former = (
        tuple(sorted({decode_origin(origin, "vote.voters") for origin in origins}))
        for origins in (message.current, message.former)
    )
    return SiteVoters(message.clock, current, former)
