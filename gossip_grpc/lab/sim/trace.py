"""The trace of a world, with one line per event. The same schedule and seed give the same trace."""

from collections.abc import Callable
from itertools import islice
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError

from gossip_grpc.core.messages import Graft, Have, Heartbeat, LinkEnd, Prune, Records, SiteMessage
from gossip_grpc.core.model.records import Deletion, Kind, Lease, Record, value_of
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.errors import ProtocolError
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.lab.sim.stats import KIND_PROBE
from gossip_grpc.node.wire import digests, links

_MAX_NAMED_RECORDS = 6
"""Maximum number of records that are listed for one message. The rest are only counted."""


class TraceEvent(NamedTuple):
    """One event of a trace.

    Attributes:
        time: virtual seconds.
        kind: for messages `call`, `answer` and `frame`, with ` lost` appended if they never arrive, and `duplicate`;
            `refused` (by the called node), `failed` (at the caller), `write` (by a client), `read` and `behind`
            (clients with a session), `action` (a fault), `start` and `stop` (processes), `notice` (an engine's log),
            `agreed` and `unmet` (expectations).
        source: the sending node, or the node where the event happens; empty for global events.
        target: the receiving node, or the address if no node is there.
        what: a description of the content.
        size: bytes of a message; 0 for other events.
    """

    time: float
    kind: str
    source: str = ""
    target: str = ""
    what: str = ""
    size: int = 0


class TraceRecorder:
    """Passes each event of a world to a callback."""

    def __init__(self, on_event: Callable[[TraceEvent], object]) -> None:
        self._on_event = on_event

    def add_event(self, time: float, kind: str, source: str = "", target: str = "", what: str = "") -> None:
        """Record an event that is not a message."""
        self._on_event(TraceEvent(time, kind, source, target, what))

    def add_message(
        self, time: float, kind: str, source: str, target: str, what: str, raw: bytes, arrival: float | None
    ) -> None:
        """Record a message and its latency. A message without an `arrival` is lost."""
        if arrival is None:
            kind += " lost"
        elif kind != "duplicate":  # duplicates are recorded on arrival
            what += f" ({1000 * (arrival - time):.3f} ms)"
        self._on_event(TraceEvent(time, kind, source, target, what, len(raw)))


# Descriptions of messages


def describe_probe(raw: bytes, *, request: bool) -> str:
    """Describe a probe request or response."""
    if request:
        probe = peer_pb2.ProbeRequest.FromString(raw)
        return f"{'reach' if probe.relay else 'are you'} {probe.target_node_id}"
    return "reached" if peer_pb2.ProbeResponse.FromString(raw).reached else "not reached"


def describe_frame(raw: bytes) -> str:
    """Describe a frame of a link."""
    words = []
    for frame in peer_pb2.LinkRequest.FromString(raw).frames:
        message = links.decode_frame(frame)
        if isinstance(message, Have | Graft | Prune):
            dots = [f"{dot.origin.node_id}:{dot.sequence}" for dot in islice(message.dots, _MAX_NAMED_RECORDS)]
            words.append(f"{type(message).__name__.lower()} {_join_names(dots, len(message.dots)) or 'everything'}")
        elif isinstance(message, Records):
            names = [describe_record(record) for record in message.records[:_MAX_NAMED_RECORDS]]
            words.append(_join_names(names, len(message.records)))
        elif isinstance(message, Heartbeat):
            words.append(f"incarnation {message.incarnation}, hash {message.digest_hash:016x}")
        elif isinstance(message, SiteMessage):
            words.append(type(message).__name__)
        elif message is not None:
            words.append("bye" if message is LinkEnd.BYE else "hello")
    return ", ".join(words)


def _join_names(names: list[str], count: int) -> str:
    more = count - len(names)
    return " ".join(names) + (f" and {more:,} more" if more else "")


def describe_request(raw: bytes, *, push: bool) -> str:
    """Describe a push or pull request and its contents."""
    if not push:
        pull = peer_pb2.PullRequest.FromString(raw)
        if pull.HasField("digest"):
            known = _describe_digest(digests.decode_digest(pull.digest))
            return f"{'everything' if pull.repair else 'what is lacking'}, by {known}"
        return f"hash {pull.digest_hash:016x}" if pull.HasField("digest_hash") else "the digest"
    push_request = peer_pb2.PushRequest.FromString(raw)
    words = _describe_delta(push_request.delta)
    if push_request.transfer:
        words = f"transfer {push_request.transfer} chunk {push_request.chunk}, {words}"
    return f"{words}, hash {push_request.digest_hash:016x}" if push_request.HasField("digest_hash") else words


def describe_answer(raw: bytes, *, push: bool) -> str:
    """Describe a push or pull response."""
    answer: Any = (peer_pb2.PushResponse if push else peer_pb2.PullResponse).FromString(raw)
    if answer.HasField("digest"):
        words = _describe_digest(digests.decode_digest(answer.digest))
    elif not push and answer.HasField("delta"):
        words = _describe_delta(answer.delta)
    else:
        words = "agreed" if answer.agreed else ""
    return ", ".join(filter(None, (f"{answer.fresh} new" if push else "", words)))


