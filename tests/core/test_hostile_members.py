"""A compromised member with a valid certificate sends false data, and the cluster recovers.

Each test is a row of "Compromised peers" in docs/node-reference.md. Messages pass through the same wire validation as
in a node.
"""

from collections.abc import Sequence

import pytest

from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.messages import Graft, Have, Prune
from gossip_grpc.core.model.records import Dot, Origin
from gossip_grpc.errors import ProtocolError
from gossip_grpc.gen.gossip.v1 import common_pb2, peer_pb2
from gossip_grpc.node.wire import digests
from gossip_grpc.node.wire.records import MAX_RECEIVED_RECORDS
from tests.core.virtual import VirtualCluster

MOST = 2**64 - 1
MALLORY = Origin("m", 1)


class Attacked(VirtualCluster):
    """Three converged honest nodes n0, n1 and n2, and a member `m` that sends them arbitrary messages."""

    def __init__(self) -> None:
        super().__init__(seed=1)
        self.grow(3)
        self.act("n0", lambda engine, now: engine.writes.put("before", "x", now))
        assert self.pass_time(60, self.have("before", "x"))
        assert self.pass_time(60, self.has_converged)

    def push(self, to: str, *chunks: peer_pb2.Delta) -> bool:
        """Send a delta, or records without a header. Returns whether it was accepted."""
        engine = self.engines[to]
        try:
            for number, message in enumerate(chunks):
                chunk = digests.decode_delta(peer_pb2.Delta.FromString(message.SerializeToString()))
                if message.HasField("header") or number:
                    engine.on_push_chunk(
                        MALLORY,
                        "m:1",
                        chunk,
                        self.now,
                        transfer=1,
                        number=number,
                    )
                else:
                    engine.on_push(MALLORY, "m:1", chunk.records, None, self.now)
        except ProtocolError:
            return False
        finally:
            self.pump(self.hosts[to])
        return True

    def claim(self, to: str, *origins: peer_pb2.OriginDigest, clock: int = 1, full: bool = False) -> bool:
        """Send an empty delta whose snapshot claims to cover these origins."""
        header = peer_pb2.DeltaHeader(
            base=peer_pb2.Digest(run=self.engines[to].store.run),
            snapshot=peer_pb2.Digest(origins=origins),
            clock=clock,
            full=full,
        )
        return self.push(to, peer_pb2.Delta(header=header, complete=True))

    def origin(self, name: str) -> common_pb2.Origin:
        return common_pb2.Origin(node_id=name, generation=self.engines[name].store.origin.generation)

    def works(self, among: Sequence[str] = ("n0", "n1", "n2")) -> bool:
        """Whether new writes and deletions of every node replicate, and the cluster converges."""
        for name in among:
            self.act(name, lambda engine, now, name=name: engine.writes.put(f"after/{name}", "y", now))  # type: ignore[misc]
            self.act(name, lambda engine, now: engine.writes.delete("before", now))
        return self.pass_time(
            120,
            lambda: (
                all(self.have(f"after/{name}", "y")() for name in among)
                and self.have("before", None)()
                and self.has_converged()
            ),
        )


@pytest.fixture
def cluster() -> Attacked:
    return Attacked()


def test_a_cluster_without_an_attack_works(cluster: Attacked) -> None:
    assert cluster.works()


@pytest.mark.parametrize("sequence", [1_000, 2**62, MOST])
def test_a_false_claim_to_know_all_writes_of_a_node_hides_them_only_for_a_moment(
    cluster: Attacked, sequence: int
) -> None:
    cluster.claim("n1", peer_pb2.OriginDigest(origin=cluster.origin("n0"), sequence=sequence))
    assert cluster.works()


def test_a_forged_purge_floor_deletes_nothing(cluster: Attacked) -> None:
    origin = cluster.origin("n0")
    cluster.claim("n1", peer_pb2.OriginDigest(origin=origin, sequence=MOST, floor=MOST, context=MOST))
    cluster.pass_time(60)
    assert cluster.have("before", "x")()
    assert cluster.works()


def test_a_forged_full_sync_acts_as_a_deletion_and_later_writes_survive(cluster: Attacked) -> None:
    origin = cluster.origin("n0")
    cluster.claim("n1", peer_pb2.OriginDigest(origin=origin, sequence=MOST, floor=MOST, context=MOST), full=True)
    cluster.pass_time(30)
    assert cluster.works()


def test_an_impossible_generation_is_rejected(cluster: Attacked) -> None:
    future = common_pb2.Origin(node_id="n0", generation=MOST)
    assert not cluster.claim("n1", peer_pb2.OriginDigest(origin=future, sequence=1))
    assert cluster.works()


def test_a_forged_higher_generation_takes_a_node_id_only_briefly(cluster: Attacked) -> None:
    later = common_pb2.Origin(node_id="n0", generation=cluster.engines["n0"].store.origin.generation + 2**39)
    record = peer_pb2.MemberRecord(sequence=1, clock=1, incarnation=9, peer_address="nowhere:1")
    cluster.push("n1", peer_pb2.Delta(origins=[later], members=[record]))
    assert cluster.works()


def test_a_member_refutes_a_forged_leave_record(cluster: Attacked) -> None:
    record = peer_pb2.MemberRecord(sequence=500, clock=1, incarnation=MOST, peer_address="nowhere:1", left=True)
    cluster.push("n1", peer_pb2.Delta(origins=[cluster.origin("n0")], members=[record]))
    assert cluster.works()
    cluster.pass_time(60)
    for engine in cluster.engines.values():
        assert engine.membership.status("n0") is MemberState.ALIVE


