"""Encodes members for clients: their status as seen by this node, and the reasons for it."""

from collections.abc import Iterable
from typing import Any

from gossip_grpc.core.crdt.members import accusation_of, member_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import ACCUSER_QUORUM, MemberState
from gossip_grpc.core.model.limits import is_name
from gossip_grpc.core.model.records import Accusation, Record
from gossip_grpc.core.sites.report import SiteStatus
from gossip_grpc.errors import LocalError, NotFoundError, Reason
from gossip_grpc.gen.gossip.v1 import cluster_pb2
from gossip_grpc.node.wire.common import encode_duration, encode_timestamp

STATUSES = {cluster_pb2.MemberStatus.Value(f"MEMBER_STATUS_{status}"): status for status in MemberState}
_NUMBERS = {status: number for number, status in STATUSES.items()}


def is_reachable(status: MemberState, *, answered: bool) -> bool:
    """Whether a member is worth calling. Members that are dead or have left are no longer contacted."""
    return answered and status not in (MemberState.DEAD, MemberState.LEFT)


def encode_member(engine: Engine, record: Record, now: float) -> cluster_pb2.Member:
    """Encode a member as this node sees it."""
    name = record.origin.node_id
    member = member_of(record)
    membership = engine.view.membership
    info = membership.member_info(name)
    phi = engine.view.failure_detection.phi(name, now)
    return cluster_pb2.Member(
        node_id=name,
        generation=record.origin.generation,
        incarnation=member.incarnation,
        first_incarnation=member.first_incarnation,
        is_stopped=member.is_stopped,
        peer_address=member.peer_address,
        client_address=member.client_address,
        zone=member.zone,
        tags=dict(member.tags),
        version=member.version.partition("+")[0],
        status=_NUMBERS[membership.status(name)],
        reachable=is_reachable(membership.status(name), answered=membership.directory.is_reachable(name)),
        phi=None if phi is None else round(phi, 3),
        status_age=encode_duration(round(now - info.since, 3) if info else 0.0),
        cause="the connected node" if name == membership.node_id else info.cause if info else "",
    )


def encode_site(site: SiteStatus) -> cluster_pb2.ZoneStatus:
    """Encode the state of another site."""
    round_trip = None if site.round_trip is None else encode_duration(round(site.round_trip, 4))
    fields: dict[str, Any] = site._asdict() | {"round_trip": round_trip}
    return cluster_pb2.ZoneStatus(**fields)


def find_member(engine: Engine, name: str) -> Record:
    """Return the record of a member.

    Raises:
        LocalError: the name is not a valid node ID.
        NotFoundError: there is no such member.
    """
    record = engine.store.members().get(name)
    if record is None and not is_name(name):
        raise LocalError("node_id must be 1 to 128 characters of A-Za-z0-9._-", field="node_id")
    if record is None:
        raise NotFoundError(f"this node knows no member {name!r}", reason=Reason.MEMBER_NOT_FOUND)
    return record


def explain_member(
    engine: Engine, name: str, now: float, peer_errors: Iterable[tuple[str, str]] = ()
) -> cluster_pb2.ClusterServiceExplainMemberResponse:
    """Explain why a member has its current status at this node.

    Args:
        engine: the node's engine.
        name: the member's node ID.
        now: the monotonic time.
        peer_errors: recent errors, as (peer address, error).

    Raises:
        NotFoundError: there is no such member.
    """
    membership = engine.view.membership
    record, records = find_member(engine, name), engine.store.members()
    accusations = [
        _encode_accusation(accuser, accusation_of(record), now + engine.store.wall_offset)
        for accuser, record in sorted(membership.accusations(name).items())
    ]
    is_down = membership.status(name) in (MemberState.DEAD, MemberState.LEFT)  # no longer monitored
    monitors = [] if is_down else sorted(membership.monitors.monitors_of(name))
    one_way = "" if is_down else engine.view.reachability.describe_problem(name)
    errors = [error for address, error in peer_errors if address == member_of(record).peer_address]
    failing = f"calls to it fail: {errors[-1]}" if errors else ""
    return cluster_pb2.ClusterServiceExplainMemberResponse(
        member=encode_member(engine, record, now),
        monitors=[
            cluster_pb2.Monitor(
                node_id=monitor,
                client_address=member_of(records[monitor]).client_address,
                view=_monitor_view(engine, name, now) if monitor == membership.node_id else None,
            )
            for monitor in monitors
        ],
        accusations=accusations,
        accusers_needed=ACCUSER_QUORUM,
        verdict="; ".join(
            filter(None, (_describe_verdict(engine, name, monitors, len(accusations)), one_way or failing))
        ),
    )


