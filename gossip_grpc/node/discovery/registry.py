"""Runs the registry's state machine (`state.py`) in a node: its timer, health checks, name lookups and logs."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, cast

from gossip_grpc.core.liveness.sync_state import SyncState
from gossip_grpc.errors import LocalError, ProtocolError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import check_plans, checks, folding, instances
from gossip_grpc.node.discovery.check_plans import CheckPlan
from gossip_grpc.node.discovery.checks import CheckRateLimiter, CheckState
from gossip_grpc.node.discovery.default_address import own_address
from gossip_grpc.node.discovery.host_lookups import MAX_LOOKUPS, RETRY_INTERVAL, HostName, follow_host_name
from gossip_grpc.node.discovery.host_names import is_host_name
from gossip_grpc.node.discovery.local_instance import TTL_CLAIM, Health, InstanceClaim, LocalInstance
from gossip_grpc.node.discovery.pacing import PacedResult
from gossip_grpc.node.discovery.probes import Result
from gossip_grpc.node.discovery.rows import OwnCheck, Row
from gossip_grpc.node.discovery.state import RegistryState
from gossip_grpc.node.discovery.uptime_probes import learn_cluster_uptime
from gossip_grpc.node.discovery.zone_distances import ZoneDistances
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.peers.routes import is_address_gone
from gossip_grpc.node.watch.wakeups import Waits
from gossip_grpc.process.config import addresses
from gossip_grpc.process.runtime.logs import get_logger

type _Tasks = dict[Hashable, tuple[object, asyncio.Task[None]]]
"""The tasks of one registration, by what they do, each with the definition for which it was started."""

type _Wanted = dict[Hashable, tuple[object, Callable[[], asyncio.Task[None]]]]

_LOOKUP = 0
"""Names the task that resolves a host name. The task of a check has the check's ID, which is a string."""


