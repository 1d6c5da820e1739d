"""Commands that run until they are stopped set up their process as a node does."""

import asyncio
import os
import resource
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from gossip_grpc import Node
from tests.integrations.test_xds_clients import CLI, run_program
from tests.support.processes import DEADLINE

pytestmark = pytest.mark.real

FEW_FILES = ("prlimit", "--nofile=256:")


def has_raised_file_limit(pid: int) -> bool:
    soft, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    return soft == hard


@pytest.mark.parametrize(
    "line",
    [
        pytest.param("xds --listen 127.0.0.1:0", marks=pytest.mark.long),
        "template {0}/in {0}/out",
        "service register web 80 --drain 1ms",
    ],
)
async def test_a_service_reports_to_systemd_and_survives_log_rotation(node: Node, line: str, tmp_path: Path) -> None:
    (tmp_path / "in").write_text("{{ services() }}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as systemd:
        systemd.bind(f"\0notify-{os.getpid()}")
        env = {
            "NOTIFY_SOCKET": f"@notify-{os.getpid()}",
            "WATCHDOG_USEC": "30000",
            "GOSSIP_ADDRESS": node.client_address,
        }
        command = ("env", "--unset=SYSTEMD_EXEC_PID", *FEW_FILES, *CLI, *line.format(tmp_path).split())
        async with asyncio.timeout(DEADLINE), run_program(*command, **env) as program:
            for expected in (b"READY=1", b"WATCHDOG=1"):
                while await asyncio.get_running_loop().sock_recv(systemd, 100) != expected:
                    pass
            assert has_raised_file_limit(program.process.pid)
            for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM):
                program.process.send_signal(number)
            assert await program.process.wait() in (0, 130), program.lines


@pytest.mark.long
@pytest.mark.parametrize(
    "line", ["kv watch", "counter watch", "set watch", "service watch", "event subscribe *", "members --watch"]
)
async def test_a_watch_survives_log_rotation(node: Node, line: str) -> None:
    command = (*FEW_FILES, *CLI, *line.split(), "--output", "json")
    async with asyncio.timeout(DEADLINE), run_program(*command, GOSSIP_ADDRESS=node.client_address) as program:
        await program.wait_for_line("")
        assert has_raised_file_limit(program.process.pid)
        program.process.send_signal(signal.SIGUSR1)
        program.process.terminate()
        assert await program.process.wait() != -signal.SIGUSR1


@pytest.mark.parametrize("line", ["service register web 80 -- sh -c", "template --once {0}/in {0}/out --exec"])
async def test_a_child_command_keeps_the_original_file_limit(node: Node, line: str, tmp_path: Path) -> None:
    (tmp_path / "in").write_text("text")
    command = (*FEW_FILES, *CLI, *line.format(tmp_path).split(), "sh -c 'echo limit $(ulimit -n)'")
    async with run_program(*command, GOSSIP_ADDRESS=node.client_address) as program:
        assert await program.wait_for_line("limit") == "limit 256"


def test_a_stalled_reader_of_stderr_does_not_block_a_service() -> None:
    program = """if True:
        import logging, os
        from gossip_grpc.cli.exits import warn
        from gossip_grpc.cli.long_running import system_service

        with system_service():
            for _ in range(200):
                warn("x" * 1000)
                logging.error("x" * 1000)
            os._exit(0)
    """
    with subprocess.Popen([sys.executable, "-c", program], stderr=subprocess.PIPE) as process:
        assert process.wait(DEADLINE) == 0
