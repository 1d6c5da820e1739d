"""Real ledgers and a real node's allowances, in random schedules with delays, lost responses, pauses and crashes."""

import random
from collections import Counter
from types import SimpleNamespace

import pytest

from gossip_grpc.client.limiter.node import ledger as ledger_module
from gossip_grpc.client.limiter.node.ledger import Ledger
from gossip_grpc.common.rate_limit import RateLimit
from gossip_grpc.core.model.limits import Limits
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import counter_pb2 as pb
from gossip_grpc.node.server import allowances
from gossip_grpc.node.server.servicers.limiters import LimiterCalls
from tests.core.test_short_lived import start
from tests.support.planting import is_fault_found

HOUR_MS = 3_600_000


class World:
    def __init__(self, rule, **settings):
        self.rule, self.now, self.engine = rule, 0.0, start(**settings)
        self.node = LimiterCalls(
            SimpleNamespace(
                engine=self.engine,
                apply_write=lambda work, _: work(self.now),
                limits=Limits(),
                memory=SimpleNamespace(add_part=lambda *_: None),
            )
        )
        self.admitted, self.local_hits, self.exchanges = Counter(), 0, {}

    @property
    def unix(self):
        return self.engine.store.unix_milliseconds(self.now)

    def hit(self, ledger, key, amount=1):
        """Returns None if the request would have to wait."""
        decision = ledger.try_hit(key, "", self.rule, amount, self.now, self.unix)
        self.local_hits += bool(decision and decision.allowed)
        if decision is None:
            if self.node.allowances.recall_if_needed(key, self.rule, amount, self.now):
                return None
            decision, _ = self.engine.writes.limit(key, self.rule, amount, self.now)
            ledger.record_decision(key, "", self.rule, amount, decision, self.now, self.unix, is_busy=True)
        self.admitted[key, self.unix // self.rule.length] += amount * decision.allowed
        return decision.allowed

    def exchange(self, ledger, *, is_lost=False):
        """One report, which yields wherever the network takes time."""
        sent_at, request = self.now, ledger.next_request(self.now, self.unix)
        if request is not None:
            yield True
            response = self.node.handle_report(request)
            yield True
            ledger.release_allowances() if is_lost else ledger.on_response(response, sent_at)

    def advance_report(self, ledger, *, is_lost=False):
        if not next(self.exchanges.setdefault(ledger, self.exchange(ledger, is_lost=is_lost)), False):
            del self.exchanges[ledger]


def run_schedule(seed):
    rng = random.Random(seed)
    rule = RateLimit(rng.choice([5, 20, 60, 200]), rng.choice([HOUR_MS, 300]), sliding=rng.random() < 0.4)
    world, ledgers = World(rule), [Ledger("")]
    for step in range(2_000):
        world.now += 0.0004
        if rng.random() < 0.005:
            ledgers.append(Ledger(""))
        ledger, key = rng.choice(ledgers), f"key{step // (6 * rule.limit) + rng.randrange(2)}"
        if rng.random() < 0.4:
            world.advance_report(ledger, is_lost=rng.random() < 0.05)
        elif world.hit(ledger, key, rng.choice([1, 1, 1, 3])):
            number, elapsed = divmod(world.unix, rule.length)
            previous = world.admitted[key, number - 1] * (1 - elapsed / rule.length) * rule.sliding
            assert world.admitted[key, number] + previous <= rule.limit + 1e-9, "the limit is exceeded"
    for ledger in ledgers * 12:
        world.advance_report(ledger)
    for (key, number), hits in world.admitted.items():
        assert world.engine.store.windows.table(rule.length, number).totals.get(key, 0) == hits, "hits are miscounted"
    return world


@pytest.mark.long
def test_a_limit_is_never_exceeded_and_every_hit_counts_once():
    assert sum(run_schedule(seed).local_hits for seed in range(25)) > 2_000


@pytest.mark.long
def test_the_limit_holds_when_the_lists_and_reports_overflow(monkeypatch):
    monkeypatch.setattr(allowances, "MAX_RECALLED_PER_GRANT", 1)
    monkeypatch.setattr(allowances, "MAX_RECALLED_BYTES", 600)
    monkeypatch.setattr(ledger_module, "MAX_REPORTED_KEYS", 2)
    assert sum(run_schedule(seed).local_hits for seed in range(15)) > 500


@pytest.mark.parametrize("method", ["recall_if_needed", "_recall_near_limit"])
def test_a_planted_fault_is_found(method):
    patch = allowances.Allowances, method, lambda *_: False
    assert is_fault_found([patch], run_schedule, range(25), "the limit is exceeded")


def test_a_paused_limiter_delays_the_last_hits_only_for_its_lease():
    world, paused, other = World(RateLimit(20, HOUR_MS)), Ledger(""), Ledger("")
    world.hit(paused, "warm-up")
    list(world.exchange(paused))
    assert [world.hit(other, "key") for _ in range(20)][-1] is None
    world.now += allowances.LEASE_PERIOD + allowances.LEASE_GRACE
    while world.hit(other, "key"):
        pass
    assert world.hit(paused, "key") is False
    assert world.admitted["key", world.unix // HOUR_MS] == 20


def test_a_tight_limit_does_not_recall_the_allowances_of_a_wider_one():
    world, ledger = World(RateLimit(100, HOUR_MS)), Ledger("")
    world.hit(ledger, "site/ann")
    list(world.exchange(ledger))
    world.rule = RateLimit(5, HOUR_MS)
    assert [world.hit(ledger, "view/ann") for _ in range(6)] == [True] * 5 + [False]
    world.rule = RateLimit(99, HOUR_MS)
    assert world.hit(ledger, "site/bob", 98) is None, "with unreported hits, this could exceed the wider limit too"


def test_a_flood_during_an_outage_is_bounded_and_lifts_no_limit(monkeypatch):
    monkeypatch.setattr(ledger_module, "MAX_LEDGER_BYTES", 20_000)
    ledger, rule = Ledger(""), RateLimit(2, HOUR_MS)
    ledger.defer_hits("ann", "", rule, 2, 0.0, 0)
    for number in range(5_000):
        ledger.defer_hits(f"key{number}", "", rule, 1, number / 100, 0)
    assert ledger.estimate_totals("ann", "", rule, 0) == (2, 0)
    assert len(ledger.next_request(50.0, 0).reports[0].keys) < 200


def report(world, **fields):
    fields = {"limit": 100, "window_milliseconds": HOUR_MS, "window_number": world.unix // HOUR_MS} | fields
    request = pb.CounterServiceReportHitsRequest(prefix="a/", limiter_id="x", sequence=1, reports=[fields])
    return world.node.handle_report(request).allowances[0]


def test_a_full_node_discards_new_keys_and_grants_nothing():
    granted = report(World(None, limits=Limits(max_records=1)), keys=["a/1", "a/2"], hits=[3, 3], wants_allowance=True)
    assert (granted.totals, granted.hits) == ([3, -1], 0)


@pytest.mark.parametrize(
    "fields",
    [
        {"keys": ["a/1", "b/1"], "hits": [1, 1]},
        {"keys": ["a/1", "a/1"], "hits": [1, 1]},
        {"keys": ["a/" + "é" * 300, "a/" + "x" * 400], "hits": [1, 1]},
        {"keys": ["a/1"], "hits": [-1]},
        {"keys": ["a/1"]},
        {"window_milliseconds": 0},
    ],
)
def test_an_invalid_report_counts_nothing(fields):
    world = World(None)
    with pytest.raises(LocalError, match=r"reports\[0\]"):
        report(world, **fields)
    assert not world.engine.store.windows
