"""Confirmed copies on real nodes: waiting for them, reporting the writes without any, and leaving."""

import asyncio
import logging
import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from itertools import chain, repeat
from unittest.mock import patch

import grpc.aio
import pytest

from gossip_grpc import (
    AsyncClient,
    BlockingNode,
    Client,
    DeadlineError,
    InvalidArgumentError,
    Node,
    SessionLostError,
    UnavailableError,
)
from gossip_grpc.client import Copy, Session
from gossip_grpc.client.upload import MAX_BATCH_ENTRIES
from gossip_grpc.core.copies.retirement import Retirements
from gossip_grpc.core.copies.unconfirmed import ProgressQuery
from gossip_grpc.core.model.records import Dot, Origin
from gossip_grpc.core.node import leaving
from gossip_grpc.core.sites import bridge_finder
from gossip_grpc.gen.gossip.v1 import kv_pb2, kv_pb2_grpc
from gossip_grpc.node.calls import session_waits
from gossip_grpc.node.copies import requests, unconfirmed, waits
from gossip_grpc.node.storage.backups import read_stored_records
from tests.support.nodes import agree, cluster, config, failing_disks, until, wait_until
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE
from tests.support.samples import register
from tests.support.timing import CALL_TIMEOUT, shorten


async def cut_off(node, *others):
    dead_end = closed_port()
    node.driver.redirect_peers({other.peer_address: dead_end for other in others})
    for other in others:
        other.driver.redirect_peers({node.peer_address: dead_end})
    names = {other.config.node_id for other in others}
    await until(lambda: names.isdisjoint(node.driver.protocol.links.open))
    await until(lambda: not any(one.engine.scheduler.active_rounds for one in (node, *others)))


def heal(*nodes):
    for node in nodes:
        node.driver.redirect_peers({})


@pytest.fixture(autouse=True)
def _short_handover(monkeypatch):
    shorten(monkeypatch, leaving, "LEAVE_TIMEOUT", 1.0)


async def test_a_copy_is_on_the_disk_of_a_member_that_has_one(tmp_path):
    async with (
        Node(config("a")) as a,
        Node(config("disk", a, data_dir=str(tmp_path), zone="east")) as disk,
        Node(config("memory", a)) as memory,
        AsyncClient(a.client_address) as client,
    ):
        await agree(a, disk, memory)
        await client.kv.put("sale", "1")
        both = [Copy("disk", "east", "disk"), Copy("memory", "", "memory")]
        assert await client.wait_for_copies(2, timeout=CALL_TIMEOUT) == both
        assert len(list(read_stored_records(tmp_path, "sale"))) == 1
        assert (await memory.kv.get("sale")).value == "1"
        assert both[0] in await client.wait_for_copies(zone="east", timeout=CALL_TIMEOUT)
        with pytest.raises(DeadlineError, match="needs 2 other members with a disk") as caught:
            await client.wait_for_copies(2, durability="disk", timeout=1)
        assert (caught.value.reason, caught.value.metadata["copies"]) == ("COPIES_MISSING", "disk,memory")
        with failing_disks():
            await client.kv.put("sale", "2")
            with pytest.raises(DeadlineError):
                await client.wait_for_copies(zone="east", timeout=0.5)
            found = await client.wait_for_copies(zone="east", durability="memory", timeout=CALL_TIMEOUT)
            assert Copy("disk", "east", "memory") in found


async def test_a_wait_times_out_in_a_partition_and_succeeds_after_it():
    async with cluster(2) as (a, b), AsyncClient(a.client_address) as client:
        await agree(a, b)
        await cut_off(a, b)
        await client.kv.put("sale", "1")
        with pytest.raises(DeadlineError, match="known to be at only n0") as caught:
            await client.wait_for_copies(timeout=0.2)
        assert not caught.value.may_have_taken_effect
        assert (await client.kv.get("sale")).value == "1"
        waiting = asyncio.create_task(a.wait_for_copies(timeout=CALL_TIMEOUT))
        heal(a, b)
        assert [copy.node_id for copy in await waiting] == ["n1"]
        assert (await b.kv.get("sale")).value == "1"


