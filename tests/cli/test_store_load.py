"""`kv load` copies the keys of Redis and of etcd's export, and counts those that a node cannot hold.

`tests/docs/test_task_guides.py` exports from a real etcd.
"""

import asyncio
import json
import subprocess
import sys
import time
from base64 import b64encode
from contextlib import ExitStack, suppress

import pytest
import redis

from gossip_grpc.cli import etcd_keys, redis_keys
from tests.cli.test_bulk import command, load
from tests.cli.test_history import read_all
from tests.support.nodes import wait_until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE

real = pytest.mark.real


@pytest.fixture
def start_redis(tmp_path):
    """Start a server, and return its URL and a client."""

    def start(*options, password=None):
        port = free_ports(1)[0].partition(":")[2]
        arguments = ["redis-server", "--bind", "127.0.0.1", "--port", port, "--save", "", *options]
        stack.callback(stack.enter_context(subprocess.Popen(arguments, cwd=tmp_path, stdout=subprocess.DEVNULL)).kill)
        client = stack.enter_context(redis.from_url(url := f"redis://127.0.0.1:{port}", password=password))

        def responds():
            with suppress(redis.ConnectionError):
                return client.ping()
            return False

        wait_until(responds)
        return url, client

    with ExitStack() as stack:
        yield start


def in_seconds(ttl):
    return pytest.approx(time.time() + ttl, abs=DEADLINE)


@real
async def test_strings_and_sets_of_redis_arrive_with_their_ttls(node, start_redis):
    url, source = start_redis()
    values = {f"page:{number}": "é" for number in range(1_100)} | {"pickled": b"\x80\x05K\x01.", "empty": ""}
    source.mset(values)
    source.set("brief", "x", ex=9_000)
    source.sadd("many", b"\xff", *range(1_100))
    source.sadd("online", "ann")
    source.expire("online", 5_000)
    preview = await command(node, "load", url, "--dry-run")
    assert ("1,101 elements" in preview.stdout, "1,105 keys would change" in preview.stdout) == (True, True)
    assert (await read_all(node), await node.set.get("many")) == ({}, set())

    done = await command(node, "load", url)
    assert (done.exit_code, done.output) == (0, "1,105 entries written\n")
    assert await read_all(node) == values | {"brief": "x"}
    assert {entry.key: entry.expires_at async for entry in node.kv.list() if entry.expires_at} == {
        "brief": in_seconds(9_000)
    }
    assert await node.set.get("many") == {b"\xff", *map(str, range(1_100))}
    leases = [record.lease for record in node.engine.store.records() if "online" in str(record.slot)]
    assert [lease.expires_at / 1000 for lease in leases] == [in_seconds(5_000)]
    assert (await command(node, "load", url, "--prefix", "many", "--dry-run", "--exit-code")).exit_code == 0


@real
async def test_keys_that_a_node_cannot_hold_are_counted_and_fail_the_load_unless_allowed(node, start_redis):
    url, source = start_redis()
    source.mset({"good": "1", b"caf\xe9": "x", "k" * 513: "x", "": "x", "\0a": "x", "huge": bytes(2**20 + 1)})
    source.set("distant", "x", ex=11 * 365 * 86_400)
    source.hset("h1", "a", "b"), source.hset("h2", "a", "b"), source.rpush("queue", "job")
    source.zadd("scores", {"a": 1}), source.xadd("log", {"a": "b"}), source.sadd("tags", "", "a")
    for options in (["--dry-run"], []):
        done = await command(node, "load", url, *options)
        assert done.exit_code == 6
        for text in (
            "2 keys of the type hash",
            "1 key of the type list, such as 'queue'",
            "1 key of the type zset",
            "1 key of the type stream",
            "1 key whose name is not UTF-8",
            "3 keys whose name is empty",
            "1 key whose value exceeds",
            "1 key whose TTL exceeds",
            "1 key in full",
        ):
            assert f"cannot load {text}" in done.stderr
    assert (await read_all(node), await node.set.get("tags")) == ({"good": "1"}, {"a"})
    allowed = await command(node, "load", url, "--allow-partial", "--output", "json")
    assert (allowed.exit_code, json.loads(allowed.stdout)["omitted"]) == (0, 12)


