"""The ring: who owns a key, how little moves, and that other languages find the same owners."""

import asyncio
import json
from collections import Counter
from collections.abc import Iterable
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.json_format import ParseDict
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc import AsyncClient, Client, Node
from gossip_grpc.client import Member, MemberEvent, MemberEventKind, MemberStatus, SyncState, SyncStatus
from gossip_grpc.gen.gossip.v1 import cluster_pb2
from gossip_grpc.ring import Ring
from tests.support.nodes import config

VECTORS = Path(__file__).parent.parent / "examples/clients/go/testdata/ring.json"
KEYS = [f"user:{number}" for number in range(300)]
ALIVE, DEAD, LEFT = MemberStatus.ALIVE, MemberStatus.DEAD, MemberStatus.LEFT


def member(node_id: str, zone: str = "", status: MemberStatus = ALIVE, age: float = 0.0, **tags: str) -> Member:
    return Member(node_id, 1, 1, "", "", zone, tags, "", status, True, None, age, "")


def names(members: Iterable[Member]) -> list[str]:
    return [one.node_id for one in members]


def owners(ring: Ring, copies: int = 3) -> dict[str, list[str]]:
    return {key: names(ring.owners(key, copies)) for key in KEYS}


CLUSTERS = st.dictionaries(st.integers(0, 30).map("n{}".format), st.sampled_from("abcd"), min_size=1, max_size=12)


@given(CLUSTERS, st.sampled_from("abcd"), st.integers(1, 5), st.text())
def test_a_new_member_takes_at_most_one_replica_of_a_key(
    zones: dict[str, str], zone: str, copies: int, key: str
) -> None:
    members = [member(*one) for one in zones.items()]
    before = names(Ring(members).owners(key, copies))
    after = names(Ring([*members, member("new", zone)]).owners(key, copies))
    assert set(after) - set(before) <= {"new"}
    assert len(after) == min(copies, len(members) + 1)
    assert len(set(before) - set(after)) <= 1


@given(CLUSTERS, st.integers(1, 5), st.text())
def test_copies_are_spread_evenly_over_zones(zones: dict[str, str], copies: int, key: str) -> None:
    held = Counter(one.zone for one in Ring([member(*one) for one in zones.items()]).owners(key, copies))
    sizes = Counter(zones.values())
    most = max(held.values())
    assert all(held[zone] >= min(size, most - 1) for zone, size in sizes.items())


def test_every_member_owns_about_the_same_share() -> None:
    shares = Ring(map(member, "abcdefghij")).shares(3)
    assert sum(shares.values()) == pytest.approx(3)
    assert all(share == pytest.approx(0.3, abs=0.02) for share in shares.values())


@pytest.mark.parametrize("status", [DEAD, LEFT])
def test_a_departed_member_keeps_its_share_during_the_grace_period(status: MemberStatus) -> None:
    now = 100.0
    living = [member(name) for name in "abcd"]
    ring = Ring([*living, member("e", status=status, age=20)], grace=30, clock=lambda: now)
    with_it, without_it = owners(Ring([*living, member("e")])), owners(Ring(living))
    now = 109.9
    assert owners(ring) == with_it
    now = 110.0
    assert owners(ring) == without_it


def test_a_member_without_the_tags_owns_nothing() -> None:
    ring = Ring([member("a", role="db"), member("b", role="web"), member("c")], tags={"role": "db"})
    assert names(ring.owners("key")) == names(ring.members) == ["a"]
    assert Ring().owners("key") == []


def event(kind: MemberEventKind, about: Member | None = None) -> MemberEvent:
    return MemberEvent(kind, about, "", "")


