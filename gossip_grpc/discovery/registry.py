"""The lifecycle of the service instances that are registered at this node.

An instance stays registered while it has a holder: an open call, a TTL or the services file. Timers and health checks
are local state. The store is written only when an instance or its holders change.

Only this node writes an instance under its keys (`instances.py`), but other nodes remove it in two ways:

- A deregistration overwrites the record with `DEREGISTERED`, and this node then ends all claims.
- A node that the holders have moved to deletes the leftover (`merge.py`) when they release the instance there, because
  this node may be down. If a holder's call is still open here, this node writes the record again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import partial

from gossip_grpc.common.instance_lists import REREGISTRATION_PERIOD, UNCONFIRMED
from gossip_grpc.config import addresses
from gossip_grpc.core.crdt.failover_grace import key_at_node
from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.model.lamport import TICKS_PER_SECOND
from gossip_grpc.core.model.records import Kind, Record
from gossip_grpc.core.node.lifecycle import FormerRun
from gossip_grpc.discovery import checks, instances, merge
from gossip_grpc.discovery.checks import CheckRateLimiter, CheckState
from gossip_grpc.discovery.completeness import learn_cluster_uptime
from gossip_grpc.discovery.local_instance import RECONNECT_CLAIM, TTL_CLAIM, InstanceClaim, LocalInstance
from gossip_grpc.discovery.zone_distances import ZoneDistances
from gossip_grpc.errors import LimitError, LocalError, NotReadyError, ProtocolError, Reason
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.peers.driver import Driver
from gossip_grpc.peers.routes import is_address_gone
from gossip_grpc.runtime.logs import get_logger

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
"""The value that deregisters an instance at another node, and the milliseconds for which that node can find it."""

UNSAVED_TICKS = 2**20
"""Clock ticks (about a second of a hybrid clock) that a node with instances skips if it cannot sync after a crash.

