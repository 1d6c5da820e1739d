"""common/platforms keeps the same promises on every system. `make test-windows test-macos` runs this there."""

import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from gossip_grpc.common.platforms import children, locks
from gossip_grpc.common.platforms.file_limit import is_short_of_files, raise_file_limit
from gossip_grpc.common.platforms.interfaces import list_addresses
from gossip_grpc.common.platforms.process_data import create_work_clock, list_threads, resident_bytes
from gossip_grpc.process.runtime.sockets import listening_socket
from tests.support.nodes import wait_until
from tests.support.processes import DEADLINE


def test_a_lock_excludes_others_until_it_is_released_and_leaves_the_file_readable(tmp_path: Path) -> None:
    first, second = (locks.open_lock_file(tmp_path / "lock") for _ in range(2))
    assert locks.try_lock(first)
    os.write(first, b"owner\n")
    assert not locks.try_lock(second)
    assert (tmp_path / "lock").read_bytes() == b"owner\n"
    locks.unlock(first)
    assert locks.try_lock(second)
    os.close(second)
    assert locks.try_lock(first)
    os.close(first)


def test_killing_a_group_ends_a_grandchild_and_releases_its_lock(tmp_path: Path) -> None:
    holder = (
        "import pathlib, time; from gossip_grpc.common.platforms.locks import *; "
        f"print(try_lock(open_directory_lock(pathlib.Path({str(tmp_path)!r}))), flush=True); time.sleep({2 * DEADLINE})"
    )
    parent = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {holder!r}], stdout=sys.stdout)"
    lock = locks.open_directory_lock(tmp_path)
    with children.start_in_group([sys.executable, "-c", parent], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline().strip() == b"True"
            assert children.is_group_running(process)
            assert not locks.try_lock(lock)
        finally:
            children.kill_group(process)
        assert children.wait_for_exit(process) != 0
    wait_until(lambda: locks.try_lock(lock))
    wait_until(lambda: not children.is_group_running(process))
    os.close(lock)


def test_a_command_line_keeps_its_paths(tmp_path: Path) -> None:
    words = [sys.executable, str(tmp_path / "my files" / "a#b")]
    assert children.split_command(" ".join(map(children.quote_argument, words))) == words


def test_a_port_with_a_listener_cannot_be_bound_again() -> None:
    with listening_socket("127.0.0.1", 0, socket.SOCK_STREAM) as first:
        first.listen()
        with pytest.raises(OSError, match=r"in use|10048"):
            listening_socket(*first.getsockname(), socket.SOCK_STREAM)


def test_the_interfaces_include_loopback() -> None:
    assert "127.0.0.1" in [str(address.ip) for address in list_addresses()]


def test_a_process_without_proc_lists_no_threads(monkeypatch) -> None:
    def fail(path):
        raise FileNotFoundError(path)

    with monkeypatch.context() as patch:
        patch.setattr("os.scandir", fail)
        assert list_threads() == {}


def test_the_process_knows_its_memory_and_its_files() -> None:
    assert resident_bytes() == pytest.approx(psutil.Process().memory_info().rss, rel=0.2)
    assert not is_short_of_files(raise_file_limit())


@pytest.mark.skipif(sys.platform == "win32", reason="the clock is the wall clock there")
def test_the_work_clock_omits_waits_and_seldom_asks_the_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    wall, cpu, readings = 100.0, 1.0, []
    with monkeypatch.context() as patch:
        patch.setattr(time, "perf_counter", lambda: wall)
        patch.setattr(time, "thread_time", lambda: readings.append(cpu) or cpu)
        clock = create_work_clock()
        times = []
        for work, wait in [(0, 0), (0.0001, 0), (0.0001, 0), (0.0001, 5)]:
            wall, cpu = wall + work + wait, cpu + work
            times.append(clock())
    assert times == pytest.approx([1.0, 1.0001, 1.0002, 1.0003])
    assert len(readings) == 2
