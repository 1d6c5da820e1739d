"""The deciding member's side of `strict_conditions`: no acknowledged conditional write of the site is ever lost.

A member that wrongly believes that it decides would write with the newest clock, and so erase the updates of the member
that has replaced it. These rules make such a write lose instead. They are the two phases of Paxos (Lamport, "Paxos Made
Simple", 2001), with the Lamport clock as the ballot. Records, merges and gossip stay as they are, and there is no log.

1. **Reserve.** The member asks the voters for the range from its clock to about a second later. A voter refuses if it
   has promised a part of that range to another member (promises.py).
2. **Catch up.** A voter's grant counts only once the member has fetched all writes that the voter had.
3. **Write within the range.** The member decides only while a quorum's grants cover the clock of its next write.
4. **Confirm.** The client hears of success only when a quorum has stored the write under a grant that covers its clock.

The quorum that confirmed a write shares a voter with the quorum of any other write, and that voter's ranges follow each
other. So the other write either has a lower clock and loses, or was decided by a member that had the confirmed write.
No timeout matters for that, and the choice of the deciding member only avoids duels. One request carries rules 1 and 4,
so any number of concurrent writes need one round trip. Between writes the member renews its range, but only for
`KEEP_SECONDS`, because each renewal is a commit at each voter. The first write after that needs two round trips.

The voters change by joint consensus (Ongaro and Ousterhout, 2014), and each version is written like any other write:

5. **Change the voters in two steps.** The member first writes a version that needs quorums of the former and of the new
   voters. It drops the former ones once both quorums have confirmed that version, and the new voters among them have
   fetched all its writes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import inf

from gossip_grpc.common.backoff import Backoff
from gossip_grpc.core.conditions.promises import Promises
from gossip_grpc.core.conditions.site_voters import VoterRules
from gossip_grpc.core.members.membership import Membership, MemberState
from gossip_grpc.core.messages import Call, DecisionProgress, Outbox, PushRequest
from gossip_grpc.core.model.atomic_batches import MAX_ATOMIC_BYTES
from gossip_grpc.core.model.lamport import TICKS_PER_SECOND
from gossip_grpc.core.model.promise import SiteVoters, Vote, VoteRequest
from gossip_grpc.core.model.records import Origin, Record, value_bytes_of
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.catch_up import CatchUp
from gossip_grpc.core.sync.scheduler import Scheduler

MIN_RANGE, MAX_RANGE, RANGE_PER_ROUND_TRIP = 1.0, 10.0, 3.0
"""Seconds of clock in a range. It must outlast the round trip of its request, but a successor's clock jumps by it."""

DEMAND_SECONDS = 0.5
"""Seconds for which a member keeps reserving after it has made a call wait."""

KEEP_SECONDS, RENEW_INTERVAL = 30.0, 0.75 * MIN_RANGE
"""Seconds after a write for which a member renews its range, and seconds between two renewals."""

RETRY_BACKOFF = Backoff(0.01, 1.0)
"""Seconds before a voter is asked again that has not responded, has refused, or is still catching up."""

OUTBID_BACKOFF, OUTBID_RESET = Backoff(0.02, 1.0), 5.0
"""Seconds before a member raises its clock above another one's range, and quiet seconds that reset this backoff.

The first delay lets a predecessor confirm its last writes. Later ones keep a duel from running the clocks far ahead.
"""

MAX_REQUEST_RECORDS = 150
"""Records after which a request takes no further writes. The same applies after `MAX_ATOMIC_BYTES` of values."""

LOST_MAJORITY_EVENT = "most voters of this site have lost their data or were removed; conditional writes may be lost"
"""Log event: the guarantee had no majority to rest on."""


@dataclass(slots=True, eq=False)
class DecidedWrite:
    """A change that has been written, and whose client is waiting for the outcome.

    Attributes:
        records: the written records; none if the change only deletes keys that have no value.
        clock: the clock of these records.
        time: when it was written.
        deadline: when its client stops waiting.
        is_confirmed: None while the voters may still confirm it. Without `strict_conditions` it is True at once.
        votes: the voters that have responded: each with its generation if it has confirmed the write, otherwise None.
    """

    records: list[Record]
    clock: int
    time: float
    deadline: float
    is_confirmed: bool | None = True
    votes: dict[str, Origin | None] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class _Grant:
    """One uninterrupted promise of a voter to this node."""

    voter: Origin
    vote: Vote
    catch_up: CatchUp | None  # None for this node's own vote

    def covers(self, clock: int) -> bool:
        return self.vote.promise.floor <= clock <= self.vote.promise.ceiling


