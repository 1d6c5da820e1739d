"""The rules for a node's registrations that have a connection or a TTL, as a state machine without IO.

Every input takes `now`, and `tick` is due at `deadline()`. tests/node/discovery/test_registrations.py has a table of
cases.

An instance stays registered while it has a *claim*. A call holds one until it releases it. The *timed* claims expire:
`TTL_CLAIM` stands for all renewals, and `RECONNECT_CLAIM` for a call that is expected back. Claims share an instance if
their IDs are equal or absent. The node writes the instance's record only if that would change, so renewals and health
checks are usually local.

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
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from functools import partial
from typing import cast

from gossip_grpc.common.instance_lists import REREGISTRATION_PERIOD
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.records import Kind, Record, value_of
from gossip_grpc.core.node.lifecycle import FormerRun
from gossip_grpc.core.replica.feature_level import require_current_level
from gossip_grpc.errors import LimitError, LocalError, NotReadyError, ProtocolError, Reason
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import check_plans, instances, labels, listing, merge, old_records
from gossip_grpc.node.discovery.catalog import Catalog
from gossip_grpc.node.discovery.deadlines import Deadlines
from gossip_grpc.node.discovery.downtime import bound_downtime
from gossip_grpc.node.discovery.entries import ClaimedEntry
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
from gossip_grpc.node.discovery.presence import first_incarnation_of
from gossip_grpc.node.discovery.writing import WRITE_RETRY_INTERVAL, RecordWriter, RegistryDriver
from gossip_grpc.process.config import addresses

RECONNECT_GRACE_PERIOD = REREGISTRATION_PERIOD
"""Seconds that clients have to register again after their node restarts from its disk, or sends them away."""

RESTAMP_TIMEOUT = 1.0
"""Seconds for which an instance stays after this node has fenced a call at a live node. The client may have abandoned
its move, and that node then stamps the claim again."""

DEREGISTERED, DEREGISTERED_TTL = "deregistered", 600_000
"""The value that deregisters a holder everywhere, and its TTL in milliseconds."""

_INSTANCE_BYTES = 4_500
"""The memory of an instance with its tasks, besides its definition."""

_WRITE_RETRY = "write retry"
"""Names the deadline of a retry, as a timed claim names that of its expiry."""


class Registrations:
    """The instances that have a connection or a TTL at one node.

    Args:
        failover_grace: seconds for which an instance on another machine outlives its node.

    Attributes:
        instances: by their keys. Read-only.
        is_closed: whether the node is shutting down.
        on_key_freed: called with the key of each deleted record, which the table may need (`old_records.py`).
    """

    def __init__(
        self, engine: Engine, catalog: Catalog, writer: RecordWriter, driver: RegistryDriver, failover_grace: float
    ) -> None:
        self.instances: dict[str, LocalInstance] = {}
        self.is_closed = False
        self.on_key_freed: Callable[[str], None] = lambda _: None
        self._are_clients_local = not failover_grace
        self._engine = engine
        self._store = engine.store
        self._catalog = catalog
        self._writer = writer
        self._driver = driver
        self._by_endpoint: dict[str, dict[str, LocalInstance]] = {}
        self._deadlines = Deadlines()
        self._changed_elsewhere: dict[LocalInstance, None] = {}
        self._changed: dict[LocalInstance, None] = {}
        catalog.listeners.append(self._on_record_change)

    def list_instances(self, instance: discovery_pb2.Instance) -> list[LocalInstance]:
        """Return the instances of an endpoint whose IDs are equal to this one's or absent, an equal one first."""
        found = self._by_endpoint.get(instances.endpoint_of(instance), {}).values()
        workers = (one for one in found if instances.are_workers(one.instance, instance))
        return sorted(workers, key=lambda one: one.instance.id != instance.id)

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
            ProtocolError: the node cannot write now, has too many instances, or has one that conflicts with the claim.
        """
        if self.is_closed:
            raise NotReadyError("the node is stopping; register at another one", reason=Reason.STOPPING)
        held = next(iter(self.list_instances(claim.instance)), None)
        self._check_claim(held, claim, holder)
        held = held or self._add_instance(claim.instance)
        held.phase, held.restored_since, stamp = Phase.HELD, 0.0, self._writer.read_clock(now)
        key = held.key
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
            self._write_instance(key, is_new=not before[0], needs_room=True)
        except Exception:
            held.claims, held.called_at, held.stamps = before
            self._revert_claim(held)
            raise
        if RECONNECT_CLAIM not in held.claims:
            self._deadlines.cancel((key, RECONNECT_CLAIM))
        if holder == TTL_CLAIM:
            self._deadlines.set((key, TTL_CLAIM), now + ttl)
        if not claim.is_draining:
            held.served_at = stamp
        self._fence_replaced(held)
        return held

    def _revert_claim(self, held: LocalInstance) -> None:
        if held.claims:
            self._merge_claims(held)
        else:
            self._end_instance(held)

    def _check_claim(self, held: LocalInstance | None, claim: InstanceClaim, holder: object) -> None:
        """Raise LocalError unless a claim fits the instance's other claims, and all members can list it."""
        claims = {} if held is None else held.claims
        others = (one.instance for name, one in claims.items() if name not in (holder, RECONNECT_CLAIM))
        if (united := labels.with_tags_of(claim.instance, others)) is not claim.instance:
            labels.check_tags(united.tags, "the union of the tags of the instance's registrations")
        endpoint, feature = instances.endpoint_of(united), old_records.name_new_feature(united)
        if not feature and held is None and endpoint in self._by_endpoint:
            feature = "a second ID at one port of a node"
        # The rollback of one node must not keep the instances that are in use from renewing or failing over.
        known = (one.instance for one in self._list_claimed(united) if one.instance.id == united.id)
        if feature and not any(len(one.tags) >= len(united.tags) for one in known):
            require_current_level(self._store, feature)

    def _is_repetition(self, held: LocalInstance, claim: InstanceClaim) -> bool:
        """Whether a call only repeats its holder's last one at any node, and so needs neither a stamp nor a write."""
        own = self._store.registers.get(held.key)
        if own is None or value_of(own) != self._encode_record(held):
            return False
        others = self._find_other_records(held)
        return all(one.stamps.get(holder, 0) < held.stamps[holder] for one in others for holder in claim.holder_ids)

    def was_deregistered(self, claim: InstanceClaim) -> bool:
        """Whether a claim is that of a registration which has ended permanently, and so must not be registered."""
        endpoint = instances.endpoint_of(claim.instance)
        marks = (self._store.registers.get(instances.key_of_holder(endpoint, one)) for one in claim.holder_ids)
        return claim.is_unique and any(mark is not None for mark in marks)

    def list_nodes_to_inform(self, held: LocalInstance, claim: InstanceClaim) -> list[str]:
        """Return the live nodes that must have a new holder's record before that holder hears of its success.

        Its server may then stop the earlier holders at once, and their nodes would take that for the instance's end.
        """
        others, named = self._find_other_records(held), claim.holder_ids - {merge.UNNAMED_HOLDER}
        if claim.is_draining or any(not named.isdisjoint(one.stamps) for one in others):  # a move has its own overlap
            return []
        return [one.record.origin.node_id for one in others if one.is_attended and not one.is_draining]

    def _add_instance(self, instance: discovery_pb2.Instance) -> LocalInstance:
        if len(self.instances) >= instances.MAX_INSTANCES:
            raise LimitError(
                f"{instances.MAX_INSTANCES:,} instances are registered at this node; register at another one"
            )
        # An instance that moves here keeps its health, so that it stays in lookups until its first check.
        shown = [one for one in self._list_claimed(instance) if listing.is_counted(self._catalog, one)]
        elsewhere = listing.merge_workers(self._catalog, shown).instance if shown else None
        health = HEALTHY if elsewhere is not None and elsewhere.health == instances.HEALTHY else AWAITING_CHECK
        ip = "" if elsewhere is None or scope_of(elsewhere.ip).is_loopback else elsewhere.ip
        if (key := instances.key_of(instance, self._store.origin.node_id)) in self.instances:
            key = instances.key_of_role(instance, self._store.origin.node_id)
        held = LocalInstance(key, instance, health, is_local=self._driver.has_address(ip or instance.address))
        held.ip = ip
        self._index_instance(held)
        return held

    def _index_instance(self, held: LocalInstance) -> None:
        self.instances[held.key] = self._by_endpoint.setdefault(instances.endpoint_in(held.key), {})[held.key] = held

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
        for other in self._find_other_records(held):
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
        else:
            self._end_instance(held)
        self._write_with_retry(held.key, now)

    def deregister(self, instance: discovery_pb2.Instance, node_id: str | None, now: float) -> list[Record]:
        """Deregister an instance at one node, or at all if `node_id` is None, and return the writes.

        If the instance has an ID, only the registrations with that ID end.

        Raises:
            ProtocolError: the node cannot write now.
        """
        own, endpoint = self._store.origin.node_id, instances.endpoint_of(instance)
        records = listing.describe_claims(self._catalog, self.list_old_entries(instance, None))
        ended = [one for one in records if node_id in (None, one.record.origin.node_id)]
        holders = {holder for one in ended for holder in one.stamps}
        fence = discovery_pb2.StoredFence(deregistered=self._writer.read_clock(now))
        written = [self._write_fence(one, fence) for one in ended if one.record.origin.node_id != own]
        # Other nodes may still list a record of this node's previous generation.
        keys = {one.record.slot: None for one in ended if one.record.origin.node_id == own}
        for held in list(self._by_endpoint.get(endpoint, {}).values()) if node_id in (None, own) else ():
            if instance.id in ("", instances.id_of(held.instance)):
                holders |= held.holder_ids
                keys[held.key] = None
                self._end_instance(held)
        for key in keys:
            self._write_with_retry(key, now)
            if (removed := self._store.get(Kind.REGISTER, key)) is not None:
                written.append(removed)
        # The end of its call may never reach a holder, which then reconnects to any node.
        holders.difference_update(*(one.stamps for one in records if one not in ended))
        with suppress(ProtocolError):  # a node that cannot write can still end its own calls
            for holder in sorted(holders - {merge.UNNAMED_HOLDER, merge.TTL_HOLDER}):
                self._write_mark(instances.key_of_holder(endpoint, holder))
        return written

    def list_old_entries(self, instance: discovery_pb2.Instance, node_id: str | None) -> list[ClaimedEntry]:
        """Return the records that `deregister` ends, including the permanent ones of release 0.13.0."""
        return [
            one
            for one in self._catalog.list_entries(instances.endpoint_of(instance))
            if isinstance(one, ClaimedEntry)
            and not (one.is_copy or listing.is_foreign(self._engine, one))
            and node_id in (None, one.node_id)
            and instance.id in ("", instances.id_of(one.instance))
        ]

    # Fences

    def _fence_replaced(self, held: LocalInstance) -> None:
        """Once an instance no longer serves here, keep the records of lost nodes from serving in its place."""
        if not held.served_at or not all(claim.is_draining for claim in held.claims.values()):
            return
        stamp, held.served_at = held.served_at, 0
        if self._engine.sync_state.has_majority:  # otherwise the nodes that seem down may be serving their holders
            for other in self._find_other_records(held):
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
        return self._writer.write_fence(cast("ClaimedEntry", self._catalog.find_entry(other.record.slot)), fence)

    def _write_mark(self, key: str) -> Record:
        put = partial(self._engine.writes.put, key, DEREGISTERED, ttl=DEREGISTERED_TTL, is_urgent=True)
        return self._driver.apply_write(put)

    # Inputs from the node

    def on_health(self, held: LocalInstance, health: Health, now: float) -> None:
        """Publish a new verdict of an instance's check."""
        held.health = health
        self._write_with_retry(held.key, now)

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
        """Restore the instances of the node's previous run, so that their clients have time to reconnect."""
        store, former = self._store, self._engine.view.lifecycle.former_run
        for entry in list(self._catalog.presence.by_node.get(store.origin.node_id, {}).values()):
            if (
                isinstance(entry, ClaimedEntry)
                and not old_records.is_of_table(entry)
                and entry.key not in self.instances
            ):
                self._run_guarded(entry.key, partial(self._restore_instance, entry, former, now))
        # Delete the instances that the first sync has dropped, or the core may write them again, without a holder.
        for slot in list(store.leases.dropped):
            if isinstance(slot, str) and slot.startswith(instances.PREFIX) and store.registers.get(slot) is None:
                self._write_with_retry(slot, now)

    def _restore_instance(self, entry: ClaimedEntry, former: FormerRun | None, now: float) -> None:
        key, instance, stored = entry.key, entry.instance, entry.read_stored()
        is_local = self._driver.has_address(instance.ip or instance.address)
        was_own_host = former is not None and instance.address == addresses.parse(former.peer_address).host
        has_lost_address = (stored.stored_is_local or was_own_host) and not (is_local or is_host_name(instance.address))
        if has_lost_address or self._is_superseded(entry):
            self._write_with_retry(key, now)
            return
        if instances.endpoint_in(key) != entry.endpoint:  # it has an IPv4-mapped address
            self._write_with_retry(key, now)
            if (key := instances.key_of(instance, instance.node_id)) in self.instances:
                return
        asked = stored.stored_check if stored.HasField("stored_check") else None
        check = None if asked is None else self._plan_stored_check(asked, entry)
        is_checked, ttl = stored.stored_is_checked or asked is not None, instance.ttl.seconds
        seconds = ttl or max(RECONNECT_GRACE_PERIOD, self._catalog.presence.grace.minimum_of(entry))
        health = Health(instance.health == instances.HEALTHY, instance.cause, instance.cause_code)
        downtime = bound_downtime(self._store, entry.record, former, now, stored.stored_restored_since)
        if health.is_healthy and (is_checked or downtime > seconds):
            health = AWAITING_CHECK if is_checked else AWAITING_HOLDER
        definition = copy(instance)
        definition.node_id, definition.ip, definition.weight = "", "", stored.weight
        self._index_instance(held := LocalInstance(key, definition, health, is_local=is_local))
        held.is_checked, held.phase, held.ip = is_checked, Phase.HELD if ttl else Phase.RESTORED, instance.ip
        if health.is_healthy:
            held.restored_since = now + self._store.wall_offset - downtime
        held.stamps, held.called_at = dict(entry.stamps), dict(entry.stamps)
        claim = InstanceClaim(definition, check, asked, "", frozenset(entry.stamps), stored.stored_is_in_process)
        claim = claim._replace(is_local=scope_of(instance.ip).is_loopback)
        self._add_timed_claim(held, TTL_CLAIM if ttl else RECONNECT_CLAIM, claim, now + seconds)
        self._changed[held] = None
        self._count_memory(held)
        if check is not None:
            self._merge_claims(held)
        self._follow_other_nodes(held, now)

    def _plan_stored_check(self, asked: discovery_pb2.Check, entry: ClaimedEntry) -> check_plans.CheckPlan | None:
        """Return None if a later version has stored a check that this one cannot run."""
        asked.target = check_plans.without_credentials(
            asked.target
        )  # earlier releases stored them, and never sent them
        try:
            return check_plans.plan_basic_check(asked, entry.instance.address, entry.instance.port, is_local=True)
        except LocalError as error:
            self._driver.report_failure(error, entry.key)
            return None

    def _is_superseded(self, restored: ClaimedEntry) -> bool:
        """Whether all holders in a record of the previous run are fenced, or have called at other nodes since."""
        others = [one for one in self._list_claimed(restored.instance) if one.node_id != restored.node_id]
        described = listing.describe_claims(self._catalog, others)
        own = listing.describe_claims(self._catalog, [restored])
        return all(merge.is_leftover(one._replace(is_attended=True), described) for one in own)

    # Inputs from other nodes

    def _on_record_change(self, key: str) -> None:
        """Note a change of any node's record, to which `tick` reacts."""
        for held in self._by_endpoint.get(instances.endpoint_in(key), {}).values():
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
        fence, clock = self._catalog.fences.read_fence(held.key), self._writer.read_clock(now)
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
        for other in self._find_other_records(held):
            if other.is_attended and other.stamps.get(merge.TTL_HOLDER, 0) > renewed_at:
                ttl = check_plans.seconds_of(
                    cast("ClaimedEntry", self._catalog.find_entry(other.record.slot)).instance.ttl
                )
                self._deadlines.set(name, min(self._deadlines.time_of(name), now + max(RECONNECT_GRACE_PERIOD, ttl)))

    # State and records

    def _add_timed_claim(self, held: LocalInstance, holder: str, claim: InstanceClaim, expires_at: float) -> None:
        held.claims[holder] = claim
        self._deadlines.set((held.key, holder), expires_at)

    def _merge_claims(self, held: LocalInstance) -> None:
        if held.merge_claims():
            self._changed[held] = None
        self._count_memory(held)

    def _count_memory(self, held: LocalInstance) -> None:
        size = 0 if held.is_deregistered else _INSTANCE_BYTES + 3 * held.instance.ByteSize()
        self._store.usage.count_service_state(size - held.counted_bytes)
        held.counted_bytes = size

    def _end_instance(self, held: LocalInstance, phase: Phase = Phase.ENDED) -> None:
        """Forget an instance regardless of its claims. The next write of its key deletes its record."""
        neighbours = self._by_endpoint[endpoint := instances.endpoint_in(held.key)]
        del self.instances[held.key], neighbours[held.key]
        if not neighbours:
            del self._by_endpoint[endpoint]
        for name in TIMED_CLAIMS:
            self._deadlines.cancel((held.key, name))
        held.phase, held.check = phase, None
        self._count_memory(held)
        self._changed[held] = None

    def _list_claimed(self, instance: discovery_pb2.Instance) -> list[ClaimedEntry]:
        """Return the records of an instance's workers at all nodes, including those that are down."""
        return [
            one
            for one in self._catalog.list_entries(instances.endpoint_of(instance))
            if isinstance(one, ClaimedEntry)
            and instances.are_workers(one.instance, instance)
            and not (old_records.is_of_table(one) or listing.is_foreign(self._engine, one))
        ]

    def _find_other_records(self, held: LocalInstance) -> list[merge.NodeRecord]:
        others = (one for one in self._list_claimed(held.instance) if one.node_id != self._store.origin.node_id)
        return listing.describe_claims(self._catalog, others)

    def _encode_record(self, held: LocalInstance) -> bytes:
        incarnation = first_incarnation_of(self._store, self._store.origin.node_id)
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

    def _write_instance(self, key: str, *, is_new: bool = False, needs_room: bool = False) -> None:
        """Write or delete an instance's record, unless the store already matches."""
        if self.is_closed:
            return
        if (held := self.instances.get(key)) is None:
            if (entry := self._catalog.find_entry(key)) is None or not old_records.is_of_table(entry):
                self._writer.write_record(key, None)
            self.on_key_freed(key)
        elif self._writer.write_record(
            key, self._encode_record(held), held.stamps.values(), is_new=is_new, needs_room=needs_room
        ):
            self._changed[held] = None


def _replaces(claim: InstanceClaim, awaited: InstanceClaim) -> bool:
    """Whether a claim ends the wait for a call. Another holder's drain does not, since the awaited one may serve."""
    is_other = bool(awaited.holder_ids - {merge.UNNAMED_HOLDER}) and claim.holder_ids.isdisjoint(awaited.holder_ids)
    return awaited.is_draining or not (claim.is_draining and is_other)
