"""Real nodes free their past members, in memory and on disk."""

import asyncio
import contextlib
import sqlite3
from pathlib import Path
from typing import Any

import pytest

from gossip_grpc import AsyncClient, Config, Node
from gossip_grpc.core.model.records import Kind, Origin, Record
from tests.support.processes import DEADLINE


def config(name: str, **settings: Any) -> Config:
    ports = {"peer_listen": "127.0.0.1:0", "client_listen": "127.0.0.1:0"}
    timers = {"reap_after": 1, "gossip_interval": 0.2, "tombstone_retention": 1}
    return Config(node_id=name, profile="local", **timers, **ports, **settings)


@pytest.mark.long
async def test_compacted_members_leave_the_disk_and_stay_covered(tmp_path: Path) -> None:
    origins = [Origin(f"worker-{number}", number + 1) for number in range(250)]
    shares = [Record(Kind.COUNTER_SHARE, ("jobs", origin), origin, 1, 1, (1, 0)) for origin in origins]
    stored = config("a", data_dir=str(tmp_path))
    async with asyncio.timeout(DEADLINE), Node(stored) as a, AsyncClient(a.client_address) as client:
        a.driver.step(lambda now: a.engine.store.merge(shares, now))
        assert [await client.counter.compact("jobs") for _ in range(3)] == [200, 50, 0]
        while not a.engine.store.coverage.archive.size:
            await a.driver.calls.wait_for_call(0.1)
        listed = 1 + len(origins) - a.engine.store.coverage.archive.size
    with contextlib.closing(sqlite3.connect(tmp_path / "state.db")) as database:
        assert database.execute("SELECT count(*) FROM origins").fetchone() == (listed,)
    async with asyncio.timeout(DEADLINE), Node(stored) as a, Node(config("b", join=(a.peer_address,))) as b:
        await b.wait_ready()
        for node in (a, b):
            assert node.engine.store.merge(shares, node.driver.now()) == []
            assert await node.counter.get("jobs") == len(origins)
            assert [entry async for entry in node.kv.list()] == []


@pytest.mark.long
async def test_the_shares_of_workers_that_have_left_are_folded_and_survive_a_restart(tmp_path: Path) -> None:
    stored = config("a", data_dir=str(tmp_path))
    async with asyncio.timeout(2 * DEADLINE), Node(stored) as a:
        for number in range(40):
            async with Node(config(f"worker-{number}", join=(a.peer_address,))) as worker:
                await worker.wait_ready()
                await worker.counter.add("jobs")
        while len(a.engine.store.counters.all_records("jobs")) > 10:
            await a.driver.calls.wait_for_call(0.1)
    async with asyncio.timeout(DEADLINE), Node(stored) as a:
        assert a.engine.store.counters.value("jobs") == 40
        assert len(a.engine.store.counters.all_records("jobs")) <= 10
