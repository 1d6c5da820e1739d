"""The member API: filters, each member's status, and the explanation of that status."""

import random
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from unittest.mock import ANY

import pytest

from gossip_grpc.client import (
    GossipError,
    InvalidArgumentError,
    Member,
    MemberNotFoundError,
    MemberStatus,
    UnavailableError,
)
from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.members.phi_accrual import DetectorSettings
from gossip_grpc.core.messages import Heartbeat
from gossip_grpc.core.model.records import Accusation, Kind, Origin, Record
from gossip_grpc.core.model.records import Member as Content
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import cluster_pb2
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.node.wire import members
from gossip_grpc.node.wire.common import encode_duration, encode_timestamp
from tests.support.nodes import config, servicers
from tests.support.samples import A, B, C, D, member

NOW = 10.0


def learn(engine: Engine, *records: Record, now: float) -> None:
    """Merge other nodes' records into an engine, as if they were broadcast."""
    engine.on_push(Origin("messenger", 1), "messenger:1", list(records), None, now)


def accusation(target: str, accuser: Origin, sequence: int = 2, *, at: float = 0.0, phi: float = 9.0) -> Record:
    content = Accusation(generation=1, incarnation=1, at=at, phi=phi)
    return Record(Kind.ACCUSATION, (target, accuser.node_id), accuser, sequence, sequence, content)


def engine_of(*records: Record) -> Engine:
    """An engine of node a that has heard of these members at second 0."""
    engine = Engine(
        A,
        Content(0, "a:1"),
        EngineSettings(detector=DetectorSettings(heartbeat_interval=0.5, acceptable_pause=1.0)),
        random.Random(1),
        0.0,
    )
    learn(engine, *records, now=0.0)
    return engine


def shown(engine: Engine, name: str, now: float = NOW) -> cluster_pb2.Member:
    return members.encode_member(engine, engine.store.members()[name], now)


def test_a_member_has_its_status_with_age_and_cause() -> None:
    engine = engine_of(member(B), member(C), member(D, left=True))
    learn(engine, accusation("b", C), now=4.0)
    assert (shown(engine, "b").status, shown(engine, "b").status_age) == (2, encode_duration(6))
    assert shown(engine, "b").cause == "accused by c"
    assert (shown(engine, "d").status, shown(engine, "d").cause) == (4, "stopped gracefully, and may return")
    assert (shown(engine, "c").status, shown(engine, "c").status_age) == (1, encode_duration(10))
    assert shown(engine, "a").cause == "the connected node"


def test_the_cause_names_all_current_accusers() -> None:
    engine = engine_of(*(member(Origin(name, 1)) for name in "bcdefgh"))
    learn(engine, accusation("b", C), now=4.0)
    assert shown(engine, "b").cause == "accused by c"
    learn(engine, accusation("b", D), now=5.0)
    assert shown(engine, "b").cause == "accused by c, d"
    learn(engine, member(B, 2, incarnation=2), now=6.0)
    assert (shown(engine, "b").status, shown(engine, "b").cause) == (1, "refuted the accusations")


def test_phi_is_shown_only_for_monitored_members() -> None:
    everybody = [Origin(f"n{number}", 1) for number in range(20)]
    engine = engine_of(*map(member, everybody))
    seen = {name for name in engine.store.members() if shown(engine, name).HasField("phi")}
    assert seen == set(engine.failure_detection.detector.peers)
    assert 0 < len(seen) < 20
    watched = min(seen)
    assert shown(engine, watched, 1.0).phi < shown(engine, watched, 10.0).phi