@dataclass(slots=True, eq=False)
class _Voter:
    """What this node knows of one voter, and its one request in flight."""

    grant: _Grant | None = None
    refused_until: int = 0  # the ceiling of another member's range
    call: Call | None = None
    writes: list[DecidedWrite] = field(default_factory=list)  # of that call
    sent_at: float = 0.0
    round_trip: float = 0.0
    retries: int = 0
    retry_at: float = -inf


class Reservation:
    """The grants that one node holds, and the writes that it is confirming.

    Attributes:
        deadline: when `advance` must be called again, unless an input comes first.
        unconfirmed: the writes that are waiting for a quorum, oldest first.
        is_active: whether `advance` has anything to do.
    """

    def __init__(
        self,
        store: Store,
        membership: Membership,
        scheduler: Scheduler,
        rules: VoterRules,
        promises: Promises,
        outbox: Outbox,
    ) -> None:
        self.deadline = inf
        self.unconfirmed: list[DecidedWrite] = []
        self.is_active = False
        self._store = store
        self._membership = membership
        self._scheduler = scheduler
        self._rules = rules
        self._promises = promises
        self._outbox = outbox
        self._origin = store.origin
        self._voters: dict[str, _Voter] = {}
        self._demand_until = self._keep_until = -inf
        self._renew_at = inf
        self._outbid_at, self._outbids, self._last_outbid = inf, 0, -inf

    # Rules 1 to 3

    def try_reserve(self, now: float) -> bool:
        """Return whether this node may write now. If not, it reserves a range, and reports `DecisionProgress`."""
        self._store.clock.tick(self._store.unix_time)  # the write's clock is now known, and the range begins there
        if not self.is_reserved():
            self._demand_until = now + DEMAND_SECONDS
            self.advance(now, is_deciding=True)
        return self.is_reserved()

    def is_reserved(self) -> bool:
        """Whether the next write may be made."""
        return self._origin == self._store.origin and bool(self._rules.voters.clock) and self._holds_next_clock()

    def list_missing(self) -> list[str]:
        """Return the voters whose grants this node lacks for its next write."""
        granting = {grant.voter.node_id for grant in self._list_grants() if self.allows_next_write(grant)}
        return [name for name in self._rules.list_asked() if name not in granting]

    def _holds_next_clock(self) -> bool:
        return self._has_quorum(self.allows_next_write)

    def allows_next_write(self, grant: _Grant) -> bool:
        """Whether a grant counts for the next write."""
        return grant.covers(self._store.clock.time + 1) and self.has_writes_of(grant)

    def has_writes_of(self, grant: _Grant) -> bool:
        """Whether this node has all that the voter had confirmed before it granted its range."""
        return grant.catch_up is None or grant.catch_up.is_done

    def _has_quorum(self, counts: Callable[[_Grant], bool]) -> bool:
        return self._rules.is_quorum({grant.voter for grant in self._list_grants() if counts(grant)})

    def _list_grants(self) -> list[_Grant]:
        return [voter.grant for voter in self._voters.values() if voter.grant is not None]

    # Rule 4

    def confirm_write(self, write: DecidedWrite) -> None:
        """Begin to collect the votes for a write that was just made. `DecisionProgress` reports the outcome."""
        write.is_confirmed = None
        self.unconfirmed.append(write)
        self._keep_until, self._renew_at = write.time + KEEP_SECONDS, write.time + RENEW_INTERVAL
        self.is_active = True

    def is_confirmation(self, grant: _Grant | None, write: DecidedWrite) -> bool:
        """Whether a voter that has stored a write counts for it."""
        return grant is not None and grant.covers(write.clock)

    def _settle_writes(self, now: float) -> None:
        asked = self._rules.list_asked()
        known = {origin.node_id: origin for origin in (*self._rules.voters.former, *self._rules.voters.current)}
        for write in self.unconfirmed:
            confirmers = {origin for origin in write.votes.values() if origin is not None}
            undecided = {known.get(name, Origin(name, 0)) for name in asked if name not in write.votes}
            if self._rules.is_quorum(confirmers):
                write.is_confirmed = True
            elif now >= write.deadline or not self._rules.is_quorum(confirmers | undecided):
                write.is_confirmed = False
        self._outbox.add(*(DecisionProgress(write) for write in self.unconfirmed if write.is_confirmed is not None))
        self.unconfirmed = [write for write in self.unconfirmed if write.is_confirmed is None]

    # Rule 5

    def _change_voters(self) -> bool:
        """Write the next version of the voters, if one is due. Returns whether it was."""
        voters = self._rules.voters
        if not self._holds_next_clock():
            return False
        if not voters.former:
            wanted = self._rules.select_voters({grant.voter.node_id: grant.voter for grant in self._list_grants()})
            if wanted == voters.current:
                return False
            if 2 * sum(grant.voter in voters.current for grant in self._list_grants()) < len(voters.current):
                self._outbox.notice(LOST_MAJORITY_EVENT, "warning")
            self.write_voters(wanted, voters.current)
        elif self._has_quorum(self.has_confirmed_change):
            self.write_voters(voters.current, ())
        elif not self._has_quorum(lambda grant: grant.covers(voters.clock)):
            # As in Raft, a version of an earlier range could still be replaced, however many voters store it.
            self.write_voters(voters.current, voters.former)
        else:
            return False
        return True

    def write_voters(self, current: tuple[Origin, ...], former: tuple[Origin, ...]) -> None:
        """Write a version of the voters, within the reserved range."""
        self._promises.learn_voters(SiteVoters(self._store.clock.tick(), current, former))

    def has_confirmed_change(self, grant: _Grant) -> bool:
        """Whether a voter counts for the first step of a change."""
        voters, vote = self._rules.voters, grant.vote
        has_data = vote.has_caught_up or grant.voter not in voters.current
        return vote.promise.voters == voters and grant.covers(voters.clock) and has_data

    # Requests

    def advance(self, now: float, *, is_deciding: bool) -> None:
        """Send the requests that are due, and draw the conclusions from the votes so far."""
        if self._origin != self._store.origin:  # the promises were made to the earlier generation
            self._origin, self._voters = self._store.origin, {}
        is_awaited = is_deciding and now < self._demand_until
        is_changing = is_deciding and self._rules.is_change_due()
        self.deadline = inf
        if is_awaited or is_changing:
            self._outbid_if_due(now)
        self._ask_voters(now, reserves=is_awaited or is_changing)
        while (is_awaited or is_changing) and self._change_voters():
            self._ask_voters(now, reserves=True)
        if now >= self._renew_at:
            self._renew_range(now, is_deciding=is_deciding)
        self._settle_writes(now)
        if is_awaited and self.is_reserved():
            self._demand_until = -inf
            self._outbox.add(DecisionProgress(None))
        self.is_active = is_awaited or is_changing or bool(self.unconfirmed)
        self.deadline = min([self.deadline, self._renew_at, *(write.deadline for write in self.unconfirmed)])

    def _renew_range(self, now: float, *, is_deciding: bool) -> None:
        """Extend the grants that this node holds. A voter that has refused is asked again only for a write."""
        if not is_deciding or now >= self._keep_until:
            self._renew_at = inf
            return
        self._renew_at = now + RENEW_INTERVAL
        self._store.clock.tick(self._store.unix_time)
        for name, voter in self._voters.items():
            if voter.grant is not None and name == self._origin.node_id:
                self._vote_locally(voter, now, reserves=True)
            elif voter.grant is not None and voter.call is None:
                self._send_request(name, voter, [], now)

    def _outbid_if_due(self, now: float) -> None:
        """Raise the clock above the ranges of other members, unless a quorum has granted a range without that."""
        clock = self._store.clock
        ceiling = max((voter.refused_until for voter in self._voters.values()), default=0)
        if ceiling <= clock.time or self._has_quorum(lambda grant: grant.covers(clock.time + 1)):
            self._outbid_at = inf
        elif self._outbid_at == inf:
            self._outbids = self._outbids + 1 if now < self._last_outbid + OUTBID_RESET else 0
            self._outbid_at = now + OUTBID_BACKOFF.delay(self._outbids)
        elif now >= self._outbid_at:
            clock.witness(ceiling)
            self._outbid_at, self._last_outbid = inf, now
        self.deadline = self._outbid_at

    def _ask_voters(self, now: float, *, reserves: bool) -> None:
        rules, asked = self._rules, self._rules.list_asked()
        needs_leaving = not rules.is_quorum(rules.list_running().values())
        for name in sorted({*asked, *self._voters}):
            voter = self._voters.setdefault(name, _Voter())
            is_outdated = voter.grant is not None and voter.grant.vote.promise.voters < rules.voters
            if name not in asked and not is_outdated:  # a former voter still hears that it was dropped
                del self._voters[name]
            elif name == self._origin.node_id:
                self._vote_locally(voter, now, reserves=reserves)
            elif self._membership.status(name) is MemberState.DEAD or self._membership.directory.address(name) is None:
                voter.grant = None
            elif needs_leaving or is_outdated or not rules.has_left(name):
                self._ask_voter(name, voter, now, reserves=reserves or is_outdated)

    def _vote_locally(self, voter: _Voter, now: float, *, reserves: bool) -> None:
        """This node's own vote counts at once, because no write leaves the node before the promise is on its disk."""
        writes = [write for write in self.unconfirmed if self._origin.node_id not in write.votes]
        if writes or reserves:
            vote = self._promises.vote(self._origin, self._build_request(writes), now)
            self._record_vote(voter, self._origin, vote, writes)

    def _ask_voter(self, name: str, voter: _Voter, now: float, *, reserves: bool) -> None:
        grant, clock = voter.grant, self._store.clock.time + 1
        if grant is not None and grant.catch_up is not None and reserves and not grant.catch_up.advance(now):
            self.deadline = min(self.deadline, grant.catch_up.deadline)
        writes = _select_writes(write for write in self.unconfirmed if name not in write.votes)
        if grant is None:
            wants_vote = clock > voter.refused_until
        else:
            is_changing = bool(self._rules.voters.former) and grant.covers(self._rules.voters.clock)
            wants_vote = (
                not grant.covers(clock)
                or grant.vote.promise.voters < self._rules.voters
                or (is_changing and not self.has_confirmed_change(grant))
            )
        if voter.call is not None or not (writes or (reserves and wants_vote)):
            return
        if now < voter.retry_at:
            self.deadline = min(self.deadline, voter.retry_at)
        else:
            self._send_request(name, voter, writes, now)

    def _send_request(self, name: str, voter: _Voter, writes: list[DecidedWrite], now: float) -> None:
        records = [record for write in writes for record in write.records]
        request = PushRequest(records, vote=self._build_request(writes))
        voter.call, voter.writes, voter.sent_at = Call(self._membership.directory.peer(name), request), writes, now
        self._outbox.add(voter.call)

    def _build_request(self, writes: list[DecidedWrite]) -> VoteRequest:
        clock = self._store.clock.time + 1
        round_trip = max(voter.round_trip for voter in self._voters.values())
        seconds = min(max(MIN_RANGE, RANGE_PER_ROUND_TRIP * round_trip), MAX_RANGE)
        floor = writes[0].clock if writes else clock
        return VoteRequest(floor, clock + round(seconds * TICKS_PER_SECOND), self._rules.voters)

    def on_vote(self, call: Call, sender: Origin | None, vote: Vote | None, now: float) -> None:
        """Handle the response to a request. `vote` is None if the call has failed, or the member does not vote."""
        name = call.peer.node_id or ""
        voter = self._voters.get(name)
        if voter is None or voter.call is not call:
            return
        voter.call, self.is_active = None, True
        if sender is None or sender.node_id != name or vote is None:
            voter.grant, voter.round_trip = None, 0.0
            is_progress = False
        else:
            voter.round_trip = now - voter.sent_at
            self._promises.learn_voters(vote.promise.voters)
            self._record_vote(voter, sender, vote, voter.writes)
            is_progress = bool(voter.writes) or vote.has_caught_up or not vote.promise.voters.former
        voter.retry_at = -inf if is_progress else now + RETRY_BACKOFF.delay(voter.retries)
        voter.retries, voter.writes = 0 if is_progress else voter.retries + 1, []

    def _record_vote(self, voter: _Voter, sender: Origin, vote: Vote, writes: list[DecidedWrite]) -> None:
        promise, grant = vote.promise, voter.grant
        if promise.holder != self._origin:
            voter.grant, voter.refused_until = None, promise.ceiling
        elif grant is not None and (grant.voter, grant.vote.promise.floor) == (sender, promise.floor):
            grant.vote = vote
        else:
            catch_up = None if sender == self._origin else CatchUp(self._scheduler, self._membership, sender)
            voter.grant = _Grant(sender, vote, catch_up)
        for write in writes:
            write.votes[sender.node_id] = sender if self.is_confirmation(voter.grant, write) else None


def _select_writes(writes: Iterable[DecidedWrite]) -> list[DecidedWrite]:
    """Return the first writes that fit into one message, in which no key may appear twice."""
    selected: list[DecidedWrite] = []
    keys: set[object] = set()
    size = 0
    for write in writes:
        is_full = len(keys) + len(selected) >= MAX_REQUEST_RECORDS or size >= MAX_ATOMIC_BYTES
        if is_full or any(record.slot in keys for record in write.records):
            break
        selected.append(write)
        keys.update(record.slot for record in write.records)
        size += sum(value_bytes_of(record.kind, record.slot, record.content) for record in write.records)
    return selected
