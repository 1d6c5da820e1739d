"""`gossip-grpc counter` and `set` for windows, rate limits, deletes and TTLs."""

import asyncio
import json

from click.testing import CliRunner, Result

from gossip_grpc import Node
from gossip_grpc.cli.root import root
from tests.support.nodes import cluster, until


async def command(node: Node, line: str) -> Result:
    return await asyncio.to_thread(CliRunner().invoke, root, [*line.split(), "--address", node.client_address])


async def test_limit_says_by_its_exit_code_whether_a_hit_is_allowed(node: Node) -> None:
    allowed, rejected = [await command(node, "counter limit rate/ada 1 --window 366d") for _ in range(2)]
    assert (allowed.exit_code, allowed.output.split(",")[0]) == (0, "allowed: 0 remaining")
    assert (rejected.exit_code, rejected.output.split(",")[0]) == (5, "rejected: 0 remaining")
    assert (await command(node, "counter reset --prefix rate/ --yes --window 366d")).exit_code == 0
    result = json.loads((await command(node, "counter limit rate/ada 3 --window 366d --amount 2 --output json")).output)
    assert (result["allowed"], result["remaining"]) == (True, 1)
    assert (await command(node, "counter limit rate/ada 3 --window 0")).exit_code == 2


async def test_a_reset_by_prefix_that_finds_nothing_suggests_a_window(node: Node) -> None:
    await node.counter.add("page/1")
    await node.counter.add("rate/ada", window=366 * 86_400)
    missed = await command(node, "counter reset --prefix rate/ --yes")
    assert (missed.exit_code, missed.stdout) == (0, "0 keys reset\n")
    assert "--window" in missed.stderr
    for options in ("--prefix page/", "--prefix other/ --window 1m"):
        assert (await command(node, f"counter reset --yes {options}")).stderr == ""


async def test_windows_are_added_to_read_and_listed(node: Node) -> None:
    assert (await command(node, "counter add hits 5 --window 366d --keep 0")).output == "5\n"
    assert (await command(node, "counter get hits --window 366d --ago 1")).output == "0\n"
    assert (await command(node, "counter list --window 366d")).output.split() == ["KEY", "VALUE", "hits", "5"]
    assert "give window too" in (await command(node, "counter add hits --keep 1h")).output


async def test_counters_are_deleted_by_name_or_prefix(node: Node) -> None:
    for key in ("a", "page/1", "page/2"):
        await node.counter.add(key)
    assert (await command(node, "counter delete --prefix page/ --yes")).output == "2 keys deleted\n"
    assert json.loads((await command(node, "counter delete a b --output json")).output)["deleted"] == ["a"]


async def test_counters_are_deleted_one_by_one_at_a_node_of_the_last_release(node: Node) -> None:
    methods = node._servers.client_methods._methods  # noqa: SLF001  that release lacks the method
    del methods["/gossip.v1.CounterService/DeleteMany"]
    await node.counter.add("a")
    assert json.loads((await command(node, "counter delete a b --output json")).output)["deleted"] == ["a"]


async def test_status_shows_what_fills_the_node(node: Node) -> None:
    assert (await command(node, "set add online ada bob --ttl 1h --node-bound")).output == "2\n"
    assert ["sets", "2", "0.0"] in [line.split() for line in (await command(node, "status")).output.splitlines()]


async def test_a_reset_by_prefix_includes_keys_with_hits_only_in_the_previous_window(node: Node) -> None:
    year, writes = 366 * 86_400, node.engine.writes
    previous = writes.current_window("rate/ada", year * 1000, node.driver.now()).earlier()
    node.driver.write(lambda now: writes.add(previous, 5, now, keep=year * 1000))
    assert await node.counter.get("rate/ada", window=year, ago=1) == 5
    assert (await command(node, "counter reset --prefix rate/ --yes --window 366d")).exit_code == 0
    assert await node.counter.get("rate/ada", window=year, ago=1) == 0


async def test_clearing_a_set_includes_elements_that_are_hidden_while_their_node_is_down() -> None:
    async with cluster(2) as (a, b):
        elements = [*map(str, range(1_200)), b"bytes"]
        for start in 0, 1_000:
            await b.set.add("on/large", *elements[start : start + 1_000], node_bound=True)
        for key in "named", "on/mixed", "other":
            await b.set.add(key, "hidden", node_bound=True)
        await b.set.add("on/mixed", "visible")
        await a.reach(await b.kv.put("last", ""))
        await b.stop()
        await until(lambda: not a.engine.store.sets.elements("other"))
        result = await command(a, "set clear --prefix on/ --yes --output json")
        assert json.loads(result.output)["cleared"] == ["on/large", "on/mixed"]
        assert (await command(a, "set clear named")).output == "1 key cleared\n"
        remaining = [await a.set.remove(key, "hidden", "visible") for key in ("named", "on/mixed", "other")]
        assert remaining == [0, 0, 1]
        assert not a.engine.store.sets.stored_additions("on/large", elements)


async def test_a_delete_by_prefix_includes_keys_that_are_hidden_while_their_node_is_down() -> None:
    async with cluster(2) as (a, b):
        await b.set.add("lock/set", "element", node_bound=True)
        await b.kv.put("other", "kept", node_bound=True)
        await a.reach(await b.kv.put("lock/hidden", "b", node_bound=True))
        await a.kv.put("lock/visible", "a", node_bound=True)
        await b.stop()
        await until(lambda: a.engine.store.registers.get("lock/hidden") is None)
        result = await command(a, "kv delete --prefix lock/ --yes --output json")
        assert json.loads(result.output)["deleted"] == ["lock/hidden", "lock/visible"]
        assert not (await a.kv.delete("lock/hidden")).found
