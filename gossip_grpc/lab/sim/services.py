"""Runs the registry's state machine at each simulated node, and plays the clients that register services.

A service has one instance, on a machine without a node. A worker's call ends with its node's process.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple, Protocol

from gossip_grpc.core.engine import Engine
from gossip_grpc.errors import ProtocolError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Instance
from gossip_grpc.lab.sim.catalog import last_release
from gossip_grpc.lab.sim.events import EventQueue
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.scenario import Action
from gossip_grpc.node.discovery import instances, merge
from gossip_grpc.node.discovery.local_instance import TTL_CLAIM, Health, InstanceClaim, LocalInstance
from gossip_grpc.node.discovery.state import RegistryState

FAILOVER_GRACE = 30.0
"""The default of `Config.failover_grace`."""

_ADDRESS, _PORT = "192.0.2.1", 80


class _World(Protocol):
    """The part of `world.World` that the registries use."""

    events: EventQueue
    hosts: dict[str, SimulatedHost]
    after_input: list[Callable[[SimulatedHost], object]]
    after_registry_write: list[Callable[[SimulatedHost, float], object]]

    @property
    def now(self) -> float: ...
    def pump(self, host: SimulatedHost) -> None: ...
    def has_converged(self) -> bool: ...
    def record_failure(self, problem: str) -> None: ...


class HoldCall(NamedTuple):
    """A worker's call at a node."""

    held: LocalInstance
    claim: InstanceClaim

    @property
    def is_ended(self) -> bool:
        """Whether the node has ended the call."""
        return self.held.is_deregistered or (self.claim.caller,) not in self.held.claims


class ServiceEvent(NamedTuple):
    """An action that a node has accepted.

    Attributes:
        registry: that of the node's process.
        had_converged: whether all nodes were running and had the same records just before.
        serving: the workers whose calls for the service were all open and not draining just before.
        has_effect: False for the call of a deregistered holder, and for the end of a call that was not open.
    """

    time: float
    action: Action
    registry: SimulatedRegistry
    had_converged: bool
    serving: frozenset[str]
    has_effect: bool


class SimulatedRegistry:
    """The registry of one process run, and its `RegistryDriver`.

    Attributes:
        calls: the calls that their workers have not closed, by service and worker.
        last_served: when it last handled an input while it served.
    """

    def __init__(self, world: _World, host: SimulatedHost, engine: Engine) -> None:
        self.host = host
        self.engine = engine
        self.state = RegistryState(engine, self, FAILOVER_GRACE)
        self.registrations = self.state.registrations
        self.calls: dict[tuple[str, str], HoldCall] = {}
        self.last_served = world.now
        self.is_last_release = host.level == last_release.LEVEL
        self._world = world
        self._with_ttl: set[str] = set()
        self._is_restored = False
        self._timer = math.inf

    @property
    def is_serving(self) -> bool:
        """Whether the process runs, and responds to clients."""
        return (
            self.host.engine is self.engine
            and self._is_restored
            and not (self.host.paused or self.registrations.is_closed)
        )

    def has_expired(self, service: str) -> bool:
        """Whether this process has had a TTL for a service, and no longer has it."""
        return service in self._with_ttl and service not in self._list_ttls()

    def _list_ttls(self) -> set[str]:
        return {held.instance.service for held in self.registrations.instances.values() if TTL_CLAIM in held.claims}

    @property
    def now(self) -> float:
        """The time on the node's monotonic clock."""
        return self.host.monotonic_time(self._world.now)

    def restore_when_ready(self) -> None:
        """Restore the instances of the previous run, once."""
        if self.engine.ready and not (self.engine.leaving or self._is_restored):
            self._is_restored = True
            if self.is_last_release:
                last_release.restore(self.state)
            else:
                self.state.restore(self.now)

    def after_input(self) -> None:
        """Follow the node's stage, and set the timer."""
        if self.engine.leaving:
            self.state.close()
        self.registrations.take_changes()
        self.state.publisher.take_changed_ids()
        self.state.table.take_changed_checks()
        self.state.catalog.take_changed_services()
        self._with_ttl |= self._list_ttls()
        if self.is_serving:
            self.last_served = self._world.now
        due = max(self.host.to_virtual_time(self.state.deadline()), self._world.now)
        if due < self._timer:
            self._timer = due
            self._world.events.at(due, self._on_timer, due)

    def _on_timer(self, due: float) -> None:
        if self.host.engine is self.engine and self._timer == due:
            self.host.handle_input(self._world.events, self._tick)

    def _tick(self) -> None:
        self._timer, deadline = math.inf, self.state.deadline()
        if self.host.to_virtual_time(deadline) <= self._world.now:
            self.state.tick(max(self.now, deadline))
        self._world.pump(self.host)

    def apply(self, action: Action) -> bool:
        """Execute a client's action as `node/server/servicers/discovery.py` does, and return whether it has an effect.

        Raises:
            ProtocolError: the node rejects the action.
        """
        service, *args = action.args
        instance, now = Instance(service=service, address=_ADDRESS, port=_PORT, health=instances.HEALTHY), self.now
        key = instances.key_of(instance, self.host.name)
        if action.verb == "hold":
            worker, is_draining = args
            instance.health = instances.DRAINING if is_draining else instances.HEALTHY
            claim = _build_claim(instance, worker, merge.identify_holder(worker.removesuffix("trial")))
            claim = claim._replace(is_unique=worker.startswith("r"))
            if self.registrations.was_deregistered(claim):
                return False
            self.calls[service, worker] = HoldCall(self.registrations.register(claim, (worker,), now), claim)
        elif action.verb == "release":
            if (call := self.calls.pop((service, args[0]), None)) is None or call.is_ended:
                return False
            if args[1]:
                self.registrations.await_reconnect(call.held, call.claim, now)
            self.registrations.release(call.held, (args[0],), now)
        elif action.verb == "renew":
            instance.ttl.FromMilliseconds(round(1000 * args[0]))
            self.registrations.register(_build_claim(instance, "", merge.TTL_HOLDER), TTL_CLAIM, now, args[0])
        elif action.verb == "deregister":
            self.state.deregister(instance, self.host.name if args[0] else None, now)
        elif action.verb == "unhealthy" and (held := self.registrations.instances.get(key)) is not None:
            self.registrations.on_health(held, Health(cause="connection refused"), now)
        return True

    def apply_write[T](self, work: Callable[[float], T]) -> T:
        """Write to the engine."""
        result = work(self.now)
        for observe in self._world.after_registry_write:
            observe(self.host, self._world.now)
        return result

    def has_address(self, address: str) -> bool:  # noqa: ARG002  the interface
        """No instance runs on a node's machine."""
        return False

    def report_removal(self, instance: Instance, cause: str) -> None:
        """The checkers read the table instead."""

    def request_tick(self) -> None:
        """Nothing to do, because `after_input` follows every input."""

    def report_failure(self, error: Exception, key: str) -> None:
        """Fail the simulation."""
        self._world.record_failure(f"crash: {type(error).__name__}: {error}, for {key}")


