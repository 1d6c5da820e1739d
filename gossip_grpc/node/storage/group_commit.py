"""Decides how long a commit waits for further writers. This module does no IO.

A commit takes the changes that arrived during the previous one. On a fast disk those are few, because gRPC delivers
calls one at a time, and each commit then costs more CPU than its writes. A fixed delay would form larger groups, but
would also slow down a few callers, who can never fill them.

So a commit waits only for writers that are known to exist: all but one of those that were waiting when the previous
commit ended. One or two callers are never delayed. With more callers, the group grows for as long as several of them
arrive during a commit. The wait also ends as soon as writers stop arriving, as at the end of a burst.
"""

import math
from collections import deque

MAX_WRITER_GAP = 0.005
"""Seconds for which a commit waits for its next writer."""

MAX_GROUP_DELAY = 0.02
"""Seconds for which the first writer of a commit waits at most."""

GROUP_SIZE_TTL = 0.02
"""Seconds after a commit for which its writers are expected to write again."""


class GroupCommit:
    """The writers that wait for one storage. Tickets are those of `Storage.submit`.

    Attributes:
        deadline: the time at which these writers need the next commit to start.
    """

    def __init__(self) -> None:
        self.deadline = self._latest_start = math.inf
        self._tickets: deque[int] = deque()  # one for each waiting writer
        self._started_ticket = 0
        self._writers = 0  # of the next commit
        self._expected_writers = 0
        self._expires_at = -math.inf

    def record_writer(self, ticket: int, now: float, count: int = 1) -> None:
        """Count one or more writers that wait for a ticket, and move the deadline."""
        self._tickets.extend([ticket] * count)
        if ticket <= self._started_ticket:
            return
        self._writers += count
        expects_more = self._writers < self._expected_writers and now < self._expires_at
        self._latest_start = min(self._latest_start, now + MAX_GROUP_DELAY if expects_more else now)
        self.deadline = min(self._latest_start, now + MAX_WRITER_GAP)

    def start_commit(self, ticket: int) -> None:
        """A commit has taken the changes up to a ticket."""
        self._started_ticket, self._writers = ticket, 0
        self.deadline = self._latest_start = math.inf

    def end_commit(self, ticket: int, now: float) -> None:
        """The changes up to a ticket are on disk, or their writers have been told of a failure."""
        self._expected_writers, self._expires_at = len(self._tickets) - 1, now + GROUP_SIZE_TTL
        self._tickets = deque([awaited for awaited in self._tickets if awaited > ticket])
