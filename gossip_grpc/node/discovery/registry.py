"""Runs the registry's state machine (`registrations.py`) in a node: its timer, health checks, name lookups and logs."""

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

from gossip_grpc.core.model.records import Record
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import checks, instances, maintenance
from gossip_grpc.node.discovery.checks import CheckPlan, CheckRateLimiter, CheckState
from gossip_grpc.node.discovery.host_lookups import MAX_LOOKUPS, follow_host_name
from gossip_grpc.node.discovery.host_names import is_host_name
from gossip_grpc.node.discovery.local_instance import TTL_CLAIM, ActiveCheck, Health, InstanceClaim, LocalInstance
from gossip_grpc.node.discovery.registrations import Registrations
from gossip_grpc.node.discovery.uptime_probes import learn_cluster_uptime
from gossip_grpc.node.discovery.zone_distances import ZoneDistances
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.peers.routes import is_address_gone
from gossip_grpc.process.config import addresses
from gossip_grpc.process.runtime.logs import get_logger


class Registry:
    """All instances that are registered at one node. `Registrations` documents the inputs.

    Args:
        write: the node's write path, `RunningNode.apply_write`.
        failover_grace: seconds for which an instance on another machine outlives its node.
    """

    def __init__(
        self, driver: Driver, write: Callable[[Callable[[float], Any]], Any], zone: str, failover_grace: float = 0.0
    ) -> None:
        self._write = write
        self.distances = ZoneDistances(driver, zone)
        self._driver = driver
        self._state = Registrations(driver.engine, self, failover_grace)
        self._timer: asyncio.Handle | None = None
        self._timer_deadline = math.inf
        self._checks: dict[LocalInstance, tuple[ActiveCheck, asyncio.Task[None]]] = {}
        self._lookups: dict[LocalInstance, asyncio.Task[None]] = {}
        self._lookup_slots = asyncio.Semaphore(MAX_LOOKUPS)
        self._failing: set[LocalInstance] = set()  # last logged as unhealthy
        self._change_events: dict[LocalInstance, asyncio.Event] = {}
        self._limiter = CheckRateLimiter()
        self._log = get_logger(node_id=driver.engine.store.origin.node_id)
        learn_cluster_uptime(driver)

    def __len__(self) -> int:
        return len(self._state.instances)

    @property
    def is_closed(self) -> bool:
        """Whether the node is shutting down."""
        return self._state.is_closed

    def has_instance(self, instance: discovery_pb2.Instance) -> bool:
        """Return whether an instance with this service, address and port is registered here."""
        return instances.key_of(instance, self._driver.engine.store.origin.node_id) in self._state.instances

    def find_key(self, local_id: str) -> str:
        """Return the key of the permanent registration or the file's service with this ID; empty if there is none."""
        held = self._state.by_local_id.get(local_id)
        return "" if held is None else held.key

    def find_id_by_check(self, check_id: str) -> str:
        """Return the ID that `find_key` takes, given the `CHECK_ID` in the metadata; empty if there is none."""
        held = self._state.by_check_id.get(check_id)
        return "" if held is None else held.local_id

    def unhealthy_instances(self) -> Iterator[discovery_pb2.Instance]:
        """Return the local instances that are unhealthy, excluding those that drain or are in maintenance."""
        store = self._driver.engine.store
        for held in self._state.instances.values():
            if (instance := held.current_instance()).health == instances.UNHEALTHY:
                instance.node_id = store.origin.node_id
                if not maintenance.read_orders(store).find(instance, store.registers.get(held.key)):
                    yield instance

    def next_change(self, held: LocalInstance) -> asyncio.Event:
        """Return an event that is set when a registered instance next changes or ends."""
        return self._change_events.setdefault(held, asyncio.Event())

    def wake_holders(self) -> None:
        """Set all events of `next_change`."""
        while self._change_events:
            self._change_events.popitem()[1].set()

    def was_deregistered(self, claim: InstanceClaim) -> bool:
        """Whether a claim is that of a registration which has ended permanently."""
        return self._state.was_deregistered(claim)

    def list_nodes_to_inform(self, held: LocalInstance, claim: InstanceClaim) -> list[str]:
        """Return the nodes that must have a new holder's record before that holder hears of its success."""
        return self._state.list_nodes_to_inform(held, claim)

    # Inputs

    def restore_instances(self) -> None:
        """Restore the instances of the node's previous run."""
        self._step(self._state.restore)

    def register(self, claim: InstanceClaim, holder: object = TTL_CLAIM, ttl: float = 0.0) -> LocalInstance:
        """Add or replace a holder's claim on an instance."""
        return self._step(partial(self._state.register, claim, holder, ttl=ttl))

    @contextmanager
    def replacing(self, instance: discovery_pb2.Instance) -> Iterator[None]:
        """Let a permanent registration take the ID of a local instance, which then ends in the same step."""
        self._state.replaceable.append(key := instances.key_of(instance, self._driver.engine.store.origin.node_id))
        try:
            yield
        finally:
            self._state.replaceable.remove(key)

    def on_heartbeat(self, instance: discovery_pb2.Instance, problem: str) -> LocalInstance | None:
        """Apply an instance's own report of its health."""
        return self._step(partial(self._state.on_heartbeat, instance, checks.as_cause(problem)))

    def await_reconnect(self, held: LocalInstance, claim: InstanceClaim) -> None:
        """Keep an instance registered while its last holder reconnects."""
        self._step(partial(self._state.await_reconnect, held, claim))

    def release(self, held: LocalInstance, holder: object) -> None:
        """Remove a holder's claim."""
        self._step(partial(self._state.release, held, holder))

    def deregister(self, key: str, node_id: str | None) -> list[Record]:
        """Deregister an instance at one node, or at all if `node_id` is None, and return the writes."""
        return self._step(partial(self._state.deregister, key, node_id))

    def on_address_lost(self, address: str) -> None:
        """Deregister the instances at an address that this machine has lost."""
        self._step(partial(self._state.on_address_lost, address))

    def close(self) -> None:
        """Drop all instances, and stop their checks."""
        self._step(lambda _: self._state.close())
        if self._timer is not None:
            self._timer.cancel()

    # The `RegistryDriver` of the state machine

    def apply_write[T](self, work: Callable[[float], T]) -> T:
        """Apply a write to the engine."""
        return cast("T", self._write(work))

    def has_address(self, address: str) -> bool:
        """Whether an IP address belongs to this machine."""
        return not is_address_gone(address)

    def plan_check(self, stored: discovery_pb2.Check, instance: discovery_pb2.Instance) -> CheckPlan | None:
        """Return the plan of a stored health check, or None if a later version has stored one that this cannot run."""
        try:
            return checks.decode_check(stored, instance.address, instance.port, is_local=True)
        except LocalError as error:
            self._driver.background.report_failure("checking services", error, service=instance.service)
            return None

    def request_tick(self) -> None:
        """Tick in the next iteration of the event loop."""
        self._set_timer(-math.inf)

    def report_failure(self, error: Exception, key: str) -> None:
        """Log and count an unexpected error."""
        self._driver.background.report_failure("registering services", error, key=key)

    # Effects

    def _step[T](self, work: Callable[[float], T]) -> T:
        """Apply an input to the state machine, and execute its effects even if it raises."""
        try:
            return work(self._driver.now())
        finally:
            for held in self._state.take_changes():
                self._update_lookup(held)
                self._update_check(held)
                if held.is_deregistered:
                    self._failing.discard(held)
                elif held.check is not None and held.check.plan.heartbeat and not held.health.cause_code:
                    self._log_health(held)
                if (event := self._change_events.pop(held, None)) is not None:
                    event.set()
            self._set_timer(self._state.deadline())

    def _set_timer(self, deadline: float) -> None:
        if deadline >= self._timer_deadline or self.is_closed:
            return
        if self._timer is not None:
            self._timer.cancel()
        loop, self._timer_deadline = asyncio.get_running_loop(), deadline
        # unsupervised: `Registrations.tick` never raises
        self._timer = loop.call_soon(self._tick) if deadline <= loop.time() else loop.call_at(deadline, self._tick)

    def _tick(self) -> None:
        due, self._timer, self._timer_deadline = self._timer_deadline, None, math.inf
        self._step(lambda now: self._state.tick(max(now, due)))  # a timer may fire within the clock's resolution

    def _update_lookup(self, held: LocalInstance) -> None:
        """Start or stop resolving an instance's host name."""
        if held.is_deregistered and held in self._lookups:
            self._lookups.pop(held).cancel()
        elif not held.is_deregistered and held not in self._lookups and is_host_name(held.instance.address):

            def on_resolved(ip: str) -> None:
                self._step(partial(self._state.on_host_resolved, held, ip))

            following = partial(follow_host_name, held, self._lookup_slots, on_resolved)
            self._lookups[held] = self._driver.background.run("resolving host names", following)

    def _update_check(self, held: LocalInstance) -> None:
        """Start, replace or stop an instance's health check. An unchanged check keeps running."""
        if held in self._checks:
            if self._checks[held][0] is held.check:
                return
            self._checks.pop(held)[1].cancel()
        if held.check is None or (probe := held.check.plan.probe) is None:
            return
        plan, background, service = held.check.plan, self._driver.background, held.instance.service
        verdict = CheckState(plan.failures, plan.successes, healthy=held.health.is_healthy, cause=held.health.cause)
        failed = partial(background.report_failure, "checking services", service=service)
        changed = partial(self._on_check_changed, held, verdict)
        checking = partial(checks.run_checks, plan, lambda: probe(held.ip), verdict, changed, self._limiter, failed)
        self._checks[held] = held.check, background.run("checking services", checking, service=service)

    def _on_check_changed(self, held: LocalInstance, verdict: CheckState) -> None:
        """Publish and log a change in an instance's health."""
        self._step(partial(self._state.on_health, held, Health(verdict.healthy, verdict.cause)))
        self._log_health(held)

    def _log_health(self, held: LocalInstance) -> None:
        found = held.current_instance()
        facts = {"service": found.service, "address": addresses.join(found.address, found.port)}
        if found.health == instances.UNHEALTHY:
            if held not in self._failing:
                self._log.warning("a service is unhealthy", **facts, cause=found.cause)
            self._failing.add(held)
            return
        if found.health == instances.HEALTHY and held in self._failing:
            self._log.info("a service is healthy again", **facts)
        self._failing.discard(held)
