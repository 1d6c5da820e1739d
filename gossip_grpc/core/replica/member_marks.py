"""Indexes the feature levels that the members announce, so that no write has to scan them."""

from gossip_grpc.core.model.records import CURRENT_LEVEL, Member, Record


class MemberMarks:
    """The feature levels of all member records in one store.

    Attributes:
        levels: the level of each member that is below this release's, and that runs or may return.
    """

    def __init__(self) -> None:
        self.levels: dict[str, int] = {}

    def on_member_record(self, old: Record | None, new: Record | None) -> None:
        """Follow a change of a member's record."""
        if old is not None:
            self.levels.pop(old.slot, None)
        if new is not None:
            member: Member = new.content
            if member.level < CURRENT_LEVEL and not member.is_final:
                self.levels[new.slot] = member.level
