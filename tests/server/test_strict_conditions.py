"""`strict_conditions` on real nodes: the promise on the wire and on disk, and what `status` reports."""

import sqlite3
import time
from contextlib import closing

import pytest

from gossip_grpc import ConditionFailedError, GossipError, Node, testing
from gossip_grpc.core.conditions import handover
from gossip_grpc.core.model.promise import Promise, SiteVoters, Vote, VoteRequest
from gossip_grpc.core.model.records import Dot, Origin
from gossip_grpc.errors import ProtocolError, Reason
from gossip_grpc.storage.promises import decode_promise, encode_promise
from gossip_grpc.storage.schema import Head
from gossip_grpc.wire.promises import decode_vote, decode_vote_request, encode_vote, encode_vote_request
from tests.support.nodes import agree, config, wait_until
from tests.support.processes import DEADLINE

STRICT = {"strict_conditions": "on"}
A, B = Origin("a", 1), Origin("b", 2)
PROMISE = Promise(A, 10, 20, SiteVoters(5, (A, B), (A,)))


async def find_problem(node, words):
    return next((problem for problem in (await node.status()).problems if words in problem), "")


def test_an_acknowledged_write_is_at_a_majority_and_a_minority_rejects_calls():
    with testing.cluster(3, **STRICT) as (first, *others):
        store = first._node.engine.store  # noqa: SLF001  no call reports the site's voters
        wait_until(lambda: len(store.promise.voters.current) == 3 and not store.promise.voters.former)
        first.kv.create("login", "ann", timeout=DEADLINE)
        assert first.status().has_strict_conditions
        with testing.partition([first], others):
            with pytest.raises(GossipError) as caught:
                first.kv.create("other", "bob")
            assert (caught.value.reason, caught.value.may_have_taken_effect) == (Reason.NO_MAJORITY, False)
            assert any("reaches no majority of its site's voters" in text for text in first.status().problems)
            first.kv.put("other", "plain writes keep working")
            with pytest.raises(ConditionFailedError):
                others[0].kv.create("login", "bob", timeout=DEADLINE)
        first.kv.create("third", "eve", timeout=DEADLINE)


async def test_status_names_the_members_without_the_setting():
    async with Node(config("strict", **STRICT)) as strict, Node(config("lenient", strict)) as lenient:
        await agree(strict, lenient)
        for node in strict, lenient:
            assert (await find_problem(node, "only some members")).endswith(": lenient.")
            assert not (await node.status()).has_strict_conditions


async def test_status_names_departed_voters_that_block_the_majority():
    async with Node(config(**STRICT)) as node:
        await node.kv.create("login", "ann", timeout=DEADLINE)
        assert not await find_problem(node, "no majority")
        node.engine.conditions.rules.list_missing_voters = lambda: ["b"]
        assert (await find_problem(node, "no majority")).endswith("does not reach b.")


async def test_status_reports_a_handover_that_has_timed_out(monkeypatch):
    monkeypatch.setattr(handover, "HANDOVER_TIMEOUT", 0.2)
    async with Node(config()) as node:
        node.engine.conditions.handover.list_missing_writes = lambda: [Dot(B, 1)]
        await node.kv.create("login", "ann", timeout=DEADLINE)
        assert "last writes of b" in await find_problem(node, "may have been lost")


async def test_a_promise_survives_a_restart_unless_an_older_release_has_run_since(tmp_path):
    stored = config(data_dir=str(tmp_path), **STRICT)
    async with Node(stored) as node:
        await node.kv.create("login", "ann", timeout=DEADLINE)
        promise = node.engine.store.promise
    assert promise.holder.node_id == "a"
    async with Node(stored) as node:
        assert node.engine.store.promise.voters == promise.voters
    with closing(sqlite3.connect(tmp_path / "state.db")) as database, database:
        changed = database.execute("UPDATE meta SET value = value + 1 WHERE name = 'running_milliseconds'")
        assert changed.rowcount == 1
    async with Node(stored) as node:
        assert node.engine.store.promise.voters != promise.voters


def test_a_backup_has_no_promise_and_a_damaged_one_is_an_error():
    head = Head("default", "a", 1, running_milliseconds=7, promise=encode_promise(PROMISE, 7))
    assert decode_promise(head) == PROMISE
    assert decode_promise(head._replace(restored=True)) == Promise()
    with pytest.raises(ValueError, match=r"meta\.promise"):
        decode_promise(head._replace(promise="[7]"))


def test_requests_and_votes_keep_their_fields_on_the_wire():
    request = VoteRequest(10, 20, PROMISE.voters)
    assert decode_vote_request(encode_vote_request(request), time.time()) == request
    for vote in Vote(PROMISE, has_caught_up=True), Vote(Promise(), has_caught_up=False):
        assert decode_vote(encode_vote(vote), time.time()) == vote


@pytest.mark.parametrize(("floor", "ceiling"), [(20, 10), (10, 2**63 - 1)])
def test_an_impossible_range_is_rejected(floor, ceiling):
    with pytest.raises(ProtocolError):
        decode_vote_request(encode_vote_request(VoteRequest(floor, ceiling, SiteVoters())), time.time())
