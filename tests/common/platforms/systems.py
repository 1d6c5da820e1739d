"""Runs programs from Linux on another system: Windows under Wine, or the imitation of macOS."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from subprocess import PIPE

from tests.support.processes import DEADLINE, NodeProcess

HERE = Path(__file__).parent
PREFIXES = {
    "windows": (str(HERE / "wine"),),
    "macos": ("env", f"PYTHONPATH={HERE / 'macos'}", f"PATH={Path(sys.executable).parent}:{os.environ['PATH']}"),
}
SYSTEM = os.environ.get("TEST_SYSTEM", "macos")
IS_WINDOWS = SYSTEM == "windows"
CLI = ("python", "-m", "gossip_grpc")
"""A signal from Linux reaches one process, so it would not pass through gossip-grpc.exe as a console's Ctrl-C does."""


def native_path(path: Path) -> str:
    return "Z:" + str(path).replace("/", "\\") if IS_WINDOWS else str(path)


@asynccontextmanager
async def started(*command: str) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(*PREFIXES[SYSTEM], *command, stdin=PIPE, stdout=PIPE, stderr=PIPE)
    try:
        async with asyncio.timeout(2 * DEADLINE):
            yield process
    finally:
        process.stdin.close()
        if process.returncode is None:
            process.kill()
        await process.wait()


async def run(*command: str, code: int = 0) -> str:
    """Return the output of a command, or its error message if it is expected to fail."""
    async with started(*command) as process:
        output, errors = (text.decode().replace("\r\n", "\n") for text in await process.communicate())
    assert process.returncode == code, output + errors
    assert "Traceback" not in errors, errors
    return (errors if code else output).strip()


@asynccontextmanager
async def running_node(*flags: str, waits: bool = True) -> AsyncIterator[NodeProcess]:
    ports = ("--peer-listen", "127.0.0.1:0", "--client-listen", "127.0.0.1:0")
    async with started(*CLI, "node", *ports, *flags) as process:
        node = NodeProcess(process)
        try:
            line = await node.wait_for_log("node started")
            node.peer_address, node.client_address = line["peer_address"], line["client_address"]
            if "--join" in flags and waits:
                await node.wait_for_log("ready")
            yield node
        finally:
            await node.close()
