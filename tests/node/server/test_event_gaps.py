"""Subscribers receive a RESET that says whether events may be lost, and a failover repeats no event."""

import asyncio
from collections.abc import Mapping
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest

from gossip_grpc.client import AsyncClient, ResetCause
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import NotReadyError
from gossip_grpc.gen.gossip.v1 import event_pb2
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.node.watch import notices
from gossip_grpc.node.watch.event_view import EventView
from tests.core.crdt.test_event_gaps import publish
from tests.node.server.test_events import Subscribed
from tests.node.server.test_sync_reporting import get, read_until, without_seed
from tests.support.nodes import agree, cluster, config, take, until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE, NodeProcess
from tests.support.samples import B, C
from tests.support.timing import shorten

LOST, REPEAT = ResetCause.EVENTS_MAY_BE_LOST, ResetCause.EVENTS_MAY_REPEAT


def summary(events: list[Any]) -> list[object]:
    return [event.event.payload if event.event else event.reset_cause or event.kind for event in events]


async def test_an_event_that_expired_before_it_replicated_causes_a_reset_and_counts_as_a_gap() -> None:
    async with (
        Node(config("holder", gossip_interval=0.05, event_retention=1)) as holder,
        without_seed(bootstrap_window=0.1, bootstrap_alone="on") as (node, seed),
        aclosing(node.event.subscribe("t")) as stream,
    ):
        await take(stream, 1)
        await holder.event.publish("t", "invalidate")
        await until(lambda: not len(holder.engine.store.events))
        async with Node(config("seed", holder, peer_listen=seed.config.peer_listen, gossip_interval=0.05)):
            assert summary(await take(stream, 2)) == [LOST, "current"]
        assert "gossip_event_gaps_total 1.0" in (await get(node, "/metrics"))[1]


@pytest.mark.long
async def test_a_crashed_publisher_that_returns_without_its_state_is_a_logged_gap() -> None:
    node = await NodeProcess.start("--node-id", "a")
    join = ("--join", (await node.wait_for_log("node started"))["peer_address"])
    peers = [await NodeProcess.start("--node-id", "b", *join)]
    try:
        await node.wait_for_log("member joined", member="b")
        async with node.client() as client, aclosing(client.event.subscribe("t")) as stream:
            await take(stream, 1)
            peers[0].kill()
            await peers[0].wait()
            peers.append(await NodeProcess.start("--node-id", "b", *join))
            assert summary(await take(stream, 2)) == [LOST, "current"]
        assert "b stopped without leaving" in (await node.wait_for_log("events may be lost"))["cause"]
    finally:
        for process in (node, *peers):
            await process.close()


# On real time, the process can stall for longer than the retention. Events then do expire before they arrive.
@pytest.mark.timings([2])  # the seed with the longest delays
@pytest.mark.no_cover
async def test_a_calm_cluster_with_hot_keys_and_expiring_events_sends_no_reset() -> None:
    async with cluster(3, gossip_interval=0.02, event_retention=5) as nodes:

        async def write(node: Node) -> None:
            while not node.engine.store.events.gaps.horizon.get(node.engine.store.origin, 0) > 200:
                await node.event.publish("other", "x")
                for _ in range(3):
                    await node.counter.add("hot", 1)
                await asyncio.sleep(0.005)

        async with asyncio.timeout(DEADLINE):
            await asyncio.gather(*map(write, nodes))
        await agree(*nodes)
        assert [node.key_log.notices.gaps for node in nodes] == [0, 0, 0]


