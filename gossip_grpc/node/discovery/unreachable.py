"""Lists the instances at sites that this node cannot reach. Lookups hide them, but an overview must not turn green."""

from collections.abc import Iterator
from heapq import merge

from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.view import MembershipView
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import instances

_Item = tuple[str, discovery_pb2.Instance]


def iter_with_unreachable(
    store: Store, membership: MembershipView, service: str, last: str | None, now: float
) -> Iterator[_Item]:
    """Like `instances.iter_instances`, but with the foreign instances, and with the hidden ones of lost sites."""
    hidden = _find_unreachable(store, membership, service, now)
    return merge(
        instances.iter_instances(store, service, last, include_foreign=True),
        (_mark_unreachable(cursor, *hidden[cursor]) for cursor in sorted(hidden) if last is None or cursor > last),
        key=lambda item: item[0],
    )


def _find_unreachable(
    store: Store, membership: MembershipView, service: str, now: float
) -> dict[str, tuple[discovery_pb2.Instance, str]]:
    """The instances with their sites, by cursor. Branches may share a private address, so each site counts apart."""
    sites, prefix, found = membership.sites, instances.prefix_of(service), {}
    if sites is None or len(sites.connected) == len(sites.members):
        return {}
    for record in store.leases.hidden_registers(now, prefix):
        node_id, name = record.origin.node_id, instances.name_of(record.slot)
        site, info = sites.site_of(node_id), membership.member_info(node_id)
        is_lost = info is not None and info.record.origin == record.origin and info.status is not MemberState.LEFT
        if not is_lost or site in sites.connected or store.leases.is_fenced(record):
            continue
        has_moved = not instances.is_foreign(store, record) and instances.find_by_name(store, name) is not None
        if not has_moved and (instance := instances.instance_of(store, record)) is not None:
            found[f"{name}{sites.members[site][0]}"] = instance, site
    return found


def _mark_unreachable(cursor: str, instance: discovery_pb2.Instance, site: str) -> _Item:
    marked = discovery_pb2.Instance()
    marked.CopyFrom(instance)
    marked.ClearField("cause_code")
    marked.health = discovery_pb2.INSTANCE_HEALTH_UNREACHABLE
    marked.cause = f"its site {site} is unreachable" if site else "its site is unreachable"
    return cursor, marked
