"""Verbs about the node that is asked, and about the cluster as it sees it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import fields
from typing import TypeVar

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import DEFAULT_RECONNECT, ClientCall, Listing, Stream, call, listing, stream
from gossip_grpc.client.results import (
    Durability,
    Explanation,
    GossipCounters,
    LimitUse,
    Member,
    MemberAccusation,
    MemberEvent,
    MemberEventKind,
    MemberStatus,
    Monitor,
    MonitorPhase,
    MonitorView,
    Pong,
    Status,
    StorageStatus,
    WorkFailures,
)
from gossip_grpc.client.verbs.data import read_origin, read_seconds, read_time
from gossip_grpc.gen.gossip.v1 import cluster_pb2, common_pb2

T = TypeVar("T")

_STATUSES: dict[cluster_pb2.MemberStatus.ValueType, MemberStatus] = {
    cluster_pb2.MEMBER_STATUS_ALIVE: MemberStatus.ALIVE,
    cluster_pb2.MEMBER_STATUS_SUSPECT: MemberStatus.SUSPECT,
    cluster_pb2.MEMBER_STATUS_DEAD: MemberStatus.DEAD,
    cluster_pb2.MEMBER_STATUS_LEFT: MemberStatus.LEFT,
}
_PHASES: dict[int, MonitorPhase] = {
    cluster_pb2.MONITOR_PHASE_LISTENING: MonitorPhase.LISTENING,
    cluster_pb2.MONITOR_PHASE_PINGING: MonitorPhase.PINGING,
    cluster_pb2.MONITOR_PHASE_ASKING: MonitorPhase.ASKING,
    cluster_pb2.MONITOR_PHASE_ACCUSING: MonitorPhase.ACCUSING,
}
_EVENTS: dict[int, MemberEventKind] = {
    cluster_pb2.MemberEventKind.Value(f"MEMBER_EVENT_KIND_{kind.name}"): kind
    for kind in MemberEventKind
    if kind is not MemberEventKind.UNKNOWN
}
_NUMBERS = {str(status): number for number, status in _STATUSES.items()}
_COUNTERS = tuple(field.name for field in fields(GossipCounters) if field.name != "repairs")


def get_status(*, timeout: float | None = None) -> ClientCall[Status]:
    """Returns the state of the node."""
    return call(
        lambda stubs: stubs.cluster.GetStatus,
        cluster_pb2.ClusterServiceGetStatusRequest(),
        _read_status,
        timeout=timeout,
    )


def list_members(
    *,
    statuses: Iterable[str] = (),
    zone: str | None = None,
    tags: Mapping[str, str] | None = None,
    timeout: float | None = None,
) -> Listing[Member]:
    """Returns the members that the node knows, itself included, in order of node_id.

    You can restrict them to some `statuses`, to a `zone` (empty: members without one), and to members with all of these
    tags.
    """
    numbers = _statuses(statuses)
    zone = None if zone is None else checked.text("zone", zone)
    tags = checked.tags(tags or {})
    return listing(
        lambda stubs: stubs.cluster.ListMembers,
        lambda token: cluster_pb2.ClusterServiceListMembersRequest(
            page_token=token, statuses=numbers, zone=zone, tags=tags
        ),
        lambda response: map(_read_member, response.members),
        timeout=timeout,
    )


def explain_member(node_id: str, *, timeout: float | None = None) -> ClientCall[Explanation]:
    """Explains why a member has its status, as the node sees it. MemberNotFoundError if the node does not know it.

    Only a monitor itself knows what it hears of the member. So ask each monitor for its own view.
    """
    return call(
        lambda stubs: stubs.cluster.ExplainMember,
        cluster_pb2.ClusterServiceExplainMemberRequest(node_id=checked.text("node_id", node_id)),
        _read_explanation,
        timeout=timeout,
    )


def watch_members(token: str = "", *, reconnect: float = DEFAULT_RECONNECT) -> Stream[MemberEvent]:
    """Iterates over all members, and then over each change of a member, as the node sees it. It does not end by itself.

    With the token of the last received event, it continues after that event. If the node no longer has the later
    events, RESET comes first, and then all members again.

    If the connection is lost, or you read too slowly, the watch resumes by itself, at another address if necessary.
    RESET comes first if anything may be missing. UnavailableError if it cannot resume within `reconnect` seconds. With
    0 it does not resume, but raises the error, such as ResourceExhaustedError (reason SLOW_WATCHER). `metadata` then
    has the `resume_token`.

    The client's timeout applies only to the first connection. An embedded node has no connection, and always raises.
    """
    return stream(
        lambda stubs: stubs.cluster.WatchMembers,
        cluster_pb2.ClusterServiceWatchMembersRequest(resume_token=checked.text("token", token)),
        _read_event,
        _reset,
        reconnect=reconnect,
    )


def set_tags(tags: Mapping[str, str], *, timeout: float | None = None) -> ClientCall[None]:
    """Replaces all tags of the node. InvalidArgumentError if they break the rules or the limit.

    The client must have one address: that of the node.
    """
    request = cluster_pb2.ClusterServiceSetTagsRequest(tags=checked.tags(tags))
    return call(lambda stubs: stubs.cluster.SetTags, request, lambda _: None, timeout=timeout)


def forget_member(node_id: str, *, timeout: float | None = None) -> ClientCall[None]:
    """Makes all nodes forget a member that is dead or has left. GossipError (reason MEMBER_ALIVE) if it is neither.

    MemberNotFoundError if the node does not know it.
    """
    request = cluster_pb2.ClusterServiceForgetMemberRequest(node_id=checked.text("node_id", node_id))
    return call(lambda stubs: stubs.cluster.ForgetMember, request, lambda _: None, timeout=timeout)


def ping_member(node_id: str, *, timeout: float | None = None) -> ClientCall[Pong]:
    """Returns the time that a message takes from the node to a member and back, and how far their clocks differ.

    UnavailableError (reason MEMBER_UNREACHABLE) if it does not answer. MemberNotFoundError if the node does not know
    it.
    """
    return call(
        lambda stubs: stubs.cluster.Ping,
        cluster_pb2.ClusterServicePingRequest(node_id=checked.text("node_id", node_id)),
        lambda response: Pong(
            read_seconds(response.round_trip) * 1000, response.address, read_seconds(response.clock_ahead)
        ),
        timeout=timeout,
    )


def leave(*, timeout: float | None = None) -> ClientCall[int]:
    """Makes the node leave its cluster and stop. Returns how many peers know that it has left.

    The client must have one address: that of the node.
    """
    return call(
        lambda stubs: stubs.cluster.Leave,
        cluster_pb2.ClusterServiceLeaveRequest(),
        lambda response: response.peers,
        timeout=timeout,
    )


def backup() -> Stream[bytes]:
    """Iterates over the bytes of a backup file with all data of the node, as of one moment. It cannot resume."""
    return _backup(lambda response: response.data)


def measured_backup() -> Stream[tuple[bytes, int]]:
    """The same, with the size of the whole file beside each piece; 0 if the node does not say."""
    return _backup(lambda response: (response.data, response.total_bytes))


def _backup(read: Callable[[cluster_pb2.ClusterServiceBackupResponse], T]) -> Stream[T]:
    return Stream(lambda stubs: stubs.cluster.Backup, cluster_pb2.ClusterServiceBackupRequest(), read)


def diagnose() -> Stream[tuple[str, str]]:
    """Iterates over what a bug report about the node needs: names of files, and the text in each."""
    return Stream(
        lambda stubs: stubs.cluster.Diagnose,
        cluster_pb2.ClusterServiceDiagnoseRequest(),
        lambda response: (response.name, response.text),
    )


def _read_member(member: cluster_pb2.Member) -> Member:
    return Member(
        node_id=member.node_id,
        generation=member.generation,
        incarnation=member.incarnation,
        peer_address=member.peer_address,
        client_address=member.client_address,
        zone=member.zone,
        tags=dict(member.tags),
        version=member.version,
        status=_STATUSES.get(member.status, MemberStatus.UNKNOWN),
        reachable=member.reachable,
        phi=member.phi if member.HasField("phi") else None,
        status_age_seconds=read_seconds(member.status_age),
        cause=member.cause,
    )


def _read_view(view: cluster_pb2.MonitorView) -> MonitorView:
    return MonitorView(
        phi=view.phi,
        heartbeat_interval_seconds=read_seconds(view.heartbeat_interval),
        heartbeat_deviation_seconds=read_seconds(view.heartbeat_deviation),
        heartbeat_age_seconds=read_time(view, "heartbeat_age"),
        heartbeats=view.heartbeats,
        phase=_PHASES.get(view.phase, MonitorPhase.UNKNOWN),
    )


def _read_explanation(response: cluster_pb2.ClusterServiceExplainMemberResponse) -> Explanation:
    return Explanation(
        member=_read_member(response.member),
        monitors=tuple(
            Monitor(one.node_id, one.client_address, _read_view(one.view) if one.HasField("view") else None)
            for one in response.monitors
        ),
        accusations=tuple(
            MemberAccusation(
                one.accuser, read_seconds(one.accuse_time), read_seconds(one.age), one.phi, one.incarnation
            )
            for one in response.accusations
        ),
        accusers_needed=response.accusers_needed,
        verdict=response.verdict,
    )


def _read_event(response: cluster_pb2.ClusterServiceWatchMembersResponse) -> MemberEvent:
    return MemberEvent(
        kind=_EVENTS.get(response.kind, MemberEventKind.UNKNOWN),
        member=_read_member(response.member) if response.HasField("member") else None,
        cause=response.cause,
        token=response.resume_token,
        happened_at=read_time(response, "observe_time"),
    )


def _read_storage(storage: cluster_pb2.StorageStatus) -> StorageStatus:
    on_disk = storage.default_durability == common_pb2.DURABILITY_DISK
    return StorageStatus(
        default_durability=Durability.DISK if on_disk else Durability.MEMORY,
        file_bytes=storage.file_bytes,
        pending_changes=storage.pending_changes,
        error=storage.error,
        commits=storage.commits,
        format_version=storage.format_version,
    )


def _read_status(response: cluster_pb2.ClusterServiceGetStatusResponse) -> Status:
    coverage = [(read_origin(item.origin), item) for item in response.coverage]
    return Status(
        node_id=response.node_id,
        generation=response.generation,
        cluster=response.cluster,
        ready=response.ready,
        clock=response.clock,
        fingerprint=response.fingerprint,
        records=response.records,
        tombstones=response.tombstones,
        coverage={origin: item.sequence for origin, item in coverage},
        coverage_above={
            origin: tuple((covered.first, covered.last) for covered in item.above)
            for origin, item in coverage
            if item.above
        },
        uptime_seconds=read_seconds(response.uptime),
        version=response.version,
        strategy=response.strategy,
        selector=response.selector,
        peer_address=response.peer_address,
        client_address=response.client_address,
        members=response.members,
        members_alive=response.members_alive,
        coverage_omitted=response.coverage_omitted,
        gossip=GossipCounters(
            **{name: getattr(response.gossip, name) for name in _COUNTERS}, repairs=dict(response.gossip.repairs)
        ),
        last_round_age_seconds=read_time(response, "last_round_age"),
        last_round_peer=response.last_round_peer,
        limits={use.name: LimitUse(use.used if use.HasField("used") else None, use.limit) for use in response.limits},
        storage=_read_storage(response.storage),
        origins=response.origins,
        coverage_hash=response.coverage_hash,
        tombstones_blocked=response.tombstones_blocked,
        certificate_expires_at=response.certificate_expire_time.ToMicroseconds() / 1e6
        if response.HasField("certificate_expire_time")
        else None,
        failures={
            failed.work: WorkFailures(failed.count, failed.error, read_seconds(failed.age))
            for failed in response.failures
        },
        not_ready_reason=response.not_ready_reason,
        problems=tuple(response.problems),
    )


def _statuses(given: Iterable[object]) -> list[cluster_pb2.MemberStatus.ValueType]:
    # A single word is an iterable too, of its letters.
    words = [given] if isinstance(given, str) else list(given)
    for index, word in enumerate(words):
        if not isinstance(word, str) or word not in _NUMBERS:
            raise checked.refused(f"statuses[{index}]", f"must be one of {', '.join(_NUMBERS)}, not {str(word)!r}")
    return [_NUMBERS[str(word)] for word in words]


def _reset(cause: str) -> MemberEvent:
    return MemberEvent(MemberEventKind.RESET, None, cause, "")
