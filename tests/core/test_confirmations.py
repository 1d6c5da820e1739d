"""Which writes count as unconfirmed, and which member decides conditional writes."""

import pytest

from gossip_grpc.core.members.deciding import DecidingOrder
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import Kind, Lease, Member, Origin, Receipt, Record
from gossip_grpc.core.model.version_vector import MAX_RECENT_ORIGINS, Coverage
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync import confirmations
from gossip_grpc.core.sync.confirmations import Confirmations
from tests.support.samples import accusation, member, register

SHOP, TILL, OFFICE, SPARE = (Origin(name, 1) for name in ("shop", "till", "office", "spare"))
EPOCH = 1_800_000_000.0


def with_clock(record, clock):
    return Record(record.kind, record.slot, record.origin, record.sequence, clock, record.content)


class Site:
    """The node `shop`, with `till` and `spare` at its site and `office` at another."""

    def __init__(self):
        self.store = Store(SHOP)
        self.store.wall_offset = EPOCH
        self.membership = Membership(self.store, "shop:1")
        self.confirmations = Confirmations(self.store, self.membership)
        self.order = DecidingOrder(self.store, self.membership)
        self.merge(
            member(TILL, zone="branch", has_wan_profile=True), member(OFFICE, zone="office", has_wan_profile=True)
        )
        self.announce()
        self.merge(with_clock(member(SPARE, zone="branch", has_wan_profile=True), 10))

    def announce(self):
        incarnation = self.membership.next_incarnation()
        self.store.write(Kind.MEMBER, "shop", Member(incarnation, "shop:1", zone="branch", has_wan_profile=True), 0.0)
        self.membership.refresh(0.0)

    def merge(self, *records):
        self.store.merge(records, 0.0)
        self.membership.refresh(0.0)

    def put(self, key, now=0.0):
        return self.store.write(Kind.REGISTER, key, "value", now)

    def counts(self, now=0.0):
        return self.confirmations.count_only_at_node(now).writes, self.confirmations.count_only_at_site(now).writes


@pytest.fixture
def site():
    return Site()


def test_a_neighbour_confirms_for_the_node_and_only_another_site_for_the_site(site):
    site.put("a")
    site.merge(register("b", "from the till", TILL, 2), register("c", "from the office", OFFICE, 2))
    assert site.counts() == (1, 2)
    site.confirmations.record_coverage("till", site.store.coverage)
    assert site.counts() == (0, 2)
    for _ in range(2):
        site.confirmations.record_coverage("office", site.store.coverage)
        assert site.counts() == (0, 0)
    site.put("d")
    site.confirmations.record_coverage("office", site.store.coverage)
    assert site.counts() == (0, 0)


def test_a_digest_confirms_only_what_it_covers_and_an_older_one_takes_nothing_back(site):
    first, *_ = [site.put(key) for key in "abc"]
    site.confirmations.record_coverage("office", Coverage({SHOP: first.sequence}))
    site.confirmations.record_coverage("office", Coverage())
    assert site.counts() == (2, 2)


def test_neither_the_node_itself_nor_a_member_that_has_left_confirms_anything(site):
    site.put("a")
    site.merge(member(TILL, 2, incarnation=2, zone="branch", has_wan_profile=True, left=True, is_final=True))
    for name in ("shop", "till"):
        site.confirmations.record_coverage(name, site.store.coverage)
    assert site.counts() == (1, 1)


def test_writes_above_a_permanent_gap_are_confirmed_by_a_site_with_the_same_gap(site):
    site.merge(register("b", "after a lost write", TILL, 5))
    site.confirmations.record_coverage("office", Coverage({TILL: 1}))
    assert site.counts() == (0, 1)
    site.confirmations.record_coverage("office", site.store.coverage.copy())
    assert site.counts() == (0, 0)


def test_records_that_no_client_would_miss_do_not_count(site):
    write = site.store.write
    site.announce()
    write(Kind.REGISTER, "bound", Lease("value", 0, True), 0.0)
    write(Kind.REGISTER, f"{RESERVED_PREFIX}internal", "value", 0.0)
    write(Kind.COUNTER_RECEIPT, ("sales", "request", SHOP), Receipt(1, (1, 0)), 0.0)
    assert site.counts() == (0, 0)
    write(Kind.REGISTER, "expiring", Lease("value", int(1000 * EPOCH) + 9000, False, 9000), 0.0)
    write(Kind.COUNTER_SHARE, ("sales", SHOP), (1, 0), 0.0)
    write(Kind.REGISTER, "deleted", None, 0.0)
    assert site.counts() == (3, 3)


