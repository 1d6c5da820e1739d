"""Operations on the connected node, and on its view of the cluster."""

from collections.abc import Callable, Mapping

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import (
    ClientCall,
    Stream,
    unary_call,
)
from gossip_grpc.client.operations.fields import (
    enum_reader,
    read_dataclass,
    read_origin,
    read_seconds,
    read_sync,
    read_time,
)
from gossip_grpc.client.operations.members import read_member
from gossip_grpc.client.results.clients import ClientInfo, ClientList
from gossip_grpc.client.results.data import Durability
from gossip_grpc.client.results.members import (
    Explanation,
    MemberAccusation,
    Monitor,
    MonitorPhase,
    MonitorView,
    Pong,
    SeedContact,
)
from gossip_grpc.client.results.status import (
    DataUsage,
    GossipCounters,
    LimitUse,
    Status,
    StorageStatus,
    UnconfirmedWrites,
    WorkFailures,
    ZoneStatus,
)
from gossip_grpc.gen.gossip.v1 import cluster_pb2, common_pb2

_read_phase = enum_reader(cluster_pb2.MonitorPhase, MonitorPhase)


def get_status(*, timeout: float | None = None) -> ClientCall[Status]:
    """Return the status of the connected node: readiness, sync state, record counts, limits and current problems.

    Args:
        timeout: the deadline in seconds; None for the client's default.
    """
    return unary_call(
        lambda stubs: stubs.cluster.GetStatus,
        cluster_pb2.ClusterServiceGetStatusRequest(),
        _read_status,
        timeout=timeout,
    )


def list_clients(*, limit: int = 0, timeout: float | None = None) -> ClientCall[ClientList]:
    """Return the clients of the connected node, the busiest first. This requires the admin role.

    Args:
        limit: the most clients to return; 0 for as many as fit into one response.
        timeout: the deadline in seconds; None for the client's default.
    """
    if type(limit) is not int or not 0 <= limit < 2**32:
        raise checked.invalid_argument("limit", f"must be a number of clients, or 0 for all, not {limit!r}")
    return unary_call(
        lambda stubs: stubs.cluster.ListClients,
        cluster_pb2.ClusterServiceListClientsRequest(limit=limit),
        lambda response: ClientList(response.node_id, tuple(map(_read_client, response.clients)), response.omitted),
        timeout=timeout,
    )


def explain_member(node_id: str, *, timeout: float | None = None) -> ClientCall[Explanation]:
    """Explain why the connected node gives a member its status.

    The result lists the member's monitors and the accusations (suspicions) against it. Heartbeat statistics are
    included only if the connected node is a monitor, so query each monitor for its own view.

    Args:
        node_id: the member to explain.
        timeout: the deadline in seconds; None for the client's default.

    Raises:
        MemberNotFoundError: the node knows no such member.
    """
    return unary_call(
        lambda stubs: stubs.cluster.ExplainMember,
        cluster_pb2.ClusterServiceExplainMemberRequest(node_id=checked.check_text("node_id", node_id)),
        _read_explanation,
        timeout=timeout,
    )


def set_tags(tags: Mapping[str, str], *, timeout: float | None = None) -> ClientCall[None]:
    """Replace all tags of the connected node. The client must have only that node's address.

    Args:
        tags: the new tags. Names must not be empty or contain `=`.
        timeout: the deadline in seconds; None for the client's default.

    Raises:
        InvalidArgumentError: a tag is invalid, the tags exceed 8,192 bytes, or the client has several addresses.
    """
    request = cluster_pb2.ClusterServiceSetTagsRequest(tags=checked.check_tags(tags))
    return unary_call(lambda stubs: stubs.cluster.SetTags, request, lambda _: None, timeout=timeout)


def forget_member(node_id: str, *, timeout: float | None = None) -> ClientCall[None]:
    """Remove a member that is dead or has left from the member lists of all nodes.

    If the member comes back, it joins again.

    Args:
        node_id: the member to remove.
        timeout: the deadline in seconds; None for the client's default.

    Raises:
        MemberNotFoundError: the node knows no such member.
        GossipError: the member is neither dead nor has it left (reason `MEMBER_ALIVE`).
    """
    request = cluster_pb2.ClusterServiceForgetMemberRequest(node_id=checked.check_text("node_id", node_id))
    return unary_call(lambda stubs: stubs.cluster.ForgetMember, request, lambda _: None, timeout=timeout)


def ping_member(node_id: str, *, timeout: float | None = None) -> ClientCall[Pong]:
    """Measure the round-trip time and the clock offset between the connected node and a member.

    Args:
        node_id: the member to ping.
        timeout: the deadline in seconds; None for the client's default.

    Raises:
        MemberNotFoundError: the node knows no such member.
        UnavailableError: the member did not respond (reason `MEMBER_UNREACHABLE`).
    """
    return unary_call(
        lambda stubs: stubs.cluster.Ping,
        cluster_pb2.ClusterServicePingRequest(node_id=checked.check_text("node_id", node_id)),
        lambda response: Pong(
            read_seconds(response.round_trip) * 1000, response.address, read_seconds(response.clock_ahead)
        ),
        timeout=timeout,
    )