@real
async def test_a_prefix_is_no_pattern_and_other_keys_do_not_count(node, start_redis):
    url, source = start_redis()
    source.mset({"a[*]?\\:1": "1", "a*x:1": "2"})
    source.hset("hash", "a", "b")
    done = await command(node, "load", url, "--prefix", "a[*]?\\:")
    assert (done.exit_code, await read_all(node)) == (0, {"a[*]?\\:1": "1"})


@real
async def test_other_databases_count_unless_the_url_selects_one(node, start_redis):
    url, source = start_redis()
    source.mset({"a": "0", "b": "3"})
    source.move("b", 3)
    done = await command(node, "load", url)
    assert (done.exit_code, "1 key of database 3" in done.stderr) == (6, True)
    assert [(await command(node, "load", f"{url}/{number}")).exit_code for number in (0, 3, 4)] == [0, 0, 2]
    assert await read_all(node) == {"a": "0", "b": "3"}


@real
async def test_one_shard_is_not_taken_for_the_whole_cluster(node, start_redis):
    url, _ = start_redis("--cluster-enabled", "yes", "--cluster-port", free_ports(1)[0].partition(":")[2])
    assert "the other shards" in (await command(node, "load", url)).stderr


@real
async def test_a_replica_without_its_primary_is_not_taken_for_current(node, start_redis):
    url, source = start_redis()
    source.set("a", "1")
    source.replicaof(*free_ports(1)[0].split(":"))
    done = await command(node, "load", url)
    assert (done.exit_code, "lost its primary" in done.stderr) == (6, True)


@real
async def test_the_password_comes_from_the_environment_and_is_never_printed(node, start_redis, monkeypatch):
    url, source = start_redis("--requirepass", "s3cret", password="s3cret")  # noqa: S106 - of a test server
    source.set("a", "1")
    for wrong in (url, url.replace("//", "//:s3cret2@"), url.replace("//", "//:s3cret/x@"), f"{url}?s3cret=1"):
        done = await command(node, "load", wrong)
        assert (done.exit_code, "REDISCLI_AUTH" in done.stderr, "s3cret" in done.output) == (2, True, False)
    monkeypatch.setenv("REDISCLI_AUTH", "s3cret")
    assert [(await command(node, "load", url + path)).exit_code for path in ("/one", "/0")] == [2, 0]


@real
@pytest.mark.parametrize("kind", ["string", "set"])
async def test_a_replaced_connection_fails_the_copy(node, start_redis, monkeypatch, kind):
    url, server = start_redis()
    server.execute_command("ACL", "SETUSER", "reader", "on", "nopass", "~*", "+@all", "-info")
    server.set("a", "1") if kind == "string" else server.sadd("a", "1")
    split = redis_keys.split_batches

    def disconnect_and_split(*arguments):
        batches = list(split(*arguments))
        if batches:
            server.client_kill_filter(user="reader")
        return batches

    monkeypatch.setattr(redis_keys, "split_batches", disconnect_and_split)
    done = await command(node, "load", url.replace("//", "//reader:x@"))
    assert (done.exit_code, "the connection was replaced" in done.stderr) == (2, True)


