"""Broadcast trees: every node gets each write, exactly once after the tree has formed, and lost links are replaced."""

import random
from collections.abc import Iterable
from statistics import median

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip_grpc.core import broadcast
from gossip_grpc.core.broadcast import (
    MAX_CROSS_ZONE_DELAY,
    MAX_GRAFT_TIMEOUT,
    MIN_GRAFT_TIMEOUT,
    Broadcast,
    GraftTimeout,
)
from gossip_grpc.core.messages import Graft, Have, Message, Prune, Records, Send
from gossip_grpc.core.model.limits import LOCK_PREFIX
from gossip_grpc.core.model.loop_lag import LoopLagDetector
from gossip_grpc.core.model.records import Event, Kind, Member, Record
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.store import Store
from gossip_grpc.lab.sim.trees import TreeNetwork, ring_links
from tests.support.samples import A, B, lease, register


class Node(Broadcast):
    """One node's broadcast state, with a stand-in for its version vector."""

    def __init__(self, *neighbours: str) -> None:
        self.coverage = Coverage()
        self.lag = LoopLagDetector()
        super().__init__(self.coverage.covers, interval=0.005, rng=random.Random(1), lag=self.lag)
        for neighbour in neighbours:
            self.on_link_up(neighbour)

    def receive(self, name: str, records: Iterable[Record], now: float = 0.0) -> None:
        """Merge records that a neighbour has sent."""
        records = list(records)
        fresh = [record for record in records if self.coverage.add(*record.dot)]
        self.on_records(name, fresh, [record for record in records if record not in fresh], now)

    def take_messages(self, now: float = 0.0) -> dict[str, list[Message]]:
        """The messages that are due now, by neighbour."""
        found: dict[str, list[Message]] = {}
        for send in self.take_sends(now):
            found.setdefault(send.node_id, []).append(send.message)
        return found


FIRST, SECOND = register("k", "1", A, 1), register("k", "2", A, 2)


def test_held_records_wait_for_the_first_deadline_or_for_a_record_that_is_not_held() -> None:
    node, records = Node("x"), [register("k", "v", A, sequence) for sequence in range(1, 5)]
    for record, now in zip(records[:2], (0.0, 0.1), strict=True):
        node.push_records([record], None, now)
        node.hold_last_record(now + 0.2)
        assert (node.take_messages(now), node.deadline()) == ({}, 0.2)
    assert node.take_messages(0.2) == {"x": [Records(records[:2])]}
    node.push_records([records[2]], None, 0.3)
    node.hold_last_record(0.5)
    node.push_records([records[3]], None, 0.3)
    assert node.take_messages(0.3) == {"x": [Records(records[2:])]}


def test_the_records_of_a_busy_lock_travel_together_and_delay_no_other_write() -> None:
    node, holds = Node("x"), [register(f"{LOCK_PREFIX}a", "v", A, sequence) for sequence in range(1, 5)]
    node.push_records(holds[:1], None, 0.0)
    assert node.take_messages(0.0) == {"x": [Records(holds[:1])]}
    for record, now in zip(holds[1:3], (0.011, 0.022), strict=True):
        node.push_records([record], None, now)
        assert node.take_messages(now) == {}
    assert node.take_messages(0.04) == {"x": [Records(holds[1:3])]}
    later = [holds[3], register("k", "v", A, 5)]
    node.push_records(later, None, 0.051)
    assert node.take_messages(0.051) == {"x": [Records(later)]}


def test_a_node_that_was_alone_pushes_a_short_backlog_and_only_announces_a_long_one() -> None:
    records = [register("k", "v", A, sequence) for sequence in range(1, broadcast.MAX_CATCH_UP_DOTS + 2)]
    newest = [record.dot for record in reversed(records[1:])]
    for backlog, expected in (records[1:], Records(records[1:])), (records, Have(newest)):
        node = Node()
        node.push_records(backlog, None, 0.0)
        node.on_link_up("x")
        assert node.take_messages(60.0) == {"x": [expected]}


