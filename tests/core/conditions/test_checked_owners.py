"""A node ends the owners whose checks fail, through random faults of that node and of the deciding member."""

import random

import pytest

from gossip_grpc.core.conditions.changes import Change, Decision
from gossip_grpc.core.conditions.checked_owners import CheckedOwners
from gossip_grpc.core.conditions.locks import Hold, LockAction, LockRequest, decode_hold, iter_hold_records
from gossip_grpc.core.conditions.owners import OWNER, Terms, decode_terms, encode_terms
from gossip_grpc.core.model.limits import LOCK_PREFIX, MAX_TTL
from gossip_grpc.lab.sim.conditions.calls import Request, SimulatedCall
from tests.core.conditions.scenarios import SITE, act, play

FAULTS = {
    "crash n3 disk": "restart n3",
    "crash n1 disk": "restart n1",
    "cut n3 | n1 n2": "heal",
    "disk n3 failing": "disk n3 2ms",
}


class Agent:
    """The node n3. Each owner has the name of its check."""

    def __init__(self, world):
        self.world, self.failing, self.created, self.engine = world, set(), set(), None

    def call(self, action, name, on_success):
        hold = Hold(0, MAX_TTL, OWNER, value=encode_terms(Terms("n3", ends_with_node=True, checks=(name,))))
        find, request = (
            self.world.conditions.find_process,
            Request(Change([], [], [], locks=(LockRequest(name, action, hold),))),
        )
        call = SimulatedCall(process := find("n3"), request, 5.0, find)
        process.run_after(0.0, call.serve_client, lambda outcome: isinstance(outcome, Exception) or on_success(outcome))

    def create(self, name):
        self.owners.add(name, (name,))
        self.call(LockAction.ACQUIRE, name, lambda outcome: isinstance(outcome, Decision) and self.created.add(name))

    def list_stored(self, node):
        records = iter_hold_records(self.world.hosts[node].store, self.world.now)
        return {one.slot.removeprefix(LOCK_PREFIX): decode_terms(decode_hold(one).value).checks for one in records}

    def run_second(self):
        if (engine := self.world.hosts["n3"].engine) is not self.engine:
            self.engine, self.owners = engine, CheckedOwners(self.failing.__contains__)
        if engine is not None:
            if round(self.world.now) % 10 == 0:
                self.owners.replace_stored(self.list_stored("n3"))
            for name in sorted(self.owners.failed):
                self.call(
                    LockAction.RELEASE, name, lambda _, name=name, owners=self.owners: owners.failed.discard(name)
                )
        self.world.run_until(self.world.now + 1)


@pytest.mark.parametrize("seed", range(8))
def test_exactly_the_owners_of_failed_checks_end(seed):
    rng, (fault, repair) = random.Random(seed), list(FAULTS.items())[seed % len(FAULTS)]
    agent = Agent(world := play(f"{SITE}; at 0s update n1 list", 1.0))
    begin, failed = rng.randint(3, 8), set()
    for second in range(45):
        agent.run_second()
        if second in (begin, begin + 7):
            act(world, fault if second == begin else repair)
        if second < 20 and world.hosts["n3"].engine is agent.engine is not None:
            agent.create(f"check{second}")
            if rng.random() < 0.5:
                agent.failing.add(name := f"check{rng.randint(0, second)}")
                agent.owners.review_checks()
                failed.add(name)
                if "crash n3" not in fault:  # a failure that has ended does not outlast a restart
                    agent.failing.discard(name)
    remaining = set(agent.list_stored("n2"))
    assert (remaining & failed, agent.created - failed - remaining) == (set(), set())
    assert agent.created & failed
    assert remaining


def test_an_owner_is_forgotten_once_the_store_has_lacked_it_twice():
    owners = CheckedOwners(lambda _: False)
    owners.add("session", ("disk",))
    emptiness = []
    for _ in range(2):
        owners.replace_stored({})
        emptiness.append(owners.is_empty)
    assert emptiness == [False, True]


def test_a_missed_failure_ends_only_the_owners_of_an_earlier_run():
    owners = CheckedOwners(lambda _: False)
    owners.add("younger", ("disk",))
    owners.replace_stored({"older": ("web", "disk"), "younger": ("disk",), "other": ("web",)}, {"disk"})
    assert owners.failed == {"older"}
