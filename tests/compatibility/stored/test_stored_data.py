"""Data stored by earlier versions opens completely, and the disk format does not change unnoticed."""

import contextlib
import json
import lzma
import signal
import sqlite3
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gossip_grpc import Config, Node
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import ConfigError
from gossip_grpc.node.storage import backups, data_directory, integrity, migrations, row_codec, schema
from gossip_grpc.node.storage.origin_table import OriginTable
from gossip_grpc.node.storage.row_codec import ClockOffsets
from gossip_grpc.node.storage.schema import Head
from gossip_grpc.node.storage.writer import Storage
from tests.compatibility.stored import FOLDER, read, read_own_address
from tests.core.crdt.world import World, content

RECORDED = sorted(path.name.removesuffix(".json") for path in FOLDER.glob("*.json"))
"""As `FORMAT-COMMIT`."""

HELD: dict[tuple[str, str], dict[str, Any]] = {
    (name, directory): held
    for name in RECORDED
    for directory, held in json.loads((FOLDER / f"{name}.json").read_text()).items()
}
"""The data that a client read, by recording and directory."""

ADVICE = (
    "Give schema.DISK_FORMAT the next number, write the migration from {0} into migrations.py, name the format in "
    "CHANGELOG.md, commit, and record a data directory: "
    ".venv/bin/python -m tests.compatibility.stored"
)


def extract_archive(path: Path, target: Path) -> None:
    with tarfile.open(path) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has no filters
        archive.extractall(target)  # noqa: S202  the archives are part of the tests


def unpack(name: str, directory: str, target: Path) -> Path:
    extract_archive(FOLDER / f"{name}.tar.xz", target)
    return target / directory


def tables(connection: sqlite3.Connection) -> dict[str, list[Any]]:
    """The columns of each table, with types, defaults and keys."""
    names = connection.execute("SELECT name FROM sqlite_master WHERE type = 'table' ORDER BY name").fetchall()
    return {name: connection.execute(f"PRAGMA table_xinfo({name})").fetchall() for (name,) in names}


@contextlib.contextmanager
def fresh() -> Iterator[sqlite3.Connection]:
    """A new database of the present format."""
    with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        schema.create_tables(connection, Head("c", "a", 1))
        yield connection


