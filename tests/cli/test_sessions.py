"""Consul's sessions on the command line: `locks`, `restore` and `kv load`."""

import json
from base64 import b64encode

import pytest

from gossip_grpc import Node
from tests.cli.test_recovery_properties import run
from tests.node.web.consul.calls import get, put, send, wait_for
from tests.support.nodes import agree, cluster, config, until


async def hold(node, *keys, **fields):
    one = (await put(node, "session/create", fields))["ID"]
    for key in keys:
        assert await put(node, f"kv/{key}?acquire={one}", b"me")
    return one


async def list_keys(node):
    return (await get(node, "kv/?keys")).document


async def test_locks_shows_a_session_with_its_keys_and_ends_it():
    async with Node(config()) as node, node.lock("native"):
        one = await hold(node, "db/leader", "db/member", Name="db\x1b[31m", TTL="60s")
        for prefix in ([], ["db/"]):
            lines = (await run("locks", *prefix, "--address", node.client_address)).stdout.splitlines()
            assert lines[-1].split()[1:] == [one, "a", "60s", "db/leader,", "db/member"]
            assert ("\x1b" in lines[-1], lines[0].startswith("LOCK")) == (False, not prefix)
        assert (await run("locks", "--end", "other", "--address", node.client_address)).exit_code == 1
        assert "has ended" in (await run("locks", "--end", one, "--address", node.client_address)).stdout
        assert (await get(node, "session/list")).document == []
        assert "in its lock delay" in (await run("locks", "--address", node.client_address)).stdout


async def test_locks_marks_the_holders_while_the_voters_are_down(tmp_path):
    voters = {"initial_voters": ("a", "b")}
    async with Node(config("a", data_dir=str(tmp_path / "a"), **voters)) as node:
        async with Node(config("b", node, data_dir=str(tmp_path / "b"), **voters)) as other:
            await until(node.engine.conditions.rules.has_vote)
            await hold(node, "leader", Name="db", Checks=[])
            await agree(node, other)
            assert "unconfirmed" not in (await run("locks", "--address", node.client_address)).output
        await until(node.engine.conditions.rules.list_unreached)
        assert "db (unconfirmed)" in (await run("locks", "--address", node.client_address)).stdout


@pytest.mark.parametrize("name", ["default", "rehearsal"])
async def test_a_restored_site_hands_out_no_key_until_the_operator_resumes_it(tmp_path, name):
    backup, restored = str(tmp_path / "backup.db"), str(tmp_path / "restored")
    async with Node(config(data_dir=str(tmp_path / "lost"))) as node:
        await put(node, "kv/setting", b"1")
        assert not (await run("backup", backup, "--address", node.client_address)).exit_code
        await hold(node, "job", TTL="1h")
    assert not (await run("restore", backup, "--data-dir", restored, "--cluster", name)).exit_code
    async with Node(config(data_dir=restored, cluster=name)) as node:
        await wait_for(node, "kv/setting")
        path = f"kv/job?acquire={await hold(node)}"
        if name == "default":
            refused = await send(node, "PUT", path)
            assert (refused.status, b"locks --end suspended" in refused.body) == (500, True)
            assert "restored from a backup" in (await run("locks", "--address", node.client_address)).stdout
            assert "resumed" in (await run("locks", "--end", "suspended", "--address", node.client_address)).stdout
        assert await put(node, path) is True


async def test_a_load_skips_the_held_keys_of_a_backup_and_of_consuls_listing(tmp_path):
    backup, listing = tmp_path / "backup.db", tmp_path / "listing.json"
    async with Node(config(data_dir=str(tmp_path / "data"))) as node:
        await put(node, "kv/app/setting", b"1")
        await hold(node, "app/chief")
        await run("backup", str(backup), "--address", node.client_address)
        listing.write_bytes((await get(node, "kv/?recurse&pretty")).body)
    for arguments in ((str(backup), "--prefix", "app/"), (str(listing), "--format", "consul")):
        async with cluster(1) as [node]:
            done = await run("kv", "load", *arguments, "--address", node.client_address)
            assert (done.exit_code, "skipped 1 key" in done.stderr) == (0, True)
            assert await list_keys(node) == ["app/setting"]


async def test_a_load_of_an_export_skips_the_keys_of_patroni_and_of_locks(tmp_path):
    kept = ["service/db/config", "service/db/initialize", "service/db/optime/leader", "teams/leader", "teams/members/a"]
    flags = dict.fromkeys([*kept, "service/db/leader", "service/db/members/a"], 0) | {"vault/lock": 0x2DDCCBC058A50C18}
    entries = [{"key": key, "flags": flags[key], "value": b64encode(b"a").decode()} for key in sorted(flags)]
    (export := tmp_path / "export.json").write_text(json.dumps(entries))
    async with Node(config()) as node:
        done = await run("kv", "load", str(export), "--format", "consul", "--address", node.client_address)
        assert "skipped 3 keys of Consul's sessions and locks, such as 'service/db/leader'" in done.stderr
        assert await list_keys(node) == kept


async def test_a_conditional_write_is_shown_with_the_node_that_its_writer_has_called(tmp_path):
    def start(name, *join):
        return Node(config(name, *join, initial_voters=("a", "b"), data_dir=str(tmp_path / name), history_prefixes="*"))

    async def show(node, *command):
        return json.loads((await run(*command, "--output", "json", "--address", node.client_address)).stdout)

    for is_restarted in (False, True):
        async with start("a") as first, start("b", first) as second:
            await until(lambda: first.engine.conditions.rules.has_vote() and second.engine.conditions.rules.has_vote())
            for node in () if is_restarted else (first, second):
                await node.kv.create(node.config.node_id, "1")
                await put(node, f"kv/{node.config.node_id}", b"2")
            await agree(first, second)
            for key in "ab":
                assert (await show(first, "kv", "get", key))["written_by"] == key
                assert [version.node_id for version in (await second.kv.history(key)).versions] == [key, key]
