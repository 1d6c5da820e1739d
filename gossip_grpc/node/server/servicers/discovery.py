"""The DiscoveryService: registers, resolves and watches service instances."""

import asyncio
import math
import random
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, suppress
from functools import partial
from typing import Any

from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT
from gossip_grpc.common.partitions import PARTITIONED_STATUSES
from gossip_grpc.core.crdt.failover_grace import MAINTENANCE_PREFIX, key_at_node
from gossip_grpc.core.liveness.sync_state import SyncState
from gossip_grpc.core.messages import Stage
from gossip_grpc.core.model.records import Kind
from gossip_grpc.errors import LocalError, NotReadyError, ProtocolError, Reason
from gossip_grpc.gen.gossip.v1 import common_pb2, discovery_pb2, discovery_pb2_grpc
from gossip_grpc.node.calls.caller import client_of
from gossip_grpc.node.calls.page_tokens import ListedData
from gossip_grpc.node.conditions.lock_messages import check_name
from gossip_grpc.node.discovery import checks, completeness, instances, labels, maintenance, merge
from gossip_grpc.node.discovery.check_urls import check_storable
from gossip_grpc.node.discovery.default_address import own_address
from gossip_grpc.node.discovery.host_names import scope_of
from gossip_grpc.node.discovery.local_instance import InstanceClaim, LocalInstance, Phase
from gossip_grpc.node.discovery.registry import Registry
from gossip_grpc.node.discovery.unreachable import iter_with_unreachable
from gossip_grpc.node.fleet.service_lists import ServiceWatches
from gossip_grpc.node.peers.urgent import DISK_WAIT_TIMEOUT
from gossip_grpc.node.server.access import callers
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.server.servicers.maintenance import end_maintenance, start_maintenance
from gossip_grpc.node.wire import common
from gossip_grpc.node.wire.common import encode_duration
from gossip_grpc.process.security.access import matches_service

DEFAULT_TTL = 30.0
"""The TTL of a registration in seconds, if the client gives none."""

SESSION_WAIT_TIMEOUT = 0.5
"""Seconds that a renewal or a deregistration waits for its client's earlier writes at other nodes."""

NEW_HOLDER_TIMEOUT = 0.5
"""Seconds for which a further holder of an instance waits until the nodes of the other holders know of it."""


def _connection_of(context: Any) -> str:
    return "" if context is None else str(context.peer())


def _check_hold(hold: discovery_pb2.InstanceHold) -> discovery_pb2.InstanceHold:
    if not hold.token:
        raise LocalError("registration.hold.token is 0; acquire the lock first", field="registration.hold.token")
    return discovery_pb2.InstanceHold(name=check_name(hold.name, "registration.hold.name"), token=hold.token)


def _is_partitioned(state: SyncState) -> bool:
    return state.status.lower() in PARTITIONED_STATUSES


