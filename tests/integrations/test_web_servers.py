"""The Django and FastAPI examples in real application servers."""

import asyncio
import os
import select
import socket
import subprocess
import sys
from contextlib import asynccontextmanager
from tempfile import TemporaryFile

import pytest

from tests.integrations.app_servers import DAY, ROOT, AppServer, avoid_midnight, eventually, serve
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE

pytestmark = pytest.mark.long

DJANGO = "examples.integrations.django_app"


@asynccontextmanager
async def serve_for_development(*command, **environment):
    port = int(closed_port().rpartition(":")[2])
    with TemporaryFile() as log:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-um", DJANGO, *command, str(port)),
            cwd=ROOT,
            env=os.environ | environment,
            stdout=log,
            stderr=log,
        )
        try:
            server = AppServer(process, port, log.fileno())
            await eventually(lambda: "Quit the server" in server.read_log())
            yield server
        finally:
            process.kill()
            await process.wait()


async def check_shared_limit(node, server):
    """Another host has used 60 of the 100 requests, which no worker can know by itself."""
    avoid_midnight()
    await node.counter.add("shop/site/100/127.0.0.1", 60, window=DAY)
    assert sum(await asyncio.gather(*(server.count_admitted(20) for _ in range(3)))) == 40


@pytest.mark.parametrize(
    "command",
    [
        "runserver --noreload",
        f"gunicorn {DJANGO}:wsgi --workers=2",
        f"gunicorn {DJANGO}:wsgi --workers=2 --preload --max-requests=25",
        f"uvicorn {DJANGO}:asgi",
    ],
)
async def test_django_shares_its_limit_and_follows_a_flag(node, command):
    start = serve_for_development if command.startswith("runserver") else serve
    async with start(*command.split(), GOSSIP_ADDRESS=node.client_address) as server:
        await check_shared_limit(node, server)
        server.url += "/banner"
        assert await server.get() == (200, "Welcome")
        await node.kv.put("flags/sale", "on")

        async def shows_sale():
            return await server.get() == (200, "Sale")

        await eventually(shows_sale)
        assert "Traceback" not in server.read_log()


async def test_fastapi_shares_its_limit(node):
    async with serve("uvicorn", "examples.integrations.fastapi_app:app", GOSSIP_ADDRESS=node.client_address) as server:
        await check_shared_limit(node, server)


def test_a_management_command_opens_no_connection():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        env = os.environ | {"GOSSIP_ADDRESS": f"127.0.0.1:{listener.getsockname()[1]}"}
        subprocess.run([sys.executable, "-m", DJANGO, "migrate"], cwd=ROOT, env=env, timeout=DEADLINE, check=True)
        assert select.select([listener], [], [], 0)[0] == []