async def test_a_failover_reports_no_loss_for_expired_events_of_other_topics(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten(monkeypatch, notices, "POSITION_INTERVAL", 0.05)
    async with (
        cluster(2, gossip_interval=0.05, event_retention=1) as (first, second),
        AsyncClient([first.client_address, second.client_address], shuffle=False) as client,
        aclosing(client.event.subscribe("t")) as stream,
    ):
        await take(stream, 1)
        await second.event.publish("other", "x")
        await until(lambda: not len(second.engine.store.events))
        await second.event.publish("t", "once")
        assert summary(await take(stream, 1)) == ["once"]
        monkeypatch.setattr(EventView, "last_responses", lambda *_: ())  # as after a crash
        await first.stop()
        assert summary(await take(stream, 2)) == [REPEAT, "current"]


@pytest.mark.parametrize(("with_disk", "cause"), [(True, REPEAT), (False, LOST)])
async def test_a_graceful_restart_of_the_only_node_reports_a_loss_only_without_a_disk(
    tmp_path: Path, with_disk: bool, cause: ResetCause
) -> None:
    settings = {"data_dir": str(tmp_path / "data")} if with_disk else {}
    async with (
        Node(config(client_listen=free_ports(1)[0], **settings)) as node,
        AsyncClient(node.client_address) as client,
        aclosing(client.event.subscribe("t")) as stream,
    ):
        await take(stream, 1)
        await node.event.publish("t", "before")
        await take(stream, 1)
        await node.kv.put("key", "value")
        await node.stop()
        async with Node(config(client_listen=node.client_address, **settings)):
            assert summary(await take(stream, 2)) == [cause, "current"]


async def test_events_that_a_restart_with_a_disk_has_dropped_are_reported_as_lost(tmp_path: Path) -> None:
    data_dir = str(tmp_path / "data")
    async with Node(config(data_dir=data_dir)) as node:
        async with aclosing(node.event.subscribe("t")) as stream:
            [current] = await take(stream, 1)
        await node.event.publish("t", "missed")
    async with (
        Node(config(data_dir=data_dir)) as node,
        aclosing(node.event.subscribe("t", token=current.token)) as stream,
    ):
        assert summary(await read_until(stream, lambda event: event.kind == "current")) == [LOST, "current"]


async def fail_over(subscribed: Subscribed, position: Mapping[Origin, int]) -> Any:
    """A subscription that continues from a position, with the token of another run."""
    other = Subscribed()
    other.changes.run_id += 1
    async with aclosing(other.subscribe()) as stream:
        token = (await anext(stream)).resume_token
    return subscribed.changes.watch(EventView(subscribed.store, ("t",), retained=True, before=position), token)


async def test_a_failover_omits_the_retry_of_an_event_that_the_subscriber_has_received() -> None:
    subscribed = Subscribed()
    subscribed.store.merge([publish(Store(origin), request_id="once") for origin in (B, C)], 0.0)
    async with aclosing(await fail_over(subscribed, {C: 1})) as stream:
        kinds = [response.kind for response in await take(stream, 2)]
    assert kinds == [event_pb2.SUBSCRIPTION_EVENT_KIND_RESET, event_pb2.SUBSCRIPTION_EVENT_KIND_CURRENT]


async def test_an_event_that_expires_while_the_reset_is_sent_is_reported_as_lost() -> None:
    subscribed = Subscribed()
    position = subscribed.store.events.position()
    subscribed.publish("missed", now=0.0)
    async with aclosing(await fail_over(subscribed, position)) as stream:
        assert (await anext(stream)).reset_cause == event_pb2.RESET_CAUSE_EVENTS_MAY_REPEAT
        subscribed.store.forget_events(60.0, 60.0)
        assert (await anext(stream)).reset_cause == event_pb2.RESET_CAUSE_EVENTS_MAY_BE_LOST


async def test_a_gap_while_the_subscriber_was_disconnected_is_reported_when_it_resumes() -> None:
    subscribed = Subscribed()
    async with aclosing(subscribed.subscribe()) as stream:
        token = (await anext(stream)).resume_token
    subscribed.store.events.gaps.record_crash(B)
    async with aclosing(subscribed.subscribe(token=token)) as stream:
        assert (await anext(stream)).reset_cause == event_pb2.RESET_CAUSE_EVENTS_MAY_BE_LOST


@pytest.mark.parametrize("late", ["nothing", "an event", "a gap"])
async def test_the_final_position_skips_nothing_that_arrives_while_the_node_stops(late: str) -> None:
    subscribed = Subscribed()
    view = EventView(subscribed.store, ("t",), retained=False, before=None, report_position=True)
    async with aclosing(subscribed.changes.watch(view, "")) as stream:
        await anext(stream)
        subscribed.changes.close()
        if late == "an event":
            subscribed.store.merge([publish(Store(B))], 0.0)
        elif late == "a gap":
            subscribed.store.events.gaps.record_crash(B)
        subscribed.changes.refresh()
        if late == "nothing":
            assert (await anext(stream)).kind == event_pb2.SUBSCRIPTION_EVENT_KIND_POSITION
        with pytest.raises(NotReadyError, match="is stopping"):
            await anext(stream)
    assert not subscribed.changes.is_recording


@pytest.mark.parametrize("has_published", [False, True])
async def test_a_disk_from_an_earlier_cluster_is_a_gap_only_if_it_had_events(
    tmp_path: Path, has_published: bool
) -> None:
    for _ in range(2):
        async with Node(config("a")) as seed, Node(config("worker", seed, data_dir=str(tmp_path))) as worker:
            await worker.wait_ready()
            if has_published:
                await worker.event.publish("t", "gone after a restart")
            for _ in range(2):
                await worker.counter.add("jobs")
            await agree(seed, worker)
    assert bool(seed.key_log.notices.gaps) == has_published
