"""The rules for the service instances that are registered at one node, as a state machine without IO.

Every input takes `now`, and `tick` is due at `deadline()`. `registry.py` drives it in a node, and the simulator in
virtual time. tests/node/discovery/test_registrations.py has a table of cases.

An instance stays registered while it has a *claim*. A call or the services file holds one until it releases it. The
*timed* claims expire: `TTL_CLAIM` stands for all renewals, and `RECONNECT_CLAIM` for a call that is expected back. A
permanent registration is a `TTL_CLAIM` with an infinite TTL, which each heartbeat renews. The node writes the
instance's record only if that would change, so renewals, heartbeats and health checks are usually local.

Between nodes, three rules apply:

1. **Only a client's call stamps a claim** (`merge.py`). Restores, health checks and retries keep the stamp.
2. **A node writes only its own keys.** To end claims at another node, it writes a fence (`fences.py`):

   | when | the fence ends the earlier claims of |
   | --- | --- |
   | a holder's last claim ends here | that holder |
   | the instance stops serving here, and the node has a majority | the holders at lost nodes, which it has replaced |
   | a client deregisters the instance | all holders |

3. **A node drops its fenced claims.** If it has heard from the holder since, through an open call or a renewal, it
   stamps the claim again instead, unless that was deregistered.
"""

import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Protocol, cast

from gossip_grpc.common.instance_lists import REREGISTRATION_PERIOD
from gossip_grpc.core.crdt.failover_grace import MAINTENANCE_PREFIX, key_at_node, key_of_fence
from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.lamport import TICKS_PER_SECOND
from gossip_grpc.core.model.limits import MAX_TTL
from gossip_grpc.core.model.records import Kind, Record
from gossip_grpc.core.node.lifecycle import FormerRun
from gossip_grpc.core.replica.new_features import require_upgraded_members
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LimitError, LocalError, NotReadyError, ProtocolError, Reason
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import fences, instances, labels, maintenance, merge, stale_orders
from gossip_grpc.node.discovery.check_urls import without_credentials
from gossip_grpc.node.discovery.deadlines import Deadlines
from gossip_grpc.node.discovery.downtime import bound_downtime
from gossip_grpc.node.discovery.host_names import is_host_name, scope_of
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
lazy from gossip_grpc.node.discovery.checks import CheckPlan

MAX_INSTANCES = 10_000
"""Instances that may be registered at one node."""

RECONNECT_GRACE_PERIOD = REREGISTRATION_PERIOD
"""Seconds that clients have to register again after their node restarts from its disk, or sends them away."""

RESTAMP_TIMEOUT = 1.0
"""Seconds for which an instance stays after this node has fenced a call at a live node. The client may have abandoned
its move, and that node then stamps the claim again."""

DEREGISTERED, DEREGISTERED_TTL = "deregistered", 600_000
"""The value that deregisters a holder everywhere, and its TTL in milliseconds."""

UNSAVED_TICKS = 2**20
"""Clock ticks (about a second of a hybrid clock) that a node with instances skips if it cannot sync after a crash.

Peers may hold versions of the instances that a failing disk never stored, and the next writes must win over those.
"""

WRITE_RETRY_INTERVAL = 1.0
"""Seconds before a failed write is retried."""

_WRITE_RETRY = "write retry"
"""Names the deadline of a retry, as a timed claim names that of its expiry."""

_HEARTBEAT, _GIVE_UP = "heartbeat", "give up"
"""Name the deadlines of the next heartbeat, and of an unhealthy registration with `deregister_after`."""

_DEFINING_FIELDS = "is_permanent", "tags", "metadata", "weight", "zone", "hold", "stored_check"


class RegistryDriver(Protocol):
    """What the state machine needs from the program that runs it."""

    def apply_write[T](self, work: Callable[[float], T]) -> T:
        """Call `work` with the time, to write to the engine."""

    def has_address(self, address: str) -> bool:
        """Whether an IP address belongs to the node's machine."""

    def plan_check(self, stored: discovery_pb2.Check, instance: discovery_pb2.Instance) -> CheckPlan | None:
        """Return the plan of a stored health check, or None if the node cannot run it."""

    def request_tick(self) -> None:
        """Note that `deadline()` has changed because of an input of the engine. Must not call the state machine."""

    def report_failure(self, error: Exception, key: str) -> None:
        """Report an unexpected error in the handling of one instance."""


