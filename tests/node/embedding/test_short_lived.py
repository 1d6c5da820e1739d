"""Short-lived data on real nodes: wrong clocks, disks and backups."""

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip_grpc import AsyncClient, Node, UnavailableError
from gossip_grpc.cli.root import root
from gossip_grpc.core.model.records import Kind
from gossip_grpc.node.storage import backups
from tests.node.web.test_calls import call
from tests.support.nodes import config, until
from tests.support.processes import DEADLINE, NodeProcess, agree
from tests.support.releases import ROOT
from tests.support.timing import CALL_TIMEOUT

YEAR = 366 * 86_400
WRONG_CLOCK = {"PYTHONPATH": str(ROOT / "tests/field/wrong_clock"), "FIELD_CLOCK_AHEAD": "86400"}


@pytest.fixture
async def stack() -> AsyncIterator[contextlib.AsyncExitStack]:
    async with contextlib.AsyncExitStack() as running:
        yield running


async def start(
    stack: contextlib.AsyncExitStack, name: str, *flags: str, env: dict[str, str] | None = None
) -> NodeProcess:
    node = await NodeProcess.start("--node-id", name, *flags, env=env)
    stack.push_async_callback(node.close)
    return node


async def write_one_of_each(node: Node) -> None:
    await node.kv.put("session", "v", ttl=YEAR)
    await node.counter.add("hits", 5, window=YEAR)
    await node.counter.add("deleted", 5)
    await node.counter.delete("deleted")
    await node.counter.add("again", 1)
    await node.set.add("online", "ada", ttl=YEAR)


async def read_one_of_each(node: Node) -> tuple[object, ...]:
    status = await node.status()
    return (
        (await node.kv.get("session")).value,
        await node.counter.get("hits", window=YEAR),
        [counter.key async for counter in node.counter.list()],
        await node.set.get("online"),
        status.tombstones,
    )


@pytest.mark.parametrize("has_disk", [True, False])
async def test_a_backup_has_windows_deletes_and_timers(has_disk: bool, tmp_path: Path) -> None:
    async with Node(config(data_dir=str(tmp_path / "a") if has_disk else "")) as node:
        await write_one_of_each(node)
        copy = await node.running.write_backup()
    backups.restore(copy, tmp_path / "restored")
    listed = CliRunner().invoke(root, ["inspect", str(copy), "--records", "--output", "json"])
    copy.unlink()
    assert {record["kind"] for record in json.loads(listed.output)} >= {"counter_reset", "set_element"}
    for _ in range(2):  # restored, and then restarted
        async with Node(config(data_dir=str(tmp_path / "restored"))) as node:
            assert await read_one_of_each(node) == ("v", 5, ["again"], {"ada"}, 2)
            record = node.engine.store.get(Kind.REGISTER, "session")
            assert record is not None
            assert node.engine.store.timer_end(record) == pytest.approx(node.driver.now() + YEAR, abs=DEADLINE)


async def test_a_restart_with_a_clock_far_ahead_shortens_no_timer_and_no_retention(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = config(data_dir=str(tmp_path), gossip_interval=0.05)
    async with Node(settings) as node:
        await write_one_of_each(node)
    with monkeypatch.context() as wrong:
        right = time.time
        wrong.setattr(time, "time", lambda: right() + 3 * YEAR)
        async with Node(settings) as node:
            assert await node.kv.get("session", default=None) is None
            node.engine.tick(node.driver.now() + 1.0)  # a round, which purges
    async with Node(settings) as node:
        assert await read_one_of_each(node) == ("v", 5, ["again"], {"ada"}, 2)


@pytest.mark.long
async def test_a_node_with_a_wrong_clock_says_so_and_clients_fail_over(stack: contextlib.AsyncExitStack) -> None:
    wrong = await start(stack, "wrong", env=WRONG_CLOCK)
    right = [await start(stack, name, "--join", wrong.peer_address) for name in "ab"]
    await wrong.wait_for_log("a clock is wrong", member="wrong")
    async with wrong.client() as client:
        [problem] = (await client.status()).problems
        assert "86,400 s ahead, so it rejects calls with a TTL or a window" in problem
        await client.kv.put("permanent", "v")
        with pytest.raises(UnavailableError) as caught:
            await client.kv.put("k", "v", ttl=60)
        assert (caught.value.reason, caught.value.may_have_taken_effect) == ("CLOCK_WRONG", False)
    async with AsyncClient([wrong.client_address, right[0].client_address], timeout=CALL_TIMEOUT) as client:
        for number in range(5):
            await client.kv.put(f"k{number}", "v", ttl=600)
            assert await client.counter.limit("rate", 100, window=YEAR)
    await agree([wrong, *right])
    async with right[1].client() as client:
        expiries = [entry.expires_at async for entry in client.kv.list("k")]
    assert expiries == pytest.approx([time.time() + 600] * 5, abs=DEADLINE)


async def test_a_full_node_still_registers_services() -> None:
    async with Node(config(max_records=10)) as node:
        await node.kv.put_many({f"k{number}": "v" for number in range(10)})
        async with node.register("web", 80, address="10.0.0.7"):
            assert [instance.port for instance in await node.resolve("web")] == [80]


async def test_a_limit_is_checked_over_http(node: Node) -> None:
    path, request = "/gossip.v1.CounterService/Limit", {"key": "rate/ada", "limit": 1, "window": f"{YEAR}s"}
    assert [json.loads((await call(node, path, request)).text).get("allowed", False) for _ in range(2)] == [True, False]
    for missing in ("limit", "window"):
        response = await call(node, path, {name: value for name, value in request.items() if name != missing})
        assert (response.status, json.loads(response.text)["message"].split()[0]) == (400, missing)


async def test_a_retry_at_another_node_counts_once_in_a_window() -> None:
    async with Node(config()) as a, Node(config("b", a)) as b:
        await b.wait_ready()
        await asyncio.gather(*(node.counter.add("hits", window=YEAR, request_id="once") for node in (a, b)))
        await until(lambda: a.engine.digest_hash() == b.engine.digest_hash() and len(a.engine.store.receipts) > 0)
        async with asyncio.timeout(DEADLINE):
            while [await node.counter.get("hits", window=YEAR) for node in (a, b)] != [1, 1]:  # noqa: ASYNC110  windows have no watch
                await asyncio.sleep(0.01)
