"""The conditional writes that a deciding member has only in memory, until its disk or its successor has them.

A peer normally gets a write only after its commit. If the disk fails first, a successor would decide without the write,
which then arrives after the repair, and takes effect only for the keys that have not changed since. So the member
pushes such writes to its successor, and passes the role on once that push is acknowledged.
"""

from __future__ import annotations

from collections.abc import Callable

from gossip_grpc.core.members.deciding import DecidingOrder
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.messages import Call, Outbox, PushRequest
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.replica.store import Store


class UnsavedWrites:
    """The latest such write of each key. The backlog of the storage bounds their size.

    Attributes:
        has_saved: see `Engine.set_disk_check`.
    """

    def __init__(self, store: Store, membership: Membership, order: DecidingOrder, outbox: Outbox) -> None:
        self.has_saved: Callable[[Record], bool] = lambda _: True
        self._store = store
        self._membership = membership
        self._order = order
        self._outbox = outbox
        self._records: dict[str, Record] = {}  # oldest first
        self._push: Call | None = None
        self._pushed: list[Record] = []

    def add_records(self, records: list[Record]) -> None:
        """Remember a write that is not committed yet."""
        for record in records:
            self._records.pop(record.slot, None)
            self._records[record.slot] = record
        self._drop_saved()

    def _drop_saved(self) -> None:
        while (oldest := next(iter(self._records.values()), None)) is not None:
            if oldest.origin == self._store.origin and not self.has_saved(oldest):
                return
            del self._records[oldest.slot]

    def hand_over(self) -> bool:
        """Push the writes to the next member in line. Returns whether no push is left to wait for."""
        self._drop_saved()
        if self._records and self._push is None and (successors := self._order.list_successors()):
            peer = self._membership.directory.peer(min(successors, key=DecidingOrder.rank).slot)
            self._pushed = list(self._records.values())
            self._push = Call(peer, PushRequest(self._pushed, is_urgent=True))
            self._outbox.add(self._push)
        return self._push is None

    def on_push_result(self, call: object, *, is_acknowledged: bool) -> None:
        """Handle the end of any push."""
        if call is self._push:
            delivered = {record.dot for record in self._pushed if is_acknowledged}
            self._records = {slot: record for slot, record in self._records.items() if record.dot not in delivered}
            self._push, self._pushed = None, []
