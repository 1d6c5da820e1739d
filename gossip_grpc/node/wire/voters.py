"""Converts the voter sets to and from protobuf."""

from collections.abc import Sequence

from gossip_grpc.core.model.voters import MAX_PROPOSALS, Voters, VoterSet
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.wire.common import decode_origin, encode_origin, malformed_error

MAX_BALLOT = 2**62


def encode_voter_set(voters: VoterSet) -> peer_pb2.VoterSet:
    """Encode one set."""
    return peer_pb2.VoterSet(ballot=voters.ballot, members=map(encode_origin, voters.origins))


def encode_voters(voters: Voters) -> list[peer_pb2.VoterSet]:
    """Encode the committed set and the proposals."""
    return [encode_voter_set(one) for one in voters]


def decode_voters(messages: Sequence[peer_pb2.VoterSet]) -> Voters:
    """Validate and decode the committed set and the proposals."""
    ballots = [one.ballot for one in messages]
    if len(ballots) > MAX_PROPOSALS + 1 or ballots != sorted(ballots) or any(one > MAX_BALLOT for one in ballots):
        expected = f"at most {MAX_PROPOSALS + 1} sets with ascending ballots up to 2^62"
        raise malformed_error("voters", expected, str(ballots[:10]))
    return tuple(
        VoterSet(one.ballot, tuple(sorted(decode_origin(origin, "voters.members") for origin in one.members)))
        for one in messages
    )
