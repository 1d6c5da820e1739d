"""What a small request can make a node hold is refused, or is charged to the budget."""

import json
import tracemalloc
from contextlib import AsyncExitStack, aclosing

import grpc
import pytest

from gossip_grpc import Node
from gossip_grpc.errors import LimitError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node import memory_budget
from gossip_grpc.node.fleet import service_lists
from gossip_grpc.node.memory_budget import Use
from gossip_grpc.node.server.methods import MAX_REQUEST_ITEMS
from gossip_grpc.node.web.consul import catalog
from gossip_grpc.node.web.requests import MAX_TOKENS
from tests.node.discovery.test_dns import ask, query
from tests.safety.cases import METHODS
from tests.safety.memory.callers import request_once
from tests.safety.memory.rows import HttpRequest
from tests.safety.transports import path_of
from tests.support.budgets import limit_calls
from tests.support.nodes import config
from tests.support.tiny_items import encode_tiny_items, list_repeated_paths


@pytest.mark.parametrize("name", ["KeyValueService.PutMany", "LockService.Lock", "DiscoveryService.Watch"])
async def test_a_request_with_too_many_items_is_not_decoded(name):
    raw = encode_tiny_items(next(list_repeated_paths(METHODS[name].input_type)), MAX_REQUEST_ITEMS + 1)
    async with Node(config()) as node, grpc.aio.insecure_channel(node.client_address) as channel:
        with pytest.raises(grpc.aio.AioRpcError, match="more than 65,536 items"):
            await channel.unary_stream(path_of(METHODS[name]))(raw).read()


async def test_a_transaction_with_too_many_values_is_not_parsed():
    async with Node(config(http_listen="127.0.0.1:0")) as node:
        request = HttpRequest("PUT", "/v1/txn", json.dumps([{}] * MAX_TOKENS).encode())
        status, _, body = await request_once(node.http_address, request)
    assert (status, b"too many fields" in body) == (400, True)


async def test_no_read_of_the_catalog_builds_more_than_it_may_send(monkeypatch):
    """Each check repeats all tags, so 30 of these instances give 4 MB of JSON."""
    async with Node(config(http_listen="127.0.0.1:0")) as node:
        for port in range(1, 31):
            service = {"ID": f"web{port}", "Name": "web", "Port": port, "Tags": ["x" * 8_000]}
            body = json.dumps(service | {"Checks": [{"TTL": "1h"}] * 16}).encode()
            assert (await request_once(node.http_address, HttpRequest("PUT", "/v1/agent/service/register", body)))[
                0
            ] == 200
        monkeypatch.setattr(catalog, "MAX_LISTING_BYTES", 100_000)
        monkeypatch.setattr(memory_budget, "MIN_LONE_BYTES", 300_000)
        monkeypatch.setattr(node.running.budget, "measure_headroom", int)
        limit_calls(node, 1_000_000)
        refused = "health/service/web", "health/checks/web", "health/state/any", "catalog/service/web", "catalog/node/a"
        tracemalloc.start()
        try:
            for path, expected in {"catalog/services": 200, "agent/checks": 413, **dict.fromkeys(refused, 413)}.items():
                tracemalloc.reset_peak()
                status, _, _ = await request_once(node.http_address, HttpRequest("GET", f"/v1/{path}"))
                assert (status, tracemalloc.get_traced_memory()[1] < 2_000_000) == (expected, True), path
        finally:
            tracemalloc.stop()


async def test_the_dns_cache_shrinks_with_the_budget_and_is_swept():
    async with Node(config(dns_listen="127.0.0.1:0")) as node:
        [cache] = [one.__self__ for one in node.running.budget.sweeps if "dns" in one.__module__]
        limit_calls(node, 200_000)
        for number in range(20):
            await ask(node, query(f"absent{number}.service.gossip"))
            assert cache.size <= 5_000


def name_caller(name):
    metadata = (("user-agent", name),)
    return type("Caller", (), {"peer": str, "invocation_metadata": lambda: metadata, "time_remaining": lambda: None})


@pytest.fixture
async def watch(monkeypatch):
    """Opens a watch of ten instances, each of which counts as 10 kB, at a node with a budget of 4 MB."""
    monkeypatch.setattr(service_lists, "TRACKED_BYTES", 10_000)
    async with Node(config()) as node, AsyncExitStack() as stack:
        for port in range(1, 11):
            await node.renew("web", port, ttl=3_600)
        limit_calls(node, 4_000_000)

        async def open_watch(client, zone):
            request = discovery_pb2.DiscoveryServiceWatchRequest(service="web", zone=zone, allow_deltas=True)
            methods = node._servers.client_methods  # noqa: SLF001  a transport would charge the call too
            stream = methods.handle_stream("/gossip.v1.DiscoveryService/Watch", request, name_caller(client))
            assert (await anext(await stack.enter_async_context(aclosing(stream)))).instances
            return stream

        open_watch.node = node
        yield open_watch
        await stack.aclose()
        assert node.running.budget.held[Use.WAITS] == 0


async def fill_with_lists(watch, client):
    for number in range(100):
        await watch(client, f"zone{number}")


async def test_a_client_is_charged_for_each_list_that_it_opens_and_not_for_one_that_it_shares(watch):
    with pytest.raises(LimitError, match="of watches and waiting calls"):
        await fill_with_lists(watch, "greedy")
    for _ in range(100):
        await watch("greedy", "zone0")


async def test_the_versions_of_a_list_are_charged_until_their_watchers_have_moved_on(watch):
    held, streams, charged = watch.node.running.budget.held, [], []
    for number in range(4):
        streams.append(await watch("client", ""))
        await watch.node.renew("web", 1, ttl=3_600, tags=[f"v{number}"])
        charged.append(held[Use.WAITS])
    assert charged[-1] >= 400_000
    for stream in streams:
        assert (await anext(stream)).is_delta
    assert held[Use.WAITS] < 250_000


async def test_a_list_that_outgrows_its_clients_share_goes_on_for_other_clients(watch):
    greedy, other = await watch("greedy", "shared"), await watch("other", "shared")
    with pytest.raises(LimitError):
        await fill_with_lists(watch, "greedy")
    for port in range(11, 41):
        await watch.node.renew("web", port, ttl=3_600)
    with pytest.raises(LimitError):
        await anext(greedy)
    limit_calls(watch.node, 5_000_000)
    response = await anext(other)
    assert (len(response.instances), response.is_delta) == (40, False)
