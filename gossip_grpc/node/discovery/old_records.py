"""Permanent registrations in the form of release 0.13.0, for its nodes and for a rollback. The next release drops this.

That release has one record for each endpoint at a node, with one check. So a node also writes such a *copy* for each
endpoint in its table, unless a registration with a connection or a TTL has that key. A copy has a `node_id`, which
0.13.0 never stores, and newer nodes do not list it. After a run of 0.13.0, its permanent records replace the table.
"""

import re
from collections.abc import Iterator
from copy import copy

from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT
from gossip_grpc.common.parsing import is_loopback
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Check, Instance
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import StoredCheck, StoredRegistration
from gossip_grpc.node.discovery import folding, instances, rows
from gossip_grpc.node.discovery.catalog import Catalog
from gossip_grpc.node.discovery.check_plans import MAX_REPLICATED_CHECK_BYTES, parse_target, without_credentials
from gossip_grpc.node.discovery.entries import ClaimedEntry, Entry
from gossip_grpc.node.discovery.fences import stamp_of
from gossip_grpc.node.discovery.folding import CHECK_ID_PREFIX
from gossip_grpc.node.discovery.host_names import scope_of
from gossip_grpc.node.discovery.labels import check_metadata
from gossip_grpc.node.discovery.merge import TTL_HOLDER, UNNAMED_HOLDER
from gossip_grpc.node.discovery.presence import first_incarnation_of
from gossip_grpc.node.discovery.probes import REMOTE_CALLER
from gossip_grpc.node.discovery.rows import OwnCheck, Row
from gossip_grpc.node.discovery.writing import RecordWriter
from gossip_grpc.process.config import addresses

_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_MAX_TAGS = 64
_MAX_SECONDS = {"interval": 3_600, "timeout": 60, "heartbeat": 86_400, "deregister_after": 30 * 86_400}

_CHECK_LABELS = {"consul-check-id": "id", "consul-check-name": "name", "consul-check-notes": "notes"}
_WARNING_WEIGHT = "consul-warning-weight"
"""The metadata in which 0.13.0 keeps the fields that it lacks."""


def name_new_feature(instance: Instance) -> str:
    """Return why 0.13.0 would hide an instance; empty if it would not."""
    features = {
        "a service name that is no DNS label in lower case": _LABEL.fullmatch(instance.service) is None,
        "a service without a port": not instance.port,
        f"an instance with over {_MAX_TAGS} tags": len(instance.tags) > _MAX_TAGS,
    }
    return next((name for name, is_used in features.items() if is_used), "")


def is_of_table(entry: Entry) -> bool:
    """Whether a record is a copy, or was written by 0.13.0 for what is now a row."""
    return isinstance(entry, ClaimedEntry) and (entry.is_copy or entry.instance.is_permanent or bool(entry.file))


def read_deregistration(catalog: Catalog, key: str) -> int:
    """Return the stamp up to which a node of 0.13.0 has deregistered the endpoint of a copy; 0 if none has."""
    return max((one.deregistered for one in catalog.fences.list_fences(key) if not one.spares_permanent), default=0)


# Writing


def write_copy(
    catalog: Catalog, writer: RecordWriter, key: str, found: list[Row], machine: Row, *, awaits_file: bool
) -> None:
    """Write or delete the copy of an endpoint's rows. That of an earlier run stays while they have no result."""
    store, entry = catalog.store, catalog.find_entry(key)
    first_incarnation = first_incarnation_of(store, store.origin.node_id)
    if isinstance(entry, ClaimedEntry) and is_of_table(entry):
        is_earlier = (entry.record.origin, entry.first_incarnation) != (store.origin, first_incarnation)
        if is_earlier and ((awaits_file and entry.file) or not all(row.has_verdict for row in found)):
            return
    judged = [
        (row, _judge(row, machine)) for row in found if row.instance.address and not name_new_feature(row.instance)
    ]
    if not judged:
        writer.write_record(key, None)
        return
    row, stored = max(judged, key=lambda one: (one[1].health == instances.HEALTHY, one[0].stored.stamp))
    # The node decides by its table whether a fence ends a row, so the copy of the remaining ones passes every fence.
    holder = UNNAMED_HOLDER if row.stored.file else TTL_HOLDER
    stamp = max(*(one.stored.stamp for one in found), stamp_of(catalog.fences.read_fence(key), holder) + 1)
    stored.node_id, stored.stored_first_incarnation = store.origin.node_id, first_incarnation
    stored.stored_holders.append(holder)
    stored.stored_stamps[holder] = stamp
    stored.stored_is_local, stored.stored_file = row.stored.is_on_machine, row.stored.file
    stored.stored_is_in_process = bool(row.stored.file)
    _add_check(stored, row)
    writer.write_record(key, instances.encode_instance(stored), [stamp])


