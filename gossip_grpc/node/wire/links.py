"""Encodes and decodes the sender of peer messages, and the frames of a link (`LinkFrame` in peer.proto).

Both directions of a link use the same encoding. Concatenated protobuf messages merge, so queued frames can be batched
by joining their bytes.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Literal, NamedTuple

from gossip_grpc.core.crdt.lease_sums import LeaseChecksum
from gossip_grpc.core.liveness.backlog import MAX_SAMPLE_DOTS
from gossip_grpc.core.messages import (
    MAX_ROUTE_LENGTH,
    Checkpoint,
    Graft,
    Have,
    Heartbeat,
    LinkEnd,
    Message,
    MissingWrites,
    ProbeReply,
    ProbeRequest,
    Prune,
    Records,
    RelayedProbe,
    SiteMessage,
    SyncOffer,
)
from gossip_grpc.core.model.limits import is_name
from gossip_grpc.core.model.records import Dot, Origin
from gossip_grpc.core.node.addressing import MAX_KNOWN_ORIGINS, Recipient
from gossip_grpc.errors import Reason, RemoteError
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.wire.common import decode_origin, encode_origin, malformed_error
from gossip_grpc.node.wire.records import decode_records, encode_records
from gossip_grpc.node.wire.voters import decode_voters, encode_voters

PROTOCOL_VERSION = 12
"""The newest version of the peer protocol. docs/protocol.md says how to add the next one."""


class Versions(NamedTuple):
    """An inclusive range of peer protocol versions."""

    oldest: int
    newest: int

    def __str__(self) -> str:
        return f"version {self.oldest}" if self.oldest == self.newest else f"versions {self.oldest} to {self.newest}"


SUPPORTED_VERSIONS = Versions(PROTOCOL_VERSION - 1, PROTOCOL_VERSION)
"""Each minor release has a version of its own, and also supports that of the release before."""

UPGRADE_PATH = (
    "upgrade one minor version at a time, and finish each step on all nodes before the next; see docs/upgrades.md"
)


def encode_sender(
    cluster: str, origin: Origin, address: str, supported: Versions = SUPPORTED_VERSIONS
) -> peer_pb2.Sender:
    """Encode this node's identity, which every message to a peer includes."""
    return peer_pb2.Sender(
        cluster=cluster,
        protocol=supported.oldest,
        newest_protocol=supported.newest if supported.newest > supported.oldest else 0,
        node_id=origin.node_id,
        generation=origin.generation,
        address=address,
    )


def decode_sender(
    sender: peer_pb2.Sender, cluster: str, supported: Versions = SUPPORTED_VERSIONS
) -> tuple[Origin, str]:
    """Validate a sender, and return its origin and address. The cluster and version are checked first."""
    check_cluster(sender, cluster, supported)
    origin = decode_origin(sender, "sender")
    address = sender.address
    if len(address) > 300 or ":" not in address:
        raise malformed_error("sender.address", "HOST:PORT", address[:60])
    return origin, address


def encode_recipient(sender: peer_pb2.Sender, recipient: Recipient) -> peer_pb2.Sender:
    """Return a copy of this node's identity for a request to one recipient."""
    named = peer_pb2.Sender(recipient=recipient.node_id, known_origins=map(encode_origin, recipient.known_origins))
    named.MergeFrom(sender)
    return named


def decode_recipient(sender: peer_pb2.Sender) -> Recipient:
    """Validate and decode the recipient of a request."""
    origins = sender.known_origins[: 2 * MAX_KNOWN_ORIGINS + 1]
    return Recipient(sender.recipient, [decode_origin(origin, "sender.known_origins") for origin in origins])


def decode_target(request: peer_pb2.ProbeRequest) -> Origin:
    """Validate and decode the target of a probe."""
    name = request.target_node_id
    if not is_name(name):
        raise malformed_error("target_node_id", "1 to 128 characters of A-Za-z0-9._-", name[:60])
    return Origin(name, request.target_generation)


def encode_probe(request: ProbeRequest) -> peer_pb2.ProbeRequest:
    """Encode a probe, without its sender."""
    return peer_pb2.ProbeRequest(
        target_node_id=request.target.node_id,
        target_generation=request.target.generation,
        relay=request.relay,
        voters=encode_voters(request.voters),
        fresh_commit=request.is_fresh_commit,
    )


def decode_probe(request: peer_pb2.ProbeRequest) -> ProbeRequest:
    """Validate and decode a probe."""
    return ProbeRequest(decode_target(request), request.relay, decode_voters(request.voters), request.fresh_commit)


def check_cluster(sender: peer_pb2.Sender, cluster: str, supported: Versions = SUPPORTED_VERSIONS) -> None:
    """Reject a sender of another cluster or without a common version. A caller that is not a node may omit versions."""
    if sender.cluster != cluster:
        raise RemoteError(
            f"sender.cluster is {sender.cluster[:128]!r}, and the receiver belongs to {cluster!r}; nothing was "
            "exchanged",
            reason=Reason.FOREIGN_CLUSTER,
            field="sender.cluster",
        )
    theirs = Versions(sender.protocol, max(sender.protocol, sender.newest_protocol))
    if (theirs.newest < supported.oldest or theirs.oldest > supported.newest) and (sender.protocol or sender.node_id):
        advice = UPGRADE_PATH if theirs.newest < supported.oldest else "upgrade the older node"
        raise RemoteError(
            f"sender.protocol: the sender speaks {theirs} of the peer protocol, and the receiver {supported}; {advice}",
            reason=Reason.INCOMPATIBLE_PROTOCOL,
            field="sender.protocol",
        )


