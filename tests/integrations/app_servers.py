"""Runs the example applications in real application servers."""

import asyncio
import inspect
import os
import signal
import socket
import sys
import time
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryFile

from tests.support.processes import DEADLINE

ROOT = Path(__file__).parents[2]
DAY = 86_400


class AppServer:
    """A server process. Its socket is already listening, so requests wait until a worker has started."""

    def __init__(self, process: asyncio.subprocess.Process, port: int, log: int) -> None:
        self.process = process
        self.url = f"http://127.0.0.1:{port}"
        self._log = log

    def read_log(self) -> str:
        return os.pread(self._log, 1 << 20, 0).decode()

    async def get(self) -> tuple[int, str]:
        """The status and the body of `GET /`."""
        return await asyncio.to_thread(self._get)

    async def count_admitted(self, requests: int) -> int:
        statuses = [(await self.get())[0] for _ in range(requests)]
        assert set(statuses) <= {200, 429}, self.read_log()
        return statuses.count(200)

    def _get(self) -> tuple[int, str]:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(self.url, timeout=DEADLINE) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, ""


@asynccontextmanager
async def serve(server: str, app: str, *flags: str, **environment: str) -> AsyncIterator[AppServer]:
    """Run an application under gunicorn or uvicorn."""
    with socket.create_server(("127.0.0.1", 0)) as listener, TemporaryFile() as log:
        descriptor = listener.fileno()
        bind = ["--fd", str(descriptor), "--no-access-log"]
        if server == "gunicorn":
            bind = ["--bind", f"fd://{descriptor}", "--no-control-socket", "--timeout", str(int(DEADLINE))]
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", server, *bind, *flags, app),
            cwd=ROOT,
            env=os.environ | environment,
            pass_fds=[descriptor],
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        running = AppServer(process, listener.getsockname()[1], log.fileno())
        listener.close()
        try:
            yield running
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
            sys.stderr.write(running.read_log())


async def eventually(condition: Callable[[], object]) -> None:
    """Poll a blocking or asynchronous condition about other processes."""
    async with asyncio.timeout(DEADLINE):
        while not (await result if inspect.isawaitable(result := condition()) else result):  # noqa: ASYNC110
            await asyncio.sleep(0.02)


def avoid_midnight() -> None:
    """Wait for the next day if a daily window could end during a test."""
    if (left := DAY - time.time() % DAY) < 120:
        time.sleep(left)
