"""The peer protocol of one node, as a state machine without IO: messages go in, and effects come out.

A driver needs only `PeerProtocol`. The node's driver uses real connections, the simulator uses a virtual network and
clock, and both carry the same bytes. After every input, including a client's write to the engine, a driver runs:

    for effect in protocol.take_effects(now()):
        match effect:
            case Dial() | WriteFrames() | Close() | DiscardChannels(): ...    # links: see links.py
            case Exchange(): ...                          # a call to a peer: see below
            case HostProbe(): ...                         # report to `Engine.on_host_result`
            case CommitRequest(): ...                     # report to `Engine.on_commit`
            case MessageRejected() | Notice() | MemberChange() | DecisionProgress() | Renewed() | StepDown(): ...
    wait(until=protocol.deadline())                       # then call `tick`

* An outgoing call is an `Exchange`. Send each `next_request()`, pass each response to `on_response()`, and call
  `finish()` after the last one. Report every failure to `on_call_failure`, including exceptions from these methods.
* Incoming calls go to `handle_push`, `handle_pull` and `handle_probe`. Return their exceptions to the caller as errors.
"""

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from typing import Any, cast

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import MemberChange, Peer
from gossip_grpc.core.messages import (
    Call,
    CommitRequest,
    DecisionProgress,
    HostProbe,
    Message,
    Neighbours,
    Notice,
    ProbeReply,
    ProbeRequest,
    PullReply,
    PullRequest,
    PushReply,
    PushRequest,
    Records,
    Redial,
    Rejecter,
    Renewed,
    Send,
    StepDown,
)
from gossip_grpc.core.model.limits import FairQuota, is_name
from gossip_grpc.core.model.records import Origin, Record, UnreachableReason
from gossip_grpc.core.node.addressing import Addressing, Recipient, check_node_id
from gossip_grpc.core.replica.digests import Delta, Digest
from gossip_grpc.core.sync.responder import MAX_SITE_MEMBERS
from gossip_grpc.errors import LimitError, ProtocolError, Reason, RemoteError
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.peers.failures import classify_connection_error
from gossip_grpc.node.peers.links import Link, LinkEffect, Links
from gossip_grpc.node.wire import common, digests
from gossip_grpc.node.wire import links as wire
from gossip_grpc.node.wire.chunk_sizes import MIN_CHUNK_BYTES, STREAM_WINDOW_BYTES, encode_transfer
from gossip_grpc.node.wire.promises import (
    decode_site_voters,
    decode_vote,
    decode_vote_request,
    encode_site_voters,
    encode_vote,
    encode_vote_request,
)
from gossip_grpc.node.wire.records import encode_records, split_by_slot
from gossip_grpc.node.wire.voters import decode_voters, encode_voter_set, encode_voters

_MAX_WHOLE_DIGEST_FLAGS = 1_000
"""The most addresses whose failed round is remembered. A peer that has left is never called again to clear its flag."""

Step = Callable[[Callable[[float], Any]], Any]
"""Applies an input to the protocol, which receives the current time, and executes the effects."""

FOREIGN_REASONS = (Reason.FOREIGN_CLUSTER, Reason.INCOMPATIBLE_PROTOCOL)
"""Rejections by a node of another cluster or protocol version. They mean that the intended peer did not respond."""

MAX_UNCHECKED_PUSH_BYTES = 4 << 10
"""The largest first chunk of a push to another site. The receiver may reject the push when it sees the header."""

FETCH_TIMEOUT = 600.0
"""Seconds that a whole fetch may take. An interrupted fetch resumes where it stopped."""


