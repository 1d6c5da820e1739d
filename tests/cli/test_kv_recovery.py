"""`kv delete --prefix` deletes in batches, and `kv load` undoes that from a backup."""

import asyncio
import gzip
import json
import sqlite3
from contextlib import closing
from pathlib import Path
from unittest.mock import ANY

import pytest
from click.testing import CliRunner

from gossip_grpc import AsyncClient, InvalidArgumentError, Node
from gossip_grpc.cli.root import root
from gossip_grpc.client.methods import async_unary_method
from gossip_grpc.client.operations.kv import delete_entries
from gossip_grpc.core.model.promise import Group, Promise
from gossip_grpc.core.model.records import Kind, Origin, Record
from gossip_grpc.node.server.servicers.keys import KeyValueServicer
from gossip_grpc.node.storage import promises, schema
from tests.cli.test_bulk import command
from tests.support.nodes import config


async def read_all(node):
    return {entry.key: entry.value async for entry in node.kv.list()}


async def back_up(node, folder):
    path = str(folder / "monday.db")
    done = await asyncio.to_thread(CliRunner().invoke, root, ["backup", path, "--address", node.client_address])
    assert done.exit_code == 0, done.output
    return path


async def test_a_prefix_is_deleted_in_batches(monkeypatch):
    sizes, delete_many = [], KeyValueServicer.DeleteMany

    async def record(self, request, context):
        sizes.append(len(request.entries))
        return await delete_many(self, request, context)

    monkeypatch.setattr(KeyValueServicer, "DeleteMany", record)
    async with Node(config()) as node:
        await node.kv.put_many({"y": "v", **{f"x/{number}": "v" for number in range(1_500)}})
        done = await command(node, "delete", "--prefix", "x/", "--yes")
        assert (done.stdout, sizes) == ("1,500 keys deleted\n", [1_000, 500])
        assert await read_all(node) == {"y": "v"}


async def test_a_batch_of_deletes_is_checked_first_and_has_one_session_entry(node):
    await node.kv.put_many({"a": "v", "b": "v"})
    delete = async_unary_method(delete_entries)
    async with AsyncClient(node.client_address) as client:
        for keys, field in ((["a", ""], r"entries\[1\].key"), (["a"] * 1_001, "entries has"), ([], "entries has")):
            with pytest.raises(InvalidArgumentError, match=field):
                await delete(client, keys)
        found, session = await delete(client, ["a", "missing", "b", "a"])
    assert found == ["a", "b"]
    assert ([dot.sequence for dot in session.complete], len(session.dots)) == ([node.engine.store.next_sequence - 1], 0)


@pytest.mark.parametrize("has_disk", [False, True])
async def test_a_backup_restores_a_prefix_with_its_bytes_and_ttls(tmp_path, has_disk):
    async with Node(config(**({"data_dir": str(tmp_path / "data")} if has_disk else {}))) as node:
        await node.kv.put_many({"x/text": "stale", "x/bytes": b"\xff", "x/same": "s", "x/gone": "g", "y": "old"})
        await node.kv.put("x/text", "t")
        await node.kv.delete("x/gone")
        await node.kv.put("x/ttl", b"v", ttl=3_600)
        await node.kv.put("x/ended", "v", ttl=0.001)
        await node.kv.put("x/bound", "v", node_bound=True)
        await node.counter.add("x/counter", 1)
        await node.renew("api", 80)
        expires_at = (await node.kv.get("x/ttl")).expires_at
        backup = await back_up(node, tmp_path)
        for key in ("x/bytes", "x/bound"):
            await node.kv.delete(key)
        await node.kv.put_many({"x/text": "wrong", "x/ttl": b"v", "x/new": "n", "y": "new"})
        damaged = await read_all(node)

        preview = await command(node, "load", backup, "--prefix", "x/", "--dry-run")
        assert [line.split()[:7] for line in preview.stdout.splitlines()[1:-1]] == [
            ["create", "x/bytes", "base64:/w=="],
            ["overwrite", "x/text", '"wrong"', "->", '"t"'],
            ["expiry", "x/ttl", "expires", "never", "->", "in", ANY],
        ]
        assert preview.stdout.endswith("3 keys would change, and 1 would not; nothing was written\n")
        assert await read_all(node) == damaged

        assert "no entry whose key begins with 'z/'" in (await command(node, "load", backup, "--prefix", "z/")).stderr
        done = await command(node, "load", backup, "--prefix", "x/")
        assert done.stdout == "4 entries written\n"
        assert "skipped 1 key bound to a node" in done.stderr
        assert await read_all(node) == {**damaged, "x/bytes": b"\xff", "x/text": "t"}
        assert (await node.kv.get("x/ttl")).expires_at == pytest.approx(expires_at, abs=30)

        piped = await command(node, "load", "-", "--all", given=(tmp_path / "monday.db").read_bytes())
        assert (piped.stdout, (await node.kv.get("y")).value) == ("5 entries written\n", "old")


