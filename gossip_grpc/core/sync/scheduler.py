"""The gossip scheduler: picks a peer on a timer, pulls and merges what it lacks, and pushes what the peer lacks.

This is push-pull anti-entropy (Demers et al., "Epidemic Algorithms for Replicated Database Maintenance", 1987). It
repairs whatever the broadcast of new writes (broadcast.py) has missed. One round, as its initiator runs it:

1. **Timer** (`tick`). A round is due every `gossip_interval`, with jitter. An idle or overloaded node skips most of
   them (pacing.py).
2. **Select a peer** (`start_rounds`), at random or round-robin among the reachable ones.
3. **Compare** (`start_round`, `on_digest_reply`). Send the hash of the local *digest*: the version vector, which lists
   the writes that a node has seen, and a checksum (fingerprint) of its records. If the peer has the same hash, the
   round ends. Otherwise the peer returns its digest, and the two version vectors show which side lacks writes.
4. **Pull and merge** (`begin_delta`, `merge_chunk`, `end_delta`). If this node lacks writes, send the local digest. The
   peer streams a *delta*: the records of those writes, in chunks.
5. **Push** (`_on_delta_merged`, `on_delta_pushed`). If the peer lacks writes, send it a delta, which it merges in the
   same way.

The `pull` strategy omits step 5, and `push` omits step 4. If the version vectors are equal but the checksums differ,
the replicas have diverged, and both sides exchange all records (a *repair*). Leases have a checksum of their own
(lease_check.py).

Between sites, only gateways transfer data (site_rules.py), in rounds that sites/site_sync.py starts.

**The Lamport-clock merge.** Each node has one Lamport clock. A local write increments it, and stamps the record with
the result. For each received record of a write that it has not seen, a node

- adds the write to its version vector;
- sets `clock = max(clock, record.clock)`, so that its next write is ordered after everything it has seen;
- keeps the record if it wins against the local one. For a key, the higher `(clock, node id, generation)` wins.

For example, A holds `x=1` at clock 3 and pulls `x=2` at clock 7 from B. A keeps `x=2` and moves its clock to 7, so its
next write of `x` gets clock 8 and wins on both nodes. Counters and sets have their own merge rules
(crdt/counter/pn_counter.py, crdt/or_set.py). Every rule is commutative and idempotent, so nodes converge whatever the
order of their rounds.

The scheduler does no IO. It queues each request as a `Call`, and the engine passes the response to the next step. The
responder's side is `Engine.on_pull` and `Engine.on_push_chunk`.
"""

import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import filterfalse
from typing import cast

from gossip_grpc.core.crdt.lease_sums import LeaseChecksum
from gossip_grpc.core.liveness.failure_detection import GONE_STATES, FailureDetection
from gossip_grpc.core.liveness.local_health import TIMEOUT_MULTIPLIER
from gossip_grpc.core.members.membership import Membership, Peer
from gossip_grpc.core.members.peer_selection import (
    RoundRobin,
    SelectorKind,
    select_stopped_peer,
    select_unreachable_peer,
)
from gossip_grpc.core.messages import (
    Call,
    GossipStats,
    Outbox,
    PullReply,
    PullRequest,
    PushReply,
    PushRequest,
    Round,
    Stage,
)
from gossip_grpc.core.model.loop_lag import LoopLagDetector
from gossip_grpc.core.model.promise import list_group_origins
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.node.lifecycle import Lifecycle
from gossip_grpc.core.replica.digests import Chunk, Comparison, Delta, Digest, Strategy, compare_digests, hash_digest
from gossip_grpc.core.replica.session import Session
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.confirmations import Confirmations
from gossip_grpc.core.sync.inbound import Inbound
from gossip_grpc.core.sync.lease_check import LeaseCheck
from gossip_grpc.core.sync.pacing import SLOW_RESPONSE_THRESHOLD, QuietPeriod, RoundBackoff, SeedRotation
from gossip_grpc.core.sync.site_rules import SiteRules

ROUND_JITTER = 0.2
"""Each interval between rounds varies randomly by up to this fraction, so that nodes do not synchronize."""

