"""Real nodes for benchmarks: `gossip-grpc node` processes on free local ports, killed at the end.

A node's addresses are read from its `node started` log line, so no ports have to be chosen in advance.
"""

import asyncio
import contextlib
import json
import os
import sys
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from types import TracebackType
from typing import Self

from bench import processes
from bench.children import ExitWatch
from gossip_grpc.client import AsyncClient, GossipError, Status
from gossip_grpc.process.security import ClusterKeyFile

START_TIMEOUT = 60.0
"""Seconds that a node may take to listen. Twenty nodes start slowly on one core."""

AGREE_TIMEOUT = 120.0
_LOG_LINES = 50
_CONCURRENT_STARTS = 4


class NodeProcess:
    """One `gossip-grpc node` process, with a `client` connected to it.

    Args:
        node_id: the node's name.
        join: peer addresses of seeds.
        settings: other settings by name, such as {"gossip_interval": 0.5}. `{node_id}` in a value is replaced.
    """

    def __init__(self, node_id: str, join: Sequence[str] = (), settings: Mapping[str, object] | None = None) -> None:
        self.node_id = node_id
        self.peer_address = ""
        self.client_address = ""
        self.http_address = ""
        self.wrapper: Sequence[str] = ()  # a command that executes the node, such as prlimit
        self.suspicions = 0  # how often it has logged that a member is suspect or dead
        self.client: AsyncClient
        given: dict[str, object] = {
            "node_id": node_id,
            "peer_listen": "127.0.0.1:0",
            "client_listen": "127.0.0.1:0",
            "log_format": "json",
            **(settings or {}),
        }
        self._key_file = str(given.get("cluster_key_file", ""))
        if join:
            given["join"] = ",".join(join)
        ours = {f"GOSSIP_{name.upper()}": str(value).replace("{node_id}", node_id) for name, value in given.items()}
        # Ignore GOSSIP_* variables, which the user may have set for another node.
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("GOSSIP_")}
        self._environment = inherited | {"DEFAULT_GOSSIP_IN_MEMORY": "on"} | ours
        self._process: asyncio.subprocess.Process | None = None
        self._log: deque[str] = deque(maxlen=_LOG_LINES)
        self._reader: asyncio.Task[None] | None = None
        self._watch: ExitWatch | None = None

    @property
    def pid(self) -> int:
        if self._process is None:
            raise RuntimeError(f"{self.node_id} does not run")
        return self._process.pid

    async def start(self) -> None:
        """Start the process and wait until it listens."""
        self._process = await asyncio.create_subprocess_exec(
            *self.wrapper,
            *(sys.executable, "-m", "gossip_grpc", "node"),
            env=self._environment,
            stdin=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
        )
        try:
            async with asyncio.timeout(START_TIMEOUT):
                await self._read_addresses()
        except TimeoutError as error:
            raise RuntimeError(f"{self.node_id} did not listen within {START_TIMEOUT:g} s:\n{self.log}") from error
        security = ClusterKeyFile(self._key_file) if self._key_file else None
        self.client = AsyncClient(self.client_address, timeout=30.0, security=security)
        self._reader = asyncio.create_task(self._read())
        self._watch = ExitWatch(f"node {self.node_id}", self.pid, lambda: self.log)

    async def kill(self) -> None:
        """Kill the process with SIGKILL."""
        if self._process is None:
            return
        if self._watch is not None:
            self._watch.cancel()
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self._process.wait()
        if self._reader is not None:
            await self._reader
            await self.client.close()

    @property
    def log(self) -> str:
        """The last lines of the node's log."""
        return "".join(self._log)

    def cpu_seconds(self) -> float:
        """CPU time of the process since its start."""
        return processes.cpu_seconds(self.pid)

    def memory_bytes(self) -> int:
        """Resident memory."""
        return processes.memory_bytes(self.pid)

    def _errors(self) -> asyncio.StreamReader:
        if self._process is None or self._process.stderr is None:
            raise RuntimeError(f"{self.node_id} does not run")
        return self._process.stderr

    async def _read_addresses(self) -> None:
        async for line in self._errors():
            self._log.append(line.decode())
            with contextlib.suppress(ValueError):
                event = json.loads(line)
                if event["event"] == "node started":
                    self.peer_address, self.client_address = event["peer_address"], event["client_address"]
                    self.http_address = event.get("http_address", "")
                    return
        raise RuntimeError(f"{self.node_id} ended at its start:\n{self.log}")

    async def _read(self) -> None:
        async for line in self._errors():
            self.suspicions += b"member is suspect" in line or b"member is dead" in line
            self._log.append(line.decode())


class Cluster:
    """Nodes n00, n01, ... that all join through the first one: `async with Cluster(20) as cluster: ...`."""

    def __init__(self, count: int, settings: Mapping[str, object] | None = None, *, has_voters: bool = False) -> None:
        voters = {"initial_voters": ",".join(f"n{number:02}" for number in range(count))} if has_voters else {}
        self.nodes: list[NodeProcess] = []
        self._count = count
        self._settings = {**voters, **(settings or {})}

    async def __aenter__(self) -> Self:
        try:
            first = NodeProcess("n00", settings=self._settings)
            self.nodes.append(first)
            await first.start()
            gate = asyncio.Semaphore(_CONCURRENT_STARTS)
            self.nodes += [
                NodeProcess(f"n{number:02}", [first.peer_address], self._settings) for number in range(1, self._count)
            ]
            async with asyncio.TaskGroup() as starts:
                for node in self.nodes[1:]:
                    starts.create_task(_start_limited(gate, node.start))
            await self.wait_converged()
        except BaseException:
            await self._kill()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._kill()
        if error is not None:
            print(*(f"{node.node_id} logged last: {node.log}" for node in self.nodes if node.log), file=sys.stderr)

    async def statuses(self) -> list[Status]:
        """The status of each node."""
        return [await node.client.status() for node in self.nodes]

    async def wait_converged(self, records: int | None = None) -> list[Status]:
        """Wait until all nodes are ready, know each other and have converged, with `records` records if given."""

        def same(statuses: list[Status]) -> bool:
            seen = {(s.fingerprint, s.members, tuple(sorted(s.coverage.items()))) for s in statuses}
            return (
                len(seen) == 1
                and all(s.ready for s in statuses)
                and statuses[0].members >= self._count
                and records in (None, statuses[0].records)
            )

        deadline = time.monotonic() + AGREE_TIMEOUT
        statuses: list[Status] = []
        while time.monotonic() < deadline:
            with contextlib.suppress(GossipError):
                statuses = await self.statuses()
                if same(statuses):
                    return statuses
            await asyncio.sleep(0.2)
        seen = "\n".join(f"{s.node_id}: ready={s.ready} members={s.members} records={s.records}" for s in statuses)
        raise RuntimeError(f"the nodes do not agree after {AGREE_TIMEOUT:g} s:\n{seen}")

    async def _kill(self) -> None:
        await asyncio.gather(*(node.kill() for node in self.nodes), return_exceptions=True)


async def _start_limited(gate: asyncio.Semaphore, start: Callable[[], Awaitable[None]]) -> None:
    async with gate:
        await start()


@contextlib.asynccontextmanager
async def one_node(settings: Mapping[str, object] | None = None) -> AsyncIterator[NodeProcess]:
    """A single node without peers."""
    async with Cluster(1, settings) as cluster:
        yield cluster.nodes[0]