@pytest.mark.parametrize("sessions", [True, False])
async def test_every_wait_of_a_client_fails_after_a_loss_until_its_session_is_replaced(sessions, monkeypatch):
    shorten(monkeypatch, session_waits, "LOST_WRITE_TIMEOUT", 0.05)
    async with cluster(3) as (doomed, *others):
        await agree(doomed, *others)
        addresses = [node.client_address for node in (doomed, *others)]
        async with AsyncClient(addresses, sessions=sessions, shuffle=False, prefer_in_sync=False) as client:
            await cut_off(doomed, *others)
            sale = await client.kv.put("sale", "1")
            await doomed.stop()
            await until(lambda: all(one.engine.membership.status("n0") == "DEAD" for one in others))

            async def use_in_another_task():
                with suppress(SessionLostError):
                    await client.kv.get("other", default=None)
                with pytest.raises(SessionLostError):
                    await client.wait_for_copies(session=sale, timeout=CALL_TIMEOUT)
                request = client.with_receipt()
                await request.kv.put("other", "1")
                assert await request.wait_for_copies(timeout=CALL_TIMEOUT)

            await asyncio.create_task(use_in_another_task())
            for _ in range(2):
                with pytest.raises(SessionLostError, match=r"were lost.*with_copies.*with_receipt"):
                    await client.wait_for_copies(timeout=CALL_TIMEOUT)
                await client.kv.put("sale", "1")
            client.session = Session()
            await client.kv.put("sale", "1")
            assert await client.wait_for_copies(timeout=CALL_TIMEOUT)


async def test_the_session_of_a_client_that_has_lost_its_write_serves_reads_but_proves_no_copies(monkeypatch):
    shorten(monkeypatch, session_waits, "LOST_WRITE_TIMEOUT", 0.05)
    async with cluster(3) as (doomed, *others):
        await agree(doomed, *others)
        addresses = [node.client_address for node in (doomed, *others)]
        connect = partial(AsyncClient, addresses, shuffle=False, prefer_in_sync=False)
        async with connect() as writer, connect() as reader, connect() as receiver:
            await cut_off(doomed, *others)
            await writer.kv.put("sale", "1")
            await reader.kv.get("sale")
            await doomed.stop()
            await until(lambda: all(one.engine.membership.status("n0") == "DEAD" for one in others))
            for client in writer, reader:
                with pytest.raises(SessionLostError):
                    await client.kv.get("sale")
                await client.kv.put("other", "1")
            assert await receiver.wait_for_copies(session=reader.session, timeout=CALL_TIMEOUT)
            with pytest.raises(SessionLostError, match="leaves out a write"):
                await receiver.wait_for_copies(session=writer.session, timeout=CALL_TIMEOUT)
            receiver.adopt(writer.session)
            assert (await receiver.kv.get("other")).value == "1"
            writer.session = Session()
            assert not writer.session.is_partial


def upload_in_part(view):
    with pytest.raises(InvalidArgumentError) as caught:
        view.kv.put_many([*[("part", "1")] * MAX_BATCH_ENTRIES, ("", "1")])
    assert caught.value.metadata["written"] == str(MAX_BATCH_ENTRIES)


WRITES = {
    "failed put_many": upload_in_part,
    "put": lambda view: view.kv.put("put", "1"),
    "put_many": lambda view: view.kv.put_many({"many": "1"}),
    "delete": lambda view: view.kv.delete("old"),
    "increment": lambda view: view.counter.add("sales"),
    "element": lambda view: view.set.add("buyers", "1"),
    "event": lambda view: view.event.publish("sales", "1"),
}


