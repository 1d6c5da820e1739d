"""What a voter stores for `strict_conditions`, and what it exchanges with the deciding member (core/conditions/)."""

from __future__ import annotations

from typing import NamedTuple

from gossip_grpc.core.model.records import Origin


class SiteVoters(NamedTuple):
    """One version of the voters whose majority confirms a site's conditional writes. The higher tuple is the newer.

    Attributes:
        clock: the Lamport clock at which a deciding member wrote this version; 0 if no version is known.
        current: the voters, sorted. A vote belongs to one generation, so a node that loses its data is a new voter.
        former: the voters that `current` is replacing, which still count too. Empty unless a change is in progress.
    """

    clock: int = 0
    current: tuple[Origin, ...] = ()
    former: tuple[Origin, ...] = ()


class Promise(NamedTuple):
    """A voter's promise to confirm only one member's writes in a range of clock values.

    Attributes:
        holder: that member; None if the voter has promised nothing yet.
        floor: the first clock of the range. It stays the same for as long as the holder does.
        ceiling: the last clock of the range. It never decreases.
        voters: the newest version that the voter knows.
    """

    holder: Origin | None = None
    floor: int = 0
    ceiling: int = 0
    voters: SiteVoters = SiteVoters()


class VoteRequest(NamedTuple):
    """Asks a voter to promise a range of clock values to the sender. Writes to confirm travel in the same push."""

    floor: int
    ceiling: int
    voters: SiteVoters


class Vote(NamedTuple):
    """A voter's response, which may be sent only once the voter's whole state is on its disk.

    Attributes:
        promise: the voter's promise after the request. The request was granted if its sender is the holder.
        has_caught_up: whether the voter has all writes that the sender had when it asked with `promise.voters`.
    """

    promise: Promise
    has_caught_up: bool = False
