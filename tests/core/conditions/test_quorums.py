"""Any two quorums of up to five voters overlap."""

from itertools import combinations, product

import pytest

from gossip_grpc.core.conditions.site_voters import is_quorum
from gossip_grpc.core.model.promise import SiteVoters
from gossip_grpc.core.model.records import Origin

NAMES = "abcde"
NOBODY = frozenset()


def list_subsets(items):
    return [frozenset(subset) for size in range(len(items) + 1) for subset in combinations(items, size)]


def name_voters(names, generation=1):
    return tuple(Origin(name, generation) for name in sorted(names))


def list_quorums(voters, members, listed=NOBODY):
    return [votes for votes in list_subsets(members) if is_quorum(voters, votes, listed)]


@pytest.mark.parametrize("size", range(1, 6))
def test_a_quorum_is_more_than_half_of_the_voters_whoever_else_votes(size):
    voters = name_voters(NAMES[:size])
    members = [*voters, *name_voters("xy")]
    quorums = list_quorums(SiteVoters(1, voters), members, listed={"x"})
    assert quorums == [votes for votes in list_subsets(members) if len(votes.intersection(voters)) > size / 2]
    assert all(one & other & set(voters) for one, other in product(quorums, quorums))


def test_a_quorum_during_a_change_overlaps_those_before_and_after_it():
    members = name_voters(NAMES)
    sets = [name_voters(names) for names in list_subsets(NAMES)[1:]]
    stable = {voters: list_quorums(SiteVoters(1, voters), members) for voters in sets}
    for former, current in product(sets, sets):
        joint = list_quorums(SiteVoters(2, current, former), members)
        assert joint
        assert all(one & other for one, other in product(joint, stable[former] + stable[current]))


@pytest.mark.parametrize("size", range(1, 6))
def test_no_loss_of_disks_lets_a_quorum_miss_an_earlier_one(size):
    voters = SiteVoters(1, name_voters(NAMES[:size]))
    earlier = list_quorums(voters, voters.current)
    for lost in list_subsets(NAMES[:size]):
        later = list_quorums(voters, [*name_voters(set(NAMES[:size]) - lost), *name_voters(lost, 2)])
        assert bool(later) == (2 * len(lost) < size)
        assert all(one & other for one, other in product(earlier, later))


def test_a_site_begins_only_with_all_listed_nodes():
    assert list_quorums(SiteVoters(), name_voters("abc"), set("abc")) == [set(name_voters("abc"))]