class Exchange:
    """The client side of one call to a peer: produces the requests and handles the responses.

    Attributes:
        done: whether the response is complete, so that further messages need not be read.
    """

    def __init__(self, protocol: PeerProtocol, call: Call, bodies: Iterable[bytes]) -> None:
        self.call = call
        self.done = False
        self._protocol = protocol
        self._recipient = protocol.addressing.find_recipient(call.peer)
        self._bodies = iter(bodies)
        self._raw: bytes | None = None

    def next_request(self) -> bytes | None:
        """Return the next request, or None if there are no more. Send it after the previous one was answered."""
        body = next(self._bodies, None)
        return None if body is None else self._protocol.encode_prefix(self._recipient) + body

    def timeout_of(self, request: bytes) -> float:
        """Seconds that the peer may take to respond to a request, or to send the next message of its response."""
        engine, call = self._protocol.engine, self.call
        timeouts, lag = engine.settings.timeouts, engine.view.loop_lag.call_delay
        if isinstance(self, FetchExchange):
            return max(call.timeout or 0.0, timeouts.message + lag)
        return (call.timeout or timeouts.call + lag) + len(request) / timeouts.min_push_rate

    def on_response(self, raw: bytes, now: float) -> None:  # noqa: ARG002  a fetch needs it
        """Handle a response message. Chunks of a fetch are merged immediately; other responses wait for `finish`."""
        if not self.done:
            self._raw, self.done = raw, True

    def finish(self, now: float) -> None:
        """Report the outcome to the engine, after the peer has sent all its messages."""
        raise NotImplementedError

    def _check_responder(self, sender: peer_pb2.Sender) -> tuple[Origin, str]:
        origin, address = self._protocol.check_sender(sender)
        check_node_id(self._recipient, origin.node_id)  # the previous release responds to a call for any node
        return origin, address

    def _require_response(self, call_name: str) -> bytes:
        if self._raw is None:
            raise ProtocolError(f"the peer sent no response to {call_name}")
        return self._raw


class PushExchange(Exchange):
    """A push of records or of a delta: a series of requests, each with one response."""

    reply: PushReply | None = None

    def on_response(self, raw: bytes, now: float) -> None:  # noqa: ARG002  overrides `Exchange`
        """Keep the latest response."""
        self._raw = raw

    def finish(self, now: float) -> None:
        """Set `reply`, and report it to the engine."""
        response = peer_pb2.PushResponse.FromString(self._require_response("a push"))
        origin, address = self._check_responder(response.sender)
        digest = self._protocol.read_digest(response)
        reply = self.reply = PushReply(
            response.fresh, response.agreed, digest, response.forgotten, response.purged_up_to, response.joining
        )
        if response.HasField("vote"):
            reply.vote = decode_vote(response.vote, self._protocol.engine.store.unix_time)
        self._protocol.engine.on_push_reply(self.call, origin, address, reply, now)


class _CompareExchange(Exchange):
    """A digest comparison: one request and one response."""

    def finish(self, now: float) -> None:
        origin, address, reply = self._protocol.read_comparison(self._require_response("a comparison"))
        check_node_id(self._recipient, origin.node_id)
        self._protocol.engine.on_pull_reply(self.call, origin, address, reply, now)


class FetchExchange(Exchange):
    """A fetch: one request, and a streamed response that carries a delta in chunks."""

    def __init__(self, protocol: PeerProtocol, call: Call, digest: Digest, *, repair: bool) -> None:
        # List the origins that the peer listed, too. For all others, both sides have the same coverage.
        theirs = (call.round.theirs if call.round is not None else None) or Digest()
        encoded = digests.encode_digest(digest, also=theirs.named, whole=theirs.whole)
        body = peer_pb2.PullRequest(digest=encoded, repair=repair)
        super().__init__(protocol, call, [body.SerializeToString()])
        self._has_header = False
        self._complete = False
        self._digest = digest

    def on_response(self, raw: bytes, now: float) -> None:
        """Merge a chunk."""
        engine = self._protocol.engine
        response = peer_pb2.PullResponse.FromString(raw)
        chunk = digests.decode_delta(response.delta)
        if not self._has_header:
            if chunk.header is None:
                self.done = True
                return
            self._has_header = True
            origin, address = self._check_responder(response.sender)
            engine.begin_delta(self.call, origin, address, self._expand_header(chunk.header), now)
        engine.merge_chunk(self.call, chunk, now)
        self._complete = chunk.complete

    def _expand_header(self, header: Delta) -> Delta:
        """Complete the header's snapshot, which omits the origins for which it equals this node's digest."""
        base, snapshot = self._digest, header.snapshot
        snapshot.coverage = base.coverage.copy_replacing(snapshot.coverage, snapshot.named)
        return header

    def finish(self, now: float) -> None:
        """Adopt the sender's coverage, if the delta is complete."""
        if not self._complete:
            raise ProtocolError("the delta broke off before its end; the received records were merged")
        self._protocol.engine.end_delta(self.call, now)


