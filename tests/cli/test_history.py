"""`kv history` and `kv restore`."""

from __future__ import annotations

import json

from gossip_grpc import Node
from tests.cli.test_bulk import command
from tests.nodes import agree, config


async def test_a_history_is_listed_with_its_source_and_a_version_is_printed_and_restored():
    async with Node(config(history_prefixes="*")) as node:
        for value in "one", "two\nlines", "three":
            await command(node, "put", "k", value)
        await command(node, "delete", "k")
        listed = await command(node, "history", "k")
        header, *rows = (line.split() for line in listed.stdout.splitlines())
        assert header == ["VERSION", "WRITTEN", "NODE", "CLIENT", "VALUE"]
        assert [(row[3], row[-1]) for row in rows] == [
            ("a", text) for text in ("(deleted)", "three", r"two\nlines", "one")
        ]
        assert listed.stderr.startswith("4 versions from a, recorded since")
        assert (await command(node, "history", "k", "--version", rows[2][0])).stdout == "two\nlines\n"

        for version, value in ([], "three"), ([rows[3][0]], "one"), ([], "three"):
            assert (await command(node, "restore", "k", *version)).stdout.startswith("restored version")
            assert (await node.kv.get("k")).value == value

        for arguments, code, error in (
            (["restore", "k", "0000000"], 1, "no version '0000000'"),
            (["restore", "other"], 1, "no earlier value"),
            (["history", "k", "--version", rows[0][0]], 1, "is a delete"),
            (["history"], 2, "Give a KEY"),
            (["history", "k", "--since", "1h"], 2, "--since needs --displaced"),
            (["history", "k", "--node", "a", "--all-nodes"], 2, "either"),
        ):
            failed = await command(node, *arguments)
            assert (failed.exit_code, error in failed.stderr) == (code, True), failed.stderr


async def test_displaced_writes_are_listed_with_values_on_request_and_a_node_without_a_journal_is_named():
    async with Node(config("branch", history_prefixes="*")) as branch, Node(config("office")) as office:
        await branch.kv.put("k", "lost")
        await office.kv.put("k", "won")
        await branch.join(office.peer_address)
        await agree(branch, office)
        plain = await command(branch, "history", "--displaced")
        assert plain.stdout.splitlines()[1].split()[::4] == ["k", "office"]
        assert "lost" not in plain.stdout

        merged = await command(office, "history", "--displaced", "--values", "--all-nodes", "--output", "json")
        (version,) = json.loads(merged.stdout)["versions"]
        assert (version["value"], version["written_by"]) == ("lost", "branch")
        assert merged.stderr == "Warning: office keeps no history\n"

        failed = await command(office, "history", "k")
        assert (failed.exit_code, "--history-prefixes" in failed.stderr) == (4, True)
