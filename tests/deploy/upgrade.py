"""A rolling upgrade from another commit to this one and back, under load: `python -m tests.deploy.upgrade [COMMIT]`.

The default commit is the last release. Each of three nodes with data directories is restarted from the other sources,
while clients write and read. No call may fail, no write may be lost, and no node may be declared dead. `make
test-upgrade` runs it. Both versions use the dependencies of this checkout.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from gossip_grpc import AsyncClient, GossipError
from gossip_grpc.client import MemberStatus
from tests import processes
from tests.ports import free_ports
from tests.processes import NodeProcess
from tests.releases import LAST, ROOT, unpack

NAMES = ("a", "b", "c")
WAIT_TIMEOUT = processes.DEADLINE = 600.0
"""Timeout in seconds for every wait. It is generous, because this runs on busy machines."""


def say(text: str) -> None:
    """Print a line with the time."""
    print(time.strftime("%T"), text, flush=True)


@contextlib.contextmanager
def sources_of(commit: str) -> Iterator[Path]:
    """The package as it was at that commit."""
    with tempfile.TemporaryDirectory(prefix="gossip-upgrade-") as folder:
        unpack(commit, Path(folder), "gossip_grpc")
        # Compile once here, rather than in each node at startup.
        subprocess.run([sys.executable, "-m", "compileall", "-q", folder], check=True)
        yield Path(folder)


class Cluster:
    """Three nodes, each of which runs from one of the two sources."""

    def __init__(self, folder: Path) -> None:
        ports = free_ports(2 * len(NAMES))
        self.peers = dict(zip(NAMES, ports[: len(NAMES)], strict=True))
        self.clients = dict(zip(NAMES, ports[len(NAMES) :], strict=True))
        self.nodes: dict[str, NodeProcess] = {}
        self.replaced: list[tuple[str, NodeProcess]] = []
        self.folder = folder

    async def start(self, name: str, sources: Path) -> None:
        """Start a node from these sources, and wait until it is ready."""
        seeds = [flag for peer in self.peers.values() for flag in ("--join", peer)]
        self.nodes[name] = await NodeProcess.start(
            "--node-id",
            name,
            "--peer-listen",
            self.peers[name],
            "--client-listen",
            self.clients[name],
            "--data-dir",
            str(self.folder / name),
            *seeds,
            listen=False,
            env={"PYTHONPATH": str(sources), "PYTHONSAFEPATH": "1"},  # else the working directory takes precedence
        )
        async with asyncio.timeout(WAIT_TIMEOUT), AsyncClient(self.clients[name]) as client:
            while True:
                with contextlib.suppress(GossipError):
                    if (await client.status()).ready:
                        return
                await asyncio.sleep(0.1)

    async def roll(self, sources: Path) -> None:
        """Replace one node after the other."""
        for name in NAMES:
            begun = time.monotonic()
            node = self.nodes[name].process
            node.terminate()
            assert await node.wait() == 0, f"{name} did not stop gracefully"
            await self.nodes[name].close()
            self.replaced.append((name, self.nodes[name]))
            await self.start(name, sources)
            say(f"{name} was replaced in {time.monotonic() - begun:.1f} s; members: {await self.members()}")

    async def members(self) -> str:
        """Describe each node's view of the members. Fails if any member is dead."""
        found = set()
        for address in self.clients.values():
            async with AsyncClient(address, timeout=WAIT_TIMEOUT) as client:
                for member in await client.members():
                    assert member.status is not MemberStatus.DEAD, f"{member.node_id} is dead: {member.cause}"
                    found.add(f"{member.node_id} {member.status}")
        return ", ".join(sorted(found))

    def verdicts(self) -> list[str]:
        """The log lines in which a node declared a member dead."""
        return [
            f"{name}: {line}"
            for name, node in (*self.replaced, *self.nodes.items())
            for line in node.log
            if line["event"] == "member is dead"
        ]


async def main(commit: str) -> None:
    """Upgrade, and roll back."""
    with sources_of(commit) as old, tempfile.TemporaryDirectory(prefix="gossip-upgrade-") as folder:
        cluster = Cluster(Path(folder))
        load: asyncio.subprocess.Process | None = None
        try:
            async with asyncio.TaskGroup() as starting:  # concurrently, because each waits for its seeds
                for name in NAMES:
                    starting.create_task(cluster.start(name, old))
            say(f"three nodes run from {commit}")
            addresses = ",".join(cluster.clients.values())
            load = await asyncio.create_subprocess_exec(
                sys.executable,
                "tests/deploy/load.py",
                addresses,
                stdout=asyncio.subprocess.PIPE,
                cwd=ROOT,
                env={**os.environ, "PYTHONPATH": str(ROOT)},
            )
            assert load.stdout is not None
            for sources, words in ((ROOT, "this checkout"), (old, commit)):
                say(f"to {words}")
                await cluster.roll(sources)
            load.send_signal(signal.SIGTERM)
            printed = (await load.stdout.read()).decode()
            await load.wait()
            print(printed)
            verdict = json.loads(printed.splitlines()[-1])
            sums = []
            for address in cluster.clients.values():
                async with AsyncClient(address, timeout=WAIT_TIMEOUT) as client:
                    sums.append(await client.counter.get("load"))
            say(f"the counter is {sums}; {verdict['added']} were added")
            assert not verdict["failed"], f"{verdict['failed']} calls have failed"
            assert set(sums) == {verdict["added"]}, "additions were lost"
            deaths = cluster.verdicts()
            assert not deaths, f"taken for dead: {deaths}"
        finally:
            if load is not None and load.returncode is None:
                load.kill()
            for node in cluster.nodes.values():
                await node.close()


if __name__ == "__main__":
    asyncio.run(main(" ".join(sys.argv[1:]) or LAST))
