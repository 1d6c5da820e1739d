"""Compaction of a counter: moves the shares of past members into the local node's share, at an operator's request.

It deletes those shares and adds their value in one step, so it needs no new kind of record. It is never automatic,
because no node can rule out what would make it inexact:

- A concurrent reset or delete cancels the old shares, but has not seen the moved value.
- A later version of a moved share counts in full if it arrives after the delete was purged (counter/deletion.py).

Two nodes that moved the same share would count it twice, so only the oldest member of a healthy cluster compacts.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.crdt.records import Kind, Record, actors_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError

MAX_COMPACTED_SHARES = 200
"""Shares that one step moves, so that its records normally travel in one message."""


def compact_counter(engine: Engine, key: str, now: float) -> list[Record]:
    """Move one batch of shares. Returns a delete for each of them, after the local share if it has changed.

    Raises:
        LocalError: this node must not compact now.
    """
    engine.writes.check_writable()
    _check_exclusive(engine)
    found = list(islice(_find_past_shares(engine.store, key), MAX_COMPACTED_SHARES))
    return engine.writes.move_shares(key, [share for share, _ in found], sum(value for _, value in found), now)


def _check_exclusive(engine: Engine) -> None:
    members = {name: record for name, record in engine.store.members().items() if not member_of(record).left}
    absent = [name for name in members if engine.membership.status(name) is not MemberState.ALIVE]
    if absent:
        raise LocalError(
            f"compaction needs all members, and {min(absent)} is unreachable; wait for it, or remove it with "
            "`gossip-grpc members forget`"
        )
    if not engine.sync_state.is_in_sync:
        raise LocalError("compaction needs a node that is in sync; `gossip-grpc status` shows why this one is not")
    oldest = min(members, key=lambda name: (members[name].origin.generation, name))
    if oldest != engine.store.origin.node_id:
        raise LocalError(f"only the oldest member compacts counters; connect to {oldest}")


def _find_past_shares(store: Store, key: str) -> Iterator[tuple[Record, int]]:
    """Yield the live shares of origins that are not members, with their values. Shares that a void names stay."""
    members = {record.origin for record in store.members().values()}
    records = store.counters.all_records(key)
    voided = {actor for record in records if record.kind is Kind.COUNTER_VOID for actor in actors_of(record)}
    for share in records:
        if share.kind is not Kind.COUNTER_SHARE or share.origin in members or share.slot[1] in voided:
            continue
        reset = store.get(Kind.COUNTER_RESET, share.slot)
        seen = (0, 0) if reset is None else reset.content[:2]
        if share.content >= seen and not store.counters.deleted.is_actor_deleted(*share.slot):
            yield share, (share.content[0] - seen[0]) - (share.content[1] - seen[1])
