"""Plays the clients and the instances of permanent registrations, on the registries of `services.py`.

An instance sends each heartbeat to any node. That node forwards it, like a new definition, with some delay.
"""

import random
from contextlib import suppress
from functools import partial

from google.protobuf.duration_pb2 import Duration

from gossip_grpc.core.model.records import CURRENT_LEVEL
from gossip_grpc.errors import ProtocolError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Check, CheckResult, Instance
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import ForwardedDefinition, StoredCheck, StoredRegistration
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import PeerDiscoveryServiceChangeRequest as ChangeRequest
from gossip_grpc.lab.sim.catalog import last_release, truth
from gossip_grpc.lab.sim.catalog.checks import CatalogCheck
from gossip_grpc.lab.sim.catalog.truth import Name, Outage, Registered, Truth
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.scenario import Action
from gossip_grpc.lab.sim.services import SimulatedRegistry, SimulatedServices
from gossip_grpc.lab.sim.world import World
from gossip_grpc.node.discovery import forwarding, instances
from gossip_grpc.node.discovery.folding import CRITICAL, PASSING
from gossip_grpc.node.discovery.probes import Result
from gossip_grpc.node.discovery.rows import OwnCheck
from gossip_grpc.node.discovery.table import keep_maintenance
from gossip_grpc.process.config import addresses

_STEP = 1.0
"""Seconds between two looks at the probes, the heartbeats and the lists."""

_FORWARD_SECONDS = 0.01, 1.5
"""The time that a forwarded message takes. Gossip is often faster."""


