"""The lifecycle of the service instances that are registered at this node.

An instance stays registered while it has a holder: an open call, a TTL or the services file. Holders and health checks
are local state. The store is written only when an instance is added, changed or removed.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import NamedTuple, cast

from gossip_grpc.config import addresses
from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.node.lifecycle import FormerRun
from gossip_grpc.discovery import checks, instances
from gossip_grpc.discovery.checks import CheckPlan, CheckRateLimiter, CheckState
from gossip_grpc.errors import LimitError, LocalError, NotReadyError, ProtocolError, Reason
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.peers.driver import Driver
from gossip_grpc.peers.pings import ping
from gossip_grpc.peers.routes import external_addresses, is_address_gone, look_up
from gossip_grpc.runtime.logs import get_logger
from gossip_grpc.runtime.tasks import TaskSupervisor

MAX_INSTANCES = 10_000
"""Instances that may be registered at one node."""

RECONNECT_GRACE_PERIOD = 10.0
"""Seconds that clients have to register again after their node restarts from its disk, or sends them away."""

MOVE_CHECK_INTERVAL = 0.5
"""Seconds between checks whether the client of a restored instance has registered it at another node."""

MOVE_OVERLAP = 2.0
"""Seconds for which both records then exist, so that no third node sees the removal before the new registration."""

UNSAVED_TICKS = 2**20
"""Clock ticks (about a second of a hybrid clock) that a node with instances skips if it cannot sync after a crash.

Peers may hold versions of the instances that a failing disk never stored, and the next writes must win over those.
"""

WRITE_RETRY_INTERVAL = 1.0
"""Seconds before a failed write is retried."""

ZONE_DISTANCE_RETENTION = 86_400.0
"""Seconds after which the expired distance of a zone is forgotten, if no lookup has needed it."""

ZONE_DISTANCE_TTL, PINGS_PER_ZONE = 300.0, 3
"""Seconds for which a zone's distance is cached, and the number of pings whose minimum determines it."""

UNCONFIRMED = "not registered again since its node restarted"
"""Why an instance without a check is unhealthy if its node was down for longer than the registration lasts."""

_TTL_HOLDER, _RECONNECT_HOLDER = "time to live", "reconnect"
"""Holders that are not calls: an instance's TTL, and the grace period in which its client reconnects."""


class InstanceClaim(NamedTuple):
    """One holder's definition of an instance.

    Attributes:
        instance: the instance to register. Its health field only says whether it is draining.
        check: the health check; None for no check.
        check_spec: the check as the holder specified it, compared to detect a changed check.
        caller: the ID of the client process, if known.
    """

    instance: discovery_pb2.Instance
    check: CheckPlan | None
    check_spec: object
    caller: str = ""


