"""A voter's side of `strict_conditions`: it promises each range of clock values to one member (reservation.py)."""

from __future__ import annotations

from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.model.promise import Promise, SiteVoters, Vote, VoteRequest
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.catch_up import CatchUp
from gossip_grpc.core.sync.scheduler import Scheduler


def grant_range(promise: Promise, sender: Origin, request: VoteRequest) -> Promise:
    """Return the promise after a request. The ranges of different holders never overlap."""
    if promise.holder == sender:
        return promise._replace(ceiling=max(promise.ceiling, request.ceiling))
    if request.floor > promise.ceiling:
        return promise._replace(holder=sender, floor=request.floor, ceiling=request.ceiling)
    return promise


class Promises:
    """The promise of one node, which its store persists."""

    def __init__(self, store: Store, membership: Membership, scheduler: Scheduler) -> None:
        self._store = store
        self._membership = membership
        self._scheduler = scheduler
        self._catch_up: tuple[Origin, SiteVoters, CatchUp] | None = None

    def learn_voters(self, voters: SiteVoters) -> None:
        """Keep the newer version of the voters."""
        if voters > self._store.promise.voters:
            self._store.save_promise(self._store.promise._replace(voters=voters))

    def vote(self, sender: Origin, request: VoteRequest, now: float) -> Vote:
        """Handle a request, after the records that came with it have been merged."""
        self.learn_voters(request.voters)
        promise = grant_range(self._store.promise, sender, request)
        self._store.save_promise(promise)
        is_asked = promise.holder == sender and promise.voters == request.voters and bool(promise.voters.former)
        return Vote(promise, has_caught_up=is_asked and self._catch_up_with(sender, promise.voters, now))

    def _catch_up_with(self, holder: Origin, voters: SiteVoters, now: float) -> bool:
        """Fetch the writes that the former voters have confirmed. The holder asks again until that is done."""
        if holder == self._store.origin:
            return True
        if self._catch_up is None or self._catch_up[:2] != (holder, voters):
            self._catch_up = holder, voters, CatchUp(self._scheduler, self._membership, holder)
        return self._catch_up[2].advance(now)