def _describe_delta(message: peer_pb2.Delta) -> str:
    try:
        chunk = digests.decode_delta(message)
    except ProtocolError as error:
        return str(error)
    names = [describe_record(record) for record in chunk.records[:_MAX_NAMED_RECORDS]]
    words = [_join_names(names, len(chunk.records)) or "no records"]
    if chunk.header is not None:
        words += [word for word, given in (("full", chunk.header.full), ("repair", chunk.header.repair)) if given]
        words.append(_describe_digest(chunk.header.snapshot))
    words += [word for word, given in (("superseded", chunk.superseded), ("complete", chunk.complete)) if given]
    return ", ".join(words)


def _describe_digest(digest: Digest) -> str:
    origins = sorted(digest.coverage.origins())
    if len(origins) > _MAX_NAMED_RECORDS:
        return f"digest of {len(origins):,} origins {digest.fingerprint:016x}"
    parts = []
    for origin in origins:
        ranges = "".join(f",{first}-{last}" for first, last in digest.coverage.ranges_above(origin))
        parts.append(f"{origin.node_id}:{digest.coverage.sequence(origin)}{ranges}")
    return f"digest {' '.join(parts) or 'of nothing'} {digest.fingerprint:016x}"


def describe_record(record: Record) -> str:
    """Describe a record by its key and its truncated content."""
    slot: Any = record.slot
    content = record.content
    if record.is_released:
        return f"{slot if record.kind is Kind.REGISTER else slot[0]} expired"
    if record.kind is Kind.REGISTER:
        value = value_of(record)
        words = f"{slot} deleted" if value is None else f"{slot}={_shorten_value(value)}"
        return f"{words} {describe_lease(content)}" if record.is_lease else words
    if record.kind is Kind.MEMBER:
        return f"member {slot}{' left' if content.left else ''}"
    if record.kind is Kind.ACCUSATION:
        verb = "is to be forgotten" if content.forget else "is heard again" if content.withdrawn else "accused"
        return f"{slot[0]} {verb} by {slot[1]}"
    if record.kind in (Kind.EVENT, Kind.SHARE_BATCH):
        return f"{'event' if record.kind is Kind.EVENT else 'window shares'} of {record.origin.node_id}"
    key = slot[0] if record.window is None else f"{record.window.key}#{record.window.number}"
    if record.kind is Kind.SET_ELEMENT:
        words = f"{key}{'-' if content[1] else '+'}{_shorten_value(slot[1])}"
        return words if record.lease is None else f"{words} {describe_lease(record.lease)}"
    if record.kind is Kind.COUNTER_RECEIPT:
        return f"{key}@{slot[2].node_id} has {slot[1]}: {content.amount:+}"
    if record.kind is Kind.COUNTER_VOID:
        one, other = (f"{origin.node_id} at +{mark[0]}-{mark[1]}" for origin, mark in slot[2:])
        return f"{key} has {slot[1]:+} of {one} and of {other} once"
    sign = "" if record.kind is Kind.COUNTER_SHARE else " deleted up to" if type(content) is Deletion else " reset to"
    return f"{key}@{slot[1].node_id}{sign} +{content[0]}-{content[1]}"


def describe_lease(lease: Lease) -> str:
    """Describe the expiry time and node binding of a value, if any."""
    end = f"until {lease.expires_at / 1000:.3f}" if lease.expires_at else ""
    return " ".join(filter(None, (end, "node-bound" if lease.node_bound else "")))


def _shorten_value(value: str | bytes) -> str:
    text = value if isinstance(value, str) else value.hex()
    return text if len(text) <= 16 else f"{text[:15]}…"


# Output


def format_event(event: TraceEvent) -> str:
    """Format an event as a line with aligned columns."""
    arrow = {
        "call": ">",
        "call lost": ">",
        "duplicate": ">",
        "answer": "<",
        "answer lost": "<",
        "frame": ">",
        "frame lost": ">",
    }.get(event.kind, "")
    if event.kind.startswith("answer"):
        who = f"{event.target:>6} {arrow} {event.source:<6}"
    else:
        who = f"{event.source:>6} {arrow or ' '} {event.target:<6}"
    size = f"{event.size:,} B" if event.size else ""
    what = "".join(letter if letter.isprintable() else repr(letter)[1:-1] for letter in event.what)
    return f"{event.time:>12.6f}  {who} {event.kind:<11} {size:>11}  {what}".rstrip()


def describe_message(raw: bytes, kind: int, *, push: bool, request: bool) -> str:
    """Describe a message, or report that it cannot be decoded."""
    try:
        if kind == KIND_PROBE:
            return describe_probe(raw, request=request)
        return describe_request(raw, push=push) if request else describe_answer(raw, push=push)
    except (DecodeError, ProtocolError) as error:
        return f"unreadable: {error}"
