"""Builds what a node lists for one endpoint, from the records of its registrations.

1. Records that are fenced, have outlived their grace, or depend on the ended hold of a lock do not count. A lock has no
   more holds in one store than it admits, so no list has both a holder and its successor.
2. Records whose address names different machines (`networks.py`) are *foreign* to each other. Lookups return a foreign
   one only if there is no other and this node can reach that address, but a listing has the instance of each site.
3. The records of one server's workers are merged into one registration (`merge.py`).
4. Each registration gets its health, and all are folded into one instance (`folding.py`).
"""

from collections.abc import Iterable, Sequence
from copy import copy
from typing import Protocol

from xxhash import xxh3_64_intdigest

from gossip_grpc.common.instance_lists import UNCHECKED
from gossip_grpc.core.conditions.locks import is_held
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.replica.store import Store
from gossip_grpc.gen.gossip.v1.discovery_pb2 import CheckResult, Instance
from gossip_grpc.node.discovery import folding, instances
from gossip_grpc.node.discovery.entries import ClaimedEntry, Entry, PermanentEntry, Standing
from gossip_grpc.node.discovery.fences import Fences
from gossip_grpc.node.discovery.folding import Folded, Listed
from gossip_grpc.node.discovery.host_names import scope_of
from gossip_grpc.node.discovery.labels import with_tags_of
from gossip_grpc.node.discovery.maintenance import Orders
from gossip_grpc.node.discovery.merge import NodeRecord, is_leftover, merge_records
from gossip_grpc.node.discovery.networks import is_same_machine, is_within_reach

_AFTER_NODES = "/~"
"""Turns an endpoint into a cursor. Release 0.13.0 can continue a listing from it."""


class _Source(Protocol):
    """What a listing needs of `Catalog`."""

    store: Store

    @property
    def fences(self) -> Fences: ...
    @property
    def orders(self) -> Orders: ...
    def list_machine_checks(self, name: str, *, is_external: bool = False) -> Sequence[CheckResult]: ...


def cursor_of(endpoint: str) -> str:
    return endpoint + _AFTER_NODES


def list_endpoint(engine: Engine, catalog: _Source, endpoint: str, entries: Iterable[Entry]) -> list[Folded]:
    """Return the instance of an endpoint, followed by the foreign ones."""
    counted = [one for one in entries if is_counted(catalog, one)]
    return [
        folding.fold_registrations(
            cursor_of(endpoint) + suffix, list_registrations(catalog, group), is_foreign=bool(suffix)
        )
        for suffix, group in sorted(_group_by_network(engine, counted).items())
    ]


def is_counted(catalog: _Source, entry: Entry) -> bool:
    """Whether listings use an entry."""
    if isinstance(entry, PermanentEntry) and (entry.standing is Standing.GONE or not catalog.fences.read_stamps(entry)):
        return False
    if isinstance(entry, ClaimedEntry) and not entry.is_shown:
        return False
    store = catalog.store
    return not entry.holds or any(is_held(store, hold.name, hold.token, store.now) for hold in entry.holds)


def is_foreign(engine: Engine, entry: Entry) -> bool:
    """Whether the address in another node's record may name a different machine there than at this node."""
    return not is_same_machine(engine, entry.instance.address, entry.node_id, engine.store.origin.node_id)


def _group_by_network(engine: Engine, entries: list[Entry]) -> dict[str, list[Entry]]:
    """Divide the records of one address by the suffixes of their cursors. That of the group for lookups is empty."""
    address = entries[0].instance.address if entries else ""
    reached = [one for one in entries if not is_foreign(engine, one)] or [
        one for one in entries if is_within_reach(engine, address, one.node_id)
    ]
    groups, sites = {"": reached} if reached else {}, engine.view.membership.sites
    for one in () if len(reached) == len(entries) or scope_of(address).is_loopback else entries:
        if one not in reached:
            site = "" if sites is None else sites.site_of(one.node_id)
            groups.setdefault(f"{xxh3_64_intdigest(site.encode()):016x}", []).append(one)
    return groups


