"""The ClusterService: node status, membership, backups and diagnostics."""

import asyncio
import contextlib
import json
import math
import os
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, cast

from gossip_grpc.common.platforms.process_data import resident_bytes
from gossip_grpc.core.copies.waits import MAX_COPIES, Durability, WantedCopies
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.model.limits import MAX_NAME_LENGTH
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.replica.feature_level import cluster_level
from gossip_grpc.core.replica.session import Session
from gossip_grpc.errors import LocalError, LostError, Reason
from gossip_grpc.gen.gossip.v1 import (
    cluster_pb2,
    cluster_pb2_grpc,
    common_pb2,
)
from gossip_grpc.node.calls.caller import client_of
from gossip_grpc.node.calls.pages import PAGE_BYTES
from gossip_grpc.node.copies.unconfirmed import encode_unconfirmed
from gossip_grpc.node.discovery.registry import Registry
from gossip_grpc.node.peers.new_seeds import MAX_NEW_SEEDS, join_seeds
from gossip_grpc.node.peers.pings import ping, ping_timeout
from gossip_grpc.node.response_budget import finish_step, try_reserve_room
from gossip_grpc.node.server.diagnostics import diagnosis
from gossip_grpc.node.server.diagnostics.absent import list_down_voters
from gossip_grpc.node.server.diagnostics.conditions import (
    has_linearizable_conditions,
    list_voter_advice,
)
from gossip_grpc.node.server.diagnostics.health import count_members, health_of
from gossip_grpc.node.server.diagnostics.majority import describe_majority_problem
from gossip_grpc.node.server.diagnostics.problems import list_problems
from gossip_grpc.node.server.fairness.listing import list_clients
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.storage.retirement import mark_retired
from gossip_grpc.node.storage.schema import DISK_FORMAT
from gossip_grpc.node.wire import common, digests, members
from gossip_grpc.node.wire.common import encode_duration, encode_timestamp
from gossip_grpc.process.config.rules import AddressList, Tags
from gossip_grpc.version import __version__

DEFAULT_HANDOVER_TIMEOUT = 600.0
"""Seconds for which LeaveAfterHandover waits, unless the request has a timeout."""

MAX_WAIT_MILLISECONDS = 30 * 86_400_000
"""The longest timeout of a wait for copies."""