BOOTSTRAP_INTERVAL = 0.25
"""Seconds between rounds while the node is joining."""

FULL_DIGEST_PERIOD = 10
"""While tombstones wait to become causally stable (model/tombstones.py), one round in this many requests the peer's
digest even if the hashes are equal.
"""

MAX_CONTEXT_ORIGINS = 1_000
"""Maximum number of origins (writers: a node id and a generation) whose causal context is requested in one round."""

MAX_UNSHARED_ORIGINS = 16
"""Maximum number of recently changed origins that the peer is asked to list in its digest.

A large digest lists only some origins and hashes the rest, so it cannot be decoded if an unlisted origin differs.
"""

MAX_RESPONSE_TIMEOUT = 60.0
"""Seconds that a peer may take to respond.

A network partition fails the call much sooner, so this limit is for overloaded peers. If callers gave up and retried
earlier, such a peer would only ever serve abandoned calls.
"""

MAX_UNANSWERED_ROUNDS = 3
"""After this many rounds without a response, each interval adds a round with a peer that was recently heard from."""

MAX_RECENT_PEERS = 8
"""Number of recently heard peers that are remembered for those rounds."""

WARN_AFTER_LOST_TRANSFERS = 3
"""Consecutive failed pulls or pushes after which a warning is logged."""

SESSION_FETCH_INTERVAL = 0.2
"""Minimum seconds between rounds with the same peer on behalf of waiting sessions."""

TRANSFERS_LOST_EVENT = (
    "peers answer, but data does not get through; check for dropped large packets (MTU) or an overloaded host"
)
"""Log event: digest exchanges succeed, but the transfers that follow them fail."""

DIVERGED_EVENT = "fingerprints differ at equal coverage; exchanging everything"
"""Log event: a repair starts."""

LEASES_DIVERGED_EVENT = "values that expire differ at equal coverage; exchanging everything"
"""Log event: a repair starts because of leases."""


class RoundTimer:
    """Decides when the next gossip round is due.

    Args:
        interval: mean seconds between rounds.
        has_seeds: whether the node must join a cluster. Its first round is then due immediately, and otherwise at a
            random point of the first interval.

    Attributes:
        deadline: when the next round is due.
    """

    def __init__(self, interval: float, rng: random.Random, now: float, *, has_seeds: bool) -> None:
        self.deadline = now if has_seeds else now + rng.random() * interval
        self._interval = interval
        self._rng = rng

    def schedule_next(self, now: float, stage: Stage) -> None:
        """Set the deadline to one jittered interval from now. A joining node uses a shorter interval."""
        if stage.leaving:  # it starts no rounds, so it needs no jitter
            self.deadline = now + self._interval
            return
        interval = self._interval if stage.ready else BOOTSTRAP_INTERVAL
        self.deadline = now + interval * self._rng.uniform(1 - ROUND_JITTER, 1 + ROUND_JITTER)

    def align_with(self, wakeup: float, now: float) -> None:
        """Move the deadline to a time at which the node wakes up anyway, if that is about one interval away.

        Waking up is most of an idle node's CPU time. An earlier wakeup pulls the deadline forward until the two meet.
        """
        if wakeup <= now + self._interval * (1 + ROUND_JITTER):
            self.deadline = max(wakeup, now + self._interval * (1 - ROUND_JITTER))

    def fire_now(self, now: float) -> None:
        """Make the next round due immediately."""
        self.deadline = min(self.deadline, now)


