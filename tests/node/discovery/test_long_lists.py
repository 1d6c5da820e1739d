"""No consumer takes an instance that does not fit into one response as absent."""

import json

import pytest

from gossip_grpc import Node
from gossip_grpc.client.operations.discovery import watch_service
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import instances
from tests.cli.test_short_lived import command
from tests.client.facade import CALLERS, running
from tests.support.nodes import config, servicers
from tests.support.processes import DEADLINE

PORTS = range(1, 8)


@pytest.fixture(autouse=True)
def small_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(instances, "MAX_RESPONSE_INSTANCES", 3)


@pytest.fixture
async def crowded(node: Node) -> Node:
    for port in PORTS:
        await node.renew("web", port, ttl=3_600, tags=["v1" if port == 1 else "v2"])
    return node


@pytest.mark.parametrize("kind", CALLERS)
async def test_a_watch_yields_only_complete_lists(kind: type) -> None:
    async with running(kind, config()) as caller:
        for port in PORTS:
            await caller.api.renew("web", port, ttl=3_600)
        async with await caller.api.watch_service("web") as watch:
            for port in PORTS[:3]:
                assert sorted(one.port for one in await watch.read(DEADLINE)) == list(PORTS[port - 1 :])
                await caller.api.deregister("web", port)


def test_a_reconnected_watch_discards_the_parts_of_an_unfinished_list() -> None:
    read = watch_service().read
    for port, offset, has_more in ((1, 0, True), (2, 0, True), (3, 1, False)):
        part = [discovery_pb2.Instance(port=port)]
        found = read(discovery_pb2.DiscoveryServiceWatchResponse(instances=part, offset=offset, has_more=has_more))
    assert [one.port for one in found] == [2, 3]


async def test_a_caller_that_does_not_allow_parts_gets_none(crowded: Node) -> None:
    responses = servicers(crowded).discovery.Watch(discovery_pb2.DiscoveryServiceWatchRequest(), None)
    first = await anext(responses)
    await responses.aclose()
    assert (len(first.instances), first.omitted, first.has_more) == (3, 4, False)


async def test_the_resolve_command_prints_all_matching_instances(crowded: Node) -> None:
    await crowded.renew("web", 8, tags=["v2"], draining=True)
    result = await command(crowded, "service resolve web --tag v2 --output json")
    assert sorted(one["port"] for one in json.loads(result.stdout)) == list(PORTS[1:])
