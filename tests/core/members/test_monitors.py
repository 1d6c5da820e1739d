"""Monitor rings: every node derives the same monitors from the same members."""

from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.core.members.rings import FIRST_MONITOR_RING, RING_COUNT, MonitorRings, ring_position

names = st.integers(0, 40).map("n{}".format)
groups = st.sets(names, max_size=20)
some = st.sets(names, min_size=1, max_size=20)


def of(members: set[str] | list[str]) -> MonitorRings:
    monitors = MonitorRings()
    for member in members:
        monitors.add(member)
    return monitors


@given(some)
def test_every_node_computes_the_same_monitors_in_whatever_order_it_learned_of_them(members: set[str]) -> None:
    here, there = of(sorted(members)), of(sorted(members, reverse=True))
    for member in members:
        assert here.monitors_of(member) == there.monitors_of(member)
        assert here.monitored_by(member) == there.monitored_by(member)


@given(some)
def test_a_node_monitors_exactly_the_members_that_have_it_as_monitor(members: set[str]) -> None:
    monitors = of(members)
    for member in members:
        assert set(monitors.monitored_by(member)) == {
            other for other in members if member in monitors.monitors_of(other)
        }


@given(some)
def test_a_member_has_three_monitors_if_the_cluster_is_large_enough(members: set[str]) -> None:
    monitors = of(members)
    for member in members:
        found = monitors.monitors_of(member)
        assert len(found) == len(set(found) - {member}) == min(RING_COUNT, len(members) - 1)


@given(groups, names)
def test_a_member_off_the_rings_is_monitored_by_its_would_be_successors(members: set[str], other: str) -> None:
    assert of(members - {other}).monitors_of(other) == of(members | {other}).monitors_of(other)


@given(st.lists(st.tuples(st.booleans(), names), max_size=60))
def test_incremental_updates_equal_a_rebuild(history: list[tuple[bool, str]]) -> None:
    monitors, members = MonitorRings(), set[str]()
    for comes, name in history:
        if comes:
            monitors.add(name)
            members.add(name)
        else:
            monitors.remove(name)
            members.discard(name)
    rebuilt = of(members)
    for name in map("n{}".format, range(41)):
        assert (name in monitors) == (name in members)
        assert monitors.monitors_of(name) == rebuilt.monitors_of(name)
    assert all(monitors.monitored_by(name) == rebuilt.monitored_by(name) for name in members)


def test_the_monitors_are_the_successors_on_rings_that_each_have_their_own_order() -> None:
    members = [f"n{number}" for number in range(30)]
    monitors = of(members)

    def successors(number: int) -> dict[str, str]:
        ring = sorted(members, key=lambda name: (ring_position(name, number), name))
        return dict(zip(ring, [*ring[1:], ring[0]], strict=True))

    rings = [successors(FIRST_MONITOR_RING + number) for number in range(RING_COUNT)]
    assert len({tuple(ring) for ring in rings}) == RING_COUNT
    for name in members:
        assert monitors.monitors_of(name)[0] == rings[0][name]
        assert {ring[name] for ring in rings} <= set(monitors.monitors_of(name))


def test_empty_rings_have_no_monitors() -> None:
    assert MonitorRings().monitors_of("a") == []
    assert MonitorRings().monitored_by("a") == []
