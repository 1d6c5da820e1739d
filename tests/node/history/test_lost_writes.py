"""Without a journal, a node logs its writes that lost in a partition, but not those that were simply overwritten."""

import re

import pytest

from gossip_grpc import Node
from gossip_grpc.node.history import lost_writes
from gossip_grpc.testing import partition
from tests.support.nodes import agree, blocking_cluster, config, until, wait_until
from tests.support.timing import shorten


def logged_losses(caplog):
    return sorted(re.findall(r"has lost to a concurrent write node_id=(\S+) key=(\S+)", caplog.text))


@pytest.mark.parametrize(("active", "strategy"), [("branch", "push-pull"), ("office", "push-pull"), ("office", "push")])
async def test_the_digest_of_the_other_side_shows_which_writes_have_lost(caplog, active, strategy):
    def create_node(name):
        interval = 0.05 if name == active else 3600
        return Node(config(name, clock="logical", strategy=strategy, gossip_interval=interval))

    async with create_node("branch") as branch, create_node("office") as office:
        await branch.kv.put_many({"lost": "branch", "deleted": "branch", "same": "x", "kept": "branch"})
        for _ in range(10):
            await office.kv.put_many({"lost": "office", "deleted": "office", "same": "x"})
        await office.kv.delete("deleted")
        await (branch.join(office.peer_address) if active == "branch" else office.join(branch.peer_address))
        await until(lambda: len(logged_losses(caplog)) == 2)
        if strategy == "push-pull":  # a passive branch never pushes
            await agree(branch, office)
            await branch.reach(await office.kv.put("kept", "deliberately"))
    assert logged_losses(caplog) == [("branch", "deleted"), ("branch", "lost")]


async def test_the_log_is_limited_and_counts_the_rest(caplog, monkeypatch):
    shorten(monkeypatch, lost_writes, "SUMMARY_DELAY", 0.01)
    async with Node(config("branch")) as branch, Node(config("office")) as office:
        for node in branch, office:
            await node.kv.put_many({f"k{number}": node.config.node_id for number in range(150)})
        await branch.join(office.peer_address)
        await until(lambda: sum(map(int, re.findall(r"more writes of this node .* count=(\d+)", caplog.text))) == 50)
    assert len(logged_losses(caplog)) == 100


async def test_a_restarted_deciding_member_reports_no_loss_of_its_last_write(caplog, tmp_path):
    def create_node(name, *seeds):
        voters = {"initial_voters": ("a", "b", "c")}
        return Node(config(name, *seeds, data_dir=str(tmp_path / name), history_prefixes=("*",), **voters))

    async with create_node("a") as first, create_node("b", first) as second, create_node("c", first) as third:
        await agree(first, second, third)
        await second.kv.update("key", lambda number: number + 1, default=0)
        assert (await second.status()).deciding_member == "a"
        await first.stop()
        await second.kv.update("key", lambda number: number + 1, default=0)
        async with create_node("a", second) as restarted:
            await agree(restarted, second)
            displaced = [version.key for version in await restarted.kv.displaced()]
    assert logged_losses(caplog) == []
    assert displaced == []


@pytest.mark.long
def test_each_node_of_a_side_logs_its_own_losses_and_no_deliberate_overwrite(caplog, monkeypatch):
    # As at a node behind a gateway, which sees no digest of the other side.
    monkeypatch.setattr(lost_writes, "MAX_DIVERGED_DIGESTS", 0)
    with blocking_cluster(3) as (n1, n2, n3):
        n1.kv.put("before", "n1")
        scheduler = n1._node.engine.view.scheduler  # noqa: SLF001  no call tells when a digest has shown the write
        earlier = scheduler.replicated_at
        wait_until(lambda: scheduler.replicated_at > earlier)
        with partition([n1], [n2, n3]):
            n2.kv.put_many({"two": "n2", "after": "n2"})
            n1.kv.put_many({"one": "n1", "two": "n1"})
            n3.kv.put_many({"one": "n3", "before": "n3"})
        n2.reach(n1.kv.put("after", "n1"))
    assert logged_losses(caplog) == [("n1", "one"), ("n2", "two")]
