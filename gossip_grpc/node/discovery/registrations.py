"""The rules for the service instances that are registered at one node, as a state machine without IO.

Every input takes `now`, and `tick` is due at `deadline()`. `registry.py` drives it in a node, and the simulator in
virtual time. tests/node/discovery/test_registrations.py has a table of cases.

An instance stays registered while it has a *claim*. A call or the services file holds one until it releases it. The
*timed* claims expire: `TTL_CLAIM` stands for all renewals, and `RECONNECT_CLAIM` for a call that is expected back. The
node writes the instance's record only if the record would change, so renewals and health checks are usually local.

| input | if | then |
| --- | --- | --- |
| `register` | | sets the holder's claim |
| | it is not another holder's drain | ends `RECONNECT_CLAIM` |
| | another node has a newer record of that holder | writes even an unchanged record, which becomes the newest |
| `release`, or a claim expires | it was its holder's last | deletes the leftovers (`merge.py`) that the record hides |
| | it was restored, and has been taken over | deletes no other record, because its own is the leftover |
| | the node has no majority | takes no other node for down, so deletes only the records of moved holders |
| | it has deleted a leftover at a live node | keeps a serving call's claim for `REWRITE_TIMEOUT` |
| | no claim is left | ends the instance |
| `await_reconnect` | the call is the only holder, or the only one that serves | adds `RECONNECT_CLAIM` |
| `deregister` | | ends the instance, and overwrites the records of other nodes with `DEREGISTERED` |
| | no record of a holder remains | marks that holder as deregistered |
| `on_health` | only a timed claim is left, which has moved | writes nothing, which would make it the newest record |
| `restore` | the instance has moved, or its address is gone | deletes the record |
| | otherwise | restarts the TTL, or waits for the calls in the phase `RESTORED` |
| another node writes the record | with `DEREGISTERED` | ends the instance |
| | deleting it after the last renewal | ends the timed claims |
| | and a claim is left | writes the record again |
| another node marks a holder | whose claim is unique | releases that claim |
| another node writes its own | as a newer renewal | shortens `TTL_CLAIM` to that TTL, but not below the grace period |
| | taking over | shortens `RECONNECT_CLAIM` to `MOVE_OVERLAP` |
| a write fails | in `register` or at another node's record | raises |
| | otherwise | retries after `WRITE_RETRY_INTERVAL` |
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Protocol, TypeVar

from gossip_grpc.common.instance_lists import REREGISTRATION_PERIOD
from gossip_grpc.core.crdt.failover_grace import key_at_node
from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.lamport import TICKS_PER_SECOND
from gossip_grpc.core.model.records import Kind, Record
from gossip_grpc.core.node.lifecycle import FormerRun
from gossip_grpc.errors import LimitError, NotReadyError, ProtocolError, Reason
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import instances, merge
from gossip_grpc.node.discovery.deadlines import Deadlines
from gossip_grpc.node.discovery.local_instance import (
    AWAITING_CHECK,
    AWAITING_HOLDER,
    HEALTHY,
    RECONNECT_CLAIM,
    TIMED_CLAIMS,
    TTL_CLAIM,
    Health,
    InstanceClaim,
    LocalInstance,
    Phase,
)
from gossip_grpc.process.config import addresses

if TYPE_CHECKING:
    from gossip_grpc.node.discovery.checks import CheckPlan

MAX_INSTANCES = 10_000
"""Instances that may be registered at one node."""

RECONNECT_GRACE_PERIOD = REREGISTRATION_PERIOD
"""Seconds that clients have to register again after their node restarts from its disk, or sends them away."""

MOVE_OVERLAP = 2.0
"""Seconds for which a node still keeps an instance whose client has reconnected to another node, so that no third node
sees the removal before the new registration."""

REWRITE_TIMEOUT = 1.0
"""Seconds for which an instance stays after this node has deleted its leftover at a live node. The client may have
abandoned its move, and that node then writes its record again."""

DEREGISTERED, DEREGISTERED_TTL = "deregistered", 600_000
"""The value that deregisters an instance at another node, or a holder at all nodes, and its TTL in milliseconds."""

UNSAVED_TICKS = 2**20
"""Clock ticks (about a second of a hybrid clock) that a node with instances skips if it cannot sync after a crash.

