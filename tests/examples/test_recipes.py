"""The recipes run as real processes against two nodes, and their pages show the same code."""

import asyncio
import json
import os
import re
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from gossip_grpc import Node
from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.node.server.servicers.keys import KeyValueServicer
from tests.support.nodes import cluster, config
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE

ROOT = Path(__file__).parents[2]
RECIPES = ROOT / "examples" / "recipes"


class RecipeProcess:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process

    async def wait_for_line(self, pattern: str) -> re.Match[str]:
        """Skips output until a line matches."""
        assert self.process.stdout
        skipped = []
        async with asyncio.timeout(DEADLINE):
            async for line in self.process.stdout:
                if found := re.search(pattern, line.decode()):
                    return found
                skipped.append(line.decode())
        raise AssertionError(f"the recipe exited without printing {pattern!r}:\n{''.join(skipped)}")

    async def send_line(self, line: str) -> str:
        """Types a line, and returns the value that the cache recipe prints for it."""
        assert self.process.stdin
        self.process.stdin.write(f"{line}\n".encode())
        return (await self.wait_for_line(" = (.*)"))[1]


Start = Callable[..., Awaitable[RecipeProcess]]


@pytest.fixture
async def nodes() -> AsyncIterator[list[Node]]:
    async with cluster(2, has_voters=True) as running:
        yield running


@pytest.fixture
async def start(nodes: list[Node]) -> AsyncIterator[Start]:
    """Starts Python with the given arguments, as a client of one node."""
    processes = []

    async def start_recipe(node: Node, *arguments: str) -> RecipeProcess:
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            *arguments,
            cwd=RECIPES,
            env=os.environ | {"GOSSIP_ADDRESS": node.client_address},
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
        )
        processes.append(process)
        return RecipeProcess(process)

    yield start_recipe
    for process in processes:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        await process.communicate(b"")


async def http_get(port: str) -> tuple[int, dict[str, str], bytes]:
    def request() -> tuple[int, dict[str, str], bytes]:
        with closing(HTTPConnection("127.0.0.1", int(port), timeout=DEADLINE)) as connection:
            connection.request("GET", "/")
            response = connection.getresponse()
            return response.status, dict(response.headers), response.read()

    return await asyncio.to_thread(request)


async def poll_until(condition: Callable[[], Awaitable[Any]], expected: object) -> None:
    async with asyncio.timeout(DEADLINE):
        while await condition() != expected:  # noqa: ASYNC110  there is no event to wait for
            await asyncio.sleep(0.02)


async def test_a_flag_that_is_set_on_another_node_rolls_out_by_percentage(nodes: list[Node], start: Start) -> None:
    app = await start(nodes[0], "feature_flags.py", "checkout", "ann", "bob", "eve")
    await app.wait_for_line(r"enabled for \[\]")
    for value, users in [("50", "['ann']"), ("100", "['ann', 'bob', 'eve']"), ("invalid", "[]")]:
        await nodes[1].kv.put("flags/checkout", value)
        assert (await app.wait_for_line("enabled for (.*)"))[1] == users


async def test_two_servers_share_a_rate_limit_and_keep_it_during_an_outage(nodes: list[Node], start: Start) -> None:
    window = 366 * 86_400
    servers = [await start(node, "rate_limiting.py", "0", "3", str(window)) for node in nodes]
    first, second = [(await server.wait_for_line(r"listening on port (\d+)"))[1] for server in servers]

    assert [(await http_get(first))[0] for _ in range(2)] == [200, 200]
    await poll_until(lambda: nodes[1].counter.get("ip/127.0.0.1", window=window), 2)
    assert (await http_get(second))[0] == 200
    status, headers, _ = await http_get(second)
    assert status == 429
    assert int(headers["Retry-After"]) > 0

    await nodes[0].stop()  # the first server last saw two hits
    assert [(await http_get(first))[0] for _ in range(2)] == [200, 429]
    await servers[0].wait_for_line("the shared rate limit has failed")


async def test_a_user_goes_offline_after_a_crash_or_ctrl_c(nodes: list[Node], start: Start) -> None:
    ann = await start(nodes[0], "presence.py", "ann", "3600")
    bob = await start(nodes[1], "presence.py", "bob", "1")
    await ann.wait_for_line(r"online: \['ann', 'bob'\]")
    bob.process.kill()
    await ann.wait_for_line(r"online: \['ann'\]")
    ann.process.send_signal(signal.SIGINT)
    await poll_until(lambda: nodes[1].set.get("online/lobby"), set())


