"""One scripted sequence of takeovers for each rule of proposer.py. Without gossip, nothing else can repair a loss."""

import pytest

from gossip_grpc.core.conditions.changes import Outcome
from gossip_grpc.core.messages import PushRequest
from gossip_grpc.core.model.promise import Group, SiteVoters, VoteRequest
from tests.core.conditions.scenarios import act, creation, decide
from tests.core.conditions.test_duels import Duel


class Script(Duel):
    """The voters are n1, n2 and n3. Only the calls that a test allows arrive."""

    def __init__(self, patch):
        super().__init__(patch, voters=3)
        self.is_lost = lambda _name, _request: False
        self._start_call = self.world.exchanges.start_call
        patch.setattr(type(self.world.exchanges), "start_call", self._filter_call)
        self.lead("n1", "n2 n3")

    def _filter_call(self, host, engine, exchange, asked=None):
        target, request = exchange.call.peer.node_id, exchange.call.request
        is_allowed = {host.name, target} <= self.reached and not self.believers.isdisjoint([host.name, target])
        if isinstance(request, PushRequest):
            vote = request.vote
            is_allowed &= (
                bool(vote) and (not vote.group.position or target in self.holders) and not self.is_lost(target, vote)
            )
        if is_allowed:
            self._start_call(host, engine, exchange, asked)
        else:
            process = self.world.conditions.find_process(host.name)
            process.run_after(0.01, lambda: engine.on_failure(exchange.call, "lost", process.now, answered=True))

    def lead(self, name, reached, holders=None, wanted=""):
        """Let a member decide that reaches only these nodes, and whose proposals reach only the holders."""
        self.believers, self.reached = {name}, {name, *reached.split()}
        self.holders = self.reached if holders is None else holders.split()
        if wanted:
            self.declare_voters(wanted.split())
        for host in self.world.live_hosts():
            host.engine.quorum.revision += 1
            host.engine.tick(self.world.now)
            self.world.pump(host)
        self.world.run_until(self.world.now + 0.5)

    def create(self, key):
        (name,) = self.believers
        decision = decide(self.world, name, creation(key))
        self.world.run_until(self.world.now + 0.5)
        self.world.hosts[name].engine.conditions.groups.remove_call(decision)
        return "none" if decision.outcome is not Outcome.CONFIRMED else "taken" if decision.conflict else "created"

    def promise_of(self, name):
        return self.world.hosts[name].store.promise


@pytest.fixture
def site(monkeypatch):
    return Script(monkeypatch)


@pytest.mark.parametrize(("first", "second"), [("n1", "n3"), ("n3", "n1")], ids=["new grant", "interrupted grant"])
def test_a_successor_fetches_the_stored_groups_and_completes_the_held_one(site, first, second):
    site.lead(first, "n2")
    assert [site.create("stored"), site.create("held")] == ["created"] * 2
    site.lead(first, "")
    site.world.run_until(site.world.now + 4)  # the range ends, so that n2 has no reason to refuse
    site.lead(second, "n2")
    assert [site.create("stored"), site.create("held")] == ["taken"] * 2


def test_a_voter_holds_a_barrier_only_once_it_has_the_groups_that_the_barrier_supersedes(site):
    site.lead("n1", "n2")
    assert site.create("name") == "created"
    site.world.run_until(site.world.now + 2)
    act(site.world, "crash n1 disk; restart n1")
    site.lead("n1", "n3")
    assert site.create("other") == "created"
    site.lead("n2", "n3")
    assert site.create("name") == "taken"


def test_the_newest_group_needs_a_new_vote_and_then_outranks_a_group_that_was_decided_later(site):
    assert site.create("list") == "taken"  # so that the voters hold an empty group
    site.lead("n1", "n3", holders="")
    assert site.create("name") == "none"
    site.lead("n2", "n3", holders="")
    assert site.promise_of("n2").held.position > site.promise_of("n1").held.position
    site.lead("n1", "n3", holders="")
    assert site.world.hosts["n1"].store.registers.get("name") is None
    site.lead("n1", "n3")
    assert site.world.hosts["n1"].store.registers.get("name")
    assert site.promise_of("n3").held.records
    site.lead("n2", "n3")
    assert site.create("name") == "taken"


def test_new_voters_choose_nothing_without_the_former_ones(site):
    site.lead("n1", "n3 n4 n5", holders="n4 n5", wanted="n1 n4 n5")
    assert site.create("name") == "none"


def test_a_change_of_an_earlier_range_is_written_again_so_that_no_rival_change_can_replace_it(site):
    site.lead("n1", "n3 n4", holders="", wanted="n1 n3 n4")
    site.lead("n2", "n3 n5", holders="", wanted="n2 n3 n5")
    site.is_lost = lambda name, request: name == "n3" and not request.voters.former
    site.lead("n1", "n3 n4", wanted="n1 n3 n4")
    assert site.create("name") == "created"
    site.is_lost = lambda _name, _request: False
    site.lead("n2", "n3", wanted="n2 n3 n5")
    assert site.create("name") == "none"


def test_votes_do_not_count_for_voters_that_were_learned_after_the_proposal(site):
    site.lead("n1", "n2", holders="")
    assert site.create("name") == "none"
    host, position = site.world.hosts["n1"], site.promise_of("n1").held.position
    host.engine.conditions.offer_voters("n2", SiteVoters(position + 1, (host.store.origin,)))
    host.engine.tick(site.world.now)
    assert host.store.registers.get("name") is None


def test_a_member_proposes_only_within_the_range_on_its_own_disk_and_above_it_after_a_restart(site):
    assert site.create("first") == "created"
    ceiling = site.promise_of("n1").ceiling
    act(site.world, "crash n1 disk; restart n1")
    site.lead("n1", "n2 n3")
    assert site.promise_of("n2").held.position > ceiling
    site.world.run_until(site.world.now + 3)
    act(site.world, "disk n1 5s")
    assert site.create("second") == "none"


def test_a_voter_holds_neither_a_late_group_nor_one_outside_of_its_promise(site):
    hosts, before = site.world.hosts, site.promise_of("n2")
    for sender, position in (("n1", before.held.position - 1), ("n3", before.held.position + 1)):
        request = VoteRequest(position, position, before.voters, Group(position))
        hosts["n2"].engine.conditions.vote(hosts[sender].store.origin, request, site.world.now)
        assert site.promise_of("n2") == before