MAX_DOTS = 10_000
"""The most dots in one frame."""

BYE = peer_pb2.LinkRequest(frames=[peer_pb2.LinkFrame(bye=peer_pb2.LinkBye())]).SerializeToString()
"""The last frame of a link."""


class Hello(NamedTuple):
    """The identity of the link's remote node from now on. It has not been validated yet."""

    sender: peer_pb2.Sender


Frame = Hello | Message | Literal[LinkEnd.BYE]
"""A decoded frame of a link."""


class Stamp(NamedTuple):
    """The time and trace context of a write.

    Attributes:
        dot: the ID of the write.
        at: the time of the write, in Unix seconds by the writer's clock.
        span: the `traceparent` of the span that sent the write; empty if the write is not traced.
        state: the `tracestate` of that span.
    """

    dot: Dot
    at: float
    span: str = ""
    state: str = ""


def encode_hello(sender: peer_pb2.Sender) -> bytes:
    """Encode a hello frame."""
    hello = peer_pb2.LinkHello(sender=sender)
    return _serialize_frame(peer_pb2.LinkFrame(hello=hello))


def encode_message(message: Message, chunk_bytes: int, stamps: Iterable[Stamp] = ()) -> list[bytes]:
    """Encode a message as one or more frames of up to about `chunk_bytes`. The first frame carries the stamps."""
    first, *others = _build_frames(message, chunk_bytes)
    for dot, at, span, state in stamps:
        first.stamps.add(
            origin=encode_origin(dot.origin),
            sequence=dot.sequence,
            written_at_unix_microseconds=round(at * 1e6),
            traceparent=span,
            tracestate=state,
        )
    return [_serialize_frame(frame) for frame in (first, *others)]


def decode_frame(frame: peer_pb2.LinkFrame) -> Frame | None:
    """Decode a frame. Returns None for a kind of frame that only a later version knows.

    Raises:
        RemoteError: the frame is malformed.
    """
    kind = frame.WhichOneof("content")
    if kind == "records":
        chunk = frame.records
        if chunk.HasField("header") or chunk.HasField("snapshot") or chunk.superseded:
            raise RemoteError("records must not be a chunk of a complete delta", field="records")
        return Records(decode_records(chunk, "records", may_repeat_slots=True))
    if kind == "heartbeat":
        beat = frame.heartbeat
        leases = LeaseChecksum(beat.lease_horizon, beat.lease_sum, beat.member_sum) if beat.lease_horizon else None
        return Heartbeat(beat.incarnation, beat.beat, beat.digest_hash, leases)
    if kind == "hello":
        return Hello(frame.hello.sender)
    if kind == "bye":
        return LinkEnd.BYE
    if kind == "have":
        return Have(decode_dots(frame.have, "have"))
    if kind == "graft":
        return Graft(decode_dots(frame.graft, "graft"))
    return Prune(decode_dots(frame.prune, "prune")) if kind == "prune" else _decode_site_frame(frame, kind)


def _decode_site_frame(frame: peer_pb2.LinkFrame, kind: str | None) -> SiteMessage | None:
    if kind == "checkpoint":
        return Checkpoint(frame.checkpoint.position, frame.checkpoint.is_acknowledgement)
    if kind == "relayed_probe":
        return _decode_relayed_probe(frame.relayed_probe)
    if kind == "backlog":
        dots = decode_dots(frame.backlog.dots, "backlog.dots")[:MAX_SAMPLE_DOTS]
        return MissingWrites(decode_origin(frame.backlog.holder, "backlog.holder"), dots)
    return SyncOffer() if kind == "sync_offer" else None


def _decode_relayed_probe(message: peer_pb2.LinkRelayedProbe) -> RelayedProbe:
    route, is_request = tuple(message.route), message.HasField("request")
    if not is_request <= len(route) <= MAX_ROUTE_LENGTH or not all(map(is_name, route)):
        raise malformed_error("relayed_probe.route", f"{is_request:d} to {MAX_ROUTE_LENGTH} node IDs", repr(route)[:60])
    if is_request:
        return RelayedProbe(message.id, route, decode_probe(message.request))
    response = message.response
    reply = ProbeReply(response.reached, None, decode_voters(response.voters), response.unix_microseconds / 1e6)
    return RelayedProbe(message.id, route, reply)