async def test_a_backup_needs_a_prefix_and_must_be_intact(node, tmp_path):
    await node.kv.put("a", "old")
    await back_up(node, tmp_path)
    await node.kv.put("a", "new")
    whole = (tmp_path / "monday.db").read_bytes()
    for options, given, complaint in (
        ([], whole, "--prefix"),
        (["--prefix", "a", "--skip", "1"], whole, "--skip"),
        (["--prefix", "a"], whole[:5_000], "is damaged"),
        (["--prefix", "a"], gzip.compress(whole), "unpack it"),
    ):
        done = await command(node, "load", "-", *options, given=given)
        assert (done.exit_code, complaint in done.stderr) == (2, True), done.stderr
    assert await read_all(node) == {"a": "new"}


async def test_prefix_and_dry_run_apply_to_json_lines_too(node):
    given = "".join(json.dumps({"key": key, "value": "v"}) for key in ("y", "x/1", "x/2")).encode()
    preview = await command(node, "load", "-", "--prefix", "x/", "--dry-run", "--output", "json", given=given)
    changes = [{"key": key, "change": "create"} for key in ("x/1", "x/2")]
    assert json.loads(preview.stdout) == {"changes": changes, "unchanged": 0}
    await command(node, "load", "-", "--prefix", "x/", "--skip", "1", given=given)
    assert await read_all(node) == {"x/2": "v"}


async def test_a_dry_run_shows_when_a_new_key_would_expire(node):
    given = b'{"key": "a", "value": "v", "ttl": "1h"} {"key": "b", "value": "v", "node_bound": true}'
    _, with_ttl, node_bound, _ = (await command(node, "load", "-", "--dry-run", given=given)).stdout.splitlines()
    assert '"v"; expires in ' in with_ttl
    assert node_bound.endswith('"v"; expires with its node')


async def test_the_strict_writes_that_a_voter_only_held_are_named_but_not_restored(node, tmp_path):
    def restore(file, directory, given=None):
        done = CliRunner().invoke(root, ["restore", file, "--data-dir", str(tmp_path / directory)], input=given)
        assert done.exit_code == 0, done.output
        return done.stderr

    await node.kv.put_many(stored := {"x/put": "old", "y/deleted": "old", "z": "old"})
    path = await back_up(node, tmp_path)
    assert restore(path, "plain") == ""
    held = tuple(
        Record(Kind.REGISTER, key, Origin("decider", 5), sequence, 7, value)
        for sequence, key, value in ((1, "x/put", "new"), (2, "y/deleted", None))
    )
    with closing(sqlite3.connect(path)) as database, database:
        schema.write_head(database, promises.add_promise(schema.read_head(database), Promise(held=Group(7, held))))
        promises.write_held_records(database, held)
    assert "writes to 'x/put', 'y/deleted'." in restore(path, "named")
    assert "writes to 'x/put', 'y/deleted'." in restore("-", "piped", await asyncio.to_thread(Path(path).read_bytes))
    for options in [], ["--dry-run"]:
        assert "writes to 'x/put'." in (await command(node, "load", path, "--prefix", "x/", *options)).stderr
    assert (await command(node, "load", path, "--prefix", "z")).stderr == ""
    assert await read_all(node) == stored

    with closing(sqlite3.connect(path)) as database, database:
        schema.write_meta(database, "held_records", "[")
    assert "damaged" in restore(path, "rescued")


@pytest.mark.parametrize("encoding", ["utf-8", "ascii", "cp1252", "shift_jis"])
async def test_a_dump_loads_unchanged_whatever_the_encoding_of_stdout(node, tmp_path, encoding):
    await node.kv.put_many(stored := {"Köln": "5 €", "like UTF-8": "Ã©", "wide": "日本 😀"})
    dump = ["kv", "dump", "--address", node.client_address]
    dumped = (await asyncio.to_thread(CliRunner(charset=encoding).invoke, root, dump)).stdout_bytes
    assert encoding != "utf-8" or "Köln".encode() in dumped
    (file := tmp_path / "dump.jsonl").write_bytes(dumped)
    assert (await command(node, "load", str(file))).stdout == "3 entries written\n"
    assert await read_all(node) == stored


async def test_a_backup_restores_the_flags_of_its_keys(node, tmp_path):
    await node.kv.put("a", "v", flags=7)
    await node.kv.put("b", "v", flags=8, ttl=3_600)
    backup = await back_up(node, tmp_path)
    await node.kv.put_many({"a": "v", "b": "v"})
    await command(node, "load", backup, "--all")
    assert [entry.flags async for entry in node.kv.list()] == [7, 8]
