"""Patroni with a real PostgreSQL on a host of a test network, and clients that find out which server takes writes."""

import asyncio
import json
import os
import pwd
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import IO, NamedTuple

from tests.support.networks import Host
from tests.support.releases import ROOT

LIBRARY = Path(os.environ.get("PATRONI_LIBRARY") or ROOT / ".tools" / "patroni")
"""Has Patroni and psycopg. PostgreSQL refuses to run as root, so `USER` must be able to read it."""

USER, SCOPE, WRITE_INTERVAL = "nobody", "db", 0.2

_CONTROL = "from patroni.ctl import ctl; ctl()"


def install_patroni() -> None:
    if not (LIBRARY / "patroni").exists():
        packages = "patroni[consul]", "psycopg"
        subprocess.run(
            ["uv", "pip", "install", "-q", "--python", sys.executable, "--target", LIBRARY, *packages], check=True
        )
    sys.path.append(str(LIBRARY))


class Database:
    """One member of a Patroni cluster, with Patroni's default times, and the settings of `consul` that it is given."""

    def __init__(self, name: str, host: Host, folder: Path, consul: dict[str, object]) -> None:
        self.name, self.host, self.consul = name, host, consul
        self._folder = folder / name
        self._folder.mkdir()
        os.chown(self._folder, pwd.getpwnam(USER).pw_uid, -1)
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        address, network = self.host.address, f"{self.host.address.rpartition('.')[0]}.0/24"
        settings = {
            "scope": SCOPE,
            "name": self.name,
            "consul": self.consul,
            "restapi": dict.fromkeys(("listen", "connect_address"), f"{address}:8008"),
            "bootstrap": {
                "dcs": {"postgresql": {"use_pg_rewind": True}},
                "initdb": ["no-sync", "data-checksums", {"encoding": "UTF8"}],
            },
            "watchdog": {"mode": "off"},
            "postgresql": {
                **dict.fromkeys(("listen", "connect_address"), f"{address}:5432"),
                "bin_dir": str(max(Path("/usr/lib/postgresql").glob("*/bin"))),
                "data_dir": str(self._folder / "data"),
                "pgpass": str(self._folder / "pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "pg_hba": [f"host {kind} all {network} trust" for kind in ("all", "replication")],
                "parameters": {"unix_socket_directories": "", "shared_buffers": "16MB", "fsync": "off"},
                "basebackup": [{"checkpoint": "fast"}],
                "remove_data_directory_on_rewind_failure": True,
                "remove_data_directory_on_diverged_timelines": True,
            },
        }
        (self._folder / "patroni.yml").write_text(json.dumps(settings))
        with (self._folder / "patroni.log").open("ab") as log:
            self._process = self._launch("-m", "patroni", "patroni.yml", output=log, errors=log)

    async def control(self, *arguments: str) -> str:
        """Run `patronictl` with this member's settings, and return its output."""
        with self._launch("-c", _CONTROL, "-c", "patroni.yml", *arguments, output=subprocess.PIPE) as process:
            output, _ = await asyncio.to_thread(process.communicate, timeout=120)
        assert process.returncode == 0, output
        return output.decode()

    def _launch(
        self, *arguments: str, output: int | IO[bytes], errors: IO[bytes] | None = None
    ) -> subprocess.Popen[bytes]:
        as_user = "setpriv", f"--reuid={USER}", f"--regid={pwd.getpwnam(USER).pw_gid}", "--clear-groups"
        return subprocess.Popen(
            [*self.host.command(), *as_user, os.path.realpath(sys.executable), *arguments],
            cwd=self._folder,
            env={"PATH": os.environ["PATH"], "HOME": str(self._folder), "PYTHONPATH": str(LIBRARY), "LC_ALL": "C"},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=errors,
        )

    def send_signal(self, number: int, *, to_patroni: bool = True) -> None:
        """Signal the processes of PostgreSQL on this host, and perhaps Patroni."""
        listed = subprocess.run(
            ["ip", "netns", "pids", self.host.namespace], capture_output=True, check=True, text=True
        )
        for pid in map(int, listed.stdout.split()):
            with suppress(OSError):
                is_patroni = self._process is not None and pid == self._process.pid
                if Path(f"/proc/{pid}").stat().st_uid and (to_patroni or not is_patroni):
                    os.kill(pid, number)

    async def kill(self) -> None:
        """End Patroni and PostgreSQL, as the loss of their machine does."""
        self.send_signal(signal.SIGKILL)
        await self._wait()

    async def stop(self) -> None:
        """Stop Patroni gracefully, which stops PostgreSQL unless the cluster is paused."""
        assert self._process is not None
        self._process.terminate()
        await self._wait()

    async def _wait(self) -> None:
        if self._process is not None:
            await asyncio.to_thread(self._process.wait, 120)


class Write(NamedTuple):
    """A committed write. Each promotion begins a new timeline."""

    began_at: float
    ended_at: float
    address: str
    timeline: int


class Writer(threading.Thread):
    """Writes five times a second to the server that `find_address` names, whenever that is no replica."""

    def __init__(self, find_address: Callable[[], str]) -> None:
        super().__init__(daemon=True)
        self.writes: list[Write] = []
        self.is_done = threading.Event()
        self._find_address = find_address

    def run(self) -> None:
        psycopg = import_module("psycopg")
        options = {"user": "postgres", "autocommit": True, "connect_timeout": 2, "tcp_user_timeout": 5_000}
        while not self.is_done.wait(WRITE_INTERVAL):
            if address := self._find_address():
                with suppress(psycopg.Error), psycopg.connect(host=address, **options) as server:
                    while not self.is_done.wait(WRITE_INTERVAL) and self._find_address() == address:
                        began_at = time.monotonic()
                        if not server.execute("select pg_is_in_recovery()").fetchone()[0]:
                            server.execute("create table if not exists visits (at timestamp default now())")
                            insert = "insert into visits default values returning pg_walfile_name(pg_current_wal_lsn())"
                            timeline = int(server.execute(insert).fetchone()[0][:8], 16)
                            self.writes.append(Write(began_at, time.monotonic(), address, timeline))


def find_second_primary(writes: list[Write]) -> str:
    """Describe a write that a server began after another server had committed one on the same or a later timeline."""
    first: dict[tuple[str, int], float] = {}
    for write in sorted(writes, key=lambda one: one.ended_at):
        first.setdefault((write.address, write.timeline), write.ended_at)
    for write in writes:
        for (address, timeline), ended_at in first.items():
            if address != write.address and timeline >= write.timeline and ended_at < write.began_at:
                return f"{write} began {write.began_at - ended_at:.1f} s after {address} wrote on timeline {timeline}"
    return ""