class DiscoveryServicer(discovery_pb2_grpc.DiscoveryServiceServicer):
    """Serves the calls about services and their instances."""

    def __init__(self, node: RunningNode, registry: Registry) -> None:
        self._node = node
        self._registry = registry
        self._distances = registry.distances
        self._watches = ServiceWatches(node, registry.distances)
        node.driver.on_sync_change(self._on_sync_change)

    def _on_sync_change(self, old: SyncState, new: SyncState) -> None:
        if _is_partitioned(old) != _is_partitioned(new):
            self._registry.wake_holders()

    async def Hold(
        self, request: discovery_pb2.DiscoveryServiceHoldRequest, context: Any
    ) -> AsyncIterator[discovery_pb2.DiscoveryServiceHoldResponse]:
        holder = object()
        claim = await self._parse_claim(request.registration, context)
        claim = claim._replace(is_unique=request.is_holder_unique)
        if self._registry.was_deregistered(claim):
            return
        held = self._registry.register(claim, holder)
        try:
            if names := self._registry.list_nodes_to_inform(held, claim):
                written = common.decode_session(self._replicated_instance(held)[1] or common_pb2.Session())
                await self._node.copies.send_to_members(written, names, NEW_HOLDER_TIMEOUT)
            last_sent = None
            while holder in held.claims and not held.is_deregistered:
                changed = self._registry.next_change(held)
                instance, session = self._replicated_instance(held)
                standby = held.first_caller not in ("", claim.caller)
                response = discovery_pb2.DiscoveryServiceHoldResponse(
                    instance=instance, session=session, standby=standby
                )
                state = response.SerializeToString(), request.report_sync and _is_partitioned(self._node.sync_state)
                if state != last_sent:
                    last_sent = state
                    if request.report_sync:
                        response.sync.CopyFrom(self._node.encode_sync_state())
                    yield response
                await changed.wait()
        finally:
            if self._node.sync_preference.is_sent_away(context):
                self._registry.await_reconnect(held, claim)
            self._registry.release(held, holder)
        if self._registry.is_closed:
            raise NotReadyError("the node is stopping; register at another one", reason=Reason.STOPPING)
        if held.phase is Phase.ADDRESS_LOST:
            raise NotReadyError(f"this machine no longer has the address {held.instance.address}; register again")

    async def Register(
        self, request: discovery_pb2.DiscoveryServiceRegisterRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceRegisterResponse:
        if request.is_permanent and request.ttl.ListFields():
            raise LocalError("a permanent registration has no ttl; omit one of the two", field="ttl")
        ttl = math.inf if request.is_permanent else checks.decode_seconds(request, "ttl", DEFAULT_TTL, 1, 86_400)
        claim = await self._parse_claim(request.registration, context, ttl)
        await self._catch_up_briefly(request, context)
        is_new = not self._registry.has_instance(claim.instance)
        if is_new:
            self._node.disk.check_write(context, waits_for_disk=True)
        held = self._registry.register(claim, ttl=ttl)
        saved = self._node.wait_durable(self._node.resolve_durability(common_pb2.DURABILITY_UNSPECIFIED))
        if is_new:
            await saved
        else:  # a renewal or a drain takes effect even if the disk fails
            with suppress(LocalError, TimeoutError):
                await asyncio.wait_for(saved, DISK_WAIT_TIMEOUT)
        instance, session = self._replicated_instance(held)
        return discovery_pb2.DiscoveryServiceRegisterResponse(instance=instance, session=session)

    async def Heartbeat(
        self, request: discovery_pb2.DiscoveryServiceHeartbeatRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceHeartbeatResponse:
        instance = await self._parse_instance(request, context)
        self._node.engine.writes.check_writable(is_urgent=True)  # a node that is joining or leaving cannot tell
        if (held := self._registry.on_heartbeat(instance, request.problem)) is None:
            return discovery_pb2.DiscoveryServiceHeartbeatResponse(session=common_pb2.Session())
        return discovery_pb2.DiscoveryServiceHeartbeatResponse(found=True, session=self._replicated_instance(held)[1])

    async def Deregister(
        self, request: discovery_pb2.DiscoveryServiceDeregisterRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceDeregisterResponse:
        key = await self._parse_deregistration(request, context)
        return discovery_pb2.DiscoveryServiceDeregisterResponse(**await self._deregister_instance(key, None))

    async def DeregisterScoped(
        self, request: discovery_pb2.DiscoveryServiceDeregisterScopedRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceDeregisterScopedResponse:
        is_of_node = request.scope == discovery_pb2.DEREGISTER_SCOPE_NODE
        if not is_of_node and request.scope != discovery_pb2.DEREGISTER_SCOPE_ALL:
            raise LocalError("scope must be DEREGISTER_SCOPE_NODE or DEREGISTER_SCOPE_ALL", field="scope")
        if request.node_id and not is_of_node:
            raise LocalError("node_id requires the scope DEREGISTER_SCOPE_NODE", field="node_id")
        key = await self._parse_deregistration(request, context)
        node_id = (request.node_id or self._node.engine.store.origin.node_id) if is_of_node else None
        return discovery_pb2.DiscoveryServiceDeregisterScopedResponse(**await self._deregister_instance(key, node_id))

    async def _parse_deregistration(self, request: Any, context: Any) -> str:
        """Return the instance's key at this node."""
        return instances.key_of(await self._parse_instance(request, context), self._node.engine.store.origin.node_id)

    async def _parse_instance(self, request: Any, context: Any) -> discovery_pb2.Instance:
        """Return the instance that a request names, once the node has the caller's earlier registrations."""
        service, port = instances.check_service(request.service), instances.check_port(request.port)
        address, _ = await self._instance_address(request.address, context)
        await self._catch_up_briefly(request, context)
        return discovery_pb2.Instance(service=service, address=address, port=port)

    async def _deregister_instance(self, key: str, node_id: str | None) -> dict[str, Any]:
        """Deregister an instance at one node, or at all if `node_id` is None. Returns the fields of the response."""
        store, is_permanent = self._node.engine.store, False
        for one in instances.describe_records(store, store.leases.find_instance_records(key)):
            stored = instances.stored_instance(one.record)
            owner, file, is_permanent = (
                one.record.origin.node_id,
                stored.stored_file,
                is_permanent or stored.is_permanent,
            )
            if file and one.is_attended and node_id in (None, owner):
                raise LocalError(
                    f"the services file {file[:200]!r} of {owner} lists this instance, and would register it again; "
                    "remove it from that file, or take it out of lookups with `gossip-grpc service maintenance`"
                )
        written = self._registry.deregister(key, node_id)
        session = common.encode_session([written[-1].dot], written[-1].clock) if written else common_pb2.Session()
        listed_at = instances.find_listing_nodes(store, key)
        if is_permanent:  # after a crash it would return permanently, whereas any other registration ends by itself
            await self._node.wait_durable(self._node.resolve_durability(common_pb2.DURABILITY_UNSPECIFIED))
        return {"found": bool(written), "session": session, "listed_at": listed_at}

    async def Resolve(
        self, request: discovery_pb2.DiscoveryServiceResolveRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceResolveResponse:
        instances.check_service(request.service)
        labels.check_tags(request.tags)
        instances.check_zone(request.zone)
        await self._wait_until_readable(request, context)
        engine, tags = self._node.engine, frozenset(request.tags)
        left = None if context is None else context.time_remaining()
        deadline = self._node.driver.now() + (left or math.inf) / 2  # leaves the client time to try another node
        while True:
            found = self._select_instances(request)
            state = completeness.assess_list(
                engine,
                self._node.driver.now(),
                request.service,
                lambda one: tags <= set(one.tags),
                include_unhealthy=request.include_unhealthy,
            )
            if found or not state.returning:
                break
            if self._node.driver.now() > deadline:
                raise NotReadyError(
                    f"the node has just restarted, and no instance of {request.service} is back yet; retry shortly"
                )
            await asyncio.sleep(completeness.POLL_INTERVAL)
        fitting = instances.truncate_to_response(found)
        return discovery_pb2.DiscoveryServiceResolveResponse(
            instances=fitting, omitted=len(found) - len(fitting), sync=self._node.encode_sync_state(), **state._asdict()
        )

    async def Watch(
        self, request: discovery_pb2.DiscoveryServiceWatchRequest, context: Any
    ) -> AsyncIterator[discovery_pb2.DiscoveryServiceWatchResponse]:
        if request.service:
            instances.check_service(request.service)
        labels.check_tags(request.tags)
        instances.check_zone(request.zone)
        readable = self._node.guard.find_services(context, request.service)
        await self._wait_until_readable(request, context)
        async with aclosing(self._watches.watch_service(request, client_of(context), readable)) as responses:
            async for response in responses:
                yield response
                del response  # an idle stream must not keep it

    async def List(
        self, request: discovery_pb2.DiscoveryServiceListRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceListResponse:
        if request.service:
            instances.check_service(request.service)
        await self._wait_until_readable(request, context)
        store = self._node.engine.store
        readable = self._node.guard.find_services(context, request.service)

        def items(_: str, last: str | None) -> Iterator[tuple[str, discovery_pb2.Instance]]:
            if request.local_id:
                listed = self._iter_with_local_id(request)
            elif request.include_unreachable:
                membership = self._node.engine.view.membership
                listed = iter_with_unreachable(store, membership, request.service, last, self._node.driver.now())
            else:
                listed = instances.iter_instances(store, request.service, last, include_foreign=True)
            return (item for item in listed if matches_service(readable, item[1].service))

        records = ListedData((Kind.REGISTER,), instances.prefix_of(request.service))
        found, token = await self._node.list_page(f"service {request.service}", request, items, records)
        state = completeness.assess_list(
            self._node.engine,
            self._node.driver.now(),
            request.service,
            lambda one: matches_service(readable, one.service),
            include_unhealthy=True,
        )
        return discovery_pb2.DiscoveryServiceListResponse(
            instances=found, next_page_token=token, sync=self._node.encode_sync_state(), **state._asdict()
        )

    def _iter_with_local_id(
        self, request: discovery_pb2.DiscoveryServiceListRequest
    ) -> Iterator[tuple[str, discovery_pb2.Instance]]:
        key = self._registry.find_key(request.local_id)
        if key.startswith(instances.prefix_of(request.service)):
            yield from instances.iter_with_prefix(self._node.engine.store, key_at_node(key, ""))

    async def StartMaintenance(
        self, request: discovery_pb2.DiscoveryServiceStartMaintenanceRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceStartMaintenanceResponse:
        asked = await self._parse_maintenance(request, context)
        asked.reason = maintenance.check_reason(request.reason)
        if request.node_id and request.ends_with_instance:
            raise LocalError("ends_with_instance needs an instance; omit it, or node_id", field="ends_with_instance")
        start = partial(start_maintenance, self._node.engine, asked, ends_with_instance=request.ends_with_instance)
        started, count, record = await self._write_durably(start, context)
        return discovery_pb2.DiscoveryServiceStartMaintenanceResponse(
            maintenance=started, instances=count, session=common.encode_session([record.dot], record.clock)
        )

    async def EndMaintenance(
        self, request: discovery_pb2.DiscoveryServiceEndMaintenanceRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceEndMaintenanceResponse:
        asked = await self._parse_maintenance(request, context)
        written = await self._write_durably(partial(end_maintenance, self._node.engine, asked), context)
        session = common.encode_session([written[-1].dot], written[-1].clock) if written else common_pb2.Session()
        return discovery_pb2.DiscoveryServiceEndMaintenanceResponse(found=bool(written), session=session)

    async def ListMaintenance(
        self, request: discovery_pb2.DiscoveryServiceListMaintenanceRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceListMaintenanceResponse:
        if request.service:
            instances.check_service(request.service)
        await self._wait_until_readable(request, context)
        readable = self._node.guard.find_services(context, request.service)

        def items(_: str, last: str | None) -> Iterator[tuple[str, discovery_pb2.Maintenance]]:
            store = self._node.engine.store
            orders = maintenance.read_orders(store).by_key
            for key in filter(orders.__contains__, store.registers.keys.after(MAINTENANCE_PREFIX, last)):
                one = orders[key].stored.maintenance
                if one.node_id or (request.service in ("", one.service) and matches_service(readable, one.service)):
                    yield key, one

        records = ListedData((Kind.REGISTER,), MAINTENANCE_PREFIX)
        found, token = await self._node.list_page(f"maintenance {request.service}", request, items, records)
        return discovery_pb2.DiscoveryServiceListMaintenanceResponse(
            maintenances=found, next_page_token=token, sync=self._node.encode_sync_state()
        )

    async def _parse_maintenance(self, request: Any, context: Any) -> discovery_pb2.Maintenance:
        """Return the instance or the node that a request names, once the node has the caller's earlier writes."""
        if not request.node_id:
            service, port = instances.check_service(request.service), instances.check_port(request.port)
            address, _ = await self._instance_address(request.address, context)
            found = discovery_pb2.Maintenance(service=service, address=address, port=port)
        elif request.service or request.address or request.port:
            raise LocalError("node_id means all instances of a node; omit it, or omit the instance", field="node_id")
        else:
            found = discovery_pb2.Maintenance(node_id=request.node_id)
        await self._catch_up_briefly(request, context)
        return found

    async def _write_durably[T](self, work: Callable[[float], T], context: Any) -> T:
        durability = self._node.resolve_durability(common_pb2.DURABILITY_UNSPECIFIED)
        result = self._node.apply_write(work, context, waits_for_disk=durability == common_pb2.DURABILITY_DISK)
        await self._node.wait_durable(durability)
        return result

    async def _catch_up_briefly(self, request: Any, context: Any) -> None:
        """Wait for the request's session, but never fail for it: registering must work during a partition."""
        if request.HasField("session"):
            session = common.decode_session(request.session)
            left = None if context is None else context.time_remaining()
            with suppress(ProtocolError):
                await self._node.sessions.wait(session, min(SESSION_WAIT_TIMEOUT, (left or math.inf) / 2))

    async def _wait_until_readable(self, request: Any, context: Any) -> None:
        """Wait for the request's session.

        Raises:
            NotReadyError: the node is joining. The instances on its disk are unverified, so any list would be wrong.
        """
        engine = self._node.engine
        if engine.stage is Stage.JOINING:
            raise engine.view.lifecycle.not_ready_error()
        await self._node.sessions.wait_for_session(request, context)

    def _select_instances(self, request: Any) -> list[discovery_pb2.Instance]:
        """Return all instances that a request selects, nearest first."""
        if self._node.engine.leaving:  # instances that are bound to this node are already hidden
            raise NotReadyError("the node is leaving; use another one", reason=Reason.STOPPING)
        found = instances.select_instances(
            self._node.engine.store,
            request.service,
            request.tags,
            distance=self._distances.seen_from(request.zone),
            salt=random.getrandbits(32),
            include_unhealthy=request.include_unhealthy,
        )
        self._distances.measure_missing(found)
        return found

    async def _parse_claim(
        self, registration: discovery_pb2.Registration, context: Any, ttl: float = 0.0
    ) -> InstanceClaim:
        """Validate a registration, and return it as a claim for the registry. `ttl` is 0 for a call that holds it.

        Raises:
            LocalError: the registration is invalid.
        """
        instances.check_service(registration.service, "registration.service")
        port = instances.check_port(registration.port, "registration.port")
        tags = labels.check_tags(registration.tags, "registration.tags")
        address, is_local = await self._instance_address(
            registration.address, context, "registration.address", registration.route
        )
        check_storable(registration.check)
        check = (
            checks.decode_check(registration.check, address, port, is_local=is_local)
            if registration.HasField("check")
            else None
        )
        if check is not None and (check.heartbeat or check.deregister_after) and ttl != math.inf:
            field = "check.heartbeat" if check.heartbeat else "check.deregister_after"
            raise LocalError(f"{field} needs a permanent registration, because any other ends by itself", field=field)
        weight = registration.weight if registration.HasField("weight") else DEFAULT_WEIGHT
        hold = _check_hold(registration.hold) if registration.HasField("hold") else None
        is_draining = registration.draining and not (hold is not None and registration.serves_under_hold)
        instance = discovery_pb2.Instance(
            service=registration.service,
            address=address,
            port=port,
            tags=tags,
            health=instances.DRAINING if is_draining else instances.HEALTHY,
            ttl=encode_duration(ttl) if 0 < ttl < math.inf else None,
            zone=instances.check_zone(registration.zone, "registration.zone"),
            hold=hold,
            id=registration.id,
            metadata=registration.metadata,
            weight=labels.check_weight(weight, "registration.weight"),
            is_permanent=ttl == math.inf,
        )
        labels.check_labels(instance, "registration.")
        caller = registration.holder[:64] or _connection_of(context)
        holder_ids = {merge.TTL_HOLDER} if ttl else set()
        if not ttl or (is_draining and registration.holder):  # a renewal can drain its holder's call
            holder_ids.add(merge.identify_holder(registration.holder[:64]))
        spec = check and registration.check
        return InstanceClaim(
            instance, check, spec, caller, frozenset(holder_ids), is_in_process=context is None, is_local=is_local
        )

    def _replicated_instance(self, held: LocalInstance) -> tuple[discovery_pb2.Instance, common_pb2.Session | None]:
        """Return an instance as it is replicated, and the session token of its last write."""
        store = self._node.engine.store
        record = store.registers.get(held.key)
        session = common.encode_session([record.dot], record.clock) if record else None
        return instances.instance_at(store, held.key) or held.current_instance(), session

    async def _instance_address(
        self, given: str, context: Any, field: str = "address", route: discovery_pb2.Route | None = None
    ) -> tuple[str, bool]:
        """Return an instance's address, and whether its client is on this machine."""
        caller = callers.address_of(context)
        if given:
            address = instances.check_host(given, field)
            # Loopback would mean this node's machine, not the client's
            if caller is not None and scope_of(address).is_loopback:
                raise LocalError(
                    f"{field} is {given}, which other machines cannot "
                    f"reach; omit it to use {caller}, or give another one",
                    field=field,
                )
            return address, caller is None
        if route is not None and callers.is_hidden(context, route, self._node.client_address):
            raise LocalError(
                f"{field} is empty, and the call comes through a proxy that hides the caller's address; give the "
                "instance's IP address (--host on the command line), or configure the proxy to send X-Forwarded-For",
                field=field,
            )
        if caller is not None:
            return caller, False
        return await own_address(self._node.peer_address, field), True
