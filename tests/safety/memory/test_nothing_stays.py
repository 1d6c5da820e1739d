"""After any call has run thousands of times, and its data is deleted and purged, a node holds no more objects."""

import asyncio
import itertools
import json
import os
import signal
from collections import Counter
from contextlib import suppress

import pytest
import pytest_asyncio

from gossip_grpc import GossipError
from gossip_grpc.common.platforms.file_limit import raise_file_limit
from gossip_grpc.node.web.http import LINGER_TIMEOUT
from tests.safety.memory.callers import Addresses, Ending, Load, list_senders, read_document, request_once
from tests.safety.memory.rows import ROWS, HttpRequest
from tests.support.engines import ENGINES
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.soak, pytest.mark.asyncio(loop_scope="module")]

CALLS = int(os.environ.get("SAFETY_CALLS", "2000"))

NOISE_BLOCKS = 150
"""The allocations by which two censuses of an idle node differ."""

GROUP_ROWS = 8

numbers = itertools.count()


class CountedNode(NodeProcess):
    module = "tests.safety.memory.counted_daemon"

    async def take_census(self):
        self.log.clear()
        self.process.send_signal(signal.SIGUSR1)
        return await self.wait_for_log("census")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def find_node(tmp_path_factory):
    """Starts one node for each engine, which serves all of its rows."""
    nodes = {}

    async def find(engine):
        if engine not in nodes:
            flags = f"--data-dir={tmp_path_factory.mktemp(engine)}", "--log-format=json"
            node = nodes[engine] = await CountedNode.start(
                *flags,
                "--http-listen=127.0.0.1:0",
                env={"GOSSIP_CLIENT_ENGINE": engine, "GOSSIP_GOSSIP_INTERVAL": "0.1"},
            )
            node.addresses = Addresses(node.client_address, (await node.wait_for_log("node started"))["http_address"])
        return nodes[engine]

    raise_file_limit()
    yield find
    for node in nodes.values():
        await node.close()


async def create_subjects(to, row, count):
    """Return new names, for which exists what the row refers to."""
    names = [f"n{next(numbers)}" for _ in range(count)]
    if row.needs == "PUT /v1/session/create":
        created = [await request_once(to.http, ROWS[row.needs].build(name, False)) for name in names]
        return [json.loads(body)["ID"] for _, _, body in created]
    if row.needs:
        await list_senders(ROWS[row.needs], "nghttp2")[0](to, Load(ROWS[row.needs], names))
    return names


async def run_calls(node, engine, row, count):
    ways = list(itertools.product(list_senders(row, engine), Ending))
    each = max(int(count * row.share) // len(ways), 1)
    names = await create_subjects(node.addresses, row, each * len(ways))
    loads = (send(node.addresses, Load(row, names[at :: len(ways)], ending)) for at, (send, ending) in enumerate(ways))
    outcomes = sum(await asyncio.gather(*loads), Counter())  # together, because most of them mainly wait
    assert not outcomes.keys() & {"UNIMPLEMENTED", "501"}, outcomes
    assert not [line for line in node.log if line.get("level") in ("error", "critical")]


async def delete_everything(node):
    """Delete what does not expire."""

    async def put(target, body=b""):
        await request_once(node.addresses.http, HttpRequest("PUT", f"/v1/{target}", body))

    async def read(target):
        return await read_document(node.addresses.http, f"/v1/{target}")

    for session in await read("session/list"):
        await put(f"session/destroy/{session['ID']}")
    await put("kv/small?cas=0")  # the deciding member keeps its last group of writes, whose size would vary
    await put("agent/maintenance?enable=false")
    for kind in "service", "check":
        for name in await read(f"agent/{kind}s"):
            await put(f"agent/{kind}/deregister/{name}")
    for machine in await read("catalog/nodes"):
        await put("catalog/deregister", json.dumps({"Node": machine["Node"]}).encode())
    async with node.client() as client:
        await client.set_tags({})
        async for entry in client.kv.list():
            await client.kv.delete(entry.key, durability="memory")
        async for counter in client.counter.list():
            await client.counter.delete(counter.key, durability="memory")
        async for summary in client.set.list():
            await client.set.remove(summary.key, "element", durability="memory")
        async for order in client.list_maintenance():
            with suppress(GossipError):
                await client.end_maintenance(order.service, order.port, address=order.address)


async def purge(node):
    """Delete the data, and let time pass until its records are gone. Returns the node's census."""
    for _ in range(6):  # a write that its client has abandoned may arrive late
        await delete_everything(node)
        if not (census := await node.take_census())["records"]:
            return census
    pytest.fail(f"records stay: {census['records']}")


async def find_leak(node, engine, rows):
    """Describe what stays after the calls of some rows. Empty if nothing does."""

    async def run_rows(count):
        for row in rows:
            await run_calls(node, engine, row, count)
            await delete_everything(node)
        return await purge(node)

    before = await run_rows(CALLS // 10)  # imports their code, and fills the free lists
    after = await run_rows(CALLS)
    if after["blocks"] > before["blocks"] + NOISE_BLOCKS:  # closed connections may still have been lingering
        await asyncio.sleep(LINGER_TIMEOUT)
        after = await purge(node)
    if (added := after["blocks"] - before["blocks"]) <= NOISE_BLOCKS:
        return ""
    types = Counter(after["types"]) - Counter(before["types"])
    grown = [one for key, one in after["large"].items() if one[0] > before["large"].get(key, [0])[0] + 20]
    return f"{added} blocks stay: {types.most_common(8)}, in {grown} {after['holders']}"


@pytest.fixture(scope="module")
def screened():
    """Whether the group of each row has left nothing, by engine and row."""
    return {}


@pytest.mark.parametrize(
    ("engine", "row"),
    [(engine, row) for engine in ENGINES for row in ROWS.values() if list_senders(row, engine)],
    ids=str,
)
async def test_nothing_stays(find_node, screened, request, engine, row):
    """The next selected rows share their censuses, and the noise of one row. Each runs alone only if they fail."""
    node = await find_node(engine)
    if (engine, row) not in screened:
        selected = [one.callspec.params for one in request.session.items if one.originalname == "test_nothing_stays"]
        rows = [one["row"] for one in selected if one["engine"] == engine]
        group = [(engine, one) for one in rows[rows.index(row) :][:GROUP_ROWS]]
        screened.update(dict.fromkeys(group, False))
        if len(group) > 1:
            screened.update(dict.fromkeys(group, not await find_leak(node, engine, [one for _, one in group])))
    assert screened[engine, row] or not (leak := await find_leak(node, engine, [row])), leak
