"""`kv load` and `kv dump`: load reads the output of dump, and reports invalid input by line."""

import asyncio
import io
import json
import threading
import time
from collections.abc import Callable
from contextlib import redirect_stderr
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from gossip_grpc.cli import progress, several, show
from gossip_grpc.cli.entry_files import JsonFile
from gossip_grpc.cli.entry_reader import EntryReader
from gossip_grpc.cli.root import root
from gossip_grpc.client import AsyncClient, Item
from gossip_grpc.client.operations.cluster import backup_with_size
from gossip_grpc.common import parsing
from gossip_grpc.core.model.records import Kind
from gossip_grpc.node.embedding.node import Node

TIMES = f"expected {parsing.DURATION_SYNTAX}"
NO_TTL = "ttl is 0; give a positive duration, or omit it for a key that never expires"
INSTANTS = f"expected {parsing.TIMESTAMP_SYNTAX}; use ttl for a relative time"


async def command(node: Node, *args: str, given: bytes = b"") -> Result:
    runner = CliRunner()
    return await asyncio.to_thread(
        runner.invoke, root, ["kv", *args, "--address", node.client_address], input=given, catch_exceptions=False
    )


async def load(node: Node, *lines: str | bytes, options: str = "") -> Result:
    given = b"\n".join(line if isinstance(line, bytes) else line.encode() for line in lines)
    return await command(node, "load", "-", *options.split(), given=given)


async def test_dump_output_can_be_loaded(node: Node) -> None:
    entries: dict[str, Any] = {"a": "text", "b\n": b"\x00\xff", "ü": "", "z": b""}
    await node.kv.put_many(entries)
    dumped = await command(node, "dump")
    for key in entries:
        await node.kv.delete(key)
    loaded = await command(node, "load", "-", given=dumped.stdout_bytes)
    assert (loaded.exit_code, loaded.stdout) == (0, "4 entries written\n")
    assert {entry.key: entry.value async for entry in node.kv.list()} == entries


async def test_a_prefix_with_a_star_gets_a_warning_if_no_key_has_one(node: Node) -> None:
    await node.kv.put_many({"a/1": "v", "b*/1": "v"})
    for args in (["list", "a/*"], ["list", "a/*", "--output", "json"], ["dump", "a/*"], ["delete", "--prefix", "a/*"]):
        result = await command(node, *args)
        assert (result.exit_code, "a/1" in result.stdout) == (0, False)
        assert result.stderr.startswith("Warning: no key begins with 'a/*'. A prefix is not a pattern")
    assert "b*/1" in (await command(node, "list", "b*")).stdout


async def test_dump_filters_by_prefix(node: Node) -> None:
    await node.kv.put_many({"a/1": "v", "b/1": "v"})
    dumped = await command(node, "dump", "b/")
    assert dumped.stdout == '{"key": "b/1", "value": "v"}\n'


async def test_list_output_can_be_loaded(node: Node) -> None:
    await node.kv.put("a", "v")
    (listed,) = json.loads((await command(node, "list", "--output", "json")).stdout)
    loaded = await load(node, json.dumps(listed))
    assert loaded.stdout == "1 entry written\n"


@pytest.mark.parametrize(
    "form",
    [
        json.dumps,
        lambda entries: json.dumps(entries, indent="\t"),
        lambda entries: "\n".join(json.dumps(entry, indent=2) for entry in entries),
        lambda entries: "[" + ",\n".join(map(json.dumps, entries)) + "]\n",
    ],
)
async def test_entries_are_loaded_however_they_are_broken_into_lines(
    node: Node, form: Callable[[list[dict[str, Any]]], str]
) -> None:
    entries: list[dict[str, Any]] = [
        {"key": "a", "value": "}]\n{"},
        {"key": "b", "value": {"base64": "AA=="}},
        {"key": "c", "value": ""},
    ]
    assert (await load(node, form(entries), options="--format json")).stdout == "3 entries written\n"
    assert [entry.value async for entry in node.kv.list()] == ["}]\n{", b"\0", ""]