@real
async def test_a_proxy_that_changes_its_server_within_a_connection_fails_the_copy(node, start_redis):
    urls, servers = zip(start_redis(), start_redis(), strict=True)
    for server in servers:
        server.set("a", "1")

    async def relay(reader, writer):
        with ExitStack() as stack:
            stack.callback(writer.close)
            ends = [await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2])) for url in urls]
            answers = [asyncio.create_task(pass_on(answers, writer)) for answers, _ in ends]
            for task, (_, end) in zip(answers, ends, strict=True):
                stack.callback(end.close)
                stack.callback(task.cancel)
            has_moved = False
            while data := await reader.read(65_536):
                has_moved |= b"SCAN" in data
                ends[has_moved][1].write(data)

    async def pass_on(reader, writer):
        while data := await reader.read(65_536):
            writer.write(data)

    async with await asyncio.start_server(relay, "127.0.0.1", 0) as proxy:
        done = await command(node, "load", f"redis://127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
    assert (done.exit_code, "the connection was replaced" in done.stderr) == (2, True)


@real
async def test_an_unreachable_redis_is_an_error(node):
    done = await command(node, "load", f"redis://{free_ports(1)[0]}")
    assert (done.exit_code, "cannot read from Redis" in done.stderr) == (2, True)


LEASE = 2**62 + 1
"""A float would round it."""


def export(*entries, **fields):
    kvs = [
        {"key": b64encode(key).decode(), "value": b64encode(value).decode(), "lease": lease}
        for key, value, lease in entries
    ]
    return json.dumps({"header": {"revision": 9}, "kvs": kvs, "count": len(kvs)} | fields)


async def test_an_export_of_etcd_counts_what_it_lacks(node):
    entries = (b"a", b"1", LEASE), (b"ended", b"1", 5), (b"unknown", b"1", LEASE + 1), (b"\xff", b"1", 0)
    lines = export(*entries, count=7, more=True), f'{{"id": {LEASE}, "ttl": 900}}', '{"id": 5, "ttl": -1}'
    done = await load(node, *lines, options="--format etcd")
    assert (done.exit_code, done.stdout) == (6, "1 entry written, 2 omitted\n")
    for text in ("1 key whose TTL has ended", "3 keys that the export lacks", "such as 'unknown'", "not UTF-8"):
        assert text in done.stderr
    assert [(entry.key, entry.expires_at) async for entry in node.kv.list()] == [("a", in_seconds(900))]
    assert (await load(node, *lines, options="--format etcd --allow-partial")).exit_code == 0


async def test_a_prefix_selects_from_an_export_of_etcd(node):
    done = await load(node, export((b"a/1", b"", 0), (b"b/1", b"v", LEASE)), options="--format etcd --prefix a/")
    assert (done.exit_code, await read_all(node)) == (0, {"a/1": ""})


async def test_an_export_of_etcd_without_values_erases_none(node):
    await node.kv.put("a/1", "kept")
    done = await load(node, export((b"a/1", b"", 0)), options="--format etcd")
    assert (done.exit_code, "--keys-only" in done.stderr, await read_all(node)) == (2, True, {"a/1": "kept"})


GOOD = export((b"a", b"1", 0))


@pytest.mark.parametrize(
    "text", ["", export(), GOOD + GOOD[:-9], f"{GOOD}[1]", GOOD.replace("MQ==", "?"), GOOD.encode("utf-16"), GOOD * 50]
)
async def test_an_empty_invalid_or_oversized_export_of_etcd_writes_nothing(node, text, monkeypatch):
    monkeypatch.setattr(etcd_keys, "MAX_EXPORT_BYTES", 2_000)
    assert ((await load(node, text, options="--format etcd")).exit_code, await read_all(node)) == (2, {})


async def test_an_export_of_etcd_needs_its_format(node):
    assert "add --format etcd" in (await load(node, GOOD)).stderr


@real
async def test_a_missing_extra_is_named(node):
    program = "import sys; sys.modules['redis'] = None; from gossip_grpc.cli import main; main()"
    arguments = "kv", "load", f"redis://{free_ports(1)[0]}", "--address", node.client_address
    done = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-c", program, *arguments], capture_output=True, text=True, timeout=DEADLINE
    )
    assert (done.returncode, "gossip-grpc[redis]" in done.stderr) == (2, True)
