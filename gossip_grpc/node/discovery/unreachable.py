"""Lists the instances at sites that this node cannot reach. Lookups hide them, but an overview must not turn green."""

from collections.abc import Iterator
from heapq import merge

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import instances, listing
from gossip_grpc.node.discovery.catalog import Catalog
from gossip_grpc.node.discovery.entries import ClaimedEntry
from gossip_grpc.node.discovery.folding import Folded, Listed


def iter_with_unreachable(engine: Engine, catalog: Catalog, service: str, last: str | None) -> Iterator[Folded]:
    """Like `Catalog.iter_folded`, but with the instances of lost sites as unreachable, including hidden ones."""
    sites, listed = engine.view.membership.sites, catalog.iter_folded(service, last)
    if sites is None or len(sites.connected) == len(sites.members):
        return listed

    def mark_if_lost(one: Folded) -> Folded:
        site = sites.site_of(one.instance.node_id)
        return _mark_unreachable(one, site) if one.is_lost and site not in sites.connected else one

    hidden = {}  # branches may share a private address, so each site counts apart
    for entry in catalog.iter_entries(service):
        site = sites.site_of(entry.node_id)
        if isinstance(entry, ClaimedEntry) and site not in sites.connected and _is_hidden(engine, catalog, entry):
            cursor = listing.cursor_of(entry.endpoint) + sites.members[site][0]
            instance = listing.with_zone(engine.store, entry.instance)
            found = Folded(cursor, instance, [Listed(instances.id_of(instance), entry, instance, ())], is_lost=True)
            hidden[cursor] = _mark_unreachable(found, site)
    following = (hidden[cursor] for cursor in sorted(hidden) if last is None or cursor > last)
    return merge(map(mark_if_lost, listed), following, key=lambda one: one.cursor)


def _is_hidden(engine: Engine, catalog: Catalog, entry: ClaimedEntry) -> bool:
    """Whether only the loss of its node hides a record."""
    info = engine.view.membership.member_info(entry.node_id)
    if info is None or info.record.origin != entry.record.origin or info.status is MemberState.LEFT:
        return False
    has_moved = not listing.is_foreign(engine, entry) and catalog.find_instance(entry.endpoint) is not None
    return not (entry.is_shown or entry.is_copy or has_moved) and bool(catalog.fences.read_stamps(entry))


def _mark_unreachable(found: Folded, site: str) -> Folded:
    marked = discovery_pb2.Instance()
    marked.CopyFrom(found.instance)
    marked.ClearField("cause_code")
    marked.health = discovery_pb2.INSTANCE_HEALTH_UNREACHABLE
    marked.cause = f"its site {site} is unreachable" if site else "its site is unreachable"
    return found._replace(instance=marked)
