"""`gossip-grpc service`: listing services, and registering a program for as long as it runs."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from gossip_grpc import Node
from gossip_grpc.cli.root import root
from gossip_grpc.client import Instance
from tests.support.nodes import config, until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE


async def command(node: Node, *args: str) -> Result:
    words = ["service", args[0], "--address", node.client_address, *args[1:]]
    return await asyncio.to_thread(CliRunner().invoke, root, words)


@asynccontextmanager
async def started(
    node: Node | str, *args: str, before: Sequence[str] = (), stderr: int | None = None
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a command that keeps running until it is stopped."""
    address = node if isinstance(node, str) else node.client_address
    words = (*before, sys.executable, "-m", "gossip_grpc", "service", args[0], "--address", address, *args[1:])
    process = await asyncio.create_subprocess_exec(*words, stdout=subprocess.PIPE, stderr=stderr)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.send_signal(signal.SIGKILL if before else signal.SIGTERM)  # unshare forwards no other signal
        await process.communicate()


async def wait_registered(process):
    """Wait until the command knows that it is registered. The node lists the instance a moment earlier."""
    async with asyncio.timeout(DEADLINE):
        assert (await process.stdout.readline()).startswith(b"registered")


async def until_found(node: Node, wanted: Callable[[list[Instance]], bool]) -> None:
    async with asyncio.timeout(DEADLINE), aclosing(node.watch_service(include_unhealthy=True)) as changes:
        async for found in changes:
            if wanted(found):
                return


async def test_instances_are_listed_resolved_and_removed(node: Node) -> None:
    assert (await command(node, "resolve", "web")).exit_code == 1
    added = await command(node, "register", "web", "80", "--host", "10.0.0.7", "--tag", "v2", "--ttl", "1h")
    assert added.output == "registered web at 10.0.0.7:80, at node a\n"
    listed = await command(node, "list")
    assert listed.output.splitlines() == [
        "SERVICE  INSTANCE     HEALTH   TAGS  NODE  ZONE  CAUSE",
        "web      10.0.0.7:80  healthy  v2    a     -     -",
    ]
    (found,) = json.loads((await command(node, "list", "web", "--output", "json")).output)
    assert [one["id"] for one in found["registrations"]] == ["web-10.0.0.7-80"]
    found["registrations"] = []  # only a listing has them
    assert found == {
        "service": "web",
        "address": "10.0.0.7",
        "port": 80,
        "tags": ["v2"],
        "health": "healthy",
        "cause": "",
        "ttl_seconds": 3600.0,
        "maintenance": None,
        "id": "",
        "metadata": {},
        "weight": 100,
        "ip": "",
        "is_permanent": False,
        "is_foreign": False,
        "has_warning": False,
        "is_external": False,
        "registrations": [],
        "node_id": "a",
        "zone": "",
    }
    assert (await command(node, "resolve", "web")).output == "10.0.0.7:80\n"
    assert json.loads((await command(node, "resolve", "web", "--output", "json")).output) == [found]
    assert (await command(node, "resolve", "web", "--tag", "v3")).exit_code == 1
    gone = ("deregister", "web", "80", "--host", "10.0.0.7")
    assert (await command(node, *gone)).exit_code == 0
    assert (await command(node, *gone)).exit_code == 1


@pytest.mark.real
async def test_a_program_is_registered_while_it_runs_and_drained_before_it_is_stopped(
    node: Node, tmp_path: Path
) -> None:
    program = f"cd {tmp_path}; trap 'touch stopped; exit 7' TERM; touch begun; while :; do sleep 0.01; done"
    async with started(node, "register", "web", "80", "--drain", "300ms", "--", "sh", "-c", program) as process:
        await wait_registered(process)
        await until_found(node, lambda found: [one.health for one in found] == ["healthy"])
        await until((tmp_path / "begun").exists)
        (tmp_path / "signalled").touch()
        process.send_signal(signal.SIGTERM)
        await until_found(node, lambda found: found == [])
        # The next test checks the state "draining", which is too short here to observe reliably.
        assert (tmp_path / "stopped").stat().st_mtime - (tmp_path / "signalled").stat().st_mtime > 0.29
        assert await process.wait() == 7


