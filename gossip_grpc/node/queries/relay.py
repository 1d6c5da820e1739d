"""Carries a query down a tree of links, and its answers back up.

The asking node derives the tree from the monitor rings, and sends each neighbour its subtree. A relay merges the
answers of its subtree, so a query usually costs two link messages per member and no new connection. Nothing is retried
here: a relay reports the members that it cannot serve, and the asking node calls them directly.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from math import inf

from gossip_grpc.common.platforms.clocks import seconds_since_boot
from gossip_grpc.common.queries import RemoteClock
from gossip_grpc.core.relay_paths import plan_call, plan_tree
from gossip_grpc.errors import RemoteError
from gossip_grpc.gen.gossip.v1.peer_pb2 import LinkFrame, LinkQuery, LinkRequest, QueryReport, QueryRoute
from gossip_grpc.gen.gossip.v1.query_pb2 import Query, QueryAnswer
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.peers.links import Link
from gossip_grpc.node.queries.responders import LocalResponders, check_peer_query, is_call, timeout_of

MAX_RELAYED_ANSWER_BYTES = 4 << 10
"""Larger answers are fetched directly, so that they do not delay gossip, unless the asking node cannot dial."""

MERGE_DELAY, MAX_MERGED_BYTES = 0.05, 32 << 10
"""For how many seconds, and up to which size, a relay holds answers while it waits for the rest of its subtree."""

MAX_RELAYED_QUERIES = 1_000
"""The most queries for whose answers a relay waits."""

CLOCK_INTERVAL = 120.0
"""Seconds between the clock readings that a node sends on each link."""


@dataclass(slots=True)
class _RelayedQuery:
    parent: str
    missing: int
    expiry: asyncio.TimerHandle
    merged: QueryReport = field(default_factory=QueryReport)
    flush: asyncio.TimerHandle | None = None


class QueryRelay:
    """One node's part in the trees of all queries.

    Attributes:
        own_queries: for each query that this node is asking, the function that receives its reports.
    """

    def __init__(self, driver: Driver, responders: LocalResponders) -> None:
        self.own_queries: dict[str, Callable[[QueryReport], None]] = {}
        self._driver = driver
        self._responders = responders
        self._loop = asyncio.get_running_loop()
        self._rng = random.Random()  # noqa: S311  only varies paths
        self._relayed: dict[str, _RelayedQuery] = {}
        driver.streams.on_query_frame = self._on_frame
        driver.background.run("running queries", self._send_clocks)

    def send_query(self, query: Query, addressed: Collection[str], relays: Iterable[str] | None) -> set[str]:
        """Send this node's query along the shortest paths through `relays`, or with None through any members.

        Returns the members that it was sent to.
        """
        membership = self._driver.engine.view.membership
        relays = filter(membership.directory.is_reachable, membership.directory.peers()) if relays is None else relays
        return self._send_down_tree(query, addressed, plan_tree(membership, relays, self._find_link))

    def send_call(self, query: Query, name: str) -> bool:
        """Send the query that carries a call to a member. Returns whether it was sent."""
        parents = plan_call(self._driver.engine.view.membership, name, self._find_link, self._rng)
        return bool(self._send_down_tree(query, [name], parents))

    def _send_down_tree(self, query: Query, addressed: Collection[str], parents: dict[str, str]) -> set[str]:
        subtrees: defaultdict[str, list[QueryRoute]] = defaultdict(list)
        for name, parent in reversed(parents.items()):
            if name in addressed or subtrees[name]:
                route = QueryRoute(node_id=name, is_addressed=name in addressed, children=subtrees[name])
                subtrees[parent].append(route)
        return (parents.keys() & addressed) - set(self._forward_query(query, subtrees[query.asked_by]))

    def _forward_query(self, query: Query, routes: Iterable[QueryRoute]) -> list[str]:
        """Send a query to the root of each subtree. Returns the members of the subtrees that have no usable link."""
        unreached: list[str] = []
        for route in routes:
            link = self._find_link(route.node_id)
            if link is not None and link.clock is not None:
                frame = LinkQuery(query=query, route=route)
                frame.query.start_by_seconds = link.clock.to_remote(query.start_by_seconds)
                if self._send_frame(link, frame):
                    continue
            unreached += _addressed_members(route)
        return unreached

    def _on_frame(self, link: Link, sender: str, frame: LinkFrame) -> None:
        if frame.HasField("hello"):
            self._send_frame(link, LinkQuery())
            return
        content = frame.query
        link.clock = link.clock or RemoteClock()
        link.clock.record_reading(content.clock_seconds, seconds_since_boot())
        if content.HasField("report"):
            self.own_queries.get(content.report.query_id, self._merge_report)(content.report)
        elif content.HasField("query"):
            try:
                check_peer_query(content.query)
            except RemoteError as error:
                self._driver.errors.log_peer_error("refused a peer's message", link.address, str(error))
            else:
                self._relay_query(link, sender, content.query, content.route)

    def _relay_query(self, link: Link, parent: str, query: Query, route: QueryRoute) -> None:
        members = list(_addressed_members(route))
        if query.id in self._relayed or len(self._relayed) >= MAX_RELAYED_QUERIES:
            self._send_frame(link, LinkQuery(report=QueryReport(query_id=query.id, call_directly=members)))
            return
        # unsupervised: it only drops state
        expiry = self._loop.call_later(timeout_of(query), self._relayed.pop, query.id)
        self._relayed[query.id] = _RelayedQuery(parent, len(members), expiry)
        unreached = self._forward_query(query, route.children)
        has_no_other_way = is_call(query) or self._driver.engine.view.membership.is_remote(query.asked_by)
        report = partial(self._report_answer, query.id, inf if has_no_other_way else MAX_RELAYED_ANSWER_BYTES)
        if route.is_addressed and not self._responders.run_query(query, report):
            unreached.append(route.node_id)
        if unreached:
            self._merge_report(QueryReport(query_id=query.id, call_directly=unreached))

    def _report_answer(self, query_id: str, max_bytes: float, answer: QueryAnswer) -> None:
        if answer.ByteSize() > max_bytes:
            self._merge_report(QueryReport(query_id=query_id, call_directly=[answer.node_id]))
        else:
            self._merge_report(QueryReport(query_id=query_id, answers=[answer]))

    def _merge_report(self, report: QueryReport) -> None:
        relayed = self._relayed.get(report.query_id)
        if relayed is None:
            return
        relayed.merged.MergeFrom(report)
        relayed.missing -= len(report.answers) + len(report.call_directly)
        if relayed.missing <= 0:
            self._relayed.pop(report.query_id).expiry.cancel()
        if relayed.missing <= 0 or report.call_directly or relayed.merged.ByteSize() > MAX_MERGED_BYTES:
            self._flush_report(relayed)
        elif relayed.flush is None:
            # unsupervised: the asking node fetches the answers that do not arrive
            relayed.flush = self._loop.call_later(MERGE_DELAY, self._flush_report, relayed)

    def _flush_report(self, relayed: _RelayedQuery) -> None:
        if relayed.flush is not None:
            relayed.flush.cancel()
        if link := self._find_link(relayed.parent):
            self._send_frame(link, LinkQuery(report=relayed.merged))
        relayed.merged, relayed.flush = QueryReport(), None

    def _find_link(self, node_id: str) -> Link | None:
        """Return an open link to a node, unless its release has no queries and so has never sent its clock."""
        links = self._driver.protocol.links.open.get(node_id, ())
        return next((link for link in reversed(links) if link.clock and not link.is_closing), None)

    def _send_frame(self, link: Link, content: LinkQuery) -> bool:
        content.clock_seconds = seconds_since_boot()
        return self._driver.streams.write_query(
            link, LinkRequest(frames=[LinkFrame(query=content)]).SerializeToString()
        )

    async def _send_clocks(self) -> None:
        while True:
            await asyncio.sleep(CLOCK_INTERVAL)
            for link in filter(None, map(self._find_link, self._driver.protocol.links.open)):
                self._send_frame(link, LinkQuery())


def _addressed_members(route: QueryRoute) -> Iterator[str]:
    if route.is_addressed:
        yield route.node_id
    for child in route.children:
        yield from _addressed_members(child)