@pytest.mark.parametrize("incarnation", [None, MOST])
def test_accusations_in_the_names_of_others_are_refuted(cluster: Attacked, incarnation: int | None) -> None:
    victim = cluster.engines["n0"]
    names = ("n1", "n2", "m")
    origins = [cluster.origin("n1"), cluster.origin("n2"), common_pb2.Origin(node_id="m", generation=1)]
    accusations = [
        peer_pb2.AccusationRecord(
            origin=index,
            sequence=700,
            clock=1,
            target_node_id="n0",
            target_generation=victim.store.origin.generation,
            target_incarnation=victim.membership.next_incarnation() if incarnation is None else incarnation,
            made_at_seconds=1,
            phi=9,
        )
        for index in range(len(names))
    ]
    for name in ("n1", "n2"):
        cluster.push(name, peer_pb2.Delta(origins=origins, accusations=accusations))
    assert cluster.works()
    for engine in cluster.engines.values():
        assert engine.membership.status("n0") is MemberState.ALIVE


def register(key: str, sequence: int, clock: int, text: str = "evil") -> peer_pb2.RegisterColumns:
    return peer_pb2.RegisterColumns(origins=[0], sequences=[sequence], clocks=[clock], keys=[key], texts=[text])


@pytest.mark.parametrize(("clock", "taken"), [(2**40, True), (2**61 - 1, True), (2**62, False)])
def test_a_future_clock_wins_only_until_the_next_write(cluster: Attacked, clock: int, taken: bool) -> None:
    who = common_pb2.Origin(node_id="m", generation=1)
    assert cluster.push("n1", peer_pb2.Delta(origins=[who], columns=register("k", 1, clock))) is taken
    if taken:
        assert cluster.pass_time(60, cluster.have("k", "evil"))
        cluster.act("n2", lambda engine, now: engine.writes.put("k", "good", now))
        assert cluster.pass_time(60, cluster.have("k", "good"))
    assert cluster.works()


def test_a_node_that_joins_cannot_be_shut_out_by_a_clock_from_the_future(cluster: Attacked) -> None:
    cluster.add("n3", seeds=("n0",))
    who = common_pb2.Origin(node_id="m", generation=1)
    assert not cluster.push("n3", peer_pb2.Delta(origins=[who], columns=register("k", 1, 2**62)))
    assert cluster.push("n3", peer_pb2.Delta(origins=[who], columns=register("k", 1, 2**61)))
    assert cluster.pass_time(60, lambda: cluster.engines["n3"].ready)
    assert cluster.works(("n0", "n1", "n2", "n3"))


def test_a_write_in_the_name_of_another_node_is_a_write_like_any_other(cluster: Attacked) -> None:
    cluster.push("n1", peer_pb2.Delta(origins=[cluster.origin("n0")], columns=register("before", 900, 50)))
    assert cluster.works()


def test_a_fragmented_version_vector_blocks_no_node(cluster: Attacked) -> None:
    who = common_pb2.Origin(node_id="m", generation=1)
    for number in range(3):
        sequences = range(5_000 * number + 2, 5_000 * (number + 1), 2)
        columns = peer_pb2.RegisterColumns(
            origins=[0] * len(sequences),
            sequences=sequences,
            clocks=[1] * len(sequences),
            keys=[f"k{sequence}" for sequence in sequences],
            texts=["x"] * len(sequences),
        )
        cluster.push("n1", peer_pb2.Delta(origins=[who], columns=columns))
    assert cluster.works()


def test_an_oversized_message_is_rejected(cluster: Attacked) -> None:
    count = MAX_RECEIVED_RECORDS + 1
    columns = peer_pb2.RegisterColumns(
        origins=[0] * count,
        sequences=range(1, count + 1),
        clocks=[1] * count,
        keys=map(str, range(count)),
        texts=[""] * count,
    )
    who = common_pb2.Origin(node_id="m", generation=1)
    assert not cluster.push("n1", peer_pb2.Delta(origins=[who], columns=columns))
    assert cluster.works()


@pytest.mark.parametrize("kind", [Have, Graft, Prune])
def test_forged_announcements_cause_only_a_short_delay(
    cluster: Attacked, kind: type[Have] | type[Graft] | type[Prune]
) -> None:
    invented = [Dot(Origin(f"x{number}", 1), 1) for number in range(10_000)]
    own = [Dot(engine.store.origin, number) for engine in cluster.engines.values() for number in range(1, 100)]
    for name in cluster.engines:
        cluster.act(name, lambda engine, now: engine.on_link_up(MALLORY, "m:1", now))
        for dots in (invented, own, []):
            cluster.act(name, lambda engine, now, dots=dots: engine.on_message(MALLORY, "m:1", kind(dots), now))  # type: ignore[misc]
    assert cluster.works()


@pytest.mark.no_cover
def test_forged_members_do_not_block_replication(cluster: Attacked) -> None:
    names = [f"ghost{number}" for number in range(300)]
    members = [
        peer_pb2.MemberRecord(origin=number, sequence=1, clock=1, incarnation=1, peer_address=f"{name}:1")
        for number, name in enumerate(names)
    ]
    origins = [common_pb2.Origin(node_id=name, generation=1) for name in names]
    assert cluster.push("n1", peer_pb2.Delta(origins=origins, members=members))
    assert cluster.pass_time(10, lambda: all("ghost0" in engine.store.members() for engine in cluster.engines.values()))
    for name in cluster.engines:
        cluster.act(name, lambda engine, now, name=name: engine.writes.put(name, "y", now))  # type: ignore[misc]
    assert cluster.pass_time(10, lambda: all(cluster.have(name, "y")() for name in cluster.engines))
    assert cluster.engines["n0"].membership.directory.peers()[100:], "long before they are all found out"
    assert cluster.works()