class Registrations:
    """All instances that are registered at one node.

    Args:
        failover_grace: seconds for which an instance on another machine outlives its node.

    Attributes:
        instances: by their keys. Read-only.
        by_local_id: those that have a `local_id`. Read-only.
        by_check_id: those of them that have a `check_id`. Read-only.
        is_closed: whether the node is shutting down.
        replaceable: the keys of the instances that end if another permanent one takes their ID, and do not reject it.
    """

    def __init__(self, engine: Engine, driver: RegistryDriver, failover_grace: float = 0.0) -> None:
        self.instances: dict[str, LocalInstance] = {}
        self.by_local_id: dict[str, LocalInstance] = {}
        self.by_check_id: dict[str, LocalInstance] = {}
        self.is_closed = False
        self.replaceable: list[str] = []
        self._are_clients_local = not failover_grace
        self._engine = engine
        self._store = store = engine.store
        self._driver = driver
        self._deadlines = Deadlines()
        self._changed_elsewhere: dict[LocalInstance, None] = {}
        self._changed: dict[LocalInstance, None] = {}
        self._may_reuse_clocks = False  # from a crash until the first write of an instance
        # The core replicates and hides the records of instances, but cannot decode them.
        store.leases.grace.minimum_of = lambda record: failover_grace if instances.can_fail_over(store, record) else 0.0
        store.leases.set_fence_rule(partial(instances.has_only_fenced_claims, store), store.now)
        store.leases.is_from_earlier_run = partial(instances.is_from_earlier_run, store)
        store.leases.on_instance_change = self._on_record_change
        membership = engine.view.membership
        store.leases.shares_network = membership.topology.shares_network
        store.leases.may_have_path = membership.topology.may_have_path
        store.leases.site_of = lambda node_id: "" if membership.sites is None else membership.sites.site_of(node_id)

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
            elif holder == _HEARTBEAT:
                self._run_guarded(key, partial(self._miss_heartbeat, self.instances[key], now))
            else:
                ended = TTL_CLAIM if holder == _GIVE_UP else holder
                self._run_guarded(key, partial(self.release, self.instances[key], ended, now))

    def _run_guarded(self, key: str, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:  # noqa: BLE001  one instance must not hold up the others, or the node's start
            self._driver.report_failure(error, key)

    # Inputs from holders

    def register(self, claim: InstanceClaim, holder: object, now: float, ttl: float = 0.0) -> LocalInstance:
        """Add or replace a holder's claim. `TTL_CLAIM` expires after `ttl`, and any other holder must call `release`.

        Raises:
            ProtocolError: the node cannot write now, has too many instances, or has one that conflicts with the claim.
        """
        if self.is_closed:
            raise NotReadyError("the node is stopping; register at another one", reason=Reason.STOPPING)
        store = self._store
        key = instances.key_of(claim.instance, store.origin.node_id)
        replaced = self._find_replaced(key, claim)
        self._check_claim(key, claim, holder, replaced)
        held = self.instances.get(key) or self._add_instance(key, claim.instance, now)
        held.phase, held.restored_since, stamp = Phase.HELD, 0.0, self._read_clock(now)
        before = held.claims.copy(), held.called_at.copy(), held.stamps.copy()
        held.called_at |= dict.fromkeys(claim.holder_ids, stamp)
        held.stamps = held.called_at | held.stamps
        if (awaited := held.claims.get(RECONNECT_CLAIM)) is not None and _replaces(claim, awaited):
            del held.claims[RECONNECT_CLAIM]
        held.claims[holder] = claim
        if claim.caller and claim.is_draining:  # a client drains through a separate call
            for other, earlier in held.claims.items():
                if earlier.caller == claim.caller:
                    held.claims[other] = earlier._replace(instance=claim.instance)
        self._merge_claims(held)
        if not self._is_repetition(held, claim):
            held.stamps |= dict.fromkeys(claim.holder_ids, stamp)
        try:
            self._write_instance(key, is_urgent=bool(before[0]), needs_room=True)
        except Exception:
            held.claims, held.called_at, held.stamps = before
            self._revert_claim(held, replaced)
            raise
        if replaced is not None:
            self.deregister(replaced.key, store.origin.node_id, now)
        if RECONNECT_CLAIM not in held.claims:
            self._deadlines.cancel((key, RECONNECT_CLAIM))
        if holder == TTL_CLAIM:
            self._deadlines.set((key, TTL_CLAIM), now + ttl)
            self._deadlines.cancel((key, _GIVE_UP))  # a restarted process gets the whole time to become healthy
        if not claim.is_draining:
            held.served_at = stamp
        self._fence_replaced(held)
        self._time_health(held, now)
        return held

    def _revert_claim(self, held: LocalInstance, replaced: LocalInstance | None) -> None:
        if held.claims:
            self._merge_claims(held)
        else:
            self._end_instance(held)
        if replaced is not None:
            self._index_id(replaced)

    def _find_replaced(self, key: str, claim: InstanceClaim) -> LocalInstance | None:
        owner = self.by_local_id.get(claim.local_id)
        if owner is None or owner.key == key or owner.key not in self.replaceable:
            return None
        return None if any(one.file for one in (claim, *owner.claims.values())) else owner

    def _check_claim(self, key: str, claim: InstanceClaim, holder: object, replaced: LocalInstance | None) -> None:
        """Raise LocalError unless a claim fits the node's other claims, and all members can list it."""
        held = self.instances.get(key)
        claims = {} if held is None else held.claims
        others = (one.instance for name, one in claims.items() if name not in (holder, RECONNECT_CLAIM))
        if (united := labels.with_tags_of(claim.instance, others)) is not claim.instance:
            labels.check_tags(united.tags, "the union of the tags of the instance's registrations")
        if claim.local_id:
            owner = self.by_local_id.get(claim.local_id, held)
            if owner is not None and owner not in (held, replaced) and not (claim.file and holder in owner.claims):
                raise LocalError(
                    f"another instance at this node has the ID {claim.local_id!r}; deregister it, or use another ID",
                    field="registration.id",
                )
            if held is not None and held.local_id not in ("", claim.local_id) and not claim.file:
                raise LocalError(
                    f"this service, address and port already have the ID {held.local_id!r}; deregister that instance "
                    "first, or use its ID",
                    field="registration.id",
                )
        if self._store.marks.outdated and (feature := labels.name_new_feature(united)):
            # The rollback of one node must not keep the instances that are in use from renewing or failing over.
            stored = (instances.stored_instance(one.record) for one in self._find_stored_records(key))
            if feature not in map(labels.name_new_feature, stored):
                require_upgraded_members(self._store, feature)

    def on_heartbeat(self, instance: discovery_pb2.Instance, problem: str, now: float) -> LocalInstance | None:
        """Apply an instance's own report of its health, and return the instance; None if it is not registered.

        Raises:
            ProtocolError: the instance has no heartbeat check for this node, or the node cannot take it over.
        """
        key = instances.key_of(instance, self._store.origin.node_id)
        records = self._find_stored_records(key)
        if (claim := self._find_heartbeat_claim(key, records)) is not None:
            gives_up_at = self._deadlines.time_of((key, _GIVE_UP))
            self.register(claim, TTL_CLAIM, now, math.inf)
            if gives_up_at < self._deadlines.time_of((key, _GIVE_UP)) < math.inf:  # it is no new registration
                self._deadlines.set((key, _GIVE_UP), gives_up_at)
        held = self.instances.get(key)
        if held is not None and held.check is not None and held.check.plan.heartbeat:
            self._deadlines.cancel((key, _HEARTBEAT))
            self.on_health(held, Health(not problem, problem), now)
            return held
        if held is not None and held.phase is Phase.RESTORED:
            raise NotReadyError("the node has just restarted, and the instance is not registered again yet; retry")
        if held is None and not any(one.is_attended for one in records):
            return None
        raise LocalError(
            "the instance has no heartbeat check at this node; register it permanently with one, or call the node "
            "whose services file has it"
        )

    def _find_heartbeat_claim(self, key: str, records: list[merge.NodeRecord]) -> InstanceClaim | None:
        """Return the latest renewal of an instance at any node, if that is permanent and has a heartbeat check."""
        renewed = [one for one in records if merge.TTL_HOLDER in one.stamps]
        latest = max(renewed, key=lambda one: one.stamps[merge.TTL_HOLDER], default=None)
        claim = self.instances[key].claims.get(TTL_CLAIM) if key in self.instances else None
        if latest is not None and latest.record.slot != key:
            stored = instances.stored_instance(latest.record)
            if not (stored.is_permanent and stored.stored_check.HasField("heartbeat")):
                return None
            definition = _read_definition(self._store, latest.record)
            check = self._driver.plan_check(stored.stored_check, definition)
            holders = frozenset([merge.TTL_HOLDER])
            claim = InstanceClaim(definition, check, stored.stored_check, "", holders, is_in_process=False)
        return claim if claim is not None and claim.check is not None and claim.check.heartbeat else None

    def _read_clock(self, now: float) -> int:
        """Return the clock that the node's next write would have."""
        clock = self._store.clock
        unix_time = now + self._store.wall_offset + clock.wall_correction
        return max(clock.time + 1, int(unix_time * TICKS_PER_SECOND) if clock.uses_wall_time else 0)

    def _is_repetition(self, held: LocalInstance, claim: InstanceClaim) -> bool:
        """Whether a call only repeats its holder's last one at any node, and so needs neither a stamp nor a write."""
        own = self._store.registers.get(held.key)
        if own is None or not own.is_lease or lease_of(own).value != self._encode_record(held):
            return False
        others = self._find_other_records(held.key)
        return all(one.stamps.get(holder, 0) < held.stamps[holder] for one in others for holder in claim.holder_ids)

    def was_deregistered(self, claim: InstanceClaim) -> bool:
        """Whether a claim is that of a registration which has ended permanently, and so must not be registered."""
        key = instances.key_of(claim.instance, self._store.origin.node_id)
        marks = (self._store.registers.get(instances.key_of_holder(key, one)) for one in claim.holder_ids)
        return claim.is_unique and any(mark is not None for mark in marks)

    def list_nodes_to_inform(self, held: LocalInstance, claim: InstanceClaim) -> list[str]:
        """Return the live nodes that must have a new holder's record before that holder hears of its success.

        Its server may then stop the earlier holders at once, and their nodes would take that for the instance's end.
        """
        others, named = self._find_other_records(held.key), claim.holder_ids - {merge.UNNAMED_HOLDER}
        if claim.is_draining or any(not named.isdisjoint(one.stamps) for one in others):  # a move has its own overlap
            return []
        return [one.record.origin.node_id for one in others if one.is_attended and not one.is_draining]

    def _add_instance(self, key: str, instance: discovery_pb2.Instance, now: float) -> LocalInstance:
        if len(self.instances) >= MAX_INSTANCES:
            raise LimitError(f"{MAX_INSTANCES:,} instances are registered at this node; register at another one")
        self._end_orders(key, self._store.unix_milliseconds(now - stale_orders.REGISTRATION_TIMEOUT))
        # An instance that moves here keeps its health, so that it stays in lookups until its first check.
        elsewhere = instances.find_by_name(self._store, instances.name_of(key), has_maintenance=False)
        health = HEALTHY if elsewhere is not None and elsewhere.health == instances.HEALTHY else AWAITING_CHECK
        ip = "" if elsewhere is None or scope_of(elsewhere.ip).is_loopback else elsewhere.ip
        is_local = self._driver.has_address(ip or instance.address)
        self.instances[key] = held = LocalInstance(key, instance, health, is_local=is_local)
        held.ip = ip
        return held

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
        # A call at a live node is open, so only the end of another call casts doubt on it.
        is_call, ended = holder not in TIMED_CLAIMS, claim.holder_ids - held.holder_ids - {merge.UNNAMED_HOLDER}
        has_fenced_call = False
        for other in self._find_other_records(held.key):
            holders = ended if is_call or not other.is_attended else ended & {merge.TTL_HOLDER}
            if self._fence_claims(other, {one: held.called_at[one] for one in holders}):
                has_fenced_call |= other.is_attended
        may_serve_there = is_call and has_fenced_call and not (claim.is_draining or self.was_deregistered(claim))
        if may_serve_there and RECONNECT_CLAIM not in held.claims:
            self._add_timed_claim(held, RECONNECT_CLAIM, claim, now + RESTAMP_TIMEOUT)
        self._fence_replaced(held)
        self._apply_claims(held, now)

    def _apply_claims(self, held: LocalInstance, now: float) -> None:
        """Publish an instance that has lost claims."""
        for holder in TIMED_CLAIMS:
            if holder not in held.claims:
                self._deadlines.cancel((held.key, holder))
        if held.claims:
            self._merge_claims(held)
            self._time_health(held, now)
        else:
            self._end_instance(held)
        self._write_with_retry(held.key, now)

    def deregister(self, key: str, node_id: str | None, now: float) -> list[Record]:
        """Deregister an instance at one node, or at all if `node_id` is None, and return the writes.

        Raises:
            ProtocolError: the node cannot write now.
        """
        records = self._find_stored_records(key)
        ended = [one for one in records if node_id in (None, one.record.origin.node_id)]
        holders = {holder for one in ended for holder in one.stamps}
        fence = discovery_pb2.StoredFence(deregistered=self._read_clock(now))
        written = [self._write_fence(one, fence) for one in ended if one.record.slot != key]
        held = self.instances.get(key) if node_id in (None, self._store.origin.node_id) else None
        if held is not None:
            holders |= held.holder_ids
            self._end_instance(held)
        # Other nodes may still list a record of this node's previous generation.
        if held is not None or len(written) < len(ended):
            self._write_with_retry(key, now)
            if (removed := self._store.get(Kind.REGISTER, key)) is not None:
                written.append(removed)
        # The end of its call may never reach a holder, which then reconnects to any node.
        holders.difference_update(*(one.stamps for one in records if one not in ended))
        with suppress(ProtocolError):  # a node that cannot write can still end its own calls
            for holder in sorted(holders - {merge.UNNAMED_HOLDER, merge.TTL_HOLDER}):
                self._write_mark(instances.key_of_holder(key, holder))
        return written

    # Fences

    def _fence_replaced(self, held: LocalInstance) -> None:
        """Once an instance no longer serves here, keep the records of lost nodes from serving in its place."""
        if not held.served_at or not all(claim.is_draining for claim in held.claims.values()):
            return
        stamp, held.served_at = held.served_at, 0
        if self._engine.sync_state.has_majority:  # otherwise the nodes that seem down may be serving their holders
            for other in self._find_other_records(held.key):
                if not other.is_attended:
                    self._fence_claims(other, dict.fromkeys(other.stamps, stamp))

    def _fence_claims(self, other: merge.NodeRecord, stamps: dict[int, int]) -> bool:
        """End the claims of these holders up to these stamps, and return whether another node's record has any."""
        due = {holder: stamp for holder, stamp in stamps.items() if other.stamps.get(holder, math.inf) <= stamp}
        if due:
            with suppress(ProtocolError):  # a claim that remains still ends with its own call or timer
                self._write_fence(other, discovery_pb2.StoredFence(holders=due))
        return bool(due)

    def _write_fence(self, other: merge.NodeRecord, fence: discovery_pb2.StoredFence) -> Record:
        store, writes, key = self._store, self._engine.writes, other.record.slot
        value = fences.extend_fence(store, key, fence, instances.read_stamps(other.record))
        self._witness_stamps([fence.deregistered, *fence.holders.values()])
        ttl = MAX_TTL if instances.stored_instance(other.record).is_permanent else fences.FENCE_TTL
        put = partial(writes.put, key_of_fence(key, store.origin.node_id), value, ttl=ttl, is_urgent=True)
        return self._driver.apply_write(partial(put, needs_room=False))  # like a delete, it ends an instance

    def _witness_stamps(self, stamps: Iterable[int]) -> None:
        """Keep the next write's clock from being below these stamps, so that a call that follows it has a later one."""
        self._store.clock.witness(max(stamps) - 1)

    def _write_mark(self, key: str) -> Record:
        put = partial(self._engine.writes.put, key, DEREGISTERED, ttl=DEREGISTERED_TTL, is_urgent=True)
        return self._driver.apply_write(put)

    # Inputs from the node

    def on_health(self, held: LocalInstance, health: Health, now: float) -> None:
        """Publish a new verdict of an instance's check."""
        held.health = health
        self._time_health(held, now)
        self._write_with_retry(held.key, now)

    def _miss_heartbeat(self, held: LocalInstance, now: float) -> None:
        if held.check is not None:
            self.on_health(held, Health(cause=f"no heartbeat for {held.check.plan.heartbeat:g} s"), now)

    def _time_health(self, held: LocalInstance, now: float) -> None:
        """Start or cancel the timers that depend on an instance's health. A running one is never extended."""
        renewal, is_healthy = held.claims.get(TTL_CLAIM), held.health.is_healthy
        periods = {
            _HEARTBEAT: held.check.plan.heartbeat if held.check and is_healthy else 0.0,
            _GIVE_UP: renewal.check.deregister_after if renewal and renewal.check and not is_healthy else 0.0,
        }
        for name, seconds in periods.items():
            if not seconds:
                self._deadlines.cancel((held.key, name))
            elif now + seconds < self._deadlines.time_of((held.key, name)):
                self._deadlines.set((held.key, name), now + seconds)

    def on_host_resolved(self, held: LocalInstance, ip: str, now: float) -> None:
        """Publish the new IP address of an instance's host name."""
        held.ip, held.is_local = ip, self._driver.has_address(ip)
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
        if instance is None or self._is_superseded(record):
            self._write_with_retry(key, now)
            return
        stored, is_local = instances.stored_instance(record), self._driver.has_address(instance.ip or instance.address)
        was_own_host = former is not None and instance.address == addresses.parse(former.peer_address).host
        if (stored.stored_is_local or was_own_host) and not (is_local or is_host_name(instance.address)):
            self._write_with_retry(key, now)
            return
        asked = stored.stored_check if stored.HasField("stored_check") else None
        if asked is not None:
            asked.target = without_credentials(asked.target)  # earlier releases stored them, and never sent them
        if key != instances.key_of(instance, instance.node_id):  # it has an IPv4-mapped address
            self._write_with_retry(key, now)
            if (key := instances.key_of(instance, instance.node_id)) in self.instances:
                return
        check = None if asked is None else self._driver.plan_check(asked, instance)
        is_checked = stored.stored_is_checked or asked is not None
        ttl = math.inf if instance.is_permanent else instance.ttl.seconds
        seconds = ttl or max(RECONNECT_GRACE_PERIOD, self._store.leases.grace.minimum_of(record))
        # Only the instance can confirm a heartbeat check, so that keeps its health like a TTL.
        trusted_for = (check and check.heartbeat) or (-math.inf if is_checked else seconds)
        health = Health(instance.health == instances.HEALTHY, instance.cause, instance.cause_code)
        downtime = bound_downtime(self._store, record, former, now, stored.stored_restored_since)
        if health.is_healthy and downtime > trusted_for:
            health = AWAITING_CHECK if is_checked else AWAITING_HOLDER
        definition = _read_definition(self._store, record)
        held = self.instances[key] = LocalInstance(key, definition, health, is_local=is_local)
        held.is_checked, held.phase, held.ip = is_checked, Phase.HELD if ttl else Phase.RESTORED, instance.ip
        if health.is_healthy and trusted_for < math.inf:
            held.restored_since = now + self._store.wall_offset - downtime
        held.stamps, held.called_at = dict(stamps := instances.read_stamps(record)), dict(stamps)
        claim = InstanceClaim(definition, check, asked, "", frozenset(stamps), stored.stored_is_in_process)
        claim = claim._replace(is_local=scope_of(instance.ip).is_loopback)
        self._add_timed_claim(held, TTL_CLAIM if ttl else RECONNECT_CLAIM, claim, now + seconds)
        self._index_id(held)
        self._changed[held] = None
        if check is not None:
            self._merge_claims(held)
            self._time_health(held, now)
        self._follow_other_nodes(held, now)

    def _is_superseded(self, restored: Record) -> bool:
        """Whether all holders in a record of the previous run are fenced, or have called at other nodes since."""
        stored = instances.stored_instance(restored)
        others = [one for one in self._find_other_records(restored.slot) if not _is_twin(stored, one)]
        own = instances.describe_records(self._store, [restored])
        return all(merge.is_leftover(one._replace(is_attended=True), others) for one in own)

    # Inputs from other nodes

    def _on_record_change(self, key: str) -> None:
        """Note a change of any node's record. The store is in the middle of a merge, so `tick` reacts to it."""
        if key.startswith(MAINTENANCE_PREFIX):
            for affected in maintenance.list_affected_keys(self._store, key, instances.PREFIX):
                self._store.registers.touch(affected)
        elif self.instances and (held := self.instances.get(key_at_node(key, self._store.origin.node_id))) is not None:
            self._changed_elsewhere[held] = None
            self._driver.request_tick()

    def _follow_other_nodes(self, held: LocalInstance, now: float) -> None:
        if held.is_deregistered:
            return
        count = len(held.claims)
        self._follow_fences(held, now)
        if len(held.claims) < count:
            self._changed[held] = None
            self._apply_claims(held, now)
        else:
            self._write_with_retry(held.key, now)
        self._shorten_ttl(held, now)

    def _follow_fences(self, held: LocalInstance, now: float) -> None:
        """Drop each fenced claim, or stamp it again."""
        fence, clock = fences.read_fence(self._store, held.key), self._read_clock(now)
        for holder, claim in list(held.claims.items()):
            remaining = set()
            for one in () if self.was_deregistered(claim) else claim.holder_ids:
                heard_at = held.called_at[one] if holder in TIMED_CLAIMS else clock
                limit = fence.holders.get(one, 0)
                # A renewal that was not written cannot be ordered against a deregistration, because clocks differ.
                if heard_at > limit and min(held.stamps[one], held.called_at[one]) > fence.deregistered:
                    remaining.add(one)
                    held.stamps[one] = heard_at if held.stamps[one] <= limit else held.stamps[one]
            if not remaining:
                del held.claims[holder]
            elif remaining != claim.holder_ids:
                held.claims[holder] = claim._replace(holder_ids=frozenset(remaining))

    def _shorten_ttl(self, held: LocalInstance, now: float) -> None:
        """Let a TTL last as long as a later one elsewhere, because a client may renew at two nodes for redundancy."""
        if TTL_CLAIM not in held.claims:
            return
        name, renewed_at = (held.key, TTL_CLAIM), held.called_at.get(merge.TTL_HOLDER, 0)
        for other in self._find_other_records(held.key):
            is_later = other.is_attended and other.stamps.get(merge.TTL_HOLDER, 0) > renewed_at
            if is_later and not _is_twin(discovery_pb2.Instance.FromString(self._encode_record(held)), other):
                ttl = instances.stored_instance(other.record).ttl.ToTimedelta().total_seconds()
                self._deadlines.set(name, min(self._deadlines.time_of(name), now + max(RECONNECT_GRACE_PERIOD, ttl)))

    # State and records

    def _add_timed_claim(self, held: LocalInstance, holder: str, claim: InstanceClaim, expires_at: float) -> None:
        held.claims[holder] = claim
        self._deadlines.set((held.key, holder), expires_at)

    def _merge_claims(self, held: LocalInstance) -> None:
        if held.merge_claims():
            self._changed[held] = None
        self._index_id(held)

    def _index_id(self, held: LocalInstance) -> None:
        if self.by_local_id.get(held.local_id) is held:
            del self.by_local_id[held.local_id]
        if self.by_check_id.get(held.check_id) is held:
            del self.by_check_id[held.check_id]
        held.local_id = "" if held.is_deregistered else max(claim.local_id for claim in held.claims.values())
        if held.local_id:
            self.by_local_id[held.local_id] = held
        held.check_id = held.local_id and held.instance.metadata.get(labels.CHECK_ID, "")
        if held.check_id:
            self.by_check_id[held.check_id] = held

    def _end_instance(self, held: LocalInstance, phase: Phase = Phase.ENDED) -> None:
        """Forget an instance regardless of its claims. The next write of its key deletes its record."""
        del self.instances[held.key]
        for name in (*TIMED_CLAIMS, _HEARTBEAT, _GIVE_UP):
            self._deadlines.cancel((held.key, name))
        held.phase, held.check = phase, None
        self._index_id(held)
        self._changed[held] = None

    def _end_orders(self, key: str, started_by: float = math.inf) -> None:
        for order in stale_orders.list_for_instance(self._store, key, started_by):
            self._driver.apply_write(partial(self._engine.writes.delete, order.key, is_urgent=True))

    def _find_other_records(self, key: str) -> list[merge.NodeRecord]:
        """Return the records of an instance at all other nodes, including those that are down."""
        found = self._store.leases.find_instance_records(key)
        return instances.describe_records(self._store, [record for record in found if record.slot != key])

    def _find_stored_records(self, key: str) -> list[merge.NodeRecord]:
        """Return the records of an instance at all nodes, including those that are down."""
        return instances.describe_records(self._store, self._store.leases.find_instance_records(key))

    def _encode_record(self, held: LocalInstance) -> bytes:
        incarnation = instances.first_incarnation_of(self._store, self._store.origin.node_id)
        return held.encode_record(incarnation, are_clients_local=self._are_clients_local)

    def _write_with_retry(self, key: str, now: float) -> None:
        """Write an instance's state, and schedule a retry on failure. Never raises."""
        self._deadlines.cancel((key, _WRITE_RETRY))
        try:
            self._write_instance(key)
        except Exception as error:  # noqa: BLE001 - the write must be retried after any error
            if not isinstance(error, ProtocolError):
                self._driver.report_failure(error, key)
            self._deadlines.set((key, _WRITE_RETRY), now + WRITE_RETRY_INTERVAL)

    def _write_instance(self, key: str, *, is_urgent: bool = True, needs_room: bool = False) -> None:
        """Write or delete an instance's record, unless the store already matches.

        Every write but that of a new instance is urgent, so a failing disk rejects only new instances. Only a claim
        `needs_room`: the rest of a record is small, and a full node must not keep a failed instance in the lookups.
        """
        if self.is_closed:
            return
        store, writes = self._store, self._engine.writes
        if self._may_reuse_clocks and not self._engine.sync_state.has_synced:
            store.clock.witness(store.clock.time + UNSAVED_TICKS)
        self._may_reuse_clocks = False
        held, record = self.instances.get(key), store.get(Kind.REGISTER, key)
        stored = None if record is None or not record.is_lease or record.is_released else lease_of(record).value
        if held is None:
            if stored is not None or key in store.leases.dropped:
                self._driver.apply_write(partial(writes.delete, key, is_urgent=is_urgent))
            self._end_orders(key)
            return
        # A record of an earlier generation disappears with that generation, so it must be rewritten.
        if (value := self._encode_record(held)) != stored or record is None or record.origin != store.origin:
            self._witness_stamps(held.stamps.values())
            put = partial(writes.put, key, value, node_bound=True, is_urgent=is_urgent, needs_room=needs_room)
            self._driver.apply_write(put)
            self._changed[held] = None


def _is_mark(record: Record) -> bool:
    return record.is_lease and lease_of(record).value == DEREGISTERED


def _is_twin(own: discovery_pb2.Instance, other: merge.NodeRecord) -> bool:
    """Whether two nodes have the same permanent registration, apart from its ID. Both then last, for redundancy.

    One that differs replaces the earlier one, whose definition must not return. A heartbeat moves its registration.
    """
    if not own.is_permanent or own.stored_check.HasField("heartbeat"):
        return False
    stored = instances.stored_instance(other.record)
    is_equal = all(getattr(own, name) == getattr(stored, name) for name in _DEFINING_FIELDS)
    return is_equal and not other.is_draining


def _replaces(claim: InstanceClaim, awaited: InstanceClaim) -> bool:
    """Whether a claim ends the wait for a call. Another holder's drain does not, since the awaited one may serve."""
    is_other = bool(awaited.holder_ids - {merge.UNNAMED_HOLDER}) and claim.holder_ids.isdisjoint(awaited.holder_ids)
    return awaited.is_draining or not (claim.is_draining and is_other)


def _read_definition(store: Store, record: Record) -> discovery_pb2.Instance:
    """Return the instance of a valid record, without the fields that a node adds when it writes or reads one."""
    found, stored = discovery_pb2.Instance(), instances.stored_instance(record)
    found.CopyFrom(cast("discovery_pb2.Instance", instances.instance_of(store, record)))
    found.node_id, found.ip, found.zone, found.weight = "", "", stored.zone, stored.weight
    return found
