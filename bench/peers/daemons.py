"""Runs `gossip-grpc node` as a member of nodes.py. Its events come from its log, so observing it costs nothing."""

import asyncio
import contextlib
import json
import os
import sys
import tempfile
import time
from collections.abc import Sequence

from bench.peers.nodes import WAIT_TIMEOUT, Member
from gossip_grpc import AsyncClient
from gossip_grpc.client import KeyNotFoundError

POLL_INTERVAL = 0.1

EVENT_WORDS = {"member joined": "up", "member is alive": "up", "member is dead": "dead"}


def daemon_command(python: str = sys.executable) -> list[str]:
    """The command of the daemon that a Python has installed. `-P` keeps it from importing this checkout instead."""
    return [python, "-P", "-m", "gossip_grpc", "node", "--log-format=json"]


class DaemonMember(Member):
    """A daemon, whose client uses a Unix socket so that it works across network namespaces."""

    async def _spawn(self, command: Sequence[str], seeds: Sequence[str]) -> asyncio.subprocess.Process:
        self._ready_event = "ready" if seeds else "node started"
        self._directory = tempfile.TemporaryDirectory()
        socket = f"unix:{self._directory.name}/client"
        self._client = AsyncClient(socket, timeout=WAIT_TIMEOUT)
        flags = [f"--node-id={self.name}", f"--peer-listen={self.address}", f"--client-listen={socket}"]
        flags += ["--insecure", *(f"--join={seed}" for seed in seeds)]
        environ = {name: value for name, value in os.environ.items() if not name.startswith("GOSSIP_")}
        environ["DEFAULT_GOSSIP_IN_MEMORY"] = "on"  # a release without that setting ignores it
        return await asyncio.create_subprocess_exec(
            *command, *flags, env=environ, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
        )

    def _parse_event(self, line: bytes) -> str:
        if not line.startswith(b"{"):  # a traceback, or a message of gRPC
            return "other"
        entry = json.loads(line)
        if entry["event"] == self._ready_event:
            return "ready"
        return f"{EVENT_WORDS.get(entry['event'], 'other')} {entry.get('member', '')}".strip()

    async def write(self, key: str) -> None:
        await self._client.kv.put(key, "v")

    async def until(self, what: str) -> float:
        """A daemon logs no keys, so it is polled for them, which gives an upper bound."""
        if not what.startswith("got "):
            return await super().until(what)
        async with asyncio.timeout(WAIT_TIMEOUT):
            while True:
                with contextlib.suppress(KeyNotFoundError):
                    await self._client.kv.get(what.removeprefix("got "))
                    return time.monotonic()
                await asyncio.sleep(POLL_INTERVAL)

    async def kill(self) -> None:
        await super().kill()
        await self._client.close()
        self._directory.cleanup()
