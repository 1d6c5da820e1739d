"""Locks: conditional writes of reserved keys, whose TTL only the store's monotonic timers measure.

A lock's record is its present *hold*. The record's timer starts when the record arrives, which is after the holder has
sent its request. So a hold ends at every node later than by the holder's own clock, whatever the wall clocks say.

1. A lock is granted only while it is free, or again to the holder that has it.
2. A renewal, a release and a condition name the token or the holder, so none of them can affect a later hold.
3. The TTL is fixed for a hold, because a shorter renewal would end the hold before the holder's deadline.
4. The token is the Lamport clock of the grant, so it grows from hold to hold.
5. A holder that has released a lock is not granted it again, because its release may overtake its request.
"""

from __future__ import annotations

from collections import OrderedDict
from enum import Enum, auto
from typing import NamedTuple

from gossip_grpc.core.model.limits import LOCK_PREFIX
from gossip_grpc.core.model.records import Kind, Record, value_of
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import LocalError

MIN_LOCK_TTL, DEFAULT_LOCK_TTL, MAX_LOCK_TTL = 1_000, 15_000, 60_000
"""Milliseconds. A site that has lost most disks waits for the longest TTL (lost_voters.py)."""

MAX_PAST_HOLDERS = 4_096


class Hold(NamedTuple):
    """One period in which a lock has the same holder. Only `value` may have a newline.

    Attributes:
        token: the fencing token.
        ttl: in milliseconds.
        holder: a random ID that the client has chosen for this hold, so that it can repeat its request.
        client: describes that client to an operator.
    """

    token: int
    ttl: int = 0
    holder: str = ""
    client: str = ""
    value: str = ""


class LockAction(Enum):
    """What a change does with a lock."""

    ACQUIRE = auto()
    RENEW = auto()
    RELEASE = auto()
    CHECK = auto()


class LockRequest(NamedTuple):
    """A change's use of one lock. To acquire it, `hold` has all but the token; otherwise it only identifies a hold."""

    name: str
    action: LockAction
    hold: Hold

    @property
    def key(self) -> str:
        """The reserved key of the lock."""
        return LOCK_PREFIX + self.name


class PastHolders:
    """The holders whose releases this node has decided last. Forgetting one can only cost the TTL of an unused hold."""

    def __init__(self) -> None:
        self._holders: OrderedDict[tuple[str, str], None] = OrderedDict()

    def admit_request(self, request: LockRequest) -> None:
        """Remember a release, and raise `LocalError` for an acquisition that comes after it."""
        key = request.name, request.hold.holder
        if request.action is LockAction.ACQUIRE and key in self._holders:
            raise LocalError("holder has released this lock; give a new random ID for each hold", field="holder")
        if request.action is LockAction.RELEASE and request.hold.holder:
            self._holders[key] = None
            if len(self._holders) > MAX_PAST_HOLDERS:
                self._holders.popitem(last=False)


def decode_hold(record: Record) -> Hold:
    """Return the hold in a lock's record, whose timer must be running."""
    token, ttl, holder, client, value = str(value_of(record)).split("\n", 4)
    return Hold(int(token), int(ttl), holder, client, value)


def find_hold_end(store: Store, name: str, now: float) -> tuple[Record, float] | None:
    """Return a held lock's record, and the time at which it ends without a renewal."""
    record = store.get(Kind.REGISTER, LOCK_PREFIX + name)
    end = None if record is None else store.timer_end(record)
    return None if record is None or end is None or end <= now else (record, end)


def find_hold(store: Store, name: str, now: float) -> Hold | None:
    """Return a lock's hold; None if the lock is free."""
    found = find_hold_end(store, name, now)
    return None if found is None else decode_hold(found[0])


def is_granted(request: LockRequest, held: Hold | None) -> bool:
    """Whether a request may proceed, given the lock's hold."""
    if request.action is LockAction.ACQUIRE:
        return held is None or held.holder == request.hold.holder
    if request.hold.token:  # a holder whose hold has expired can have a later one
        return held is not None and held.token == request.hold.token
    return held is not None and held.holder == request.hold.holder


def draft_hold(store: Store, request: LockRequest, now: float) -> PutEntry:
    """Return the write that begins or renews a hold which `is_granted`."""
    hold = find_hold(store, request.name, now) or request.hold._replace(token=store.clock.tick())
    return PutEntry(request.key, "\n".join(map(str, hold)), hold.ttl)
