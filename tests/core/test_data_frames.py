"""A stream of data from a neighbour is merged without deriving the node's state again for each frame."""

from gossip_grpc.core.handlers.links import CONTACT_RESOLUTION
from gossip_grpc.core.messages import Records
from gossip_grpc.core.model.records import Record
from tests.core.test_engine import grown
from tests.support.samples import A, B, member, register

MOMENT = 1e-6


class Receiver:
    """A node of a converged pair, whose neighbour has just sent a record."""

    def __init__(self, *, is_behind: bool = False) -> None:
        cluster = grown(2)
        cluster.pass_time(5.0)
        neighbour, self.engine = cluster.engines.values()
        self._sender = neighbour.store.origin, neighbour.membership.directory.own_address
        self.start = cluster.now + CONTACT_RESOLUTION
        for _ in range(5 * is_behind):
            self.engine.record_loop_lag(1.0, self.start)
        self.engine.tick(self.start)
        self.receive(register("first", "v", A, 1), 0.0)

    def receive(self, record: Record, after: float) -> None:
        self.engine.on_message(*self._sender, Records([record]), self.start + after)


def test_data_is_merged_at_once_and_counts_as_a_sign_of_life_ten_times_a_second() -> None:
    node = Receiver()
    node.receive(register("second", "v", A, 2), MOMENT)
    assert node.engine.store.coverage.sequence(A) == 2
    assert node.engine.sync.last_contact == node.start
    node.receive(register("third", "v", A, 3), CONTACT_RESOLUTION)
    assert node.engine.sync.last_contact == node.start + CONTACT_RESOLUTION


def test_a_member_record_between_data_takes_effect_at_once() -> None:
    node = Receiver()
    node.receive(member(B), MOMENT)
    assert node.engine.membership.member_info(B.node_id) is not None


def test_each_frame_is_a_sign_of_life_while_the_node_is_behind() -> None:
    node = Receiver(is_behind=True)
    node.receive(register("second", "v", A, 2), MOMENT)
    assert node.engine.sync.last_contact == node.start + MOMENT
