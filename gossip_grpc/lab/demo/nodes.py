"""Runs the demo's node processes through the normal CLI, reads their addresses from their logs, and always stops them.

Each process has its own session, so that Ctrl-C and SIGHUP reach only the demo, which then stops the nodes.
"""

import asyncio
import json
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path
from types import TracebackType
from typing import Self

from gossip_grpc.client import AsyncClient
from gossip_grpc.common.platforms import children

__all__ = ["CALL_TIMEOUT", "START_TIMEOUT", "STOP_TIMEOUT", "NodeProcess", "NodeProcessError", "NodeProcesses"]

START_TIMEOUT = 120.0
"""Seconds that a process may take to start listening. On a busy machine, Python's startup alone is slow."""

CALL_TIMEOUT = 60.0
"""Deadline of a call in seconds. Only a hung node reaches it."""

STOP_TIMEOUT = 2.0
"""Seconds that all nodes together get to leave gracefully before they are killed."""

_POLL_INTERVAL = 0.01
"""Seconds between polls of a log or a process, since neither has an event to wait for."""

_LOG_TAIL_LINES = 5


class NodeProcessError(Exception):
    """A node failed to start, or exited unexpectedly. The message gives the cause and the end of its log."""


VOTERS = 3
"""The first nodes vote on conditional writes."""


class NodeProcess:
    """One run of `gossip-grpc node`, on free ports of the loopback interface."""

    def __init__(self, node: str, cluster: str, join: Iterable[str], voters: Iterable[str], log: Path) -> None:
        self.node = node
        self.peer_address = ""
        self.client_address = ""
        self.http_address = ""
        self.log = log
        seeds = [part for address in join for part in ("--join", address)]
        with log.open("wb") as stderr:
            self._process = children.start_in_group(
                [
                    *(sys.executable, "-m", "gossip_grpc", "node", "--node-id", node, "--cluster", cluster),
                    *("--peer-listen", "127.0.0.1:0", "--client-listen", "127.0.0.1:0"),
                    *("--http-listen", "127.0.0.1:0", "--log-format", "json", "--in-memory"),
                    *("--initial-voters", ",".join(voters), *seeds),
                ],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=stderr,
                # GOSSIP_* variables are meant for the user's other nodes.
                env={name: value for name, value in os.environ.items() if not name.startswith("GOSSIP_")},
            )
        self.client: AsyncClient

    async def wait_listening(self) -> None:
        """Wait until the node listens.

        Raises:
            NodeProcessError: the process exited, or did not listen in time.
        """
        for _ in range(int(START_TIMEOUT / _POLL_INTERVAL)):
            if self._find_addresses():
                self.client = AsyncClient(self.client_address, timeout=CALL_TIMEOUT)
                return
            if self.exit_code() is not None:
                raise NodeProcessError(self._format_failure(f"exited with code {self.exit_code()}"))
            await asyncio.sleep(_POLL_INTERVAL)
        raise NodeProcessError(self._format_failure(f"did not listen within {START_TIMEOUT:g} seconds"))

    def exit_code(self) -> int | None:
        """The exit code; None while the process runs."""
        return self._process.poll()

    def request_stop(self) -> None:
        """Ask the node to leave, if it is still running."""
        children.request_stop(self._process)

    def kill(self) -> None:
        """Kill the process, and wait briefly for the exit."""
        self._process.kill()
        self._process.wait()

    def _find_addresses(self) -> bool:
        for line in self.log.read_text(encoding="utf-8", errors="replace").splitlines():
            if '"node started"' in line:
                try:
                    event = json.loads(line)
                except json.JSONDecodeError:  # the line is incomplete
                    return False
                self.peer_address, self.client_address = event["peer_address"], event["client_address"]
                self.http_address = event["http_address"]
                return True
        return False

    def _format_failure(self, what: str) -> str:
        tail = self.log.read_text(encoding="utf-8", errors="replace").splitlines()[-_LOG_TAIL_LINES:]
        return "\n".join([f"{self.node} {what}; the end of its log:", *(f"  {line}" for line in tail)])


class NodeProcesses:
    """The nodes n1 ... n<count>. Leaving `async with` in any way stops every process that was started in it.

    Attributes:
        cluster: a random cluster name, so that two demos on one machine never join each other.
        logs: the directory with one log per process; it is removed at the end unless `keep_logs` is set.
    """

    def __init__(self, count: int) -> None:
        self.names = tuple(f"n{number}" for number in range(1, count + 1))
        self.cluster = f"demo-{secrets.token_hex(3)}"
        self.logs = Path(tempfile.mkdtemp(prefix="gossip-grpc-demo-"))
        self.keep_logs = False
        self._processes: list[NodeProcess] = []
        self._current: dict[str, NodeProcess] = {}

    async def start(self, node: str) -> str:
        """Start a node with all running nodes as seeds. Returns its client address once it listens."""
        number = sum(process.node == node for process in self._processes)
        log = self.logs / (f"{node}-{number + 1}.log" if number else f"{node}.log")
        join = [
            process.peer_address
            for process in self._current.values()
            if process.node != node and process.exit_code() is None
        ]
        process = NodeProcess(node, self.cluster, filter(None, join), self.names[:VOTERS], log)
        self._processes.append(process)
        self._current[node] = process
        await process.wait_listening()
        return process.client_address

    async def kill(self, node: str) -> None:
        """Kill a node with SIGKILL, so that it cannot leave gracefully."""
        # Its client stays open, because closing it would cancel calls in flight.
        self._current.pop(node).kill()

    def client(self, node: str) -> AsyncClient:
        """The client of a node that has been started."""
        return self._current[node].client

    def peer_address(self, node: str) -> str:
        """The address at which peers reach a node."""
        return self._current[node].peer_address

    def page(self, node: str) -> str:
        """The URL of a node's web UI."""
        return f"http://{self._current[node].http_address}/"

    def exit_code(self, node: str) -> int | None:
        """The exit code of a node that exited; None if it is running or `kill` stopped it."""
        process = self._current.get(node)
        return process.exit_code() if process else None

    def kill_all(self) -> None:
        """Kill every process immediately."""
        for process in self._processes:
            process.kill()

    async def stop(self) -> None:
        """Stop every process gracefully, and kill those that still run after `STOP_TIMEOUT`."""
        try:
            for process in self._processes:
                process.request_stop()
            for _ in range(int(STOP_TIMEOUT / _POLL_INTERVAL)):
                if all(process.exit_code() is not None for process in self._processes):
                    break
                await asyncio.sleep(_POLL_INTERVAL)
        finally:
            self.kill_all()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            await asyncio.gather(*(process.client.close() for process in self._processes if process.client_address))
            await self.stop()
        finally:
            self.kill_all()
            if not self.keep_logs:
                shutil.rmtree(self.logs, ignore_errors=True)
