"""Old, large or overloaded clusters: state stays bounded, and no single step scans all data."""

import time

import pytest

from bench import size
from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.messages import PushRequest
from gossip_grpc.core.model.limits import Limits
from gossip_grpc.core.model.records import Origin, fingerprint
from gossip_grpc.core.replica import deltas, garbage, store
from gossip_grpc.core.replica.digests import Strategy
from gossip_grpc.errors import LimitError
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse
from gossip_grpc.lab.sim.stats import KIND_COMPARE
from tests.core.virtual import VirtualCluster
from tests.support.samples import C, D, accusation, register


@pytest.mark.parametrize(
    "ending", ["n1 put k v\nat 2s n1 delete k", "n1 put k v ttl=6s", "n1 set-add s e\nat 2s n1 set-remove s e"]
)
def test_a_tombstone_is_purged_on_time_although_all_nodes_restart_earlier(ending: str) -> None:
    restarts = "".join(f"at {at}s crash n{n}\nat {at + 1}s restart n{n}\n" for n, at in ((1, 20), (2, 40)))
    world = Simulation(parse(f"cluster 2 retention=60s\nat 1s {ending}\n{restarts}end 70s"), 1)
    world.run_until(60.0)
    assert [host.store.tombstone_count for host in world.live_hosts()] == [1, 1]
    assert world.run() == []
    assert [host.store.tombstone_count for host in world.live_hosts()] == [0, 0]


def test_an_age_from_a_peer_makes_no_tombstone_younger_and_no_value_old() -> None:
    held, deletion, value = store.Store(D), register("gone", None, C, 1), register("there", "v", C, 2)
    held.merge([deletion], 0.0)
    held.merge([value], 50.0)
    held.learn_context({C: 2})
    held.garbage.inherit_ages({deletion.dot: 1, value.dot: 1_000})
    assert (held.purge(60.0, 60.0), held.live_count) == (1, 1)


def test_a_large_purge_continues_immediately_after_each_batch() -> None:
    engine = VirtualCluster().add("n0", EngineSettings(tombstone_retention=1.0))
    for number in range(2 * garbage.CLEANUP_BATCH_SIZE + 50):
        engine.writes.put(str(number), "v", 0.0)
        engine.writes.delete(str(number), 0.0)
    left = []
    while engine.deadline() <= 5.0:
        engine.tick(5.0)
        left.append(engine.store.tombstone_count)
    assert left == [garbage.CLEANUP_BATCH_SIZE + 50, 50, 0]


def test_tombstones_that_cannot_be_purged_do_not_delay_the_next_batch():
    engine, batch_size = VirtualCluster().add("n0", EngineSettings(tombstone_retention=1.0)), garbage.CLEANUP_BATCH_SIZE
    engine.store.merge([register(f"unsettled{n}", None, C, n + 1) for n in range(batch_size)], 0.0)
    engine.writes.put("k", "v", 1.0)
    engine.writes.delete("k", 1.0)
    while engine.deadline() <= 5.0:
        engine.tick(5.0)
    assert engine.store.tombstone_count == engine.store.purge_blocked == batch_size


def test_a_newcomer_does_not_keep_a_void_accusation_for_another_day() -> None:
    cluster = VirtualCluster()
    old = cluster.add("n0")
    cluster.pass_time(2.0)
    old.store.merge([accusation(C, D, 1, at=0.0, withdrawn=True)], cluster.now)
    new = cluster.add("n1", seeds=("n0",))
    cluster.hosts["n1"].step_wall_clock(86_390.0, cluster.now)
    assert cluster.pass_time(5.0, lambda: bool(new.store.accusations("c")))
    assert cluster.pass_time(15.0, lambda: not new.store.accusations("c"))


@pytest.mark.parametrize("strategy", list(Strategy))
def test_returning_nodes_drop_in_batches_without_reporting_a_divergence(
    strategy: Strategy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deltas, "CLEANUP_BATCH_SIZE", 4)
    cluster = VirtualCluster()
    *_, away = cluster.grow(3, EngineSettings(strategy=strategy, tombstone_retention=1.0))
    keys = [f"k{number}" for number in range(30)]
    cluster.act("n0", lambda engine, now: [engine.writes.put(key, "v", now) for key in keys])
    assert cluster.pass_time(10.0, lambda: away.ready and cluster.has_converged())
    cluster.partition("n0")
    cluster.pass_time(5.0)
    cluster.act("n0", lambda engine, now: [engine.writes.delete(key, now) for key in keys[1:]])
    cluster.pass_time(5.0)
    shows_digest: dict[int, bool] = {}

    def ask(_: object) -> None:
        shows_digest[away.store.live_count] = away.on_push(C, "c:1", [], 0, cluster.now).digest is not None

    cluster.engines["n0"].broadcast.on_link_up = lambda *_, **__: None  # type: ignore[method-assign]  # no broadcasts
    cluster.after_input.append(ask)
    cluster.network.heal()
    assert cluster.pass_time(60.0, cluster.has_converged)
    assert shows_digest == {30: True, **dict.fromkeys(range(26, 1, -4), False), 1: True}
    assert not cluster.history.heals


