"""Real node processes for tests: started through the CLI, located by their log, and always stopped."""

import asyncio
import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Self

from gossip_grpc.client import AsyncClient
from tests.support.settling import wait_until_settled

# Daemons of different tests, or of different runs of a program such as `make compare`, must not share ./gossip-data.
# `--data-dir` overrides this.
os.environ["DEFAULT_GOSSIP_IN_MEMORY"] = "on"

DEADLINE = 180.0
"""Timeout in seconds for every wait. It is generous, and never a measure of speed."""


AS_FIRST = ("unshare", "--user", "--map-root-user", "--pid", "--kill-child", "--mount-proc")
"""A command prefix that runs a program as PID 1, as in a container."""


def first_of(process: asyncio.subprocess.Process) -> int:
    """The PID, outside its namespace, of the process that `AS_FIRST` runs as PID 1."""
    [child] = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    return int(child)


class NodeProcess:
    """One `gossip-grpc node` process. Its log is read continuously, so that it never blocks on a full pipe."""

    module = "gossip_grpc"

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.log: list[dict[str, Any]] = []
        self.other: list[str] = []
        self._logged = asyncio.Condition()
        self._reader = asyncio.create_task(self._read())
        self.peer_address = ""
        self.client_address = ""

    @classmethod
    async def start(
        cls, *flags: str, env: dict[str, str] | None = None, listen: bool = True, command: Sequence[str] = ()
    ) -> Self:
        """Start a node on free ports, and wait until it serves. `command` is a prefix, such as `ip netns exec NAME`."""
        ports = ("--peer-listen", "127.0.0.1:0", "--client-listen", "127.0.0.1:0") if listen else ()
        node = cls(
            await asyncio.create_subprocess_exec(
                *command,
                sys.executable,
                "-m",
                cls.module,
                "node",
                *ports,
                *flags,
                stdout=asyncio.subprocess.DEVNULL,
                stderr=asyncio.subprocess.PIPE,
                env={**os.environ, **(env or {})},
            )
        )
        try:
            started = await node.wait_for_log("node started")
        except BaseException:
            await node.close()
            raise
        node.peer_address = started["peer_address"]
        node.client_address = started["client_address"]
        return node

    async def wait_for_log(self, event: str, **facts: Any) -> dict[str, Any]:
        """Wait for a line of the log, and return it."""

        def found() -> dict[str, Any] | None:
            for line in self.log:
                if line["event"] == event and all(line.get(name) == value for name, value in facts.items()):
                    return line
            return None

        async with asyncio.timeout(DEADLINE), self._logged:
            await self._logged.wait_for(lambda: found() or self._reader.done())
        line = found()
        assert line is not None, f"the node ended without logging {event!r}: {self.log} {self.other}"
        return line

    def client(self) -> AsyncClient:
        """A client of this node."""
        return AsyncClient(self.client_address)

    def kill(self) -> None:
        """SIGKILL."""
        self.process.kill()

    def terminate(self) -> None:
        """SIGTERM."""
        self.process.send_signal(signal.SIGTERM)

    async def wait(self) -> int:
        """Wait for the process to exit, and return its exit code."""
        async with asyncio.timeout(DEADLINE):
            await self.process.wait()
            await self._reader
        assert self.process.returncode is not None
        return self.process.returncode

    async def close(self) -> None:
        """Kill the process if it is still running."""
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()
        await self._reader

    async def _read(self) -> None:
        assert self.process.stderr is not None
        async for raw in self.process.stderr:
            text = raw.decode().rstrip()
            async with self._logged:
                try:
                    self.log.append(json.loads(text))
                except json.JSONDecodeError:
                    self.other.append(text)
                self._logged.notify_all()
        async with self._logged:
            self._logged.notify_all()


@asynccontextmanager
async def cluster(count: int, *flags: str) -> AsyncIterator[list[NodeProcess]]:
    """Start n0 ... n<count-1>, the first without seeds, and wait until they have settled."""
    nodes: list[NodeProcess] = []
    try:
        nodes.append(await NodeProcess.start("--node-id", "n0", *flags))
        joined = [
            NodeProcess.start("--node-id", f"n{i}", "--join", nodes[0].peer_address, *flags) for i in range(1, count)
        ]
        nodes += await asyncio.gather(*joined)
        await settle(nodes)
        yield nodes
    finally:
        await asyncio.gather(*(node.close() for node in nodes))


async def settle(nodes: list[NodeProcess]) -> None:
    """Wait until the nodes have settled."""
    async with AsyncExitStack() as stack:
        await wait_until_settled(*[await stack.enter_async_context(node.client()) for node in nodes])


async def agree(nodes: list[NodeProcess], *, members: int | None = None) -> None:
    """Wait until all nodes have the same fingerprint and coverage, and know that many members if given."""
    async with asyncio.timeout(DEADLINE):
        while True:
            states = await asyncio.gather(*(_state(node) for node in nodes))
            if all(state == states[0] for state in states) and (members is None or states[0][2] == members):
                return
            await asyncio.sleep(0.05)  # there is no event to wait for


async def _state(node: NodeProcess) -> tuple[object, object, int]:
    async with node.client() as client:
        status = await client.status()
    return status.fingerprint, status.coverage, status.members