class CatalogWorkload:
    """Executes the actions of `CATALOG_VERBS`, and records them for its `check`."""

    def __init__(self, world: World, services: SimulatedServices) -> None:
        self.truth = Truth()
        self.check = CatalogCheck(world, services, self.truth)
        self._world = world
        self._services = services
        self._serving: dict[str, SimulatedRegistry | None] = {}
        self._announced: set[SimulatedRegistry] = set()
        self._due: dict[OwnCheck, float] = {}
        self._heartbeats: dict[Name, float] = {}  # when each process sends its next one
        self._random = random.Random(f"forwarding {world.seed}")
        world.after_input.append(self._follow_process)
        world.events.at(_STEP / 2, self._step)

    def apply(self, action: Action) -> None:
        """Execute an action. A client's action needs a node that serves."""
        world, node = self._world, action.nodes[0]
        if action.verb == "fail":
            self.truth.failed_at.setdefault(Name(node, *action.args).process, world.now)
        elif action.verb in ("downgrade", "upgrade"):
            world.hosts[node].level = CURRENT_LEVEL if action.verb == "upgrade" else last_release.LEVEL
        elif (registry := self._services.registries.get(node)) is not None and registry.is_serving:
            with suppress(ProtocolError):
                self._call(registry, action)
            self._commit(registry)

    def _call(self, registry: SimulatedRegistry, action: Action) -> None:
        if action.verb == "announce-restart":
            registry.engine.announce_restart()
            self._announced.add(registry)
        elif action.verb == "unregister":
            self._deregister(registry, Name(registry.host.name, *action.args))
        elif registry.is_last_release:
            return
        elif action.verb == "register":
            self._register(registry, Name(registry.host.name, *action.args[:2]), has_heartbeat=action.args[2])
        else:  # a worker, whose record has the same key as the old record of a permanent registration
            is_open = (action.args[0], "worker") in registry.calls
            registry.apply(action._replace(verb="release" if is_open else "hold", args=(*action.args, "worker", False)))

    def _register(self, registry: SimulatedRegistry, name: Name, *, has_heartbeat: bool) -> None:
        stored = StoredRegistration(instance=_describe(registry.host, name), has_node_address=name.is_local)
        check = Check(id=name.id, target="tcp://")
        if has_heartbeat:
            check = Check(id=name.id, heartbeat=Duration(seconds=truth.HEARTBEAT_TTL))
        row = registry.state.table.register(name.id, stored, [StoredCheck(check=check)], keep_maintenance, registry.now)
        self._record_registration(name, row.stored.stamp)
        change = ChangeRequest(definition=ForwardedDefinition(registration=stored, checks=[check]))
        self._forward(registry, forwarding.route_definition(registry.state, stored.instance, name.id), change)

    def _record_registration(self, name: Name, stamp: int) -> None:
        before, replaced_at = self.truth.registered.get(name), self._world.now
        if before is not None and before.is_certain and not before.is_ending:
            replaced_at = before.replaced_at
        self.truth.registered[name] = Registered(stamp, replaced_at)

    def _forward(self, sender: SimulatedRegistry, owners: list[forwarding.Owned], change: ChangeRequest) -> None:
        world = self._world
        for one in owners:
            receiver = self._serving.get(one.node_id)
            if receiver is not None and not world.network.is_cut(sender.host.name, one.node_id):
                delay = 0.0 if receiver is sender else self._random.uniform(*_FORWARD_SECONDS)
                world.events.at(world.now + delay, partial(self._receive, receiver, one.address_change(change)))

    def _receive(self, registry: SimulatedRegistry, change: ChangeRequest) -> None:
        if not registry.is_serving or registry.is_last_release:
            return
        name, table = Name.from_id(registry.host.name, change.id), registry.state.table
        with suppress(ProtocolError):
            forwarding.apply_change(table, change, registry.now)
            if change.HasField("definition") and name in self.truth.registered and name.id in table.rows:
                self._record_registration(name, table.rows[name.id].stored.stamp)
        self._commit(registry)

    def _deregister(self, registry: SimulatedRegistry, name: Name) -> None:
        state, instance, registered = registry.state, _describe(registry.host, name), self.truth.registered
        if registry.is_last_release:
            last_release.deregister(state, name.id)
        else:
            seen = {
                one.node_id: one.stored.stamp for one in state.find_permanent(instances.endpoint_of(instance), name.id)
            }
            old = {one.node_id for one in state.registrations.list_old_entries(instance, None) if not one.is_copy}
            state.deregister(instance, None, registry.now)
            for other, one in registered.items():
                if other.process == name.process:
                    one.is_ending |= seen.get(other.node) == one.stamp
                    one.is_certain &= other.node not in old
        registered.pop(name, None)

    def _commit(self, registry: SimulatedRegistry) -> None:
        registry.state.flush(registry.now)
        if registry.host.disk is not None:  # a row of the table does not change the store's version
            registry.host.save_store()
        self._world.pump(registry.host)

    def _step(self) -> None:
        world = self._world
        world.events.at(world.now + _STEP, self._step)
        if not world.network.plain:
            self.truth.disturbed_at = world.now
        for host in world.hosts.values():
            self._follow_process(host)
            if (registry := self._serving[host.name]) is not None and not registry.is_last_release:
                self._run_instances(registry)
        self._send_heartbeats()
        self.check.run()

    def _run_instances(self, registry: SimulatedRegistry) -> None:
        table, now, has_reported = registry.state.table, self._world.now, False
        for check in list(table.checks.values()):
            process = Name.from_id(registry.host.name, check.id).process
            if check.heartbeat:
                self._heartbeats.setdefault(process, now + truth.PROBE_SECONDS)
            elif now >= self._due.setdefault(check, now + truth.PROBE_SECONDS):
                self._due[check], has_reported = now + truth.PROBE_INTERVAL, True
                result = Result(CRITICAL, "refused") if process in self.truth.failed_at else Result(PASSING)
                with suppress(ProtocolError):
                    table.on_result(check, result, registry.now)
        if has_reported:
            self._commit(registry)

    def _send_heartbeats(self) -> None:
        now, nodes = self._world.now, [one for one in self._serving.values() if one and not one.is_last_release]
        for process, due in self._heartbeats.items():
            if now < due or process in self.truth.failed_at or not nodes:
                continue
            self._heartbeats[process], called = now + truth.HEARTBEAT_INTERVAL, self._random.choice(nodes)
            instance = _describe(self._world.hosts[process.node or called.host.name], process)
            with suppress(ProtocolError):
                owners, check_id = forwarding.route_heartbeat(called.state, instance, "")
                self._forward(called, owners, ChangeRequest(heartbeat=CheckResult(id=check_id, status=PASSING)))

    def _follow_process(self, host: SimulatedHost) -> None:
        """Record when a node stops and begins to serve."""
        registry = self._services.registries.get(host.name)
        serving, before = registry if registry and registry.is_serving else None, self._serving.get(host.name)
        self._serving[host.name], outages = serving, self.truth.outages[host.name]
        if serving is before:
            return
        if before is not None:
            outages.append(Outage(self._world.now, before in self._announced, is_plain=not before.is_last_release))
        if serving is not None:
            serving.state.table.set_address(_address_of(host))
            if outages:
                outages[-1].end = self._world.now
                outages[-1].is_plain &= host.life.from_disk and not (host.life.restored or serving.is_last_release)
                self._follow_restart(serving, outages[-1])

    def _follow_restart(self, registry: SimulatedRegistry, outage: Outage) -> None:
        host, registered = registry.host, self.truth.registered
        own = [name for name in registered if name.node == host.name]
        if not host.life.from_disk or host.life.restored:
            for name in own:
                del registered[name]
            for row in registry.state.table.rows.values():
                registered[Name.from_id(host.name, row.id)] = Registered(row.stored.stamp, is_certain=False)
            for one in registered.values():  # the node may have had the only copy of a fence
                one.is_certain &= not one.is_ending
        elif registry.is_last_release:
            self.check.check_rollback(registry, own)
            kept = {one.instance.id for one in last_release.list_permanent(registry.state)}
            for name in own:
                if name.id not in kept:
                    del registered[name]
                else:
                    registered[name].is_certain &= not registered[name].is_ending
                    registered[name].stamp = -1
        elif not outage.is_plain:
            for name in own:
                converted = registry.state.table.rows.get(name.id)
                registered[name].stamp = -1 if converted is None else converted.stored.stamp
        if outage.end - outage.start > host.spec.reap:  # a fence is dropped with the record of a reaped member
            for name in registered.keys() & own:
                registered[name].is_certain &= not registered[name].is_ending


def _address_of(host: SimulatedHost) -> str:
    return addresses.parse(host.address).host


def _describe(host: SimulatedHost, name: Name) -> Instance:
    return Instance(
        service=name.service,
        address=_address_of(host) if name.is_local else truth.REMOTE_ADDRESS,
        port=truth.PORT,
        id=name.id,
        tags=[name.role],
        health=instances.HEALTHY,
        is_permanent=True,
    )
