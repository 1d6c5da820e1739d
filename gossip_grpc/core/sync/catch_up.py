"""Fetches everything that one member holds, with anti-entropy rounds that begin from now on.

An earlier round, or a heartbeat with an equal hash, proves nothing about now: it may have waited in a queue.
"""

from math import inf

from gossip_grpc.common.backoff import Backoff
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.messages import Round
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.sync.scheduler import Scheduler

ROUND_BACKOFF = Backoff(0.005, 0.5)
"""Seconds between attempts. A round does not start, or does not fetch, while another one is fetching."""


class CatchUp:
    """One attempt to get the writes of one generation of a member.

    Attributes:
        deadline: when `advance` should be called again, unless an input comes first.
    """

    def __init__(self, scheduler: Scheduler, membership: Membership, member: Origin) -> None:
        self.deadline = -inf
        self._scheduler = scheduler
        self._membership = membership
        self._member = member
        self._round: Round | None = None
        self._retry_at = -inf
        self._attempts = 0

    @property
    def is_done(self) -> bool:
        """Whether this node has all writes that the member had when this object was created."""
        return self._round is not None and self._round.synced_with == self._member

    def advance(self, now: float) -> bool:
        """Start a round if one is needed and due, and return `is_done`."""
        scheduler, name = self._scheduler, self._member.node_id
        is_running = self._round is not None and scheduler.active_rounds.get(self._round.key) is self._round
        if self.is_done or is_running or self._membership.directory.address(name) is None:
            self.deadline = inf
            return self.is_done
        if now >= self._retry_at:
            self._round = scheduler.start_round(self._membership.directory.peer(name), now, fetch=True)
            self._retry_at = now + ROUND_BACKOFF.delay(self._attempts)
            self._attempts += 1
        self.deadline = self._retry_at
        return False
