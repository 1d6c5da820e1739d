"""The rules for opening and closing links, tested on two nodes without a network."""

import random
from collections.abc import Callable

import pytest

from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.members.membership import Peer
from gossip_grpc.core.messages import Heartbeat, LinkEnd
from gossip_grpc.core.model.records import Member, Origin
from gossip_grpc.errors import RemoteError
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.peers.links import REDIAL_INTERVAL, Close, Dial, Link, WriteFrames
from gossip_grpc.node.peers.protocol import PeerProtocol
from gossip_grpc.node.wire import links as wire


class Side:
    """One node, whose links are connected by hand."""

    def __init__(self, name: str) -> None:
        engine = Engine(Origin(name, 1), Member(0, f"{name}:1"), EngineSettings(), random.Random(1), 0.0)
        self.name = name
        self.protocol = PeerProtocol(engine, cluster="c")
        self.links = self.protocol.links
        self.ends: list[LinkEnd] = []
        engine.on_link_down = self.lose  # type: ignore[method-assign]

    def lose(self, origin: Origin, end: LinkEnd, now: float) -> None:
        self.ends.append(end)

    def dialled(self) -> list[Link]:
        """Return the links that the node dials now."""
        return [effect.link for effect in self.links.take_effects() if isinstance(effect, Dial)]

    def wants(self, *others: Side, now: float = 0.0) -> list[Link]:
        self.links.set_neighbours([Peer(f"{other.name}:1", other.name) for other in others], now)
        return self.dialled()

    def hears(self, link: Link, other: Side) -> None:
        """Deliver the other side's hello on a link."""
        frames = peer_pb2.LinkRequest.FromString(wire.encode_hello(other.protocol.sender)).frames
        self.links.on_frames(link, wire.decode_frames(frames), 0.0)


def connect(link: Link, here: Side, there: Side) -> Link:
    """Connect a dialled link to the other side, and return that side's end."""
    other = Link()
    there.links.on_accept(other)
    there.hears(other, here)
    here.hears(link, there)
    return other


@pytest.fixture
def a() -> Side:
    return Side("a")


@pytest.fixture
def b() -> Side:
    return Side("b")


def test_a_neighbour_with_an_inbound_link_is_not_dialled(a: Side, b: Side) -> None:
    (link,) = a.wants(b)
    connect(link, a, b)
    assert b.wants(a) == []
    assert a.wants(b, now=99.0) == []


def test_when_both_sides_dial_the_lesser_node_id_keeps_its_link(a: Side, b: Side) -> None:
    (ours,), (theirs,) = a.wants(b), b.wants(a)
    others = connect(ours, a, b), connect(theirs, b, a)
    assert (theirs.is_closing, ours.is_closing) == (True, False)
    assert [link.is_closing for link in others] == [False, False]


def test_the_older_of_two_links_opened_by_one_side_is_closed(a: Side, b: Side) -> None:
    (link,) = a.wants(b)
    older = connect(link, a, b)
    newer = connect(Link(link.peer), a, b)
    assert (older.is_closing, newer.is_closing) == (True, False)


def test_a_neighbour_is_redialled_after_a_delay_or_immediately_if_the_link_was_old(a: Side, b: Side) -> None:
    (link,) = a.wants(b)
    a.links.on_close(link, 0.1, "UNAVAILABLE: nobody")
    assert (a.dialled(), a.links.deadline) == ([], REDIAL_INTERVAL)
    a.links.dial_due(REDIAL_INTERVAL)
    (link,) = a.dialled()
    connect(link, a, b)
    a.links.on_close(link, 99.0)
    assert len(a.dialled()) == 1
    assert a.ends == [LinkEnd.ENDED]


def test_a_former_neighbour_gets_a_bye_and_nothing_after_it(a: Side, b: Side) -> None:
    (link,) = a.wants(b)
    other = connect(link, a, b)
    a.links.set_neighbours([], 1.0)
    a.links.send("b", Heartbeat(1, 1, 1))
    bye, close = a.links.take_effects()
    assert isinstance(bye, WriteFrames)
    assert isinstance(close, Close)
    b.links.on_frames(other, wire.decode_frames(peer_pb2.LinkRequest.FromString(bye.frames[0]).frames), 1.0)
    assert other.is_closed
    for side, end in ((a, link), (b, other)):
        side.links.on_close(end, 1.0)
        assert (side.ends, side.dialled()) == ([LinkEnd.BYE], [])


@pytest.mark.parametrize("says", [lambda a, c, link: a.hears(link, c), lambda a, _, link: beats(a, link)])
def test_a_link_to_the_wrong_node_or_without_a_hello_is_rejected(
    a: Side, says: Callable[[Side, Side, Link], None]
) -> None:
    (link,) = a.wants(Side("b"))
    with pytest.raises(RemoteError, match=r"expected b at .*, but found c|must be hello"):
        says(a, Side("c"), link)
    assert not a.links.open


def beats(side: Side, link: Link) -> None:
    side.links.on_frames(link, [Heartbeat(1, 1, 1)], 0.0)
