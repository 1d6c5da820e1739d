"""Exit code 0 means that all of it was done.

For generated data, sizes and faults, the result of a recovery command equals a model, or else the command fails and
says what is missing. A dry run predicts the real run.
"""

import asyncio
import gzip
import json
import subprocess
import sys
import time
from contextlib import aclosing
from random import Random

import pytest
from click.testing import CliRunner

from gossip_grpc import Node
from gossip_grpc.cli.root import root
from gossip_grpc.client import Item
from gossip_grpc.node.server.servicers.cluster import ClusterServicer
from gossip_grpc.node.storage import checkpoints
from tests.cli.test_bulk import command
from tests.support.nodes import config

pytestmark = [pytest.mark.long, pytest.mark.parametrize("round_number", range(3))]

HISTORY_BYTES = 1 << 20


@pytest.fixture
def random(request, round_number):
    return Random(f"{request.node.name} {round_number}")


def generate_items(random, total_bytes):
    largest = random.choice([300, 3_000, 30_000])
    return [
        Item(
            f"u/{'ab'[number % 2]}/{number}é",
            random.choice([random.randbytes, "x".__mul__])(random.randrange(largest)),
            random.choice([None, random.uniform(3_000, 9_000)]),
        )
        for number in range(max(total_bytes // (largest // 2 + 200), 4))
    ]


async def read_state(node):
    return {entry.key: (entry.value, entry.expires_at) async for entry in node.kv.list()}


async def run(*arguments):
    return await asyncio.to_thread(CliRunner().invoke, root, list(map(str, arguments)), catch_exceptions=False)


@pytest.mark.parametrize("fault", ["none", "restart", "evicted", "huge value", "lost file", "history off", "part kept"])
async def test_an_undo_is_exact_or_says_what_is_missing(random, fault, tmp_path):
    def start(prefixes="u/a/" if fault == "part kept" else "u/"):
        return Node(config(data_dir=str(tmp_path), history_prefixes=prefixes, history_max_bytes=HISTORY_BYTES))

    items = generate_items(random, 2 * HISTORY_BYTES if fault == "evicted" else HISTORY_BYTES // 8)
    items += [Item("u/huge", bytes(600_000))] * (fault == "huge value")
    async with start(()) if fault == "history off" else start() as node:
        await node.kv.put_many(items)
        await node.kv.delete(items.pop(0).key)
        model, since = await read_state(node), time.time()
        for item in random.sample(items, 2):
            await node.kv.put(item.key, random.choice([item.value, "wrong"]), ttl=1_000)
        if fault != "none":
            deleted = await command(node, "delete", "--prefix=u/", "--yes")
            assert ("could not undo" in deleted.stderr) == (fault in ("evicted", "huge value"))
    if fault == "lost file":
        (tmp_path / "history.db").unlink()
    async with start() as node:
        undo, damaged = (
            ("restore", "--prefix=u/", f"--since={since}", "--overwrite", "--output=json"),
            await read_state(node),
        )
        planned = await command(node, *undo, "--dry-run")
        assert await read_state(node) == damaged
        done = await command(node, *undo)
        plan, report = json.loads(planned.stdout), json.loads(done.stdout)
        assert (planned.exit_code, plan["keys"]) == (done.exit_code, report["keys"])
        is_exact = await read_state(node) == model
    assert is_exact == (fault in ("none", "restart"))
    assert (done.exit_code, report["is_complete"], not report["missing"]) == (0 if is_exact else 6, is_exact, is_exact)


@pytest.mark.parametrize("value_bytes", [100, 1_500, 2_100, 4_500, 30_000])
async def test_a_delete_without_a_warning_can_be_undone(random, value_bytes):
    async with Node(config(history_prefixes="*", history_max_bytes=HISTORY_BYTES)) as node:
        value, prefix = bytes(int(value_bytes * random.uniform(0.8, 1.2))), "u/" + "k" * random.randrange(60)
        keys = [f"{prefix}{random.random()}" for _ in range(HISTORY_BYTES // (len(value) + 3 * len(prefix) + 300))]
        step = max(len(keys) // 20, 1)
        await node.kv.put_many(dict.fromkeys(keys, value))
        while "could not undo" in (await command(node, "delete", "--prefix=u/")).stderr:  # it awaits a confirmation
            await asyncio.gather(*(node.kv.delete(keys.pop()) for _ in range(step)))
        assert len(keys) > 7 * step
        await asyncio.sleep(0.002)  # a journal reports its start in milliseconds
        model, since = await read_state(node), time.time()
        await command(node, "delete", "--prefix=u/", "--yes")
        done = await command(node, "restore", "--prefix=u/", f"--since={since}")
        assert (done.exit_code, await read_state(node) == model) == (0, True), done.output


COMPLETE_COPIES = {
    "both files": "copy(db, new); copy(db + '-wal', new + '-wal')",
    "merged": "copy(db, new); copy(db + '-wal', new + '-wal'); c = connect(new); c.execute('ANALYZE'); c.close()",
    "overwritten": "c = connect(new); connect(db).backup(c); connect(db).backup(c); c.close()",
    "vacuumed": "c = connect(new); connect(db).backup(c); c.execute('VACUUM'); c.close()",
}
PARTIAL_COPIES = {
    "bare": "copy(db, new)",
    "bare and vacuumed": "copy(db, new); c = connect(new); c.execute('VACUUM'); c.close()",
    "empty log": "copy(db, new); open(new + '-wal', 'w'); open('lock', 'w')",
    "zeroed log": "copy(db, new); open(new + '-wal', 'wb').write(bytes(9999))",
}


async def test_restore_accepts_exactly_the_complete_copies_of_a_database(random, tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoints, "CHECKPOINT_BYTES", 100_000)
    database = tmp_path / "node" / "state.db"
    async with Node(config(data_dir=str(database.parent))) as node:
        for item in generate_items(random, 300_000)[:100]:
            await node.kv.put(item.key, item.value, ttl=item.ttl)
        checkpoint = f"import sqlite3; sqlite3.connect({str(database)!r}).execute('PRAGMA wal_checkpoint')"
        subprocess.check_call([sys.executable, "-Sc", checkpoint])  # noqa: ASYNC221  the node needs no turn meanwhile
        for value in "after another program's checkpoint", "only in the log":
            await node.kv.put("late", value)
        model = await read_state(node)
        assert database.with_name("state.db-wal").stat().st_size <= 100_000
        for name, script in (COMPLETE_COPIES | PARTIAL_COPIES).items():  # closing a file here would drop its locks
            (tmp_path / name).mkdir()
            start = f"from shutil import copy; from sqlite3 import connect; db, new = {str(database)!r}, 'state.db'; "
            subprocess.check_call([sys.executable, "-Sc", start + script], cwd=tmp_path / name)  # noqa: ASYNC221
    for name in COMPLETE_COPIES | PARTIAL_COPIES:
        done = await run("restore", tmp_path / name / "state.db", "--data-dir", target := tmp_path / name / "restored")
        if name in PARTIAL_COPIES:
            assert (done.exit_code, "state.db-wal" in done.stderr) == (2, True), name
        else:
            async with Node(config(data_dir=str(target))) as node:
                assert (done.exit_code, await read_state(node) == model) == (0, True), name


@pytest.mark.parametrize("has_disk", [False, True])
async def test_a_backup_is_whole_or_fails_and_leaves_the_last_one(random, has_disk, tmp_path, monkeypatch):
    send, is_cut, file = ClusterServicer.Backup, False, tmp_path / "backup.db"

    async def send_until_cut(*call):
        async with aclosing(send(*call)) as chunks:
            async for chunk in chunks:
                yield chunk
                if is_cut:
                    return

    monkeypatch.setattr(ClusterServicer, "Backup", send_until_cut)
    async with Node(config(data_dir=str(tmp_path / "node") * has_disk)) as node:
        await node.kv.put_many([*generate_items(random, 300_000), Item("u/large", bytes(1 << 20))], durability="memory")
        model, backup = await read_state(node), ("backup", file, "--force", "--address", node.client_address)
        assert (await run(*backup)).exit_code == 0
        is_cut = True
        failed = await run(*backup)
        assert (failed.exit_code, "incomplete" in failed.stderr) == (4, True)

        await command(node, "delete", "--prefix=u/", "--yes")
        data = file.read_bytes()
        part = data[: random.randrange(1, len(data) // 4096) * 4096]
        assert (await command(node, "load", "-", "--prefix=u/", given=part)).exit_code == 2
        assert (await command(node, "load", str(file), "--prefix=u/")).exit_code == 0
        loaded = await read_state(node)
        assert loaded == {key: (value, pytest.approx(expiry, abs=5)) for key, (value, expiry) in model.items()}
    for content, code in (part, 2), (data, 0):
        file.write_bytes(random.choice([bytes, gzip.compress])(content))
        assert (await run("restore", file, "--data-dir", tmp_path / "restored")).exit_code == code
    async with Node(config(data_dir=str(tmp_path / "restored"))) as node:
        assert await read_state(node) == model


BAD_ENTRIES = {
    "none": [],
    "empty key": [{"key": ""}],
    "long key": [{"key": "é" * 300}],
    "reserved key": [{"key": "\0a"}],
    "half a character": [{"value": "\ud800"}],
    "large value": [{"value": "x" * 5_000}],
    "long TTL": [{"ttl": 1e10}],
    "full node": [{"key": f"more/{number}"} for number in range(3_000)],
}


@pytest.mark.parametrize(
    ("count", "entry", "code"),
    [(2_000, {}, 0), (3_500, {}, 4), (1_500, {"ttl": 3600}, 4), (300, {"value": "x" * 4_000}, 4)],
)
async def test_a_dry_run_fails_if_the_entries_exceed_max_data_bytes(random, count, entry, code):
    numbers = range(count + random.randrange(100))
    given = "\n".join(json.dumps({"key": f"k{number}", "value": "v"} | entry) for number in numbers).encode()
    async with Node(config(max_data_bytes=1 << 20)) as node:
        for arguments in (["--dry-run"], [], ["--dry-run"]):
            done = await command(node, "load", "-", *arguments, given=given)
            assert (done.exit_code, "max_data_bytes" in done.stderr) == (code, bool(code))


@pytest.mark.parametrize("fault", BAD_ENTRIES)
async def test_a_load_is_whole_or_fails_as_its_dry_run_does(random, fault):
    entries = [
        {"key": f"k{random.randrange(900)}", "value": str(number)} for number in range(random.randrange(1, 2_000))
    ]
    place = random.randrange(len(entries))
    entries[place:place] = [{"key": "k", "value": "v"} | each for each in BAD_ENTRIES[fault]]
    given = "\n".join(map(json.dumps, entries)).encode()
    async with Node(config(max_value_bytes=4_096, max_records=2_000)) as node:
        planned = await command(node, "load", "-", "--dry-run", "--output=json", given=given)
        assert await read_state(node) == {}
        done, state = await command(node, "load", "-", given=given), await read_state(node)
    assert planned.exit_code == done.exit_code == {"none": 0, "full node": 4}.get(fault, 2)
    if fault == "none":
        assert state == {each["key"]: (each["value"], None) for each in entries}
        assert {each["key"] for each in json.loads(planned.stdout)["changes"]} == set(state)
    else:
        cause = "max_records" if fault == "full node" else f"line {place + 1}:"
        assert (cause in planned.stderr, cause in done.stderr) == (True, True)
