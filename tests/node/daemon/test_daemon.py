"""What a node does as a process among others: its log, its signals, its supervisor, its exit code."""

import asyncio
import contextlib
import json
import os
import signal
import socket
import sys
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from gossip_grpc import Config, Node
from gossip_grpc.cli.node import node as command_of_click
from gossip_grpc.client import AsyncClient
from gossip_grpc.common.platforms.file_limit import MIN_FREE_FILES, is_short_of_files
from gossip_grpc.errors import GossipError, NotReadyError
from gossip_grpc.node.bare_node import BareNode
from gossip_grpc.node.daemon.process import LIVE, Exit
from gossip_grpc.node.daemon.start import read_flags
from gossip_grpc.node.daemon.supervisor import Supervisor
from gossip_grpc.process.config.node_settings import SETTINGS
from tests.support.nodes import config
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE, first_of


@asynccontextmanager
async def spawned(*command: str, **options: Any) -> AsyncIterator[asyncio.subprocess.Process]:
    """A process that does not outlive its test."""
    process = await asyncio.create_subprocess_exec(*command, **options)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


def node(client: str = "127.0.0.1:0", *flags: str) -> tuple[str, ...]:
    """The command line of a node."""
    ports = ("--peer-listen", "127.0.0.1:0", "--client-listen", client)
    return (sys.executable, "-m", "gossip_grpc", "node", "--node-id", "n", *ports, *flags)


async def answers(address: str) -> None:
    """Wait until a node is ready."""
    async with asyncio.timeout(DEADLINE), AsyncClient(address) as client:
        while True:
            with contextlib.suppress(GossipError):
                if (await client.status()).ready:
                    return
            await asyncio.sleep(0.05)  # between two looks at a process


async def test_a_node_whose_log_is_not_read_works_and_stops_gracefully() -> None:
    [address] = free_ports(1)
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(writer, b"." * 4096)
    os.set_blocking(writer, True)
    try:
        async with spawned(*node(address, "--log-level", "debug"), stderr=writer) as process:
            await answers(address)
            process.terminate()
            async with asyncio.timeout(DEADLINE):
                assert await process.wait() == 0
    finally:
        os.close(reader)
        os.close(writer)


async def started(process: asyncio.subprocess.Process) -> list[dict[str, Any]]:
    """Read the log until the node has started."""
    return await logged(process, "node started")


async def logged(process: asyncio.subprocess.Process, event: str) -> list[dict[str, Any]]:
    """Read the log up to an event."""
    assert process.stderr is not None
    lines: list[dict[str, Any]] = []
    async with asyncio.timeout(DEADLINE):
        async for raw in process.stderr:
            lines.append(json.loads(raw))
            if lines[-1]["event"] == event:
                return lines
    raise AssertionError(f"the node ended without logging {event!r}: {lines}")


async def ended(process: asyncio.subprocess.Process) -> int:
    async with asyncio.timeout(DEADLINE):
        await process.communicate()
    assert process.returncode is not None
    return process.returncode


# Signals


async def test_sighup_applies_live_settings_reports_others_and_rejects_invalid_ones(tmp_path: Path) -> None:
    [address] = free_ports(1)
    file = tmp_path / "node.toml"
    file.write_text("")
    async with spawned(*node(address, "--config", str(file)), stderr=PIPE) as process:
        await started(process)
        await answers(address)
        file.write_text('log_level = "error"\nmax_watchers = 5\n[tags]\nrole = "cache"\n')
        process.send_signal(signal.SIGHUP)
        line = (await logged(process, "configuration reloaded"))[-1]
        assert line["changed"] == "tags, log_level"
        assert line["changes_when_started_again"] == "max_watchers"
        async with AsyncClient(address) as client:
            [member] = await client.members()
            assert member.tags == {"role": "cache"}
        file.write_text("max_watchers = 1000000")
        process.send_signal(signal.SIGHUP)
        [line] = await logged(process, "rejected the new configuration; the node keeps the old one")
        assert "got 1000000" in line["error"]
        process.terminate()
        assert await ended(process) == 0


