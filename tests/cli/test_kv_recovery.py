"""`kv delete --prefix` deletes in batches, and `kv load` undoes that from a backup or names a foreign format."""

from __future__ import annotations

import asyncio
import csv
import gzip
import io
import json
import re
import shutil
import sqlite3
import subprocess
from base64 import b64encode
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
from gossip_grpc.node.server.servicers import data
from gossip_grpc.node.storage import promises, schema
from tests.cli.test_bulk import command, load
from tests.support.nodes import config


async def read_all(node):
    return {entry.key: entry.value async for entry in node.kv.list()}


async def back_up(node, folder):
    path = str(folder / "monday.db")
    done = await asyncio.to_thread(CliRunner().invoke, root, ["backup", path, "--address", node.client_address])
    assert done.exit_code == 0, done.output
    return path


async def test_a_prefix_is_deleted_in_batches(monkeypatch):
    sizes, delete_many = [], data.KeyValueServicer.DeleteMany

    async def record(self, request, context):
        sizes.append(len(request.entries))
        return await delete_many(self, request, context)

    monkeypatch.setattr(data.KeyValueServicer, "DeleteMany", record)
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

        assert "has no key that begins with 'z/'" in (await command(node, "load", backup, "--prefix", "z/")).stderr
        done = await command(node, "load", backup, "--prefix", "x/")
        assert done.stdout == "4 entries written\n"
        assert "skipped 1 key bound to a node" in done.stderr
        assert await read_all(node) == {**damaged, "x/bytes": b"\xff", "x/text": "t"}
        assert (await node.kv.get("x/ttl")).expires_at == pytest.approx(expires_at, abs=30)

        piped = await command(node, "load", "-", "--prefix", "", given=(tmp_path / "monday.db").read_bytes())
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
        (["--prefix", "a"], gzip.compress(whole), "gunzip"),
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


def encode(text):
    return b64encode(text.encode()).decode()


VALUES = {"app/name": "shop", "app/port": "80"}
ETCD = {
    "header": {"cluster_id": 1, "revision": 3},
    "kvs": [{"key": encode(key), "version": 1, "value": encode(value)} for key, value in VALUES.items()],
    "count": 2,
}
FOREIGN = {
    "etcdctl": json.dumps(ETCD),
    "Consul's HTTP API": json.dumps([{"Key": k, "Value": encode(v), "ModifyIndex": 1} for k, v in VALUES.items()]),
    "HTTP API": json.dumps([{"Key": k, "Flags": 0, "Value": encode(v)} for k, v in VALUES.items()]),
    "consul kv import": json.dumps([{"key": key, "value": encode(value)} for key, value in VALUES.items()]),
    "kv import": "\n".join(json.dumps({"key": key, "value": encode(value)}) for key, value in VALUES.items()),
    "JSON map": '{"app/name": "shop", "app/port": 80}',
}


@pytest.mark.real
@pytest.mark.parametrize("name", FOREIGN)
async def test_a_foreign_format_is_named_with_a_converter_that_works(node, tmp_path, name):
    refused = await load(node, FOREIGN[name])
    assert (refused.exit_code, name in refused.stderr) == (0 if "import" in name else 2, True), refused.stderr
    [converter] = re.findall(r"`([^`]*) \| gossip-grpc kv load -[^`]*`", refused.stderr)
    options = ["--map"] * ("--map`" in refused.stderr)
    if not shutil.which("jq"):
        pytest.skip("jq is missing")
    (tmp_path / "FILE").write_bytes(FOREIGN[name].encode())
    converted = await asyncio.to_thread(subprocess.check_output, ["sh", "-c", converter], cwd=tmp_path, timeout=60)
    assert (await command(node, "load", "-", *options, given=converted)).stderr == ""
    assert await read_all(node) == VALUES


async def test_a_json_map_keeps_the_text_of_its_numbers(node):
    values = {"id": "1234567890123456789", "price": "1.10", "huge": "1e999", "nested": '{"a": [1.10, "}"]}'}
    members = "".join(f'"{key}" : {text} ,\r\n' for key, text in values.items())
    done = await command(node, "load", "-", "--map", given=f' {{{members} "text": "a\\n"}}\n'.encode("utf-16"))
    assert (done.stderr, await read_all(node)) == ("", {**values, "text": "a\n"})
    for text, complaint in (b"[]", "one JSON object"), (b'{"a": 1,\n"b" 2}\n', "line 2: invalid"), (b"{ }", ""):
        done = await command(node, "load", "-", "--map", given=text)
        assert (complaint in done.stderr, "0 entries written" in done.output) == (True, True), done.output