async def test_each_request_that_runs_its_calls_as_separate_jobs_of_a_pool_learns_of_its_lost_write(monkeypatch):
    shorten(monkeypatch, session_waits, "LOST_WRITE_TIMEOUT", 0.05)
    async with cluster(3) as (doomed, *others):
        await doomed.kv.put("old", "1")
        await agree(doomed, *others)
        addresses = [node.client_address for node in (doomed, *others)]
        with Client(addresses, shuffle=False, prefer_in_sync=False) as client, ThreadPoolExecutor(1) as pool:
            run = partial(asyncio.get_running_loop().run_in_executor, pool)
            await run(WRITES["put"], earlier := client.with_receipt())
            await agree(doomed, *others)
            await cut_off(doomed, *others)
            requests = {write: client.with_receipt() for write in WRITES.values()}
            for write, request in requests.items():
                await run(write, request)
            await doomed.stop()
            await until(lambda: all(one.engine.membership.status("n0") == "DEAD" for one in others))
            assert await run(partial(earlier.wait_for_copies, timeout=CALL_TIMEOUT))
            for write, request in requests.items():
                with pytest.raises(SessionLostError, match="make those writes again"):
                    await run(partial(request.wait_for_copies, timeout=CALL_TIMEOUT))
                with suppress(SessionLostError):  # the shared session reports the other requests' writes
                    await run(partial(client.kv.get, "other", default=None))
                await run(write, repeated := client.with_receipt())
                assert await run(partial(repeated.wait_for_copies, timeout=CALL_TIMEOUT))
                await run(write, request)
                with pytest.raises(SessionLostError):
                    await run(partial(request.wait_for_copies, timeout=CALL_TIMEOUT))
            with pytest.raises(SessionLostError):
                await run(partial(client.wait_for_copies, timeout=CALL_TIMEOUT))


@pytest.mark.parametrize("has_copy", [True, False])
@pytest.mark.parametrize("write", ["put", "increment"])
def test_a_wait_at_a_restarted_node_without_a_disk_proves_the_earlier_writes(write, has_copy, monkeypatch):
    shorten(monkeypatch, session_waits, "LOST_WRITE_TIMEOUT", 0.05)
    with BlockingNode(config("a")) as a, BlockingNode(config("b")) as b:

        def join():
            a.join(b.peer_address)
            wait_until(lambda: [member.status for member in a.members()] == ["alive", "alive"])

        if has_copy:
            join()
        unused = a.with_receipt()
        WRITES[write](request := a.with_receipt())
        a.stop()
        a.start()
        a.wait_ready()
        join()
        for caller in (request, a, a):
            with nullcontext() if has_copy else pytest.raises(SessionLostError):
                assert caller.wait_for_copies(timeout=CALL_TIMEOUT)
            WRITES[write](a.with_receipt())  # another caller's write repeats nothing
        assert unused.wait_for_copies(timeout=CALL_TIMEOUT)


async def test_a_restart_loses_nothing_of_an_application_that_has_not_written():
    async with Node(config("b")) as b:
        async with (a := Node(config("a"))):
            pass
        async with a:
            await a.join(b.peer_address)
            await agree(a, b)
            assert await a.wait_for_copies(timeout=CALL_TIMEOUT)


def test_a_view_cannot_be_pickled():
    with Client() as client, pytest.raises(TypeError, match="pass the client"):
        pickle.dumps(client.with_receipt())


async def test_a_mirror_of_the_client_shows_the_writes_of_a_view_at_once():
    async with cluster(1) as (a,), AsyncClient(a.client_address) as client, client.kv.mirror() as mirror:
        for number in range(20):
            await client.with_receipt().kv.put("sale", str(number))
            assert mirror["sale"] == str(number)


