"""When a joining node becomes ready, depending on which peers respond."""

import asyncio
import random
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest

from gossip_grpc import Node
from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.messages import Call, PullReply
from gossip_grpc.core.model.records import Member, Origin
from gossip_grpc.core.node.joining import MAX_SEED_WAIT, JoinTracker
from gossip_grpc.core.replica.store import Store
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse
from gossip_grpc.node.server.servicers.peers import PeerServicer
from tests.core.virtual import VirtualCluster
from tests.support.nodes import config
from tests.support.processes import DEADLINE
from tests.support.samples import A

SEEDS = ["b:1", "c:1"]


def joining(*seeds: str) -> JoinTracker:
    membership = Membership(Store(A), "a:1")
    membership.directory.set_seeds(seeds)
    return JoinTracker(membership, 10.0, 0.0)


def test_a_sync_with_a_ready_node_is_sufficient() -> None:
    assert joining(*SEEDS).is_sync_sufficient(joins=False)


def test_a_sync_with_a_joining_node_is_sufficient_once_all_seeds_were_tried() -> None:
    node = joining(*SEEDS, "a:1")
    for seed in SEEDS:
        assert not node.is_sync_sufficient(joins=True)
        assert node.pending_seeds()[0] == seed
        node.record_attempt(seed, answered=False)
    assert node.is_sync_sufficient(joins=True)


def test_a_sync_with_a_joining_node_is_insufficient_while_no_seed_resolves() -> None:
    assert not joining().is_sync_sufficient(joins=True)


def test_a_sync_with_a_joining_node_is_insufficient_after_seeing_a_ready_node() -> None:
    node = joining("b:1")
    node.record_attempt("b:1", answered=True)
    node.record_ready_peer()
    assert not node.is_sync_sufficient(joins=True)


def test_rejected_nodes_do_not_bootstrap_together() -> None:
    node = joining("b:1")
    node.record_attempt("b:1", answered=False)
    node.record_rejection("b:1", "it speaks another version")
    assert not node.is_sync_sufficient(joins=True)
    assert node.describe_wait() == "b:1 refuses it: it speaks another version"
    node.record_attempt("c:1", answered=True)
    assert not node.is_sync_sufficient(joins=True)
    node.record_attempt("b:1", answered=True)
    assert node.is_sync_sufficient(joins=True)


def test_a_joining_node_explains_what_it_waits_for() -> None:
    node = joining("b:1")
    assert node.describe_wait() == "no ready node has answered"
    node.record_ready_peer()
    assert node.describe_wait() == "it is still fetching data"
    node.record_rejection("b:1", "no")
    assert node.describe_wait() == "b:1 refuses it: no"


@pytest.mark.parametrize(
    "event",
    [JoinTracker.record_ready_peer, JoinTracker.record_activity, lambda node: node.record_rejection("b:1", "no")],
)
def test_a_node_bootstraps_alone_after_a_whole_window_without_activity(event: object) -> None:
    node = joining(*SEEDS)
    assert not node.check_bootstrap_timeout(9.9)
    event(node)  # type: ignore[operator]
    assert not node.check_bootstrap_timeout(10.0)
    assert not node.check_bootstrap_timeout(19.9)
    assert node.check_bootstrap_timeout(20.0)


@pytest.mark.long
async def test_a_real_node_is_ready_once_it_holds_what_its_seed_held(monkeypatch: pytest.MonkeyPatch) -> None:
    keys, window = 5_000, 3.0
    pull = PeerServicer.Pull

    async def slow(self: PeerServicer, request: peer_pb2.PullRequest, context: Any) -> AsyncIterator[Any]:
        async for response in pull(self, request, context):
            yield response
            await asyncio.sleep(window / 3)  # a slow link, with pauses shorter than the window

    monkeypatch.setattr(PeerServicer, "Pull", slow)
    async with Node(config()) as a, asyncio.timeout(DEADLINE):
        a.driver.step(lambda now: [a.engine.writes.put(f"k{number}", "v", now) for number in range(keys)])
        async with Node(config("b", a, bootstrap_window=window)) as b:
            await b.wait_ready()
            assert b.engine.store.live_count == keys
            assert (await b.status()).uptime_seconds > window