def _encode_site_frame(message: SiteMessage) -> peer_pb2.LinkFrame:
    if isinstance(message, Checkpoint):
        checkpoint = peer_pb2.LinkCheckpoint(position=message.position, is_acknowledgement=message.is_acknowledgement)
        return peer_pb2.LinkFrame(checkpoint=checkpoint)
    if isinstance(message, MissingWrites):
        backlog = peer_pb2.LinkBacklog(holder=encode_origin(message.holder), dots=encode_dots(message.dots))
        return peer_pb2.LinkFrame(backlog=backlog)
    if isinstance(message, SyncOffer):
        return peer_pb2.LinkFrame(sync_offer=peer_pb2.LinkSyncOffer())
    relayed, content = peer_pb2.LinkRelayedProbe(id=message.id, route=message.route), message.content
    if isinstance(content, ProbeRequest):
        relayed.request.CopyFrom(encode_probe(content))
    else:
        microseconds = min(max(round(content.unix_time * 1e6), 0), 2**63)
        relayed.response.CopyFrom(
            peer_pb2.ProbeResponse(
                reached=content.reached, voters=encode_voters(content.voters), unix_microseconds=microseconds
            )
        )
    return peer_pb2.LinkFrame(relayed_probe=relayed)


def decode_frames(
    frames: Iterable[peer_pb2.LinkFrame], on_stamps: Callable[[list[Stamp]], object] | None = None
) -> Iterator[Frame | RemoteError]:
    """Decode several frames. A malformed frame yields its error instead of raising, so that the others still count.

    Args:
        frames: the frames, which are consumed lazily.
        on_stamps: called with a frame's stamps before its records are yielded.
    """
    for frame in frames:
        try:
            decoded = decode_frame(frame)
            if on_stamps is not None and frame.stamps:
                on_stamps(decode_stamps(frame))
        except RemoteError as error:
            yield error
        else:
            if decoded is not None:
                yield decoded


def decode_stamps(frame: peer_pb2.LinkFrame) -> list[Stamp]:
    """Decode the stamps of a frame's records.

    Raises:
        RemoteError: a stamp is malformed.
    """
    return [
        Stamp(
            Dot(decode_origin(stamp.origin, "stamps.origin"), stamp.sequence),
            stamp.written_at_unix_microseconds / 1e6,
            stamp.traceparent,
            stamp.tracestate,
        )
        for stamp in frame.stamps
    ]


def _serialize_frame(frame: peer_pb2.LinkFrame) -> bytes:
    return peer_pb2.LinkRequest(frames=[frame]).SerializeToString()


def _build_frames(message: Message, chunk_bytes: int) -> Iterator[peer_pb2.LinkFrame]:
    if isinstance(message, Records):
        for delta in encode_records(message.records, chunk_bytes):
            yield peer_pb2.LinkFrame(records=delta)
    elif isinstance(message, Heartbeat):
        horizon, lease_sum, member_sum = message.leases or (0, 0, 0)
        yield peer_pb2.LinkFrame(
            heartbeat=peer_pb2.LinkHeartbeat(
                incarnation=message.incarnation,
                beat=message.beat,
                digest_hash=message.digest_hash,
                lease_horizon=horizon,
                lease_sum=lease_sum,
                member_sum=member_sum,
            )
        )
    elif isinstance(message, SiteMessage):
        yield _encode_site_frame(message)
    else:
        dots = list(message.dots)
        for start in range(0, max(len(dots), 1), MAX_DOTS):
            yield _frame_of_dots(message, encode_dots(dots[start : start + MAX_DOTS]))


def _frame_of_dots(message: Have | Graft | Prune, dots: peer_pb2.Dots) -> peer_pb2.LinkFrame:
    if isinstance(message, Have):
        return peer_pb2.LinkFrame(have=dots)
    return peer_pb2.LinkFrame(graft=dots) if isinstance(message, Graft) else peer_pb2.LinkFrame(prune=dots)


def encode_dots(dots: Collection[Dot]) -> peer_pb2.Dots:
    """Encode at most `MAX_DOTS` dots as columns."""
    table: dict[Origin, int] = {}
    writers = [table.setdefault(origin, len(table)) for origin, _ in dots]
    return peer_pb2.Dots(
        origins=map(encode_origin, table), writers=writers, sequences=[sequence for _, sequence in dots]
    )


def decode_dots(message: peer_pb2.Dots, path: str) -> list[Dot]:
    """The inverse of `encode_dots`. Raises RemoteError if the message is malformed."""
    writers, sequences = list(message.writers), list(message.sequences)
    if len(writers) != len(sequences) or len(writers) > MAX_DOTS:
        raise RemoteError(
            f"{path}.writers and {path}.sequences must be equally long, and have at most {MAX_DOTS} entries; they have "
            f"{len(writers)} and {len(sequences)}",
            field=path,
        )
    origins = [decode_origin(origin, f"{path}.origins[{i}]") for i, origin in enumerate(message.origins)]
    if writers and max(writers) >= len(origins):
        raise RemoteError(
            f"{path}.writers has {max(writers)}, outside its table of {len(origins)} origins", field=f"{path}.writers"
        )
    if 0 in sequences:
        raise RemoteError(f"{path}.sequences has 0; sequences start at 1", field=f"{path}.sequences")
    return [Dot(origins[writer], sequence) for writer, sequence in zip(writers, sequences, strict=True)]
