"""`gossip-grpc xds` with 10,000 tagged instances and 2,000 connections, under the usual limit of 1,024 open files."""

import asyncio
import sys
from typing import Any

import grpc
import pytest
from envoy_data_plane.envoy.service.discovery.v3 import DiscoveryRequest

from gossip_grpc import Node
from gossip_grpc.common.platforms.file_limit import raise_file_limit
from gossip_grpc.integrations.xds.resources import ENDPOINTS_TYPE
from gossip_grpc.integrations.xds.server import ADS_SERVICE
from tests.integrations.test_xds_clients import CLI, ROOT, run_program, wait_for_port
from tests.support.processes import DEADLINE

INSTANCES, CLIENTS = 10_000, 2_000
ADDRESS = "127.1.2.3"
TAGS = [f"label-{number}={'x' * 55}" for number in range(20)]


async def run_clients(target: str, services: int) -> None:
    """Print the numbers of endpoints that the clients receive, first initially and then after a change."""
    raise_file_limit()
    channels = [grpc.aio.insecure_channel(target, [("grpc.use_local_subchannel_pool", 1)]) for _ in range(CLIENTS)]

    async def subscribe(number: int) -> Any:
        method: Any = channels[number].stream_stream(
            f"/{ADS_SERVICE}/StreamAggregatedResources", bytes, lambda raw: raw.count(ADDRESS.encode())
        )
        call = method(timeout=DEADLINE, wait_for_ready=True)
        await call.write(DiscoveryRequest(type_url=ENDPOINTS_TYPE, resource_names=[f"s{number % services}"]))
        return call

    calls = await asyncio.gather(*map(subscribe, range(CLIENTS)))
    for stage in ("initial", "changed"):
        print(stage, *set(await asyncio.gather(*(call.read() for call in calls))), flush=True)  # noqa: T201


@pytest.mark.long
@pytest.mark.parametrize("services", [100, pytest.param(1, marks=pytest.mark.soak)])
async def test_every_client_gets_all_instances_and_then_a_change(node: Node, services: int) -> None:
    for number in range(INSTANCES):
        await node.renew(f"s{number % services}", number + 1, address=ADDRESS, tags=TAGS, ttl=3_600)
    command = ("prlimit", "--nofile=1024:", *CLI, "xds", "--listen", "127.0.0.1:0", "--address", node.client_address)
    async with run_program(*command) as server:
        # The clients have their own process, because gRPC uses poll(2) in this one.
        arguments = __file__, f"127.0.0.1:{await wait_for_port(server)}", str(services)
        async with run_program(sys.executable, *arguments, PYTHONPATH=str(ROOT)) as clients:
            assert await clients.wait_for_line("initial ") == f"initial {INSTANCES // services}"
            for number in range(services):
                await node.renew(f"s{number}", number + 1, address=ADDRESS, draining=True, ttl=3_600)
            assert await clients.wait_for_line("changed ") == f"changed {INSTANCES // services - 1}"


if __name__ == "__main__":
    asyncio.run(run_clients(sys.argv[1], int(sys.argv[2])))