async def test_a_client_without_a_session_also_waits_for_what_its_node_holds():
    async with cluster(2) as (a, b), AsyncClient(a.client_address, sessions=False) as client:
        await client.kv.put("own", "1")
        await client.wait_for_copies(timeout=CALL_TIMEOUT)
        request = client.with_receipt()
        await request.kv.put("own", "2")
        await request.wait_for_copies(timeout=CALL_TIMEOUT)
        await cut_off(a, b)
        await a.kv.put("of another client", "1")
        with patch.object(waits, "CopyWait", wraps=waits.CopyWait) as wait:
            waiting = asyncio.create_task(request.wait_for_copies(timeout=CALL_TIMEOUT))
            await until(lambda: wait.called)  # a call with a short timeout may expire before it reaches the node
        with pytest.raises(DeadlineError):
            await client.wait_for_copies(timeout=0.1)
        assert not wait.call_args.args[1].is_covered_by(b.engine.store.coverage)
        assert waiting.cancel()
        await asyncio.wait([waiting])


async def test_a_wait_names_the_writes_that_a_crash_has_cut_from_a_version_vector():
    async with cluster(2) as (a, _):
        a.driver.step(lambda _: a.engine.store.coverage.mark_lost(Origin("crashed", 1), 1, 100))
        with pytest.raises(SessionLostError) as caught:
            await a.wait_for_copies(session=Session(complete=(Dot(Origin("crashed", 1), 7),)), timeout=CALL_TIMEOUT)
        assert caught.value.metadata["lost"] == "crashed/1:1-7"


async def test_a_wait_without_a_token_does_not_fail_over():
    async with cluster(2) as (a, _), AsyncClient([closed_port(), a.client_address], shuffle=False) as client:
        with pytest.raises(UnavailableError):
            await client.wait_for_copies(timeout=CALL_TIMEOUT)


async def test_a_member_that_lacks_one_part_of_a_large_session_does_not_confirm(monkeypatch):
    monkeypatch.setattr(requests, "MAX_QUERY_DOTS", 3)
    async with cluster(2) as (a, b):
        await agree(a, b)
        first = await a.kv.put("a", "1")
        await a.wait_for_copies(session=first, timeout=CALL_TIMEOUT)
        monkeypatch.setattr(b.engine.store.coverage.__class__, "has_lost", lambda self, _, sequence: (
            self is b.engine.store.coverage and sequence > first.dots[0].sequence
        ))  # fmt: skip
        second = await a.kv.put("b", "2")
        with pytest.raises(DeadlineError):
            await a.wait_for_copies(session=Session(second.clock, first.dots + second.dots), timeout=0.3)


async def test_status_counts_the_writes_of_an_isolated_node_even_after_a_restart(tmp_path, caplog):
    settings = {"data_dir": str(tmp_path), "bootstrap_window": 0.2}
    async with Node(config("office")) as office:
        async with Node(config("shop", office, **settings)) as shop:
            await shop.wait_ready()
            await shop.kv.put_many({f"old/{number}": "" for number in range(20)})
            await until(lambda: not shop.running.unconfirmed.count_only_at_node().writes)
            await cut_off(shop, office)
            await shop.kv.put_many({f"new/{number}": "" for number in range(5)})
            await until(lambda: not shop.engine.sync_state.is_in_sync)
            status = await shop.status()
            assert (status.only_at_node.count, status.only_at_site) == (5, None)
            assert any(problem.startswith("5 writes exist only at this node, since 20") for problem in status.problems)
            assert 'gossip_unconfirmed_writes{scope="node"} 5.0' in shop.running.metrics()
        assert "keep its data, and start it again" in caplog.text
    async with Node(replace(shop.config, join=(closed_port(),))) as shop:
        assert (await shop.status()).only_at_node.count == 5


async def test_a_single_node_reports_nothing_and_stops_quietly(caplog):
    async with Node(config()) as node:
        await node.kv.put("key", "value")
        assert (await node.status()).only_at_node is None
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


async def test_leave_reports_the_writes_that_it_leaves_behind(caplog):
    async with cluster(2) as (a, b), AsyncClient(b.client_address) as client:
        await agree(a, b)
        await cut_off(a, b)
        await client.kv.put("sale", "1")
        await client.leave(timeout=CALL_TIMEOUT)
    assert "has left with 1 writes that no other member has confirmed" in caplog.text
    assert caplog.text.count("last writes may be lost") == 1