@pytest.mark.parametrize(("name", "directory"), HELD)
async def test_all_data_stored_by_an_earlier_version_is_readable(
    name: str, directory: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    held = dict(HELD[name, directory])
    path = unpack(name, directory, tmp_path)
    head = backups.inspect(path).head
    began = held.pop("at") - time.monotonic()
    monkeypatch.setattr(time, "time", lambda: began + time.monotonic())  # some values expire after years
    free = "127.0.0.1:0"
    config = Config(
        node_id=head.node_id,
        cluster=head.cluster,
        data_dir=str(path),
        peer_listen=free,
        advertise=read_own_address(path),
        client_listen=free,
        bootstrap_window=0.1,
    )
    async with Node(config) as node:
        await node.wait_ready()
        if directory == "killed":  # the new generation replaces the node-bound records
            store = node.engine.store
            held["tombstones"] += len(store.leases.bound_to(store.origin, store.now))
        assert await read(node) == held


def test_the_disk_format_has_a_new_number_if_the_tables_change(tmp_path: Path) -> None:
    present = [name for name in RECORDED if name.startswith(f"{schema.DISK_FORMAT}-")]
    assert present, (
        f"no data directory of format {schema.DISK_FORMAT} is recorded. {ADVICE.format(schema.DISK_FORMAT - 1)}"
    )
    for name in present:
        path = unpack(name, "stopped", tmp_path / name) / data_directory.DATABASE
        with fresh() as new, contextlib.closing(sqlite3.connect(path)) as recorded:
            integrity.seal(recorded)
            assert tables(new) == tables(recorded), (
                f"the tables differ from those that commit {name.partition('-')[2]} wrote as the same format. "
                f"{ADVICE.format(schema.DISK_FORMAT)}"
            )
            origins = OriginTable(recorded)
            for row in recorded.execute(schema.SELECT_RECORDS):
                since, aging_since = row[5] or 0.0, row[14] or 0.0
                offsets = ClockOffsets(wall=since - aging_since)
                again = row_codec.encode_row(
                    row_codec.decode_row(row, offsets, origins.origin_of), offsets, origins.ensure_id
                )
                assert again == pytest.approx(row, abs=1e-3), (
                    f"this record is written in another way than by commit {name.partition('-')[2]}, in the same "
                    f"format. {ADVICE.format(schema.DISK_FORMAT)}"
                )


@pytest.mark.parametrize("name", RECORDED)
def test_a_migrated_database_has_the_tables_of_a_new_one(name: str, tmp_path: Path) -> None:
    path = unpack(name, "stopped", tmp_path) / data_directory.DATABASE
    with fresh() as new, contextlib.closing(sqlite3.connect(path, isolation_level=None)) as old:
        migrations.migrate(old)
        integrity.seal(old)
        assert tables(old) == tables(new)


@pytest.mark.parametrize("name", RECORDED)
def test_a_backup_of_an_earlier_version_can_be_inspected_and_restored(name: str, tmp_path: Path) -> None:
    path = unpack(name, "stopped", tmp_path / "old")
    before = {file.name: file.read_bytes() for file in path.iterdir()}
    assert f"{backups.inspect(path).format}" == name.partition("-")[0]
    kept = list(backups.read_stored_records(path))
    assert {file.name: file.read_bytes() for file in path.iterdir()} == before
    backups.restore(path / data_directory.DATABASE, tmp_path / "new")
    assert list(backups.read_stored_records(tmp_path / "new")) == kept


@pytest.mark.real
@pytest.mark.parametrize(("name", "step"), [("2-0f42246", 2), ("2-0f42246", 3), ("3-04830c5", 3)])
def test_a_crash_in_a_migration_leaves_the_old_format(name: str, step: int, tmp_path: Path) -> None:
    path = unpack(name, "killed", tmp_path)
    head = backups.inspect(path).head
    with contextlib.closing(sqlite3.connect(path / data_directory.DATABASE)) as connection:
        before = list(connection.iterdump())
    crash = (
        "import os, signal, sqlite3, sys; from gossip_grpc.node.storage import data_directory, migrations\n"
        "def killed(connection):\n"
        "    connection.execute('PRAGMA cache_size = 1')  # so that changes get into the file before the commit\n"
        "    step(connection)\n"
        "    os.kill(os.getpid(), signal.SIGKILL)\n"
        f"step = migrations.MIGRATIONS[{step}]; migrations.MIGRATIONS |= {{{step}: killed}}\n"
        f"data_directory.Directory(sys.argv[1]).open({head.cluster!r}, 'a', 1)"
    )
    ended = subprocess.run([sys.executable, "-c", crash, str(path)], check=False, timeout=180)
    assert ended.returncode == -signal.SIGKILL
    with contextlib.closing(sqlite3.connect(path / data_directory.DATABASE)) as connection:
        assert schema.version_of(connection) == int(name[0])
        assert list(connection.iterdump()) == before
    data_directory.Directory(path).open(head.cluster, "a", 1).close()
    assert backups.inspect(path).format == schema.DISK_FORMAT


async def test_a_node_whose_generation_was_folded_in_format_2_starts_a_new_one(tmp_path: Path) -> None:
    path = unpack("2-0f42246", "folded", tmp_path)
    with contextlib.closing(sqlite3.connect(path / data_directory.DATABASE)) as connection:
        connection.execute("INSERT INTO folded SELECT node_id, generation FROM origins WHERE node_id = 'a'")
        connection.commit()
    storage = Storage(path, "compat", "a")
    contents = storage.open(5, 0.0)
    await storage.close()
    (before,) = [origin for origin in contents.origins if origin.node_id == "a"]
    assert contents.origin > before


def test_a_damaged_database_of_an_older_format_is_rejected_and_left_unchanged(tmp_path: Path) -> None:
    path = unpack("2-0f42246", "stopped", tmp_path)
    with contextlib.closing(sqlite3.connect(path / data_directory.DATABASE)) as connection:
        connection.execute("UPDATE records SET facts = 'x' WHERE kind = 9")
        connection.commit()
    with pytest.raises(ConfigError, match="damaged"):
        data_directory.Directory(path).open("compat", "a", 1)
    with contextlib.closing(sqlite3.connect(path / data_directory.DATABASE)) as connection:
        assert schema.version_of(connection) == 2


def test_stores_of_format_2_stopped_at_any_point_converge_to_the_same_state() -> None:
    # Random schedules as that version ran them. Each was stopped after 120 steps, amid partitions and lost messages.
    # `agreed` is the state that its stores then reached by syncing.
    for recorded in json.loads(lzma.decompress((FOLDER / "2-schedules.json.xz").read_bytes())):
        world = World(0)
        world.now, world.skews, world.synced = recorded["now"], recorded["offsets"], recorded["synced"]
        world.stores = [
            _load(script, world.now, offset)
            for script, offset in zip(recorded["disks"], recorded["offsets"], strict=True)
        ]
        world.heal()
        world.check_agreement()
        held = content(world.stores[0])
        held["sets"] = {key: sorted(elements) for key, elements in held["sets"].items()}
        for value in recorded["agreed"]["registers"].values():
            if isinstance(value, list):
                value.append(0)  # a lease of that version has no lifetime
        assert json.loads(json.dumps(held)) == recorded["agreed"], f"seed {recorded['seed']}"


def _load(script: str, now: float, offset: float) -> Store:
    with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        connection.executescript(script)
        migrations.migrate(connection)
        head, origins = schema.read_head(connection), OriginTable(connection)
        kept = list(row_codec.read_records(connection, origins, ClockOffsets(offset)))
        return Store.load(Origin(head.node_id, head.generation), head.clock, kept, origins.read(), now, offset)