def _build_claim(instance: Instance, caller: str, holder_id: int) -> InstanceClaim:
    return InstanceClaim(instance, None, None, caller, frozenset([holder_id]), is_in_process=False)


class SimulatedServices:
    """The registries of a world, and the history of their clients.

    Attributes:
        registries: that of each node's current or last process, by the node's name.
        events: in order of time.
        after_event: hooks called with each new event.
    """

    def __init__(self, world: _World) -> None:
        self.registries: dict[str, SimulatedRegistry] = {}
        self.events: list[ServiceEvent] = []
        self.after_event: list[Callable[[ServiceEvent], object]] = []
        self._world = world
        world.after_input.append(self._after_input)
        for host in world.hosts.values():
            self._after_input(host)

    def restore_when_ready(self, host: SimulatedHost) -> None:
        """Call this before a host's effects, so that the registry's writes are sent with the member record."""
        if host.engine is not None:
            if host.name not in self.registries or self.registries[host.name].engine is not host.engine:
                self.registries[host.name] = SimulatedRegistry(self._world, host, host.engine)
            self.registries[host.name].restore_when_ready()

    def _after_input(self, host: SimulatedHost) -> None:
        if host.engine is not None:
            self.restore_when_ready(host)
            self.registries[host.name].after_input()

    def apply(self, action: Action) -> None:
        """Execute a client's action, unless its node does not serve."""
        world, registry = self._world, self.registries.get(action.nodes[0])
        if registry is None or not registry.is_serving:
            return
        had_converged = all(host.up for host in world.hosts.values()) and world.has_converged()
        claims = [
            call.claim
            for one in self.registries.values()
            for (service, _), call in one.calls.items()
            if service == action.args[0] and one.is_serving and not call.is_ended
        ]
        serving = frozenset(one.caller for one in claims) - {one.caller for one in claims if one.is_draining}
        with suppress(ProtocolError):
            has_effect = registry.apply(action)
            self.events.append(ServiceEvent(world.now, action, registry, had_converged, serving, has_effect))
            for observe in self.after_event:
                observe(self.events[-1])
        world.pump(registry.host)
