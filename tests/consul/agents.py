"""Two kinds of cluster behind Consul's API, on loopback and with disks: real Consul, and three nodes."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, NamedTuple

from bench.peers import programs
from tests.consul.tools import WAIT_TIMEOUT
from tests.support.ports import closed_port, free_ports

AGENTS = ("n0", "n1")
"""The members that both kinds have. Consul's first is its server."""

THIRD_NODE = "n2"


class Request(NamedTuple):
    method: str
    path: str
    """What follows `/v1/`."""
    body: str = ""


class Response(NamedTuple):
    status: int
    """0 if there was no response."""
    body: Any
    index_header: str | None = None


class Cluster:
    """Processes that can be restarted with their addresses and their data.

    Attributes:
        addresses: each member's HTTP address.
        folder: has each member's data and log.
    """

    def __init__(self, folder: Path, addresses: Mapping[str, str], commands: Mapping[str, Sequence[str]]) -> None:
        self.addresses = addresses
        self.folder = folder
        self._commands = commands
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    @contextmanager
    def run(self) -> Iterator[Cluster]:
        """Start the members, and kill them at the end."""
        try:
            for member in self.addresses:
                self._start(member)
            self._wait_until_ready()
            yield self
        finally:
            for process in self._processes.values():
                process.kill()
                process.wait()

    def restart(self, member: str, stop: signal.Signals) -> None:
        self._processes[member].send_signal(stop)
        self._processes[member].wait(WAIT_TIMEOUT)
        self._start(member)
        self._wait_until_ready()

    def send(self, member: str, requests: Iterable[Request]) -> list[Response]:
        """Send requests in turn, on one connection."""
        with closing(HTTPConnection(self.addresses[member], timeout=30)) as connection:
            return [_exchange(connection, request) for request in requests]

    def call(self, member: str, method: str, path: str, body: object = None) -> Response:
        return self.send(member, [Request(method, path, "" if body is None else json.dumps(body))])[0]

    def _start(self, member: str) -> None:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("CONSUL_", "GOSSIP_"))}
        with (self.folder / f"{member}.log").open("ab") as log:
            self._processes[member] = subprocess.Popen(
                self._commands[member], stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=inherited
            )

    def _wait_until_ready(self) -> None:
        def is_ready(member: str) -> bool:
            assert self._processes[member].poll() is None, (self.folder / f"{member}.log").read_text()
            nodes = self.call(member, "GET", "catalog/nodes")
            is_listed = nodes.status == 200 and {node["Node"] for node in nodes.body} >= self.addresses.keys()
            return is_listed and self.call(member, "GET", "kv/none?consistent").status == 404

        wait_until(lambda: all(map(is_ready, self.addresses)), f"the cluster in {self.folder} to be ready")


def plan_consul(folder: Path) -> Cluster:
    """A server and a client agent of real Consul, which contact nothing else."""
    addresses, commands, seed = {}, {}, closed_port()
    for member in AGENTS:
        is_server = member == AGENTS[0]
        addresses[member], gossip, server = free_ports(3)
        ports = {"http": addresses[member], "serf_lan": seed if is_server else gossip, "server": server}
        settings = {
            "node_name": member,
            "data_dir": str(folder / member),
            "server": is_server,
            "bootstrap": is_server,
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            "ports": {name: int(one.rpartition(":")[2]) for name, one in ports.items()} | {"dns": -1, "serf_wan": -1},
            "retry_join": [] if is_server else [seed],
            "retry_interval": "200ms",
            "disable_update_check": True,
            "performance": {"raft_multiplier": 1},
            "session_ttl_min": "1s",
            # Whether a restart ends the agent's sessions must not depend on how long the restart takes.
            "leave_on_terminate": False,
            "gossip_lan": {"suspicion_mult": 100},
        }
        (file := folder / f"{member}.json").write_text(json.dumps(settings))
        commands[member] = [programs.consul(), "agent", "-config-file", str(file)]
    return Cluster(folder, addresses, commands)


def plan_nodes(folder: Path) -> Cluster:
    """Three voters with the default settings."""
    members = (*AGENTS, THIRD_NODE)
    addresses, peers = (dict(zip(members, free_ports(3), strict=True)) for _ in range(2))
    commands = {
        member: [
            *(sys.executable, "-m", "gossip_grpc", "node", f"--node-id={member}", f"--data-dir={folder / member}"),
            *(f"--peer-listen={peers[member]}", f"--client-listen={closed_port()}"),
            *(f"--http-listen={addresses[member]}", f"--initial-voters={','.join(members)}"),
            *(f"--join={address}" for other, address in peers.items() if other != member),
        ]
        for member in members
    }
    return Cluster(folder, addresses, commands)


def wait_until(is_done: Callable[[], object], description: str, timeout: float = WAIT_TIMEOUT) -> None:
    """Poll other processes, and raise TimeoutError if they take too long."""
    deadline = time.monotonic() + timeout
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {timeout:.0f} s for {description}")
        time.sleep(0.05)


def _exchange(connection: HTTPConnection, request: Request) -> Response:
    try:
        connection.request(request.method, f"/v1/{request.path}", request.body.encode())
        response = connection.getresponse()
        text = response.read().decode()
    except (OSError, HTTPException) as error:
        connection.close()
        return Response(0, repr(error))
    is_json = text and response.getheader("Content-Type", "").startswith("application/json")
    return Response(response.status, json.loads(text) if is_json else text, response.getheader("X-Consul-Index"))