class ProbeExchange(Exchange):
    """A probe: one request and one response.

    Attributes:
        reached: whether the response says that the target was reached.
        clock: the responder's wall clock in Unix seconds.
    """

    def __init__(self, protocol: PeerProtocol, call: Call, request: ProbeRequest, *, relayed: bool = False) -> None:
        super().__init__(protocol, call, [wire.encode_probe(request).SerializeToString()])
        self.reached = False
        self.clock = 0.0
        self._relayed = relayed

    def finish(self, now: float) -> None:
        """Record the result. A relayed probe only sets `reached`, and is not reported to this node's engine."""
        response = peer_pb2.ProbeResponse.FromString(self._require_response("a probe"))
        origin, address = self._check_responder(response.sender)
        self.reached = response.reached
        self.clock = response.unix_microseconds / 1e6
        self._protocol.engine.view.uptime.record_cluster_uptime(response.cluster_uptime_seconds, now)
        if not self._relayed:
            reply = ProbeReply(self.reached, response.in_sync_seconds if response.HasField("in_sync_seconds") else None)
            reply.voters = decode_voters(response.voters)
            self._protocol.engine.on_probe_reply(self.call, origin, address, reply, now)


Output = (
    Exchange | HostProbe | CommitRequest | LinkEffect | Notice | MemberChange | DecisionProgress | Renewed | StepDown
)
"""An effect for the driver to execute."""


StampsOf = Callable[[Collection[Record]], Iterable[wire.Stamp]]