class Registry:
    """The service discovery of one node. Read `state` freely, and change it only within `step`.

    Args:
        write: the node's write path, `RunningNode.apply_write`.
        failover_grace: seconds for which an instance on another machine outlives its node.
        has_file: whether the node has a services file.

    Attributes:
        waits: woken for the lower-case name of each service that may have changed, and with an empty name for any
            service, machine or member. All are woken when the sync status changes, and when the node stops.
        on_checks_change: called after each input that has changed the table or the status of a check, with the IDs of
            the checks that were added or removed, or have a new status.
        reload_file: applies the services file at once, if the node has one.
    """

    def __init__(
        self,
        driver: Driver,
        write: Callable[[Callable[[float], Any]], Any],
        zone: str,
        failover_grace: float = 0.0,
        *,
        has_file: bool = False,
    ) -> None:
        self.distances = ZoneDistances(driver, zone)
        self.waits = Waits()
        self.on_checks_change: list[Callable[[set[str]], None]] = []
        self.reload_file: Callable[[], Awaitable[None]] | None = None
        self._write = write
        self._driver = driver
        self._timer: asyncio.Handle | None = None
        self._timer_deadline = math.inf
        self._is_closed = False
        self.state = RegistryState(driver.engine, self, failover_grace, has_file=has_file)
        self.catalog = self.state.catalog
        self._tasks: dict[Hashable, _Tasks] = {}  # by instance, by the ID of a row, or for the registry itself
        self._lookup_slots = asyncio.Semaphore(MAX_LOOKUPS)
        self._looked_up: dict[str, tuple[Row, str]] = {}  # by row ID, the host name for which a lookup has finished
        self._failing: set[LocalInstance | str] = set()  # last logged as unhealthy
        self._change_events: dict[LocalInstance, asyncio.Event] = {}
        self._limiter = CheckRateLimiter()
        self._log = get_logger(node_id=driver.engine.store.origin.node_id)
        driver.on_sync_change(self._on_sync_change)
        learn_cluster_uptime(driver)

    def __len__(self) -> int:
        return len(self.state.registrations.instances) + len(self.state.table.rows)

    @property
    def is_closed(self) -> bool:
        """Whether the node is shutting down."""
        return self._is_closed

    def unhealthy_instances(self) -> Iterator[discovery_pb2.Instance]:
        """Return the instances with a local registration that is unhealthy, each once."""
        name = self._driver.engine.store.origin.node_id
        for endpoint in {one.endpoint for one in self.catalog.presence.by_node.get(name, {}).values()} - {""}:
            for folded in self.catalog.list_folded(endpoint)[:1]:
                own = [one.instance for one in folded.registrations if one.instance.node_id == name]
                # Of two roles on one port, one always fails.
                if own and all(one.health == instances.UNHEALTHY for one in own):
                    yield own[0]

    def next_change(self, held: LocalInstance) -> asyncio.Event:
        """Return an event that is set when a registered instance next changes or ends."""
        return self._change_events.setdefault(held, asyncio.Event())

    def wake_holders(self) -> None:
        """Set all events of `next_change`."""
        while self._change_events:
            self._change_events.popitem()[1].set()

    def log_rejection(self, error: ProtocolError, service: str, registration_id: str = "") -> None:
        """Log a registration that has failed, because some clients hide that from their users."""
        self._log.warning("rejected a registration", service=service[:255], id=registration_id[:256], error=str(error))

    # Inputs

    def step[T](self, work: Callable[[float], T]) -> T:
        """Apply an input to the state machine, given the time, and execute its effects even if it raises."""
        now = self._driver.now()
        try:
            return work(now)
        finally:
            self.state.flush(now)
            for held in self.state.registrations.take_changes():
                self._follow_instance(held)
            for registration_id in (changed := self.state.publisher.take_changed_ids()):
                self._follow_row(registration_id)
            changed_checks = self.state.table.take_changed_checks()
            for listener in self.on_checks_change if changed or changed_checks else ():
                listener(changed_checks)
            for service in self.catalog.take_changed_services():
                self.waits.wake(service)
            self._set_timer(self.state.deadline())

    def restore_instances(self) -> None:
        """Restore the instances of the node's previous run."""
        self.step(self.state.restore)

    def register(self, claim: InstanceClaim, holder: object = TTL_CLAIM, ttl: float = 0.0) -> LocalInstance:
        """Add or replace a holder's claim on an instance."""
        return self.step(partial(self.state.registrations.register, claim, holder, ttl=ttl))

    def await_reconnect(self, held: LocalInstance, claim: InstanceClaim) -> None:
        """Keep an instance registered while its last holder reconnects."""
        self.step(partial(self.state.registrations.await_reconnect, held, claim))

    def release(self, held: LocalInstance, holder: object) -> None:
        """Remove a holder's claim."""
        self.step(partial(self.state.registrations.release, held, holder))

    def set_address(self, address: str) -> None:
        """Apply the node's IP address to the permanent registrations that state none."""
        if address != self.state.table.address and not self.is_closed:
            self.step(lambda _: self.state.table.set_address(address))

    def follow_address(self, peer_address: str) -> None:
        """Find the node's IP address, if the table needs it."""

        async def look_up() -> None:
            while True:
                with suppress(LocalError):
                    return self.set_address(await own_address(peer_address, "address"))
                await asyncio.sleep(RETRY_INTERVAL)

        table = self.state.table
        is_needed = table.machine.checks or any(row.stored.has_node_address for row in table.rows.values())
        start = partial(self._driver.background.run, "resolving host names", look_up, ends=True)
        self._update_tasks(self, {_LOOKUP: (peer_address, start)} if is_needed else {})

    def on_address_lost(self, address: str) -> None:
        """End the connections and TTLs of the instances at an address that this machine has lost."""
        self.step(partial(self.state.registrations.on_address_lost, address))

    def close(self) -> None:
        """Drop all connections and TTLs, and stop all checks."""
        self._is_closed = True
        self.step(lambda _: self.state.close())
        for owner in list(self._tasks):
            self._update_tasks(owner, {})
        self.waits.wake_all()
        if self._timer is not None:
            self._timer.cancel()

    def _on_sync_change(self, old: SyncState, new: SyncState) -> None:
        if old.status is not new.status:
            self.waits.wake_all()

    # The `RegistryDriver` of the state machine

    def apply_write[T](self, work: Callable[[float], T]) -> T:
        """Apply a write to the engine."""
        return cast("T", self._write(work))

    def has_address(self, address: str) -> bool:
        """Whether an IP address belongs to this machine."""
        return not is_address_gone(address)

    def request_tick(self) -> None:
        """Tick in the next iteration of the event loop."""
        self._set_timer(-math.inf)

    def report_removal(self, instance: discovery_pb2.Instance, cause: str) -> None:
        """Log the end of a permanent registration."""
        self._log.info("removed a registration", **_describe(instance), id=instances.id_of(instance), cause=cause)

    def report_failure(self, error: Exception, key: str) -> None:
        """Log and count an unexpected error."""
        self._driver.background.report_failure("registering services", error, key=key)

    # Effects

    def _set_timer(self, deadline: float) -> None:
        if deadline >= self._timer_deadline or self.is_closed:
            return
        if self._timer is not None:
            self._timer.cancel()
        loop, self._timer_deadline = asyncio.get_running_loop(), deadline
        # unsupervised: `RegistryState.tick` never raises
        self._timer = loop.call_soon(self._tick) if deadline <= loop.time() else loop.call_at(deadline, self._tick)

    def _tick(self) -> None:
        due, self._timer, self._timer_deadline = self._timer_deadline, None, math.inf
        self.step(lambda now: self.state.tick(max(now, due)))  # a timer may fire within the clock's resolution

    def _update_tasks(self, owner: Hashable, wanted: _Wanted) -> None:
        """Start, replace or stop the tasks of a registration. One whose definition is unchanged keeps running."""
        tasks = self._tasks.pop(owner, {})
        for name in [
            name for name, (definition, _) in tasks.items() if name not in wanted or wanted[name][0] != definition
        ]:
            tasks.pop(name)[1].cancel()
        tasks |= {name: (definition, start()) for name, (definition, start) in wanted.items() if name not in tasks}
        if tasks:
            self._tasks[owner] = tasks

    def _follow_instance(self, held: LocalInstance) -> None:
        wanted: _Wanted = {}
        if held.is_deregistered:
            self._failing.discard(held)
        elif is_host_name(address := held.instance.address):

            def describe() -> HostName:
                return HostName(address, held.ip, any(claim.is_local for claim in held.claims.values()))

            resolved = partial(self.state.registrations.on_host_resolved, held)
            wanted[_LOOKUP] = address, partial(self._start_lookup, describe, resolved)
        if held.check is not None:
            wanted["check"] = held.check, partial(self._start_instance_check, held, held.check.plan)
        self._update_tasks(held, wanted)
        if (event := self._change_events.pop(held, None)) is not None:
            event.set()

    def _follow_row(self, registration_id: str) -> None:
        table, wanted = self.state.table, cast("_Wanted", {})
        if (row := table.find_row(registration_id)) is None or self.is_closed:
            self._failing.discard(registration_id)
            self._looked_up.pop(registration_id, None)
            self._update_tasks(registration_id, {})
            return
        address = row.instance.address if row.id else table.address
        if self._looked_up.get(row.id) != (row, address):
            self._looked_up.pop(row.id, None)
        may_probe = bool(address)
        if is_host_name(address):
            may_probe = bool(row.instance.ip) or row.id in self._looked_up  # an earlier probe could only fail

            def finished() -> None:
                if row.id not in self._looked_up:
                    self._looked_up[row.id] = row, address
                    self._follow_row(row.id)

            def describe() -> HostName:
                return HostName(address, row.instance.ip, row.stored.is_from_local_caller)

            wanted[_LOOKUP] = (
                (row, address),
                partial(self._start_lookup, describe, lambda ip, _: table.on_host_resolved(row, ip), finished),
            )
        for check in row.checks.values() if may_probe else ():
            if check.kind not in ("heartbeat", folding.MAINTENANCE_KIND):
                wanted[check.id] = (
                    (check, address, row.instance.port),
                    partial(self._start_row_check, row, check, address),
                )
        self._update_tasks(registration_id, wanted)
        judged = discovery_pb2.Instance(service=row.instance.service, address=address, port=row.instance.port)
        folding.apply_checks(judged, row.describe_checks(), ())
        if judged.cause_code != instances.UNVERIFIED:
            self._log_health(registration_id, judged)

    def _start_lookup(
        self,
        describe: Callable[[], HostName],
        resolved: Callable[[str, float], None],
        finished: Callable[[], None] = lambda: None,
    ) -> asyncio.Task[None]:
        following = partial(
            follow_host_name, describe, self._lookup_slots, lambda ip: self.step(partial(resolved, ip)), finished
        )
        return self._driver.background.run("resolving host names", following)

    def _start_instance_check(self, held: LocalInstance, plan: CheckPlan) -> asyncio.Task[None]:
        status = folding.PASSING if held.health.is_healthy else folding.CRITICAL
        paced = PacedResult(Result(folding.NO_RESULT if held.health.cause_code else status, held.health.cause))

        def report(result: Result) -> None:
            paced.last = result
            if result.status != paced.published.status or paced.due_at() <= self._driver.now():
                paced.publish(self._driver.now())
                health = Health(result.status != folding.CRITICAL, folding.as_cause(paced.published.output))
                self.step(partial(self.state.registrations.on_health, held, health))
                self._log_health(held, held.current_instance())

        state = CheckState(plan, status)
        state.is_starting = True  # an instance that has moved here soon confirms its health
        return self._start_checks(plan, lambda: held.ip, state, report, held.instance.service)

    def _start_row_check(self, row: Row, check: OwnCheck, address: str) -> asyncio.Task[None]:
        stored = check.stored
        try:
            plan = check_plans.plan_check(
                stored.check, address, row.instance.port, stored.caller_address, stored.command
            )
        except LocalError as error:  # it names an address that its registration no longer has
            plan = check_plans.plan_failure(str(error))

        def report(result: Result) -> None:
            self.step(partial(self.state.table.on_result, check, result))

        state = CheckState(cast("CheckPlan", plan), trusts_first_success=not stored.check.initial_status)
        return self._start_checks(cast("CheckPlan", plan), lambda: row.instance.ip, state, report, row.instance.service)

    def _start_checks(
        self,
        plan: CheckPlan,
        read_ip: Callable[[], str],
        state: CheckState,
        report: Callable[[Result], None],
        service: str,
    ) -> asyncio.Task[None]:
        background = self._driver.background
        failed = partial(background.report_failure, "checking services", service=service)
        checking = partial(checks.run_checks, plan, lambda: plan.probe(read_ip()), state, report, self._limiter, failed)
        return background.run("checking services", checking, service=service)

    def _log_health(self, owner: LocalInstance | str, found: discovery_pb2.Instance) -> None:
        if found.health == instances.UNHEALTHY:
            if owner not in self._failing and owner == "":
                self._log.warning("a check of the machine is critical", cause=found.cause)
            elif owner not in self._failing:
                self._log.warning("a service is unhealthy", **_describe(found), cause=found.cause)
            self._failing.add(owner)
            return
        if found.health == instances.HEALTHY and owner in self._failing and owner == "":
            self._log.info("no check of the machine is critical any more")
        elif found.health == instances.HEALTHY and owner in self._failing:
            self._log.info("a service is healthy again", **_describe(found))
        self._failing.discard(owner)


def _describe(instance: discovery_pb2.Instance) -> dict[str, str]:
    return {"service": instance.service, "address": addresses.join(instance.address, instance.port)}
