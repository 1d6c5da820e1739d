"""What only one node keeps goes to its disk with its other changes."""

from gossip_grpc.core.replica.store import Store
from tests.support.samples import A


def test_each_change_of_a_row_goes_to_the_disk_once():
    store = Store(A)
    store.save_local_row("early", b"1")
    store.track_disk_changes()
    assert store.take_changes().local_rows == {"early": b"1"}
    store.save_local_row("early", b"1")
    assert store.take_changes() is None
    store.save_local_row("early", None)
    store.save_local_row("late", b"2")
    assert (store.take_changes().local_rows, store.local_rows) == ({"early": None, "late": b"2"}, {"late": b"2"})
