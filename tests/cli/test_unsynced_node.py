"""No command presents a node that has never synced as its cluster, and an offline site can still take backups."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from gossip_grpc import AsyncClient, Node, UnavailableError
from gossip_grpc.cli.root import root
from gossip_grpc.node.storage import backups
from tests.support.nodes import agree, config
from tests.support.ports import closed_port

PROBLEM = "has not synced with its cluster"


def without_seeds(**settings: Any) -> Node:
    """A node that gives up on its only seed."""
    return Node(config("b", **{"join": (closed_port(),), "bootstrap_window": 0.1, "bootstrap_alone": "on", **settings}))


@pytest.fixture
async def alone() -> AsyncIterator[Node]:
    async with without_seeds() as node:
        await node.wait_ready()
        yield node


@pytest.fixture
def nightly(tmp_path: Path) -> Path:
    (tmp_path / "nightly.db").write_text("good")
    return tmp_path / "nightly.db"


async def run(*args: object, at: list[Node]) -> Result:
    env = {"GOSSIP_ADDRESS": ",".join(node.client_address for node in at)}
    return await asyncio.to_thread(CliRunner().invoke, root, list(map(str, args)), env=env)


def keys_of(backup: Path) -> list[object]:
    return [stored.record.slot for stored in backups.read_stored_records(backup, "flag")]


def is_untouched(nightly: Path) -> bool:
    return nightly.read_bytes() == b"good" and list(nightly.parent.glob(".*")) == []


async def test_each_command_warns_once(alone: Node) -> None:
    commands = (
        "kv get k, kv list, kv dump, kv delete --prefix k, counter get k, counter list, set get k, set list, "
        "service resolve web, service list, members, members explain x, ring shares, clients --all, status, health, "
        "top --count 1 --output json"
    )
    for command in commands.split(", "):
        output = (await run(*command.split(), at=[alone])).output
        assert (PROBLEM in output, output.count("Warning:") <= 1) == (True, True), f"{command}: {output}"


async def test_a_restart_does_not_make_a_node_that_has_never_synced_serve(tmp_path: Path) -> None:
    for _ in range(2):
        node = without_seeds(bootstrap_alone="off", data_dir=str(tmp_path))
        async with node, AsyncClient(node.client_address, retries=False) as client:
            with pytest.raises(UnavailableError, match=PROBLEM):
                await client.kv.get("flag/sale", default=None)


async def test_the_backup_of_an_empty_node_is_refused(alone: Node, nightly: Path) -> None:
    refused = await run("backup", new := nightly.with_name("new.db"), "--allow-unsynced", at=[alone])
    assert (refused.exit_code, PROBLEM in refused.stderr, new.exists()) == (3, True, False)
    async with AsyncClient(alone.client_address, retries=False) as client:
        with pytest.raises(UnavailableError, match="no data to back up"):
            await anext(client.backup())


@pytest.mark.parametrize("options", [[], ["--allow-unsynced"]])
async def test_a_backup_comes_from_the_address_that_is_in_sync(alone: Node, nightly: Path, options: list[str]) -> None:
    await alone.kv.put("flag/local", "on")
    async with Node(config()) as good:
        await good.kv.put("flag/sale", "on")
        done = await run("backup", nightly, "--force", *options, at=[alone, good])
    assert (done.stderr, keys_of(nightly)) == ("", ["flag/sale"])


async def test_a_site_that_restarts_offline_is_backed_up_only_on_request(nightly: Path, tmp_path: Path) -> None:
    disk = str(tmp_path / "b")
    async with Node(config()) as head, Node(config("b", head, data_dir=disk)) as branch:
        await head.kv.put("flag/sale", "on")
        await agree(head, branch)
    async with without_seeds(data_dir=disk) as branch:
        await branch.wait_ready()
        new = nightly.with_name("new.db")
        for command in (["backup", nightly, "--force"], ["backup", new], ["backup", "-"], ["kv", "dump"]):
            refused = await run(*command, at=[branch])
            assert (refused.exit_code, refused.stdout, "--allow-unsynced" in refused.stderr) == (3, "", True)
        refused = await run("backup", nightly, "--force", "--allow-unsynced", at=[branch])
        assert (refused.exit_code, "a new name" in refused.stderr) == (3, True)
        assert (is_untouched(nightly), new.exists()) == (True, False)
        await run("backup", new, "--force", "--allow-unsynced", at=[branch])
        assert "flag/sale" in (await run("kv", "dump", "--allow-unsynced", at=[branch])).stdout
    assert keys_of(new) == ["flag/sale"]


async def test_a_database_that_was_damaged_under_its_node_gives_no_backup(nightly: Path, tmp_path: Path) -> None:
    database = tmp_path / "a" / "state.db"
    async with Node(config(data_dir=str(database.parent))) as node:
        await node.kv.put("flag/sale", "on")
        with closing(sqlite3.connect(database)) as connection, connection:
            connection.execute("UPDATE records SET value = 'oo' WHERE key = 'flag/sale'")
        for target in (nightly, "-"):
            refused = await run("backup", target, "--force", at=[node])
            assert (refused.exit_code, "is damaged" in refused.stderr, refused.stdout) == (3, True, "")
    assert is_untouched(nightly)