@pytest.mark.real
async def test_signals_are_forwarded_and_a_second_stop_signal_skips_the_drain(node: Node, tmp_path: Path) -> None:
    async def seen(name: str) -> None:
        await until((tmp_path / name).exists)

    program = f"cd {tmp_path}; trap 'touch hup' HUP; trap 'exit 7' TERM; touch begun; while :; do sleep 0.01; done"
    async with started(node, "register", "web", "80", "--drain", "1h", "--", "sh", "-c", program) as process:
        await until_found(node, lambda found: [one.health for one in found] == ["healthy"])
        await wait_registered(process)
        await seen("begun")
        process.send_signal(signal.SIGHUP)
        await seen("hup")
        process.send_signal(signal.SIGTERM)
        await until_found(node, lambda found: [one.health for one in found] == ["draining"])
        assert process.returncode is None
        process.send_signal(signal.SIGTERM)
        async with asyncio.timeout(DEADLINE):
            assert await process.wait() == 7


@pytest.mark.real
async def test_a_program_runs_without_a_node_and_is_registered_once_there_is_one(tmp_path: Path) -> None:
    [address] = free_ports(1)
    begun = tmp_path / "begun"
    program = f"trap 'exit 7' TERM; touch {begun}; while :; do sleep 0.01; done"
    words = ("register", "web", "80", "--drain", "1h", "--", "sh", "-c", program)
    async with started(address, *words, stderr=subprocess.PIPE) as process, asyncio.timeout(DEADLINE):
        assert process.stdout is not None
        assert process.stderr is not None
        assert b"registration of web at port 80 has failed and is retrying" in await process.stderr.readline()
        async with Node(config(client_listen=address)):
            assert await process.stdout.readline() == b"registered web at 127.0.0.1:80, at node a\n"
        while b"is retrying" not in await process.stderr.readline():
            pass
        assert begun.exists()
        process.terminate()  # there is no node to drain at, so the program gets the signal immediately
        assert await process.wait() == 7


@pytest.mark.real
async def test_as_pid_1_it_reaps_the_orphans_of_a_program(node: Node, as_first: tuple[str, ...]) -> None:
    program = "orphan=$(sleep 0.1 > /dev/null & echo $!); while [ -e /proc/$orphan ]; do sleep 0.01; done; exit 7"
    words = ("register", "web", "80", "--", "sh", "-c", program)
    async with started(node.client_address, *words, before=as_first) as process, asyncio.timeout(DEADLINE):
        assert await process.wait() == 7


@pytest.mark.real
async def test_a_program_and_its_workers_are_killed_with_the_command(node: Node) -> None:
    program = "trap '' TERM HUP; sleep 600 & echo begun; wait"
    async with started(node, "register", "web", "80", "--", "sh", "-c", program, before=["setsid"]) as process:
        assert process.stdout is not None
        async with asyncio.timeout(DEADLINE):
            lines = [await process.stdout.readline() for _ in range(2)]
            assert sorted(line.split()[0] for line in lines) == [b"begun", b"registered"]
            os.killpg(process.pid, signal.SIGKILL)
            assert await process.stdout.read() == b""  # no process holds the pipe open any more
            await process.wait()


@pytest.mark.real
@pytest.mark.parametrize("is_first", [False, True])
async def test_a_program_inherits_only_the_file_descriptors_that_a_supervisor_passed(
    node: Node, tmp_path: Path, request: pytest.FixtureRequest, is_first: bool
) -> None:
    first = request.getfixturevalue("as_first") if is_first else ()
    supervisor = (*first, "sh", "-c", f'LISTEN_PID=$$ WATCHDOG_PID=$$ exec "$@" 3> {tmp_path}/passed', "sh")
    program = "echo $((LISTEN_PID - $$)) $((WATCHDOG_PID - $$)) >&3; exec ls /proc/self/fd >&3"
    async with started(node, "register", "web", "80", "--", "sh", "-c", program, before=supervisor) as process:
        async with asyncio.timeout(DEADLINE):
            assert await process.wait() == 0
    differences, *files = (tmp_path / "passed").read_text().splitlines()
    assert differences == "0 0"
    assert files == ["0", "1", "2", "3", "4"]  # the last is the folder that ls reads


