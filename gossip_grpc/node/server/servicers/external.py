"""Changes external registrations (node/discovery/external.py) for a client of the native API or of Consul's.

The voters confirm that a change has started from the current records, so that a new tag cannot undo a failed check.
A site without voters cannot order writes. There, the later of two concurrent changes of one registration wins.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from gossip_grpc.core.model.records import Record
from gossip_grpc.errors import LimitError, Reason
from gossip_grpc.gen.gossip.v1 import common_pb2, kv_pb2
from gossip_grpc.gen.gossip.v1.discovery_pb2 import DiscoveryServiceRegisterResponse, Instance
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import StoredRegistration
from gossip_grpc.gen.gossip.v1.peer_pb2 import DecideRequest
from gossip_grpc.node.conditions.forwarding import ConditionalWrites
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.external import Batch, ExternalChange, check_name
from gossip_grpc.node.discovery.registry import Registry
from gossip_grpc.node.server.diagnostics.conditions import has_linearizable_conditions
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.server.servicers.permanent import PermanentCalls, encode_writes
from gossip_grpc.node.wire import common

SPREAD_TIMEOUT = 0.5
"""Seconds that a change without voters waits for the other nodes, whose next change starts from their copy."""


class ExternalCalls:
    """The calls of one node's clients. A `caller` is a gRPC context, or None for the embedding application."""

    def __init__(self, node: RunningNode, registry: Registry, writes: ConditionalWrites) -> None:
        self._node = node
        self._registry = registry
        self._writes = writes

    async def change(self, name: str, edit: Callable[[ExternalChange], object], caller: Any) -> common_pb2.Session:
        """Apply `edit` to the current records of a machine, and return the session token. It may be called again.

        Raises:
            ProtocolError: the change is invalid, the caller lacks a right, or the voters have not confirmed it.
        """
        node, key, session = self._node, instances.key_of_external(name, ""), common_pb2.Session()
        node.guard.require_any_registration(caller)
        self._registry.state.table.check_writable(is_urgent=True)
        deadline = node.driver.now() + node.sessions.find_timeout(caller)
        while True:
            # This comes first, because the node may get a later record of the machine before its predecessors.
            expected = node.engine.store.registers.read(key, node.driver.now())
            if has_voters := has_linearizable_conditions(node.engine):
                await self._writes.catch_up(caller)
            edit(change := ExternalChange(node.engine, self._registry.catalog, name))
            for service in change.list_affected_services():
                node.guard.require_registration(caller, service)
            batch = change.draft_batch()
            if not (batch.puts or batch.deletes):
                return session
            written = await (self._decide(batch, key, expected, caller) if has_voters else self._write(batch, caller))
            if written is not None:
                for instance in batch.removed:
                    self._registry.report_removal(instance, "it was deregistered")
                if batch.is_last:
                    return written
                session = written
            elif node.driver.now() > deadline:
                raise LimitError(f"other clients keep changing {name}; retry shortly", reason=Reason.DECISION_LIMIT)

    async def register(self, name: str, stored: StoredRegistration, caller: Any) -> DiscoveryServiceRegisterResponse:
        registration_id = instances.id_of(stored.instance)
        session = await self.change(
            check_name(name, "external_node"), lambda change: change.put_registration(registration_id, stored), caller
        )
        listed = PermanentCalls(self._node, self._registry).describe(stored.instance, name, registration_id)
        return DiscoveryServiceRegisterResponse(instance=listed, session=session)

    async def deregister(self, instance: Instance, name: str | None, caller: Any) -> list[common_pb2.Session]:
        """End the external registrations of an instance, on one machine or on all. Returns the tokens of the writes."""
        endpoint = instances.endpoint_of(instance)

        def edit(change: ExternalChange) -> None:
            for key, one in list(change.records.items()):
                if key and instance.id in ("", key) and instances.endpoint_of(one.instance) == endpoint:
                    change.remove(key)

        found = (one for one in self._registry.state.find_permanent(endpoint, instance.id) if one.is_external)
        names = sorted({one.machine_name for one in found if name in (None, one.instance.node_id)})
        sessions = [await self.change(one, edit, caller) for one in names]
        return [one for one in sessions if one.dots]

    async def _decide(self, batch: Batch, key: str, expected: Record | None, caller: Any) -> common_pb2.Session | None:
        """Returns None if the machine's record is no longer the expected one."""
        request = kv_pb2.KeyValueServiceApplyRequest(deletes=batch.deletes, return_conflict=True)
        request.conditions.add(key=key, absent=expected is None, dot=expected and common.encode_dot(expected))
        for put in batch.puts:
            request.puts.add(key=put.key, value=common.encode_value(put.value))
        response = (await self._writes.decide(DecideRequest(request=request, is_external=True), caller)).response
        return None if response.HasField("conflict") else response.session

    async def _write(self, batch: Batch, caller: Any) -> common_pb2.Session:
        node, write = self._node, partial(self._node.engine.writes.apply_batch, batch.puts, batch.deletes)
        written = await PermanentCalls(node, self._registry).apply(lambda _: node.apply_write(write), caller)
        session, names = encode_writes(written), node.engine.view.membership.directory.reachable_peers()
        await node.copies.send_to_members(common.decode_session(session), names, SPREAD_TIMEOUT)
        return session