Peers may hold versions of the instances that a failing disk never stored, and the next writes must win over those.
"""

WRITE_RETRY_INTERVAL = 1.0
"""Seconds before a failed write is retried."""

_WRITE_RETRY = "write retry"
"""Names the deadline of a retry, as a timed claim names that of its expiry."""

_T = TypeVar("_T")


class RegistryDriver(Protocol):
    """What the state machine needs from the program that runs it."""

    def apply_write(self, work: Callable[[float], _T]) -> _T:
        """Call `work` with the time, to write to the engine."""

    def has_address(self, address: str) -> bool:
        """Whether an IP address belongs to the node's machine."""

    def plan_check(self, stored: discovery_pb2.Check, instance: discovery_pb2.Instance) -> CheckPlan | None:
        """Return the plan of a stored health check, or None if the node cannot run it."""

    def request_tick(self) -> None:
        """Note that `deadline()` has passed because of an input of the engine. Must not call the state machine."""

    def report_failure(self, error: Exception, key: str) -> None:
        """Report an unexpected error in the handling of one instance."""


class Registrations:
    """All instances that are registered at one node.

    Args:
        failover_grace: seconds for which an instance on another machine outlives its node.

    Attributes:
        instances: by their keys. Read-only.
        is_closed: whether the node is shutting down.
    """

    def __init__(self, engine: Engine, driver: RegistryDriver, failover_grace: float = 0.0) -> None:
        self.instances: dict[str, LocalInstance] = {}
        self.is_closed = False
        self._engine = engine
        self._store = store = engine.store
        self._driver = driver
        self._deadlines = Deadlines()
        self._changed_elsewhere: dict[LocalInstance, None] = {}
        self._changed: dict[LocalInstance, None] = {}
        self._may_reuse_clocks = False  # from a crash until the first write of an instance
        # The core replicates and hides the records of instances, but cannot decode them.
        store.leases.grace.minimum_of = lambda record: failover_grace if instances.can_fail_over(store, record) else 0.0
        store.leases.grace.takes_over = partial(instances.takes_over, store)
        store.leases.on_instance_change = self._on_record_change
        store.leases.shares_network = engine.view.membership.topology.shares_network

    # Outputs and time

    def take_changes(self) -> list[LocalInstance]:
        """Return the instances whose record, phase, check or callers have changed since the last call."""
        changed, self._changed = list(self._changed), {}
        return changed

    def deadline(self) -> float:
        """Return the time at which `tick` is next due."""
        return -math.inf if self._changed_elsewhere else self._deadlines.earliest()

    def tick(self, now: float) -> None:
        """Follow the writes of other nodes, expire claims, and retry writes. Never raises."""
        while self._changed_elsewhere:
            held, _ = self._changed_elsewhere.popitem()
            self._run_guarded(held.key, partial(self._follow_other_nodes, held, now))
        while (due := self._deadlines.pop_due(now)) is not None:
            key, holder = due
            if holder == _WRITE_RETRY:
                self._write_with_retry(key, now)
            else:
                self._run_guarded(key, partial(self.release, self.instances[key], holder, now))

    def _run_guarded(self, key: str, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:  # noqa: BLE001  one instance must not hold up the others, or the node's start
            self._driver.report_failure(error, key)

    # Inputs from holders

    def register(self, claim: InstanceClaim, holder: object, now: float, ttl: float = 0.0) -> LocalInstance:
        """Add or replace a holder's claim. `TTL_CLAIM` expires after `ttl`, and any other holder must call `release`.

        Raises:
            ProtocolError: the node cannot write now, or has too many instances.
        """
        if self.is_closed:
            raise NotReadyError("the node is stopping; register at another one", reason=Reason.STOPPING)
        store = self._store
        key = instances.key_of(claim.instance, store.origin.node_id)
        held = self.instances.get(key) or self._add_instance(key, claim.instance)
        held.phase, held.is_yielding = Phase.HELD, False
        held.claimed_clock = max(store.clock.time, int(store.unix_time * TICKS_PER_SECOND) * store.clock.uses_wall_time)
        before = held.claims.copy()
        if (awaited := before.get(RECONNECT_CLAIM)) is not None and _replaces(claim, awaited):
            del held.claims[RECONNECT_CLAIM]
        held.claims[holder] = claim
        if claim.caller and claim.is_draining:  # a client drains through a separate call
            for other, earlier in held.claims.items():
                if earlier.caller == claim.caller:
                    held.claims[other] = earlier._replace(instance=claim.instance)
        self._merge_claims(held)
        try:
            self._write_instance(key, is_urgent=bool(before), is_forced=self._is_claimed_elsewhere(key, claim))
        except Exception:
            held.claims = before
            if before:
                self._merge_claims(held)
            else:
                self._end_instance(held)
            raise
        if RECONNECT_CLAIM not in held.claims:
            self._deadlines.cancel((key, RECONNECT_CLAIM))
        if holder == TTL_CLAIM:
            self._deadlines.set((key, TTL_CLAIM), now + ttl)
        return held

    def was_deregistered(self, claim: InstanceClaim) -> bool:
        """Whether a claim is that of a registration which has ended permanently, and so must not be registered."""
        key = instances.key_of(claim.instance, self._store.origin.node_id)
        marks = (self._store.registers.get(instances.key_of_holder(key, one)) for one in claim.holder_ids)
        return claim.is_unique and any(mark is not None for mark in marks)

    def _add_instance(self, key: str, instance: discovery_pb2.Instance) -> LocalInstance:
        if len(self.instances) >= MAX_INSTANCES:
            raise LimitError(f"{MAX_INSTANCES:,} instances are registered at this node; register at another one")
        # An instance that moves here keeps its health, so that it stays in lookups until its first check.
        elsewhere = instances.find_by_name(self._store, instances.name_of(key))
        health = HEALTHY if elsewhere is not None and elsewhere.health == instances.HEALTHY else AWAITING_CHECK
        self.instances[key] = LocalInstance(key, instance, health, is_local=self._driver.has_address(instance.address))
        return self.instances[key]

    def _is_claimed_elsewhere(self, key: str, claim: InstanceClaim) -> bool:
        """Whether a holder returns from another node, so that even an unchanged record must become the newest."""
        own, records = self._find_visible_records(key)
        return own is not None and any(
            one.version > own.version and (not one.holders or one.holders & claim.holder_ids) for one in records
        )

    def await_reconnect(self, held: LocalInstance, claim: InstanceClaim, now: float) -> None:
        """Keep an instance registered while its last holder, or the last one that serves, reconnects."""
        serving = [one for one in held.claims.values() if not one.is_draining]
        is_last = len(held.claims) == 1 or serving == [claim]
        if is_last and not (held.is_deregistered or self.was_deregistered(claim)):
            self._add_timed_claim(
                held, RECONNECT_CLAIM, claim._replace(instance=held.instance), now + RECONNECT_GRACE_PERIOD
            )

    def release(self, held: LocalInstance, holder: object, now: float) -> None:
        """Remove a holder's claim. The remaining claims then apply; without any, the instance is deregistered."""
        if (claim := held.claims.pop(holder, None)) is None or held.is_deregistered:
            return
        if isinstance(holder, str):
            self._deadlines.cancel((held.key, holder))
        with suppress(ProtocolError):  # a leftover that remains still ends with its node's grace period
            is_serving_call = not (holder in TIMED_CLAIMS or claim.is_draining or self.was_deregistered(claim))
            # During a move, the old node would write its record again, and later take this node's for the leftover.
            is_moving = _has_another_call(held, claim) or (held.phase is Phase.RESTORED and held.is_yielding)
            has_deleted = not is_moving and self._delete_leftovers(held.key)
            if has_deleted and is_serving_call and RECONNECT_CLAIM not in held.claims:
                self._add_timed_claim(held, RECONNECT_CLAIM, claim, now + REWRITE_TIMEOUT)
        if held.claims:
            held.is_yielding = False
            self._merge_claims(held)
        else:
            self._end_instance(held)
        self._write_with_retry(held.key, now)

    def _delete_leftovers(self, key: str) -> bool:
        """Delete the records that this node's record hides, which would otherwise revive the instance after it.

        Returns whether one of them belongs to a live node.
        """
        found = self._store.leases.find_instance_records(key)
        if len(found) < 2:
            return False
        records = instances.describe_records(self._store, found)
        if not self._engine.sync_state.has_majority:  # the nodes that seem down may be serving their holders
            records = [one._replace(is_attended=True) for one in records]
        own = next((one for one in records if one.record.slot == key), None)
        # A record without holders is from a version that would not write it again.
        older = [one for one in records if own is not None and one.holders and one.version < own.version]
        leftovers = [one.record for one in older if merge.is_leftover(one, records)]
        for record in leftovers:
            self._driver.apply_write(partial(self._engine.writes.delete, record.slot, is_urgent=True))
        return any(record.origin.node_id not in self._store.leases.down for record in leftovers)

    def deregister(self, key: str, node_id: str | None, now: float) -> list[Record]:
        """Deregister an instance at one node, or at all if `node_id` is None, and return the writes.

        Raises:
            ProtocolError: the node cannot write now.
        """
        records = self._find_stored_records(key)
        ended = [one for one in records if node_id in (None, one.record.origin.node_id)]
        holders = {holder for one in ended for holder in one.holders}
        # A record without holders is old stored data. It has nobody to tell, and nobody writes it again.
        written = [self._write_mark(one.record.slot) for one in ended if one.record.slot != key and one.holders]
        if node_id in (None, self._store.origin.node_id) and (held := self.instances.get(key)) is not None:
            holders.update(*(claim.holder_ids for claim in held.claims.values()))
            self._end_instance(held)
            self._write_with_retry(key, now)
            if (removed := self._store.get(Kind.REGISTER, key)) is not None:
                written.append(removed)
        # The end of its call may never reach a holder, which then reconnects to any node.
        holders.difference_update(*(one.holders for one in records if one not in ended))
        with suppress(ProtocolError):  # a node that cannot write can still end its own calls
            for holder in sorted(holders - {merge.UNNAMED_HOLDER, merge.TTL_HOLDER}):
                self._write_mark(instances.key_of_holder(key, holder))
        return written

    def _write_mark(self, key: str) -> Record:
        put = partial(self._engine.writes.put, key, DEREGISTERED, ttl=DEREGISTERED_TTL, is_urgent=True)
        return self._driver.apply_write(put)

    # Inputs from the node

    def on_health(self, held: LocalInstance, health: Health, now: float) -> None:
        """Publish a new verdict of an instance's check."""
        held.health = health
        own, records = self._find_visible_records(held.key)
        is_leftover = held.is_yielding and own is not None and merge.is_leftover(own, records)
        if not is_leftover or len(held.claims) > 1:  # a write would make the leftover the newest record
            self._write_with_retry(held.key, now)

    def on_address_lost(self, address: str, now: float) -> None:
        """Deregister the instances at an address that this machine has lost, so that their clients register again."""
        for held in [one for one in self.instances.values() if one.instance.address == address]:
            self._end_instance(held, Phase.ADDRESS_LOST)
            self._write_with_retry(held.key, now)

    def close(self) -> None:
        """Drop all instances so that clients fail over. Other nodes hide them shortly after this node has left."""
        self.is_closed = True
        for held in list(self.instances.values()):
            self._end_instance(held)
        self._deadlines = Deadlines()

    def restore(self, now: float) -> None:
        """Restore the instances of the node's previous run, so that their clients have time to reconnect.

        Call this in the same step in which the node becomes ready, because its member record makes them visible again.
        """
        store, former = self._store, self._engine.view.lifecycle.former_run
        # A restored backup has a new generation, so its instances are stored but not visible.
        records = {} if former is None else {one.slot: one for one in store.leases.bound_to(former.origin, store.now)}
        for key in store.registers.keys.after(instances.PREFIX):
            record = store.registers.get(key)
            if record is not None and record.origin.node_id == store.origin.node_id and not _is_mark(record):
                records[key] = record
        self._may_reuse_clocks = former is not None and former.has_crashed
        for key, record in records.items():
            if isinstance(key, str) and key.startswith(instances.PREFIX) and key not in self.instances:
                self._run_guarded(key, partial(self._restore_instance, record, former, now))
        # Delete the instances that the first sync has dropped, or the core may write them again, without a holder.
        for slot in list(store.leases.dropped):
            if isinstance(slot, str) and slot.startswith(instances.PREFIX) and store.registers.get(slot) is None:
                self._write_with_retry(slot, now)

    def _restore_instance(self, record: Record, former: FormerRun | None, now: float) -> None:
        key, instance = record.slot, instances.instance_of(self._store, record)
        # If its holders have moved to another node, a write here would be newer and hide that registration.
        if instance is None or self._has_moved(record):
            self._write_with_retry(key, now)
            return
        stored, is_local = instances.stored_instance(record), self._driver.has_address(instance.address)
        was_own_host = former is not None and instance.address == addresses.parse(former.peer_address).host
        if (stored.stored_is_local or was_own_host) and not is_local:
            self._write_with_retry(key, now)
            return
        asked = stored.stored_check if stored.HasField("stored_check") else None
        is_checked, ttl = stored.stored_is_checked or asked is not None, instance.ttl.seconds
        seconds = ttl or max(RECONNECT_GRACE_PERIOD, self._store.leases.grace.minimum_of(record))
        health = Health(instance.health == instances.HEALTHY, instance.cause, instance.cause_code)
        if former is not None and health.is_healthy and (is_checked or former.downtime > seconds):
            health = AWAITING_CHECK if is_checked else AWAITING_HOLDER
        definition = _without_derived_fields(instance, stored.zone)
        held = self.instances[key] = LocalInstance(key, definition, health, is_local=is_local)
        held.is_checked, held.phase = is_checked, Phase.HELD if ttl else Phase.RESTORED
        holder_ids = frozenset([merge.TTL_HOLDER] if ttl else stored.stored_holders or [merge.UNNAMED_HOLDER])
        check = None if asked is None else self._driver.plan_check(asked, instance)
        claim = InstanceClaim(definition, check, asked, "", holder_ids, stored.stored_is_in_process)
        self._add_timed_claim(held, TTL_CLAIM if ttl else RECONNECT_CLAIM, claim, now + seconds)
        if check is not None:
            self._merge_claims(held)
        if former is not None:
            self._write_with_retry(key, now)

    def _has_moved(self, restored: Record) -> bool:
        """Whether the holders of a record from the previous run have registered the instance at another node."""
        (own,) = instances.describe_records(self._store, [restored])
        _, records = self._find_visible_records(restored.slot)
        others = [one for one in records if one.record.slot != restored.slot]
        has_ttl = instances.stored_instance(restored).HasField("ttl")
        return merge.is_leftover(own._replace(is_attended=has_ttl), others)

    # Inputs from other nodes

    def _on_record_change(self, key: str) -> None:
        """Note a change of any node's record. The store is in the middle of a merge, so `tick` reacts to it."""
        if self.instances and (held := self.instances.get(key_at_node(key, self._store.origin.node_id))) is not None:
            self._changed_elsewhere[held] = None
            self._driver.request_tick()

    def _follow_other_nodes(self, held: LocalInstance, now: float) -> None:
        if not held.is_deregistered:
            self._follow_removal(held, now)
        for holder in [holder for holder, claim in held.claims.items() if self.was_deregistered(claim)]:
            self.release(held, holder, now)
            self._changed[held] = None
        if not held.is_deregistered:
            self._yield_moved_claims(held, now)

    def _follow_removal(self, held: LocalInstance, now: float) -> None:
        """Act on another node's write to this node's record."""
        stored = self._store.get(Kind.REGISTER, held.key)
        if stored is None:  # the write was purged during a partition, and a full sync has dropped the record
            if any(holder not in TIMED_CLAIMS for holder in held.claims):
                self._write_with_retry(held.key, now)
            return
        if stored.origin.node_id == self._store.origin.node_id:
            return
        if _is_mark(stored):
            self._end_instance(held)
        elif held.claimed_clock < stored.clock:  # a later renewal was not replicated, so the other node cannot know it
            for holder in TIMED_CLAIMS:
                self.release(held, holder, now)
        self._write_with_retry(held.key, now)

    def _yield_moved_claims(self, held: LocalInstance, now: float) -> None:
        """Shorten the timed claims if another node has taken them over."""
        own, records = self._find_visible_records(held.key)
        if own is None:
            return
        is_restored = held.phase is Phase.RESTORED
        others = [one for one in records if one.is_attended and (is_restored or one.version > own.version)]
        moved: dict[str, float] = {}
        if renewed := [one.record for one in others if merge.TTL_HOLDER in one.holders]:
            # The claim lasts as long as the newer one, because a client may renew at two nodes for redundancy.
            ttls = (instances.stored_instance(record).ttl.ToTimedelta().total_seconds() for record in renewed)
            moved[TTL_CLAIM] = max(RECONNECT_GRACE_PERIOD, *ttls)
        if any(merge.takes_over(one, own) for one in others):
            moved[RECONNECT_CLAIM] = MOVE_OVERLAP
        for holder, seconds in moved.items():
            if holder in held.claims:
                held.is_yielding, name = True, (held.key, holder)
                self._deadlines.set(name, min(self._deadlines.time_of(name), now + seconds))

    # State and records

    def _add_timed_claim(self, held: LocalInstance, holder: str, claim: InstanceClaim, expires_at: float) -> None:
        held.claims[holder] = claim
        self._deadlines.set((held.key, holder), expires_at)

    def _merge_claims(self, held: LocalInstance) -> None:
        if held.merge_claims():
            self._changed[held] = None

    def _end_instance(self, held: LocalInstance, phase: Phase = Phase.ENDED) -> None:
        """Forget an instance regardless of its claims. The next write of its key deletes its record."""
        del self.instances[held.key]
        for holder in TIMED_CLAIMS:
            self._deadlines.cancel((held.key, holder))
        held.phase, held.check = phase, None
        self._changed[held] = None

    def _find_visible_records(self, key: str) -> tuple[merge.NodeRecord | None, list[merge.NodeRecord]]:
        """Return this node's visible record of an instance, and those of all nodes."""
        records = instances.find_visible_records(self._store, key)
        return next((one for one in records if one.record.slot == key), None), records

    def _find_stored_records(self, key: str) -> list[merge.NodeRecord]:
        """Return the records of an instance at all nodes, including those that are down."""
        return instances.describe_records(self._store, self._store.leases.find_instance_records(key))

    def _write_with_retry(self, key: str, now: float) -> None:
        """Write an instance's state, and schedule a retry on failure. Never raises."""
        self._deadlines.cancel((key, _WRITE_RETRY))
        try:
            self._write_instance(key)
        except Exception as error:  # noqa: BLE001 - the write must be retried after any error
            if not isinstance(error, ProtocolError):
                self._driver.report_failure(error, key)
            self._deadlines.set((key, _WRITE_RETRY), now + WRITE_RETRY_INTERVAL)

    def _write_instance(self, key: str, *, is_urgent: bool = True, is_forced: bool = False) -> None:
        """Write or delete an instance's record, unless the store already matches.

        Every write but that of a new instance is urgent, so a failing disk rejects only new instances.
        """
        if self.is_closed:
            return
        store, writes = self._store, self._engine.writes
        if self._may_reuse_clocks and not self._engine.sync_state.has_synced:
            store.clock.witness(store.clock.time + UNSAVED_TICKS)
        self._may_reuse_clocks = False
        held, record = self.instances.get(key), store.registers.get(key)
        if held is None:
            if record is not None or key in store.leases.dropped:
                self._driver.apply_write(partial(writes.delete, key, is_urgent=is_urgent))
            return
        value = held.encode_record()
        # A record of an earlier generation disappears with that generation, so it must be rewritten.
        is_own = record is not None and record.is_lease and record.origin == store.origin
        if is_forced or record is None or not is_own or lease_of(record).value != value:
            self._driver.apply_write(partial(writes.put, key, value, node_bound=True, is_urgent=is_urgent))
            self._changed[held] = None


def _is_mark(record: Record) -> bool:
    return record.is_lease and lease_of(record).value == DEREGISTERED


def _replaces(claim: InstanceClaim, awaited: InstanceClaim) -> bool:
    """Whether a claim ends the wait for a call, by the rule that also holds between nodes."""
    return awaited.is_draining or not (claim.is_draining and merge.are_others(claim.holder_ids, awaited.holder_ids))


def _has_another_call(held: LocalInstance, ended: InstanceClaim) -> bool:
    """Whether the holder of a claim that has ended is known to have another open call at this node."""
    calls = (claim for holder, claim in held.claims.items() if holder not in TIMED_CLAIMS)
    return merge.UNNAMED_HOLDER not in ended.holder_ids and any(one.holder_ids == ended.holder_ids for one in calls)


def _without_derived_fields(instance: discovery_pb2.Instance, stated_zone: str) -> discovery_pb2.Instance:
    """Copy an instance without the fields that are added when it is read."""
    found = discovery_pb2.Instance()
    found.CopyFrom(instance)
    found.ClearField("node_id")
    found.zone = stated_zone
    return found
