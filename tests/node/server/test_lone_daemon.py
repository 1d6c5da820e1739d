"""A node that is meant to run alone reports no problem because a job once joined it."""

import pytest

from gossip_grpc import Node
from gossip_grpc.node.server.diagnostics import problems
from tests.support.nodes import agree, config, until
from tests.support.timing import outlast


@pytest.mark.parametrize("voter", ["on", "off"])
async def test_a_job_that_has_left_gives_a_lone_node_no_warning(voter, monkeypatch):
    async with Node(config("daemon")) as daemon:
        async with Node(config("job", daemon, voter=voter)) as job:
            await agree(daemon, job)
        await until(lambda: not daemon.engine.view.membership.directory.peers())
        await daemon.kv.put("key", "value")
        await daemon.status()  # a write ages from its first count
        await outlast(monkeypatch, problems, "MAX_UNCONFIRMED_AGE")
        status = await daemon.status()
        assert (list(status.problems), status.only_at_node is None) == ([], voter == "off")


async def test_a_node_with_a_seed_warns_once_that_seed_has_left(monkeypatch):
    async with Node(config("first")) as first, Node(config("second", first)) as second:
        await first.kv.put("key", "value")
        await agree(first, second)
        await first.leave()
        await until(lambda: not second.engine.view.membership.directory.peers())
        assert (await second.status()).only_at_node.count
        await outlast(monkeypatch, problems, "MAX_UNCONFIRMED_AGE")
        assert any("only at this node" in problem for problem in (await second.status()).problems)
