"""Operations on the history of keys."""

import math
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import ClientCall, Listing, Stubs
from gossip_grpc.client.operations import kv
from gossip_grpc.client.operations.fields import enum_reader, read_dot, read_seconds, read_time, read_value
from gossip_grpc.client.results import Author, History, HistoryGap, HistorySource, Session, Version, VersionState
from gossip_grpc.gen.gossip.v1 import history_pb2

_MAX_UNIX_SECONDS = 253_402_300_799
"""The end of the year 9999, and of a protobuf timestamp's range."""

_PAGE_SIZE = 1_000

_read_state = enum_reader(history_pb2.VersionState, VersionState)


def get_history(
    key: str, *, node_id: str = "", all_nodes: bool = False, limit: int | None = None, timeout: float | None = None
) -> Listing[History]:
    """Returns the versions of a key as a `History`, newest first, including the current one and deletes.

    Each node has its own journal, for the prefixes in its `history_prefixes`. This reads that of the connected node, or
    of the member `node_id`. `all_nodes` merges those of all members, which also gives the client of each write.
    `limit` is the most versions to return.

    A node that cannot be read is no error: check `is_complete` and `sources` of the result. If no selected node keeps a
    history of the key, GossipError is raised with the reason `NO_HISTORY`.
    """
    request = history_pb2.HistoryServiceGetRequest(key=checked.check_text("key", key))
    return _list_versions(lambda stubs: stubs.history.Get, request, node_id, all_nodes, limit, timeout)


def list_changes(
    prefix: str = "",
    *,
    values: bool = True,
    since: float | None = None,
    node_id: str = "",
    all_nodes: bool = False,
    limit: int | None = None,
    timeout: float | None = None,
) -> Listing[History]:
    """Returns what has changed under a prefix, including deleted keys, as a `History` in key order.

    The result has the versions that were written or have ended from the Unix time `since` on, and the current versions
    of their keys. `values=False` omits the values. The other arguments and the errors are as in `history`.
    """
    request = history_pb2.HistoryServiceListChangesRequest(**_encode_filter(prefix, values, since))
    return _list_versions(lambda stubs: stubs.history.ListChanges, request, node_id, all_nodes, limit, timeout)


def list_displaced(
    prefix: str = "",
    *,
    values: bool = True,
    since: float | None = None,
    node_id: str = "",
    all_nodes: bool = False,
    limit: int | None = None,
    timeout: float | None = None,
) -> Listing[History]:
    """Returns a node's own writes that another node has replaced or deleted, as a `History` in key order.

    These are the writes that lost in a partition, and also those that were overwritten deliberately. `since` selects
    the writes that were displaced from that Unix time on. `values=False` omits the values. The other arguments and the
    errors are as in `history`.
    """
    request = history_pb2.HistoryServiceListDisplacedRequest(**_encode_filter(prefix, values, since))
    return _list_versions(lambda stubs: stubs.history.ListDisplaced, request, node_id, all_nodes, limit, timeout)


def _encode_filter(prefix: str, values: bool, since: float | None) -> dict[str, Any]:
    fields = {"prefix": checked.check_text("prefix", prefix), "with_values": checked.check_flag("values", values)}
    if since is None:
        return fields
    checked.check_seconds("since", since)
    if since > _MAX_UNIX_SECONDS:
        raise checked.invalid_argument("since", f"must be a Unix time in seconds, not {since!r}")
    fraction, seconds = math.modf(since)
    return {**fields, "since_time": Timestamp(seconds=int(seconds), nanos=int(fraction * 1e9))}


