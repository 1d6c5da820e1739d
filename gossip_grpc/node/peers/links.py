"""Manages a node's links: which neighbours to dial, which of two duplicate links to keep, and when to close. No IO.

A link is a long-lived bidirectional stream to a neighbour. Both sides send one-way messages on it. Each side's first
frame is a hello, which identifies the sender. A graceful close ends with a bye frame.

* The engine chooses the neighbours. A node dials each of them, unless that neighbour has already dialled it.
* If both sides dial concurrently, the node with the greater ID closes the link that it opened.
* If one side has opened two links, the older one is dead and is closed. So is a silent link that is redialled,
  whichever side has opened it.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from math import inf

from gossip_grpc.common.queries import RemoteClock
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import Peer
from gossip_grpc.core.messages import LinkEnd, Message
from gossip_grpc.core.model.records import Origin
from gossip_grpc.errors import ProtocolError, RemoteError
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.peers.failures import classify_connection_error
from gossip_grpc.node.wire import links as wire

REDIAL_INTERVAL = 0.5
"""The least seconds between two attempts to dial a neighbour."""

REDIAL_LAG_FACTOR, MAX_REDIAL_BACKOFF = 4.0, 2.0
"""A node that is behind adds four times its lag to that interval, up to two seconds."""


class Link:
    """The state of one link.

    Attributes:
        peer: the neighbour that this node dialled; None for an inbound link.
        dialled_at: when this node dialled.
        is_bridge: whether this node has dialled a member of another site.
        origin: the identity of the remote node; None until its hello arrives.
        address: the remote node's advertised address.
        clock: the remote node's clock, for the deadlines of queries; None until it has sent a reading.
        is_closing: whether nothing more may be sent.
        is_closed: whether the remote side has gone.
        replaces: the links that were open when this node dialled, until the hello arrives.
        end: how the link ends, as far as known: gracefully if either side has sent bye.
    """

    __slots__ = (
        "address",
        "clock",
        "dialled_at",
        "end",
        "is_bridge",
        "is_closed",
        "is_closing",
        "origin",
        "peer",
        "replaces",
    )

    def __init__(self, peer: Peer | None = None, dialled_at: float = 0.0, *, is_bridge: bool = False) -> None:
        self.peer = peer
        self.is_bridge = is_bridge
        self.dialled_at = dialled_at
        self.origin: Origin | None = None
        self.address = ""
        self.clock: RemoteClock | None = None
        self.is_closing = self.is_closed = False
        self.replaces: tuple[Link, ...] = ()
        self.end = LinkEnd.ENDED


@dataclass(frozen=True, slots=True)
class Dial:
    """Connect to `link.peer`, and carry the frames written to the link."""

    link: Link


@dataclass(frozen=True, slots=True)
class WriteFrames:
    """Send frames on a link; `message` is None for hello and bye. They may be dropped if the send queue is full."""

    link: Link
    message: Message | None
    frames: list[bytes]


@dataclass(frozen=True, slots=True)
class Close:
    """Close a link after sending its queued frames."""

    link: Link


@dataclass(frozen=True, slots=True)
class DiscardChannels:
    """Let the next calls to an address open new connections.

    Both ends of a new bridge do this, because the fault that broke the old one may have silently broken those too.
    """

    address: str


@dataclass(frozen=True, slots=True)
class MessageRejected:
    """An invalid or unacceptable message was dropped. The link stays open."""

    link: Link
    error: ProtocolError


LinkEffect = Dial | WriteFrames | Close | DiscardChannels | MessageRejected


class Links:
    """The links of one node.

    Args:
        engine: the node's engine, which receives incoming messages and link events.
        encode_hello: builds the first frame.
        check_caller: validates the sender of a hello, and raises if it is rejected.
        encode: encodes a message as frames.

    Attributes:
        deadline: when to call `dial_due` again.
        open: the links that have received a hello, by node ID, newest last. A node has two only until one is closed.
    """

    def __init__(
        self,
        engine: Engine,
        encode_hello: Callable[[Link], bytes],
        check_caller: Callable[[peer_pb2.Sender], tuple[Origin, str]],
        encode: Callable[[Message], list[bytes]],
    ) -> None:
        self._effects: list[LinkEffect] = []
        self.deadline = inf
        self.open: dict[str, list[Link]] = {}
        self._engine = engine
        self._encode_hello = encode_hello
        self._check_caller = check_caller
        self._encode = encode
        self._encoded: tuple[Message | None, list[bytes]] = None, []
        self._wanted: dict[str, Peer] = {}
        self._dialled: dict[str, Link] = {}  # the latest outbound link to each neighbour

    def take_effects(self) -> list[LinkEffect]:
        """Take the effects to execute."""
        effects, self._effects = self._effects, []
        return effects

    # Local requests

    def set_neighbours(self, neighbours: Iterable[Peer], now: float) -> None:
        """Keep a link to each of these peers, and close this node's outbound links to all others."""
        self._wanted = {peer.node_id: peer for peer in neighbours if peer.node_id is not None}
        for node_id in [node_id for node_id in self._dialled if node_id not in self._wanted]:
            for link in (self._dialled.pop(node_id), *self.open.get(node_id, ())):
                if link.peer is not None:  # there are two during a redial
                    self._close_link(link)
        self.dial_due(now)

    def redial(self, node_id: str, now: float) -> None:
        """Open another link to a neighbour, unless one is being opened. It replaces the old one when it is ready."""
        last = self._dialled.get(node_id)
        if node_id in self._wanted and (last is None or last.is_closed or last.origin is not None):
            self._dial(node_id, now)

    def send(self, node_id: str, message: Message) -> None:
        """Send a message to a neighbour. It is dropped if there is no open link."""
        link = next((link for link in reversed(self.open.get(node_id, ())) if not link.is_closing), None)
        if link is not None:
            last, frames = self._encoded  # a message usually goes to several neighbours in a row
            if last is not message:
                frames = self._encode(message)
                self._encoded = message, frames
            self._effects.append(WriteFrames(link, message, frames))

    def resend_hello(self) -> None:
        """Send a new hello on all links, because this node's generation or address has changed."""
        for link in self._open_links():
            self._write_frame(link, self._encode_hello(link))

    def reconnect_all(self) -> None:
        """Close all links, including those that are still opening, so that they are dialled again."""
        for link in (*self._open_links(), *self._dialled.values()):
            self._close_link(link)

    def close(self, now: float) -> None:
        """Close all links gracefully, and stop dialling."""
        self.set_neighbours((), now)
        self.reconnect_all()

    def dial_due(self, now: float) -> None:
        """Dial each neighbour that has no link, unless the last attempt was too recent."""
        self.deadline = inf
        interval = REDIAL_INTERVAL + min(REDIAL_LAG_FACTOR * self._engine.view.loop_lag.seconds, MAX_REDIAL_BACKOFF)
        for node_id in self._wanted:
            last = self._dialled.get(node_id)
            if node_id in self.open or (last is not None and not last.is_closed):
                continue
            due = now if last is None else last.dialled_at + interval
            if due > now:
                self.deadline = min(self.deadline, due)
                continue
            self._dial(node_id, now)

    def _dial(self, node_id: str, now: float) -> None:
        is_bridge = self._engine.view.membership.is_remote(node_id)
        link = self._dialled[node_id] = Link(self._wanted[node_id], now, is_bridge=is_bridge)
        link.replaces = tuple(self.open.get(node_id, ()))
        self._effects.append(Dial(link))
        self._write_frame(link, self._encode_hello(link))
        self._discard_remote_channels(node_id)

    def _discard_remote_channels(self, node_id: str) -> None:
        if node_id in self._wanted and self._engine.view.membership.is_remote(node_id):
            self._effects.append(DiscardChannels(self._wanted[node_id].address))

    # Network events

    def on_accept(self, link: Link) -> None:
        """Greet a peer that has opened a link to this node."""
        self._write_frame(link, self._encode_hello(link))

    def on_frames(self, link: Link, frames: Iterable[wire.Frame | RemoteError], now: float) -> None:
        """Handle the frames received on a link.

        Raises:
            RemoteError: the peer is rejected, and the link must be closed.
        """
        for frame in frames:
            if isinstance(frame, wire.Hello):
                self._on_hello(link, *self._check_caller(frame.sender), now)
            elif link.origin is None:
                raise RemoteError("the first frame of a link must be hello", field="frames[0]")
            elif frame is LinkEnd.BYE:
                link.end = frame
                link.is_closing = link.is_closed = True
            else:
                try:
                    if isinstance(frame, RemoteError):
                        raise frame
                    self._engine.on_message(link.origin, link.address, frame, now)
                except ProtocolError as error:
                    self._engine.stats.refused += isinstance(error, RemoteError)
                    self._effects.append(MessageRejected(link, error))

    def on_close(self, link: Link, now: float, error: str = "") -> None:
        """Handle a link that has ended or could not be opened. `error` says why the dial failed."""
        link.is_closing = link.is_closed = True
        if link.origin is not None:
            node_id = link.origin.node_id
            self.open[node_id].remove(link)
            if not self.open[node_id]:
                del self.open[node_id]
                self._engine.on_link_down(link.origin, link.end, now)
        elif link.peer is not None and error:
            self._engine.on_dial_failure(link.peer, error, now, classify_connection_error(error))
        self.dial_due(now)

    def _on_hello(self, link: Link, origin: Origin, address: str, now: float) -> None:
        """Handle a peer's first or repeated hello, and close any duplicate link."""
        node_id = origin.node_id
        expected = link.origin.node_id if link.origin is not None else link.peer and link.peer.node_id
        if expected not in (node_id, None):
            raise RemoteError(f"expected {expected} at {address}, but found {node_id}", field="hello.sender.node_id")
        # Report this even if another link exists: that link may be dead, and messages sent on it lost.
        if (link.origin, link.address) != (origin, address):
            self._engine.on_link_up(origin, address, now)
        link.origin, link.address = origin, address
        links = self.open.setdefault(node_id, [])
        if link not in links:
            links.append(link)
            if link.peer is None:
                self._discard_remote_channels(node_id)
        keeps_own = self._engine.store.origin.node_id < node_id
        for other in links:
            if other is link:
                continue
            if (other.peer is None) == (link.peer is None) or other in link.replaces:
                self._close_link(other)
            elif not keeps_own:
                self._close_link(link if other.peer is None else other)
        link.replaces = ()

    # Helpers

    def _open_links(self) -> list[Link]:
        return [link for links in self.open.values() for link in links]

    def _write_frame(self, link: Link, frame: bytes) -> None:
        if not link.is_closing:
            self._effects.append(WriteFrames(link, None, [frame]))

    def _close_link(self, link: Link) -> None:
        """Send bye after the queued frames, and close the link."""
        if not link.is_closing:
            self._write_frame(link, wire.BYE)
            self._effects.append(Close(link))
            link.end = LinkEnd.BYE
            link.is_closing = True
