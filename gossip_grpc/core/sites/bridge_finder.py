"""Finds the members of other sites that this node can dial, and lists them in its member record.

| this node              | when                                                                                     |
| ---------------------- | ---------------------------------------------------------------------------------------- |
| probes a remote member | a bridge to that member would be selected, or its site is partitioned; with backoff      |
| lists the member       | a call has had a response, and the bridge would be selected                              |
| unlists the member     | the bridge has not been selected for `UNSELECTED_BRIDGE_TTL`, or the member has left     |
| unlists the member     | the member responds to a relayed probe, and then not to a direct one: the path is broken |

A bridge to a site that is merely offline stays listed, and is redialled until the site returns.

Branches can seldom dial each other, and a chain has hundreds. So a branch probes each member of another branch once,
and then retries only one of them in each `BRANCH_RETRY_INTERVAL`.
"""

from dataclasses import dataclass
from functools import partial
from math import inf

from gossip_grpc.common.backoff import Backoff
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.liveness.probing import DetourProbe
from gossip_grpc.core.members.membership import Membership, Peer
from gossip_grpc.core.members.sites import SiteMap
from gossip_grpc.core.messages import Call, Outbox, PathProbe, ProbeReply, Stage
from gossip_grpc.core.node.lifecycle import Lifecycle
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sites.probe_relay import ProbeRelay

PROBE_BACKOFF = Backoff(10.0, 600.0)
"""Seconds between probes of one member. The backoff doubles, but stays at its minimum during a partition."""

BRANCH_RETRY_INTERVAL = 60.0
"""Seconds between two repeated probes from one branch to all the branches that it has no bridge to."""

MAX_PATH_PROBES = 8
"""Path probes in flight. Each site gets at most one."""

TURN_DELAY, MAX_TURN_DELAY = 3.0, 30.0
"""Seconds that a member leaves to each two older members of its site, so that a large site does not probe at once."""

UNSELECTED_BRIDGE_TTL = 30.0
"""Seconds for which a bridge that is not selected stays listed, because the selected ones may prove to be broken."""

RECHECK_DELAY = 1.0
"""Seconds between a successful relayed probe and the direct one, in which an outage of the whole link can end."""

ANNOUNCE_INTERVAL = 0.5
"""Minimum seconds between two member records with other bridges."""

MAX_EARLY_RESPONDERS = 16
"""Responses that are remembered until the member records of their senders have arrived."""


@dataclass(slots=True)
class _Attempt:
    """When a path was last probed, and the failures in a row, counting that probe."""

    at: float = -inf
    failures: int = 0