class LocalInstance:
    """One instance that is registered at this node.

    Attributes:
        instance: the merged definition of all holders.
        claims: the claim of each holder, oldest first. The instance is deregistered with the last one.
        first_caller: the non-draining client that has held the instance longest with a call; empty if there is none.
        changed: set and replaced when the instance or `first_caller` changes, or the instance is deregistered.
        has_moved: whether it was deregistered because this machine lost its address.
        is_failing: whether it was last logged as unhealthy.
        is_local: whether its address belonged to this machine when it was registered.
        is_checked: whether it has a check, or had one before the node restarted.
    """

    def __init__(self, key: str, instance: discovery_pb2.Instance, verdict: CheckState | None = None) -> None:
        self.key = key
        self.instance = instance
        self.claims: dict[object, InstanceClaim] = {}
        self.first_caller = ""
        self.changed = asyncio.Event()
        self.is_deregistered = self.has_moved = self.is_failing = self.is_checked = False
        self.is_local = not is_address_gone(instance.address)
        self._check_state = verdict or CheckState()
        self._checking: tuple[object, asyncio.Task[None]] | None = None
        self._expiry: asyncio.TimerHandle | None = None

    def current_instance(self) -> discovery_pb2.Instance:
        """Return the instance to replicate, with its current health."""
        current = discovery_pb2.Instance()
        current.CopyFrom(self.instance)
        if current.health != instances.DRAINING:
            current.health = instances.HEALTHY if self._check_state.healthy else instances.UNHEALTHY
            current.cause = self._check_state.cause
        return current

    def merge_claims(self, changed: Callable[[], None], limiter: CheckRateLimiter, background: TaskSupervisor) -> None:
        """Adopt the newest claim that is not draining, or the newest claim if all are draining."""
        ranked = sorted(self.claims.values(), key=lambda claim: claim.instance.health != instances.DRAINING)
        before, self.instance = self.instance, ranked[-1].instance
        if before.health == instances.DRAINING != self.instance.health:
            self._reset_check()
        check = next((claim for claim in reversed(ranked) if claim.check is not None), ranked[-1])
        self._set_check(check.check, check.check_spec, changed, limiter, background)
        calls = (claim for holder, claim in self.claims.items() if holder not in (_TTL_HOLDER, _RECONNECT_HOLDER))
        first = next((claim.caller for claim in calls if claim.instance.health != instances.DRAINING), "")
        if first != self.first_caller:
            self.first_caller = first
            self.notify_waiters()

    def _set_check(
        self,
        check: CheckPlan | None,
        name: object,
        changed: Callable[[], None],
        limiter: CheckRateLimiter,
        background: TaskSupervisor,
    ) -> None:
        """Start, replace or stop the health check. An unchanged check keeps running."""
        if check is not None and self._checking is not None and self._checking[0] == name:
            return
        self._stop_checking()
        self.is_checked = check is not None
        if check is None:
            self._check_state = CheckState(healthy=True, cause="")
            return
        before = self._check_state
        self._check_state = CheckState(check.failures, check.successes, healthy=before.healthy, cause=before.cause)
        service = self.instance.service
        failed = partial(background.report_failure, "checking services", service=service)
        checking = partial(checks.run_checks, check, self._check_state, changed, limiter, failed)
        self._checking = (name, background.run("checking services", checking, service=service))

    def _reset_check(self) -> None:
        """Discard the check results, because they describe a drained process that a new one has replaced."""
        self._stop_checking()
        self._check_state = CheckState()

    def _stop_checking(self) -> None:
        if self._checking is not None:
            self._checking[1].cancel()
            self._checking = None

    def set_expiry(self, seconds: float, expired: Callable[[], None]) -> None:
        """Call `expired` after `seconds`, replacing any earlier timer."""

        def end() -> None:
            self._expiry = None
            expired()

        if self._expiry is not None:
            self._expiry.cancel()
        # unsupervised: `Registry._write_with_retry` never raises
        self._expiry = asyncio.get_running_loop().call_later(seconds, end)

    def notify_waiters(self) -> None:
        """Wake the tasks that wait on `changed`."""
        changed, self.changed = self.changed, asyncio.Event()
        changed.set()

    def close(self) -> None:
        self.is_deregistered = True
        self._stop_checking()
        if self._expiry is not None:
            self._expiry.cancel()
            self._expiry = None
        self.notify_waiters()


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
        store.leases.grace.minimum_of = lambda record: failover_grace if instances.is_remote(store, record) else 0.0
        self._driver = driver
        self._engine = driver.engine
        self._instances: dict[str, LocalInstance] = {}
        self._may_reuse_clocks = False  # from a crash until the first write of an instance
        self._retries: dict[str, asyncio.TimerHandle] = {}
        self._limiter = CheckRateLimiter()
        self._log = get_logger(node_id=self._engine.store.origin.node_id)
        self.is_closed = False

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
        # If its client has moved to another node, a write here would be newer and hide that registration.
        if instance is None or self._is_at_live_node(key):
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
        held = self._instances[key] = LocalInstance(key, _without_derived_fields(instance), verdict)
        held.is_checked = is_checked
        holder = _TTL_HOLDER if instance.ttl.seconds else _RECONNECT_HOLDER
        check = None
        try:
            check = asked and checks.decode_check(asked, instance.address, instance.port, is_local=True)
        except LocalError as error:  # a later version may have stored what this one cannot do
            self._driver.background.report_failure("checking services", error, service=instance.service)
        held.claims[holder] = InstanceClaim(held.instance, check, asked)
        if holder == _TTL_HOLDER:
            held.set_expiry(seconds, partial(self.release, held, holder))
        else:
            self._keep_until_moved(held, self._driver.now() + seconds)
        if check is not None:
            self._merge_claims(held)
        if former is not None:
            self._write_with_retry(key)

    def _keep_until_moved(self, held: LocalInstance, deadline: float) -> None:
        """Keep a restored instance until its client has registered it anywhere, but at most until the deadline.

        A leftover would count as a registration when the client's new node restarts, and would then expire.
        """
        left = deadline - self._driver.now()
        if left <= 0 or self._is_at_live_node(held.key):
            held.set_expiry(min(left, MOVE_OVERLAP), partial(self.release, held, _RECONNECT_HOLDER))
        elif _RECONNECT_HOLDER in held.claims:
            held.set_expiry(min(left, MOVE_CHECK_INTERVAL), partial(self._keep_until_moved, held, deadline))

    def _is_at_live_node(self, key: str) -> bool:
        """Whether another node holds an instance, and not merely in the grace period after that node's loss."""
        store = self._engine.store
        other = instances.find_at_other_node(store, key)
        return other is not None and other.node_id not in store.leases.down

    def register(self, claim: InstanceClaim, holder: object = _TTL_HOLDER, ttl: float = 0.0) -> LocalInstance:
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
            elsewhere = instances.find_at_other_node(self._engine.store, key)
            is_healthy = elsewhere is not None and elsewhere.health == instances.HEALTHY
            held = self._instances[key] = LocalInstance(
                key, claim.instance, CheckState(healthy=True, cause="") if is_healthy else None
            )
        before = held.claims.copy()
        held.claims.pop(_RECONNECT_HOLDER, None)
        held.claims[holder] = claim
        if claim.caller and claim.instance.health == instances.DRAINING:  # a client drains through a separate call
            for other, earlier in held.claims.items():
                if earlier.caller == claim.caller:
                    held.claims[other] = earlier._replace(instance=claim.instance)
        self._merge_claims(held)
        try:
            self._write_instance(key, is_urgent=bool(before))
        except Exception:
            held.claims = before
            if before:
                self._merge_claims(held)
            else:
                del self._instances[key]
                held.close()
            raise
        if ttl:
            held.set_expiry(ttl, partial(self.release, held, holder))
        return held

    def await_reconnect(self, held: LocalInstance, claim: InstanceClaim) -> None:
        """Keep an instance registered while its last holder reconnects."""
        if len(held.claims) == 1 and not held.is_deregistered:
            held.claims[_RECONNECT_HOLDER] = claim._replace(instance=held.instance)
            held.set_expiry(RECONNECT_GRACE_PERIOD, partial(self.release, held, _RECONNECT_HOLDER))

    def release(self, held: LocalInstance, holder: object) -> None:
        """Remove a holder's claim. The remaining claims then apply; without any, the instance is deregistered."""
        if held.claims.pop(holder, None) is None or held.is_deregistered:
            return
        if held.claims:
            self._merge_claims(held)
            self._write_with_retry(held.key)
        else:
            self.deregister(held.key)

    def deregister(self, key: str) -> bool:
        """Deregister an instance regardless of its holders, and return whether it was registered."""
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
            self.deregister(held.key)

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

    def _write_instance(self, key: str, *, is_urgent: bool = True) -> None:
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
        timed = held.claims.get(_TTL_HOLDER)  # no client resends this check after a restart
        asked = cast("discovery_pb2.Check | None", timed and timed.check_spec)
        value = instances.encode_instance(
            held.current_instance(), asked, is_local=held.is_local, is_checked=held.is_checked
        )
        # A record of an earlier generation disappears with that generation, so it must be rewritten.
        is_own = record is not None and record.is_lease and record.origin == self._engine.store.origin
        if record is None or not is_own or lease_of(record).value != value:
            write(lambda now: self._engine.writes.put(key, value, now, node_bound=True))
            held.notify_waiters()