async def test_sighup_gives_a_node_its_list_of_voters(tmp_path: Path) -> None:
    [address] = free_ports(1)
    file = tmp_path / "node.toml"
    file.write_text('initial_voters = ["absent"]')
    async with spawned(*node(address, "--config", str(file)), stderr=PIPE) as process, AsyncClient(address) as client:
        await started(process)
        await answers(address)
        with pytest.raises(GossipError, match="absent"):
            await client.kv.create("key", "1", timeout=1)
        file.write_text(f'initial_voters = ["{(await client.status()).node_id}"]')
        process.send_signal(signal.SIGHUP)
        assert (await logged(process, "configuration reloaded"))[-1]["changed"] == "initial_voters"
        await client.kv.create("key", "1", timeout=DEADLINE)
        process.terminate()
        assert await ended(process) == 0


def test_every_live_setting_has_a_function_that_applies_it() -> None:
    assert set(LIVE) == {name for name, setting in SETTINGS.items() if setting.live}


@pytest.mark.parametrize("name", ["tags", "initial_voters"])
def test_a_reload_during_the_start_asks_for_another_one(name: str) -> None:
    with pytest.raises(NotReadyError, match="has not started yet"):
        LIVE[name](BareNode(Config()), Config())


@pytest.mark.parametrize("name", ["SIGHUP", "SIGUSR1"])
async def test_a_reload_or_a_rotation_does_not_disturb_a_stop(name: str) -> None:
    async with spawned(*node(), stderr=PIPE) as process, asyncio.timeout(DEADLINE):
        await started(process)
        process.terminate()
        await logged(process, "node stopped")
        rest = asyncio.create_task(process.stderr.read())
        while not rest.done():
            with suppress(ProcessLookupError):
                os.kill(process.pid, signal.Signals[name])
            await asyncio.wait([rest], timeout=0.002)
        assert b"Traceback" not in rest.result()
        assert await ended(process) == 0


async def test_signals_that_were_ignored_stay_ignored() -> None:
    [address] = free_ports(1)
    command = ("sh", "-c", 'trap "" HUP INT; exec "$@"', "sh", *node(address))
    async with spawned(*command, stderr=PIPE) as process:
        await started(process)
        process.send_signal(signal.SIGHUP)
        process.send_signal(signal.SIGINT)
        await answers(address)
        process.terminate()
        [line] = [line for line in await logged(process, "node stopped") if line["event"] == "stop requested"]
        assert line["why"] == "SIGTERM"
        assert await ended(process) == 0


async def test_the_signals_of_logrotate_do_not_end_a_node() -> None:
    async with spawned(*node(), stderr=PIPE) as process:
        await started(process)
        for number in (signal.SIGUSR1, signal.SIGUSR2):
            process.send_signal(number)
            assert (await logged(process, "signal ignored"))[-1]["signal"] == number.name
        process.terminate()
        assert await ended(process) == 0


async def test_a_signal_that_comes_before_the_node_has_started_stops_it(tmp_path: Path) -> None:
    fifo = tmp_path / "node.toml"
    os.mkfifo(fifo)
    async with spawned(*node("127.0.0.1:0", "--config", str(fifo)), stderr=PIPE) as process:
        async with asyncio.timeout(DEADLINE):
            writer = await asyncio.to_thread(fifo.open, "w")  # waits for the node to read its configuration
        process.terminate()
        writer.close()
        lines = await logged(process, "node stopped")
        assert "node started" not in [line["event"] for line in lines]
        assert await ended(process) == 0


async def test_as_pid_1_a_node_stops_gracefully_and_reaps_orphans(tmp_path: Path, as_first: tuple[str, ...]) -> None:
    # The first check leaves an orphan behind. The service is healthy once that is gone.
    orphan = tmp_path / "orphan"
    check = f"[ -e {orphan} ] || (sleep 0.1 & echo $! > {orphan}); [ ! -e /proc/$(cat {orphan}) ]"
    services = tmp_path / "services.toml"
    services.write_text(
        f'[[service]]\nname = "db"\nport = 1\ncheck = {{command = ["sh", "-c", "{check}"], interval = "100ms"}}\n'
    )
    [address] = free_ports(1)
    command = node(address, "--services-file", str(services))
    async with spawned(*as_first, *command, stderr=DEVNULL) as process:
        await answers(address)
        async with asyncio.timeout(DEADLINE), AsyncClient(address) as client:
            async for found in client.watch_service("db"):
                if found:
                    break
        os.kill(first_of(process), signal.SIGTERM)
        async with asyncio.timeout(DEADLINE):
            assert await process.wait() == Exit.STOPPED


