"""Real Consul servers on loopback, which contact nothing else."""

import asyncio
import contextlib
import json
import signal
import tempfile
from collections.abc import AsyncIterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from bench.children import find_free_port, run_process
from bench.cluster import START_TIMEOUT, Cluster
from bench.peers import programs
from bench.peers.servers import Server


def call(address: str, method: str, path: str, body: object = None) -> Any:
    """Make a request under `/v1/`, and return its JSON. Raise OSError unless it succeeds."""
    with contextlib.closing(HTTPConnection(address, timeout=30)) as connection:
        connection.request(method, f"/v1/{path}", None if body is None else json.dumps(body))
        response = connection.getresponse()
        data = response.read()
    if response.status != 200:
        raise OSError(f"{method} {path} gave {response.status}: {data.decode()}")
    return json.loads(data or "null")


@contextlib.asynccontextmanager
async def consul(count: int) -> AsyncIterator[Server]:
    """Servers n00, n01, ... with disks. The leader's HTTP address comes first."""
    members = [{name: find_free_port() for name in ("http", "serf_lan", "server")} for _ in range(count)]
    with tempfile.TemporaryDirectory(prefix="gossip-consul-") as directory, contextlib.ExitStack() as stack:
        pids = []
        for number, ports in enumerate(members):
            settings = {
                "node_name": f"n{number:02}",
                "data_dir": f"{directory}/{number}",
                "server": True,
                "bootstrap_expect": count,
                "bind_addr": "127.0.0.1",
                "client_addr": "127.0.0.1",
                "ports": ports | {"dns": -1, "serf_wan": -1, "grpc": -1},
                "retry_join": [f"127.0.0.1:{members[0]['serf_lan']}"] if number else [],
                "retry_interval": "1s",
                "disable_update_check": True,
                "disable_anonymous_signature": True,
                "limits": {"http_max_conns_per_client": 20_000, "rpc_max_conns_per_client": 20_000},
                "performance": {"raft_multiplier": 1},  # as its manual recommends for production
            }
            (file := Path(directory, f"{number}.json")).write_text(json.dumps(settings))
            command = programs.consul(), "agent", "-config-file", str(file)
            pids.append(stack.enter_context(run_process(*command, stop=signal.SIGKILL)))
        addresses = {f"127.0.0.1:{ports['server']}": f"127.0.0.1:{ports['http']}" for ports in members}
        for address in addresses.values():
            await wait_until_served(address, "catalog/nodes")
        leader = addresses[call(address, "GET", "status/leader")]
        yield Server(leader, pids, sorted(addresses.values(), key=lambda one: one != leader))


@contextlib.asynccontextmanager
async def nodes_with_http(count: int) -> AsyncIterator[Server]:
    """As many voters with disks, to compare with them. The deciding member's HTTP address comes first."""
    with tempfile.TemporaryDirectory(prefix="gossip-bench-") as directory:
        settings = {"data_dir": f"{directory}/{{node_id}}", "http_listen": "127.0.0.1:0"}
        async with Cluster(count, settings, has_voters=True) as cluster:
            deciding = (await cluster.statuses())[0].deciding_member
            nodes = sorted(cluster.nodes, key=lambda node: node.node_id != deciding)
            await wait_until_served(nodes[0].http_address, "catalog/services")
            yield Server(nodes[0].http_address, [node.pid for node in nodes], [node.http_address for node in nodes])


async def wait_until_served(address: str, path: str) -> None:
    """Poll until a read succeeds."""
    async with asyncio.timeout(START_TIMEOUT):
        while True:
            with contextlib.suppress(OSError):
                await asyncio.to_thread(call, address, "GET", path)
                return
            await asyncio.sleep(0.2)