def test_a_ring_follows_a_watch() -> None:
    ring = Ring()

    def told(*events: MemberEvent) -> list[str]:
        for one in events:
            ring.apply(one)
        return sorted(names(ring.members))

    snapshot = [event(MemberEventKind.SNAPSHOT, member(name)) for name in "abc"]
    assert told(*snapshot) == []
    assert told(event(MemberEventKind.CURRENT)) == ["a", "b", "c"]
    assert told(event(MemberEventKind.ALIVE, member("d"))) == ["a", "b", "c", "d"]
    assert told(event(MemberEventKind.LEFT, member("a", status=LEFT, age=30))) == ["b", "c", "d"]
    assert told(event(MemberEventKind.FORGOTTEN, member("b", status=DEAD))) == ["c", "d"]
    # While a new snapshot arrives, the old members count.
    assert told(event(MemberEventKind.RESET), *snapshot[:2]) == ["c", "d"]
    assert told(event(MemberEventKind.CURRENT)) == ["a", "b"]
    assert told(event(MemberEventKind.CURRENT)) == ["a", "b"]


def test_events_applied_during_a_lookup_are_not_lost() -> None:
    news: list[MemberEvent | None] = [None, event(MemberEventKind.ALIVE, member("c"))]

    def clock() -> float:
        if ring is not None and news and (arrived := news.pop(0)) is not None:
            ring.apply(arrived)  # as another thread would
        return 100.0 if ring is not None else 0.0

    ring: Ring | None = None
    ring = Ring([member("a"), member("b", status=DEAD)], clock=clock)
    assert names(ring.members) == ["a"]
    assert names(ring.members) == ["a", "c"]


async def test_nodes_and_clients_of_both_kinds_lead_to_the_same_ring() -> None:
    def listed(address: str) -> list[Member]:
        with Client(address) as client:
            return client.members()

    async with Node(config(tags={"role": "db"})) as node, AsyncClient(node.client_address) as client:
        followed = Ring(tags={"role": "db"})
        async with aclosing(client.watch()) as events:
            async for one in events:
                followed.apply(one)
                if one.kind is MemberEventKind.CURRENT:
                    break
        for ring in (followed, Ring(await node.members()), Ring(await asyncio.to_thread(listed, node.client_address))):
            assert names(ring.owners("key")) == ["a"]


def vectors() -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads(VECTORS.read_text(encoding="utf-8"))
    return found


@pytest.mark.parametrize("cluster", vectors(), ids=lambda cluster: cluster["about"])
def test_owners_match_the_implementations_in_other_languages(cluster: dict[str, Any]) -> None:
    members = [ParseDict(one, cluster_pb2.Member()) for one in cluster["members"]]
    ring = Ring(
        [
            member(
                one.node_id,
                one.zone,
                MemberStatus(cluster_pb2.MemberStatus.Name(one.status).removeprefix("MEMBER_STATUS_").lower()),
                one.status_age.ToTimedelta().total_seconds(),
            )
            for one in members
        ],
        grace=cluster["grace_seconds"],
        clock=lambda: 0.0,
    )
    found = {key: names(ring.owners(key, cluster["copies"])) for key in cluster["owners"]}
    assert found == cluster["owners"]


def test_the_snapshot_of_a_node_that_has_not_synced_takes_no_keys_from_members_that_it_does_not_know() -> None:
    now = [0.0]
    ring = Ring(map(member, "abc"), grace=10, clock=lambda: now[0])
    gave_up = SyncState(SyncStatus.GAVE_UP, False, False, True, 0.0, 1, 1, "has not synced")
    ring.apply(MemberEvent(MemberEventKind.RESET, None, "", ""))
    ring.apply(MemberEvent(MemberEventKind.SNAPSHOT, member("a"), "", ""))
    ring.apply(MemberEvent(MemberEventKind.CURRENT, None, "", "t1", sync=gave_up))
    now[0] = 100
    assert [one.node_id for one in ring.members] == ["a", "b", "c"]
    ring.apply(MemberEvent(MemberEventKind.ALIVE, member("b"), "", "t2"))
    now[0] = 111
    assert [one.node_id for one in ring.members] == ["a", "b"]