def test_a_monitor_explains_its_heartbeat_statistics_and_the_accusations() -> None:
    engine = engine_of(member(B, address="b:1", client_address="b:2"), member(C, client_address="c:2"))
    engine.store.wall_offset = 1000.0
    for second in range(4):
        engine.on_message(B, "b:1", Heartbeat(1, second, 0), float(second))
    learn(engine, accusation("b", C, at=1003.5), now=4.0)
    found = members.explain_member(engine, "b", 5.0)
    assert found.member == shown(engine, "b", 5.0)
    ours, theirs = found.monitors
    assert (ours.node_id, theirs.node_id, theirs.client_address) == ("a", "c", "c:2")
    assert not theirs.HasField("view")
    assert ours.view.phi == found.member.phi > 0
    assert 0.5e9 < ours.view.heartbeat_interval.ToNanoseconds() <= 1e9
    assert (ours.view.heartbeat_age, ours.view.heartbeats) == (encode_duration(2), 4)
    assert ours.view.phase == cluster_pb2.MONITOR_PHASE_LISTENING
    [said] = found.accusations
    assert (said.accuser, said.accuse_time, said.age, said.phi, said.incarnation) == (
        "c",
        encode_timestamp(1_003_500),
        encode_duration(1.5),
        9.0,
        1,
    )
    assert (found.accusers_needed, found.verdict) == (
        2,
        "2 unaccused members must accuse it, or any 2 for 0.75 s; 1 does now",
    )


def test_the_last_heartbeat_time_is_unset_before_the_first_heartbeat() -> None:
    [monitor, *_] = members.explain_member(engine_of(member(B), member(C)), "b", 1.0).monitors
    assert (monitor.node_id, monitor.view.heartbeats) == ("a", 0)
    assert not monitor.view.HasField("heartbeat_age")


def test_explain_says_what_would_make_a_member_dead() -> None:
    def verdict(engine: Engine, name: str = "b") -> str:
        return members.explain_member(engine, name, NOW).verdict

    assert verdict(engine_of(), "a") == "it has no monitor, because there is no other unaccused member"
    pair = engine_of(member(B))
    assert verdict(pair) == "a, its only monitor, must accuse it for 0.75 s; nobody does now"
    assert verdict(engine_of(member(B, left=True, is_final=True))).startswith("it left gracefully, and is removed 24 h")
    assert verdict(engine_of(member(B, left=True))).endswith("forgotten, or until 24 h after its stop")
    many = engine_of(*(member(Origin(name, 1)) for name in "bcdefghij"))
    assert verdict(many).startswith("2 unaccused members must accuse it, or any 2 for 0.75 s; ")
    learn(many, accusation("b", C), accusation("b", D), now=1.0)
    assert verdict(many).startswith("it is dead until it responds and refutes the accusations")
    found = members.explain_member(many, "b", NOW, [("b:1", "its certificate has expired"), ("c:1", "")])
    assert found.verdict.endswith("after the last accusation; calls to it fail: its certificate has expired")
    assert not found.monitors


# Through a node's API


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    """Node a, with member records for b and c in zone east and for d, which has left. Only a is running."""
    async with Node(config()) as node:
        learn(
            node.engine,
            member(B, zone="east", tags={"role": "db", "disk": "ssd"}),
            member(C, zone="east", tags={"role": "web"}),
            member(D, left=True),
            now=node.driver.now(),
        )
        yield node


def names(found: list[Member]) -> str:
    return "".join(one.node_id for one in found)


async def test_members_are_filtered_by_status_zone_and_tags(node: Node) -> None:
    assert names(await node.members()) == "abcd"
    assert names(await node.members(statuses=["left", "dead"])) == "d"
    assert names(await node.members(statuses=[MemberStatus.ALIVE, MemberStatus.LEFT])) == "abcd"
    assert names(await node.members(zone="east")) == "bc"
    assert names(await node.members(zone="")) == "ad"
    assert names(await node.members(tags={"role": "db"})) == "b"
    assert names(await node.members(tags={"role": "db", "disk": "hdd"})) == ""
    assert names(await node.members(zone="east", tags={"role": "web"}, statuses="alive")) == "c"