async def test_a_write_invalidates_the_cache_of_another_process(
    nodes: list[Node], start: Start, tmp_path: Path
) -> None:
    writer, reader = [await start(node, "cache_invalidation.py", str(tmp_path)) for node in nodes]
    (tmp_path / "motd").write_text("old")
    assert await reader.send_line("motd") == "old"
    (tmp_path / "motd").write_text("changed without an invalidation")
    assert await reader.send_line("motd") == "old"

    assert await writer.send_line("motd new") == "new"
    async with asyncio.timeout(30):  # shorter than the recipe's MAX_AGE, so only the event can refresh the entry
        await poll_until(lambda: reader.send_line("motd"), "new")

    async with asyncio.timeout(DEADLINE):
        assert (await writer.process.communicate(b""))[0] == b""
    assert writer.process.returncode == 0


async def test_a_standby_takes_over_the_job_of_a_killed_worker(nodes: list[Node], start: Start) -> None:
    first = await start(nodes[0], "singleton_job.py", "0.05")
    await first.wait_for_line("running the cleanup")
    second = await start(nodes[0], "singleton_job.py", "0.05")
    assert {(await second.wait_for_line(".+"))[0] for _ in range(3)} == {"standing by"}
    first.process.kill()
    await second.wait_for_line("running the cleanup")


async def test_a_leader_keeps_its_lock_when_a_write_fails(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object) -> None:
        raise LocalError("the deciding member has not responded", reason=Reason.OUTCOME_UNKNOWN)

    monkeypatch.setattr(KeyValueServicer, "Apply", fail)
    async with cluster(1, has_voters=True) as (node,):
        leader = await start(node, "singleton_job.py", "0.05")
        await leader.wait_for_line("running the cleanup")
        hold = await node.get_lock("cleanup")
        for _ in range(3):
            assert "standing by" not in (await leader.wait_for_line(".*(has not responded|standing by)"))[0]
        assert await node.get_lock("cleanup") == hold


async def test_fastapi_workers_share_a_counter_and_follow_a_setting(nodes: list[Node], start: Start) -> None:
    server = await start(nodes[0], "-m", "uvicorn", "fastapi_workers:app", "--workers", "2", "--port", "0")
    port = (await server.wait_for_line(r"running on http://127.0.0.1:(\d+)"))[1]
    for _ in range(2):
        await server.wait_for_line("Application startup complete")

    async def visit() -> Any:
        return json.loads((await http_get(port))[2])

    async def greeting() -> Any:
        return (await visit())["greeting"]

    one = await visit()
    os.kill(one["worker"], signal.SIGSTOP)  # so that the other worker accepts the next connection
    other = await visit()
    os.kill(one["worker"], signal.SIGCONT)
    assert one["worker"] != other["worker"]
    assert (one["greeting"], one["visits"], other["visits"]) == ("hello", 1, 2)

    await nodes[1].kv.put("settings/greeting", "ahoy")
    await poll_until(greeting, "ahoy")


@pytest.mark.parametrize("program", sorted(RECIPES.glob("*.py")), ids=lambda path: path.stem)
def test_the_readme_links_to_the_program(program: Path) -> None:
    assert f"]({program.name})" in (RECIPES / "README.md").read_text()


@pytest.mark.long
async def test_recipes_start_without_a_node_and_work_once_one_appears(start: Start, tmp_path: Path) -> None:
    later: Any = SimpleNamespace(client_address=closed_port())
    flags = await start(later, "feature_flags.py", "checkout", "ann")
    job = await start(later, "singleton_job.py", "0.05")
    presence = await start(later, "presence.py", "ann", "1")
    cache = await start(later, "cache_invalidation.py", str(tmp_path))
    server = await start(later, "-m", "uvicorn", "fastapi_workers:app", "--port", "0")
    await flags.wait_for_line("not in sync")
    await job.wait_for_line("standing by")
    await presence.wait_for_line("cannot watch")
    assert await cache.send_line("motd new") == "new"
    assert (await http_get((await server.wait_for_line(r"running on http://127.0.0.1:(\d+)"))[1]))[0] == 200
    async with Node(config(client_listen=later.client_address)) as node:
        await node.kv.put("flags/checkout", "100")
        await flags.wait_for_line(r"enabled for \['ann'\]")
        await job.wait_for_line("running the cleanup")
        await presence.wait_for_line(r"online: \['ann'\]")
