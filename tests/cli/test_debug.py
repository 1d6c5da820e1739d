"""`gossip-grpc debug` and `top`, run as a user would, against two nodes of which one is down."""

import asyncio
import json
import sys
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest

from gossip_grpc import Node
from gossip_grpc.cli.top import _converged_members, _TopViewport
from gossip_grpc.client import Origin, Status
from tests.node.web.test_calls import run
from tests.node.web.test_http import ask
from tests.support.nodes import config, until
from tests.support.ports import closed_port


async def cli(*arguments: str) -> str:
    """What a command prints."""
    return await run(sys.executable, "-m", "gossip_grpc", *arguments, cwd=Path.cwd())


@pytest.mark.real
async def test_debug_writes_an_archive_of_all_nodes_that_answer(tmp_path: Path) -> None:
    async with Node(config()) as a, Node(config("b", a, advertise_client=closed_port())) as b:
        await until(lambda: len(a.engine.store.members()) == len(b.engine.store.members()) == 2)
        file = tmp_path / "report.tar.gz"
        command = ("debug", str(file), "--all", "--timeout", "60s", "--address", a.client_address)
        assert "2 nodes" in (printed := await cli(*command))
        assert "; b did not respond" in printed
    with tarfile.open(file) as archive:
        names = set(archive.getnames())
    assert {"report/a/status.json", "report/a/log.txt", "report/b/error.txt"} <= names


@pytest.mark.real
async def test_another_node_at_a_members_address_is_detected(tmp_path: Path) -> None:
    async with Node(config()) as a, Node(config("b", a, advertise_client=a.client_address)) as b:
        await until(lambda: len(a.engine.store.members()) == len(b.engine.store.members()) == 2)
        file = tmp_path / "report.tar.gz"
        asked = ("--timeout", "60s", "--address", a.client_address)
        _, shown, looks, compared = await asyncio.gather(
            cli("debug", str(file), "--all", *asked),
            cli("top", "--count", "1", *asked),
            cli("top", "--count", "1", "--output", "json", *asked),
            ask(a.http_address, "/comparison", method="POST", body=b'{"nodeId": "b"}'),
        )
    said = f"b advertises the client address {a.client_address}, but a responds there"
    with tarfile.open(file) as archive:
        error = archive.extractfile("report/b/error.txt")
        assert error is not None
        assert said in error.read().decode()
    assert [row["records"] for row in json.loads(looks)] == [0, None]
    assert "1 of them cannot be queried from here" in shown
    assert said in json.loads(compared.text)["message"]


@pytest.mark.real
async def test_addresses_use_the_system_resolver(node: Node) -> None:
    port = node.client_address.rpartition(":")[2]
    assert "ready" in await cli("status", "--timeout", "60s", "--address", f"127.1:{port}")  # DNS has no such name


@pytest.mark.long
async def test_top_shows_one_line_per_member_and_supports_json(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    async with Node(config(zone="east", data_dir=str(disk))) as node:
        await node.kv.put("k", "v")
        disk.rename(tmp_path / "aside")
        await until(lambda: node.storage is not None and bool(node.storage.error))
        command = ("top", "--count", "2", "--interval", "0.2", "--timeout", "60s", "--address", node.client_address)
        shown, lines = await asyncio.gather(cli(*command), cli(*command, "--output", "json"))
        (tmp_path / "aside").rename(disk)
    assert shown.splitlines()[0].strip() == "1 alive"
    assert "a        alive    east   yes" in shown
    assert "a: The disk is failing, and new writes are rejected:" in shown
    looks = [json.loads(line) for line in lines.splitlines()]
    assert [look[0]["records"] for look in looks] == [1, 1]


@pytest.mark.real
async def test_a_key_that_is_not_there_is_one_line_and_not_a_traceback(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=r"^.*cluster.key: cannot be read \(No such file or directory\)"):
        await cli("status", "--cluster-key-file", str(tmp_path / "cluster.key"))


def row(member: str, status: str = "alive") -> dict[str, str]:
    return {"member": member, "status": status, "zone": ""}


def test_top_lists_live_members_first_and_hides_departed_ones() -> None:
    view, rows = _TopViewport(), [row("a", "left"), row("b", "dead"), row("c"), row("d", "left")]

    def shown(room: int | None = None) -> str:
        found, _ = view.select_rows(rows, {"a"}, room)
        return "".join(one["member"] for one in found)

    assert (shown(), view.select_rows(rows, {"a"}, None)[1]) == ("cbd", "1 more left gracefully")
    view.handle_keys("a")
    assert shown() == "cbad"
    view.handle_keys("/dead\r")
    assert shown(9) == "b"
    view.handle_keys("\x1b")
    assert (shown(2), view.select_rows(rows, {"a"}, 2)[1]) == ("cb", "1 to 2 of 4   / filter   a all   q quit")
    view.handle_keys("\x1b[6~")
    assert shown(2) == "ad"
    view.handle_keys("\x1b[H\x1bOB")
    assert shown(2) == "ba"
    view.handle_keys("q")
    assert view.quit_requested.is_set()


@pytest.mark.real
async def test_top_has_one_line_of_80_columns_for_a_pod(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    async with Node(config("payments-" * 5 + "gossip-grpc-12", zone="europe-west1-b")) as node:
        shown = await cli("top", "--count", "1", "--timeout", "60s", "--address", node.client_address)
    assert shown.splitlines()[3].split() == [node.config.node_id, "alive", "yes"]
    assert max(map(len, shown.splitlines())) <= 80


@pytest.mark.parametrize(
    ("before", "now", "agreeing"),
    [
        ((10, 11, 12), (20, 21, 22), "abc"),
        ((5, 11, 12), (5, 21, 22), "bc"),
        ((5, 5, 10, 11, 12), (5, 5, 20, 21, 22), "cde"),
        ((10, 10, 12), (10, 10, 22), "ab"),
    ],
    ids=["all keep up", "one gets nothing", "two get nothing", "one gives nothing"],
)
async def test_under_write_load_members_that_keep_up_count_as_converged(
    node: Node, before: tuple[int, ...], now: tuple[int, ...], agreeing: str
) -> None:
    status = await node.status()

    def looks(writes: tuple[int, ...]) -> dict[str, Status]:
        return {
            name: replace(status, coverage={Origin("c", 1): count}, fingerprint=str(count), coverage_hash=str(count))
            for name, count in zip("abcde", writes, strict=False)
        }

    assert _converged_members(looks(before), looks(now)) == set(agreeing)
    at_rest = looks((7, 7, 7))
    at_rest["b"] = replace(at_rest["b"], fingerprint="damaged")
    assert _converged_members(at_rest, at_rest) == {"a", "c"}
