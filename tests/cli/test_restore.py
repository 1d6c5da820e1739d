"""`restore` takes what an operator has on the day of a loss, and an interrupted command leaves no trap behind."""

import asyncio
import gzip
import io
import lzma
import os
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from gossip_grpc import Node
from gossip_grpc.cli.root import root
from gossip_grpc.core.model.records import Kind
from gossip_grpc.errors import ConfigError
from gossip_grpc.node.storage import backups, data_directory
from tests.support.nodes import agree, config, settle, wait_until
from tests.support.processes import DEADLINE

CLI = (sys.executable, "-m", "gossip_grpc")


@pytest.fixture(scope="module")
def backup() -> bytes:
    async def take() -> bytes:
        async with Node(config()) as node:
            await node.kv.put("flag", "on")
            return b"".join([data async for data in node.backup()])

    return asyncio.run(take())


def restore(file: object, directory: Path, given: bytes = b"") -> Result:
    return CliRunner().invoke(root, ["restore", str(file), "--data-dir", str(directory)], input=given)


def names(directory: Path) -> set[str]:
    return {path.name for path in directory.iterdir()}


@pytest.mark.real
@pytest.mark.parametrize("pack", [bytes, gzip.compress], ids=["plain", "gzip"])
@pytest.mark.parametrize("source", ["file", "standard input", "named pipe"])
def test_a_new_volume_is_filled_from_a_file_or_a_pipe(backup: bytes, tmp_path: Path, pack, source: str) -> None:
    file, volume = tmp_path / "monday", tmp_path / "volume"
    (volume / "lost+found").mkdir(parents=True)
    if source == "named pipe":
        os.mkfifo(file)
        threading.Thread(target=file.write_bytes, args=[pack(backup)], daemon=True).start()
    else:
        file.write_bytes(pack(backup))
    done = restore("-", volume, pack(backup)) if source == "standard input" else restore(file, volume)
    assert (done.exit_code, names(volume)) == (0, {"lost+found", "state.db"}), done.output
    found = backups.inspect(volume)
    assert (found.counts[Kind.REGISTER], found.head.restored) == (1, True)


@pytest.mark.parametrize(
    ("spoil", "complaint"),
    [
        (lambda data: gzip.compress(data)[:-20], "standard input is damaged (gzip"),
        (lambda data: data[:-1], "standard input is damaged"),
        (lambda _: b"", "truncated after 0 bytes"),
        (lzma.compress, "unpack it with `xz -d`"),
    ],
    ids=["truncated gzip", "last byte", "empty", "xz"],
)
def test_an_unusable_stream_changes_nothing(backup: bytes, tmp_path: Path, spoil, complaint: str) -> None:
    done = restore("-", tmp_path / "a" / "b", spoil(backup))
    assert (done.exit_code, complaint in done.stderr, names(tmp_path)) == (2, True, set()), done.output


@pytest.mark.parametrize("start", [b"not a backup", b"SQLite format 3\x00"])
@pytest.mark.parametrize("pack", [bytes, gzip.compress], ids=["plain", "gzip"])
def test_a_wrong_stream_is_rejected_by_its_first_bytes(tmp_path: Path, pack, start: bytes) -> None:
    stream = io.BytesIO(pack(start + os.urandom(1 << 20)))
    with pytest.raises(ConfigError, match=r"not a gossip-grpc database|another program's"):
        backups.restore(stream, tmp_path)
    assert stream.tell() < 1 << 19


@pytest.mark.real
async def test_a_copy_that_sqlite_has_made_is_complete_but_a_bare_copy_of_its_node_is_not(tmp_path: Path) -> None:
    copy, script = (
        tmp_path / "copy.db",
        "import sys; from sqlite3 import connect as c; c(sys.argv[1]).backup(c(sys.argv[2]))",
    )
    async with Node(config(data_dir=str(tmp_path / "node"))) as node:
        await node.kv.put("key", "only in the log")
        subprocess.check_call([sys.executable, "-c", script, tmp_path / "node" / "state.db", copy])  # noqa: ASYNC221
    assert restore(copy, tmp_path / "new").exit_code == 0
    async with Node(config(data_dir=str(tmp_path / "new"))) as node:
        assert (await node.kv.get("key")).value == "only in the log"
        bare = subprocess.check_output(["cat", tmp_path / "new" / "state.db"])  # noqa: ASYNC221
    assert restore("-", tmp_path / "third", bare).exit_code == 2

    (tmp_path / "moved").mkdir()
    database = copy.rename(tmp_path / "moved" / "state.db")
    async with Node(config(data_dir=str(database.parent))) as node:
        await node.kv.put("later", "only in the log")
        bare = subprocess.check_output(["cat", database])  # noqa: ASYNC221
    assert restore("-", tmp_path / "fourth", bare).exit_code == 2