def _judge(row: Row, machine: Row) -> Instance:
    judged = copy(row.instance)
    folding.apply_checks(judged, row.describe_checks(), machine.describe_checks())
    if judged.health == instances.MAINTENANCE:
        judged.health = instances.UNHEALTHY
    elif judged.has_warning:
        judged.cause = ""
    judged.ClearField("maintenance")
    judged.ClearField("has_warning")
    return judged


def _add_check(stored: Instance, row: Row) -> None:
    """Add the first check that 0.13.0 can run. If it can run none, it at least connects to the port."""
    checks = [one for _, one in sorted(row.checks.items()) if one.kind != folding.MAINTENANCE_KIND]
    stored.stored_is_checked = bool(checks)
    labels = {}
    if row.stored.HasField("warning_weight") and row.stored.warning_weight != DEFAULT_WEIGHT:
        labels[_WARNING_WEIGHT] = str(row.stored.warning_weight // DEFAULT_WEIGHT)
    if checks and not row.stored.file:
        converted = ((one, found) for one in checks if (found := _convert_check(one, row.instance)) is not None)
        check, old = next(converted, (checks[0], Check(target="tcp://")))
        stored.stored_check.CopyFrom(old)
        labels |= {name: text for name, field in _CHECK_LABELS.items() if (text := getattr(check.stored.check, field))}
        if check.id == CHECK_ID_PREFIX + row.id:
            del labels["consul-check-id"]
    for name, text in labels.items():
        try:
            check_metadata({**stored.metadata, name: text}, "metadata")
        except LocalError:
            continue
        stored.metadata[name] = text


def _convert_check(own: OwnCheck, instance: Instance) -> Check | None:
    check = own.stored.check
    old = Check(failures=check.failures, successes=check.successes)
    for name, limit in _MAX_SECONDS.items():
        if check.HasField(name):  # type: ignore[arg-type]  # the names are those of the schema
            getattr(old, name).FromNanoseconds(min(getattr(check, name).ToNanoseconds(), limit * 10**9))
    if own.heartbeat:
        return old
    try:
        target = parse_target(check, instance.address, instance.port)
    except LocalError:
        return None
    is_plain = not (check.headers or check.body) and check.method in ("", "GET", "HEAD")
    if not is_plain or not (target.host == instance.address or is_loopback(target.host)):
        return None
    has_default_port = check.resolves_host and target.url.port is None
    old.target = (
        target.url._replace(netloc=addresses.join(target.name, target.port)).geturl()
        if has_default_port
        else check.target
    )
    return old if old.ByteSize() <= MAX_REPLICATED_CHECK_BYTES else None


# Reading


def iter_permanent(
    catalog: Catalog, entries: list[ClaimedEntry]
) -> Iterator[tuple[ClaimedEntry, StoredRegistration, list[StoredCheck]]]:
    """Convert the permanent ones of a node's old records, unless they were deregistered."""
    for entry in entries:
        if not (entry.instance.is_permanent and (stamps := catalog.fences.read_stamps(entry))):
            continue
        old, instance = entry.read_stored(), copy(entry.instance)
        instance.node_id, instance.cause, instance.weight = "", "", old.weight
        instance.health = instances.DRAINING if old.health == instances.DRAINING else instances.HEALTHY
        instance.ClearField("cause_code")
        stored = StoredRegistration(stamp=max(stamps.values()), is_on_machine=old.stored_is_local)
        stored.is_from_local_caller = scope_of(old.ip).is_loopback if old.ip else False
        labels = {
            name: instance.metadata.pop(name) for name in (*_CHECK_LABELS, _WARNING_WEIGHT) if name in instance.metadata
        }
        if (weight := labels.pop(_WARNING_WEIGHT, "")).isascii() and weight.isdecimal() and len(weight) <= 3:
            stored.warning_weight = int(weight) * DEFAULT_WEIGHT
        stored.instance.CopyFrom(instance)
        checks = []
        if old.HasField("stored_check"):
            check = old.stored_check
            check.target = without_credentials(check.target)  # earlier releases stored them, and never sent them
            for name, text in labels.items():
                setattr(check, _CHECK_LABELS[name], text[: 1_000 if name.endswith("notes") else 300])
            # The record does not say where its client was. Only a local one could have named a loopback address.
            is_local = not check.HasField("heartbeat") and _names_loopback(check, instance)
            [check] = rows.name_checks(instances.id_of(instance), [check])
            checks.append(StoredCheck(check=check, caller_address="" if is_local else REMOTE_CALLER))
        yield entry, stored, checks


def _names_loopback(check: Check, instance: Instance) -> bool:
    try:
        return is_loopback(parse_target(check, instance.address, instance.port).host)
    except LocalError:
        return False