class ClusterServicer(cluster_pb2_grpc.ClusterServiceServicer):
    """Serves the calls about the node and its cluster."""

    def __init__(self, node: RunningNode, registry: Registry) -> None:
        self._node = node
        self._registry = registry

    async def GetStatus(
        self, request: cluster_pb2.ClusterServiceGetStatusRequest, context: Any
    ) -> cluster_pb2.ClusterServiceGetStatusResponse:
        node = self._node
        engine, store = node.engine, node.engine.store
        health = health_of(engine)
        now = node.driver.now()
        is_fragmented = store.coverage.gap_count > digests.MAX_RANGES  # listing the gaps would stall a large sync
        coverage = [
            cluster_pb2.OriginCoverage(
                origin=common.encode_origin(origin),
                sequence=store.coverage.sequence(origin),
                above=[
                    common_pb2.SequenceRange(first=first, last=last)
                    for first, last in store.coverage.ranges_above(origin)
                ],
            )
            for origin in sorted(store.coverage.recent_origins())
            if not is_fragmented
        ]
        known, alive = count_members(engine)
        counters = engine.stats
        last = engine.view.scheduler.last_success
        has_voters = has_linearizable_conditions(engine)
        response = cluster_pb2.ClusterServiceGetStatusResponse(
            node_id=store.origin.node_id,
            generation=store.origin.generation,
            cluster=node.config.cluster,
            ready=health.ready,
            not_ready_reason="" if health.ready else health.description,
            problems=list_problems(node, is_admin=bool(node.saturation.culprits) and node.guard.is_admin(context)),
            sync=node.encode_sync_state(),
            voters=[origin.node_id for origin in engine.view.quorum.list_remaining_voters()],
            zones=map(members.encode_site, engine.view.sites.describe_sites()),
            only_at_node=encode_unconfirmed(node.unconfirmed.count_only_at_node()),
            only_at_site=encode_unconfirmed(node.unconfirmed.count_only_at_site()),
            deciding_member=engine.conditions.order.select_member() if has_voters else "",
            has_strict_conditions=has_voters,
            has_linearizable_conditions=has_voters,
            site_voters=sorted(engine.conditions.rules.voters.list_names()),
            initial_voters=sorted(engine.conditions.own_vote.listed),
            advice=list_voter_advice(engine),
            absent_members=engine.list_blocking_members(),
            majority_problem=describe_majority_problem(engine),
            clock=store.clock.time,
            orders_by_time=engine.view.write_order.is_by_time,
            fingerprint=f"{store.fingerprint:016x}",
            records=store.live_count,
            tombstones=store.tombstone_count,
            coverage=coverage,
            uptime=encode_duration(round(now - node.started, 3)),
            version=__version__,
            feature_level=cluster_level(store),
            strategy=str(node.config.strategy),
            selector=str(node.config.selector),
            peer_address=node.peer_address,
            client_address=node.client_address,
            client_engine=node.client_engine,
            members=known,
            members_alive=alive,
            members_stopped=len(engine.view.membership.stopped),
            down_voters=list_down_voters(engine),
            gossip=cluster_pb2.GossipCounters(**{name: getattr(counters, name) for name in counters.__slots__}),
            last_round_age=encode_duration(round(now - last[0], 3)) if last else None,
            last_round_peer=last[1] if last else "",
            limits=_limit_uses(node),
            usage=[
                cluster_pb2.DataUsage(data_type=data_type, records=used.records, memory_bytes=used.memory_bytes)
                for data_type, used in store.usage.by_type().items()
            ],
            memory=node.memory.by_part(),
            resident_bytes=resident_bytes(),
            tls=node.certificates.list_tls_modes(),
            oldest_protocol=node.driver.protocol.supported_versions.oldest,
            storage=self._storage_status(),
            origins=len(store.coverage.origins()),
            coverage_hash=f"{store.coverage.hash():016x}",
            tombstones_blocked=store.purge_blocked,
            failures=[
                cluster_pb2.WorkFailures(
                    work=work, count=failed.count, error=failed.error, age=encode_duration(round(failed.age(), 3))
                )
                for work, failed in sorted(node.driver.background.failures.items())
                if failed.count
            ],
        )
        if (expire_at := node.certificates.expire_at()) is not None:
            response.certificate_expire_time.CopyFrom(encode_timestamp(round(expire_at * 1000)))
        if is_fragmented or response.ByteSize() > digests.MAX_MESSAGE_BYTES:
            response.coverage_omitted = True
            del response.coverage[:]
        return response

    def _storage_status(self) -> cluster_pb2.StorageStatus:
        storage = self._node.storage
        if storage is None:
            return cluster_pb2.StorageStatus(default_durability=common_pb2.DURABILITY_MEMORY)
        return cluster_pb2.StorageStatus(
            default_durability=common_pb2.DURABILITY_DISK,
            file_bytes=storage.file_bytes,
            pending_changes=storage.pending,
            error=self._node.disk.problem,
            commits=storage.commits,
            format_version=DISK_FORMAT,
        )

    async def Backup(
        self, request: cluster_pb2.ClusterServiceBackupRequest, context: Any
    ) -> AsyncIterator[cluster_pb2.ClusterServiceBackupResponse]:
        # unsupervised: awaited below
        copying = asyncio.create_task(self._node.write_backup())
        try:
            path = await asyncio.shield(copying)
        except asyncio.CancelledError:
            copying.add_done_callback(_discard_backup)  # the thread cannot be cancelled, so delete its file later
            raise
        try:
            with path.open("rb") as file:
                total = os.fstat(file.fileno()).st_size
                with contextlib.suppress(OSError):  # Windows deletes no open file
                    path.unlink()  # so that a node that is killed during the transfer leaves no copy behind
                while file.tell() < total:
                    if try_reserve_room(PAGE_BYTES):
                        yield cluster_pb2.ClusterServiceBackupResponse(
                            data=await asyncio.to_thread(file.read, PAGE_BYTES), total_bytes=total
                        )
                    await finish_step()
            self._node.backed_up_at = time.time()
        finally:
            path.unlink(missing_ok=True)

    async def Diagnose(
        self, request: cluster_pb2.ClusterServiceDiagnoseRequest, context: Any
    ) -> AsyncIterator[cluster_pb2.ClusterServiceDiagnoseResponse]:
        status = await self.GetStatus(cluster_pb2.ClusterServiceGetStatusRequest(), context)
        async for name, text in diagnosis.report_files(self._node, status):
            yield cluster_pb2.ClusterServiceDiagnoseResponse(name=name, text=text)
            await asyncio.sleep(0)

    async def ListMembers(
        self, request: cluster_pb2.ClusterServiceListMembersRequest, context: Any
    ) -> cluster_pb2.ClusterServiceListMembersResponse:
        node = self._node
        node.sessions.check_joined()
        wanted = _MemberFilter(request)
        records = node.engine.store.members()
        now = node.driver.now()

        def found(_: str, last: str | None) -> Iterator[tuple[str, cluster_pb2.Member]]:
            for name in sorted(records):
                if (last is None or name > last) and wanted.matches(node.engine, records[name]):
                    yield name, members.encode_member(node.engine, records[name], now)

        items, token = await node.list_page(wanted.listing, request, found)
        return cluster_pb2.ClusterServiceListMembersResponse(members=items, next_page_token=token)

    async def ExplainMember(
        self, request: cluster_pb2.ClusterServiceExplainMemberRequest, context: Any
    ) -> cluster_pb2.ClusterServiceExplainMemberResponse:
        self._node.sessions.check_joined()
        driver = self._node.driver
        return members.explain_member(driver.engine, request.node_id, driver.now(), driver.errors.list_recent())

    async def WatchMembers(
        self, request: cluster_pb2.ClusterServiceWatchMembersRequest, context: Any
    ) -> AsyncIterator[cluster_pb2.ClusterServiceWatchMembersResponse]:
        watching = self._node.members.watch(request.resume_token, client_of(context), report_sync=request.report_sync)
        async with contextlib.aclosing(watching) as responses:
            async for response in responses:
                yield response
                del response  # an idle stream must not keep it

    def WatchNode(
        self, request: cluster_pb2.ClusterServiceWatchNodeRequest, context: Any
    ) -> AsyncIterator[cluster_pb2.ClusterServiceWatchNodeResponse]:
        return self._node.heartbeats.watch_node(client_of(context), can_rebalance=request.can_rebalance)

    async def ListClients(
        self, request: cluster_pb2.ClusterServiceListClientsRequest, context: Any
    ) -> cluster_pb2.ClusterServiceListClientsResponse:
        node = self._node
        key_ids = node.certificates.clients.current.key_ids if node.certificates.clients else ()
        return await list_clients(node.clients, node.config.node_id, key_ids, request.limit)

    async def SetTags(
        self, request: cluster_pb2.ClusterServiceSetTagsRequest, context: Any
    ) -> cluster_pb2.ClusterServiceSetTagsResponse:
        node = self._node
        tags = _check_tags(request.tags, node.limits.max_tags_bytes)
        node.driver.step(partial(node.engine.set_tags, tags))
        return cluster_pb2.ClusterServiceSetTagsResponse()

    async def ForgetMember(
        self, request: cluster_pb2.ClusterServiceForgetMemberRequest, context: Any
    ) -> cluster_pb2.ClusterServiceForgetMemberResponse:
        node = self._node
        counted = *node.engine.list_blocking_members(), *node.engine.conditions.rules.view.asked
        if request.node_id not in counted:  # these may have been reaped
            members.find_member(node.engine, request.node_id)
        voters = node.engine.store.promise.voters
        node.driver.step(partial(node.engine.forget_member, request.node_id))
        if node.engine.store.promise.voters is not voters:
            await node.driver.disk.wait_all_durable()
        return cluster_pb2.ClusterServiceForgetMemberResponse()

    async def Ping(
        self, request: cluster_pb2.ClusterServicePingRequest, context: Any
    ) -> cluster_pb2.ClusterServicePingResponse:
        name = request.node_id
        record = members.find_member(self._node.engine, name)
        address = member_of(record).peer_address
        engine = self._node.engine
        is_remote = engine.view.membership.is_remote(name)
        max_seconds = _time_for_peers(context)
        echo = await ping(self._node.driver, record, max_seconds)
        if echo is None:
            route = "over the links between the sites" if is_remote else f"at {address}"
            seconds = min(ping_timeout(engine), max_seconds)
            raise LocalError(
                f"{name} did not respond to a probe {route} within {seconds:.2g} s, or rejected it; check "
                "that it is running and reachable from this node",
                reason=Reason.MEMBER_UNREACHABLE,
            )
        return cluster_pb2.ClusterServicePingResponse(
            round_trip=encode_duration(echo.seconds), address=address, clock_ahead=encode_duration(echo.clock_ahead)
        )

    async def Join(
        self, request: cluster_pb2.ClusterServiceJoinRequest, context: Any
    ) -> cluster_pb2.ClusterServiceJoinResponse:
        try:
            seeds = list(cast("tuple[str, ...]", AddressList().check(request.addresses[: MAX_NEW_SEEDS + 1])))
        except ValueError as error:
            raise LocalError(f"addresses: {error}; expected {AddressList().allowed}", field="addresses") from None
        if not seeds or max(len(seeds), len(request.addresses)) > MAX_NEW_SEEDS:
            raise LocalError(f"addresses must have 1 to {MAX_NEW_SEEDS} seeds", field="addresses")
        contacts = await join_seeds(self._node.driver, self._node.config, seeds, _time_for_peers(context))
        return cluster_pb2.ClusterServiceJoinResponse(seeds=contacts)

    async def Leave(
        self, request: cluster_pb2.ClusterServiceLeaveRequest, context: Any
    ) -> cluster_pb2.ClusterServiceLeaveResponse:
        peers = await self._leave_and_stop()
        unconfirmed = self._node.unconfirmed.count_lost_at_stop()
        return cluster_pb2.ClusterServiceLeaveResponse(peers=peers, unconfirmed_writes=unconfirmed)

    async def LeaveAfterHandover(
        self, request: cluster_pb2.ClusterServiceLeaveAfterHandoverRequest, context: Any
    ) -> cluster_pb2.ClusterServiceLeaveAfterHandoverResponse:
        deadline = self._find_wait_deadline(request, context, DEFAULT_HANDOVER_TIMEOUT)
        self._node.sessions.check_joined()
        self._registry.state.require_shared_registrations()
        copies = await self._node.copies.hand_over(deadline, client_of(context))
        peers = await self._leave_and_stop(is_retiring=True)
        return cluster_pb2.ClusterServiceLeaveAfterHandoverResponse(peers=peers, copies=copies)

    async def _leave_and_stop(self, *, is_retiring: bool = False) -> int:
        config = self._node.config
        if is_retiring and config.data_dir:  # not in a thread: the node must not accept a write before it leaves
            mark_retired(config.data_dir, config.node_id)
        try:
            return await self._node.leave()
        finally:  # a node that has begun to leave cannot resume, even if its caller gives up
            self._node.request_stop("asked to leave by a client")

    async def WaitForCopies(
        self, request: cluster_pb2.ClusterServiceWaitForCopiesRequest, context: Any
    ) -> cluster_pb2.ClusterServiceWaitForCopiesResponse:
        node = self._node
        deadline = self._find_wait_deadline(request, context, self._node.sessions.find_timeout(context))
        if request.nodes > MAX_COPIES:
            raise LocalError(f"nodes is {request.nodes}; at most {MAX_COPIES} are allowed", field="nodes")
        if request.durability not in common_pb2.Durability.values():
            raise LocalError(f"durability is {request.durability}; give MEMORY (1) or DISK (2)", field="durability")
        if len(request.zone) > MAX_NAME_LENGTH:
            raise LocalError(f"zone must have at most {MAX_NAME_LENGTH} characters", field="zone")
        if request.session.is_partial:
            raise LostError(
                "the session leaves out a write, so no wait for copies can prove it; repeat the writes",
                metadata={"lost": "", "lost_count": "0"},
            )
        node.sessions.check_joined()
        writes = common.decode_session(request.session)
        await node.sessions.wait_for_proof(writes, deadline - node.driver.now())
        if request.all_writes or not request.HasField("session"):
            held = node.copies.list_all_writes()
            writes = Session(0, writes.dots + held.dots, writes.complete + held.complete, writes.events)
        wanted = WantedCopies(request.nodes or 1, request.other_site, request.zone, Durability(request.durability))
        copies = await node.copies.wait(writes, wanted, deadline, client_of(context))
        return cluster_pb2.ClusterServiceWaitForCopiesResponse(copies=copies)

    def _find_wait_deadline(self, request: Any, context: Any, default: float) -> float:
        """Return when a wait must end: after the request's `timeout`, or shortly before the call's deadline."""
        seconds = default
        if request.HasField("timeout"):
            seconds = common.decode_milliseconds(request.timeout, "timeout", 1, MAX_WAIT_MILLISECONDS) / 1000
        if context is not None and context.time_remaining() is not None:
            seconds = min(seconds, self._node.sessions.find_timeout(context))
        return self._node.driver.now() + seconds