Peers may hold versions of the instances that a failing disk never stored, and the next writes must win over those.
"""

WRITE_RETRY_INTERVAL = 1.0
"""Seconds before a failed write is retried."""


class Registry:
    """All instances that are registered at one node.

    Args:
        failover_grace: seconds for which an instance on another machine outlives its node.

    Attributes:
        is_closed: whether the node is shutting down.
    """

    def __init__(self, driver: Driver, zone: str, failover_grace: float = 0.0) -> None:
        self.distances = ZoneDistances(driver, zone)
        store = driver.engine.store
        store.leases.grace.minimum_of = lambda record: failover_grace if instances.can_fail_over(store, record) else 0.0
        store.leases.grace.takes_over = self._takes_over
        store.leases.on_instance_change = self._on_record_change
        store.leases.shares_network = driver.engine.view.membership.shares_network
        self._driver = driver
        self._engine = driver.engine
        self._instances: dict[str, LocalInstance] = {}
        self._changed_elsewhere: set[LocalInstance] = set()
        self._may_reuse_clocks = False  # from a crash until the first write of an instance
        self._retries: dict[str, asyncio.TimerHandle] = {}
        self._limiter = CheckRateLimiter()
        self._log = get_logger(node_id=self._engine.store.origin.node_id)
        self.is_closed = False
        learn_cluster_uptime(driver)

    def __len__(self) -> int:
        return len(self._instances)

    def has_instance(self, instance: discovery_pb2.Instance) -> bool:
        """Return whether an instance with this service, address and port is registered here."""
        return instances.key_of(instance, self._engine.store.origin.node_id) in self._instances

    def unhealthy_instances(self) -> Iterator[discovery_pb2.Instance]:
        """Return the local instances that are unhealthy, excluding draining ones."""
        found = (held.current_instance() for held in self._instances.values())
        return (instance for instance in found if instance.health == instances.UNHEALTHY)

    def restore_instances(self) -> None:
        """Restore the instances of the node's previous run, so that their clients have time to reconnect.

        Call this in the same step in which the node becomes ready, because its member record makes them visible again.
        """
        store, former = self._engine.store, self._engine.view.lifecycle.former_run
        # A restored backup has a new generation, so its instances are stored but not visible.
        records = {} if former is None else {one.slot: one for one in store.leases.bound_to(former.origin, store.now)}
        for key in store.registers.keys.after(instances.PREFIX):
            if (record := store.registers.get(key)) is not None and record.origin.node_id == store.origin.node_id:
                records[key] = record
        self._may_reuse_clocks = former is not None and former.has_crashed
        for key, record in records.items():
            if isinstance(key, str) and key.startswith(instances.PREFIX) and key not in self._instances:
                try:
                    self._restore_instance(record, former)
                except Exception as error:  # noqa: BLE001  one instance must not keep the node from starting
                    self._driver.background.report_failure("registering services", error, key=key)

    def _restore_instance(self, record: Record, former: FormerRun | None) -> None:
        store, key = self._engine.store, record.slot
        instance = instances.instance_of(store, record)
        # If its holders have moved to another node, a write here would be newer and hide that registration.
        if instance is None or self._has_moved(record):
            self._write_with_retry(key)
            return
        stored = instances.stored_instance(record)
        was_own_host = former is not None and instance.address == addresses.parse(former.peer_address).host
        if (stored.stored_is_local or was_own_host) and is_address_gone(instance.address):
            self._write_with_retry(key)
            return
        asked = stored.stored_check if stored.HasField("stored_check") else None
        is_checked = stored.stored_is_checked or asked is not None
        seconds = instance.ttl.seconds or max(RECONNECT_GRACE_PERIOD, store.leases.grace.minimum_of(record))
        verdict = CheckState(healthy=instance.health == instances.HEALTHY, cause=instance.cause)
        if former is not None and verdict.healthy and (is_checked or former.downtime > seconds):
            verdict = CheckState() if is_checked else CheckState(cause=UNCONFIRMED)
        definition = _without_derived_fields(instance, stored.zone)
        held = LocalInstance(key, definition, verdict, is_local=not is_address_gone(instance.address))
        self._instances[key] = held
        holder = TTL_CLAIM if instance.ttl.seconds else RECONNECT_CLAIM
        held.is_checked, held.is_unattended = is_checked, holder == RECONNECT_CLAIM
        holder_ids = [merge.TTL_HOLDER] if holder == TTL_CLAIM else stored.stored_holders or [merge.UNNAMED_HOLDER]
        check = None
        try:
            check = asked and checks.decode_check(asked, instance.address, instance.port, is_local=True)
        except LocalError as error:  # a later version may have stored what this one cannot do
            self._driver.background.report_failure("checking services", error, service=instance.service)
        held.claims[holder] = InstanceClaim(
            definition, check, asked, holder_ids=frozenset(holder_ids), is_in_process=stored.stored_is_in_process
        )
        held.set_expiry(holder, seconds, partial(self.release, held, holder))
        if check is not None:
            self._merge_claims(held)
        if former is not None:
            self._write_with_retry(key)

    def _has_moved(self, restored: Record) -> bool:
        """Whether the holders of a record from the previous run have registered the instance at another node."""
        store = self._engine.store
        (own,) = instances.describe_records(store, [restored])
        others = [
            one for one in instances.find_visible_records(store, restored.slot) if one.record.slot != restored.slot
        ]
        has_ttl = instances.stored_instance(restored).HasField("ttl")
        return merge.is_leftover(own._replace(is_attended=has_ttl), others)

    def _takes_over(self, new: Record, lost: Record) -> bool:
        store = self._engine.store
        if instances.is_foreign(store, new) != instances.is_foreign(store, lost):
            return False
        pair = instances.describe_records(store, [new, lost])
        return len(pair) < 2 or merge.takes_over(*pair)

    def _on_record_change(self, key: str) -> None:
        """Note a change of any node's record. The store is in the middle of a merge, so the reaction comes later."""
        if not self._instances:
            return
        if (held := self._instances.get(key_at_node(key, self._engine.store.origin.node_id))) is not None:
            if not self._changed_elsewhere:
                # unsupervised: `_follow_other_nodes` reports its errors
                asyncio.get_running_loop().call_soon(self._follow_other_nodes)
            self._changed_elsewhere.add(held)

    def _follow_other_nodes(self) -> None:
        while self._changed_elsewhere:
            held = self._changed_elsewhere.pop()
            try:
                if not held.is_deregistered:
                    self._follow_removal(held)
                    self._yield_moved_claims(held)
            except Exception as error:  # noqa: BLE001  the other instances must still follow
                self._driver.background.report_failure("registering services", error, key=held.key)

    def _follow_removal(self, held: LocalInstance) -> None:
        """Act on another node's write to an instance's key; see the module docstring."""
        store = self._engine.store
        stored = store.get(Kind.REGISTER, held.key)
        if stored is None or stored.origin.node_id == store.origin.node_id:
            return
        if stored.is_lease and lease_of(stored).value == DEREGISTERED:
            self._remove_instance(held.key)
            return
        if held.claimed_clock < stored.clock:  # a later renewal was not replicated, so the other node cannot know it
            self.release(held, TTL_CLAIM)
            self.release(held, RECONNECT_CLAIM)
        self._write_with_retry(held.key)

    def _yield_moved_claims(self, held: LocalInstance) -> None:
        """Shorten the claims without a call if another node has taken them over."""
        own, records = self._find_records(held.key)
        if own is None or held.is_deregistered:
            return
        others = [one for one in records if one.is_attended and (held.is_unattended or one.version > own.version)]
        moved: dict[object, float] = {}
        if renewed := [one.record for one in others if merge.TTL_HOLDER in one.holders]:
            # The claim lasts as long as the newer one, because a client may renew at two nodes for redundancy.
            ttls = (instances.stored_instance(record).ttl.ToTimedelta().total_seconds() for record in renewed)
            moved[TTL_CLAIM] = max(RECONNECT_GRACE_PERIOD, *ttls)
        if any(merge.takes_over(one, own) for one in others):
            moved[RECONNECT_CLAIM] = MOVE_OVERLAP
        for holder in moved.keys() & held.claims.keys():
            held.is_yielding = True
            held.set_expiry(holder, moved[holder], partial(self.release, held, holder), may_extend=False)

    def _find_records(self, key: str) -> tuple[merge.NodeRecord | None, list[merge.NodeRecord]]:
        """Return this node's visible record of an instance, and those of all nodes."""
        records = instances.find_visible_records(self._engine.store, key)
        return next((one for one in records if one.record.slot == key), None), records

    def register(self, claim: InstanceClaim, holder: object = TTL_CLAIM, ttl: float = 0.0) -> LocalInstance:
        """Add or replace a holder's claim on an instance. Without a `ttl`, the holder must call `release`.

        Raises:
            ProtocolError: the node cannot write now, or has too many instances.
        """
        if self.is_closed:
            raise NotReadyError("the node is stopping; register at another one", reason=Reason.STOPPING)
        key = instances.key_of(claim.instance, self._engine.store.origin.node_id)
        held = self._instances.get(key)
        if held is None:
            if len(self._instances) >= MAX_INSTANCES:
                raise LimitError(f"{MAX_INSTANCES:,} instances are registered at this node; register at another one")
            # An instance that moves here keeps its health, so that it stays in lookups until its first check.
            elsewhere = instances.find_by_name(self._engine.store, instances.name_of(key))
            is_healthy = elsewhere is not None and elsewhere.health == instances.HEALTHY
            verdict = CheckState(healthy=True, cause="") if is_healthy else None
            is_local = not is_address_gone(claim.instance.address)
            held = self._instances[key] = LocalInstance(key, claim.instance, verdict, is_local=is_local)
        held.is_unattended = held.is_yielding = False
        store = self._engine.store
        held.claimed_clock = max(store.clock.time, int(store.unix_time * TICKS_PER_SECOND) * store.clock.uses_wall_time)
        before = held.claims.copy()
        held.claims.pop(RECONNECT_CLAIM, None)
        held.claims[holder] = claim
        if claim.caller and claim.instance.health == instances.DRAINING:  # a client drains through a separate call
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
                del self._instances[key]
                held.close()
            raise
        if ttl:
            held.set_expiry(holder, ttl, partial(self.release, held, holder))
        return held

    def _is_claimed_elsewhere(self, key: str, claim: InstanceClaim) -> bool:
        """Whether a holder returns from another node, so that even an unchanged record must become the newest."""
        own, records = self._find_records(key)
        return own is not None and any(
            one.version > own.version and (not one.holders or one.holders & claim.holder_ids) for one in records
        )

    def await_reconnect(self, held: LocalInstance, claim: InstanceClaim) -> None:
        """Keep an instance registered while its last holder reconnects."""
        if len(held.claims) == 1 and not held.is_deregistered:
            held.claims[RECONNECT_CLAIM] = claim._replace(instance=held.instance)
            held.set_expiry(RECONNECT_CLAIM, RECONNECT_GRACE_PERIOD, partial(self.release, held, RECONNECT_CLAIM))

    def release(self, held: LocalInstance, holder: object) -> None:
        """Remove a holder's claim. The remaining claims then apply; without any, the instance is deregistered."""
        if (claim := held.claims.pop(holder, None)) is None or held.is_deregistered:
            return
        with suppress(ProtocolError):  # a leftover that remains still ends with its node's grace period
            is_serving_call = holder not in (TTL_CLAIM, RECONNECT_CLAIM) and claim.instance.health != instances.DRAINING
            if self._delete_leftovers(held.key) and is_serving_call and RECONNECT_CLAIM not in held.claims:
                held.claims[RECONNECT_CLAIM] = claim
                held.set_expiry(RECONNECT_CLAIM, REWRITE_TIMEOUT, partial(self.release, held, RECONNECT_CLAIM))
        if held.claims:
            held.is_yielding = False
            self._merge_claims(held)
            self._write_with_retry(held.key)
        else:
            self._remove_instance(held.key)

    def _delete_leftovers(self, key: str) -> bool:
        """Delete the records that this node's record hides, which would otherwise revive the instance after it.

        Returns whether one of them belongs to a live node.
        """
        store = self._engine.store
        found = store.leases.find_instance_records(key)
        if len(found) < 2:
            return False
        records = instances.describe_records(store, found)
        if not self._engine.sync_state.has_majority:  # the nodes that seem down may be serving their holders
            records = [one._replace(is_attended=True) for one in records]
        own = next((one for one in records if one.record.slot == key), None)
        # A record without holders is from a version that would not write it again.
        older = [one for one in records if own is not None and one.holders and one.version < own.version]
        leftovers = [one.record for one in older if merge.is_leftover(one, records)]
        for record in leftovers:
            self._driver.write_urgent(partial(self._engine.writes.delete, record.slot))
        return any(record.origin.node_id not in store.leases.down for record in leftovers)

    def ends_move(self, key: str, caller: str, seen_nodes: Collection[str]) -> bool:
        """Guess whether a deregistration without a scope is meant for this node alone.

        A program with a client for each node moves an instance by renewing it at the new one, and then deregistering it
        at the old one. That is the only way at nodes up to 0.6.0.

        Args:
            key: the instance's key at this node.
            caller: the caller's connection.
            seen_nodes: the nodes whose writes the caller has seen.
        """
        own, records = self._find_records(key)
        timed = self._instances[key].claims.get(TTL_CLAIM) if key in self._instances else None
        if own is None or timed is None or timed.caller != caller or own.holders != {merge.TTL_HOLDER}:
            return False
        newer = (one for one in self._find_stored_records(key) if one.version > own.version)
        return merge.is_leftover(own, records) and not any(one.record.origin.node_id in seen_nodes for one in newer)

    def _find_stored_records(self, key: str) -> list[merge.NodeRecord]:
        store = self._engine.store
        return instances.describe_records(store, store.leases.find_instance_records(key))

    def deregister(self, key: str, node_id: str | None) -> list[Record]:
        """Deregister an instance at one node, or at all if `node_id` is None, and return the writes.

        Raises:
            ProtocolError: the node cannot write now.
        """
        store, put = self._engine.store, self._engine.writes.put
        written = [
            self._driver.write_urgent(partial(put, one.record.slot, DEREGISTERED, ttl=DEREGISTERED_TTL))
            for one in self._find_stored_records(key)
            # A record without holders is from a node up to 0.6.0, which would neither tell them nor write it again.
            if one.record.slot != key and one.holders and node_id in (None, one.record.origin.node_id)
        ]
        is_meant = node_id in (None, store.origin.node_id)
        if is_meant and self._remove_instance(key) and (removed := store.get(Kind.REGISTER, key)) is not None:
            written.append(removed)
        return written

    def _remove_instance(self, key: str) -> bool:
        """Deregister an instance at this node regardless of its holders, and return whether it was registered."""
        held = self._instances.pop(key, None)
        if held is None:
            return False
        held.close()
        self._write_with_retry(key)
        return True

    def on_address_lost(self, address: str) -> None:
        """Deregister the instances at an address that this machine has lost, so that their clients register again."""
        for held in [one for one in self._instances.values() if one.instance.address == address]:
            held.has_moved = True
            self._remove_instance(held.key)

    def close(self) -> None:
        """Drop all instances so that clients fail over. Other nodes hide them shortly after this node has left."""
        self.is_closed = True
        for timer in self._retries.values():
            timer.cancel()
        for held in self._instances.values():
            held.close()
        self._instances.clear()

    def _merge_claims(self, held: LocalInstance) -> None:
        held.merge_claims(partial(self._on_check_changed, held), self._limiter, self._driver.background)

    def _on_check_changed(self, held: LocalInstance) -> None:
        """Log and publish a change in an instance's health."""
        found = held.current_instance()
        facts = {"service": found.service, "address": addresses.join(found.address, found.port)}
        if found.health == instances.UNHEALTHY and not held.is_failing:
            self._log.warning("a service is unhealthy", **facts, cause=found.cause)
        elif found.health == instances.HEALTHY and held.is_failing:
            self._log.info("a service is healthy again", **facts)
        held.is_failing = found.health == instances.UNHEALTHY
        own, records = self._find_records(held.key)
        is_leftover = held.is_yielding and own is not None and merge.is_leftover(own, records)
        if not is_leftover or len(held.claims) > 1:  # a write would make the leftover the newest record
            self._write_with_retry(held.key)

    def _write_with_retry(self, key: str) -> None:
        """Write an instance's state, and schedule a retry on failure. Never raises, so timers may call it."""
        retry = self._retries.pop(key, None)
        if retry is not None:
            retry.cancel()
        if self.is_closed:
            return
        try:
            self._write_instance(key)
        except Exception as error:  # noqa: BLE001 - the write must be retried after any error
            if not isinstance(error, ProtocolError):
                self._driver.background.report_failure("registering services", error, key=key)
            # unsupervised: `_write_with_retry` never raises
            self._retries[key] = asyncio.get_running_loop().call_later(
                WRITE_RETRY_INTERVAL, self._write_with_retry, key
            )

    def _write_instance(self, key: str, *, is_urgent: bool = True, is_forced: bool = False) -> None:
        """Write or delete an instance's record, unless the store already matches.

        Every write but that of a new instance is urgent, so a failing disk rejects only new instances.
        """
        if self._may_reuse_clocks and not self._engine.sync_state.has_synced:
            self._engine.store.clock.witness(self._engine.store.clock.time + UNSAVED_TICKS)
        self._may_reuse_clocks = False
        write = self._driver.write_urgent if is_urgent else self._driver.write
        held, record = self._instances.get(key), self._engine.store.registers.get(key)
        if held is None:
            if record is not None or key in self._engine.store.leases.dropped:
                write(partial(self._engine.writes.delete, key))
            return
        value = held.encode_record()
        # A record of an earlier generation disappears with that generation, so it must be rewritten.
        is_own = record is not None and record.is_lease and record.origin == self._engine.store.origin
        if is_forced or record is None or not is_own or lease_of(record).value != value:
            write(lambda now: self._engine.writes.put(key, value, now, node_bound=True))
            held.notify_waiters()


def _without_derived_fields(instance: discovery_pb2.Instance, stated_zone: str) -> discovery_pb2.Instance:
    """Copy an instance without the fields that are added when it is read."""
    found = discovery_pb2.Instance()
    found.CopyFrom(instance)
    found.ClearField("node_id")
    found.zone = stated_zone
    return found
