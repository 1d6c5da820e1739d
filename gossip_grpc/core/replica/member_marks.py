"""Indexes what the members announce about their stores (compatibility.py), so that no write has to scan them."""

from collections.abc import Container

from gossip_grpc.core.model.records import Record
from gossip_grpc.core.replica.compatibility import (
    CURRENT_LEVEL,
    drops_lineages,
    has_retired,
    read_data_limit,
    read_level,
)


class MemberMarks:
    """The marks of all member records in one store.

    Attributes:
        outdated: the members that drop the lineages of records.
        has_seen_outdated: whether there has been such a member since lineages.py last marked an upgrade.
    """

    def __init__(self) -> None:
        self.outdated: set[str] = set()
        self.levels: dict[str, int] = {}
        self.has_seen_outdated = False
        self._by_limit: dict[int, set[str]] = {}

    def on_member_record(self, old: Record | None, new: Record | None) -> None:
        """Follow a change of a member's record."""
        if old is not None:
            self.outdated.discard(old.slot)
            self.levels.pop(old.slot, None)
        if new is not None and (level := read_level(new.content)) < CURRENT_LEVEL and not has_retired(new.content):
            self.levels[new.slot] = level
        if new is not None and drops_lineages(new.content):
            self.outdated.add(new.slot)
            self.has_seen_outdated = True
        if old is not None and (limit := read_data_limit(old.content)):
            self._by_limit[limit].remove(old.slot)
            if not self._by_limit[limit]:
                del self._by_limit[limit]
        if new is not None and (limit := read_data_limit(new.content)):
            self._by_limit.setdefault(limit, set()).add(new.slot)

    def find_smallest_limit(self, own_limit: int, ignored: Container[str]) -> tuple[int, str]:
        """Return the smallest `max_data_bytes` and its member, whose name is empty unless that is below `own_limit`."""
        smaller = ((limit, names) for limit, names in self._by_limit.items() if limit < own_limit)
        found = ((limit, name) for limit, names in smaller for name in names if name not in ignored)
        return min(found, default=(own_limit, ""))