class BridgeFinder:
    """Maintains the bridges that the local node dials.

    Attributes:
        deadline: the time at which `tick` must be called next.
    """

    def __init__(
        self, store: Store, membership: Membership, lifecycle: Lifecycle, relay: ProbeRelay, outbox: Outbox
    ) -> None:
        self.deadline = inf
        self._records = store.members()
        self._membership = membership
        self._lifecycle = lifecycle
        self._relay = relay
        self._outbox = outbox
        stored = membership.own_member()  # a site that restarts while it is offline must keep redialling
        self._listed = set(() if stored is None else stored.bridges)
        self._announced_at = -inf
        self._early_responders: dict[str, str] = {}  # the address at which each has responded
        self._candidates: dict[str, float] = {}  # the members worth probing, each with the time of this node's turn
        self._attempts: dict[str, _Attempt] = {}
        self._next_branch_retry = -inf
        self._probes: dict[Call, str] = {}  # with the site of each
        self._unselected_since: dict[str, float] = {}
        self._rechecks: dict[str, float] = {}  # when the direct probe is due; infinite while a probe is in flight

    # Inputs

    def on_map_change(self, now: float) -> None:
        """The site map has changed, appeared or disappeared."""
        sites = self._membership.sites
        if sites is None:
            self._listed.clear()
        else:
            self._listed = {name for name in self._listed if sites.is_present(name) and sites.is_remote(name)}
            for table in (self._attempts, self._rechecks):
                for name in [name for name in table if not sites.is_present(name)]:
                    del table[name]
            for name in [name for name in self._early_responders if sites.is_present(name)]:
                self.record_response(name, self._early_responders.pop(name), now)
        self._review_bridges(now)

    def record_response(self, name: str, address: str, now: float, *, has_link: bool = False) -> None:
        """A node has responded to a call to this address."""
        sites = self._membership.sites
        if sites is None or not sites.is_present(name):
            self._early_responders = dict([*self._early_responders.items(), (name, address)][-MAX_EARLY_RESPONDERS:])
        elif sites.is_remote(name):
            self._rechecks.pop(name, None)
            if address == self._advertised_address(name):
                self._membership.directory.set_alias(name, None)
            elif not (has_link and name in self._listed):  # a seed, such as a forwarded port
                self._membership.directory.set_alias(name, address)
            if name not in self._listed and sites.would_select(name):
                self._listed.add(name)
                self._attempts.pop(name, None)
                self._review_bridges(now)

    def on_dial_failure(self, name: str, now: float) -> None:
        """A call or a link to a member has failed. Find out whether only the direct path is broken."""
        sites = self._membership.sites
        if sites is not None and name in self._listed and name not in self._rechecks and sites.is_live(name):
            self._rechecks[name] = inf
            self._relay.send_probe(DetourProbe(self._records[name].origin), partial(self._on_relayed, name), now)

    def _on_relayed(self, name: str, reply: ProbeReply | None, now: float) -> None:
        if self._rechecks.pop(name, None) is not None and reply is not None:
            self._rechecks[name] = now + RECHECK_DELAY
            self.deadline = min(self.deadline, now + RECHECK_DELAY)

    def on_probe_ended(self, call: Call, now: float, *, has_responded: bool) -> None:
        """A path probe has ended. If the member has responded, `record_response` has been called."""
        name = str(call.peer.node_id)
        if self._probes.pop(call, None) is None and self._rechecks.pop(name, None) is not None:
            self._listed.discard(name)
            self._attempts[name] = _Attempt(now, failures=1)
        if not has_responded and name not in self._listed:
            self._membership.directory.set_alias(name, None)
        self._review_bridges(now)

    # Decisions

    def _review_bridges(self, now: float) -> None:
        """Note the listed bridges that are not selected, and the members to which a better bridge may lead."""
        sites = self._membership.sites
        unselected = [name for name in self._listed if sites is not None and not sites.would_select(name)]
        self._unselected_since = {name: self._unselected_since.get(name, now) for name in unselected}
        self._candidates = {} if sites is None else self._find_candidates(sites, now)
        self.deadline = now
        if not self._lifecycle.stage.ready:  # the first member record must already connect a new site
            self._lifecycle.set_bridges(tuple(sorted(self._listed)), now)

    def _find_candidates(self, sites: SiteMap, now: float) -> dict[str, float]:
        older = sites.list_live_members(sites.own_site).index(self._membership.node_id)
        turn = now + min(older // 2 * TURN_DELAY, MAX_TURN_DELAY)
        # Sites with a known path come first: a branch whose hub is down can dial none of the other branches.
        remote = sorted(sites.members.keys() - {sites.own_site}, key=lambda one: (not sites.find_bridges(one), one))
        return {
            name: min(self._candidates.get(name, turn), turn)
            for site in remote
            for name in sites.members[site]
            if (name not in self._listed or self._membership.directory.address(name) != self._advertised_address(name))
            and (site not in sites.connected or (sites.is_live(name) and sites.would_select(name)))
        }

    def tick(self, now: float) -> None:
        """Send the probes that are due, and announce the list if it has changed."""
        self.deadline = now + ANNOUNCE_INTERVAL if self._lifecycle.stage is Stage.JOINING else inf
        if self._lifecycle.stage is not Stage.READY:
            return
        for name, since in list(self._unselected_since.items()):
            if self._is_due(since + UNSELECTED_BRIDGE_TTL, now):
                del self._unselected_since[name]
                self._listed.discard(name)
        listed = tuple(sorted(self._listed))
        if listed != self._lifecycle.member.bridges and self._is_due(self._announced_at + ANNOUNCE_INTERVAL, now):
            self._announced_at = now
            self._lifecycle.set_bridges(listed, now)
        if (sites := self._membership.sites) is not None:
            for name, due in self._rechecks.items():
                if self._is_due(due, now):
                    self._rechecks[name] = inf
                    self._probe_path(self._membership.directory.peer(name))
            self._probe_candidates(sites, now)

    def _probe_candidates(self, sites: SiteMap, now: float) -> None:
        def order(name: str) -> tuple[bool, float]:
            return not sites.find_bridges(sites.site_of(name)), self._attempts.get(name, _Attempt()).at

        unlikely_sites = sites.branch_sites - sites.dialled_sites if sites.own_site in sites.branch_sites else set()
        for name in sorted(self._candidates, key=order):
            site, attempt = sites.site_of(name), self._attempts.get(name, _Attempt())
            if len(self._probes) >= MAX_PATH_PROBES or site in self._probes.values():
                continue
            failures = attempt.failures if site in sites.connected else 1
            is_paced = site in unlikely_sites and name in self._attempts
            turn = max(self._candidates[name], self._next_branch_retry if is_paced else -inf)
            if self._is_due(max(turn, attempt.at + PROBE_BACKOFF.delay(failures - 1)), now):
                if is_paced:  # the members of a site share its link
                    self._next_branch_retry = now + BRANCH_RETRY_INTERVAL * len(sites.members[sites.own_site])
                self._attempts[name] = _Attempt(now, failures + 1)
                # An alias may be a load balancer, so a bridge that uses one moves to the advertised address if it can.
                peer = (
                    Peer(self._advertised_address(name), name)
                    if name in self._listed
                    else self._membership.directory.peer(name)
                )
                self._probes[self._probe_path(peer)] = site

    def _is_due(self, time: float, now: float) -> bool:
        """Whether a time has come. If not, the next `tick` is at that time or earlier."""
        if time > now:
            self.deadline = min(self.deadline, time)
        return time <= now

    def _probe_path(self, peer: Peer) -> Call:
        call = Call(peer, PathProbe(self._records[str(peer.node_id)].origin))
        self._outbox.add(call)
        return call

    def _advertised_address(self, name: str) -> str:
        return member_of(self._records[name]).peer_address
