"""Takes a native call about an instance to every running node that has a permanent registration of it.

A native call names a service, an address and a port, and may reach any node. A registration never moves: its
heartbeats, its changed definition and its maintenance go to its node, whose table is the only one that can apply them.
"""

import asyncio
from collections.abc import Sequence
from copy import copy
from functools import partial
from typing import Any, NamedTuple

from gossip_grpc.errors import LocalError, NotReadyError, ProtocolError, RemoteError
from gossip_grpc.gen.gossip.v1 import common_pb2, discovery_pb2, peer_discovery_pb2_grpc
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Check, CheckResult, Instance, Maintenance
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import ForwardedDefinition, StoredRegistration
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import PeerDiscoveryServiceChangeRequest as ChangeRequest
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import PeerDiscoveryServiceChangeResponse as Outcome
from gossip_grpc.node.discovery import entries, folding, instances, listing, maintenance
from gossip_grpc.node.discovery.entries import ClaimedEntry
from gossip_grpc.node.discovery.probes import MAX_OUTPUT_LENGTH, REMOTE_CALLER, Result
from gossip_grpc.node.discovery.registry import Registry
from gossip_grpc.node.discovery.rows import Row
from gossip_grpc.node.discovery.table import keep_all, keep_maintenance
from gossip_grpc.node.peers.channels import CHANGE_REGISTRATION
from gossip_grpc.node.peers.member_calls import MemberCallError
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.server.servicers.permanent import PermanentCalls, build_checks, merge_sessions

FORWARD_TIMEOUT = 2.0
"""Seconds for which a call waits for another node, unless that is more than half of its client's time."""


class _Owned(NamedTuple):
    """A registration of a node, or with an empty `id` its machine."""

    node_id: str
    id: str
    service: str
    checks: Sequence[CheckResult]


class PeerDiscoveryServicer(peer_discovery_pb2_grpc.PeerDiscoveryServiceServicer):
    """Applies the changes that a node has authorized to this node's table."""

    def __init__(self, node: RunningNode, registry: Registry) -> None:
        self._node = node
        self._registry = registry
        self._table = registry.state.table
        self._calls = PermanentCalls(node, registry)

    async def Change(self, request: ChangeRequest, context: Any) -> Outcome:
        driver, own = self._node.driver, self._node.config.node_id
        driver.step(lambda _: driver.protocol.check_caller(request.sender))
        if request.target_node_id != own:
            raise RemoteError(f"this address now belongs to {own}", field="target_node_id")
        return await self.apply_change(request)

    async def apply_change(self, change: ChangeRequest) -> Outcome:
        table = self._table
        table.check_writable(is_urgent=True)
        if (row := table.find_row(change.id)) is None or row.instance.service.lower() != change.service.lower():
            return Outcome()
        is_found = True
        match change.WhichOneof("change"):
            case "heartbeat":
                check = row.checks.get(change.heartbeat.id)
                if check is None or not check.heartbeat:
                    return Outcome()
                await self._calls.report(check, Result(change.heartbeat.status, change.heartbeat.output))
            case "definition":
                await self._redefine(row, change.definition)
            case "maintenance_reason":
                reason = maintenance.check_reason(change.maintenance_reason)
                await self._calls.apply(partial(table.start_maintenance, row, reason))
            case "ends_maintenance":
                is_found = await self._calls.apply(lambda _: table.end_maintenance(row))
        return Outcome(found=is_found, session=self._calls.read_session(row.id))

    async def _redefine(self, row: Row, definition: ForwardedDefinition) -> None:
        """A row keeps its place, and also its checks if only a client on this machine could define the new ones."""
        stored = copy(definition.registration)
        entries.check_instance(stored.instance)
        if row.stored.file or instances.endpoint_of(stored.instance) != row.endpoint:
            return
        stored.has_node_address, stored.is_from_local_caller = (
            row.stored.has_node_address,
            row.stored.is_from_local_caller,
        )
        try:
            built, keeps = build_checks(row.id, definition.checks, row.instance, REMOTE_CALLER), keep_maintenance
        except LocalError:
            built, keeps = [], keep_all
        if any(one is not row for one in self._table.list_affected(row.id, built)):
            built, keeps = [], keep_all
        own = {one.id: one.stored for one in row.checks.values()}
        built = [
            own[one.check.id] if one.check.id in own and own[one.check.id].check == one.check else one for one in built
        ]
        await self._calls.apply(partial(self._table.register, row.id, stored, built, keeps))