async def test_the_last_member_reports_that_it_holds_the_only_copy(caplog):
    async with cluster(2) as (a, b), AsyncClient(a.client_address) as client:
        await b.kv.put_many({"sale/1": "", "sale/2": ""})
        await b.leave(wait=True, timeout=DEADLINE)
        await until(lambda: a.running.unconfirmed.count_only_at_node().writes == 2)
        await client.leave(timeout=CALL_TIMEOUT)
    assert "has left with 2 writes" in caplog.text


async def test_leave_with_wait_keeps_the_node_running_until_the_handover(caplog):
    async with cluster(2) as (a, b), AsyncClient(b.client_address) as client:
        await agree(a, b)
        await cut_off(a, b)
        await client.kv.put("sale/1", "")
        with pytest.raises(DeadlineError):
            await client.leave(wait=True, timeout=0.2)
        leave = asyncio.create_task(client.leave(wait=True, timeout=CALL_TIMEOUT))
        await client.kv.put("sale/2", "")
        heal(a, b)
        await leave
        assert [entry.key async for entry in a.kv.list()] == ["sale/1", "sale/2"]
    assert "no peer has confirmed" not in caplog.text


async def test_no_write_is_acknowledged_after_the_last_confirmation_of_a_handover(monkeypatch):
    async with cluster(2) as (a, b):
        await agree(a, b)
        ask, outcomes = requests.CopyRequests.ask_for_copy, []

        async def ask_and_write(self, *arguments, **options):
            durability = await ask(self, *arguments, **options)
            outcomes.extend(await asyncio.gather(b.kv.put(f"late/{len(outcomes)}", ""), return_exceptions=True))
            return durability

        monkeypatch.setattr(requests.CopyRequests, "ask_for_copy", ask_and_write)
        await b.leave(wait=True, timeout=DEADLINE)
        assert isinstance(outcomes[0], Session)
        assert isinstance(outcomes[-1], UnavailableError)


async def test_of_two_nodes_that_leave_together_one_leaves_and_the_other_accepts_writes():
    async with cluster(2) as nodes:
        await nodes[0].kv.put("sale", "1")
        await agree(*nodes)
        calls = [asyncio.create_task(node.leave(wait=True, timeout=DEADLINE)) for node in nodes]
        (done,), (waiting,) = await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
        assert done.result() == 1
        last = nodes[calls.index(waiting)]
        await until(lambda: not last.engine.writes.is_retiring)  # it may have begun another final round
        await last.kv.put("sale", "2")
        assert any("`leave --wait` has waited" in problem for problem in (await last.status()).problems)
        waiting.cancel()
        await asyncio.wait([waiting])
        assert not any("leave --wait" in problem for problem in (await last.status()).problems)


async def test_a_node_with_a_disk_is_not_handed_over_to_memory(tmp_path):
    async with Node(config("worker")) as worker, Node(config("server", worker, data_dir=str(tmp_path))) as server:
        await agree(worker, server)
        with pytest.raises(DeadlineError, match="1 other member with a disk"):
            await server.leave(wait=True, timeout=0.3)


# A wait asks b1 and b2 in turn. On real time, a stall between the two can use up its 3 s, and the error then names one.
@pytest.mark.timings(range(3))
async def test_every_node_of_a_site_knows_what_other_sites_lack(monkeypatch):
    monkeypatch.setattr(unconfirmed, "REFRESH_INTERVAL", 0.2)
    monkeypatch.setattr(bridge_finder, "UNSELECTED_BRIDGE_TTL", 1.0)
    async with (
        Node(config("office", profile="wan", zone="office")) as office,
        Node(config("b1", office, profile="wan", zone="branch")) as b1,
        Node(config("b2", b1, profile="wan", zone="branch")) as b2,
        Node(config("b3", b1, profile="wan", zone="branch")) as b3,
    ):
        branch = (b1, b2, b3)

        def count():
            return [getattr(node.running.unconfirmed.count_only_at_site(), "writes", None) for node in branch]

        await agree(office, *branch)
        # Without a link to the office, this node depends on what the gateway tells it.
        await until(
            lambda: not b3.engine.membership.can_dial("office") and "office" not in b3.driver.protocol.links.open
        )
        await b3.kv.put("sale/1", "")
        assert Copy("office", "office", "memory") in await b3.wait_for_copies(other_site=True, timeout=DEADLINE)
        await until(lambda: count() == [0, 0, 0])
        await cut_off(office, *branch)
        await b3.kv.put("sale/2", "")
        await b2.kv.put("sale/3", "")
        with pytest.raises(DeadlineError) as caught:
            await b3.wait_for_copies(other_site=True, timeout=3)
        assert caught.value.metadata["copies"] == "b1,b2"
        await until(lambda: count() == [2, 2, 2])
        heal(office, *branch)
        await until(lambda: count() == [0, 0, 0])


