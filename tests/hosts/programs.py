"""Runs a Python program against a node, and collects its output."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from gossip_grpc import Node
from tests.support.processes import DEADLINE

ROOT = Path(__file__).parents[2]


@asynccontextmanager
async def python(node: Node, *arguments: str, **variables: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """A program that ends with the block, with all that it has started."""
    program = await asyncio.create_subprocess_exec(
        *(sys.executable, "-W", "ignore::DeprecationWarning", *arguments),
        cwd=ROOT,
        env={**os.environ, "NODE": node.client_address, **variables},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        start_new_session=True,
    )
    try:
        async with asyncio.timeout(DEADLINE):
            yield program
    finally:
        with suppress(ProcessLookupError):
            os.killpg(program.pid, signal.SIGKILL)
        await program.communicate()


CRASHED = "Fatal Python error: Segmentation fault"


async def output(node: Node, *arguments: str, until: str | None = None, **variables: str) -> str:
    """Return a program's stdout and stderr, or only the first line that begins with `until`."""
    printed = ""
    async with python(node, *arguments, PYTHONFAULTHANDLER="1", **variables) as program:
        assert program.stdout is not None
        while line := (await program.stdout.readline()).decode():
            if until is not None and line.startswith(until):
                return line
            printed += line
            if CRASHED in line:  # a server would replace its crashed worker, and hide the crash
                pytest.fail(printed + await _read_traceback(program.stdout))
        assert (await program.wait(), until) == (0, None), printed
        return printed


async def _read_traceback(stream: asyncio.StreamReader) -> str:
    """Return the rest of a crash's report. The pipe stays open if the crashed process was a child."""
    report = b""
    with suppress(TimeoutError):
        async with asyncio.timeout(2):
            async for line in stream:
                report += line
    return report.decode(errors="replace")
