"""The DiscoveryService: registers, resolves and watches service instances."""

import asyncio
import math
import random
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, contextmanager, suppress
from functools import partial
from typing import Any

from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT
from gossip_grpc.common.partitions import PARTITIONED_STATUSES
from gossip_grpc.core.liveness.sync_state import SyncState
from gossip_grpc.core.messages import Stage
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import Kind
from gossip_grpc.errors import LocalError, NotReadyError, ProtocolError, Reason
from gossip_grpc.gen.gossip.v1 import common_pb2, discovery_pb2, discovery_pb2_grpc
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import StoredRegistration
from gossip_grpc.node.calls.page_tokens import ListedData
from gossip_grpc.node.conditions.forwarding import ConditionalWrites
from gossip_grpc.node.conditions.lock_messages import check_name
from gossip_grpc.node.discovery import (
    check_plans,
    completeness,
    folding,
    instances,
    labels,
    listing,
    maintenance,
    merge,
)
from gossip_grpc.node.discovery.default_address import own_address
from gossip_grpc.node.discovery.folding import Folded
from gossip_grpc.node.discovery.local_instance import InstanceClaim, LocalInstance, Phase
from gossip_grpc.node.discovery.probes import Result
from gossip_grpc.node.discovery.registry import Registry
from gossip_grpc.node.discovery.unreachable import iter_with_unreachable
from gossip_grpc.node.fleet.service_lists import ServiceWatches
from gossip_grpc.node.peers.urgent import DISK_WAIT_TIMEOUT
from gossip_grpc.node.server.access import callers
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.server.servicers.external import ExternalCalls
from gossip_grpc.node.server.servicers.maintenance import end_maintenance, start_maintenance
from gossip_grpc.node.server.servicers.owners import InstanceOwners, PeerDiscoveryServicer
from gossip_grpc.node.server.servicers.permanent import PermanentCalls, check_reachable, encode_writes, merge_sessions
from gossip_grpc.node.wire import common
from gossip_grpc.node.wire.common import encode_duration
from gossip_grpc.process.security.access import matches_service

DEFAULT_TTL = 30.0
"""The TTL of a registration in seconds, if the client gives none."""

SESSION_WAIT_TIMEOUT = 0.5
"""Seconds that a renewal or a deregistration waits for its client's earlier writes at other nodes."""

NEW_HOLDER_TIMEOUT = 0.5
"""Seconds for which a further holder of an instance waits until the nodes of the other holders know of it."""

_RECORDS = ListedData((Kind.REGISTER,), RESERVED_PREFIX)


def _connection_of(context: Any) -> str:
    return "" if context is None else str(context.peer())


def _check_hold(hold: discovery_pb2.InstanceHold) -> discovery_pb2.InstanceHold:
    if not hold.token:
        raise LocalError("registration.hold.token is 0; acquire the lock first", field="registration.hold.token")
    return discovery_pb2.InstanceHold(name=check_name(hold.name, "registration.hold.name"), token=hold.token)


def _is_partitioned(state: SyncState) -> bool:
    return state.status.lower() in PARTITIONED_STATUSES