def test_a_leaf_only_announces_its_data_and_does_not_delay_the_next_write() -> None:
    node, own = Node("parent", "lazy"), register("own", "v", B, 1)
    node.on_prune("lazy", [FIRST.dot], 0.0)
    node.receive("parent", [FIRST])
    assert node.deadline() > 0.1
    assert node.take_messages() == {}
    node.push_records([own], None, 0.001)
    assert node.take_messages(0.001) == {"parent": [Records([own])], "lazy": [Records([own])]}
    assert node.take_messages(60.0) == {"lazy": [Have([FIRST.dot])]}


# Whole networks


def test_a_formed_tree_delivers_one_copy_to_each_node() -> None:
    network = TreeNetwork(ring_links(20))
    network.write(0)
    network.run(1.0)
    dot = network.write(0)
    network.run(1.0)
    assert len(network.delays[dot]) == 20
    assert network.copies[dot] == 19


def test_concurrent_writers_do_not_break_each_others_trees() -> None:
    network = TreeNetwork(ring_links(12))
    for step in range(360):
        network.at(step * 0.001, network.write, step % 12)
    network.run(0.5)
    network.copies.clear()
    network.run(2.0)
    late = [dot for dot in network.copies if dot.sequence > 25]
    assert all(len(delays) == 12 for delays in network.delays.values())
    assert sum(network.copies[dot] for dot in late) <= 1.1 * 11 * len(late)


@pytest.mark.parametrize("seed", range(3))
def test_grafts_recover_writes_under_ten_percent_loss(seed: int) -> None:
    network = TreeNetwork(ring_links(20), seed)
    network.is_lost = lambda _: network.rng.random() < 0.1
    for step in range(50):
        network.at(step * 0.1, network.write, network.rng.randrange(20))
    network.run(15.0)
    complete = sum(len(delays) == 20 for delays in network.delays.values())
    assert complete >= 48  # if the announcement is lost too, anti-entropy must repair it
    assert network.messages[Graft]


@settings(max_examples=40)
@given(st.data())
def test_a_write_on_a_live_node_reaches_all_connected_nodes_despite_crashes(data: st.DataObject) -> None:
    size = data.draw(st.integers(2, 9))
    pairs = st.tuples(st.integers(0, size - 1), st.integers(0, size - 1)).filter(lambda pair: pair[0] != pair[1])
    links = {(node, (node + 1) % size) for node in range(size)} | data.draw(st.sets(pairs, max_size=8))
    network = TreeNetwork(
        links, data.draw(st.integers(0, 1000)), latency=data.draw(st.sampled_from([(0.001, 0.05), (0.2, 0.3)]))
    )
    for _ in range(data.draw(st.integers(1, 15))):
        what = data.draw(st.sampled_from(["write", "write", "write", "kill", "wait"]))
        node = data.draw(st.sampled_from(sorted(network.alive)))
        if what == "write":
            network.write(node)
        elif what == "kill" and len(network.alive) > 1:
            network.kill(node)
        network.run(data.draw(st.sampled_from([0.0, 0.003, 0.04, 1.0])))
    network.run(60.0)
    for delays in network.delays.values():
        knowing = delays.keys() & network.alive
        assert all(_reached(network, node) <= knowing for node in knowing)


def _reached(network: TreeNetwork, start: int) -> set[int]:
    reached, edge = {start}, [start]
    while edge:
        node = edge.pop()
        for link in network.links:
            if node in link:
                (other,) = link - {node}
                if other in network.alive - reached:
                    reached.add(other)
                    edge.append(other)
    return reached


def test_a_broadcast_survives_the_crash_of_a_fifth_of_the_nodes() -> None:
    network = TreeNetwork(ring_links(30))
    for _ in range(2):
        network.write(0)
        network.run(1.0)
    dot = network.write(0)
    network.run(0.002)
    for node in (4, 9, 14, 19, 24, 29):
        network.kill(node)
    network.run(10.0)
    assert network.delays[dot].keys() >= network.alive
    assert max(network.delays[dot].values()) < 0.5