def test_a_seed_that_restarts_empty_before_the_fetch_makes_no_node_ready() -> None:
    cluster = VirtualCluster()
    cluster.add("n0").writes.put("k", "v", 0.0)
    newcomer = cluster.add("n1", seeds=("n0",))
    cluster.run_until(0.0025)  # the fetch is in flight
    cluster.add("n0", seeds=("n9",))
    assert not cluster.pass_time(0.1, lambda: newcomer.ready)


def test_a_node_waits_for_a_seed_that_still_fetches_its_own_data() -> None:
    engine = Engine(A, Member(0, "a:1"), EngineSettings(has_seeds=True, bootstrap_window=10.0), random.Random(1), 0.0)
    engine.set_seeds(["b:1"], 0.0)
    for second in range(30):
        engine.tick(second)
        for call in engine.effects():
            if isinstance(call, Call):
                engine.on_pull_reply(call, Origin("b", 0), "b:1", PullReply(joins=True), second)
    assert not engine.ready


def test_no_node_bootstraps_with_a_peer_that_expects_a_cluster() -> None:
    node = joining("b:1")
    node.record_attempt("b:1", answered=True)
    node.record_peer_waiting("b:1", waits=True)
    assert (node.is_sync_sufficient(joins=True), node.pending_seeds(), node.expects_cluster) == (False, ["b:1"], False)
    node.record_attempt("b:1", answered=False)
    assert node.is_sync_sufficient(joins=True)


@pytest.mark.parametrize("paused_at", ["1s", "2.002s"], ids=["before it answers", "before it is fetched from"])
def test_two_newcomers_in_a_chain_wait_for_the_seed_at_its_end(paused_at: str) -> None:
    schedule = f"""
        cluster 1 preload=100 bootstrap=10s
        at {paused_at} pause n1
        at 2s join n2 via n1
        at 2s join n3 via n2
        at 9s resume n1
        end 20s
    """
    world = Simulation(parse(schedule), 1)
    world.run_until(8.5)
    assert [host.engine and host.engine.ready for host in world.hosts.values()] == [True, False, False]
    world.run_until(12.0)
    assert [(host.engine and host.engine.ready, host.store.live_count) for host in world.hosts.values()] == [
        (True, 100)
    ] * 3


def start_empty(cluster: VirtualCluster, name: str, seeds: str, voters: str = "abc", **settings: Any) -> Engine:
    settings = {"bootstrap_alone": "off", "initial_voters": frozenset(voters), "has_join": True} | settings
    return cluster.add(name, EngineSettings(**settings), seeds=tuple(seeds))


@pytest.mark.parametrize("bystander", [None, "off", "on"], ids=["alone", "a node without a list", "one that gives up"])
@pytest.mark.parametrize("third", ["empty", "with data", "with data, and no seed of theirs"])
def test_empty_voters_wait_for_the_last_one(third: str, bystander: str | None) -> None:
    cluster = VirtualCluster()
    original = start_empty(cluster, "a", "")
    cluster.act("a", lambda engine, now: engine.writes.put("k", "v", now))
    cluster.kill("a")
    nodes = [start_empty(cluster, name, "bc" if "no seed" in third else "abc") for name in "bc"]
    if bystander:
        start_empty(cluster, "x", "bc", voters="", bootstrap_alone=bystander)
    assert not cluster.pass_time(
        40, lambda: any(one.sync_state.has_synced for one in cluster.engines.values() if one is not original)
    )
    assert not any(node.ready for node in nodes)
    assert "waits for a of initial_voters" in nodes[0].lifecycle.describe_wait()
    if third == "empty":
        start_empty(cluster, "a", "abc")
    else:
        settings = replace(original.settings, has_seeds=True)
        restarted = Engine(
            original.store.origin, Member(0, "a:1"), settings, random.Random(1), cluster.now, store=original.store
        )
        restarted.membership.directory.set_seeds(["b:1"])
        cluster.adopt("a", restarted)
    assert cluster.pass_time(8, lambda: all(node.ready for node in nodes))
    assert [node.store.live_count for node in nodes] == [int(third != "empty")] * 2


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("seeds", ["aaaaa", "aabcd", "bcdea"], ids=["star", "chain", "ring"])
def test_empty_voters_begin_a_cluster_although_none_has_all_as_seeds(seeds: str, seed: int) -> None:
    cluster = VirtualCluster(seed)
    nodes = [start_empty(cluster, name, one, voters="abcde") for name, one in zip("abcde", seeds, strict=True)]
    assert cluster.pass_time(8, lambda: all(node.ready for node in nodes))