class PeerProtocol:
    """One node's side of the peer protocol: translates between messages and the engine's inputs and effects.

    Args:
        cluster: the cluster name, sent with every message and required of every message.
        stamps: returns the stamps to send along with records on links.
        clock: returns the monotonic time, to measure transfers. The default is the time of the engine's last input.

    Attributes:
        addressing: names the recipient of each call.
        links: the links to neighbours. The driver passes incoming frames to this object.
        serving: the quota of fetches that this node is serving.
        sender: this node's identity, included in every message.
    """

    __slots__ = (
        "_clock",
        "_needs_whole_digest",
        "_stamps",
        "_transfers",
        "addressing",
        "cluster",
        "engine",
        "links",
        "sender",
        "serving",
    )

    def __init__(
        self,
        engine: Engine,
        *,
        cluster: str,
        stamps: StampsOf | None = None,
        clock: Callable[[], float] | None = None,
    ) -> None:
        self.engine = engine
        self.cluster = cluster
        self._stamps = stamps
        self._clock = clock or (lambda: engine.store.now)
        self._transfers = 0
        self._needs_whole_digest: set[str] = set()
        """Addresses where one side could not decode the other's last digest. The next digest must list all origins."""
        self.serving = FairQuota(engine.settings.limits.max_inbound_syncs)
        self.sender: peer_pb2.Sender
        self.addressing = Addressing(engine.store)
        self._encode_sender()
        self.links = Links(engine, self._encode_hello, self.check_caller, self._encode_message)

    @property
    def supported_versions(self) -> wire.Versions:
        """The protocol versions that this node supports."""
        return wire.SUPPORTED_VERSIONS

    def take_effects(self, now: float) -> list[Output]:
        """Take the effects to execute after an input."""
        outputs: list[Output] = []
        for effect in self.engine.effects():
            if isinstance(effect, Send):
                self.links.send(effect.node_id, effect.message)
            elif isinstance(effect, Neighbours):
                self.links.set_neighbours(effect.peers, now)
            elif isinstance(effect, Redial):
                self.links.redial(effect.node_id, now)
            elif isinstance(effect, Call):
                outputs.append(self.begin_call(effect))
            else:
                if isinstance(effect, Renewed):
                    self.refresh_identity()
                outputs.append(effect)
        return [*self.links.take_effects(), *outputs]

    def deadline(self) -> float:
        """Return the time at which `tick` is next due."""
        return min(self.engine.deadline(), self.links.deadline)

    def tick(self, now: float) -> None:
        """Run the timers that are due."""
        if now >= self.links.deadline:
            self.links.dial_due(now)
        self.engine.tick(now)

    def refresh_identity(self) -> None:
        """Announce the engine's current origin and address in all further messages."""
        self._encode_sender()
        self.links.resend_hello()

    def _encode_sender(self) -> None:
        origin, address = self.engine.store.origin, self.engine.view.membership.directory.own_address
        self.sender = wire.encode_sender(self.cluster, origin, address, self.supported_versions)

    def encode_prefix(self, recipient: Recipient) -> bytes:
        """Return the start of any request: the sender is always field 1, and concatenated protobuf messages merge."""
        return peer_pb2.PushRequest(sender=wire.encode_recipient(self.sender, recipient)).SerializeToString()

    def _encode_hello(self, link: Link) -> bytes:
        recipient = Recipient() if link.peer is None else self.addressing.find_recipient(link.peer)
        return wire.encode_hello(wire.encode_recipient(self.sender, recipient))

    def _encode_message(self, message: Message) -> list[bytes]:
        stamps = self._stamps(message.records) if self._stamps is not None and isinstance(message, Records) else ()
        return wire.encode_message(message, self.engine.settings.limits.chunk_bytes, stamps)

    def check_sender(self, sender: peer_pb2.Sender) -> tuple[Origin, str]:
        """Validate a message's sender, and return its origin and address.

        Raises:
            RemoteError: the sender belongs to another cluster, or runs an incompatible release.
        """
        return wire.decode_sender(sender, self.cluster, self.supported_versions)

    # Outgoing calls

    def begin_call(self, call: Call) -> Exchange:
        """Create the exchange that carries out a call."""
        request = call.request
        if isinstance(request, PushRequest) and request.vote is not None:
            (delta,) = list(encode_records(request.records, digests.MAX_MESSAGE_BYTES)) or [peer_pb2.Delta()]
            push = peer_pb2.PushRequest(delta=delta, vote=encode_vote_request(request.vote))
            return PushExchange(self, call, [push.SerializeToString()])
        if isinstance(request, PushRequest):
            whole = request.digest_hash is not None and self._take_whole_flag(call)
            crosses_sites = call.round is not None and call.round.crosses_sites
            return PushExchange(self, call, self._push_bodies(request, whole=whole, crosses_sites=crosses_sites))
        if isinstance(request, ProbeRequest):
            return ProbeExchange(self, call, request)
        if request.digest is None:
            about = map(common.encode_origin, request.about)
            body = peer_pb2.PullRequest(
                wants_voters=self.engine.wants_voters,
                digest_hash=request.digest_hash,
                whole=self._take_whole_flag(call),
                about=about,
                joining_zone=None if self.engine.ready else self.engine.view.lifecycle.member.zone,
            )
            return _CompareExchange(self, call, [body.SerializeToString()])
        return FetchExchange(self, call, request.digest, repair=request.repair)

    def begin_push(self, call: Call, request: PushRequest) -> PushExchange:
        """Create the exchange for a push outside of a round. A digest in its response lists all origins."""
        return PushExchange(self, call, self._push_bodies(request, whole=request.digest_hash is not None))

    def on_call_failure(
        self,
        call: Call,
        error: str,
        now: float,
        *,
        answered: bool,
        foreign: bool = False,
        refusal: str = "",
        rejecter: Rejecter = Rejecter.OWN_CLUSTER,
    ) -> None:
        """Report a failed call to the engine.

        Args:
            call: the call that failed.
            error: a description of the failure.
            now: the monotonic time.
            answered: the peer responded, but with an error or an invalid response.
            foreign: the responder belongs to another cluster or protocol version, so it is not the intended peer.
            refusal: if the peer is a seed, the reason why it rejects this node.
            rejecter: the kind of server that rejected the call.
        """
        if refusal:
            self.engine.on_rejection(call.peer.address, refusal, rejecter)
        if answered and call.round is not None:
            if len(self._needs_whole_digest) >= _MAX_WHOLE_DIGEST_FLAGS:
                self._needs_whole_digest.clear()
            self._needs_whole_digest.add(call.peer.address)
        if rejecter is Rejecter.STRANGER:
            silence = UnreachableReason.REPLACED
        else:  # the text of a response comes from the peer, and says nothing about the connection
            silence = UnreachableReason.NO_ANSWER if answered else classify_connection_error(error)
        self.engine.on_failure(call, error, now, answered=answered and not foreign, silence=silence)

    def _take_whole_flag(self, call: Call) -> bool:
        """Whether this call must request a digest that lists all origins. Clears the flag for that address."""
        if call.peer.address not in self._needs_whole_digest:
            return False
        self._needs_whole_digest.remove(call.peer.address)
        return True

    def _push_bodies(
        self, request: PushRequest, *, whole: bool = False, crosses_sites: bool = False
    ) -> Iterable[bytes]:
        """Return the encoded requests of a push, without their sender. `whole` requests a whole digest in response.

        This is no generator, because the node may become ready while the push waits for the disk.
        """
        chunk_bytes = self.engine.settings.limits.chunk_bytes
        transfer, joining = 0, not self.engine.ready  # as of the delta's creation, not of its last chunk
        has_unverified = bool(self.engine.view.membership.unverified_members())
        has_given_up = not (joining or self.engine.sync_state.has_synced)
        if request.delta is not None:
            transfer = self._transfers = self._transfers + 1
            parts = encode_transfer(request.delta, self._clock, chunk_bytes)
            parts = _split_header(parts) if crosses_sites else parts
        else:
            # A message must not contain a slot twice.
            size = min(chunk_bytes, MIN_CHUNK_BYTES)
            records = [delta for layer in split_by_slot(request.records) for delta in encode_records(layer, size)]
            parts = iter(records or [peer_pb2.Delta()])
        return (
            peer_pb2.PushRequest(
                delta=delta,
                transfer=transfer,
                chunk=number,
                digest_hash=request.digest_hash,
                whole=whole,
                joining=joining,
                has_unverified_members=has_unverified,
                has_given_up=has_given_up,
            ).SerializeToString()
            for number, delta in enumerate(parts)
        )

    def read_comparison(self, raw: bytes) -> tuple[Origin, str, PullReply]:
        """Decode the response to a digest comparison. Returns the sender's origin and address, and the reply."""
        response = peer_pb2.PullResponse.FromString(raw)
        origin, address = self.check_sender(response.sender)
        if response.digest.origins and self.engine.store.coverage.is_empty:
            response.digest.ClearField("others_hash")  # an empty node lacks everything, and needs no full list
        digest = self.read_digest(response)
        reply = PullReply(
            response.agreed, digest, None, response.forgotten, response.purged_up_to, response.joining, response.waiting
        )
        reply.has_unverified, reply.has_given_up = response.has_unverified_members, response.has_given_up
        reply.members = response.member_ids
        site_members = sorted(response.site_members.items())[:MAX_SITE_MEMBERS]
        reply.site_members = [Peer(address, name) for name, address in site_members if is_name(name) and ":" in address]
        reply.voters = decode_voters(response.voters)
        if response.HasField("site_voters"):
            reply.site_voters = decode_site_voters(response.site_voters, self.engine.store.unix_time)
        reply.baseline = decode_voters([response.baseline])[0] if response.HasField("baseline") else None
        reply.unix_time = response.unix_microseconds / 1e6
        return origin, address, reply

    def read_digest(
        self, message: peer_pb2.PushResponse | peer_pb2.PullResponse | peer_pb2.PullRequest
    ) -> Digest | None:
        """Decode the digest in a message, if it has one."""
        if not message.HasField("digest"):
            return None
        return digests.decode_digest(message.digest, ours=self.engine.store.coverage)

    # Incoming calls

    def check_caller(self, sender: peer_pb2.Sender) -> tuple[Origin, str]:
        """Like `check_sender`, but also check the recipient, and report an incompatible version to the engine.

        Raises:
            RemoteError: the caller is rejected.
        """
        try:
            caller = self.check_sender(sender)
        except RemoteError as error:
            if error.reason is Reason.INCOMPATIBLE_PROTOCOL:
                self.engine.on_rejection(repr(sender.address[:100]), str(error))
            raise
        self.addressing.check_recipient(wire.decode_recipient(sender))
        return caller

    def handle_push(self, request: peer_pb2.PushRequest, now: float) -> peer_pb2.PushResponse:
        """Handle a Push request.

        Raises:
            ProtocolError: the request is rejected, and none of it was merged.
        """
        check_size(request.ByteSize())
        origin, address = self.check_caller(request.sender)
        chunk = digests.decode_delta(request.delta)
        digest_hash = request.digest_hash if request.HasField("digest_hash") else None
        engine = self.engine
        if request.transfer:
            reply = engine.on_push_chunk(
                origin,
                address,
                chunk,
                now,
                transfer=request.transfer,
                number=request.chunk,
                digest_hash=digest_hash,
                joins=request.joining,
                has_unverified=request.has_unverified_members,
                has_given_up=request.has_given_up,
            )
        elif chunk.header is not None or chunk.snapshot is not None or chunk.superseded:
            raise RemoteError("transfer must be set if delta is a chunk of a complete delta", field="transfer")
        elif request.HasField("vote"):
            vote_request = decode_vote_request(request.vote, engine.store.unix_time)
            reply = engine.on_vote_request(origin, address, chunk.records, vote_request, now)
        else:
            reply = engine.on_push(origin, address, chunk.records, digest_hash, now)
        engine.stats.pushes_received += 1
        return peer_pb2.PushResponse(
            sender=self.sender,
            fresh=reply.fresh,
            agreed=reply.agreed,
            digest=None if reply.digest is None else digests.encode_digest(reply.digest, whole=request.whole),
            forgotten=reply.forgotten,
            purged_up_to=reply.purged_up_to,
            joining=reply.joins,
            vote=None if reply.vote is None else encode_vote(reply.vote),
        )

    def handle_probe(self, request: peer_pb2.ProbeRequest, now: float) -> ProbeExchange | peer_pb2.ProbeResponse:
        """Handle a Probe request. Returns the response, or for an indirect probe the exchange to run first.

        Pass the finished exchange to `relayed_probe_response`.

        Raises:
            ProtocolError: the request is rejected.
        """
        origin, address = self.check_caller(request.sender)
        probe = wire.decode_probe(request)
        result = self.engine.on_probe(origin, address, probe, now)
        if isinstance(result, ProbeReply):
            response = self.probe_response(reached=result.reached)
            response.voters.extend(encode_voters(result.voters))
            if result.reached:
                response.in_sync_seconds = self.engine.view.lifecycle.seniority(self.engine.store.now)
            response.cluster_uptime_seconds = max(now - self.engine.view.uptime.cluster_up_since, 0)
            return response
        return ProbeExchange(self, result, ProbeRequest(probe.target), relayed=True)

    def relayed_probe_response(self, exchange: ProbeExchange, now: float) -> peer_pb2.ProbeResponse:
        """Build the response to an indirect probe. The target also counts as reached if its heartbeats arrive here."""
        target = cast("ProbeRequest", exchange.call.request).target
        return self.probe_response(
            reached=exchange.reached or self.engine.view.failure_detection.has_recent_heartbeat(target, now)
        )

    def probe_response(self, *, reached: bool) -> peer_pb2.ProbeResponse:
        """Build the response to a probe."""
        return peer_pb2.ProbeResponse(sender=self.sender, reached=reached)

    def handle_pull(self, request: peer_pb2.PullRequest, now: float) -> Generator[peer_pb2.PullResponse]:
        """Handle a Pull request: a comparison or a fetch. The engine is called now, and responses are encoded lazily.

        Close the generator if it is not exhausted. Until then it occupies one of the node's sync slots.

        Raises:
            ProtocolError: the request is rejected.
        """
        check_size(request.ByteSize())
        sender: Origin | None = None
        address = ""
        if request.sender.node_id:
            sender, address = self.check_caller(request.sender)
        else:
            wire.check_cluster(request.sender, self.cluster, self.supported_versions)
        digest = self.read_digest(request)
        digest_hash = request.digest_hash if request.HasField("digest_hash") else None
        engine = self.engine
        if digest is not None and self.serving.used >= self.serving.capacity:
            raise self._sync_limit_error()
        pull = PullRequest(digest_hash, digest, request.repair, request.wants_voters)
        pull.joining_zone = request.joining_zone if request.HasField("joining_zone") else None
        reply = engine.on_pull(sender, address, pull, now)
        reply.unix_time = now + engine.store.wall_offset
        engine.stats.pulls_received += 1
        about = [common.decode_origin(origin, f"about[{index}]") for index, origin in enumerate(request.about)]
        return self._pull_responses(request, reply, about)

    def _pull_responses(
        self, request: peer_pb2.PullRequest, reply: PullReply, about: Sequence[Origin]
    ) -> Generator[peer_pb2.PullResponse]:
        if reply.delta is None:
            digest = None
            if reply.digest is not None:
                digest = digests.encode_digest(reply.digest, also=about, whole=request.whole)
            yield peer_pb2.PullResponse(
                sender=self.sender,
                agreed=reply.agreed,
                digest=digest,
                forgotten=reply.forgotten,
                purged_up_to=reply.purged_up_to,
                joining=reply.joins,
                waiting=reply.waits,
                has_unverified_members=reply.has_unverified,
                has_given_up=reply.has_given_up,
                unix_microseconds=max(round(reply.unix_time * 1e6), 0),
                member_ids=reply.members,
                site_members={str(peer.node_id): peer.address for peer in reply.site_members},
                voters=encode_voters(reply.voters),
                site_voters=encode_site_voters(reply.site_voters) if reply.site_voters.clock else None,
                baseline=None if reply.baseline is None else encode_voter_set(reply.baseline),
            )
            return
        name = request.sender.node_id
        if not self.serving.try_acquire(name):
            raise self._sync_limit_error()
        try:
            sender: peer_pb2.Sender | None = self.sender
            max_bytes = self.engine.settings.limits.chunk_bytes
            for delta in encode_transfer(reply.delta, self._clock, max_bytes, STREAM_WINDOW_BYTES):
                yield peer_pb2.PullResponse(sender=sender, delta=delta)
                sender = None
        finally:
            self.serving.release(name)

    def _sync_limit_error(self) -> LimitError:
        return LimitError(f"{self.serving.used} syncs are being served; try again later", reason=Reason.SYNC_LIMIT)


def _split_header(chunks: Iterator[peer_pb2.Delta]) -> Iterator[peer_pb2.Delta]:
    """Give the header a chunk of its own, unless the first chunk is small."""
    first = next(chunks)
    if first.ByteSize() > MAX_UNCHECKED_PUSH_BYTES:
        yield peer_pb2.Delta(header=first.header)
        first.ClearField("header")
    yield first
    yield from chunks


def needs_commit(response: object) -> bool:
    """Whether a response may be sent only once all that the store holds is on the disk."""
    return isinstance(response, peer_pb2.PushResponse) and response.HasField("vote")


def check_size(size: int) -> None:
    """Reject an oversized message."""
    if size > digests.MAX_MESSAGE_BYTES:
        raise LimitError(
            f"the message has {size} bytes; at most {digests.MAX_MESSAGE_BYTES} are allowed: send smaller chunks",
            reason=Reason.MESSAGE_LIMIT,
        )
