"""The peer list: incremental updates keep it sorted, and keep the zone's ring closed."""

from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.core.members.peer_list import PeerList

NAMES = [f"n{i}" for i in range(20)]


def next_in_zone(own: str, zone: list[str]) -> str | None:
    peers = PeerList(own, "here", ())
    peers.update_peer("far", "far:1", is_same_zone=False)
    for name in zone:
        if name != own:
            peers.update_peer(name, f"{name}:1", is_same_zone=True)
    return peers.next_in_zone()


def walk_ring(zone: list[str]) -> list[str]:
    """Follow the successors once around the zone, from n0."""
    visited = ["n0"]
    for _ in zone:
        visited.append(str(next_in_zone(visited[-1], zone)))
    return visited[1:]


@given(st.permutations(NAMES))
def test_the_successors_form_one_ring_whatever_the_order_of_joins(zone: list[str]) -> None:
    visited = walk_ring(zone)
    assert sorted(visited) == sorted(NAMES)
    assert visited == walk_ring(NAMES)


def test_removing_a_node_keeps_the_order_of_the_others() -> None:
    assert walk_ring([name for name in NAMES if name != "n7"]) == [name for name in walk_ring(NAMES) if name != "n7"]


def test_a_node_that_is_alone_in_its_zone_has_no_successor() -> None:
    assert next_in_zone("n0", []) is None


@given(st.lists(st.tuples(st.sampled_from("bcde"), st.sampled_from([None, "x:1", "seed:1"]))))
def test_the_list_reflects_the_last_update_of_each_peer(updates: list[tuple[str, str | None]]) -> None:
    peers = PeerList("a", "", ["seed:1"])
    latest: dict[str, str | None] = {}
    for name, address in updates:
        peers.update_peer(name, address, is_same_zone=True)
        latest[name] = address
        expected = tuple(sorted(name for name, address in latest.items() if address))
        assert peers.all_peers() == expected
        assert peers.reachable_peers({"c"}) == tuple(name for name in expected if name != "c")
        assert peers.seed_peers == {name: address for name, address in latest.items() if address == "seed:1"}
        assert peers.next_in_zone() is None