class InstanceOwners:
    """Finds the nodes that have the permanent registrations of an instance, and sends them a change."""

    def __init__(self, node: RunningNode, registry: Registry, own: PeerDiscoveryServicer) -> None:
        self._node = node
        self._state = registry.state
        self._own = own
        self._name = node.config.node_id
        self._calls = PermanentCalls(node, registry)

    async def register(
        self, stored: StoredRegistration, checks: list[Check], caller: Any
    ) -> discovery_pb2.DiscoveryServiceRegisterResponse:
        """Register an instance here, and give its registrations with the same ID at other nodes the new definition."""
        instance = stored.instance
        unnamed = (
            row.id for row in self._state.table.list_rows(instances.endpoint_of(instance)) if not row.instance.id
        )
        registration_id = instance.id or next(unnamed, instances.id_of(instance))  # the node's address may have changed
        await self._calls.register(registration_id, stored, checks, keep_maintenance, caller)
        others = [one for one in self._list_owned(instance) if one.node_id != self._name and one.id == registration_id]
        definition = ForwardedDefinition(registration=stored, checks=checks)
        outcomes = await self._send(self._select_running(others), ChangeRequest(definition=definition), caller)
        return discovery_pb2.DiscoveryServiceRegisterResponse(
            instance=self._calls.describe(instance, self._name, registration_id),
            session=_merge_sessions(self._calls.read_session(registration_id), outcomes),
        )

    async def send_heartbeat(
        self, instance: Instance | None, check_id: str, result: Result, caller: Any
    ) -> common_pb2.Session | None:
        """Report the result of an instance's check, or of this machine's. Returns None if no running node has it.

        Raises:
            ProtocolError: the instance has no such check or several, or no node that has it responds.
        """
        self._state.table.check_writable(is_urgent=True)  # a node that is joining or leaving cannot tell
        found = self._select_running(self._list_machine(self._name) if instance is None else self._list_owned(instance))
        beating = [
            (one, check.id)
            for one in found
            for check in one.checks
            if check.kind == "heartbeat" and check_id in ("", check.id)
        ]
        if not beating:
            if instance is not None and (found or self._has_running_holder(instance)):
                raise LocalError("the instance has no such heartbeat check; register it permanently with one")
            return None
        nearest = [pair for pair in beating if pair[0].node_id == self._name] or beating
        if len({(one.id, name) for one, name in nearest}) > 1:
            field = "id" if len({one.id for one, _ in nearest}) > 1 else "check_id"
            raise LocalError(f"the instance has several heartbeat checks; name one in {field}", field=field)
        chosen, check_id = nearest[0]
        change = ChangeRequest(
            heartbeat=CheckResult(id=check_id, status=result.status, output=result.output[:MAX_OUTPUT_LENGTH])
        )
        outcomes = await self._send(
            [one for one, name in beating if (one.id, name) == (chosen.id, check_id)], change, caller
        )
        if any(isinstance(one, Outcome) and one.found for one in outcomes):
            return _merge_sessions(common_pb2.Session(), outcomes)
        _raise_first_error(outcomes)
        return None

    async def start_maintenance(
        self, asked: Maintenance, caller: Any
    ) -> discovery_pb2.DiscoveryServiceStartMaintenanceResponse:
        """Give each registration of an instance the check for maintenance. Raises ProtocolError unless all get it."""
        instance, catalog = Instance(service=asked.service, address=asked.address, port=asked.port), self._state.catalog
        found, folded = self._list_owned(instance), catalog.list_folded(instances.endpoint_of(instance))
        names = {(one.node_id, one.id) for one in found}
        if not found or any(
            (one.instance.node_id, one.id) not in names for each in folded[:1] for one in each.registrations
        ):
            raise LocalError(
                "ends_with_instance needs an instance that has only permanent registrations at nodes; omit it",
                field="ends_with_instance",
            )
        outcomes = await self._send(found, ChangeRequest(maintenance_reason=asked.reason), caller)
        _raise_first_error(outcomes)
        started = copy(asked)
        started.start_time.FromMilliseconds(self._node.engine.store.unix_milliseconds(self._node.driver.now()))
        session = _merge_sessions(common_pb2.Session(), outcomes)
        return discovery_pb2.DiscoveryServiceStartMaintenanceResponse(maintenance=started, instances=1, session=session)

    async def end_maintenance(self, asked: Maintenance, session: common_pb2.Session, caller: Any) -> common_pb2.Session:
        """Remove the checks for maintenance of an instance or a machine, and add those writes to a session token."""
        instance = Instance(service=asked.service, address=asked.address, port=asked.port)
        found = self._list_machine(asked.node_id) if asked.node_id else self._list_owned(instance)
        found = [one for one in found if any(check.kind == folding.MAINTENANCE_KIND for check in one.checks)]
        outcomes = await self._send(found, ChangeRequest(ends_maintenance=True), caller)
        _raise_first_error(outcomes)
        return _merge_sessions(session, outcomes)

    def _list_owned(self, instance: Instance) -> list[_Owned]:
        """Return the registrations of an instance at members, with its ID if it has one."""
        endpoint = instances.endpoint_of(instance)
        own = (one for one in self._state.table.list_rows(endpoint) if instance.id in ("", one.id))
        return [_Owned(self._name, one.id, one.instance.service, one.describe_checks()) for one in own] + [
            _Owned(one.node_id, one.id, one.instance.service, one.stored.checks)
            for one in self._state.find_permanent(endpoint, instance.id)
            if one.node_id != self._name and not one.is_external
        ]

    def _list_machine(self, name: str) -> list[_Owned]:
        is_own = name == self._name
        checks = (
            self._state.table.machine.describe_checks() if is_own else self._state.catalog.list_machine_checks(name)
        )
        return [_Owned(name, "", "", checks)]

    def _select_running(self, found: list[_Owned]) -> list[_Owned]:
        return [one for one in found if one.node_id not in self._node.engine.store.leases.down]

    def _has_running_holder(self, instance: Instance) -> bool:
        """Whether the instance has a connection or a TTL at a running node."""
        found: list[ClaimedEntry] = self._state.registrations.list_old_entries(instance, None)
        claims = listing.describe_claims(self._state.catalog, (one for one in found if not one.instance.is_permanent))
        return any(one.is_attended for one in claims)

    async def _send(self, owners: list[_Owned], change: ChangeRequest, caller: Any) -> list[Outcome | ProtocolError]:
        left = None if caller is None else caller.time_remaining()
        deadline = self._node.driver.now() + min(FORWARD_TIMEOUT, (left or 2 * FORWARD_TIMEOUT) / 2)

        async def send(owner: _Owned) -> Outcome | ProtocolError:
            request = ChangeRequest(target_node_id=owner.node_id, id=owner.id, service=owner.service)
            request.MergeFrom(change)
            try:
                if owner.node_id == self._name:
                    return await self._own.apply_change(request)
                return await self._node.driver.members.call(
                    owner.node_id, CHANGE_REGISTRATION, request, Outcome, deadline
                )
            except MemberCallError as error:
                return NotReadyError(
                    f"the registration belongs to {owner.node_id}, and the call to it has failed: {error}"
                )
            except ProtocolError as error:
                return error

        return [await send(owners[0])] if len(owners) == 1 else list(await asyncio.gather(*map(send, owners)))


def _raise_first_error(outcomes: list[Outcome | ProtocolError]) -> None:
    for one in outcomes:
        if isinstance(one, ProtocolError):
            raise one


def _merge_sessions(session: common_pb2.Session, outcomes: list[Outcome | ProtocolError]) -> common_pb2.Session:
    return merge_sessions([session, *(one.session for one in outcomes if isinstance(one, Outcome) and one.found)])