def test_a_large_backlog_is_counted_whole(site, monkeypatch):
    monkeypatch.setattr(confirmations, "MAX_EXAMINED_RECORDS", 2)
    for key in "abcde":
        site.put(key)
    assert site.counts() == (5, 5)


@pytest.mark.parametrize("uses_wall_time", [True, False])
def test_the_age_is_that_of_the_oldest_write_even_if_it_was_overwritten(site, uses_wall_time):
    site.store.clock.uses_wall_time = uses_wall_time
    site.put("busy", now=10.0)
    assert site.confirmations.count_only_at_node(12.0) == (1, pytest.approx(2.0 if uses_wall_time else 0.0))
    last = site.put("busy", now=50.0)
    assert site.confirmations.count_only_at_node(60.0) == (1, pytest.approx(50.0 if uses_wall_time else 48.0))
    site.confirmations.record_coverage("till", Coverage({SHOP: last.sequence}))
    assert site.confirmations.count_only_at_node(70.0) == (0, 0.0)


def test_the_confirmed_origins_are_bounded(site):
    confirmed = site.confirmations.by_other_site
    confirmed.confirm((Origin("pod", number), 1) for number in range(MAX_RECENT_ORIGINS + 5))
    assert list(confirmed.sequences) == [Origin("pod", number) for number in range(5, MAX_RECENT_ORIGINS + 5)]


def test_the_member_with_the_oldest_record_decides_until_it_writes_a_new_one(site):
    assert site.order.select_member() == "till"  # although the record of the office is as old, and sorts first
    site.merge(with_clock(member(TILL, 2, incarnation=2, zone="branch", has_wan_profile=True), 20))
    assert site.order.select_member() == "shop"
    site.announce()
    assert site.order.select_member() == "spare"


def test_a_member_that_is_dead_or_has_left_does_not_decide_but_a_suspect_does(site):
    site.merge(accusation(TILL, SPARE))
    assert site.order.select_member() == "till"
    site.merge(accusation(TILL, OFFICE))
    assert site.order.select_member() == "shop"
    site.store.write(
        Kind.MEMBER, "shop", Member(5, "shop:1", zone="branch", has_wan_profile=True, left=True), 0.0, clock=3
    )
    site.membership.refresh(0.0)
    assert site.order.select_member() == "spare"


def test_a_departure_orphans_the_writes_until_a_remaining_member_has_them(site):
    site.merge(register("theirs", "1", TILL, 2))
    site.confirmations.record_departure(TILL)
    site.confirmations.record_coverage("spare", Coverage({TILL: 1, SHOP: 1}))
    assert site.confirmations.orphaned == {TILL: 2, SHOP: 1}
    site.confirmations.record_coverage("spare", site.store.coverage)
    assert not site.confirmations.orphaned
    for number in range(MAX_RECENT_ORIGINS + 5):
        site.confirmations.record_departure(Origin("pod", number))
    assert len(site.confirmations.orphaned) == MAX_RECENT_ORIGINS


def test_all_live_client_writes_are_counted(site, monkeypatch):
    site.merge(register("theirs", "1", TILL, 2), register("deleted", None, TILL, 3))
    site.put("ours")
    assert site.confirmations.count_all_writes() == 2
    monkeypatch.setattr(confirmations, "MAX_QUICKLY_EXAMINED_RECORDS", 0)
    monkeypatch.delattr(Store, "records")
    assert site.confirmations.count_all_writes() == 2


def test_a_quick_count_examines_only_the_writes_since_the_last_thorough_one(site, monkeypatch):
    for number in range(500):
        site.store.write(Kind.COUNTER_RECEIPT, ("sales", f"request {number}", SHOP), Receipt(1, (1, 0)), 0.0)
        last = site.put(f"old/{number}")
    assert site.confirmations.count_only_at_node(1.0).writes == 500
    site.put("new")
    examined, is_client_write = [], confirmations._is_client_write  # noqa: SLF001  the work is not visible otherwise
    monkeypatch.setattr(
        confirmations, "_is_client_write", lambda one: examined.append(one.slot) or is_client_write(one)
    )
    assert site.confirmations.count_only_at_node(2.0, is_quick=True).writes == 501
    site.confirmations.record_coverage("till", Coverage({SHOP: last.sequence - 1}))
    assert site.confirmations.count_only_at_node(3.0, is_quick=True).writes == 2
    assert examined == ["new", "new"]