@pytest.mark.parametrize("remedy", ["bootstrap_alone", "a shorter list"])
def test_an_operator_can_begin_without_a_listed_voter(remedy: str) -> None:
    cluster = VirtualCluster()
    alone = "on" if remedy == "bootstrap_alone" else "off"
    nodes = [start_empty(cluster, "b", "bc", bootstrap_alone=alone), start_empty(cluster, "c", "bc")]
    for name in "bc" if alone == "off" else "":
        cluster.act(name, lambda engine, now: engine.set_initial_voters(frozenset("bc"), now))
    assert cluster.pass_time(20, lambda: all(node.sync_state.is_in_sync for node in nodes))


def start_beside_a_node_that_gave_up(faults: str) -> Simulation:
    """Only n1 has the data. n2 cannot reach it and has given up, and n3 starts empty at 20 s."""
    schedule = f"""
        cluster 3 preload=100 bootstrap=10s
        at 1s crash n2; at 1s crash n3; at 1s cut n1 | n2; at 2s restart n2; at 20s restart n3
        {faults}
    """
    world = Simulation(parse(schedule.replace(";", "\n")), 1)
    world.run_until(19.0)
    assert list_statuses(world, "n2") == ["GAVE_UP"]
    return world


def list_statuses(world: Simulation, *names: str) -> list[str]:
    return [engine.sync_state.status for name in names if (engine := world.hosts[name].engine)]


@pytest.mark.parametrize("fault", ["at 19.5s pause n1; at 22s resume n1", "at 19.5s link n1 n3 latency=900ms"])
def test_a_node_that_gave_up_does_not_stand_in_for_a_slow_seed(fault: str) -> None:
    world = start_beside_a_node_that_gave_up(fault)
    while list_statuses(world, "n2", "n3") != ["IN_SYNC"] * 2:
        assert world.now < 60
        world.run_until(world.now + 0.01)
        for host in (world.hosts["n2"], world.hosts["n3"]):
            assert not (host.engine and host.engine.sync_state.has_synced) or host.store.live_count == 100


@pytest.mark.parametrize(("fault", "seconds"), [("crash n1", 1.0), ("cut n1 | n3", MAX_SEED_WAIT + 1.0)])
def test_a_node_that_gave_up_is_enough_if_the_other_seeds_are_down(fault: str, seconds: float) -> None:
    world = start_beside_a_node_that_gave_up(f"at 19.5s {fault}")
    world.run_until(20.0 + seconds)
    assert list_statuses(world, "n3") == ["IN_SYNC"]


def test_a_push_from_a_node_that_gave_up_does_not_complete_the_join_of_its_seed() -> None:
    schedule = "cluster 2 preload=100; at 1s crash n2; at 2s join n3 via n2; at 19s pause n1; at 20s restart n2"
    world = Simulation(parse(f"{schedule}; at 22.9s resume n1".replace(";", "\n")), 1)
    world.run_until(22.8)
    assert "n3" in world.hosts["n2"].store.members()
    assert list_statuses(world, "n2", "n3") == ["SYNCING", "GAVE_UP"]
    world.run_until(30.0)
    assert (list_statuses(world, "n2", "n3"), world.hosts["n3"].store.live_count) == (["IN_SYNC"] * 2, 100)
