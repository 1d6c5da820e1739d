"""Planted faults in the rules for permanent registrations. ../faults.py explains planting."""

from typing import Any

from gossip_grpc.core.model.records import CURRENT_LEVEL
from gossip_grpc.lab.planting import Patch
from gossip_grpc.node.discovery import (
    folding,
    forwarding,
    listing,
    old_records,
    publishing,
    rows,
    standing,
    table_start,
)
from gossip_grpc.node.discovery.entries import PermanentEntry, Standing
from gossip_grpc.node.discovery.presence import Presence
from gossip_grpc.node.discovery.rows import Row
from gossip_grpc.node.discovery.table import Table, keep_all


def address_identifies_a_registration() -> list[Patch]:
    """A registration replaces those of its node that have the same endpoint."""
    register = Table.register

    def replace(self: Table, registration_id: str, stored: Any, checks: Any, keeps: Any, now: float) -> Row:
        row = register(self, registration_id, stored, checks, keeps, now)
        for other in self.list_rows(row.endpoint):
            if other is not row:
                self.remove(other, "it was replaced")
        return row

    return [(Table, "register", replace)]


def fences_end_no_row() -> list[Patch]:
    """A deregistration at another node only hides the record."""
    return [(publishing, "stamp_of", lambda fence, holder: 0)]


def failing_registrations_add_tags() -> list[Patch]:
    """An instance has the tags of all its registrations."""
    return [(folding, "select_tag_sources", lambda counted: counted)]


def registrations_of_the_dead_hidden() -> list[Patch]:
    """A registration disappears with its node."""
    is_counted = listing.is_counted

    def is_shown(catalog: Any, entry: Any) -> bool:
        return is_counted(catalog, entry) and not (
            isinstance(entry, PermanentEntry) and entry.standing is Standing.LOST
        )

    return [(listing, "is_counted", is_shown)]


def each_outage_restarts_the_grace() -> list[Patch]:
    """A node in a crash loop keeps its last verdicts alive."""
    update = standing.update_standing

    def restart(entry: PermanentEntry, owner: standing.Owner, failover_grace: float, now: float) -> None:
        if owner.lost_at is not None:
            entry.grace_end = None
        update(entry, owner, failover_grace, now)

    return [(standing, "update_standing", restart)]


def announced_restart_ignored() -> list[Patch]:
    """The instances on a node's machine get only the short grace, although the node has said that it will restart."""
    update = standing.update_standing

    def shorten(entry: PermanentEntry, owner: standing.Owner, failover_grace: float, now: float) -> None:
        update(entry, owner, failover_grace if entry.can_fail_over or not owner.is_down else 0.0, now)

    return [(standing, "update_standing", shorten)]


def start_publishes_unchecked() -> list[Patch]:
    """A node that has restarted replaces the last verdict before it has a new one."""
    return [(Row, "has_verdict", property(lambda _: True))]


def start_distrusts_heartbeats() -> list[Patch]:
    """A heartbeat from before a restart never counts."""
    iter_saved = rows.iter_saved

    def skip(store: Any, prefix: str, kind: Any) -> Any:
        return () if prefix == rows.HEARTBEAT_ROW else iter_saved(store, prefix, kind)

    return [(rows, "iter_saved", skip)]


def members_change_no_list() -> list[Patch]:
    """A cached list outlasts the grace of its registrations."""
    follow_member = Presence.follow_member

    def follow(self: Presence, name: str, now: float, *, is_just_lost: bool = False) -> list[Any]:
        follow_member(self, name, now, is_just_lost=is_just_lost)
        return []

    return [(Presence, "follow_member", follow)]


def old_record_not_written() -> list[Patch]:
    """Release 0.13.0 sees no permanent registration."""
    return [(old_records, "write_copy", lambda catalog, writer, key, found, machine, *, awaits_file: None)]


def table_outlasts_a_rollback() -> list[Patch]:
    """After a rollback and an upgrade, a node uses the table that it had before both."""
    return [(table_start, "CURRENT_LEVEL", CURRENT_LEVEL - 1)]


def heartbeat_reaches_one_node() -> list[Patch]:
    """A heartbeat renews only the first registration of its instance."""
    route = forwarding.route_heartbeat

    def route_to_first(state: Any, instance: Any, check_id: str) -> tuple[list[forwarding.Owned], str]:
        owners, check_id = route(state, instance, check_id)
        return owners[:1], check_id

    return [(forwarding, "route_heartbeat", route_to_first)]


def late_definition_registers() -> list[Patch]:
    """A forwarded definition brings back a registration that has ended meanwhile."""
    apply_change = forwarding.apply_change

    def create(table: Table, change: Any, now: float) -> forwarding.Applied:
        if change.HasField("definition") and change.id not in table.rows:
            table.register(change.id, change.definition.registration, [], keep_all, now)
        return apply_change(table, change, now)

    return [(forwarding, "apply_change", create)]


PLANTS = (
    address_identifies_a_registration,
    fences_end_no_row,
    failing_registrations_add_tags,
    registrations_of_the_dead_hidden,
    each_outage_restarts_the_grace,
    announced_restart_ignored,
    start_publishes_unchecked,
    start_distrusts_heartbeats,
    members_change_no_list,
    old_record_not_written,
    table_outlasts_a_rollback,
    heartbeat_reaches_one_node,
    late_definition_registers,
)