def _list_versions(
    method: Callable[[Stubs], Any],
    request: Any,
    node_id: str,
    all_nodes: bool,
    limit: int | None,
    timeout: float | None,
) -> Listing[History]:
    request.node_id = checked.check_text("node_id", node_id)
    request.all_nodes = checked.check_flag("all_nodes", all_nodes)
    if limit is not None and (type(limit) is not int or limit < 1):
        raise checked.invalid_argument("limit", f"must be a positive integer or None, not {limit!r:.60}")
    timeout = checked.check_timeout(timeout)
    left = limit or sys.maxsize
    since = read_time(request, "since_time") if hasattr(request, "since_time") else None

    def read(response: Any) -> tuple[list[History], str]:
        nonlocal left
        left -= len(response.versions)
        token = response.next_page_token
        versions, sources = tuple(map(_read_version, response.versions)), tuple(map(_read_source, response.sources))
        return [History(versions, sources, has_more=bool(token) and left <= 0, since=since)], token if left > 0 else ""

    def build_call(token: str) -> ClientCall[tuple[list[History], str]]:
        page = type(request)(page_token=token, page_size=min(left, _PAGE_SIZE))
        page.MergeFrom(request)
        return ClientCall(method, page, read, timeout=timeout)

    return build_call


def restore_version(
    version: Version, *, durability: str | None = None, timeout: float | None = None
) -> ClientCall[Session]:
    """Writes a version from a history again: puts its value and flags with the rest of its TTL, or repeats its delete.

    This is an ordinary write, so the value that it replaces enters the history in turn.

    Raises:
        InvalidArgumentError: the version has expired, or was bound to its node.
    """
    if not isinstance(version, Version):
        raise checked.invalid_argument("version", f"must be a Version from a history, not {type(version).__name__}")
    if version.value is not None:
        ttl = None if version.expires_at is None else version.expires_at - time.time()
        if version.node_bound or (ttl is not None and ttl < checked.MIN_TTL):
            state = "was bound to its node" if version.node_bound else "has expired"
            raise checked.invalid_argument("version", f"{state}; put its value with a lifetime of your choice")
        return kv.put_entry(
            version.key, version.value, ttl=ttl, flags=version.flags, durability=durability, timeout=timeout
        )
    if not version.is_delete:
        raise checked.invalid_argument("version", "has no value; list it with values=True")
    delete = kv.delete_entry(version.key, durability=durability, timeout=timeout)
    return replace(delete, read=lambda response: delete.read(response).session, token=lambda _, session: session)  # type: ignore[return-value, arg-type]  # these two fields determine the type


def join_pages(pages: Iterable[History]) -> History:
    """Joins the pages of a history. A node that had a problem with any page keeps it."""
    versions: list[Version] = []
    sources: dict[str, HistorySource] = {}
    has_more, since = False, None
    for page in pages:
        has_more, since = page.has_more, page.since
        versions += page.versions
        for source in page.sources:
            if not sources.setdefault(source.node_id, source).problem:
                sources[source.node_id] = source
    return History(tuple(versions), tuple(sources[name] for name in sorted(sources)), has_more, since)


def _read_version(version: history_pb2.Version) -> Version:
    author = version.author
    return Version(
        key=version.key,
        value=read_value(version.value) if version.HasField("value") else None,
        is_delete=version.is_delete,
        dot=read_dot(version.dot),
        clock=version.clock,
        author=Author(author.credential, author.name, author.host) if version.HasField("author") else None,
        state=_read_state(version.state),
        replaced_by=read_dot(version.replaced_by) if version.HasField("replaced_by") else None,
        ended_at=read_time(version, "end_time"),
        expires_at=read_time(version, "expire_time"),
        node_bound=version.node_bound,
        flags=version.flags,
        forwarded_by=version.written_by,
    )


def _read_source(source: history_pb2.HistorySource) -> HistorySource:
    gaps = (HistoryGap(read_seconds(gap.start_time), read_seconds(gap.end_time), gap.cause) for gap in source.gaps)
    started_at, read_at = read_time(source, "start_time"), read_time(source, "read_time")
    return HistorySource(
        source.node_id,
        source.problem,
        source.is_off,
        started_at,
        tuple(gaps),
        read_at,
        source.starts_with_data,
        tuple(source.prefixes),
        source.max_bytes,
        source.may_be_partitioned,
    )