@pytest.mark.real
async def test_a_database_without_its_log_is_never_restored_silently(tmp_path: Path) -> None:
    database, copy = tmp_path / "node" / "state.db", tmp_path / "copy.db"
    for run in "first", "after a graceful stop":
        async with Node(config(data_dir=str(database.parent))) as node:
            await node.kv.put(run, "only in the log")
            copy.write_bytes(subprocess.check_output(["cat", database]))  # noqa: ASYNC221  closing a file drops its locks
        for file, given in (copy, b""), ("-", copy.read_bytes()), ("-", gzip.compress(copy.read_bytes())):
            done = restore(file, tmp_path / "new", given)
            assert (done.exit_code, "state.db-wal" in done.stderr, (tmp_path / "new").exists()) == (2, True, False)
    async with Node(config()) as other:
        load = [*CLI, "kv", "load", str(copy), "--all", "--address", other.client_address]
        done = await asyncio.to_thread(subprocess.run, load, capture_output=True, text=True)
        assert (done.returncode, "state.db-wal" in done.stderr) == (2, True)
        done = await asyncio.to_thread(subprocess.run, [*load, "--without-log"], capture_output=True, text=True)
        assert (done.stdout, "lacks the writes" in done.stderr) == ("1 entry written\n", True)
    done = CliRunner().invoke(root, ["restore", str(copy), "--data-dir", str(tmp_path / "rest"), "--without-log"])
    assert (done.exit_code, "lacks the writes" in done.stderr) == (0, True)

    assert restore(database, tmp_path / "named").stderr == ""
    (tmp_path / "piped").mkdir()
    (
        tmp_path / "piped" / data_directory.LOCK
    ).touch()  # left by an earlier node, so it says nothing about the piped database
    assert "Warning" in restore("-", tmp_path / "piped", database.read_bytes()).stderr
    assert backups.inspect(tmp_path / "piped").counts[Kind.REGISTER] == 2


async def test_the_piped_database_of_a_running_node_is_rejected(tmp_path: Path) -> None:
    async with Node(config(data_dir=str(tmp_path / "node"))) as node:
        await node.kv.put("key", "only in the log")
        done = restore("-", tmp_path / "new", (tmp_path / "node" / "state.db").read_bytes())
    assert (done.exit_code, "state.db-wal" in done.stderr, (tmp_path / "new").exists()) == (2, True, False)


def test_root_restores_for_the_user_who_owns_the_directory(backup: bytes, tmp_path: Path) -> None:
    if sys.platform == "win32" or os.geteuid() != 0:
        pytest.skip("only root can give a file away")
    os.chown(tmp_path, 61234, 61235)
    assert restore("-", tmp_path, backup).exit_code == 0
    status = (tmp_path / "state.db").stat()
    assert (status.st_uid, status.st_gid, status.st_mode & 0o777) == (61234, 61235, 0o600)


def test_a_write_ahead_log_counts_as_a_database(backup: bytes, tmp_path: Path) -> None:
    (tmp_path / "state.db-wal").write_text("acknowledged writes")
    assert (restore("-", tmp_path, backup).exit_code, names(tmp_path)) == (2, {"state.db-wal"})


@pytest.mark.real
@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGKILL])
def test_an_interrupted_restore_starts_no_node_and_can_be_repeated(backup: bytes, tmp_path: Path, ending: int) -> None:
    async def start_node() -> None:
        async with Node(config(data_dir=str(tmp_path))):
            pass

    with subprocess.Popen([*CLI, "restore", "-", "--data-dir", tmp_path], stdin=subprocess.PIPE) as first:
        wait_until(lambda: list(tmp_path.glob(".*.tmp")))
        assert "another restore" in restore("-", tmp_path, backup).stderr
        first.send_signal(ending)
        assert first.wait(DEADLINE) == -ending
    assert bool(list(tmp_path.glob(".*.tmp"))) == (ending == signal.SIGKILL)
    with pytest.raises(ConfigError, match=r"a restore into .* has not finished"):
        asyncio.run(start_node())
    assert (restore("-", tmp_path, backup).exit_code, names(tmp_path)) == (0, {"lock", "state.db"})


@pytest.mark.real
def test_a_terminated_backup_leaves_no_partial_file(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with subprocess.Popen([*CLI, "backup", tmp_path / "b.db", "--address", address, "--timeout=5m"]) as process:
            wait_until(lambda: names(tmp_path))
            process.terminate()
            assert process.wait(DEADLINE) == -signal.SIGTERM
    assert names(tmp_path) == set()


@pytest.mark.long
async def test_a_cluster_with_voters_is_rebuilt_from_one_backup_under_its_old_names(tmp_path: Path) -> None:
    """The order of docs/kubernetes.md: the restored node first, and then the empty ones."""

    def start(name: str, *seeds: Node, disks: str) -> Node:
        return Node(config(name, *seeds, data_dir=str(tmp_path / disks / name), initial_voters=("a", "b", "c")))

    async with start("a", disks="old") as a, start("b", a, disks="old") as b, start("c", a, disks="old") as c:
        await settle(a, b, c)
        await c.kv.create("before", "1", timeout=DEADLINE)
        await agree(a, b, c)
        saved = b"".join([data async for data in b.backup()])
    backups.restore(io.BytesIO(saved), tmp_path / "new" / "a", "a")
    async with start("a", disks="new") as a:
        await a.wait_ready()
        async with start("b", a, disks="new") as b, start("c", a, disks="new") as c:
            await settle(a, b, c)
            await c.kv.apply(conditions={"before": await c.kv.get("before")}, put={"after": "2"}, timeout=DEADLINE)
