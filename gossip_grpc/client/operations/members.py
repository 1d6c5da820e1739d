"""The list and the watch of members. They are apart from `cluster.py`, whose result types take long to define."""

from collections.abc import Iterable, Mapping

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import (
    DEFAULT_RECONNECT,
    Listing,
    Stream,
    paged_call,
    resumable_stream,
)
from gossip_grpc.client.operations.fields import (
    enum_reader,
    read_dataclass,
    read_seconds,
    read_sync,
    read_time,
)
from gossip_grpc.client.results.members import Member, MemberEvent, MemberEventKind, MemberStatus
from gossip_grpc.gen.gossip.v1 import cluster_pb2

_read_member_status = enum_reader(cluster_pb2.MemberStatus, MemberStatus)
_read_kind = enum_reader(cluster_pb2.MemberEventKind, MemberEventKind)
_NUMBERS = {str(_read_member_status(number)): number for number in cluster_pb2.MemberStatus.values() if number}


def list_members(
    *,
    statuses: Iterable[str] = (),
    zone: str | None = None,
    tags: Mapping[str, str] | None = None,
    timeout: float | None = None,
) -> Listing[Member]:
    """Return the members that the connected node knows, including itself, ordered by node id.

    Args:
        statuses: only members with one of these statuses: `"alive"`, `"suspect"`, `"dead"` or `"left"`.
        zone: only members in this zone. An empty string selects members without a zone.
        tags: only members that have all of these tags.
        timeout: the deadline in seconds for each page; None for the client's default.
    """
    numbers = _status_numbers(statuses)
    zone = None if zone is None else checked.check_text("zone", zone)
    if tags is not None and not tags:
        raise checked.invalid_argument("tags", "is empty; name at least one tag, or pass None to list all")
    tags = checked.check_tags(tags or {})
    return paged_call(
        lambda stubs: stubs.cluster.ListMembers,
        lambda token: cluster_pb2.ClusterServiceListMembersRequest(
            page_token=token, statuses=numbers, zone=zone, tags=tags
        ),
        lambda response: map(read_member, response.members),
        timeout=timeout,
    )


def watch_members(
    token: str = "", *, reconnect: float = DEFAULT_RECONNECT, report_sync: bool = False
) -> Stream[MemberEvent]:
    """Watch membership: iterate over a snapshot of all members, and then over every change, until closed.

    The stream sends a SNAPSHOT event for each member, then CURRENT, and then ALIVE, UPDATED, SUSPECT, DEAD, LEFT and
    FORGOTTEN events as the connected node observes them.

    If the connection is lost or you read too slowly, the watch resumes automatically, at another node if necessary. If
    events may have been missed, it sends RESET and a new snapshot. The client's timeout applies only to the first
    connection.

    Args:
        token: the `token` of the last event of an earlier watch, to resume after it. If the node no longer has the
            later events, the stream starts with RESET and a snapshot.
        reconnect: seconds for which an interrupted watch tries to resume; by default forever. With 0 it raises the
            error instead.
        report_sync: also send a SYNC event whenever the node's sync status changes.

    Raises:
        UnavailableError: the watch could not resume within `reconnect` seconds. Continue with
            `metadata["resume_token"]`, if present.
        ResourceExhaustedError: the node has too many watchers, or you read too slowly (reason `SLOW_WATCHER`) and the
            watch could not resume.
    """
    return resumable_stream(
        lambda stubs: stubs.cluster.WatchMembers,
        cluster_pb2.ClusterServiceWatchMembersRequest(
            resume_token=checked.check_text("token", token), report_sync=checked.check_flag("report_sync", report_sync)
        ),
        _read_event,
        _reset_event,
        reconnect=reconnect,
    )


def read_member(member: cluster_pb2.Member) -> Member:
    """Decode a member."""
    return read_dataclass(
        Member,
        member,
        tags=dict(member.tags),
        status=_read_member_status(member.status),
        phi=member.phi if member.HasField("phi") else None,
        status_age_seconds=read_seconds(member.status_age),
    )


def _read_event(response: cluster_pb2.ClusterServiceWatchMembersResponse) -> MemberEvent:
    return MemberEvent(
        kind=_read_kind(response.kind),
        member=read_member(response.member) if response.HasField("member") else None,
        cause=response.cause,
        token=response.resume_token,
        happened_at=read_time(response, "observe_time"),
        sync=read_sync(response),
    )


def _status_numbers(given: Iterable[object]) -> list[cluster_pb2.MemberStatus.ValueType]:
    # A single string is iterable too, but means one status.
    words = [given] if isinstance(given, str) else list(given)
    for index, word in enumerate(words):
        if not isinstance(word, str) or word not in _NUMBERS:
            raise checked.invalid_argument(
                f"statuses[{index}]", f"must be one of {', '.join(_NUMBERS)}, not {str(word)!r}"
            )
    return [_NUMBERS[str(word)] for word in words]


def _reset_event(cause: str) -> MemberEvent:
    return MemberEvent(MemberEventKind.RESET, None, cause, "")
