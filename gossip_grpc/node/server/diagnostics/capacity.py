"""Describes the problems of a node that is short of room, for `status`."""

from collections.abc import Iterator

from gossip_grpc.core.conditions.decider import join_names
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.limits import NEARLY_FULL_RATIO


def list_capacity_problems(engine: Engine) -> Iterator[str]:
    """Yield a sentence for each limit that is near, and one for the members that lack purged deletes."""
    store, capacity = engine.store, engine.writes.capacity
    if (share := store.weight / capacity.max_records) > NEARLY_FULL_RATIO:
        yield f"{share:.0%} of max_records are in use. At the limit this node rejects new keys."
    if (share := store.usage.memory_bytes / capacity.data_limit) > NEARLY_FULL_RATIO:
        yield f"{share:.0%} of max_data_bytes are in use. At the limit this node rejects new keys."
    if capacity.is_short_of_memory:
        used, limit = capacity.memory
        yield f"This node's process uses {used / limit:.0%} of its memory limit, so its data cannot grow further."
    if unprotected := _list_unprotected_members(engine):
        yield (
            f"For lack of room, this node has purged deletes from the absence of {join_names(unprotected)}."
            " The deleted values stay deleted, but a put that was made there during the absence can bring its key back."
        )


def _list_unprotected_members(engine: Engine) -> list[str]:
    store, names = engine.store, []
    for name in sorted(store.leases.down & store.members().keys()):
        info = engine.view.membership.member_info(name)
        has_missed = info is not None and info.gone_at is not None and info.gone_at < store.garbage.newest_evicted_at
        if has_missed and not member_of(store.members()[name]).is_final:
            names.append(name)
    return names