async def test_a_repeated_removal_is_in_the_session():
    async with Node(config()) as node:
        await node.set.add("set", "element")
        await node.counter.add("reset")
        await node.counter.add("deleted")
        for delete in (
            lambda client: client.set.remove("set", "element"),
            lambda client: client.counter.reset("reset"),
            lambda client: client.counter.delete("deleted"),
        ):
            sessions = []
            for _ in range(2):
                async with AsyncClient(node.client_address) as client:
                    await delete(client)
                    sessions.append(client.session.dots + client.session.complete)
            assert sessions[0] == sessions[1] != ()


async def test_a_repeated_delete_of_many_keys_demands_no_write_that_its_node_lacks():
    async with Node(config()) as node, AsyncClient(node.client_address) as client:
        crashed = Origin("crashed", 1)
        tombstones = [register("before", None, crashed, 1), register("after", None, crashed, 3)]
        node.driver.step(lambda now: node.engine.store.merge(tombstones, now))
        async with grpc.aio.insecure_channel(node.client_address) as channel:
            request = kv_pb2.KeyValueServiceDeleteManyRequest(entries=[{"key": "before"}, {"key": "after"}])
            session = (await kv_pb2_grpc.KeyValueServiceStub(channel).DeleteMany(request)).session
        assert [dot.origin.node_id for dot in (*session.complete, *session.dots)] == ["a"]
        client.adopt(Session.from_message(session))
        assert await client.kv.get("after", default=None) is None


async def test_only_a_handover_asks_a_member_to_give_up_its_own_final_round():
    async with cluster(2) as (a, _):
        await a.kv.put("sale", "1")
        with patch.object(Retirements, "may_confirm", autospec=True, side_effect=Retirements.may_confirm) as asked:
            await a.wait_for_copies(timeout=CALL_TIMEOUT)
            assert not any(call.kwargs["is_handover"] for call in asked.call_args_list)
            await a.leave(wait=True, timeout=CALL_TIMEOUT)
            assert any(call.kwargs["is_handover"] for call in asked.call_args_list)


async def test_a_member_that_cannot_confirm_yet_declines_without_a_failure_and_is_asked_again():
    async with cluster(2) as (a, b):
        await a.kv.put("sale", "1")
        with patch.object(Retirements, "may_confirm", side_effect=chain([False], repeat(True))):
            assert await a.wait_for_copies(timeout=CALL_TIMEOUT) == [Copy("n1", "", "memory")]
        assert b.driver.background.failures["running queries"].count == 0


@pytest.mark.parametrize("is_malformed", [False, True])
async def test_a_members_report_of_progress_counts_unless_it_is_malformed(monkeypatch, is_malformed):
    async def report(_self, query, _writes):
        return b"\xff" if is_malformed else query.payload.data

    monkeypatch.setattr(requests.CopyRequests, "_report_progress", report)
    async with cluster(2) as (a, _):
        asking = requests.CopyRequests(a.driver, None, a.sessions, a.running.queries)
        ends = (Dot(a.engine.store.origin, 1),)
        assert (await asking.ask_for_progress(ProgressQuery("n1", ends))).complete == (() if is_malformed else ends)