async def test_load_rejects_an_oversized_entry_early(node: Node) -> None:
    loaded = await load(node, "{", *('"name": {"key": "a"},' for _ in range(100_000)))
    wanted = "Error: line 101: the entry is not closed within 100 lines or 16 MiB; 0 entries written\n"
    assert (loaded.exit_code, loaded.stderr) == (2, wanted)


async def test_load_rejects_a_truncated_array(node: Node) -> None:
    loaded = await load(node, '[{"key": "a", "value": "v"},', '{"key": "b",', options="--format json")
    said = (
        "Error: line 2: an entry or the array is not closed, so the file may be truncated; "
        "1 entry written; resume with --skip 1\n"
    )
    assert (loaded.exit_code, loaded.stderr) == (2, said)


async def test_load_resumes_with_skip(node: Node) -> None:
    lines = [json.dumps({"key": key, "value": "v"}) for key in "abc"]
    loaded = await command(node, "load", "-", "--skip", "2", given="\n".join(lines).encode())
    assert loaded.stdout == "1 entry written\n"
    assert await keys(node) == ["c"]


async def test_expires_at_accepts_a_date(node: Node) -> None:
    end = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    loaded = await load(node, json.dumps({"key": "a", "value": "v", "expires_at": end.isoformat()}))
    assert loaded.stdout == "1 entry written\n"
    assert (await node.kv.get("a")).expires_at == pytest.approx(end.timestamp(), abs=60)


async def test_load_skips_empty_lines_and_applies_ttls(node: Node) -> None:
    loaded = await load(node, "", '{"key": "a", "value": "v", "ttl": 60.5, "node_bound": true}', "  ", "")
    assert loaded.stdout == "1 entry written\n"
    record = node.engine.store.registers.get("a")
    assert record is not None
    assert record.content.node_bound
    assert record.content.expires_at > 0


async def test_dump_and_load_keep_the_expiry(node: Node) -> None:
    await node.kv.put_many([Item("a", "v", ttl=60), Item("b", "v", node_bound=True)])
    before = [(entry.key, entry.expires_at, entry.node_bound) async for entry in node.kv.list()]
    dumped = await command(node, "dump")
    begun = time.monotonic()
    assert (await command(node, "load", "-", given=dumped.stdout_bytes)).stdout == "2 entries written\n"
    took = time.monotonic() - begun  # the remaining TTL is sent, so the expiry moves by the time that loading takes
    after = [(entry.key, entry.expires_at, entry.node_bound) async for entry in node.kv.list()]
    assert [(key, node_bound) for key, _, node_bound in after] == [("a", False), ("b", True)]
    assert after[0][1] == pytest.approx(before[0][1], abs=0.1 + took)
    assert after[1][1] is None


async def test_an_expired_entry_leaves_a_renewed_key_alone(node: Node) -> None:
    await node.kv.put("renewed", "new", ttl=600)
    lines = [json.dumps({"key": key, "value": "old", "expires_at": time.time() - 1}) for key in ("renewed", "ended")]
    loaded = await load(node, *lines)
    assert (loaded.exit_code, loaded.stdout) == (2, "")
    assert "skipped 2 keys whose TTL has ended" in loaded.stderr
    assert (await node.kv.get("renewed")).value == "new"
    assert node.engine.store.get(Kind.REGISTER, "ended") is None


@pytest.mark.parametrize(
    ("text", "options", "problem"),
    [
        ("", "", "the input has no entry"),
        ("", "--prefix flags/ --dry-run", "the input has no entry"),
        ("[]", "--format consul", "the input has no entry"),
        ("key,value", "--format csv", "the input has no entry"),
        ('{"key": "a", "value": "v"}', "--prefix b", "no entry whose key begins with 'b'"),
        ('{"key": "a", "value": "v"}', "--skip 1", "no entry after the first 1"),
        ("key,value,expires_at\na,v,\nb,v,3600", "--format csv", "line 3: expires_at is 3600"),
    ],
)
async def test_input_that_is_empty_or_dropped_is_an_error(node: Node, text: str, options: str, problem: str) -> None:
    loaded = await load(node, text, options=options)
    assert (loaded.exit_code, loaded.stdout) == (2, "")
    assert problem in loaded.stderr


