"""Which writes the absent members have received, by a node that has no wall time."""

from types import SimpleNamespace

from gossip_grpc.core.cleanup.absences import Absences
from gossip_grpc.core.replica.store import Store
from tests.lab.test_steady_use import measure_objects
from tests.support.samples import A


def test_a_month_of_clock_readings_takes_little_memory_and_still_dates_a_new_absence():
    store, unreached, minutes = Store(A), [], 30 * 24 * 60
    store.members = lambda: unreached
    membership = SimpleNamespace(away_members=lambda: unreached, member_info=lambda _: None, accusations=lambda _: {})
    absences = Absences(store, membership, period=60.0, reap_after=35 * 86_400.0)
    for minute in range(1, minutes + 1):
        store.clock.witness(minute)
        absences.update(60.0 * minute)
    unreached.append("b")
    absences.update(60.0 * minutes)
    assert absences.horizon(60.0 * minutes) == minutes - 1
    assert measure_objects([absences], [store, membership]) < 10_000