class DiscoveryServicer(discovery_pb2_grpc.DiscoveryServiceServicer):
    """Serves the calls about services and their instances.

    Attributes:
        peers: serves the calls that other nodes forward to this one.
    """

    def __init__(self, node: RunningNode, registry: Registry, writes: ConditionalWrites) -> None:
        self._node = node
        self._registry = registry
        self._distances = registry.distances
        self._catalog = registry.catalog
        self._watches = ServiceWatches(node, registry)
        self._permanent = PermanentCalls(node, registry)
        self._external = ExternalCalls(node, registry, writes)
        self.peers = PeerDiscoveryServicer(node, registry)
        self._owners = InstanceOwners(node, registry, self.peers)
        node.driver.on_sync_change(self._on_sync_change)

    def _on_sync_change(self, old: SyncState, new: SyncState) -> None:
        if _is_partitioned(old) != _is_partitioned(new):
            self._registry.wake_holders()

    async def Hold(
        self, request: discovery_pb2.DiscoveryServiceHoldRequest, context: Any
    ) -> AsyncIterator[discovery_pb2.DiscoveryServiceHoldResponse]:
        holder, registrations = object(), self._registry.state.registrations
        with self._logging_rejection(request.registration):
            claim = await self._parse_claim(request.registration, context)
            claim = claim._replace(is_unique=request.is_holder_unique)
            if registrations.was_deregistered(claim):
                return
            held = self._registry.register(claim, holder)
        try:
            if names := registrations.list_nodes_to_inform(held, claim):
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
        with self._logging_rejection(request.registration):
            if request.is_permanent:
                return await self._register_permanently(request, context)
            if request.external_node:
                raise LocalError("external_node needs a permanent registration", field="external_node")
            ttl = check_plans.decode_seconds(request, "ttl", DEFAULT_TTL, 1, 86_400)
            claim = await self._parse_claim(request.registration, context, ttl)
            await self._catch_up_briefly(request, context)
            is_new = not self._registry.state.registrations.list_instances(claim.instance)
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

    async def _register_permanently(
        self, request: discovery_pb2.DiscoveryServiceRegisterRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceRegisterResponse:
        given = request.registration
        if request.ttl.ListFields():
            raise LocalError("a permanent registration has no ttl; omit one of the two", field="ttl")
        instance, is_local = await self._parse_registration(given, context)
        instance.is_permanent = True
        stored = StoredRegistration(instance=instance, has_node_address=is_local and not given.address)
        if given.HasField("warning_weight"):
            stored.warning_weight = labels.check_warning_weight(given.warning_weight, "registration.warning_weight")
        checks = [given.check, *given.checks] if given.HasField("check") else list(given.checks)
        await self._catch_up_briefly(request, context)
        if not request.external_node:
            return await self._owners.register(stored, checks, context)
        if checks or given.HasField("hold") or not given.address:
            raise LocalError(
                "an external instance needs an address, and has no check and no hold", field="external_node"
            )
        return await self._external.register(request.external_node, stored, context)

    @contextmanager
    def _logging_rejection(self, registration: discovery_pb2.Registration) -> Iterator[None]:
        try:
            yield
        except NotReadyError:  # the client retries, or uses another node
            raise
        except ProtocolError as error:
            self._registry.log_rejection(error, registration.service, registration.id)
            raise

    async def Heartbeat(
        self, request: discovery_pb2.DiscoveryServiceHeartbeatRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceHeartbeatResponse:
        status = folding.WARNING if request.is_warning else folding.CRITICAL if request.problem else folding.PASSING
        is_of_machine = request.check_id and not (request.service or request.address or request.port or request.id)
        instance = None if is_of_machine else await self._parse_instance(request, context)
        session = await self._owners.send_heartbeat(
            instance, request.check_id, Result(status, request.problem), context
        )
        return discovery_pb2.DiscoveryServiceHeartbeatResponse(
            found=session is not None, session=session or common_pb2.Session()
        )

    async def RegisterMachineCheck(
        self, request: discovery_pb2.DiscoveryServiceRegisterMachineCheckRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceRegisterMachineCheckResponse:
        if not request.check.id:
            raise LocalError("check.id is empty; give the check an ID, by which it can be removed", field="check.id")
        await self._permanent.add_check("", request.check, context)
        return discovery_pb2.DiscoveryServiceRegisterMachineCheckResponse(session=self._permanent.read_session(""))

    async def DeregisterMachineCheck(
        self, request: discovery_pb2.DiscoveryServiceDeregisterMachineCheckRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceDeregisterMachineCheckResponse:
        self._registry.state.table.check_writable(is_urgent=True)
        if (check := self._registry.state.table.machine.checks.get(request.id)) is None:
            await self._permanent.wait_durable()  # an earlier attempt of this call may have removed it
            return discovery_pb2.DiscoveryServiceDeregisterMachineCheckResponse(session=common_pb2.Session())
        await self._permanent.remove_check(check, context)
        session = self._permanent.read_session("")
        return discovery_pb2.DiscoveryServiceDeregisterMachineCheckResponse(found=True, session=session)

    async def ListMachineChecks(
        self, request: discovery_pb2.DiscoveryServiceListMachineChecksRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceListMachineChecksResponse:
        await self._wait_until_readable(request, context)

        def items(_: str, last: str | None) -> Iterator[tuple[str, discovery_pb2.MachineCheck]]:
            for name in sorted(self._node.engine.store.members(), key=lambda one: f"{one}/"):
                for check in self._catalog.list_machine_checks(name):
                    if (cursor := f"{name}/{check.id}") > (last or ""):
                        yield cursor, discovery_pb2.MachineCheck(node_id=name, check=check)

        found, token = await self._node.list_page("machine checks", request, items, _RECORDS)
        return discovery_pb2.DiscoveryServiceListMachineChecksResponse(
            checks=found, next_page_token=token, sync=self._node.encode_sync_state()
        )

    async def Deregister(
        self, request: discovery_pb2.DiscoveryServiceDeregisterRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceDeregisterResponse:
        instance = await self._parse_instance(request, context)
        return discovery_pb2.DiscoveryServiceDeregisterResponse(
            **await self._deregister_instance(instance, None, context)
        )

    async def DeregisterScoped(
        self, request: discovery_pb2.DiscoveryServiceDeregisterScopedRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceDeregisterScopedResponse:
        is_of_node = request.scope == discovery_pb2.DEREGISTER_SCOPE_NODE
        if not is_of_node and request.scope != discovery_pb2.DEREGISTER_SCOPE_ALL:
            raise LocalError("scope must be DEREGISTER_SCOPE_NODE or DEREGISTER_SCOPE_ALL", field="scope")
        if request.node_id and not is_of_node:
            raise LocalError("node_id requires the scope DEREGISTER_SCOPE_NODE", field="node_id")
        instance = await self._parse_instance(request, context)
        node_id = (request.node_id or self._node.engine.store.origin.node_id) if is_of_node else None
        return discovery_pb2.DiscoveryServiceDeregisterScopedResponse(
            **await self._deregister_instance(instance, node_id, context)
        )

    async def _parse_instance(self, request: Any, context: Any) -> discovery_pb2.Instance:
        """Return the instance that a request names, once the node has the caller's earlier registrations."""
        service, port = instances.check_service(request.service), instances.check_port(request.port)
        address, _ = await self._instance_address(request.address, context)
        await self._catch_up_briefly(request, context)
        return discovery_pb2.Instance(service=service, address=address, port=port, id=getattr(request, "id", ""))

    async def _deregister_instance(
        self, instance: discovery_pb2.Instance, node_id: str | None, context: Any
    ) -> dict[str, Any]:
        """Deregister an instance at one node, or at all if `node_id` is None. Returns the fields of the response."""
        endpoint = instances.endpoint_of(instance)
        is_permanent = any(one.instance.is_permanent for one in self._catalog.list_entries(endpoint))
        written = self._registry.step(partial(self._registry.state.deregister, instance, node_id))
        external = await self._external.deregister(instance, node_id, context)
        remaining = (one for one in self._catalog.list_entries(endpoint) if listing.is_counted(self._catalog, one))
        listed_at = sorted(
            {one.instance.node_id for one in remaining if instance.id in ("", instances.id_of(one.instance))}
        )
        if is_permanent:  # after a crash it would return permanently, whereas any other registration ends by itself
            await self._permanent.wait_durable()
        return {
            "found": bool(written or external),
            "session": merge_sessions([encode_writes(written), *external]),
            "listed_at": listed_at,
        }

    async def Resolve(
        self, request: discovery_pb2.DiscoveryServiceResolveRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceResolveResponse:
        if not request.service:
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
                self._catalog,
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
        labels.check_tags(request.tags)
        instances.check_zone(request.zone)
        readable = self._node.guard.find_services(context, request.service)
        await self._wait_until_readable(request, context)
        async with aclosing(self._watches.watch_service(request, context, readable)) as responses:
            async for response in responses:
                yield response
                del response  # an idle stream must not keep it

    async def List(
        self, request: discovery_pb2.DiscoveryServiceListRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceListResponse:
        await self._wait_until_readable(request, context)
        readable = self._node.guard.find_services(context, request.service)

        def items(_: str, last: str | None) -> Iterator[tuple[str, discovery_pb2.Instance]]:
            for one in self._iter_listed(request, last):
                if matches_service(readable, one.instance.service):
                    is_detailed = request.include_registrations
                    yield (
                        one.cursor,
                        folding.with_registrations(one.instance, one.registrations) if is_detailed else one.instance,
                    )

        # The keys of permanent registrations do not name their service, so the listing needs all of those.
        prefix = f"{instances.PREFIX}{request.service.lower()}/" if request.service else instances.PREFIX
        records = _RECORDS._replace(narrowed=(instances.PREFIX, prefix))
        found, token = await self._node.list_page(f"service {request.service}", request, items, records)
        state = completeness.assess_list(
            self._node.engine,
            self._catalog,
            self._node.driver.now(),
            request.service,
            lambda one: matches_service(readable, one.service),
            include_unhealthy=True,
        )
        return discovery_pb2.DiscoveryServiceListResponse(
            instances=found, next_page_token=token, sync=self._node.encode_sync_state(), **state._asdict()
        )

    def _iter_listed(self, request: discovery_pb2.DiscoveryServiceListRequest, last: str | None) -> Iterator[Folded]:
        if request.local_id:
            row = self._registry.state.table.rows.get(request.local_id)
            is_selected = row is not None and request.service.lower() in ("", row.instance.service.lower())
            return iter(self._catalog.list_folded(row.endpoint)[:1] if row is not None and is_selected else ())
        if request.include_unreachable:
            return iter_with_unreachable(self._node.engine, self._catalog, request.service, last)
        return self._catalog.iter_folded(request.service, last)

    async def StartMaintenance(
        self, request: discovery_pb2.DiscoveryServiceStartMaintenanceRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceStartMaintenanceResponse:
        asked = await self._parse_maintenance(request, context)
        asked.reason = maintenance.check_reason(request.reason)
        if request.node_id and request.ends_with_instance:
            raise LocalError("ends_with_instance needs an instance; omit it, or node_id", field="ends_with_instance")
        if request.ends_with_instance:
            return await self._owners.start_maintenance(asked, context)
        start = partial(start_maintenance, self._node.engine, self._catalog, asked)
        started, count, record = await self._write_durably(start, context)
        return discovery_pb2.DiscoveryServiceStartMaintenanceResponse(
            maintenance=started, instances=count, session=common.encode_session([record.dot], record.clock)
        )

    async def EndMaintenance(
        self, request: discovery_pb2.DiscoveryServiceEndMaintenanceRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceEndMaintenanceResponse:
        asked = await self._parse_maintenance(request, context)
        written = await self._write_durably(partial(end_maintenance, self._node.engine, self._catalog, asked), context)
        session = await self._owners.end_maintenance(asked, encode_writes(written), context)
        return discovery_pb2.DiscoveryServiceEndMaintenanceResponse(
            found=bool(written or session.dots), session=session
        )

    async def ListMaintenance(
        self, request: discovery_pb2.DiscoveryServiceListMaintenanceRequest, context: Any
    ) -> discovery_pb2.DiscoveryServiceListMaintenanceResponse:
        await self._wait_until_readable(request, context)
        readable = self._node.guard.find_services(context, request.service)

        def items(_: str, last: str | None) -> Iterator[tuple[str, discovery_pb2.Maintenance]]:
            for key, one in self._registry.state.list_maintenance():
                is_selected = request.service.lower() in ("", one.service.lower()) and matches_service(
                    readable, one.service
                )
                if key > (last or "") and (one.node_id or is_selected):
                    yield key, one

        found, token = await self._node.list_page(f"maintenance {request.service}", request, items, _RECORDS)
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
        tags, listed = frozenset(request.tags), self._catalog.iter_instances(request.service)
        selected = (
            one for one in listed if instances.is_selected(one[1], tags, include_unhealthy=request.include_unhealthy)
        )
        found = instances.sort_nearest_first(selected, self._distances.seen_from(request.zone), random.getrandbits(32))
        self._distances.measure_missing(found)
        return found

    async def _parse_claim(
        self, registration: discovery_pb2.Registration, context: Any, ttl: float = 0.0
    ) -> InstanceClaim:
        """Validate a registration, and return it as a claim for the registry. `ttl` is 0 for a call that holds it.

        Raises:
            LocalError: the registration is invalid.
        """
        instance, is_local = await self._parse_registration(registration, context)
        if registration.checks or registration.HasField("warning_weight"):
            field = "registration.checks" if registration.checks else "registration.warning_weight"
            raise LocalError(f"{field} needs a permanent registration", field=field)
        check = None
        if registration.HasField("check"):
            check = check_plans.plan_basic_check(registration.check, instance.address, instance.port, is_local=is_local)
        if ttl:
            instance.ttl.CopyFrom(encode_duration(ttl))
        caller = registration.holder[:64] or _connection_of(context)
        holder_ids = {merge.TTL_HOLDER} if ttl else set()
        if not ttl or (instance.health == instances.DRAINING and registration.holder):  # a renewal can drain a call
            holder_ids.add(merge.identify_holder(registration.holder[:64]))
        spec = check and registration.check
        return InstanceClaim(
            instance, check, spec, caller, frozenset(holder_ids), is_in_process=context is None, is_local=is_local
        )

    async def _parse_registration(
        self, registration: discovery_pb2.Registration, context: Any
    ) -> tuple[discovery_pb2.Instance, bool]:
        """Return the valid instance of a registration, and whether its client is on this machine."""
        instances.check_service(registration.service, "registration.service")
        port = instances.check_port(registration.port, "registration.port")
        tags = labels.check_tags(registration.tags, "registration.tags")
        address, is_local = await self._instance_address(
            registration.address, context, "registration.address", registration.route
        )
        weight = registration.weight if registration.HasField("weight") else DEFAULT_WEIGHT
        hold = _check_hold(registration.hold) if registration.HasField("hold") else None
        is_draining = registration.draining and not (hold is not None and registration.serves_under_hold)
        instance = discovery_pb2.Instance(
            service=registration.service,
            address=address,
            port=port,
            tags=tags,
            health=instances.DRAINING if is_draining else instances.HEALTHY,
            zone=instances.check_zone(registration.zone, "registration.zone"),
            hold=hold,
            id=registration.id,
            metadata=registration.metadata,
            weight=labels.check_weight(weight, "registration.weight"),
        )
        labels.check_labels(instance, "registration.")
        return instance, is_local

    def _replicated_instance(self, held: LocalInstance) -> tuple[discovery_pb2.Instance, common_pb2.Session | None]:
        """Return an instance as it is replicated, and the session token of its last write."""
        store = self._node.engine.store
        record = store.registers.get(held.key)
        session = common.encode_session([record.dot], record.clock) if record else None
        entry = self._catalog.find_entry(held.key) if record else None
        return held.current_instance() if entry is None else listing.with_zone(store, entry.instance), session

    async def _instance_address(
        self, given: str, context: Any, field: str = "address", route: discovery_pb2.Route | None = None
    ) -> tuple[str, bool]:
        """Return an instance's address, and whether its client is on this machine."""
        caller = callers.address_of(context)
        if given:
            return check_reachable(given, caller, field), caller is None
        if route is not None and callers.is_hidden(context, route, self._node.client_address):
            raise LocalError(
                f"{field} is empty, and the call comes through a proxy that hides the caller's address; give the "
                "instance's IP address (--host on the command line), or configure the proxy to send X-Forwarded-For",
                field=field,
            )
        if caller is not None:
            return caller, False
        return await own_address(self._node.peer_address, field), True