class Scheduler:
    """Starts the gossip rounds of one node, and takes each through its steps.

    Args:
        timer: decides when a round is due.
        lag: tells whether this node is behind.
        selector: how the peer of a round is selected.
        strategy: whether rounds pull, push, or do both.

    Attributes:
        timer: decides when a round is due.
        active_rounds: the rounds in progress, by peer address. A one-way push has a key of its own.
        confirmations: the writes that the digests of peers have shown to exist elsewhere.
        lease_check: the differences between this node's leases and those of its neighbours.
        last_success: the time and peer of the last successful round.
    """

    def __init__(
        self,
        store: Store,
        membership: Membership,
        failure_detection: FailureDetection,
        lifecycle: Lifecycle,
        inbound: Inbound,
        outbox: Outbox,
        stats: GossipStats,
        *,
        timer: RoundTimer,
        lag: LoopLagDetector,
        selector: SelectorKind,
        strategy: Strategy,
        rng: random.Random,
    ) -> None:
        self.timer = timer
        self.active_rounds: dict[str, Round] = {}
        self.replicated_at = float("-inf")
        """When a peer was last seen to have all of this node's own writes."""
        self.confirmations = Confirmations(store, membership)
        self.lease_check = LeaseCheck(store)
        self.last_success: tuple[float, str] | None = None
        self._store = store
        self._membership = membership
        self._failure_detection = failure_detection
        self._lifecycle = lifecycle
        self._inbound = inbound
        self._outbox = outbox
        self._stats = stats
        self._strategy = strategy
        self._select_peer: Callable[[tuple[str, ...]], str] = (
            rng.choice if selector is SelectorKind.RANDOM else RoundRobin(rng).select
        )
        self._rng = rng
        self._backoff, self._retry_backoff, self._recent_backoff = (RoundBackoff(lag) for _ in range(3))
        self._seed_rotation = SeedRotation(lag)
        self._seed_turns: set[str] = set()  # addresses whose next retry is a call to a seed
        self._rounds_started = 0
        self._quiet = QuietPeriod(store.origin.node_id)
        self._unanswered_rounds = 0  # since the last response
        self._recent_peers: dict[str, None] = {}  # an ordered set, most recent last
        self._site_rules = SiteRules(membership)
        self._lost_transfers = 0  # consecutive
        self._cached_digest: tuple[int, Digest] | None = None
        self._session_fetch_times: dict[str, float] = {}  # by peer
        self._session_fallbacks = 0

    # Step 1: the timer

    def tick(self, now: float, maintain: Callable[[float], None]) -> None:
        """Start this interval's rounds if the timer has expired.

        `maintain` is the engine's periodic cleanup. It runs first, so that no round selects a member that is reaped.
        """
        if now < self.timer.deadline:
            return
        lifecycle = self._lifecycle
        if lifecycle.stage.leaving:
            self.timer.schedule_next(now, lifecycle.stage)
            return
        lifecycle.check_timeouts(now)  # may complete the join, which changes the interval
        self.timer.schedule_next(now, lifecycle.stage)
        maintain(now)
        self.start_rounds(now)

    # Step 2: select peers

    def start_rounds(self, now: float) -> None:
        """Start a round with one reachable peer, and sometimes with an unreachable peer or a seed."""
        reachable = self._membership.directory.reachable_peers()
        if reachable and not self._skip_round_if_converged(now):
            if self._try_start(now):
                self.start_round(self._membership.directory.peer(self._select_peer(reachable)), now)
                self._unanswered_rounds += 1
                self._quiet.record_round()
            # If most members have just died, or are forged, random choices would not find a survivor for minutes.
            if (
                self._unanswered_rounds > MAX_UNANSWERED_ROUNDS
                and (recent := [name for name in self._recent_peers if name in reachable])
                and self._recent_backoff.try_start(now, in_flight=0, peers=len(reachable))
            ):
                self.start_round(self._membership.directory.peer(self._rng.choice(recent)), now)
        recovery = self._lifecycle.lease_recovery
        if (name := recovery.next_peer_to_ask()) is not None and self._membership.is_remote(name):
            # It may be impossible to ask, so assume that the peer has purged everything.
            recovery.record_report(name, self._store.coverage.sequence(self._store.origin), is_final=True)
        elif name is not None and name in reachable:
            self.start_round(self._membership.directory.peer(name), now)
        self._retry_unreachable(len(reachable), now)
        if not self._lifecycle.stage.ready:
            self._call_seeds(now)

    def _retry_unreachable(self, reachable: int, now: float) -> None:
        """Try an unreachable member and a seed. This is how the two sides of a healed partition find each other."""
        directory = self._membership.directory
        name = select_unreachable_peer(directory.unreachable_peers(), reachable, self._rng)
        # A member that restarts without seeds or a disk cannot find its cluster by itself.
        name = name or select_stopped_peer(self._membership.list_stopped_members(now), reachable, self._rng)
        peers = [] if name is None or self._has_lost_address(name) else [self._alternate_with_seed(name)]
        if self._lifecycle.stage.ready and (seeds := self._membership.directory.unreached_seeds()):
            peers.append(Peer(self._rng.choice(seeds)))
        if peers and self._try_start(now, is_retry=True):
            for peer in peers:
                self.start_round(peer, now)

    def _has_lost_address(self, name: str) -> bool:
        """Whether a running member of this site has the address of one that is gone, and would refuse the call."""
        if self._membership.status(name) not in GONE_STATES:
            return False
        directory = self._membership.directory
        local = filterfalse(self._membership.is_remote, directory.reachable_peers())
        return directory.address(name) in (directory.own_address, *map(directory.address, local))

    def _alternate_with_seed(self, name: str) -> Peer:
        """Return the target of a retry. A member at a seed's address may have been replaced by another seed.

        That node refuses the calls for the member, and an address has only one round at a time.
        """
        peer = self._membership.directory.peer(name)
        is_seeds_turn = peer.address in self._seed_turns
        self._seed_turns = (self._seed_turns ^ {peer.address}).intersection(self._membership.directory.seeds())
        return Peer(peer.address) if is_seeds_turn else peer

    def _call_seeds(self, now: float) -> None:
        joining = self._lifecycle.joining
        seeds = list(
            dict.fromkeys(self._membership.directory.unreached_seeds(is_joining=True) + joining.pending_seeds())
        )
        for seed in self._seed_rotation.select_seeds(seeds, now, busy=set(self.active_rounds)):
            self.start_round(Peer(seed), now)
        if self._seed_rotation.has_untried:
            joining.record_activity()  # any seed may have the cluster's data, so do not bootstrap alone yet

    def record_heartbeat(self, *, matches: bool) -> bool:
        """Record whether a heartbeat had the local digest hash, and return whether rounds may still be skipped."""
        monitored, peers = self._failure_detection.detector.peers, self._membership.directory.reachable_peers()
        return self._quiet.record_heartbeat(matches=matches, monitored=len(monitored), peers=len(peers))

    def on_digest_mismatch(self, peer: Peer, now: float) -> None:
        """Start a round with a neighbour whose heartbeats keep showing another digest, if the pacing allows it."""
        # A node has few neighbours, and this one is running, so calls that hang at other peers do not count.
        if self._backoff.try_start(now, in_flight=0, peers=len(self._membership.directory.reachable_peers())):
            self.start_round(peer, now)

    def compare_leases(self, name: str, theirs: LeaseChecksum | None, now: float) -> None:
        """Start a repair with a neighbour whose heartbeats keep showing the local digest, but other leases."""
        if self.lease_check.is_repair_due(name, theirs, now) and self._site_rules.may_repair_with(name):
            self.start_round(self._membership.directory.peer(name), now, fetch=True, repairs_leases=True)

    def _try_start(self, now: float, *, is_retry: bool = False) -> bool:
        """Ask the pacing for a round. Calls that hang at dead members must not block those to live ones."""
        reachable = self._membership.directory.reachable_peers()
        in_flight = sum((one.peer.node_id not in reachable) == is_retry for one in self.active_rounds.values())
        backoff = self._retry_backoff if is_retry else self._backoff
        return backoff.try_start(now, in_flight=in_flight, peers=len(reachable))

    def _skip_round_if_converged(self, now: float) -> bool:
        """Decide whether to skip this round, because the last heartbeat of each monitored member had the local hash.

        The monitor rings (members/rings.py) connect all members, so the cluster has converged if every node agrees with
        the members that it monitors. A write since those heartbeats needs no round: it is broadcast, and the next
        heartbeat shows if it was lost. Some rounds still run, because their responses carry more than a hash.
        """
        neighbour = self._failure_detection.converged_neighbour(now)
        is_converged = neighbour is not None and not self._store.unsettled_origins
        if not self._quiet.skip_round(
            is_converged=is_converged, peers=len(self._membership.directory.reachable_peers())
        ):
            return False
        self._backoff.restart_wait(now)
        self.timer.align_with(self._failure_detection.next_heartbeat, now)
        self.last_success = (now, cast("str", neighbour))
        return True

    def _remember_peer(self, name: str) -> None:
        self._recent_peers.pop(name, None)
        self._recent_peers[name] = None
        if len(self._recent_peers) > MAX_RECENT_PEERS:
            del self._recent_peers[next(iter(self._recent_peers))]

    # Step 3: compare digests

    def digest(self) -> Digest:
        """The store's digest, cached for each version of the store."""
        if self._cached_digest is None or self._cached_digest[0] != self._store.version:
            self._cached_digest = (self._store.version, self._store.digest())
        return self._cached_digest[1]

    def digest_hash(self) -> int:
        """The hash of the store's digest. Most rounds exchange only this hash."""
        return hash_digest(self._store.coverage, self._store.fingerprint)

    def start_round(self, peer: Peer, now: float, *, fetch: bool = False, repairs_leases: bool = False) -> Round | None:
        """Start and return a round, unless one with this peer is in progress or this node is busy with a large sync.

        With `fetch`, and while the node is joining, the round both pulls and pushes regardless of the configured
        strategy.
        """
        if peer.address in self.active_rounds or self._inbound.is_busy:
            return None
        both_ways = fetch or not self._lifecycle.stage.ready
        strategy = Strategy.PUSH_PULL if both_ways else self._strategy
        current = self._open_round(peer, peer.address, strategy, now, repairs_leases=repairs_leases)
        current.is_demanded = fetch
        return current

    def start_one_way_round(self, peer: Peer, strategy: Strategy, now: float) -> bool:
        """Start a round that only pulls, or only pushes. Returns False if it must wait for another transfer."""
        key = peer.address if strategy.fetches else f"push to {peer.address}"
        if key in self.active_rounds or self._inbound.is_busy or (strategy.fetches and self.is_pulling_locally()):
            return False
        self._open_round(peer, key, strategy, now).is_one_way = True
        return True

    def _open_round(
        self, peer: Peer, key: str, strategy: Strategy, now: float, *, repairs_leases: bool = False
    ) -> Round:
        current = Round(peer, strategy.fetches, strategy.sends, self.digest().coverage, begun=now, key=key)
        current.repairs_leases = repairs_leases
        self.active_rounds[key] = current
        self._rounds_started += 1
        self._stats.rounds += 1
        # A repair needs the peer's digest, although the hashes are equal.
        request = PullRequest() if repairs_leases else self._build_digest_request(strategy)
        self._outbox.add(Call(peer, request, current, MAX_RESPONSE_TIMEOUT))
        return current

    def _build_digest_request(self, strategy: Strategy) -> PullRequest | PushRequest:
        if self._store.unsettled_origins and self._rounds_started % FULL_DIGEST_PERIOD == 1:
            # Purging tombstones needs the peer's causal context, which is in its digest but not in the hash.
            return PullRequest(about=sorted(self._store.unsettled_origins)[:MAX_CONTEXT_ORIGINS])
        if strategy.fetches or not self._lifecycle.has_majority:  # only a pull returns the voters and the baseline
            return PullRequest(
                digest_hash=self.digest_hash(), about=self._store.coverage.latest_origins(MAX_UNSHARED_ORIGINS)
            )
        return PushRequest(digest_hash=self.digest_hash())

    def on_digest_reply(self, current: Round, sender: Origin, reply: PullReply | PushReply, now: float) -> None:
        """Compare the peer's digest with the local one, and then pull, push or end the round."""
        if sender == self._store.origin:  # a seed address points to this node
            self._release_round(current)
            return
        self._record_responder(current, sender, reply, now)
        theirs, recovery = reply.digest, self._lifecycle.lease_recovery
        if theirs is None or self._inbound.is_busy:
            if reply.agreed:  # the usual case: equal hashes
                self._stats.rounds_agreed += 1
                self.record_agreement(sender, current.sent)
                self._report_synced(current, sender.node_id, now)
                recovery.record_report(sender.node_id, reply.purged_up_to, is_final=not reply.forgotten)
            else:  # one side is busy with a large sync, so there is a cluster for a joining node to wait for
                self._lifecycle.joining.record_activity()
            self._finish_round(current, sender.node_id, now)
            return
        self._lifecycle.detect_rollback(theirs.coverage, now, compared=True)
        self._record_replication(sender.node_id, theirs.coverage)
        ours = self.digest()
        difference = _compare_in_round(current, ours, theirs)
        if not difference.we_lack:
            self._store.learn_context(theirs.context)
            self._report_synced(current, sender.node_id, now)
            recovery.record_report(sender.node_id, reply.purged_up_to, is_final=not reply.forgotten)
        self._continue_round(current, self._plan_transfer(current, sender.node_id, theirs, difference, now), now)

    def _record_responder(self, current: Round, sender: Origin, reply: PullReply | PushReply, now: float) -> None:
        """Record the peer's response time, whether it is joining, and whether it has reaped this node."""
        self._unanswered_rounds = 0
        current.responder = sender
        self._remember_peer(sender.node_id)
        latency = now - current.begun
        if not self._membership.is_remote(sender.node_id):  # a slow link is no sign of overload
            self._failure_detection.health.record_delay(sender.node_id, latency, now)
            self._backoff.record_latency(latency, now)
        if latency > SLOW_RESPONSE_THRESHOLD:
            current.timeout = min(TIMEOUT_MULTIPLIER * latency, MAX_RESPONSE_TIMEOUT)
        current.joins = reply.joins or not sender.generation
        if not current.joins:
            self._lifecycle.joining.record_ready_peer()
        if self._lifecycle.stage.ready:
            self._site_rules.restrict_round(current, sender.node_id)
        else:
            for peer in self._site_rules.redirect_join(current, reply, now):
                self.start_round(peer, now)
        if reply.forgotten:
            self._lifecycle.on_reaped_by_peers([sender.node_id], now)
            # The peer no longer monitors this node, so it may not pull the new member record for a long time.
            current.sends = True

    def record_agreement(self, peer: Origin, coverage: Coverage) -> None:
        """Record that a peer's version vector was equal to `coverage`.

        This node has then seen everything that the peer had seen, so the peer's writes in `coverage` are causally
        stable: this node has seen every write that preceded them. The peer's later writes are not, because it may have
        seen more before it made them.
        """
        self._remember_peer(peer.node_id)
        self._record_replication(peer.node_id, coverage)
        if not self._membership.can_dial(peer.node_id):  # a lone hub of sites behind NAT starts no rounds of its own
            self.last_success = self._store.now, peer.node_id
        sequence = coverage.sequence(peer)
        if sequence:
            self._store.learn_context({peer: sequence})
        if self._store.promise.voters.clock:
            self._store.learn_context({one: coverage.sequence(one) for one in list_group_origins(coverage, peer)})

    def _record_replication(self, name: str, theirs: Coverage) -> None:
        store = self._store
        self.confirmations.record_coverage(name, theirs)
        store.on_peer_coverage(name, theirs)
        if theirs.sequence(store.origin) >= store.coverage.sequence(store.origin):
            self.replicated_at = store.now

    def _plan_transfer(
        self, current: Round, name: str, theirs: Digest, difference: Comparison, now: float
    ) -> Call | None:
        """Return a pull if this node lacks writes or needs a repair, else a push if the peer lacks writes, else None.

        Only one round pulls at a time, because two peers would send the same records. A pull from another site may be
        slow, so it runs beside the others unless it would repeat their records.
        """
        current.theirs = theirs
        if current.crosses_sites:
            if self.active_rounds.get(current.key) is not current:
                return None  # see `release_unanswered_rounds`
            may_pull, must_push = self._plan_crossing(current, name, theirs.coverage, now)
        else:
            may_pull, must_push = not self.is_pulling_locally(), difference.they_lack
        if may_pull and (difference.diverged or (difference.we_lack and current.fetches)):
            if difference.diverged:
                self._report_divergence(name, self.digest(), theirs, now)
            self._inbound.pulls[current] = theirs.coverage
            return Call(current.peer, PullRequest(digest=self.digest(), repair=difference.diverged), current)
        return self._build_push(current, theirs) if must_push and current.sends else None

    def _plan_crossing(self, current: Round, name: str, theirs: Coverage, now: float) -> tuple[bool, bool]:
        """Return whether a round with another site may pull, and whether it must push."""
        own, defer_detour = self._store.origin.node_id, self._site_rules.defer_detour
        may_pull = (
            current.fetches
            and not self._inbound.is_in_flight(name, theirs)
            and not defer_detour(name, own, theirs, self._store.coverage, now)
        )
        # Writes since the start of the round are still on the bridge. A joining peer waits even for an empty delta.
        must_push = current.joins or (
            current.sends
            and not theirs.includes(current.sent)
            and not defer_detour(own, name, current.sent, theirs, now)
        )
        return may_pull, must_push

    def is_pulling_locally(self) -> bool:
        """Whether a round is fetching records from a member of this site."""
        return not all(one.crosses_sites for one in self._inbound.pulls)

    def _report_divergence(self, node_id: str, ours: Digest, theirs: Digest, now: float) -> None:
        if is_about_leases := ours.fingerprint == theirs.fingerprint:
            self.lease_check.record_repair(now)
        self._stats.backstop_heals += 1
        self._outbox.notice(
            LEASES_DIVERGED_EVENT if is_about_leases else DIVERGED_EVENT,
            "warning",
            peer=node_id,
            ours=f"{ours.fingerprint:016x}",
            theirs=f"{theirs.fingerprint:016x}",
        )

    # Step 4: pull and merge

    def begin_delta(self, call: Call, header: Delta, now: float) -> None:
        """Validate the header of a pulled delta, which has the peer's digest and Lamport clock but no records.

        Raises:
            RemoteError: the delta does not match the request, or its clock is impossibly far ahead.
        """
        self._inbound.begin_fetch(call, header, now)

    def merge_chunk(self, call: Call, chunk: Chunk, now: float) -> None:
        """Apply the Lamport-clock merge (see the top of this file) to one chunk of records.

        `Inbound` validates the whole chunk, and `Store.merge` then applies it. Each record enters the version vector
        as it is merged, so an interrupted pull keeps its progress.

        Raises:
            RemoteError: the chunk is invalid, and nothing in it was merged.
        """
        self._inbound.merge_fetched_chunk(call, chunk, now)

    def end_delta(self, call: Call, now: float) -> None:
        """Merge the peer's version vector and Lamport clock from the header, and continue with the push.

        The records alone are not enough. Writes that the peer has overwritten or purged are missing from the delta,
        but this node now reflects them too, so its next write must be ordered after them.
        """
        self._inbound.end_fetch(call, partial(self._on_delta_merged, cast("Round", call.round)), now)

    # Step 5: push

    def _on_delta_merged(self, current: Round, header: Delta, now: float) -> None:
        """Push the records that the peer lacks.

        If the checksums still differ after a repair, push all records, even with the `pull` strategy.
        """
        self._inbound.pulls.pop(current, None)
        self._lost_transfers = 0
        # A peer that has restarted since the digest exchange may be empty, and then this node has not synced.
        if current.theirs is not None and current.theirs.run == header.snapshot.run:
            self._report_synced(current, current.peer.node_id or current.peer.address, now)
        difference = _compare_in_round(current, self.digest(), header.snapshot)
        repair = header.repair and difference.diverged
        must_push = repair or (difference.they_lack and current.sends)
        self._continue_round(
            current, self._build_push(current, header.snapshot, repair=repair) if must_push else None, now
        )

    def _build_push(self, current: Round, theirs: Digest, *, repair: bool = False) -> Call:
        return Call(current.peer, PushRequest(delta=self._store.delta(theirs, repair=repair)), current)

    def on_delta_pushed(self, current: Round, name: str, now: float) -> None:
        """End the round after the peer has merged the pushed delta."""
        self._lost_transfers = 0
        self._finish_round(current, name, now)

    # Continuing and ending a round

    def _continue_round(self, current: Round, call: Call | None, now: float) -> None:
        """Queue the round's next call, or finish the round if there is none."""
        if call is None:
            self._finish_round(current, current.peer.node_id or current.peer.address, now)
        else:
            call.timeout = current.timeout
            self._outbox.add(call)

    def _report_synced(self, current: Round, name: str, now: float) -> None:
        """Tell the lifecycle that this node has all of the peer's writes, which may complete its join."""
        current.synced_with = current.responder
        if not current.joins and (info := self._membership.member_info(name)) is not None:
            info.synced_at = current.begun
        self._lifecycle.on_synced(
            name, now, joins=current.joins, has_unverified=current.has_unverified, has_given_up=current.has_given_up
        )

    def on_call_failed(self, current: Round, error: str, *, answered: bool) -> None:
        """Abort a round whose call got no response, or an error response if `answered`. A later round catches up."""
        self._release_round(current)
        self._stats.rounds_failed += 1
        peer = current.peer.node_id or current.peer.address
        self._outbox.notice("round failed", "debug", peer=peer, error=error)
        if current.theirs is not None and not answered:
            self._lost_transfers += 1
            if self._lost_transfers == WARN_AFTER_LOST_TRANSFERS:
                self._outbox.notice(TRANSFERS_LOST_EVENT, "warning", peer=peer, error=error)

    def _finish_round(self, current: Round, name: str, now: float) -> None:
        """End a round successfully."""
        self._release_round(current)
        self.last_success = (now, name)

    def release_unanswered_rounds(self, name: str) -> None:
        """Allow new rounds with a peer whose link was replaced, since whatever broke the link may have hit these.

        If one gets a response after all, it transfers nothing. Its next call would wait for a new connection, and then
        ask with an old digest for the writes that this node has sent to the peer meanwhile.
        """
        for current in list(self.active_rounds.values()):
            if current.peer.node_id == name and current.theirs is None:
                self._release_round(current)

    def _release_round(self, current: Round) -> None:
        """Allow another round with this peer, and another pull."""
        self._inbound.pulls.pop(current, None)
        if self.active_rounds.get(current.key) is current:
            del self.active_rounds[current.key]

    # Extra rounds for read-your-writes sessions

    def fetch_for_session(self, missing: Session, now: float) -> None:
        """Pull the writes that a session waits for from their writer, or from another peer if it is unreachable."""
        membership = self._membership
        if self._lifecycle.stage.leaving:
            return
        name = (missing.dots or missing.complete)[0].origin.node_id
        is_callable = membership.directory.address(name) is not None and membership.directory.is_reachable(name)
        if name == self._store.origin.node_id or not is_callable or membership.is_remote(name):
            peers = membership.directory.reachable_peers()
            if not peers:
                return
            self._session_fallbacks += 1
            name = peers[self._session_fallbacks % len(peers)]
        if now - self._session_fetch_times.get(name, -SESSION_FETCH_INTERVAL) >= SESSION_FETCH_INTERVAL:
            self._session_fetch_times[name] = now
            self.start_round(
                membership.directory.peer(name), now, fetch=not membership.is_remote(name)
            )  # only gateways do

    def clear_session_fetches(self) -> None:
        """Reset the rate limit of `fetch_for_session` once no session is waiting."""
        self._session_fetch_times.clear()


def _compare_in_round(current: Round, ours: Digest, theirs: Digest) -> Comparison:
    """Compare two digests. They do not show leases, so equal ones have diverged if the round is about leases."""
    difference = compare_digests(ours, theirs)
    return replace(difference, diverged=True) if current.repairs_leases and difference.is_converged else difference