def test_a_tree_follows_the_fast_links() -> None:
    network = TreeNetwork([(0, 1), (1, 2), (0, 2)], latency=(0.1, 0.1))
    network.run(1.0)
    slow = {(0, 2), (2, 0)}
    original = network._on_message  # noqa: SLF001  the network has one latency for all links
    network._on_message = lambda node, source, message: (  # type: ignore[method-assign]  # noqa: SLF001  as above
        network.at(network.now + 0.5, original, node, source, message)
        if (node, source) in slow
        else original(node, source, message)
    )
    network.write(0)
    network.run(5.0)
    dot = network.write(0)
    network.run(5.0)
    assert network.copies[dot] == 2
    assert network.delays[dot][2] == pytest.approx(0.2)


def test_a_write_enters_each_zone_about_once() -> None:
    zones = 3
    near = [(node, (node + zones) % 30) for node in range(30)]
    network = TreeNetwork([*ring_links(30), *near], latency=(0.0002, 0.0008), zone=lambda node: node % zones)
    crossings = []
    for node in range(12):
        network.write(node)
        network.run(2.0)
        dot = network.write(node)
        network.run(2.0)
        assert network.copies[dot] == 29
        crossings.append(network.crossed[dot])
    assert median(crossings) == zones - 1


# One node


def test_the_first_record_is_sent_immediately_and_later_ones_are_batched() -> None:
    node = Node("x")
    assert node.deadline() == float("inf")
    node.push_records([FIRST], None, 1.0)
    assert node.deadline() <= 1.0
    assert node.take_messages(1.0) == {"x": [Records([FIRST])]}
    node.push_records([SECOND], None, 1.001)
    assert node.deadline() == 1.005
    assert node.take_messages(1.004) == {}
    assert node.take_messages(1.005) == {"x": [Records([SECOND])]}


def test_records_wait_for_the_first_link() -> None:
    node = Node()
    node.push_records([FIRST], None, 1.0)
    assert node.deadline() == float("inf")
    assert node.take_messages(1.0) == {}
    node.on_link_up("x")
    assert node.take_messages(2.0) == {"x": [Records([FIRST])]}


def test_identical_batches_share_one_message_object() -> None:
    node = Node("x", "y", "b")
    node.push_records([FIRST, register("l", "3", B, 1)], None, 0.0)
    sends = {send.node_id: send.message for send in node.take_sends(0.0)}
    assert sends["x"] is sends["y"]
    assert sends["b"] == Records([FIRST])  # b has written the other one


def test_a_record_goes_neither_back_nor_to_its_writer() -> None:
    node = Node("x", "y", "a")
    node.receive("x", [FIRST])
    assert node.take_messages() == {"y": [Records([FIRST])]}


def test_a_link_that_delivers_a_duplicate_becomes_lazy() -> None:
    node = Node("x", "y")
    node.receive("x", [FIRST])
    node.receive("y", [FIRST])
    assert node.take_messages() == {"y": [Prune([FIRST.dot])]}
    node.receive("x", [SECOND], 0.1)
    assert node.take_messages(0.1) == {}
    assert node.take_messages(2.0) == {"y": [Have([SECOND.dot])]}
    assert node.take_messages(3.0) == {}


def test_no_prune_is_sent_when_two_copies_cross() -> None:
    node = Node("x", "y")
    node.receive("x", [FIRST])
    node.take_messages()
    node.receive("y", [FIRST])
    assert node.take_messages() == {}
    node.receive("x", [SECOND], 0.1)
    assert node.take_messages(0.1) == {}


def test_duplicates_of_anti_entropy_records_do_not_prune() -> None:
    node = Node("x", "y")
    node.coverage.add(*FIRST.dot)
    node.announce_records([FIRST], "z", 0.0)
    node.receive("x", [FIRST, SECOND])
    assert node.take_messages() == {"y": [Records([SECOND])]}
    assert node.take_messages(1.0) == {"x": [Have([FIRST.dot])], "y": [Have([FIRST.dot])]}


def test_duplicates_of_unknown_records_or_links_are_ignored() -> None:
    node = Node("x")
    node.receive("stranger", [FIRST])
    node.receive("stranger", [FIRST])
    node.on_prune("stranger", [FIRST.dot], 0.0)
    node.on_graft("stranger", [FIRST.dot])
    assert node.take_messages() == {"x": [Records([FIRST])]}


