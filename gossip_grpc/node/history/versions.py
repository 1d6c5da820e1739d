"""Converts the records of keys into the versions that a history lists, and orders versions."""

import struct

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.limits import UINT64_MAX
from gossip_grpc.core.model.records import FINAL_RENEWAL, Lease, Record, value_of
from gossip_grpc.gen.gossip.v1 import history_pb2
from gossip_grpc.gen.gossip.v1.history_pb2 import Version, VersionState
from gossip_grpc.gen.gossip.v1.peer_history_pb2 import PeerHistoryServiceReadResponse
from gossip_grpc.node.calls.pages import PAGE_BYTES
from gossip_grpc.node.wire.common import encode_timestamp

_INVERTED_BYTES = bytes(range(255, -1, -1))


def rank_of(clock: int, node_id: str, generation: int, sequence: int) -> bytes:
    """Return the identity and sort key of a write among those of its key. The winner of a conflict sorts first."""
    ascending = struct.pack(">Q", clock) + node_id.encode() + struct.pack(">xQQ", generation, sequence)
    return ascending.translate(_INVERTED_BYTES)


def rank_of_record(record: Record) -> bytes:
    """Like `rank_of`. A touch has the rank of its version, and a conditional write sorts just before its root."""
    if (lineage := record.lineage) is None:
        return rank_of(record.clock, *record.origin, record.sequence)
    origin, sequence = lineage.version or record.dot
    own = rank_of(record.clock, *origin, UINT64_MAX if lineage.renewal == FINAL_RENEWAL else sequence)
    if (lineage.root_clock, lineage.root_origin) == (record.clock, origin):
        return own
    return rank_of(lineage.root_clock, *lineage.root_origin, UINT64_MAX) + own


def position_of(version: Version) -> tuple[str, bytes]:
    """Return the sort key of a version: by key, and then newest first."""
    dot = version.dot
    return version.key, version.rank or rank_of(version.clock, dot.origin.node_id, dot.origin.generation, dot.sequence)


def trim_page(page: PeerHistoryServiceReadResponse, limit: int) -> None:
    """Shorten a page to `limit` versions and `PAGE_BYTES`, but not below one version."""
    size = 0
    for count, version in enumerate(page.versions):
        size += version.ByteSize()
        if count == limit or (count and size > PAGE_BYTES):
            del page.versions[count:]
            page.has_more = True
            return


def encode_version(record: Record, state: VersionState.ValueType, replaced_by: Record | None = None) -> Version:
    """Encode a write without its value and its author."""
    version = Version(key=record.slot, is_delete=record.content is None, clock=record.clock, state=state)
    for dot, write in ((version.dot, record), (version.replaced_by, replaced_by)):
        if write is not None:
            dot.origin.node_id, dot.origin.generation = write.origin
            dot.sequence = write.sequence
    if record.lineage is not None:
        version.rank, version.flags = rank_of_record(record), record.lineage.flags
        version.written_by = record.lineage.writer
    if (lease := record.lease) is not None:
        version.node_bound = lease.node_bound
        if lease.expires_at:
            version.expire_time.CopyFrom(encode_timestamp(lease.expires_at))
    return version


def has_expired(record: Record, unix_time: float) -> bool:
    """Whether a write has a TTL that has run out."""
    return type(lease := record.content) is Lease and 0 < lease.expires_at <= unix_time * 1000


def state_after(old: Record, new: Record | None, unix_time: float) -> VersionState.ValueType:
    """Return how a write has ended. `new` is the write that replaced it, if this node knows of one."""
    if has_expired(old, unix_time) or (new is not None and new.dot == old.dot):  # a released lease keeps its dot
        return history_pb2.VERSION_STATE_EXPIRED
    if new is not None:
        return history_pb2.VERSION_STATE_DELETED if new.content is None else history_pb2.VERSION_STATE_REPLACED
    # Tombstones and leases leave their slots by themselves. A plain value goes only after a purged delete.
    lease = old.lease
    is_due = old.content is None or (lease is not None and lease.node_bound)
    return history_pb2.VERSION_STATE_EXPIRED if is_due else history_pb2.VERSION_STATE_DELETED


def is_displaced(old: Record, new: Record | None, engine: Engine) -> bool:
    """Whether `old` is a write of this node, in any generation, whose effect another node has undone.

    A site's conditional writes form one sequence, so none of them displaces another.
    """
    node_id, unix_time = engine.store.origin.node_id, engine.store.unix_time
    if old.origin.node_id != node_id or state_after(old, new, unix_time) == history_pb2.VERSION_STATE_EXPIRED:
        return False
    if old.is_touch:  # it is meant to lose
        return False
    if new is None:
        return True
    if new.origin.node_id == node_id or value_of(new) == value_of(old):
        return False
    return not (is_conditional_write(old, engine) and is_conditional_write(new, engine))


def is_conditional_write(record: Record, engine: Engine) -> bool:
    """Whether a member of this site has written a record under a group origin (core/conditions/groups.py)."""
    name, generation = record.origin
    writer = engine.store.members().get(name)
    if writer is None or engine.view.membership.is_remote(name):
        return False
    generations = [*member_of(writer).earlier_generations, writer.origin.generation]
    return generation > generations[0] and generation not in generations
