"""Encodes many entries for a client as columns, which takes a quarter of the CPU time of a message for each."""

from collections.abc import Sequence

from gossip_grpc.core.model.records import Lease, Record, flags_of, value_of, version_of
from gossip_grpc.gen.gossip.v1 import kv_pb2

ROW_OVERHEAD_BYTES = 70
"""The most bytes of an entry's numbers and lengths in the columns."""


def estimate_row_bytes(record: Record) -> int:
    """Return the most bytes that a live register adds to the columns."""
    key, value = record.slot + record.origin.node_id, value_of(record) or ""
    key_bytes = len(key if key.isascii() else key.encode())
    return (
        ROW_OVERHEAD_BYTES + key_bytes + len(value if isinstance(value, bytes) or value.isascii() else value.encode())
    )


def fill_columns(columns: kv_pb2.EntryColumns, records: Sequence[Record]) -> None:
    """Fill in empty columns with live registers."""
    columns.keys.extend([record.slot for record in records])
    columns.sequences.extend([record.sequence for record in records])
    columns.clocks.extend([record.clock for record in records])

    writers = [record.origin for record in records]
    indexes = {origin: index for index, origin in enumerate(dict.fromkeys(writers))}
    for node_id, generation in indexes:
        columns.origins.add(node_id=node_id, generation=generation)
    if len(indexes) > 1:
        columns.origin_indexes.extend([indexes[origin] for origin in writers])

    values = [record.content for record in records]
    if Lease in (kinds := set(map(type, values))):
        leases = [value if type(value) is Lease else Lease(value) for value in values]
        columns.expire_unix_milliseconds.extend([lease.expires_at for lease in leases])
        columns.node_bound.extend([lease.node_bound for lease in leases])
        kinds = set(map(type, values := [lease.value for lease in leases]))
    if bytes in kinds:
        columns.is_data.extend([type(value) is bytes for value in values])
        columns.data.extend([value for value in values if type(value) is bytes])
        values = [value for value in values if type(value) is str]
    columns.texts.extend(values)

    if any(lineages := [record.lineage for record in records]):
        columns.flags.extend(map(flags_of, records))
        columns.versions.extend(map(version_of, records))
        columns.root_clocks.extend([lineage.root_clock if lineage else 0 for lineage in lineages])