async def test_a_node_stops_when_its_terminal_is_closed() -> None:
    terminal, inside = os.openpty()
    async with spawned("setsid", "--ctty", *node(), stdin=inside, stderr=PIPE) as process:
        os.close(inside)
        await started(process)
        os.close(terminal)
        assert (await logged(process, "stop requested"))[-1]["why"] == "its terminal was closed"
        assert await ended(process) == 0


def standard_streams(pid: int) -> list[Path]:
    return [Path(f"/proc/{pid}/fd/{number}").readlink() for number in range(3)]


async def test_the_descriptors_of_closed_standard_streams_are_not_reused() -> None:
    [address] = free_ports(1)
    async with spawned("sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", *node(address)) as process:
        await answers(address)
        assert standard_streams(process.pid) == [Path(os.devnull)] * 3
        process.terminate()
        assert await ended(process) == 0


# The supervisor


@pytest.mark.parametrize("abstract", [False, True])
async def test_systemd_is_told_when_the_node_is_ready_alive_reloading_and_stopping(
    tmp_path: Path, abstract: bool
) -> None:
    name = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(f"\0{name}" if abstract else name)
        listener.setblocking(False)

        async def told(*wanted: str) -> None:
            """Wait for messages, in this order."""
            for text in wanted:
                async with asyncio.timeout(DEADLINE):
                    while not (await asyncio.get_running_loop().sock_recv(listener, 4096)).decode().startswith(text):
                        pass

        environ = {**os.environ, "NOTIFY_SOCKET": f"@{name}" if abstract else name, "WATCHDOG_USEC": "300000"}
        async with spawned(*node(), stderr=DEVNULL, env=environ) as process:
            await told("READY=1", "WATCHDOG=1", "STATUS=ready; 1 of 1 members alive", "WATCHDOG=1")
            process.send_signal(signal.SIGHUP)
            await told("RELOADING=1\nMONOTONIC_USEC=", "READY=1")
            process.terminate()
            await told("STOPPING=1", "EXTEND_TIMEOUT_USEC=60000000")
            assert await ended(process) == 0


