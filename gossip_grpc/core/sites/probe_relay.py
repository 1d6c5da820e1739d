"""Carries probes over links, to members that the caller may be unable to dial.

A request floods the links of all sites that lie on some path to its target, and the response returns along the path of
the first copy. Flooding costs a few frames for each member, but needs no correct map: a member is found as long as any
chain of links leads to it. Probes are rare, since they follow only a missed heartbeat or a change of the voters.
"""

import random
from collections.abc import Callable, Collection
from math import inf
from typing import NamedTuple

from gossip_grpc.core.liveness.probing import DetourProbe
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.messages import MAX_ROUTE_LENGTH, Outbox, ProbeReply, ProbeRequest, RelayedProbe, Send

MAX_SEEN_PROBES = 10_000
"""Requests whose IDs are remembered, so that each is forwarded once."""

OnResult = Callable[[ProbeReply | None, float], None]
"""Receives the response, or None after a timeout, and the time."""


class _PendingProbe(NamedTuple):
    deadline: float
    on_result: OnResult


class ProbeRelay:
    """One node's part in all relayed probes.

    Args:
        links: a live view of the linked neighbours.
        respond: builds this node's response to a request of the named caller.
        timeout: the default seconds to wait for a response.

    Attributes:
        deadline: the time at which `tick` must be called next.
    """

    def __init__(
        self,
        membership: Membership,
        links: Collection[str],
        outbox: Outbox,
        rng: random.Random,
        *,
        respond: Callable[[str, ProbeRequest], ProbeReply],
        timeout: float,
    ) -> None:
        self.deadline = inf
        self._membership = membership
        self._links = links
        self._outbox = outbox
        self._rng = rng
        self._respond = respond
        self._timeout = timeout
        self._pending: dict[int, _PendingProbe] = {}
        self._seen: dict[int, None] = {}  # an ordered set, oldest first

    def send_probe(self, request: ProbeRequest, on_result: OnResult, now: float, timeout: float | None = None) -> None:
        """Probe `request.target`. `on_result` is called exactly once.

        A neighbour gets the request only on its link, unless it is a `DetourProbe`, which doubts that link.
        """
        number = self._rng.getrandbits(63)
        pending = self._pending[number] = _PendingProbe(now + (timeout or self._timeout), on_result)
        self.deadline = min(self.deadline, pending.deadline)
        if request.target.node_id in self._links and not isinstance(request, DetourProbe):
            self._outbox.add(Send(request.target.node_id, RelayedProbe(number, (self._membership.node_id,), request)))
        else:
            self._on_request(number, (), request)

    def on_message(self, message: RelayedProbe, now: float) -> None:
        """Respond to a request, accept a response, or forward either."""
        if isinstance(message.content, ProbeRequest):
            self._on_request(message.id, message.route, message.content)
        elif message.route:
            self._return_reply(message.id, message.route, message.content)
        elif (pending := self._pending.pop(message.id, None)) is not None:
            pending.on_result(message.content, now)

    def tick(self, now: float) -> None:
        """Fail the probes that have timed out."""
        for number in [number for number, pending in self._pending.items() if pending.deadline <= now]:
            self._pending.pop(number).on_result(None, now)
        self.deadline = min((pending.deadline for pending in self._pending.values()), default=inf)

    def _on_request(self, number: int, route: tuple[str, ...], request: ProbeRequest) -> None:
        if number in self._seen:
            return
        self._seen[number] = None
        if len(self._seen) > MAX_SEEN_PROBES:
            self._seen = dict.fromkeys(list(self._seen)[MAX_SEEN_PROBES // 2 :])
        own, target = self._membership.node_id, request.target.node_id
        if target == own:
            self._return_reply(number, route, self._respond(route[0], request))
        elif len(route) < MAX_ROUTE_LENGTH:
            message = RelayedProbe(number, (*route, own), request)
            self._outbox.add(*(Send(name, message) for name in self._select_links(message.route, target)))

    def _return_reply(self, number: int, route: tuple[str, ...], reply: ProbeReply) -> None:
        self._outbox.add(Send(route[-1], RelayedProbe(number, route[:-1], reply)))

    def _select_links(self, route: tuple[str, ...], target: str) -> list[str]:
        """The neighbours that may lead to the target. A probe of one branch office spares the links of the others."""
        links = [name for name in self._links if name not in route]
        if (sites := self._membership.sites) is None:
            return links
        visited, destination = set(map(sites.site_of, route)), sites.site_of(target)
        has_arrived = destination == sites.own_site and len(visited) > 1
        return [
            name
            for name in links
            if not sites.is_remote(name)
            or (not has_arrived and sites.leads_to(sites.site_of(name), destination, visited))
        ]
