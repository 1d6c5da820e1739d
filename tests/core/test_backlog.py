"""A node that knows of writes which do not arrive is not in sync."""

import pytest

from gossip_grpc.core.liveness.backlog import BACKLOG_TIMEOUT, MAX_SAMPLES
from gossip_grpc.core.messages import Records
from gossip_grpc.errors import RemoteError
from tests.core.test_sync_state import Cluster


def drop_data(engine, monkeypatch, *, drops_digests=False):
    """Let only heartbeats and probes reach a node, and optionally digests."""
    deliver = engine.on_message

    def reject(*_, **__):
        raise RemoteError("lost")

    def filter_message(origin, address, message, now):
        if not isinstance(message, Records):
            deliver(origin, address, message, now)

    monkeypatch.setattr(engine, "on_message", filter_message)
    monkeypatch.setattr(engine, "begin_delta", reject)
    monkeypatch.setattr(engine, "on_push_chunk", reject)
    if drops_digests:
        monkeypatch.setattr(engine, "on_pull_reply", lambda *_: None)


@pytest.mark.parametrize("strategy", ["push", "push-pull"])
def test_nodes_that_receive_no_data_say_so_although_they_agree_with_each_other(strategy, monkeypatch):
    cluster = Cluster(f"cluster 5 strategy={strategy}", "at 3s n1 put k v")
    for name in ("n4", "n5"):
        drop_data(cluster.engine(name), monkeypatch)
    for time in range(18, 25):
        assert cluster.statuses_at(time) == ["IN_SYNC"] * 3 + ["CATCHING_UP"] * 2
    assert "lacks writes that n" in cluster.state("n5").problem
    monkeypatch.undo()
    assert cluster.statuses_at(30) == ["IN_SYNC"] * 5


def test_a_node_that_receives_no_digests_either_says_so(monkeypatch):
    cluster = Cluster("cluster 3", "at 3s n1 put k v")
    drop_data(cluster.engine("n3"), monkeypatch, drops_digests=True)
    assert cluster.statuses_at(18) == ["IN_SYNC", "IN_SYNC", "CATCHING_UP"]


def test_writes_that_were_lost_with_their_node_are_no_backlog(monkeypatch):
    cluster = Cluster("cluster 3", "at 3s n1 put k v", "at 18s crash n1")
    for name in ("n2", "n3"):
        drop_data(cluster.engine(name), monkeypatch)
    assert cluster.statuses_at(17.999)[1:] == ["CATCHING_UP"] * 2
    cluster.run_until(18.01)
    monkeypatch.undo()
    assert cluster.statuses_at(25) == ["IN_SYNC"] * 2
    assert cluster.hosts["n2"].store.registers.get("k") is None


def test_steady_writes_over_slow_links_are_no_backlog():
    writes = [f"at {tenth / 10}s n{tenth % 3 + 1} put k v" for tenth in range(200)]
    cluster = Cluster("cluster 3", "network latency=100ms..200ms", *writes)
    cluster.run_until(20)
    assert list(cluster.seen.values()) == [["IN_SYNC"]] * 3


def test_many_digests_do_not_displace_the_oldest_missing_write():
    cluster = Cluster("cluster 2")
    backlog, peer = cluster.engine("n1").sync.backlog, cluster.hosts["n2"].store
    ahead = peer.coverage.copy()
    for number in range(2 * MAX_SAMPLES):
        ahead.add(peer.origin, 100 + number)
        backlog.record_digest(peer.origin, ahead, number / 100)
    assert backlog.find_overdue_peer(BACKLOG_TIMEOUT) == "n2"
