"""Session tokens, which give a client consistent reads and writes when it switches nodes.

A token lists the writes that the client has made or read, and their highest Lamport clock. A node serves a call only
once its coverage includes those writes and its clock has reached the token's. A read then reflects those writes
(read-your-writes, monotonic reads), and a new write wins over them (writes follow reads).

A node's clock is at least that of every write it covers, so it has usually reached the token's clock already. Only a
token without writes, from a call that changed nothing, advances the clock.

A call that must wait makes its node sync with the writer of the missing dots. The node takes the writes for lost if
they stay missing while their writer is dead, has left or has a newer generation.

Clients are trusted less than peers, so a token cannot push the clock far ahead (model/lamport.py). Beyond that limit
the node ignores a clock that is a plausible time, so that a wrong wall clock blocks no client, and rejects any other
with CLOCK_POISON. After an ignored clock, the next write may lose to one that the earlier call found at its node.
"""

from typing import NamedTuple

from gossip_grpc.common.session_tokens import MAX_EXACT_DOTS, EventRange, join
from gossip_grpc.core.model.records import Dot
from gossip_grpc.core.model.version_vector import Coverage


class Session(NamedTuple):
    """A decoded session token.

    Attributes:
        clock: the highest Lamport clock of the session's writes.
        dots: individual writes, the most recently seen last.
        complete: version vector entries. Each stands for all writes of its origin up to its sequence.
        events: the events among the writes. Only a wait for copies uses them, and `merge` drops them.
    """

    clock: int = 0
    dots: tuple[Dot, ...] = ()
    complete: tuple[Dot, ...] = ()
    events: tuple[EventRange, ...] = ()

    def merge(self, other: Session, exact: int = MAX_EXACT_DOTS) -> Session:
        """Return a token that requires the writes of both tokens (see session_tokens.py)."""
        dots, complete = join((*self.dots, *other.dots), (*self.complete, *other.complete), exact)
        return Session(max(self.clock, other.clock), dots, complete)

    def missing_from(self, coverage: Coverage) -> Session:
        """Return the part of this session that a coverage lacks or has marked as lost."""
        return Session(
            self.clock,
            tuple(dot for dot in self.dots if not coverage.covers(*dot) or coverage.has_lost(*dot)),
            tuple(end for end in self.complete if coverage.sequence(end.origin) < end.sequence),
        )

    def lost_dots(self, coverage: Coverage) -> list[Dot]:
        """Return the session's writes that were lost in a crash: they are covered, but no node has them."""
        return [dot for dot in self.dots if coverage.has_lost(*dot)]

    def is_covered_by(self, coverage: Coverage) -> bool:
        """Whether a coverage has all of the session's writes, and none of them is lost."""
        for origin, sequence in self.complete:  # runs in every client call, so it avoids generators
            if coverage.sequence(origin) < sequence:
                return False
        for origin, sequence in self.dots:
            if not coverage.covers(origin, sequence) or coverage.has_lost(origin, sequence):
                return False
        return True

    def describe_writes(self) -> list[str]:
        """Format each write as `node/generation:sequence`, and each vector entry as `node/generation:1-sequence`."""
        return [*map(str, self.dots), *(f"{end.origin}:1-{end.sequence}" for end in self.complete)]
