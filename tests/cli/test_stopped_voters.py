"""Voters keep their votes after a graceful stop, so an operator must be able to remove them."""

from contextlib import AsyncExitStack

import pytest

from gossip_grpc import Node
from tests.cli.test_recovery_properties import run
from tests.support.nodes import config, settle, until


@pytest.mark.parametrize("is_reaped", [False, True])
@pytest.mark.parametrize("arguments", [["--absent"], ["n1", "n2"]], ids=["absent", "by name"])
async def test_the_last_voter_writes_again_once_the_stopped_ones_are_forgotten(arguments, is_reaped, tmp_path):
    settings, nodes = (
        {"initial_voters": ("n0", "n1", "n2"), **({"reap_after": 1, "gossip_interval": 0.2} if is_reaped else {})},
        [],
    )
    async with AsyncExitStack() as stack:
        for name in "n0", "n1", "n2":  # a voter without a disk retires when it stops
            node = Node(config(name, *nodes[:1], data_dir=str(tmp_path / name), **settings))
            nodes.append(await stack.enter_async_context(node))
        await settle(*nodes)
        await until(lambda: all(node.engine.conditions.rules.has_vote() for node in nodes))
        last = nodes[0]
        for node in nodes[1:]:
            assert not (await last.status()).absent_members  # one voter may be restarting
            await node.stop()
            await until(lambda name=node.config.node_id: name not in last.engine.conditions.rules.view.running)
        await until(lambda: not is_reaped or len(last.engine.store.members()) == 1)
        for argument in arguments:
            done = await run("members", "forget", argument, "--address", last.client_address)
            assert "is forgotten" in done.stdout, done.output
        await last.kv.create("k", "v")


async def test_absent_succeeds_after_a_voter_was_forgotten_by_name(tmp_path, monkeypatch):
    monkeypatch.setattr("gossip_grpc.core.conditions.lost_voters.MAX_LOCK_TTL", 0)
    settings, nodes = {"initial_voters": ("n0", "n1", "n2")}, []
    async with AsyncExitStack() as stack:
        for name in "n0", "n1", "n2":
            node = Node(config(name, *nodes[:1], data_dir=str(tmp_path / name), **settings))
            nodes.append(await stack.enter_async_context(node))
        await settle(*nodes)
        await until(lambda: all(node.engine.conditions.rules.has_vote() for node in nodes))
        last = nodes[0]
        for node in nodes[1:]:
            await node.stop()
        await until(lambda: last.engine.conditions.rules.list_missing_voters() == ["n1", "n2"])
        await last.forget("n2")
        done = await run("members", "forget", "--absent", "--address", last.client_address)
        assert (done.exit_code, done.stdout) == (0, "n1 is forgotten\nn2 is forgotten\n"), done.output
        await last.kv.create("k", "v")


async def test_health_names_the_votes_that_a_site_lacks(tmp_path):
    async with AsyncExitStack() as stack:

        async def start(name, *seeds, disk):
            settings = config(name, *seeds, data_dir=str(tmp_path / disk), initial_voters=("n0", "n1"))
            return await stack.enter_async_context(Node(settings))

        first = await start("n0", disk="first")
        second = await start("n1", first, disk="lost")
        await until(lambda: all(node.engine.conditions.rules.has_vote() for node in (first, second)))
        assert (await run("health", "--address", first.client_address)).stdout == "ready\n"
        await second.stop()
        await settle(first, await start("n1", first, disk="new"))
        await until(lambda: first.engine.sync_state.has_majority)
        assert "lacks the votes of n1" in (await run("health", "--address", first.client_address)).stdout
