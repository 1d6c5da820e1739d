"""Voters on real nodes: the promise on the wire and on disk, and what `status` reports."""

import sqlite3
import time
from contextlib import closing

import pytest

from gossip_grpc import ConditionFailedError, GossipError, Node, testing
from gossip_grpc.core.model.promise import Group, Promise, SiteVoters, Standing, Vote, VoteRequest
from gossip_grpc.core.model.records import Kind, Lease, Origin, Record
from gossip_grpc.errors import ProtocolError, Reason
from gossip_grpc.node.storage.promises import add_promise, read_promise, write_held_records
from gossip_grpc.node.storage.schema import Head, create_tables, read_head
from gossip_grpc.node.wire.promises import decode_vote, decode_vote_request, encode_vote, encode_vote_request
from tests.support.nodes import agree, blocking_cluster, config, settle, until, wait_until
from tests.support.processes import DEADLINE

A, B = Origin("a", 1), Origin("b", 2)
CONTENTS = ["tëxt\0", b"\xff", None, Lease("brief", 5_000, lifetime=2_000), "", Lease(b"", 6_000, lifetime=1)]
GROUP = Group(15, tuple(Record(Kind.REGISTER, f"k{at}", B, at, 12, one) for at, one in enumerate(CONTENTS, 1)))
PROMISE = Promise(A, 10, 20, SiteVoters(5, (A, B), (A,)), GROUP)


def test_an_acknowledged_write_is_at_a_majority_and_a_minority_rejects_calls():
    with blocking_cluster(3) as (first, *others):
        store = first._node.engine.store  # noqa: SLF001  no call reports the site's voters
        wait_until(lambda: len(store.promise.voters.current) == 3 and not store.promise.voters.former)
        first.kv.create("login", "ann", timeout=DEADLINE)
        assert first.status().has_linearizable_conditions
        with testing.partition([first], others):
            with pytest.raises(GossipError) as caught:
                first.kv.create("other", "bob")
            assert (caught.value.reason, caught.value.may_have_taken_effect) == (Reason.NO_MAJORITY, False)
            assert any("rejects conditional writes" in text or "are down" in text for text in first.status().problems)
            first.kv.put("other", "plain writes keep working")
            with pytest.raises(ConditionFailedError):
                others[0].kv.create("login", "bob", timeout=DEADLINE)
        first.kv.create("third", "eve", timeout=DEADLINE)


async def test_a_cluster_without_a_list_rejects_only_conditional_writes_and_stays_healthy():
    async with Node(config("a")) as first:
        await first.kv.create("alone", "1")
        async with Node(config("b", first)) as second:
            await settle(first, second)
            for node in first, second:
                with pytest.raises(GossipError, match="--initial-voters a,b") as caught:
                    await node.kv.create("login", "ann")
                assert (caught.value.reason, caught.value.may_have_taken_effect) == (Reason.NO_VOTERS, False)
                await node.kv.put("plain", "1")
                status = await node.status()
                assert (status.has_linearizable_conditions, list(status.problems)) == (False, [])
                assert "--initial-voters a,b" in status.advice[0]
            assert (await second.kv.get("alone")).value == "1"


def test_each_site_of_a_test_cluster_decides_only_the_keys_under_its_name():
    with testing.cluster(2, sites=["office", "shop"]) as (office, shop):
        office.kv.create("office/login", "ann")
        with pytest.raises(GossipError, match="does not decide 'office/login'"):
            shop.kv.create("office/login", "bob")


async def test_the_prefixes_of_another_site_are_known_after_a_restart_without_that_site(tmp_path):
    def configure(name, *seeds, **settings):
        site = {"profile": "wan", "zone": name, "initial_voters": (name,), "conditional_prefixes": ("both/", name)}
        return config(name, *seeds, data_dir=str(tmp_path / name), bootstrap_window=1, **site, **settings)

    async with Node(configure("a")) as first, Node(configure("b", first)) as second:
        await agree(first, second)
    async with Node(configure("a")) as first:
        await first.wait_ready()
        await first.kv.create("a/key", "1", timeout=DEADLINE)
        with pytest.raises(GossipError, match="that of b claim the keys under 'both/'"):
            await first.kv.create("both/key", "1")


async def test_a_promise_survives_a_restart_unless_an_older_release_has_run_since(tmp_path):
    stored = config(data_dir=str(tmp_path), initial_voters=("a", "b"))
    async with Node(stored) as node:
        async with Node(config("b", node, initial_voters=("a", "b"))):
            await until(
                lambda: (
                    len(node.engine.store.promise.voters.current) == 2 and not node.engine.store.promise.voters.former
                )
            )
        promise = node.engine.store.promise
    assert promise.holder.node_id == "a"
    async with Node(stored) as node:
        assert node.engine.store.promise.voters == promise.voters
    with closing(sqlite3.connect(tmp_path / "state.db")) as database, database:
        changed = database.execute("UPDATE meta SET value = value + 1 WHERE name = 'running_milliseconds'")
        assert changed.rowcount == 1
        database.execute("INSERT INTO meta VALUES ('clock_reserve', 0)")  # as a release without checksums does
    async with Node(stored) as node:
        assert node.engine.store.promise.voters != promise.voters


def test_a_stored_promise_has_its_group_unless_it_is_a_backup_or_0_9_has_run_since():
    promise = PROMISE._replace(standing=Standing.RESTORED)
    head, later = (add_promise(Head("default", "a", 1, running_milliseconds=time), promise) for time in (7, 8))
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE meta (name TEXT PRIMARY KEY, value)")
        database.execute("CREATE TABLE records (kind)")
        write_held_records(database, GROUP.records)
        assert read_promise(database, head) == promise
        assert read_promise(database, head._replace(restored=True)) == Promise()
        database.execute("INSERT INTO records VALUES (?)", (int(Kind.MEMBER),))
        assert read_promise(database, head._replace(restored=True)) == Promise(standing=Standing.RESTORED)
        assert read_promise(database, later._replace(held=head.held)) == Promise(*PROMISE[:4])
        for damage in {"promise": "[7]"}, {"held": "{"}:
            with pytest.raises(ValueError, match=r"meta\.promise"):
                read_promise(database, head._replace(**damage))


def test_a_disk_that_has_stored_the_next_generation_with_its_held_group_keeps_its_own():
    with closing(sqlite3.connect(":memory:")) as database:
        create_tables(database, Head("default", "a", 6, running_milliseconds=7, holding_milliseconds=7))
        assert read_head(database) == Head("default", "a", 5, running_milliseconds=7)


def test_requests_and_votes_keep_their_fields_on_the_wire():
    for request in VoteRequest(10, 20, PROMISE.voters), VoteRequest(10, 20, PROMISE.voters, GROUP, is_barrier=True):
        assert decode_vote_request(encode_vote_request(request), time.time()) == request
    for vote in Vote(PROMISE), Vote(Promise()):
        assert decode_vote(encode_vote(vote), time.time()) == vote


@pytest.mark.parametrize(
    ("floor", "ceiling", "group"),
    [(20, 10, Group()), (10, 2**63 - 1, Group()), (1, 2, GROUP), (1, 20, GROUP._replace(position=3))],
)
def test_an_impossible_range_or_group_is_rejected(floor, ceiling, group):
    with pytest.raises(ProtocolError):
        decode_vote_request(encode_vote_request(VoteRequest(floor, ceiling, SiteVoters(), group)), time.time())