def test_an_idle_node_runs_one_round_a_minute() -> None:
    world = Simulation(parse("cluster 3\nend 400s"), 1)
    world.run_until(90.0)
    before = world.stats.requests[KIND_COMPARE][0]
    world.run_until(390.0)
    assert world.stats.requests[KIND_COMPARE][0] - before == 3 * 5


def test_a_slow_peer_gets_more_time_for_the_rest_of_a_round() -> None:
    world = Simulation(parse("cluster 1\nat 0s n1 put k v\nat 0s slow n1 6s\nat 1s join n2 via n1\nend 60s"), 1)
    world.run()
    assert world.hosts["n2"].store.registers.get("k")


def with_lives(engine: Engine, count: int) -> None:
    lives = [Origin(f"worker-{number}", 1) for number in range(count)]
    engine.store.merge([register(life.node_id, "v", life) for life in lives], 0.0)
    engine.store.coverage.max_recent = 10


def test_a_newcomer_receives_old_records_once_and_without_announcements() -> None:
    cluster = VirtualCluster()
    with_lives(cluster.add("n0", EngineSettings(gossip_interval=0.002)), 3_000)
    new = cluster.add("n1", seeds=("n0",))
    assert cluster.pass_time(5.0, lambda: new.ready)
    assert (new.store.live_count, new.stats.rounds_failed) == (3_000, 0)
    assert cluster.stats.answers[KIND_COMPARE][1] < 3_000
    assert sum(isinstance(call.request, PushRequest) for _, call in cluster.calls) <= 1


def test_a_write_that_a_peer_lacks_needs_no_whole_digest() -> None:
    cluster = VirtualCluster(links=False)
    one, other = cluster.grow(2)
    assert cluster.pass_time(5.0, lambda: other.ready and cluster.has_converged())
    cluster.silence("n1")
    for engine in (one, other):
        with_lives(engine, 100)
        engine.digest_hash()
    one.store.merge([register("k", "v", C)], cluster.now)
    assert cluster.pass_time(5.0, cluster.have("k", "v"))
    assert one.stats.rounds_failed == 0


@pytest.mark.long
@pytest.mark.no_cover
def test_nodes_that_overload_their_seeds_join_without_an_accusation() -> None:
    """The seed's backlog exceeds the usual call timeout. With that timeout it would only serve abandoned calls."""
    busy = "".join(f"at 0s slow n{number} 300ms\n" for number in range(1, 31))
    world = Simulation(parse(f"cluster 30 start=cold\nnetwork latency=1ms..100ms\n{busy}end 150s\n"), 1)
    found: set[MemberState | None] = set()
    world.after_change.append(lambda _, change: found.add(change.after))
    world.run()
    assert found == {MemberState.ALIVE}
    assert {len(host.store.members()) for host in world.live_hosts()} == {30}


def test_a_node_full_of_large_values_reports_how_many_it_holds() -> None:
    engine = VirtualCluster().add("n0", EngineSettings(limits=Limits(max_records=5_000)))
    for key in "ab":
        engine.writes.put(key, bytes(1 << 20), 0.0)
    with pytest.raises(LimitError, match=r"holds 2 records and 2\.1 MB of values"):
        engine.writes.put("c", bytes(1 << 20), 0.0)


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.no_cover
def test_no_single_step_scans_a_million_keys() -> None:
    """The bound is half the time to hash every record on this machine, so it does not depend on CPU speed."""

    def one_pass() -> float:
        record, begun = register("key", "v" * 100), time.thread_time()
        for _ in range(1_000_000):
            fingerprint(record)
        return time.thread_time() - begun

    before, found = one_pass(), size.in_a_process(1_000_000, "keys")
    bound = max(before, one_pass()) / 2
    assert {name: longest for name, (_, longest) in found.items() if longest > bound} == {}