async def test_the_flags_of_consul_survive_a_load_and_every_export(node: Node) -> None:
    flags = 2**64 - 1
    await load(node, f'[{{"key": "a", "flags": {flags}, "value": "Yg=="}}]', options="--format consul")
    assert (await node.kv.get("a")).flags == flags
    for export in ("dump", "list --output json"):
        text = (await command(node, *export.split())).stdout
        await node.kv.put("a", "b")
        assert f"flags 0 -> {flags}" in (await load(node, text, options="--dry-run")).stdout
        await load(node, text)
        assert [(entry.value, entry.flags) async for entry in node.kv.list()] == [("b", flags)]


@pytest.mark.parametrize("flags", ["-1", str(2**64), '"1"', "[1]"])
async def test_invalid_flags_are_reported(node: Node, flags: str) -> None:
    loaded = await load(node, f'{{"key": "a", "flags": {flags}, "value": ""}}', options="--format consul --dry-run")
    assert "line 1: flags must be an integer" in loaded.stderr


async def test_the_position_to_resume_from_counts_expired_entries(node: Node) -> None:
    expired = json.dumps({"key": "ended", "value": "v", "expires_at": time.time() - 1})
    loaded = await load(node, expired, '{"key": "a", "value": "v"}', expired, "3")
    assert loaded.stderr.endswith("1 entry written; resume with --skip 3\n")


async def test_load_says_that_it_binds_node_bound_keys_to_its_own_node(node: Node) -> None:
    assert (
        "the file has 1 node-bound key." in (await load(node, '{"key": "a", "value": "v", "node_bound": true}')).stderr
    )


@pytest.mark.parametrize("reader", [("get", "a"), ("list",)], ids=" ".join)
async def test_load_reads_the_json_of_the_other_commands(node: Node, reader: tuple[str, ...]) -> None:
    await node.kv.put("a", b"\xff", ttl=600)
    printed = await command(node, *reader, "--output", "json")
    await node.kv.delete("a")
    assert (await load(node, printed.stdout)).stdout == "1 entry written\n"
    assert (await node.kv.get("a")).value == b"\xff"


async def test_load_warns_once_of_repeated_keys(node: Node) -> None:
    loaded = await load(node, "key,value\na,1\nb,2\na,3\nb,4\n", options="--format csv")
    assert loaded.stderr == "Warning: line 4: key 'a' is repeated. Of several entries for a key, the last one counts\n"
    assert (await node.kv.get("a")).value == "3"


async def test_load_prints_the_number_of_entries_as_json(node: Node) -> None:
    loaded = await command(node, "load", "-", "--output", "json", given=b'{"key": "a", "value": "v"}')
    assert json.loads(loaded.stdout) == {"written": 1, "clock": node.engine.store.clock.time}


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ('{"key" "k"}', "invalid JSON: expecting ':' delimiter at column 8"),
        ('{"key":\u00a0"k"}', "invalid JSON: expecting value at column 8: found U+00A0 NO-BREAK SPACE"),
        (b'{"key": "\xff"}', "it is not UTF-8; save the file as UTF-8, or unpack it if it is compressed"),
        ("3", 'it must be an object such as {"key": "a", "value": "b"}'),
        ('{"key": "k", "valu": "v"}', "there is no 'valu'; the nearest is 'value'"),
        ('{"value": "v"}', "key must be text"),
        ('{"key": "k"}', 'value must be text, or {"base64": "..."} for bytes'),
        ('{"key": "k", "value": {"base64": "?"}}', "value.base64 is not base64"),
        ('{"key": "k", "value": "v", "ttl": true}', f"ttl is True: {TIMES}"),
        ('{"key": "k", "value": "v", "ttl": 0}', NO_TTL),
        ('{"key": "k", "value": "v", "ttl": "0s"}', NO_TTL),
        ('{"key": "k", "value": "v", "ttl": -1}', f"ttl is -1: {TIMES}"),
        ('{"key": "k", "value": "v", "expires_at": "30s"}', f"expires_at is '30s': {INSTANTS}"),
        ('{"key": "k", "value": "v", "expires_at": -1}', f"expires_at is '-1': {INSTANTS}"),
        ('{"key": "k", "value": "v", "ttl": 1, "expires_at": 9}', "ttl and expires_at cannot be used together"),
        ('{"key": "k", "value": "v", "node_bound": 2}', "node_bound must be true or false"),
    ],
)
async def test_load_reports_an_invalid_line_and_writes_the_earlier_ones(
    node: Node, line: str | bytes, complaint: str
) -> None:
    loaded = await load(node, '{"key": "a", "value": "v"}', "", line, '{"key": "b", "value": "v"}')
    assert (loaded.exit_code, loaded.stderr) == (
        2,
        f"Error: line 3: {complaint}; 1 entry written; resume with --skip 1\n",
    )
    assert list(node.engine.store.registers.keys.after()) == ["a"]