def list_registrations(catalog: _Source, group: list[Entry]) -> list[Listed]:
    """Return the registrations that some entries of one endpoint and one network describe. All must count."""
    claimed = [one for one in group if isinstance(one, ClaimedEntry)]
    ids = {one.instance.id for one in claimed}
    servers = [claimed] if len(ids - {""}) == 1 else [[one for one in claimed if one.instance.id == id_] for id_ in ids]
    found = [merge_workers(catalog, workers) for workers in servers]
    found += [_list_permanent(catalog, one) for one in group if isinstance(one, PermanentEntry)]
    for one in found:
        one.instance = with_zone(catalog.store, one.instance)
        if not one.is_lost:
            one.instance = catalog.orders.apply(one.instance, one.entry)
    return found


def describe_claims(catalog: _Source, entries: Iterable[ClaimedEntry]) -> list[NodeRecord]:
    """Return the entries that have unfenced claims, in the form that `merge.py` takes."""
    found, store = [], catalog.store
    for entry in entries:
        if stamps := catalog.fences.read_stamps(entry):
            member, instance = store.members().get(entry.node_id), entry.instance
            is_current = member is not None and member.origin == entry.record.origin
            described = NodeRecord(
                entry.record,
                stamps,
                is_draining=instance.health == instances.DRAINING,
                is_checked=entry.is_checked,
                is_attended=is_current and entry.node_id not in store.leases.down and not entry.is_restored,
                is_healthy=instance.health == instances.HEALTHY,
                is_unverified=instance.cause_code == instances.UNVERIFIED,
            )
            found.append(described)
    return found


def merge_workers(catalog: _Source, workers: list[ClaimedEntry]) -> Listed:
    """Return the registration that some records describe, with the tags of all that serve."""
    best, instance = workers[0], workers[0].instance
    if len(workers) > 1:
        by_key, records = {one.key: one for one in workers}, describe_claims(catalog, workers)
        best = by_key[merge_records(records).record.slot]
        serving = [by_key[one.record.slot] for one in records if not (one.is_draining or is_leftover(one, records))]
        instance = with_tags_of(best.instance, (one.instance for one in serving))
    name, checks = instances.id_of(instance), []
    if best.is_checked and instance.health != instances.DRAINING:
        status = folding.PASSING if instance.health == instances.HEALTHY else folding.CRITICAL
        checks.append(CheckResult(id=folding.CHECK_ID_PREFIX + name, status=status, output=instance.cause))
    if instance.health == instances.HEALTHY and (of_machine := catalog.list_machine_checks(best.node_id)):
        folding.apply_checks(instance := copy(instance), (), of_machine)
    return Listed(name, best, instance, checks)


def _list_permanent(catalog: _Source, entry: PermanentEntry) -> Listed:
    instance, checks = copy(entry.instance), entry.stored.checks
    if entry.standing is Standing.LOST:
        state = "is down" if entry.node_id in catalog.store.leases.down else "has not checked it since a restart"
        instance.health, instance.cause_code = instances.UNHEALTHY, instances.VANISHED
        instance.cause = f"its node {entry.node_id} {state}"
        return Listed(entry.id, entry, instance, checks, is_lost=True)
    folding.apply_checks(
        instance, checks, catalog.list_machine_checks(entry.machine_name, is_external=entry.is_external)
    )
    if entry.standing is Standing.AWAITED and instance.health == instances.HEALTHY:
        instance.health, instance.has_warning = instances.UNHEALTHY, False
        instance.cause, instance.cause_code = UNCHECKED, instances.UNVERIFIED
    return Listed(entry.id, entry, instance, checks)


def with_zone(store: Store, instance: Instance) -> Instance:
    """Return an instance with the zone of its node, unless it states one."""
    member = None if instance.zone or instance.is_external else store.members().get(instance.node_id)
    if member is None or not member_of(member).zone:
        return instance
    placed = copy(instance)
    placed.zone = member_of(member).zone
    return placed