def _discard_backup(copying: asyncio.Task[Path]) -> None:
    if not copying.cancelled() and copying.exception() is None:
        copying.result().unlink(missing_ok=True)


def _limit_uses(node: RunningNode) -> list[cluster_pb2.LimitUse]:
    """Return the usage of each limit. Limits on single items have no usage."""
    limits, engine = node.limits, node.engine
    own = engine.view.membership.own_member()
    used = {
        "max_records": sum(engine.store.size.values()),
        "max_data_bytes": engine.store.usage.memory_bytes,
        # The limit applies separately to outgoing and incoming syncs.
        "max_inbound_syncs": max(node.driver.protocol.serving.used, engine.transfers),
        "max_watchers": node.watchers.count,
        "max_receipts": len(engine.store.receipts),
        "max_tags_bytes": Tags.size(own.tags) if own is not None else 0,
    }
    names = [*used, *(name for name in limits.__slots__ if name not in used)]
    allowed = {name: getattr(limits, name) for name in names} | {"max_data_bytes": engine.writes.capacity.data_limit}
    return [cluster_pb2.LimitUse(name=name, used=used.get(name), limit=limit) for name, limit in allowed.items()]


class _MemberFilter:
    """The member filter of a ListMembers request.

    Attributes:
        listing: identifies the filter, so that a page token is invalid for any other.

    Raises:
        LocalError: the request has an unknown status.
    """

    def __init__(self, request: cluster_pb2.ClusterServiceListMembersRequest) -> None:
        for index, number in enumerate(request.statuses):
            if number not in members.STATUSES:
                allowed = ", ".join(f"MEMBER_STATUS_{status}" for status in MemberState)
                field = f"statuses[{index}]"
                raise LocalError(f"{field} is {number}, which is not a status; expected one of {allowed}", field=field)
        self._statuses = {members.STATUSES[number] for number in request.statuses}
        self._zone = request.zone if request.HasField("zone") else None
        self._tags = dict(request.tags)
        self.listing = "members"
        if self._statuses or self._zone is not None or self._tags:
            self.listing += f" {json.dumps([sorted(self._statuses), self._zone, sorted(self._tags.items())])}"

    def matches(self, engine: Engine, record: Record) -> bool:
        member = member_of(record)
        return (
            (not self._statuses or engine.view.membership.status(record.origin.node_id) in self._statuses)
            and self._zone in (None, member.zone)
            and all(member.tags.get(name) == text for name, text in self._tags.items())
        )


def _time_for_peers(context: Any) -> float:
    """Seconds for which a call may wait for peers. A client whose deadline passes would blame this node instead."""
    left = None if context is None else context.time_remaining()
    return math.inf if left is None else 0.8 * float(left)


def _check_tags(tags: Mapping[str, str], limit: int) -> dict[str, str]:
    """Validate the tags of a request by the rules of the `tags` setting.

    Raises:
        LocalError: the tags are invalid or too large.
    """
    try:
        Tags().check(tags)
    except ValueError as error:
        raise LocalError(f"tags: {error}; expected {Tags().allowed}", field="tags") from None
    size = Tags.size(tags)
    if size > limit:
        raise LocalError(f"tags have {size} bytes of names and values; at most {limit} are allowed", field="tags")
    return dict(tags)
