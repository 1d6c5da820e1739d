"""Mirrors, departures and subscriptions never present unknown or stale data as current."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from gossip_grpc import AsyncClient, Client, Node
from gossip_grpc.client import MemberEvent, MemberEventKind, ResetCause, SyncState, SyncStatus
from gossip_grpc.client.membership import DepartureTracker
from tests.client.facade import CALLERS, Facade, running
from tests.support import processes
from tests.support.nodes import agree, cluster, config, until
from tests.support.ports import closed_port, free_ports
from tests.support.processes import DEADLINE

both_clients = pytest.mark.parametrize("kind", [Client, AsyncClient])


def client_of(kind: type, *addresses: str) -> Any:
    return Facade(kind(addresses, shuffle=False), is_blocking=kind is Client)


@pytest.mark.real
@pytest.mark.parametrize("kind", CALLERS)
async def test_on_an_isolated_node_mirrors_report_staleness(kind: type) -> None:
    async with (
        processes.cluster(1, "--profile", "local") as [peer],
        running(kind, config(join=(peer.peer_address,), profile="local", tags={"role": "worker"})) as caller,
        await caller.api.kv.mirror() as mirror,
    ):
        api, flags = caller.api, mirror.raw
        await api.kv.put("flag", "on")
        await until(lambda: flags.problem is None)
        peer.kill()
        await until(lambda: flags.problem)
        assert flags.problem.startswith("the node ")
        age = flags.age
        assert not (await api.status()).sync.has_majority
        assert (flags.age > age > 0, dict(flags)) == (True, {"flag": "on"})
        async with await api.kv.mirror() as opened_meanwhile:
            assert (opened_meanwhile.raw.age > age, opened_meanwhile.contents()) == (True, {"flag": "on"})
        async with Node(config("n0", join=(caller.peer_address,), profile="local")):
            await until(lambda: (flags.problem, flags.age) == (None, 0))


@both_clients
async def test_a_mirror_keeps_its_contents_until_its_restarted_node_has_synced(kind: type) -> None:
    [address] = free_ports(1)
    changes: list[object] = []
    async with Node(config("seed")) as seed, AsyncExitStack() as stack:
        await seed.kv.put_many({"kept": "1", "changed": "1", "deleted": "1"})
        async with Node(config("local", seed, client_listen=address)) as local:
            await local.wait_ready()
            client = await stack.enter_async_context(client_of(kind, address))
            opened = await client.kv.mirror("", lambda key, value: changes.append((key, value, dict(flags))))
            flags: Any = (await stack.enter_async_context(opened)).raw
        await seed.kv.put("changed", "2")
        await seed.kv.delete("deleted")
        alone = config("local", client_listen=address, join=(closed_port(),), bootstrap_window=1, bootstrap_alone="on")
        async with Node(alone) as local:
            await local.wait_ready()
            sync = (await local.status()).sync
            assert sync is not None
            assert sync.status is SyncStatus.GAVE_UP
            await until(lambda: flags.problem == f"the node {sync.problem}")
            await client.kv.put("own", "1")
            await until(lambda: changes)
            held = {"kept": "1", "changed": "1", "deleted": "1", "own": "1"}
            assert (dict(flags), changes) == (held, [("own", "1", held)])
            assert flags.age > 0
            local.driver.step(partial(local.engine.set_seeds, [seed.peer_address]))
            await until(lambda: len(changes) == 3 and flags.problem is None)
            assert {key: value for key, value, _ in changes} == {"own": "1", "changed": "2", "deleted": None}
            assert all(contents.keys() >= {"kept", "changed", "own"} for _, _, contents in changes)
            assert dict(flags) == {"kept": "1", "changed": "2", "own": "1"}


async def test_departures_include_members_that_were_reaped_while_the_watch_was_down(node: Node) -> None:
    [own] = await node.members()
    reaped, departures = replace(own, node_id="reaped"), DepartureTracker()
    gave_up = SyncState(SyncStatus.GAVE_UP, False, False, True, 0.0, 1, 1, "has not synced")
    for event in (
        *(MemberEvent(MemberEventKind.SNAPSHOT, one, "", "") for one in (own, reaped)),
        MemberEvent(MemberEventKind.CURRENT, None, "", "t1"),
        MemberEvent(MemberEventKind.RESET, None, "", ""),
        MemberEvent(MemberEventKind.SNAPSHOT, own, "", ""),
        MemberEvent(MemberEventKind.CURRENT, None, "", "t2", sync=gave_up),
    ):
        assert departures.on_event(event) == []
    synced = MemberEvent(MemberEventKind.SYNC, None, "", "t3", sync=(await node.status()).sync)
    assert [(one.node_id, one.status) for one in departures.on_event(synced)] == [("reaped", "dead")]
    assert departures.on_event(synced) == []


@both_clients
async def test_departures_include_a_member_that_the_next_node_has_already_reaped(kind: type) -> None:
    [address] = free_ports(1)
    async with Node(config("seed")) as seed, AsyncExitStack() as stack:
        worker = await stack.enter_async_context(Node(config("worker", seed)))
        async with Node(config("local", seed, client_listen=address)) as local:
            await worker.wait_ready()  # a joining node can have the same digest before it is a member
            await agree(seed, worker, local)
            client = await stack.enter_async_context(client_of(kind, address))
            gone = await stack.enter_async_context(await client.departures())
            with pytest.raises(TimeoutError):
                await gone.read(0)
        await worker.stop()
        await seed.forget("worker")
        async with Node(config("local", seed, client_listen=address)), asyncio.timeout(DEADLINE):
            while (member := await gone.read(DEADLINE)).node_id == "local":
                pass
            assert member.node_id == "worker"


@both_clients
@pytest.mark.parametrize("retained", [False, True])
async def test_a_failover_repeats_no_event_that_the_client_no_longer_remembers(
    kind: type, retained: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossip_grpc.client.streaming.positions.MAX_RECENT_EVENTS", 4)
    async with (
        cluster(2) as (first, second),
        client_of(kind, first.client_address, second.client_address) as client,
        await client.event.subscribe("news", retained=retained) as events,
    ):
        received: list[str] = []

        async def read_until(payload: str) -> None:
            while payload not in received[-1:]:
                message = await events.read(DEADLINE)
                if message.kind != "current":
                    received.append(message.reset_cause or message.event.payload)

        for number in range(20):
            await second.event.publish("news", str(number))
        await read_until("19")
        await first.stop()
        await second.event.publish("news", "last")
        await read_until("last")
    assert received == [*map(str, range(20)), ResetCause.EVENTS_MAY_REPEAT, "last"]