def join_seeds(*addresses: str, timeout: float | None = None) -> ClientCall[list[SeedContact]]:
    """Make the connected node contact new seeds, and return the outcome for each of their addresses.

    The client must have only that node's address. The node's configuration is unchanged.

    Args:
        *addresses: 1 to 32 peer addresses, as in the setting `join`.
        timeout: the deadline in seconds; None for the client's default.

    Raises:
        GossipError: every seed is unreachable or belongs to another cluster (reason `JOIN_FAILED`).
    """
    return unary_call(
        lambda stubs: stubs.cluster.Join,
        cluster_pb2.ClusterServiceJoinRequest(addresses=[checked.check_text("addresses", one) for one in addresses]),
        lambda response: [SeedContact(seed.address, seed.node_id, seed.error) for seed in response.seeds],
        timeout=timeout,
    )


def backup() -> Stream[bytes]:
    """Stream a point-in-time backup of the connected node's data, as chunks of bytes.

    Write the chunks to a file for `gossip-grpc restore`. An interrupted backup raises an error and cannot resume.
    """
    return _backup_stream(lambda response: response.data)


def backup_with_size() -> Stream[tuple[bytes, int]]:
    """Like `backup`, but pair each chunk with the total file size, or with 0 if the node does not report it."""
    return _backup_stream(lambda response: (response.data, response.total_bytes))


def _backup_stream[T](read: Callable[[cluster_pb2.ClusterServiceBackupResponse], T]) -> Stream[T]:
    return Stream(lambda stubs: stubs.cluster.Backup, cluster_pb2.ClusterServiceBackupRequest(), read)


def diagnose() -> Stream[tuple[str, str]]:
    """Stream the connected node's diagnostics for a bug report, as pairs of file name and text.

    The files cover versions, status, configuration, members, metrics, recent log lines and stack traces.
    """
    return Stream(
        lambda stubs: stubs.cluster.Diagnose,
        cluster_pb2.ClusterServiceDiagnoseRequest(),
        lambda response: (response.name, response.text),
    )


def _read_client(client: cluster_pb2.ClientInfo) -> ClientInfo:
    return read_dataclass(
        ClientInfo, client, age_seconds=read_seconds(client.age), idle_seconds=read_seconds(client.idle)
    )


def _read_view(view: cluster_pb2.MonitorView) -> MonitorView:
    return MonitorView(
        phi=view.phi,
        heartbeat_interval_seconds=read_seconds(view.heartbeat_interval),
        heartbeat_deviation_seconds=read_seconds(view.heartbeat_deviation),
        heartbeat_age_seconds=read_time(view, "heartbeat_age"),
        heartbeats=view.heartbeats,
        phase=_read_phase(view.phase),
    )


def _read_explanation(response: cluster_pb2.ClusterServiceExplainMemberResponse) -> Explanation:
    return Explanation(
        member=read_member(response.member),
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


def _read_storage(storage: cluster_pb2.StorageStatus) -> StorageStatus:
    on_disk = storage.default_durability == common_pb2.DURABILITY_DISK
    return read_dataclass(StorageStatus, storage, default_durability=Durability.DISK if on_disk else Durability.MEMORY)


def _read_status(response: cluster_pb2.ClusterServiceGetStatusResponse) -> Status:
    coverage = [(read_origin(item.origin), item) for item in response.coverage]
    return read_dataclass(
        Status,
        response,
        coverage={origin: item.sequence for origin, item in coverage},
        coverage_above={
            origin: tuple((covered.first, covered.last) for covered in item.above)
            for origin, item in coverage
            if item.above
        },
        uptime_seconds=read_seconds(response.uptime),
        gossip=read_dataclass(GossipCounters, response.gossip, repairs=dict(response.gossip.repairs)),
        last_round_age_seconds=read_time(response, "last_round_age"),
        limits={use.name: LimitUse(use.used if use.HasField("used") else None, use.limit) for use in response.limits},
        usage={use.data_type: DataUsage(use.records, use.memory_bytes) for use in response.usage},
        memory=dict(sorted(response.memory.items())),
        resident_bytes=response.resident_bytes,
        tls=dict(sorted(response.tls.items())),
        oldest_protocol=response.oldest_protocol or 5,
        orders_by_time=response.orders_by_time,
        voters=tuple(response.voters),
        site_voters=tuple(response.site_voters),
        initial_voters=tuple(response.initial_voters),
        advice=tuple(response.advice),
        down_voters=tuple(response.down_voters),
        absent_members=tuple(response.absent_members),
        majority_problem=response.majority_problem if response.HasField("majority_problem") else None,
        storage=_read_storage(response.storage),
        certificate_expires_at=read_time(response, "certificate_expire_time"),
        failures={
            failed.work: WorkFailures(failed.count, failed.error, read_seconds(failed.age))
            for failed in response.failures
        },
        problems=tuple(response.problems),
        sync=read_sync(response),
        zones=tuple(map(_read_zone, response.zones)),
        only_at_node=_read_unconfirmed(response.only_at_node) if response.HasField("only_at_node") else None,
        only_at_site=_read_unconfirmed(response.only_at_site) if response.HasField("only_at_site") else None,
    )


def _read_unconfirmed(writes: cluster_pb2.UnconfirmedWrites) -> UnconfirmedWrites:
    return UnconfirmedWrites(writes.count, read_time(writes, "age"))


def _read_zone(zone: cluster_pb2.ZoneStatus) -> ZoneStatus:
    via = zone.via if zone.HasField("via") else None
    return read_dataclass(ZoneStatus, zone, via=via, round_trip_seconds=read_time(zone, "round_trip"))
