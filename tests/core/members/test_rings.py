"""Rings: every node computes the same order, and each ring has a different one."""

from gossip_grpc.core.members.rings import ring_key, ring_position

NAMES = [f"n{i}" for i in range(20)]


def test_each_ring_has_a_different_order() -> None:
    orders = {tuple(name for _, name in sorted(ring_key(name, ring) for name in NAMES)) for ring in range(5)}
    assert len(orders) == 5


def test_positions_are_the_same_on_every_machine() -> None:
    assert f"{ring_position('n0'):016x}" == "dedd986ed91cf0e9"
    assert f"{ring_position('n0', 3):016x}" == "194571f938ba715d"