def test_a_pruned_link_gets_dots_until_it_is_grafted() -> None:
    node = Node("x")
    node.on_prune("x", [FIRST.dot], 0.0)
    node.push_records([FIRST], None, 0.0)
    assert node.take_messages(0.0) == {}
    assert node.take_messages(1.0) == {"x": [Have([FIRST.dot])]}
    node.on_graft("x", [FIRST.dot, register("k", "", A, 9).dot])
    assert node.take_messages(1.0) == {"x": [Records([FIRST])]}
    node.push_records([SECOND], None, 2.0)
    assert node.take_messages(2.0) == {"x": [Records([SECOND])]}


def test_a_missing_record_is_grafted_from_each_holder_in_turn() -> None:
    node = Node("x", "y", "z")
    for name in ("x", "x", "y", "z"):
        node.on_have(name, [FIRST.dot], 0.0)
    node.on_link_down("y")
    node.take_messages()
    due = node.deadline()
    assert node.take_messages(due - 0.001) == {}
    assert node.take_messages(due) == {"x": [Graft([FIRST.dot])]}
    node.on_have("x", [FIRST.dot], due)
    again = node.deadline()
    assert node.take_messages(again) == {"z": [Graft([FIRST.dot])]}
    assert node.take_messages(node.deadline()) == {}
    assert node.deadline() == float("inf")


def test_a_record_merged_by_anti_entropy_is_not_grafted() -> None:
    node = Node("x")
    node.on_have("x", [FIRST.dot, SECOND.dot], 0.0)
    node.coverage.add(*FIRST.dot)
    node.on_have("x", [FIRST.dot], 0.0)
    assert node.take_messages(node.deadline()) == {"x": [Graft([SECOND.dot])]}


def test_a_closed_link_makes_the_other_neighbours_announce_recent_records() -> None:
    node, other = Node("x", "y"), Node("a", "z")
    other.receive("z", [FIRST])
    other.on_prune("a", [FIRST.dot], 0.0)
    node.on_link_down("x")
    node.on_link_down("x")
    assert node.deadline() == float("-inf")
    (graft,) = node.take_messages()["y"]
    assert graft == Graft([])
    other.push_records([register("l", "", B, 1)], None, 0.0)
    other.on_prune("me", [], 0.0)
    other.on_link_up("me")
    other.take_messages()
    other.on_prune("me", [register("l", "", B, 1).dot], 0.0)
    other.on_graft("me", [])
    other.push_records([register("l", "", B, 2)], None, 1.0)
    assert other.take_messages(1.0)["me"] == [Records([register("l", "", B, 2)])]


def test_recent_records_are_announced_to_a_new_neighbour() -> None:
    node = Node("x")
    node.push_records([FIRST, SECOND], None, 0.0)
    node.take_messages()
    node.on_link_up("y")
    assert node.take_messages() == {"y": [Have([SECOND.dot, FIRST.dot])]}


def test_cross_zone_copies_are_delayed_while_a_tree_forms() -> None:
    node = Node("near")
    node.on_link_up("far", is_far=True)
    node.on_link_up("further", is_far=True)
    node.push_records([FIRST], None, 0.0)
    assert node.take_messages(0.0) == {"near": [Records([FIRST])]}
    node.receive("further", [FIRST])  # a copy that returns to its writer does not change the tree
    assert node.deadline() <= MAX_CROSS_ZONE_DELAY
    assert {name for name in node.take_messages(MAX_CROSS_ZONE_DELAY) if name != "near"} == {"far", "further"}
    node.push_records([SECOND], None, 2.0)
    assert set(node.take_messages(2.0)) == {"near", "far", "further"}


def test_a_far_neighbour_that_sends_a_record_itself_gets_no_copy() -> None:
    node = Node("near")
    node.on_link_up("far", is_far=True)
    node.on_link_up("gone", is_far=True)
    node.receive("near", [FIRST])
    assert node.take_messages(0.0) == {}
    node.receive("far", [FIRST], 0.001)
    node.on_link_down("gone")
    assert node.take_messages(0.001) == {"far": [Prune([FIRST.dot]), Graft([])], "near": [Graft([])]}
    assert node.take_messages(MAX_CROSS_ZONE_DELAY) == {}


