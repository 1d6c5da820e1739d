"""Carries links and host probes over the TCP model, with the send queue of node/peers/streams.py."""

from collections import deque
from dataclasses import dataclass, field
from functools import partial

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.messages import HOST_PROBE_ATTEMPTS, Heartbeat, HostProbe, Records
from gossip_grpc.core.model.records import UnreachableReason
from gossip_grpc.errors import RemoteError
from gossip_grpc.lab.sim.carrier import SimulatedTransport
from gossip_grpc.lab.sim.connections import MessageCache, message_kind
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.sites.tcp import SimulatedTcp, Socket
from gossip_grpc.lab.sim.stats import KINDS
from gossip_grpc.lab.sim.trace import describe_frame
from gossip_grpc.node.peers.links import Link, WriteFrames
from gossip_grpc.node.peers.streams import MAX_BATCH_BYTES


@dataclass(eq=False, slots=True)
class _LinkEnd:
    """One node's end of a link. `frames` is its send queue, with the kind of each frame."""

    link: Link
    socket: Socket
    other: _LinkEnd | None = None
    frames: deque[tuple[bytes, int]] = field(default_factory=deque)
    queued_bytes: int = 0


@dataclass
class SiteLinks(SimulatedTransport):
    """The links of all hosts."""

    tcp: SimulatedTcp
    _ends: dict[Link, _LinkEnd] = field(default_factory=dict)
    _cache: MessageCache = field(default_factory=MessageCache)

    def dial(self, host: SimulatedHost, link: Link) -> None:
        """Connect a host to `link.peer`."""
        assert link.peer is not None  # noqa: S101  # an outbound link always has a peer
        timeouts = host.timeouts.for_link(is_bridge=link.is_bridge)
        socket = self.tcp.connect(host, link.peer.address, timeouts, lambda _: self._flush_queue(end))
        end = self._add_end(link, socket)
        self.tcp.expect(socket, self.events.now + socket.limits.hello_timeout, lambda: link.origin, error="")

    def write(self, host: SimulatedHost, write: WriteFrames) -> None:
        """Queue frames on a link. Heartbeats go to the front, and other frames are dropped if the queue is full."""
        end, message = self._ends.get(write.link), write.message
        if end is None:
            return
        if not end.frames:
            self.events.at(self.events.now, self._flush_queue, end)  # after the other effects of this input
        if isinstance(message, Records):
            self.stats.copies += len(message.records)
        is_heartbeat = isinstance(message, Heartbeat)
        for raw in write.frames:
            if end.queued_bytes + len(raw) > end.socket.limits.queue and not is_heartbeat:
                self.stats.lost += 1
                if self.trace is not None:
                    self.trace.add_event(self.events.now, "dropped", host.name, what=describe_frame(raw))
                return
            end.queued_bytes += len(raw)
            (end.frames.appendleft if is_heartbeat else end.frames.append)((raw, message_kind(message)))

    def probe_host(self, host: SimulatedHost, engine: Engine, probe: HostProbe, attempt: int = 0) -> None:
        """Make one attempt of a host probe. A response counts only if it arrives before the probe's timeout."""
        now, interval = self.events.now, probe.timeout / HOST_PROBE_ATTEMPTS
        target = self.tcp.find_host(host, probe.peer.address)
        if attempt == HOST_PROBE_ATTEMPTS:
            self.deliver_at(now, host, self._on_host_result, host, engine, probe, UnreachableReason.NO_ANSWER)
        elif (
            target
            and (seconds := self.tcp.exchange_syn(host, target)) is not None
            and attempt * interval + seconds < probe.timeout
        ):
            failure = None if target.up else UnreachableReason.REFUSED
            self.deliver_at(now + seconds, host, self._on_host_result, host, engine, probe, failure)
        else:
            self.events.at(now + interval, self.probe_host, host, engine, probe, attempt + 1)

    def on_host_stop(self, host: SimulatedHost) -> None:
        """Close the connections of a host whose process has exited."""
        for end in [end for end in self._ends.values() if end.socket.host is host]:
            self._flush_queue(end)
            del self._ends[end.link]
        self.tcp.on_host_stop(host)

    def blackhole_host(self, host: SimulatedHost) -> None:
        """Blackhole all connections of a host, without notifying either side."""
        self.tcp.forget_connections(lambda here, _: here == host.name)

    def _add_end(self, link: Link, socket: Socket) -> _LinkEnd:
        end = self._ends[link] = _LinkEnd(link, socket)
        socket.on_close = partial(self._on_closed, end)
        socket.on_writable = partial(self._flush_queue, end)
        return end

    def _flush_queue(self, end: _LinkEnd) -> None:
        """Send the queued frames in batches, as far as flow control allows."""
        socket = end.socket
        while end.frames and socket.is_writable:
            batch = [end.frames.popleft()]
            size = len(batch[0][0])
            while end.frames and size + len(end.frames[0][0]) <= MAX_BATCH_BYTES:
                batch.append(end.frames.popleft())
                size += len(batch[-1][0])
            end.queued_bytes -= size
            for raw, kind in batch:
                self.stats.count_message(socket.host, kind, len(raw))
            self.tcp.send(socket, size, KINDS[batch[-1][1]], partial(self._on_batch, end, batch))
        # The accepting end finishes its call with the bye. Only on a dead connection does the other end not follow.
        if end.link.is_closing and end.link.peer is None and socket.is_forgotten and not end.frames:
            self.tcp.expect(socket, self.events.now, lambda: False, error="")

    def _on_batch(self, sender: _LinkEnd, batch: list[tuple[bytes, int]]) -> None:
        host, now = sender.socket.other.host, self.events.now
        if sender.other is None:
            sender.other = self._add_end(Link(), sender.socket.other)
            sender.other.other = sender
            host.protocol.links.on_accept(sender.other.link)
            self.pump(host)
        end, is_rejected = sender.other, False
        for raw, kind in batch:
            host.protocol.engine.stats.bytes_received += len(raw)
            if self.trace is not None:
                words = f"{KINDS[kind]}: {describe_frame(raw)}"
                self.trace.add_message(now, "frame", sender.socket.host.name, host.name, words, raw, now)
        try:
            frames = [frame for raw, _ in batch for frame in self._cache.decode_frames(raw)]
            host.protocol.links.on_frames(end.link, frames, host.monotonic_time(now))
        except RemoteError:
            is_rejected = True
        self.pump(host)
        if end.link.is_closed or is_rejected:
            self.tcp.fail(end.socket, "")

    def _on_closed(self, end: _LinkEnd, error: str) -> None:
        host = end.socket.host
        del self._ends[end.link]
        if self.trace is not None:
            peer = end.link.origin or end.link.peer
            self.trace.add_event(self.events.now, "closed", host.name, (peer and peer.node_id) or "", error)
        host.protocol.links.on_close(end.link, host.monotonic_time(self.events.now), error)
        self.pump(host)
