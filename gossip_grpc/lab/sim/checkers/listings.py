"""Checks what each node lists after every input, against what the clients have done.

At a node that is in sync:

- **No healthy instance goes missing.** Once the node lists an instance's latest registration, it does so until the
  client ends that, or until the failover grace has passed since the loss of the registration's node.
- **No instance returns.** Once the node has seen the end of an instance's last holder, only a client brings it back.

Nothing orders concurrent calls, so a call counts only if its node had all earlier writes of the registries.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from math import inf

from gossip_grpc.core.model.records import Dot, Origin
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.services import FAILOVER_GRACE, ServiceEvent, SimulatedRegistry, SimulatedServices
from gossip_grpc.lab.sim.world import World
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.local_instance import TTL_CLAIM

_UNORDERED = "unordered"
"""Stands for the holders of calls that were concurrent with others. Only a deregistration surely ends them."""

_LEAVE_DURATION = 5.0

_UNCHECKED_FAULTS = frozenset(["skew", "drift", "rot", "snapshot"])
"""Wrong clocks reorder calls and shorten periods, and corruption or a restored backup undoes writes."""


@dataclass
class _Expectation:
    """What nodes must list once they have certain writes.

    Attributes:
        registration: the call that keeps the instance listed; None if the instance has ended.
        origin: that of the node which has taken the call.
        witnesses: the processes that have met the expectation, each with the time until which it must.
    """

    writes: list[Dot]
    since: float
    registration: ServiceEvent | None = None
    origin: Origin | None = None
    until: float = inf
    witnesses: dict[SimulatedRegistry, float] = field(default_factory=dict)


@dataclass
class _Service:
    """`holders` has those that may still run, each with the node of its last call."""

    holders: dict[str, str] = field(default_factory=dict)
    expectation: _Expectation | None = None
    has_failed_check: bool = False
    ttl: float = 0.0


class ListingCheck:
    """Records a failure of the world for each gap and each return."""

    def __init__(self, world: World, services: SimulatedServices) -> None:
        self._world = world
        self._registries = services.registries
        self._services: dict[str, _Service] = defaultdict(_Service)
        self._writes: list[Dot] = []
        if len(world.schedule.clusters) == 1 and _UNCHECKED_FAULTS.isdisjoint(a.verb for a in world.schedule.actions):
            services.after_event.append(self._after_event)
            world.after_registry_write.append(self._after_write)
            world.after_input.append(self._after_input)

    def _after_write(self, host: SimulatedHost, _: float) -> None:
        self._writes.append(Dot(host.store.origin, host.store.next_sequence - 1))

    def _is_informed(self, host: SimulatedHost) -> bool:
        return host.store.clock.uses_wall_time and _has_writes(host, self._writes)

    def _after_event(self, event: ServiceEvent) -> None:
        verb, (name, *args), host = event.action.verb, event.action.args, event.registry.host
        service, is_informed = self._services[name], self._is_informed(host)
        holder = TTL_CLAIM if verb == "renew" else str(args[0]).removesuffix("trial") if args else ""
        before, service.expectation = service.expectation, None
        if verb == "unhealthy":
            service.has_failed_check = True
        elif verb == "deregister":
            if is_informed and not args[0]:
                service.holders.clear()
                self._expect_end(service)
        elif verb == "release":
            if before is not None and before.registration is not None and not _may_end(event, before.registration):
                service.expectation = before
            if event.has_effect and not args[1] and not self._has_call(name, holder):
                self._end_holder(service, holder, host)
        elif not event.has_effect:
            service.expectation = before
        else:
            service.holders[holder] = host.name
            service.ttl = args[0] if verb == "renew" else service.ttl
            if not is_informed:
                service.holders[_UNORDERED] = ""
            elif not (service.has_failed_check or (verb == "hold" and args[1])):
                until = event.time + args[0] if verb == "renew" else inf
                service.expectation = _Expectation(self._writes.copy(), event.time, event, host.store.origin, until)

    def _has_call(self, name: str, holder: str) -> bool:
        return any(
            (name, worker) in registry.calls and registry.host.engine is registry.engine
            for registry in self._registries.values()
            for worker in (holder, f"{holder}trial")
        )

    def _end_holder(self, service: _Service, holder: str, host: SimulatedHost) -> None:
        if service.holders.get(holder) == host.name and self._is_informed(host):
            del service.holders[holder]
            if not service.holders:
                self._expect_end(service)

    def _expect_end(self, service: _Service) -> None:
        service.expectation = _Expectation(self._writes.copy(), self._world.now)

    def _after_input(self, host: SimulatedHost) -> None:
        registry = self._registries.get(host.name)
        if registry is None or not registry.is_serving:
            return
        for name, service in self._services.items():
            if service.holders.get(TTL_CLAIM) == host.name and registry.has_expired(name):
                self._end_holder(service, TTL_CLAIM, host)
                if service.holders.pop(TTL_CLAIM, None):
                    service.holders[_UNORDERED] = ""
            if self._has_expired_with_node(service):
                service.holders.clear()
                self._expect_end(service)
            if service.expectation is not None and (problem := self._check(name, service.expectation, registry)):
                self._world.record_failure(f"listings: {name} {problem}")
                service.expectation = None

    def _has_expired_with_node(self, service: _Service) -> bool:
        """Whether the only holder is a TTL whose node has been down for so long that a restart cannot confirm it."""
        if service.holders.keys() != {TTL_CLAIM} or (registry := self._registries[service.holders[TTL_CLAIM]]).host.up:
            return False
        return registry.host.left and self._world.now > registry.last_served + service.ttl + _LEAVE_DURATION

    def _check(self, name: str, expected: _Expectation, observer: SimulatedRegistry) -> str:
        host, now, call = observer.host, self._world.now, expected.registration
        is_listed = any(one.health == instances.HEALTHY for _, one in observer.state.catalog.iter_instances(name))
        if call is not None and not call.registry.is_serving:
            expected.until = min(expected.until, call.registry.last_served + FAILOVER_GRACE)
        is_met = is_listed == (call is not None)
        is_node_lost = call is not None and not _is_live_member(host, expected.origin)
        if observer not in expected.witnesses:
            if is_met and not is_node_lost and _has_writes(host, expected.writes):
                expected.witnesses[observer] = inf
            return ""
        if is_node_lost:
            expected.witnesses[observer] = min(expected.witnesses[observer], now + FAILOVER_GRACE)
        is_due = now < min(expected.until, expected.witnesses[observer]) - 0.001
        if is_met or not is_due or not observer.engine.sync_state.is_in_sync:
            return ""
        if call is None:
            return f"has returned at {host.name}, although it ended at {expected.since:.3f} s"
        return f"is missing at {host.name}, although {call.registry.host.name} registered it at {call.time:.3f} s"


def _may_end(release: ServiceEvent, registration: ServiceEvent) -> bool:
    """Whether the end of a call may end a registration: its own, or one that looks older, as a renewal may."""
    workers = {str(one.action.args[1]).removesuffix("trial") for one in (release, registration)}
    return registration.action.verb == "renew" or len(workers) == 1


def _has_writes(host: SimulatedHost, writes: list[Dot]) -> bool:
    return all(host.store.coverage.covers(*dot) for dot in writes)


def _is_live_member(host: SimulatedHost, origin: Origin | None) -> bool:
    member = None if origin is None else host.store.members().get(origin.node_id)
    return member is not None and member.origin == origin and member.origin.node_id not in host.store.leases.down
