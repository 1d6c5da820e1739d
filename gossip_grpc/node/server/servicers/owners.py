"""Takes a native call about an instance to the nodes that `discovery/forwarding.py` selects."""

import asyncio
from copy import copy
from functools import partial
from typing import Any

from gossip_grpc.errors import LocalError, NotReadyError, ProtocolError, RemoteError
from gossip_grpc.gen.gossip.v1 import common_pb2, discovery_pb2, peer_discovery_pb2_grpc
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Check, CheckResult, Instance, Maintenance
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import ForwardedDefinition, StoredRegistration
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import PeerDiscoveryServiceChangeRequest as ChangeRequest
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import PeerDiscoveryServiceChangeResponse as Outcome
from gossip_grpc.node.discovery import folding, forwarding, instances
from gossip_grpc.node.discovery.forwarding import Owned
from gossip_grpc.node.discovery.probes import MAX_OUTPUT_LENGTH, Result
from gossip_grpc.node.discovery.registry import Registry
from gossip_grpc.node.discovery.table import keep_maintenance
from gossip_grpc.node.peers.channels import CHANGE_REGISTRATION
from gossip_grpc.node.peers.member_calls import MemberCallError
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.server.servicers.permanent import PermanentCalls, merge_sessions

FORWARD_TIMEOUT = 2.0
"""Seconds for which a call waits for another node, unless that is more than half of its client's time."""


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
        applied = self._registry.step(partial(forwarding.apply_change, self._table, change))
        if applied.needs_disk:
            await self._calls.wait_durable()
        return Outcome(found=True, session=self._calls.read_session(change.id)) if applied.is_found else Outcome()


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
        others = forwarding.route_definition(self._state, instance, registration_id)
        definition = ForwardedDefinition(registration=stored, checks=checks)
        outcomes = await self._send(others, ChangeRequest(definition=definition), caller)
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
        owners, check_id = forwarding.route_heartbeat(self._state, instance, check_id)
        change = ChangeRequest(
            heartbeat=CheckResult(id=check_id, status=result.status, output=result.output[:MAX_OUTPUT_LENGTH])
        )
        outcomes = await self._send(owners, change, caller)
        if any(isinstance(one, Outcome) and one.found for one in outcomes):
            return _merge_sessions(common_pb2.Session(), outcomes)
        _raise_first_error(outcomes)
        return None

    async def start_maintenance(
        self, asked: Maintenance, caller: Any
    ) -> discovery_pb2.DiscoveryServiceStartMaintenanceResponse:
        """Give each registration of an instance the check for maintenance. Raises ProtocolError unless all get it."""
        instance, catalog = Instance(service=asked.service, address=asked.address, port=asked.port), self._state.catalog
        found, folded = (
            forwarding.list_owned(self._state, instance),
            catalog.list_folded(instances.endpoint_of(instance)),
        )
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
        found = (
            [forwarding.find_machine(self._state, asked.node_id)]
            if asked.node_id
            else forwarding.list_owned(self._state, instance)
        )
        found = [one for one in found if any(check.kind == folding.MAINTENANCE_KIND for check in one.checks)]
        outcomes = await self._send(found, ChangeRequest(ends_maintenance=True), caller)
        _raise_first_error(outcomes)
        return _merge_sessions(session, outcomes)

    async def _send(self, owners: list[Owned], change: ChangeRequest, caller: Any) -> list[Outcome | ProtocolError]:
        left = None if caller is None else caller.time_remaining()
        deadline = self._node.driver.now() + min(FORWARD_TIMEOUT, (left or 2 * FORWARD_TIMEOUT) / 2)

        async def send(owner: Owned) -> Outcome | ProtocolError:
            request = owner.address_change(change)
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