def test_trees_expire_and_their_number_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(broadcast, "MAX_TREES", 1)
    node = Node("x")
    other = register("l", "", B, 1)
    node.on_prune("x", [FIRST.dot], 0.0)
    node.on_prune("x", [other.dot], 0.0)
    node.push_records([FIRST], None, 0.0)
    assert node.take_messages(0.0) == {"x": [Records([FIRST])]}
    node.on_prune("x", [other.dot], 0.0)
    node.push_records([other], None, broadcast.TREE_TTL + 1)
    assert Records([other]) in node.take_messages(broadcast.TREE_TTL + 1)["x"]


def test_the_cache_shrinks_with_the_free_memory_and_keeps_no_record_for_ever() -> None:
    node = Node()
    node.scale_cache(0.0)
    node.push_records([register("k", bytes(1 << 20), A, number) for number in range(1, 9)], None, 0.0)
    node.announce_records([register("k", "v", A, 9)], None, 0.0)
    node.expire_cache(broadcast.RECENT_TTL)
    assert 1 << 20 < node.memory_bytes < 5 << 20
    node.expire_cache(broadcast.RECENT_TTL + 1)
    assert node.memory_bytes == 0


def test_memory_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(broadcast, "MAX_RECENT_RECORDS", 3)
    monkeypatch.setattr(broadcast, "MAX_RECENT_BYTES", 10)
    monkeypatch.setattr(broadcast, "MAX_MISSING_DOTS", 2)
    node = Node("x")
    node.push_records([register("k", "", A, number) for number in range(1, 9)], None, 0.0)
    assert node.take_messages() == {"x": [Records([register("k", "", A, number) for number in (6, 7, 8)])]}
    node.on_graft("x", [register("k", "", A, 5).dot])
    assert node.take_messages() == {}
    large = [
        register("k", "123456", A, 11),
        lease("k", "123456", A, 12),
        Record(Kind.EVENT, (A, 13), A, 13, 13, Event("t", b"123456")),
    ]
    node.push_records(large, None, 1.0)
    node.take_messages(1.0)
    node.on_link_up("y")
    node.take_messages(1.0)
    node.on_graft("y", [record.dot for record in large])
    assert node.take_messages(1.0) == {"y": [Records(large[-1:])]}
    node.on_have("x", [register("k", "", B, number).dot for number in range(1, 9)], 2.0)
    (graft,) = (message for message in node.take_messages(9.0)["x"] if isinstance(message, Graft))
    assert len(graft.dots) == 2


def test_repeated_grafts_get_a_record_only_once() -> None:
    node = Node()
    node.push_records([FIRST], None, 0.0)
    node.on_link_up("x")
    node.on_graft("x", [FIRST.dot] * 1_000)
    node.on_graft("x", [FIRST.dot])
    sent = [message for message in node.take_messages()["x"] if isinstance(message, Records)]
    assert sent == [Records([FIRST])]


def test_the_graft_timeout_adapts_to_observed_delays() -> None:
    patience = GraftTimeout()
    for _ in range(100):
        patience.add_sample(10.0)
    assert patience.seconds == MAX_GRAFT_TIMEOUT
    for _ in range(100):
        patience.add_sample(0.0)
    assert patience.seconds == MIN_GRAFT_TIMEOUT


def test_a_premature_graft_raises_the_graft_timeout() -> None:
    node = Node("x", "y")
    for _ in range(100):
        node.graft_timeout.add_sample(0.0)
    node.on_have("y", [FIRST.dot], 0.0)
    assert node.take_messages(0.05) == {"y": [Graft([FIRST.dot])]}
    node.receive("y", [FIRST], 0.1)
    node.receive("x", [FIRST], 0.2)
    assert node.graft_timeout.seconds > MIN_GRAFT_TIMEOUT


def test_a_send_names_its_neighbour() -> None:
    node = Node("x")
    node.push_records([FIRST], None, 0.0)
    assert node.take_sends(0.0) == [Send("x", Records([FIRST]))]


# Background traffic