def _without_derived_fields(instance: discovery_pb2.Instance) -> discovery_pb2.Instance:
    """Copy an instance without the fields that are added when it is read."""
    found = discovery_pb2.Instance()
    found.CopyFrom(instance)
    found.ClearField("node_id")
    found.ClearField("zone")
    return found


async def own_address(peer_address: str, field: str) -> str:
    """Return the node's IP address, as the default for instances on its machine.

    Args:
        peer_address: the node's advertised address.
        field: the name of the empty request field, for error messages.

    Raises:
        LocalError: the node's host name cannot be resolved.
    """
    host = addresses.parse(peer_address).host
    try:
        with suppress(LocalError):
            return instances.check_address(host, field)
        return instances.check_address(external_addresses(host, await look_up(host, 1))[0], field)
    except (OSError, LocalError):
        raise LocalError(
            f"{field} is empty, and the node's host {host} has no usable IP address. Specify one", field=field
        ) from None


class ZoneDistances:
    """The distance to other zones, measured as the round-trip time to one of their members.

    A distance is measured only when a lookup finds instances in several other zones. That lookup does not wait for it.
    """

    def __init__(self, driver: Driver, zone: str) -> None:
        self._driver = driver
        self._zone = zone
        self._steps: dict[str, int] = {}
        self._until: dict[str, float] = {}

    def __call__(self, zone: str) -> float:
        """Return a zone's distance: 0 for the local zone, plus one step per doubling of the round-trip time."""
        return 0 if zone == self._zone else self._steps.get(zone, math.inf)

    def measure_missing(self, found: Iterable[discovery_pb2.Instance]) -> None:
        """Measure the unknown or expired distances of these instances' zones, in the background."""
        zones = {instance.zone for instance in found} - {self._zone}
        now = self._driver.now()
        if len(zones) < 2:
            return  # there is nothing to rank
        for unused in [
            zone for zone in self._until.keys() - zones if self._until[zone] + ZONE_DISTANCE_RETENTION <= now
        ]:
            del self._until[unused]
            self._steps.pop(unused, None)
        for zone in zones:
            if self._until.get(zone, 0.0) <= now:
                self._until[zone] = now + ZONE_DISTANCE_TTL
                measuring = partial(self._measure_zone, zone)
                self._driver.background.run("measuring distances to zones", measuring, ends=True, zone=zone)

    async def _measure_zone(self, zone: str) -> None:
        engine = self._driver.engine
        members = [
            record
            for name, record in engine.store.members().items()
            if member_of(record).zone == zone and engine.view.membership.status(name) is MemberState.ALIVE
        ]
        if members:
            one = random.choice(members)  # noqa: S311 - not security-sensitive
            trips = [echo.seconds for _ in range(PINGS_PER_ZONE) if (echo := await ping(self._driver, one)) is not None]
            if trips:
                self._steps[zone] = 1 + round(math.log2(1 + 1000 * min(trips)))
