"""Changes this node's permanent registrations for a client of the native API or of Consul's.

Each method checks the caller's rights for all that the change affects, and returns once the change is on the disk.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT
from gossip_grpc.core.model.records import Kind, Record
from gossip_grpc.errors import LocalError, NotFoundError, NotReadyError
from gossip_grpc.gen.gossip.v1 import common_pb2
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Check, Instance, Maintenance
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import StoredRegistration
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.default_address import own_address
from gossip_grpc.node.discovery.host_names import scope_of
from gossip_grpc.node.discovery.probes import Result
from gossip_grpc.node.discovery.registry import Registry
from gossip_grpc.node.discovery.rows import OwnCheck, Row
from gossip_grpc.node.discovery.table import Keeps, build_checks
from gossip_grpc.node.server.access import callers
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.server.servicers.maintenance import end_maintenance
from gossip_grpc.node.wire import common


def check_reachable(given: str, caller_address: str | None, field: str) -> str:
    """Return an instance's address in canonical form. Raises LocalError if it is invalid, or means another machine."""
    address = instances.check_host(given, field)
    if caller_address is not None and scope_of(address).is_loopback:
        raise LocalError(
            f"{field} is {given}, which other machines cannot reach; give {caller_address}, or another one", field=field
        )
    return address


def encode_writes(written: Sequence[Record]) -> common_pb2.Session:
    """Return the session token of some writes of this node, which has no dots if there are none."""
    if not written:
        return common_pb2.Session()
    last = max(written, key=lambda one: (one.origin, one.sequence))
    return common.encode_session([last.dot], last.clock)


def merge_sessions(sessions: Sequence[common_pb2.Session]) -> common_pb2.Session:
    """Return one token for the writes of some tokens, of which there must be at least one."""
    dots = [dot for one in sessions for dot in common.decode_session(one).dots]
    return common.encode_session(dots, max(one.clock for one in sessions)) if dots else sessions[0]


class PermanentCalls:
    """The calls of one node's clients. A `caller` is a gRPC context, or None for the embedding application."""

    def __init__(self, node: RunningNode, registry: Registry) -> None:
        self._node = node
        self._registry = registry
        self._table = registry.state.table

    async def register(
        self, registration_id: str, stored: StoredRegistration, checks: Sequence[Check], keeps: Keeps, caller: Any
    ) -> None:
        """Add or replace a row. Its definition must be valid, apart from an address that is the node's."""
        if stored.has_node_address:
            stored.instance.address = await self._find_own_address()
        caller_address = callers.address_of(caller) or ""
        stored.is_from_local_caller = not caller_address
        built = build_checks(registration_id, checks, stored.instance, caller_address)
        self._require_rights(caller, self._table.list_affected(registration_id, built))
        await self.apply(partial(self._table.register, registration_id, stored, built, keeps), caller)

    async def add_check(self, registration_id: str, check: Check, caller: Any) -> None:
        """Add or replace a check that has an ID, of a row or, for an empty `registration_id`, of the machine."""
        place = None if registration_id else Instance(address=await self._find_own_address())
        row = self.find_row(registration_id, caller)
        [built] = build_checks(registration_id, [check], place or row.instance, callers.address_of(caller) or "")
        self._require_rights(caller, self._table.list_affected(registration_id, [built]))
        await self.apply(partial(self._table.add_check, row, built), caller)

    async def report(self, check: OwnCheck, result: Result) -> None:
        if self._registry.step(partial(self._table.on_heartbeat, check, result)):
            await self.wait_durable()

    async def remove_check(self, check: OwnCheck, caller: Any) -> None:
        self._require_rights(caller, [self._table.row_of(check)])
        if check.stored.is_from_file:
            raise LocalError(f"the services file has the check {check.id!r}; remove it from that file")
        self._table.check_writable(is_urgent=True)
        await self.apply(lambda _: self._table.remove_check(check))

    async def end_orders(self, asked: Maintenance, caller: Any) -> None:
        """Delete the native orders of maintenance for an instance or a node, if there are any."""
        self._node.guard.require_registration(caller, asked.service)
        if self._registry.catalog.orders.by_key:
            end = partial(end_maintenance, self._node.engine, self._registry.catalog, asked)
            await self.apply(lambda _: self._node.apply_write(end), caller)

    def find_row(self, registration_id: str, caller: Any) -> Row:
        """Return a row that the caller may change, or for an empty ID the machine. Raises ProtocolError."""
        self._table.check_writable(is_urgent=True)  # a node that is joining has not loaded its table yet
        if (row := self._table.find_row(registration_id)) is None:
            if self._registry.state.publisher.awaits_file:
                raise NotReadyError("the node has not applied its services file yet; try again shortly")
            raise NotFoundError(f"Unknown service ID {registration_id[:300]!r}; call the node where it was registered")
        self._require_rights(caller, [row])
        return row

    def describe(self, definition: Instance, node_id: str, registration_id: str) -> Instance:
        """Return a registration as this node lists it, or its definition if it is not listed yet."""
        folded = self._registry.catalog.list_folded(instances.endpoint_of(definition))
        listed = (one for each in folded for one in each.registrations if one.id == registration_id)
        found = next((one.instance for one in listed if one.instance.node_id.lower() == node_id.lower()), None)
        if found is None:
            found = Instance(node_id=node_id, weight=DEFAULT_WEIGHT)
            found.MergeFrom(definition)
        return found

    def read_session(self, registration_id: str) -> common_pb2.Session:
        """Return the session token of a row's record."""
        store = self._node.engine.store
        record = store.get(Kind.REGISTER, instances.key_of_own(store.origin.node_id, registration_id))
        return encode_writes([] if record is None else [record])

    async def apply[T](self, work: Callable[[float], T], caller: Any = None) -> T:
        """Change the registry, and wait for the disk. A hanging disk first sends a given `caller` to another node."""
        self._node.disk.check_write(caller, waits_for_disk=True)
        result = self._registry.step(work)
        await self.wait_durable()
        return result

    async def wait_durable(self) -> None:
        await self._node.wait_durable(self._node.resolve_durability(common_pb2.DURABILITY_UNSPECIFIED))

    async def _find_own_address(self) -> str:
        address = await own_address(self._node.peer_address, "address")
        self._table.check_writable(is_urgent=True)
        self._registry.set_address(address)
        return address

    def _require_rights(self, caller: Any, affected: Iterable[Row]) -> None:
        for row in affected:
            self._node.guard.require_registration(caller, row.instance.service)