async def test_a_line_that_the_node_rejects_is_named_too(node: Node) -> None:
    lines = [json.dumps({"key": f"{number}", "value": "v"}) for number in range(1500)]
    loaded = await load(node, *lines[:1200], "", '{"key": "", "value": "v"}', *lines[1200:])
    wanted = (
        "Error: line 1202: key is empty; give 1 to 512 bytes of UTF-8; 1,000 entries written; resume with --skip 1000\n"
    )
    assert (loaded.exit_code, loaded.stderr) == (2, wanted)
    assert node.engine.store.live_count == 1000


async def test_text_that_utf_8_cannot_encode_is_rejected_by_its_line(node: Node) -> None:
    loaded = await load(node, '{"key": "a", "value": "v"}', '{"key": "\\ud800", "value": "v"}')
    assert loaded.exit_code == 2
    assert loaded.stderr.startswith("Error: line 2: key must be text that UTF-8 can encode")


def test_progress_is_shown_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    monkeypatch.setattr(progress, "REDRAW_INTERVAL", 0)
    given = b'{"key": "a", "value": "v"}\n' * 2
    with redirect_stderr(Terminal()) as shown, progress.ProgressLine("read", len(given)) as line:
        assert len(list(EntryReader(JsonFile(io.BytesIO(given), None), line, 0, "").items())) == 2
    first, second, end = shown.getvalue().split("\033[K")[:3]
    assert first.startswith("\r1 entry, 50% of 54 bytes read, ")
    assert second.startswith("\r2 entries, 100% of 54 bytes read, ")
    assert end == "\r"


def test_progress_shows_percentage_rate_and_time_left_when_known() -> None:
    assert progress.format_progress("read", 30_000_000, 120_000_000, 10.0) == [
        "25% of 120.0 MB read",
        "3.0 MB/s",
        "30.0 s left",
    ]
    assert progress.format_progress("read", 0, 999, 1.0) == ["0% of 999 bytes read", "0 bytes/s"]
    assert progress.format_progress("read", 1500, 0, 1.0) == ["1.5 kB read", "1.5 kB/s"]


def test_progress_is_hidden_in_a_pipe() -> None:
    with redirect_stderr(io.StringIO()) as shown, progress.ProgressLine("read") as line:
        line.show(1)
    assert shown.getvalue() == ""


async def test_a_backup_reports_its_size_in_advance(node: Node, tmp_path: Path) -> None:
    await node.kv.put("k", "v" * 100_000)
    async with AsyncClient(node.client_address) as client:
        pieces = [piece async for piece in client.stream(backup_with_size())]
    assert {total for _, total in pieces} == {sum(len(data) for data, _ in pieces)}


# --- several keys at once ---


@pytest.fixture
async def full(node: Node) -> Node:
    for number in range(4):
        await node.kv.put(f"x/{number}", "v")
        await node.counter.add(f"x/{number}", 1)
        await node.set.add(f"x/{number}", "e", b"f")
    await node.kv.put("y", "v")
    return node