async def test_systemd_waits_for_a_loading_node_but_not_for_a_rejected_one(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(tmp_path / "notify"))
        listener.setblocking(False)
        environ = {**os.environ, "NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "300000"}
        environ["GOSSIP_BOOTSTRAP_WINDOW"] = "1h"
        environ["GOSSIP_MAX_RECORDS"] = "10000000"
        async with Node(config(cluster="red")) as red, asyncio.timeout(DEADLINE):
            command = node("127.0.0.1:0", "--join", red.peer_address, "--cluster", "blue")
            async with spawned(*command, stderr=DEVNULL, env=environ) as process:
                told: list[str] = []
                refusals: list[str] = []
                while len(refusals) < 20:  # ten a second
                    told.append((await asyncio.get_running_loop().sock_recv(listener, 4096)).decode())
                    if f"STATUS=waits for its cluster: {red.peer_address} refuses it" in told[-1]:
                        refusals.append(told[-1])
                    if len(refusals) == 5:
                        process.send_signal(signal.SIGHUP)
    assert told[0] == "WATCHDOG=1"
    assert told[1] == "EXTEND_TIMEOUT_USEC=300000000"
    assert "EXTEND_TIMEOUT_USEC=300000000" not in told[-20:]
    assert not any("READY=1" in text for text in told)


def test_a_notification_that_would_block_is_sent_later(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(tmp_path / "notify"))
        supervisor = Supervisor({"NOTIFY_SOCKET": str(tmp_path / "notify")})
        for number in range(60):
            supervisor.notify(STATUS=number)
        for number in range(60):
            assert listener.recv(4096) == b"STATUS=%d" % number
            supervisor.notify(READY=1)
        supervisor.close()


def test_a_missing_or_vanished_supervisor_does_no_harm(tmp_path: Path) -> None:
    Supervisor({}).notify(READY=1)
    gone = Supervisor({"NOTIFY_SOCKET": str(tmp_path / "gone"), "WATCHDOG_USEC": "1000000", "WATCHDOG_PID": "1"})
    gone.notify(READY=1)
    gone.close()
    assert gone.watchdog is None


# The start


@pytest.mark.parametrize(
    "line",
    [
        "--insecure --join a:1 --join=b:2 --tag k=v --tag=l=w --zone x --zone y --config node.toml",
        "--client-tls off --zone=",
        "--client-tls --insecure",
    ],
)
def test_plain_flags_are_parsed_as_click_parses_them(line: str) -> None:
    parsed = command_of_click.make_context("node", line.split()).params
    assert read_flags(line.split()) == (
        {name: given for name, given in parsed.items() if given not in (None, ())},
        True,
    )


@pytest.mark.parametrize("line", ["--help", "--zone", "--insecure=on", "--insecure off", "--zon x", "--zone --help"])
def test_other_arguments_are_left_to_click(line: str) -> None:
    assert not read_flags(line.split())[1]


def test_a_repeated_flag_names_all_voters() -> None:
    assert read_flags(["--initial-voters", "a", "--initial-voters", "b,c"]) == ({"initial_voters": ("a", "b,c")}, True)


async def test_a_running_node_has_imported_neither_click_nor_rich_nor_a_client() -> None:
    telling = (
        "import atexit, sys, gossip_grpc.cli; atexit.register(lambda: print(*sys.modules)); gossip_grpc.cli.main()"
    )
    arguments = node("127.0.0.1:0", "--http-listen", "127.0.0.1:0")[3:]
    async with spawned(sys.executable, "-c", telling, *arguments, stdout=PIPE, stderr=PIPE) as process:
        await answers((await started(process))[-1]["client_address"])
        process.terminate()
        printed, _ = await asyncio.wait_for(process.communicate(), DEADLINE)
    assert {"grpc", "click", "rich", "gossip_grpc.client"} & set(printed.decode().split()) == {"grpc"}


@pytest.mark.parametrize("flag", ["--gossip-interval", "--cluster-key-file", "--no-such-flag"])
async def test_start_errors_are_json_if_the_log_format_is_json(tmp_path: Path, flag: str) -> None:
    file = tmp_path / "node.toml"
    file.write_text('log_format = "json"')
    async with spawned(*node("127.0.0.1:0", "--config", str(file), flag, "no-such"), stderr=PIPE) as process:
        assert "no-such" in (await logged(process, "the node cannot start"))[-1]["error"]
        assert await ended(process) == Exit.CONFIGURATION


# Exit codes


async def test_the_exit_code_tells_whether_another_start_may_help(tmp_path: Path) -> None:
    data = ("--data-dir", str(tmp_path / "d"))
    async with spawned(*node("127.0.0.1:0", *data), stderr=PIPE) as process:
        async with AsyncClient((await started(process))[-1]["client_address"], timeout=DEADLINE) as client:
            await client.kv.put("k", "v")  # a directory without data may change its cluster
        async with spawned(*node("127.0.0.1:0", *data), stderr=DEVNULL) as second:
            assert await ended(second) == Exit.NOT_NOW
        process.terminate()
        assert await ended(process) == Exit.STOPPED
    async with spawned(*node("127.0.0.1:0", *data, "--cluster", "other"), stderr=DEVNULL) as process:
        assert await ended(process) == Exit.CONFIGURATION


def test_a_process_detects_that_it_is_out_of_file_descriptors() -> None:
    taken = [os.dup(0) for _ in range(3)]
    try:
        held = len(list(Path("/proc/self/fd").iterdir()))
        assert is_short_of_files(held + MIN_FREE_FILES - 1)
        assert not is_short_of_files(held + MIN_FREE_FILES + 1)
    finally:
        for one in taken:
            os.close(one)