def _monitor_view(engine: Engine, name: str, now: float) -> cluster_pb2.MonitorView | None:
    detector = engine.view.failure_detection.detector
    monitored = detector.peers.get(name)
    if monitored is None:  # monitoring has not started yet
        return None
    return cluster_pb2.MonitorView(
        phi=round(detector.phi(name, now), 3),
        heartbeat_interval=encode_duration(round(monitored.intervals.mean, 4)),
        heartbeat_deviation=encode_duration(round(monitored.intervals.deviation(detector.settings.min_deviation), 4)),
        heartbeat_age=None
        if monitored.last_heartbeat_at is None
        else encode_duration(round(now - monitored.last_heartbeat_at, 3)),
        heartbeats=monitored.heartbeat_count,
        phase=cluster_pb2.MonitorPhase.Value(f"MONITOR_PHASE_{monitored.phase.name}"),
    )


def _encode_accusation(accuser: str, accusation: Accusation, unix_time: float) -> cluster_pb2.MemberAccusation:
    return cluster_pb2.MemberAccusation(
        accuser=accuser,
        accuse_time=encode_timestamp(round(accusation.at * 1000)),
        age=encode_duration(round(unix_time - accusation.at, 3)),
        phi=accusation.phi,
        incarnation=accusation.incarnation,
    )


def _describe_verdict(engine: Engine, name: str, monitors: list[str], accusers: int) -> str:
    """Describe what it would take to declare a member dead, by the rule of `Membership`."""
    settings = engine.settings.detector
    status = engine.view.membership.status(name)
    if name in engine.view.membership.stopped:
        return f"it is a member until it is forgotten, or until {_format_duration(settings.reap_after)} after its stop"
    if status is MemberState.LEFT:
        return f"it left gracefully, and is removed {_format_duration(settings.reap_after)} after leaving"
    if not accusers and name in engine.view.membership.cut_off_members():
        if status is MemberState.SUSPECT:
            return f"no bridge must lead to its site for {settings.suspicion_timeout:g} s"
        return (
            "it is dead until a bridge leads to its site again; otherwise it is removed "
            f"{_format_duration(settings.reap_after)} after the link was lost"
        )
    if status is MemberState.DEAD:
        return (
            "it is dead until it responds and refutes the accusations; otherwise it is removed "
            f"{_format_duration(settings.reap_after)} after the last accusation"
        )
    if not monitors:
        return "it has no monitor, because there is no other unaccused member"
    seconds = f"{settings.suspicion_timeout:g} s"
    if accusers and status is MemberState.ALIVE and name != engine.view.membership.node_id:
        return f"its accusers were recently accused themselves, so it has {seconds} to refute them before it is suspect"
    if len(monitors) == 1:
        return f"{monitors[0]}, its only monitor, must accuse it for {seconds}; {_describe_accusers(accusers)}"
    clear = f"{ACCUSER_QUORUM} unaccused members must accuse it, or any {ACCUSER_QUORUM} for {seconds}"
    return f"{clear}; {_describe_accusers(accusers)}"


def _format_duration(seconds: float) -> str:
    """Format a duration in the largest unit that divides it evenly."""
    for size, unit in ((3600, "h"), (60, "min")):
        if seconds and seconds % size == 0:
            return f"{seconds / size:g} {unit}"
    return f"{seconds:g} s"


def _describe_accusers(accusers: int) -> str:
    return "nobody does now" if not accusers else f"{accusers} does now" if accusers == 1 else f"{accusers} do now"
