"""What programs conclude from the list of members: who has gone, and whose turn it is. No IO."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping

from xxhash import xxh3_64_intdigest

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.lasting import LastingStream
from gossip_grpc.client.results import Member, MemberEvent, MemberEventKind, MemberStatus, Status
from gossip_grpc.errors import Reason, UnavailableError

LIVING = (MemberStatus.ALIVE, MemberStatus.SUSPECT)


class Departures:
    """Finds the members that die or leave from now on in a watch, each once, however often the watch begins anew."""

    def __init__(self) -> None:
        self._begun = time.monotonic()
        self._known: dict[str, Member] = {}

    def take(self, event: MemberEvent) -> Member | None:
        """The member that has gone with this event, if any."""
        if (member := event.member) is None:
            return None
        before = self._known.pop(member.node_id, None)
        if event.kind is MemberEventKind.FORGOTTEN:
            return None
        self._known[member.node_id] = member
        if member.status in LIVING:
            return None
        if before is not None and before.generation == member.generation:
            return member if before.status in LIVING else None
        return member if member.status_age_seconds < time.monotonic() - self._begun else None


def check_turn(job: str, among: object, *, names_candidates: bool) -> None:
    """Refuse a question that all clients of a node would answer with yes."""
    checked.text("job", job)
    if not names_candidates or not isinstance(among, Mapping | LastingStream | None):
        raise checked.refused(
            "among",
            "must say who could do the job: this program's registration, or the tags of nodes with one such program "
            "each, for a client with the address of its own node alone",
        )


def check_ready(status: Status) -> None:
    """Refuse a node that may know nobody else yet, and would give all turns to itself."""
    if not status.ready:
        raise UnavailableError(
            f"the node cannot say whose turn it is: it {status.not_ready_reason}", reason=Reason.NOT_READY
        )


def chosen(job: str, names: Iterable[str]) -> str | None:
    """The first owner of a job by rendezvous hashing, as in `gossip_grpc.ring`; None if there is nobody."""
    return min(names, key=lambda name: xxh3_64_intdigest(job.encode(), xxh3_64_intdigest(name.encode())), default=None)