@pytest.mark.real
async def test_background_processes_of_a_command_survive_its_exit(node: Node, tmp_path: Path) -> None:
    go = tmp_path / "go"
    program = f"(until [ -e {go} ]; do sleep 0.01; done; touch {go}.seen) > /dev/null &"
    async with started(node, "register", "web", "80", "--", "sh", "-c", program) as process:
        async with asyncio.timeout(DEADLINE):
            await process.wait()
    go.touch()
    await until(go.with_suffix(".seen").exists)


@pytest.mark.real
async def test_a_program_that_exits_is_deregistered_immediately(node: Node) -> None:
    async with started(node, "register", "web", "80", "--", "sh", "-c", "exit 3") as process:
        async with asyncio.timeout(DEADLINE):
            assert await process.wait() == 3
    assert [instance async for instance in node.instances()] == []
    async with started(node, "register", "web", "80", "--", "no-such-program") as process:
        async with asyncio.timeout(DEADLINE):
            assert await process.wait() == 4


@pytest.mark.real
async def test_an_instance_without_a_program_stays_until_a_signal(node: Node) -> None:
    async with started(node, "register", "web", "80", "--drain", "1ms") as process:
        await until_found(node, lambda found: len(found) == 1)
        process.send_signal(signal.SIGINT)
        await until_found(node, lambda found: found == [])
        async with asyncio.timeout(DEADLINE):
            assert await process.wait() == 0


@pytest.mark.real
async def test_register_without_a_command_fails_when_the_instance_is_deregistered(node: Node) -> None:
    async with started(node, "register", "web", "80", stderr=subprocess.PIPE) as process:
        await until_found(node, lambda found: len(found) == 1)
        assert await node.deregister("web", 80)
        async with asyncio.timeout(DEADLINE):
            _, errors = await process.communicate()
    assert process.returncode == 4
    assert "another client deregistered web at 127.0.0.1:80; run this again" in errors.decode()


@pytest.mark.real
async def test_a_watch_shows_each_change_on_a_line(node: Node) -> None:
    async with started(node, "watch") as plain, started(node, "watch", "--output", "json") as whole:
        assert plain.stdout is not None
        assert whole.stdout is not None
        async with asyncio.timeout(DEADLINE):
            assert json.loads(await whole.stdout.readline()) == []
            for wanted in ("healthy", "draining"):
                await node.renew("web", 80, address="10.0.0.7", tags=["v2"], draining=wanted == "draining")
                assert json.loads(await whole.stdout.readline())[0]["health"] == wanted
                if wanted == "healthy":  # a watch that starts later sees only the last state
                    line = (await plain.stdout.readline()).decode().split()[1:]
                    assert line == ["healthy", "web", "10.0.0.7:80", "v2"]
            assert (await plain.stdout.readline()).decode().split()[1:] == ["draining", "web", "10.0.0.7:80", "v2"]
            await node.deregister("web", 80, address="10.0.0.7")
            assert (await plain.stdout.readline()).decode().split()[1] == "gone"


async def test_the_overview_has_one_row_for_each_service_with_the_unhealthy_ones_first(node):
    for name in ("api", "web"):
        await node.renew(name, 2)
    await node.renew("api", 3, draining=True)
    for name in ("web", "zero"):
        await node.renew(name, 1, check="tcp://")
    rows = [line.split(None, 2) for line in (await command(node, "overview")).stdout.splitlines()[1:]]
    assert [row[:2] for row in rows] == [["zero", "unhealthy"], ["web", "unhealthy"], ["api", "healthy"]]
    assert rows[1][2].split()[:5] == ["1", "of", "2", "healthy", "127.0.0.1:1:"]
    assert rows[2][2].startswith("1 of 2 healthy, 1 draining")
    last = json.loads((await command(node, "overview", "--output", "json")).stdout)[-1]
    counts = {"instances": 2, "healthy": 1, "unhealthy": 0, "draining": 1, "unreachable": 0, "maintenance": 0}
    assert last == {"service": "api", **counts, "warning": 0, "cause": ""}
