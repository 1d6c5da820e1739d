"""Each main feature, once, on three node processes: written or offered at one node, and seen at another.

`make test` always runs these tests. The folders have the details of each feature.
"""

import asyncio
import json
import sys
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
import pytest_asyncio

from gossip_grpc import Node
from tests.node.discovery.test_dns import ask as ask_dns
from tests.node.discovery.test_dns import data, query
from tests.node.web.test_http import ask as ask_http
from tests.support import nodes, processes
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE, NodeProcess

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster():
    """The clients `a`, `b` and `c` of the nodes `all`. The last node also has an HTTP port and a DNS port."""
    async with AsyncExitStack() as stack:
        started = await stack.enter_async_context(processes.cluster(2))  # it closes every node of the list
        http, dns = free_ports(2)
        flags = "--node-id", "n2", "--join", started[0].peer_address, "--http-listen", http, "--dns-listen", dns
        started.append(await NodeProcess.start(*flags))
        await processes.settle(started)
        a, b, c = [await stack.enter_async_context(node.client()) for node in started]
        yield SimpleNamespace(all=started, a=a, b=b, c=c, http_address=http, dns_address=dns)


async def wait_for(read, is_expected):
    async with asyncio.timeout(DEADLINE):
        while not is_expected(await read()):  # noqa: ASYNC110  the state is in another process
            await asyncio.sleep(0.02)


async def test_keys_counters_and_sets_replicate(cluster):
    await cluster.a.kv.put("greeting", "hello")
    for client, element in ((cluster.a, "apple"), (cluster.b, "pear")):
        await client.counter.add("jobs", 2)
        await client.set.add("fruit", element)
    await processes.agree(cluster.all)
    assert (await cluster.c.kv.get("greeting")).value == "hello"
    assert await cluster.c.counter.get("jobs") == 4
    assert set(await cluster.c.set.get("fruit")) == {"apple", "pear"}


async def test_a_mirror_sees_a_key_come_and_expire(cluster):
    async with cluster.b.kv.mirror("flags/") as mirror:
        await cluster.a.kv.put("flags/sale", "on")
        await nodes.until(lambda: "flags/sale" in mirror)
        await cluster.a.kv.put("flags/sale", "ending", ttl=1)
        await nodes.until(lambda: "flags/sale" not in mirror)


async def test_an_event_reaches_a_subscriber(cluster):
    async with asyncio.timeout(DEADLINE), cluster.b.event.subscribe("deploys/*") as messages:
        await cluster.a.event.publish("deploys/web", "v1")
        while (event := (await anext(messages)).event) is None:
            pass  # a notice that the subscription is live
    assert (event.topic, event.payload) == ("deploys/web", "v1")


async def test_a_registered_instance_is_found_by_lookup_and_by_dns(cluster):
    async with cluster.a.register("web", 8080):
        await wait_for(lambda: cluster.c.resolve("web"), lambda found: [one.port for one in found] == [8080])
        assert data(await ask_dns(cluster, query("web.service.gossip"))) == ["127.0.0.1"]
    await wait_for(lambda: cluster.c.resolve("web"), lambda found: not found)


async def test_a_query_is_answered_at_another_node(cluster):
    async with cluster.b.query.respond("greet", lambda asked: f"hello, {asked.payload}"):
        answers = await cluster.a.query.ask("greet", "world", nodes=["n1"], timeout=30)
    assert [(answer.node_id, answer.payload) for answer in answers] == [("n1", "hello, world")]


async def test_a_rate_limit_is_shared(cluster):
    window = 366 * 86_400
    with cluster.a.counter.limiter() as first, cluster.b.counter.limiter() as second:
        assert (await first.hit_async("login", 1, window=window)).allowed
        await wait_for(lambda: cluster.b.counter.get("login", window=window), bool)
        assert not (await second.hit_async("login", 1, window=window)).allowed


async def test_the_command_line_writes_a_key_that_http_reads(cluster):
    arguments = "kv", "put", "colour", "blue", "--address", cluster.all[2].client_address
    command = await asyncio.create_subprocess_exec(sys.executable, "-m", "gossip_grpc", *arguments)
    assert await asyncio.wait_for(command.wait(), DEADLINE) == 0
    path, headers = "/gossip.v1.KeyValueService/Get", {"content-type": "application/json"}
    response = await ask_http(cluster.http_address, path, method="POST", body=b'{"key": "colour"}', headers=headers)
    assert json.loads(response.text)["entry"]["value"] == {"text": "blue"}


async def test_an_embedded_node_joins_and_hands_over_its_writes(cluster):
    async with Node(nodes.config("embedded", join=(cluster.all[0].peer_address,))) as node:
        await node.wait_ready()
        await node.counter.add("embedded", 7)
    await wait_for(lambda: cluster.b.counter.get("embedded"), lambda count: count == 7)


async def test_a_killed_node_is_declared_dead(cluster):
    node = await NodeProcess.start("--node-id", "victim", "--join", cluster.all[0].peer_address)
    try:
        await processes.agree([*cluster.all, node], members=4)  # a node syncs before it announces itself
        node.kill()
        await wait_for(cluster.b.members, lambda found: ("victim", "dead") in [(m.node_id, m.status) for m in found])
    finally:
        await node.close()


async def test_a_write_survives_the_kill_of_the_only_node(tmp_path):
    async with processes.cluster(1, "--data-dir", str(tmp_path)) as [node], node.client() as client:
        await client.kv.put("durable", "yes")
        node.kill()
    async with Node(nodes.config("n0", data_dir=str(tmp_path))) as restarted:
        assert (await restarted.kv.get("durable")).value == "yes"
