"""Indexes what the members announce about their stores, so that no write has to scan them."""

from collections.abc import Container

from gossip_grpc.core.model.records import CURRENT_LEVEL, Member, Record


class MemberMarks:
    """The feature levels and data limits of all member records in one store.

    Attributes:
        levels: the level of each member that is below this release's, and that runs or may return.
    """

    def __init__(self) -> None:
        self.outdated: set[str] = set()
        self.levels: dict[str, int] = {}
        self._by_limit: dict[int, set[str]] = {}

    def on_member_record(self, old: Record | None, new: Record | None) -> None:
        """Follow a change of a member's record."""
        if old is not None:
            self.levels.pop(old.slot, None)
            if limit := old.content.max_data_bytes:
                self._by_limit[limit].remove(old.slot)
                if not self._by_limit[limit]:
                    del self._by_limit[limit]
        if new is not None:
            member: Member = new.content
            if member.level < CURRENT_LEVEL and not member.is_final:
                self.levels[new.slot] = member.level
            if member.max_data_bytes:
                self._by_limit.setdefault(member.max_data_bytes, set()).add(new.slot)

    def find_smallest_limit(self, own_limit: int, ignored: Container[str]) -> tuple[int, str]:
        """Return the smallest `max_data_bytes` and its member, whose name is empty unless that is below `own_limit`."""
        smaller = ((limit, names) for limit, names in self._by_limit.items() if limit < own_limit)
        found = ((limit, name) for limit, names in smaller for name in names if name not in ignored)
        return min(found, default=(own_limit, ""))