async def test_csv_is_loaded_as_spreadsheets_save_it(node):
    values = {"id": "007", "price": " 1,10", "text": 'a;"b"\r\n\nc', "empty": ""}
    for delimiter, header, title, encoding, line_end in (
        (",", ["key", "value"], "", "utf-8", "\n"),
        (";", ["Key", "Value", "TTL"], "sep=;\r\n", "utf-8-sig", "\r\n"),
        ("\t", ["VALUE", "Note", "KEY"], "Flags\t\t\r\n\r\n", "utf-16", "\r\n"),
        (",", ["key", "value"], "", "utf-8", "\r"),
    ):
        file = io.StringIO()
        writer = csv.DictWriter(file, [name.lower() for name in header], delimiter=delimiter, lineterminator=line_end)
        writer.writerow({name.lower(): name for name in header})
        writer.writerows([{}, *({"key": key, "value": value} for key, value in values.items())])
        await node.kv.put_many(dict.fromkeys(values, "old"))
        done = await command(node, "load", "-", given=(title + file.getvalue()).encode(encoding))
        assert (done.exit_code, await read_all(node)) == (0, values), done.output
        assert ("'note' is ignored" in done.stderr) == ("Note" in header)


async def test_an_env_file_is_named_without_a_converter_that_would_garble_it(node):
    refused = await load(node, '# the shop\nexport SENDER="shop@example.com" # quoted\n')
    assert (refused.exit_code, "KEY=VALUE" in refused.stderr, "|" in refused.stderr) == (2, True, False)


@pytest.mark.real
async def test_the_conversion_from_etcd_rejects_a_key_that_it_would_garble(node, tmp_path):
    export = json.dumps({**ETCD, "kvs": [*ETCD["kvs"], {"key": b64encode(b"app/\xff").decode(), "value": encode("v")}]})
    [converter] = re.findall(r"`([^`]*) \| gossip-grpc kv load -[^`]*`", (await load(node, export)).stderr)
    if not shutil.which("jq"):
        pytest.skip("jq is missing")
    (tmp_path / "FILE").write_bytes(export.encode())
    done = await asyncio.to_thread(
        subprocess.run, ["sh", "-c", converter], cwd=tmp_path, timeout=60, capture_output=True
    )
    assert (done.returncode, done.stdout, b"not UTF-8" in done.stderr) == (5, b"", True)


async def test_the_conversion_from_etcd_says_that_it_drops_leases(node):
    assert "a key with a lease gets no TTL" in (await load(node, FOREIGN["etcdctl"])).stderr


async def test_a_dry_run_shows_when_a_new_key_would_expire(node):
    given = b'{"key": "a", "value": "v", "ttl": "1h"} {"key": "b", "value": "v", "node_bound": true}'
    _, with_ttl, node_bound, _ = (await command(node, "load", "-", "--dry-run", given=given)).stdout.splitlines()
    assert '"v"; expires in ' in with_ttl
    assert node_bound.endswith('"v"; expires with its node')


@pytest.mark.parametrize("name", ["JSON map", "kv import"])
async def test_a_suggested_command_keeps_the_prefix_the_dry_run_and_the_address(node, name):
    done = await command(node, "load", "-", "--prefix", "app/", "--dry-run", given=FOREIGN[name].encode())
    assert f"| gossip-grpc kv load - --prefix app/ --dry-run --address {node.client_address}" in done.stderr


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        (json.dumps({f"key{number}": "v" for number in range(999)}, indent=1).encode("utf-16"), "a JSON map"),
        ("app:\n  name: shop\n", "YAML"),
        ("name;setting\nkey;value\n", "must name the columns key and value"),
        ("key,value\nprice,1,10\n", "line 2: the CSV row has a cell without a column"),
        ("key,value\nprice\n", "line 2: the CSV row has fewer cells"),
        ('key,value\na,"b\nc,d\n', "invalid CSV"),
        (b"PK\x03\x04\xff", "save it as CSV"),
        ('{"service": {"name": "web", "port": 80}}', "Consul service definition"),
        ('{"kye": "a", "value": "b"}', "line 1: there is no 'kye'"),
        ('{"key": "a", "value": "b"}\n{"a": "b"}', "line 2: unknown name 'a'"),
    ],
    ids=lambda text: ascii(text[:20]),
)
async def test_only_a_foreign_file_is_called_foreign(node, text, complaint):
    assert complaint in (await load(node, text)).stderr


@pytest.mark.parametrize("values", [["true", "8080", "test"], [encode("token"), "not base64"], [""]])
async def test_ordinary_values_are_not_taken_for_base64(node, values):
    lines = (json.dumps({"key": f"key-{number}", "value": value}) for number, value in enumerate(values))
    assert (await load(node, *lines)).stderr == ""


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
        database.execute("UPDATE meta SET value = '[' WHERE name = 'held_records'")
    assert "damaged" in restore(path, "rescued")


@pytest.mark.parametrize("encoding", ["utf-8", "ascii", "cp1252", "shift_jis", "utf-16"])
async def test_a_dump_loads_unchanged_whatever_the_encoding_of_stdout(node, tmp_path, encoding):
    await node.kv.put_many(stored := {"Köln": "5 €", "like UTF-8": "Ã©", "wide": "日本 😀"})
    dump = ["kv", "dump", "--address", node.client_address]
    dumped = (await asyncio.to_thread(CliRunner(charset=encoding).invoke, root, dump)).stdout_bytes
    assert encoding != "utf-8" or "Köln".encode() in dumped
    (file := tmp_path / "dump.jsonl").write_bytes(dumped)
    assert (await command(node, "load", str(file))).stdout == "3 entries written\n"
    assert await read_all(node) == stored