async def test_status_counts_members_that_have_not_left_for_good_and_those_that_are_alive(node: Node) -> None:
    recently = time.time()  # the next round would reap a member that died long ago
    learn(node.engine, accusation("b", A, at=recently), accusation("b", C, at=recently), now=node.driver.now())
    status = await node.status()
    dead = next(one for one in await node.members() if one.node_id == "b")
    assert (dead.status, dead.reachable) == ("dead", False)
    assert (status.members, status.members_alive, status.members_stopped) == (4, 2, 1)


async def test_a_page_token_is_valid_only_for_its_filter(node: Node) -> None:
    request = cluster_pb2.ClusterServiceListMembersRequest
    stub = servicers(node).cluster
    first = await stub.ListMembers(request(page_size=1, zone="east"), None)
    assert [one.node_id for one in first.members] == ["b"]
    second = await stub.ListMembers(request(zone="east", page_token=first.next_page_token), None)
    assert [one.node_id for one in second.members] == ["c"]
    assert not second.next_page_token
    for other in (
        request(),
        request(zone="west"),
        request(zone="east", tags={"role": "web"}),
        request(statuses=[cluster_pb2.MEMBER_STATUS_ALIVE]),
    ):
        other.page_token = first.next_page_token
        with pytest.raises(LocalError, match="page_token does not belong to this listing"):
            await stub.ListMembers(other, None)


async def test_explain_rejects_an_unknown_member(node: Node) -> None:
    assert (await node.explain("b")).member.node_id == "b"
    with pytest.raises(MemberNotFoundError, match="this node knows no member 'z'") as caught:
        await node.explain("z")
    assert caught.value.reason == "MEMBER_NOT_FOUND"


async def test_tags_are_replaced_while_the_node_runs(node: Node) -> None:
    last = (await node.members(zone=""))[0].incarnation + 2
    await node.set_tags({"role": "db", "disk": "ssd"})
    await node.set_tags({"role": "web"})
    before, _ = await node.members(zone="")
    assert (before.node_id, before.tags, before.incarnation) == ("a", {"role": "web"}, last)
    await node.set_tags({"role": "web"})
    assert (await node.members(tags={"role": "web"}, zone=""))[0] == replace(
        before, status_age_seconds=ANY, incarnation=last
    )
    for wrong in ({"": "x"}, {"a=b": "c"}, {"a": "\n"}, {"a": "x" * 9000}):
        with pytest.raises(InvalidArgumentError) as caught:
            await node.set_tags(wrong)
        assert list(caught.value.fields) == ["tags"]


async def test_only_dead_or_departed_members_can_be_forgotten(node: Node) -> None:
    await node.forget("d")
    assert names(await node.members()) == "abc"
    with pytest.raises(GossipError, match="b is ALIVE") as alive:
        await node.forget("b")
    assert alive.value.reason == "MEMBER_ALIVE"
    with pytest.raises(MemberNotFoundError):
        await node.forget("d")


async def test_ping_returns_the_round_trip_or_an_error_with_the_address(node: Node) -> None:
    assert 0 < (await node.ping("a")).milliseconds < 2000
    with pytest.raises(MemberNotFoundError):
        await node.ping("z")
    with pytest.raises(UnavailableError, match="b did not respond to a probe at b:1 within 2 s") as caught:
        await node.ping("b")
    assert caught.value.reason == "MEMBER_UNREACHABLE"


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        ({"statuses": ["alive", "gone"]}, "statuses[1]"),
        ({"statuses": [MemberStatus.UNKNOWN]}, "statuses[0]"),
        ({"zone": 5}, "zone"),
        ({"tags": ["role"]}, "tags"),
        ({"tags": {"role": 5}}, "tags['role']"),
    ],
)
async def test_an_invalid_filter_is_rejected_with_its_field(
    node: Node, arguments: dict[str, object], field: str
) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        await node.members(**arguments)  # type: ignore[arg-type]  # that it is refused is the point
    assert list(caught.value.fields) == [field]