async def run(node: Node, *args: str) -> tuple[int, str]:
    done = await asyncio.to_thread(CliRunner().invoke, root, [*args, "--address", node.client_address])
    return done.exit_code, done.output


async def keys(node: Node) -> list[str]:
    return [entry.key async for entry in node.kv.list()]


async def test_several_keys_are_deleted_by_one_command(full: Node) -> None:
    assert await run(full, "kv", "delete", "x/1", "x/3", "nothing", "x/1") == (0, "2 keys deleted\n")
    assert await keys(full) == ["x/0", "x/2", "y"]


async def test_deleting_a_prefix_needs_confirmation(full: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    refused = "Error: this would delete 4 keys (x/0, x/1, x/2, ...); add --yes to confirm\n"
    assert await run(full, "kv", "delete", "--prefix", "x/") == (2, refused)
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: True)
    asked = await asyncio.to_thread(
        CliRunner().invoke, root, ["kv", "delete", "--prefix", "x/", "--address", full.client_address], input="n\n"
    )
    assert "Delete 4 keys (x/0, x/1, x/2, ...)? [y/N]: " in asked.output
    assert asked.exit_code == 4
    assert len(await keys(full)) == 5
    assert await run(full, "kv", "delete", "--prefix", "x/", "--yes") == (0, "4 keys deleted\n")
    assert await keys(full) == ["y"]


async def test_a_prefix_that_is_empty_or_comes_with_keys_deletes_nothing(full: Node) -> None:
    for args in (["--prefix", "", "--yes"], ["x/1", "--prefix", "x", "--yes"], []):
        code, said = await run(full, "kv", "delete", *args)
        assert code == 2, said
    assert len(await keys(full)) == 5


async def test_counters_are_reset_and_sets_cleared_in_the_same_way(full: Node) -> None:
    assert await run(full, "counter", "reset", "--prefix", "x/", "--yes") == (0, "4 keys reset\n")
    assert await run(full, "set", "clear", "x/1", "x/2") == (0, "2 keys cleared\n")
    assert {item.key: item.value async for item in full.counter.list()} == {f"x/{number}": 0 for number in range(4)}
    assert [item.key async for item in full.set.list()] == ["x/0", "x/3"]


async def test_an_interrupted_deletion_of_several_keys_says_how_far_it_came(
    full: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossip_grpc.cli.counter.MAX_DELETE_BATCH", 2)
    code, said = await run(full, "counter", "delete", "x/1", "x/2", "x" * 5000)
    assert (code, "(2 keys deleted before)" in said) == (2, True), said


async def test_named_keys_are_deleted_in_one_call_so_an_invalid_one_stops_all(full: Node) -> None:
    code, said = await run(full, "kv", "delete", "x/1", "x" * 5000, "x/2")
    assert code == 2, said
    assert await full.kv.get("x/1") is not None


async def test_the_calls_for_several_keys_are_in_flight_together() -> None:
    together = threading.Barrier(8, timeout=10)
    assert several.apply_to_keys("abcdefgh", lambda _: together.wait() >= 0, done="met") == list("abcdefgh")


def test_a_listing_is_printed_in_blocks_even_if_it_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    def list_lines():
        yield from map(str, range(1_200))
        raise OSError

    blocks = []
    monkeypatch.setattr("click.echo", lambda text, **_: blocks.append(text))
    with pytest.raises(OSError):  # noqa: PT011  it has no message
        show.print_lines(list_lines())
    assert len(blocks) == 3
    assert "".join(blocks).split("\n") == [*map(str, range(1_200)), ""]


async def test_contains_reports_each_element_and_fails_if_one_is_missing(full: Node) -> None:
    await full.set.add("s", "ann", b"raw")
    assert await run(full, "set", "contains", "s", "ann") == (0, "true\n")
    assert await run(full, "set", "contains", "s", "raw", "ann", "raw") == (1, "false\ntrue\nfalse\n")
    assert [await full.set.contains(key, b"raw") for key in ("s", "absent")] == [True, False]
