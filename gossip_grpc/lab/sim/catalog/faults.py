"""Planted faults in the rules for permanent registrations. ../faults.py explains planting."""

from typing import Any

from gossip_grpc.core.model.records import CURRENT_LEVEL
from gossip_grpc.lab.planting import Patch
from gossip_grpc.node.discovery import folding, listing, old_records, publishing, standing, table_start
from gossip_grpc.node.discovery.catalog import Catalog
from gossip_grpc.node.discovery.entries import PermanentEntry, Standing
from gossip_grpc.node.discovery.rows import Row
from gossip_grpc.node.discovery.table import Table

# ruff: noqa: SLF001  a fault replaces private methods, and ignores their arguments


def address_identifies_a_registration() -> list[Patch]:
    """A registration replaces those of its node that have the same endpoint."""
    register = Table.register

    def replace(self: Table, *args: Any) -> Row:
        row = register(self, *args)
        for other in self.list_rows(row.endpoint):
            if other is not row:
                self.remove(other, "it was replaced")
        return row

    return [(Table, "register", replace)]


def fences_end_no_row() -> list[Patch]:
    """A deregistration at another node only hides the record."""
    return [(publishing.Publisher, "_apply_fence", lambda *_: None)]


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
    find = standing._find_grace_end

    def restart(entry: PermanentEntry, owner: standing.Owner, period: float, now: float) -> float:
        return find(entry, owner, period, now) if owner.lost_at is None else owner.lost_at + period

    return [(standing, "_find_grace_end", restart)]


def start_publishes_unchecked() -> list[Patch]:
    """A node that has restarted replaces the last verdict before it has a new one."""
    return [(Row, "has_verdict", property(lambda _: True))]


def start_distrusts_heartbeats() -> list[Patch]:
    """A heartbeat from before a restart never counts."""
    return [(table_start.TableStart, "_is_trusted", lambda *_: False)]


def members_change_no_list() -> list[Patch]:
    """A cached list outlasts the grace of its registrations."""

    def follow(self: Catalog, name: str, *, is_just_lost: bool = False) -> None:
        self._presence.follow_member(name, self._now, is_just_lost=is_just_lost)

    return [(Catalog, "_follow_member", follow)]


def old_record_not_written() -> list[Patch]:
    """Release 0.13.0 sees no permanent registration."""
    return [(old_records, "write_copy", lambda *_, awaits_file: None)]


def table_outlasts_a_rollback() -> list[Patch]:
    """After a rollback and an upgrade, a node uses the table that it had before both."""
    return [(table_start, "CURRENT_LEVEL", CURRENT_LEVEL - 1)]


PLANTS = (
    address_identifies_a_registration,
    fences_end_no_row,
    failing_registrations_add_tags,
    registrations_of_the_dead_hidden,
    each_outage_restarts_the_grace,
    start_publishes_unchecked,
    start_distrusts_heartbeats,
    members_change_no_list,
    old_record_not_written,
    table_outlasts_a_rollback,
)