def stream_writes(node: Node, count: int) -> list[Message]:
    """Deliver five writes a second from "parent", and return what the neighbour "lazy" is sent meanwhile."""
    node.on_prune("lazy", [FIRST.dot], 0.0)
    sent: list[Message] = []
    for step in range(20 * count):
        if step % 20 == 0:
            node.receive("parent", [register("k", "v", A, step // 20 + 1)], step / 100)
        sent += node.take_messages(step / 100).get("lazy", [])
    return sent


def test_a_steady_writer_is_announced_at_first_then_rarely_and_when_it_stops() -> None:
    assert len(stream_writes(Node("parent", "lazy"), 3)) == 1
    node = Node("parent", "lazy")
    sent = stream_writes(node, 50)
    assert 2 <= len(sent) <= 3
    sent += node.take_messages(10.3)["lazy"]
    assert [dot.sequence for have in sent for dot in have.dots] == list(range(1, 51))


def test_a_neighbour_whose_writes_have_stopped_is_told_of_the_later_ones_at_once() -> None:
    node = Node("parent", "lazy")
    stream_writes(node, 10)
    records = [register("k", "v", A, sequence) for sequence in range(1, 12)]
    node.on_have("lazy", [record.dot for record in records[:9]], 2.0)
    assert node.take_messages(2.0) == {"lazy": [Have([records[9].dot])]}
    node.receive("parent", records[10:], 2.0)
    node.take_messages(2.0)
    node.on_have("lazy", [], 2.0)
    assert node.take_messages(2.0) == {}


def start_membership_burst() -> tuple[Node, Record]:
    """A node that is behind, has just forwarded a member record, and holds the returned one."""
    node, store = Node("parent", "x", "y"), Store(B)
    node.lag.record_lag(0.05, 0.0)
    node.lag.record_lag(0.05, 0.0)
    first, second = (store.write(Kind.MEMBER, B.node_id, Member(number, "b:1"), 0.0) for number in (1, 2))
    node.receive("parent", [first])
    assert node.take_messages().keys() == {"x", "y"}
    node.receive("parent", [second], 0.05)
    assert node.take_messages(0.1) == {}
    return node, second


def test_a_node_that_is_behind_floods_membership_records_in_batches_without_pruning() -> None:
    node, held = start_membership_burst()
    node.on_prune("y", [held.dot], 0.1)
    node.receive("x", [held], 0.1)
    assert node.take_messages(0.5) == {"y": [Records([held])]}


def test_data_and_local_writes_do_not_wait_for_a_batch_of_membership_records() -> None:
    node, held = start_membership_burst()
    node.receive("parent", [FIRST], 0.1)
    assert node.take_messages(0.1)["x"] == [Records([held, FIRST])]
    refutation = Store(A).write(Kind.MEMBER, A.node_id, Member(2, "a:1"), 0.0)
    node.push_records([refutation], None, 0.11)
    assert node.take_messages(0.11)["x"] == [Records([refutation])]


def test_a_node_that_is_behind_does_not_announce_each_write_of_a_slow_writer() -> None:
    node, announced = Node("parent", "lazy"), []
    node.on_prune("lazy", [FIRST.dot], 0.0)
    for _ in range(2):
        node.lag.record_lag(0.2, 0.0)
    for tenths in range(150):
        if tenths % 10 == 0 and tenths < 120:
            node.receive("parent", [register("k", "v", A, 1 + tenths // 10)], tenths / 10)
        announced += [len(have.dots) for have in node.take_messages(tenths / 10).get("lazy", ())]
    assert sum(announced) == 12
    assert len(announced) <= 3


@pytest.mark.parametrize(("members", "backoff"), [(3, 0.3), (100, 1.0), (1000, 2.0)])
def test_a_node_that_is_behind_grafts_later_in_a_larger_cluster(members: int, backoff: float) -> None:
    lag = LoopLagDetector()
    for _ in range(2):
        lag.record_lag(0.05, 0.0)
    node = Broadcast(Coverage().covers, interval=0.005, rng=random.Random(1), lag=lag, members=range(members))
    node.on_have("x", [FIRST.dot], 0.0)
    assert node.deadline() == pytest.approx(node.graft_timeout.seconds + backoff)
