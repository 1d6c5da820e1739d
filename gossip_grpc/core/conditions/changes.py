"""Checks the conditions of a change against the local store, and writes it. decider.py says when that is allowed."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.model.limits import MAX_TTL
from gossip_grpc.core.model.records import Dot, Kind, Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.writing.writes import PutEntry, Writes
from gossip_grpc.errors import LocalError


class Change(NamedTuple):
    """A validated conditional write.

    Attributes:
        conditions: each key with the ID of the write that it must have, or with None if it must be absent.
        keeps_expiry: the keys of the puts that keep the key's expiry time.
        expiry_times: the keys of the puts that expire at a given time, each with its Unix milliseconds.
    """

    conditions: list[tuple[str, Dot | None]]
    puts: list[PutEntry]
    deletes: list[str]
    keeps_expiry: frozenset[str] = frozenset()
    expiry_times: tuple[tuple[str, int], ...] = ()

    @property
    def read_keys(self) -> list[str]:
        """The keys whose current values the outcome depends on."""
        return [*(key for key, _ in self.conditions), *sorted(self.keeps_expiry)]


class Conflict(NamedTuple):
    """A condition that has failed.

    Attributes:
        entry: the key's value; None if it has none.
        last_writes: the key's record, if it has one, which may be a tombstone.
    """

    key: str
    entry: Record | None
    last_writes: list[Record]


def find_last_writes(store: Store, keys: Iterable[str]) -> list[Record]:
    """Return the records of the keys that have one, including tombstones."""
    return [record for key in keys if (record := store.get(Kind.REGISTER, key)) is not None]


def find_conflict(store: Store, change: Change, now: float) -> Conflict | None:
    """Return the first condition that does not hold."""
    for key, expected in change.conditions:
        record = store.registers.read(key, now)
        if (None if record is None else record.dot) != expected:
            return Conflict(key, record, find_last_writes(store, [key]))
    return None


def find_hidden_key(store: Store, change: Change, now: float) -> str | None:
    """Return a key that the change reads, and that has expired only according to the wall clock (crdt/leases.py)."""
    for record in find_last_writes(store, change.read_keys):
        if (store.timer_end(record) or now) > now and store.leases.has_expired(record, now):
            return str(record.slot)
    return None


def write_change(store: Store, writes: Writes, change: Change, now: float) -> list[Record]:
    """Write the puts and deletes as one batch, whose records have one clock.

    Raises:
        LocalError: the write is rejected, and nothing was changed.
    """
    puts = [_keep_expiry(store, put, now) if put.key in change.keeps_expiry else put for put in change.puts]
    ttls = {key: max(at - store.unix_milliseconds(now), 1) for key, at in change.expiry_times}
    puts = [put._replace(ttl=min(ttls[put.key], MAX_TTL)) if put.key in ttls else put for put in puts]
    return writes.apply_batch(puts, change.deletes, now)


def _keep_expiry(store: Store, put: PutEntry, now: float) -> PutEntry:
    record = store.registers.read(put.key, now)
    if record is None or not record.is_lease:
        return put
    if (lease := lease_of(record)).node_bound:
        raise LocalError(f"{put.key!r} is node-bound, so only a put at its node can change it", field="puts")
    return put._replace(ttl=max(lease.expires_at - store.unix_milliseconds(now), 1))
