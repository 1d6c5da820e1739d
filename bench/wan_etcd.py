"""An etcd cluster on the hosts of wan.py, used through its JSON gateway. It needs a path between all members."""

import asyncio
import json
import time
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse
from signal import SIGKILL
from threading import Thread

from bench.children import run_process
from bench.peers import programs
from tests.sites.offices import Offices
from tests.support.networks import CLIENT_PORT, WAIT_TIMEOUT

TUNING = ("--heartbeat-interval=220", "--election-timeout=2200")
"""Milliseconds: the longest round trip and ten times that, as etcd's tuning guide advises."""


def _encode(data: bytes) -> str:
    return b64encode(data).decode()


def _post(connection: HTTPConnection, method: str, body: object) -> HTTPResponse:
    connection.request("POST", f"/v3/{method}", json.dumps(body).encode())
    response = connection.getresponse()
    if response.status != 200:
        raise HTTPException(response.read().decode())
    return response


class EtcdStore:
    def __init__(self, addresses: dict[str, str]) -> None:
        self._addresses = addresses
        self._connections = {node: HTTPConnection(address, timeout=10) for node, address in addresses.items()}

    async def put(self, node: str, key: str, value: bytes) -> None:
        body = {"key": _encode(key.encode()), "value": _encode(value)}
        await asyncio.to_thread(lambda: _post(self._connections[node], "kv/put", body).read())

    async def watch_flags(self, node: str, on_key: Callable[[str], object]) -> None:
        body = {"create_request": {"key": _encode(b"flag/"), "range_end": _encode(b"flag0")}}
        lines = await asyncio.to_thread(_post, HTTPConnection(self._addresses[node]), "watch", body)
        loop = asyncio.get_running_loop()

        def read_events() -> None:
            with suppress(OSError, HTTPException):  # the server is killed at the end
                for line in lines:
                    for event in json.loads(line).get("result", {}).get("events", ()):
                        loop.call_soon_threadsafe(on_key, b64decode(event["kv"]["key"]).decode())

        Thread(target=read_events, daemon=True).start()

    async def wait_for_leader(self) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT
        for node, connection in self._connections.items():
            while True:
                try:
                    await self.put(node, "ready", b"")
                    break
                except OSError, HTTPException:
                    if time.monotonic() > deadline:
                        raise
                    connection.close()
                    await asyncio.sleep(1)  # before the retry


@asynccontextmanager
async def run_etcd(offices: Offices, nodes: Sequence[str]) -> AsyncIterator[EtcdStore]:
    """Run a member for each node, without TLS."""
    command, hosts = programs.server("etcd"), {node: offices.hosts[node] for node in nodes}
    members = ",".join(f"{node}=http://{host.peer_address}" for node, host in hosts.items())
    with ExitStack() as stack:
        for node, host in hosts.items():
            peer, client = f"http://{host.peer_address}", f"http://{host.address}:{CLIENT_PORT}"
            flags = (
                *(f"--name={node}", f"--data-dir={offices.folder / node}", f"--initial-cluster={members}", *TUNING),
                *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
                *(f"--listen-client-urls={client}", f"--advertise-client-urls={client}"),
            )
            stack.enter_context(run_process(*host.command(), command, *flags, stop=SIGKILL))
        store = EtcdStore({node: f"{host.address}:{CLIENT_PORT}" for node, host in hosts.items()})
        await store.wait_for_leader()
        yield store
