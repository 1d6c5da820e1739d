"""The hybrid clock in real processes: with a wrong wall clock, and next to a node with a logical clock."""

import asyncio
import os
import shutil
import subprocess
import sys
import time
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from pathlib import Path

import pytest

from gossip_grpc import Node
from tests.support.nodes import cluster, config, copy_running_directory, until
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.long


def fake_time(offset: str) -> dict[str, str]:
    """The environment with which `faketime` shifts a program's wall clock. Its wrapper would not pass on signals."""
    if shutil.which("faketime") is None:
        (pytest.fail if os.environ.get("CI") else pytest.skip)("faketime is not installed")
    command = ["faketime", "-m", "-f", offset, "printenv", "LD_PRELOAD"]
    library = subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    return {"LD_PRELOAD": library, "FAKETIME": offset, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}


async def start_process(stack: AsyncExitStack, seed: Node, *flags: str, **options: object) -> NodeProcess:
    process = await NodeProcess.start("--node-id", "other", "--join", seed.peer_address, *flags, **options)  # type: ignore[arg-type]
    stack.push_async_callback(process.close)
    await process.wait_for_log("ready")
    return process


async def wait_for_member(node: Node, process: NodeProcess) -> None:
    records = node.engine.store.members()
    await until(lambda: any(record.content.peer_address == process.peer_address for record in records.values()))


@pytest.mark.parametrize(("offset", "has_disk"), [("-1h", True), ("-1h", False), ("+365d", False)])
async def test_a_node_that_restarts_with_a_wrong_clock_and_a_new_address_rejoins_and_its_writes_take_effect(
    tmp_path: Path, offset: str, has_disk: bool
) -> None:
    wrong = await asyncio.to_thread(fake_time, offset)
    flags = ("--data-dir", str(tmp_path)) if has_disk else ()
    async with cluster(2) as (a, b), AsyncExitStack() as stack:
        before = await start_process(stack, a, *flags)
        async with before.client() as client:
            await a.reach(await client.kv.put("flag", "on"))
        await before.close()
        after = await start_process(stack, a, *flags, env=wrong)
        async with after.client() as client:
            written = await client.kv.put("flag", "off")
            assert not (await client.status()).orders_by_time
        for node in (a, b):
            await node.reach(written)
            assert (await node.kv.get("flag")).value == "off"
            assert (await node.status()).orders_by_time
        await wait_for_member(a, after)
        await a.kv.put("flag", "on again")
        assert (await a.kv.get("flag")).written_at == pytest.approx(time.time(), abs=600)


async def test_writes_carry_wall_time_only_once_the_last_member_has_the_hybrid_clock(tmp_path: Path) -> None:
    flags, logical = ("--data-dir", str(tmp_path / "data")), ("env", "GOSSIP_CLOCK=logical")
    async with Node(config()) as new, AsyncExitStack() as stack:
        for command in (logical, (), logical):
            other = await start_process(stack, new, *flags, command=command)
            await wait_for_member(new, other)
            status = await new.status()
            assert status.orders_by_time == (not command)
            assert any("clock = logical" in problem for problem in status.problems) == bool(command)
            async with other.client() as client:
                client.session = (await new.kv.put("flag", "on")).merge((await new.kv.delete("absent")).session)
                await new.reach(await client.kv.put("flag", "off"))
            assert (await new.kv.get("flag")).value == "off"
            other.terminate()
            await other.wait()


ALONE = {"join": ["127.0.0.1:1"], "bootstrap_window": 0, "bootstrap_alone": "on"}


@pytest.mark.parametrize("clock", ["hybrid", "logical"])
async def test_after_a_crash_an_instance_wins_over_versions_that_only_peers_have(tmp_path: Path, clock: str) -> None:
    """A stalled disk stores nothing, while changes of instances still reach the peers."""
    async with Node(config(data_dir=str(tmp_path / "data"), clock=clock)) as node:
        await node.kv.put("saved", "1", durability="disk")
        await asyncio.to_thread(copy_running_directory, tmp_path / "data", tmp_path / "crashed")
        for _ in range(5):
            await node.renew("web", 1, ttl=3600)
            await node.deregister("web", 1)
        unsaved = (await node.status()).clock
    async with Node(config(data_dir=str(tmp_path / "crashed"), clock=clock, **ALONE)) as node:
        await node.wait_ready()
        await node.renew("web", 1, ttl=3600)
        assert (await node.status()).clock > unsaved


async def test_kv_get_shows_when_and_where_a_value_was_written() -> None:
    async with Node(config()) as node:
        await node.kv.put("flag", "off")
        written_at = (await node.kv.get("flag")).written_at
        command = [
            sys.executable,
            "-m",
            "gossip_grpc",
            "kv",
            "get",
            "flag",
            "--details",
            "--address",
            node.client_address,
        ]
        shown = await asyncio.to_thread(subprocess.check_output, command, text=True)
    rows = [" ".join(line.split()) for line in shown.splitlines()]
    assert rows[:2] == ["value off", "written by a"]
    shown_at = datetime.fromisoformat(rows[2].removeprefix("written at "))
    assert shown_at == datetime.fromtimestamp(int(written_at), UTC)
