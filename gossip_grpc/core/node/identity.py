"""Generations, and conflicts between processes that use the same node id.

A node that starts without its state takes a new *generation*, so that it never reuses a dot (write ID). The highest
generation owns the node id, because its member record wins the merge. Correctness does not depend on wall clocks:

1. A joining node uses generation 0 and writes nothing. It learns which generations of its id the cluster knows, and
   takes a higher one (`next_generation`).
2. If the cluster knows the id at another address, and that member has not left, the node probes it directly and
   indirectly (`NodeIdConflicts`). If that *rival* responds, it keeps the id and this node stops, so two machines with
   one id do not evict each other in turn. A timeout proves nothing, because the rival may be paused. The node retries
   until the rival's host refuses the connection, a monitor accuses the rival, or `CONFLICT_TIMEOUT` has passed.
3. A node whose disk says that it ran at another address may be a clone, and probes that address in the same way. It
   keeps its generation only if the original is provably gone, since two writers would reuse dots. A node without seeds
   or known peers is ready immediately, so it takes a new generation first and probes while it serves.
4. A running node may learn of a higher generation of its id, after a partition or because it bootstrapped alone. It
   probes in the same way. If the rival is gone, this node takes a generation above the rival's. If both are running,
   the one that has been in sync with the cluster for longer keeps the id (`wins_id_conflict`), and the other stops.
   `Seniority` adjusts that time for a node that has only just obtained the id.
5. A rival at a site that cannot be dialled may even have this node's private address. Its monitors decide: it is
   running unless they accuse it within `CONFLICT_TIMEOUT`. A starting node adds the time that they tolerate.
"""

import random
from collections.abc import Iterable
from typing import cast

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.members.membership import Membership, Peer
from gossip_grpc.core.members.peer_selection import sample_peers
from gossip_grpc.core.messages import Call, ProbeReply, ProbeRequest
from gossip_grpc.core.model.records import Origin, Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import Reason, RemoteError

MAX_GENERATION_LEAD = 2**40
"""How far another node's generation may be ahead of the local one: 35 years in milliseconds."""

CONFLICT_PROBE_INTERVAL = 1.0
"""Seconds between probes of an unresponsive rival."""

CONFLICT_TIMEOUT = 15.0
"""Seconds after which an unresponsive rival counts as gone even without an accusation, since it may have no monitor."""

SENIORITY_MARGIN = 1.0
"""Seconds by which a node must have been in sync for longer than its rival: the rival's figure may be that old."""

TAKEOVER_PERIOD = 60.0
"""Seconds for which a takeover outweighs time in sync. By then the predecessor has noticed its partition."""

TAKEOVER_SENIORITY = 1e9
"""Seconds that a node adds to its seniority after a takeover: more than any uptime."""

_GENERATION_JITTER = 2**16
"""Upper bound of a random increment, so that two nodes that exceed the same generation choose different ones."""


class NodeIdConflicts:
    """Finds out whether another process with this node's id (a rival) is still running.

    Args:
        membership: the member list. A generation at this node's own address is a previous run, not a rival.
        heartbeat_memory: seconds after a member's last heartbeat during which a monitor may still report it as reached.
        outage_timeout: further seconds for which a monitor does not accuse a silent member.
    """

    def __init__(self, store: Store, membership: Membership, heartbeat_memory: float, outage_timeout: float) -> None:
        self._accusation_timeout = CONFLICT_TIMEOUT + heartbeat_memory + outage_timeout
        self._heartbeat_memory = heartbeat_memory
        self._store = store
        self._membership = membership
        self._target: Origin | None = None
        self._first_probe_at = self._last_probe_at = 0.0
        self._pending_probes: set[Call] = set()
        self._ended: dict[Origin, bool] = {}  # generations that count as gone -> whether that is proven
        self._is_vacant = False  # whether the latest direct probe showed that the rival is not at its address
        self._is_rumored = False  # whether a helper has reported the rival as reached, which may be outdated
        self._is_confirmed = False  # whether a helper has reached the rival just now

    @property
    def has_outlived_rival(self) -> bool:
        """Whether a probed rival counts as gone."""
        return bool(self._ended)

    def current_holder(self) -> Record | None:
        """The member record of this node's id, if it belongs to another generation."""
        record = self._store.members().get(self._store.origin.node_id)
        return record if record is not None and record.origin != self._store.origin else None

    def possible_rival(self) -> Record | None:
        """The member record of this node's id, if the process that wrote it may still be running elsewhere."""
        record = self._store.members().get(self._store.origin.node_id)
        if record is None or record.origin in self._ended:
            return None
        member = member_of(record)
        is_here = member.peer_address == self._membership.directory.own_address and not self.is_out_of_reach(record)
        return None if member.left or is_here else record

    def is_out_of_reach(self, record: Record) -> bool:
        """Whether another generation of this node's id runs at a site that this node's site does not dial."""
        sites, is_rival = self._membership.sites, record.origin != self._store.origin
        return is_rival and sites is not None and sites.site_of_zone(member_of(record).zone) not in sites.dialled_sites

    def probed_seconds(self, record: Record, now: float) -> float:
        """For how long a rival has been probed."""
        return now - self._first_probe_at if self._target == record.origin else 0.0

    def may_have_clone(self) -> bool:
        """Whether this node's generation ran at another address, and was presumed gone without proof."""
        return self._ended.get(self._store.origin) is False

    def start_probes(self, record: Record, helpers: int, rng: random.Random, timeout: float, now: float) -> list[Call]:
        """Return direct and indirect probes of a rival, or none if probes are pending or were sent recently."""
        if self._target != record.origin:
            self._target, self._first_probe_at = record.origin, now
        elif self._pending_probes or now - self._last_probe_at < CONFLICT_PROBE_INTERVAL:
            return []
        self._last_probe_at, self._is_vacant, self._is_rumored = now, False, False
        self._is_confirmed = False
        name = record.origin.node_id
        calls = [Call(Peer(member_of(record).peer_address, name), ProbeRequest(record.origin), timeout=timeout)]
        others = self._membership.directory.reachable_peers()
        for helper in sample_peers(others, helpers, rng, avoid={name}) if others else []:
            request = ProbeRequest(record.origin, relay=True)
            calls.append(Call(self._membership.directory.peer(helper), request, timeout=timeout))
        self._pending_probes = set(calls)
        return calls

    def __contains__(self, call: Call) -> bool:
        """Whether a call is a pending probe from `start_probes`."""
        return call in self._pending_probes

    def on_probe_result(
        self, call: Call, reply: ProbeReply | None, now: float, *, refused: bool = False
    ) -> bool | None:
        """Record the result of a probe. Returns whether the rival is running, or None while that is undecided.

        Args:
            call: a probe from `start_probes`.
            reply: the response, or None if there was none.
            now: the current time.
            refused: whether the connection was refused or another node responded, so the rival is not at that address.
        """
        self._pending_probes.remove(call)
        is_relayed = cast("ProbeRequest", call.request).relay
        if reply is not None and reply.reached:
            # A helper may remember heartbeats from just before this node was moved, or replaced a host that was lost.
            is_starting = self._target == self._store.origin or not self._store.origin.generation
            is_early = is_starting and now - self._first_probe_at <= self._heartbeat_memory
            if not is_relayed:
                self._pending_probes.clear()
                return True
            self._is_rumored = True
            self._is_confirmed |= not is_early
        # Only a direct response has the rival's seniority, so wait for it.
        if self._is_confirmed and all(cast("ProbeRequest", other.request).relay for other in self._pending_probes):
            self._pending_probes.clear()
            return True
        record = self._store.members().get(self._store.origin.node_id)
        is_out_of_reach = record is not None and self.is_out_of_reach(record)
        self._is_vacant |= refused and not is_relayed and not is_out_of_reach
        if self._pending_probes or self._is_rumored:  # firewalls also refuse connections, so wait for the helpers
            return None
        accused = self._membership.accusations(self._store.origin.node_id)
        if not (self._is_vacant or accused or now - self._first_probe_at >= CONFLICT_TIMEOUT):
            return None
        if is_out_of_reach and not accused:
            is_waiting = not self._store.origin.generation and now - self._first_probe_at < self._accusation_timeout
            return None if is_waiting else True
        self._ended[cast("Origin", self._target)] = self._is_vacant
        return False

    def overrule_rival(self, origin: Origin) -> None:
        """Record that a rival may be running, but has lost the id to this node."""
        self._ended[origin] = False


class Seniority:
    """Adjusts a node's time in sync by how the node obtained its id, since a short fault can distort that time.

    A node that started alone has not checked its id, and loses even to an original that was stalled until just now. A
    node that took the id over while in sync wins even against a predecessor that has not noticed its partition.
    """

    def __init__(self) -> None:
        self._unchecked_until = self._takeover_until = float("-inf")

    def on_ready(self, now: float, *, has_synced: bool, has_replaced: bool) -> None:
        """A node with seeds has become ready. `has_replaced` is set if it found its predecessor gone."""
        if not has_synced:
            self._unchecked_until = float("inf")
        elif has_replaced:
            self._takeover_until = now + TAKEOVER_PERIOD

    def on_synced(self, now: float) -> None:
        """The node has met its cluster, where any rival soon learns of it."""
        self._unchecked_until = min(self._unchecked_until, now + CONFLICT_TIMEOUT)

    def adjust_seconds(self, in_sync_seconds: float, now: float, *, is_in_sync: bool) -> float:
        """Return the seniority of a node that has been in sync for this long."""
        if now < self._unchecked_until:
            return -2 * SENIORITY_MARGIN
        return in_sync_seconds + (TAKEOVER_SENIORITY if is_in_sync and now < self._takeover_until else 0)


def wins_id_conflict(own: float, rival: float | None, isolation_timeout: float) -> bool:
    """Whether a running node keeps its id against a running rival with a higher generation.

    A node that was replaced during a partition has only just caught up with its cluster. So has a restored copy that
    started alone. In both cases the other node is the one that the cluster knows as alive.

    Args:
        own: seconds for which this node has been in sync.
        rival: the same for the rival. None if its response was relayed, or it runs an earlier version.
        isolation_timeout: a node that has been in sync for longer than this has not just caught up.
    """
    return own > (isolation_timeout if rival is None else rival + SENIORITY_MARGIN)


def next_generation(store: Store, least: int, rng: random.Random) -> int:
    """Choose a new generation for the store's node.

    Args:
        store: has the node's previous generations.
        least: Unix time in milliseconds, which is nearly always above the previous generations.
        rng: the only source of randomness.
    """
    name = store.origin.node_id
    origins = {*store.coverage.origins(), *(record.origin for record in store.members().values())}
    latest = max([origin.generation for origin in origins if origin.node_id == name], default=0)
    # A node whose clock is far behind would otherwise reject its peers' generations as too far ahead.
    least = max([least, *(origin.generation - MAX_GENERATION_LEAD // 2 for origin in origins)])
    return generation_after(latest, least, rng)


def generation_after(latest: int, least: int, rng: random.Random) -> int:
    """Return `least` if it is above `latest`. Otherwise the wall clock is behind, so add a random step to `latest`."""
    return least if least > latest else latest + 1 + rng.randrange(_GENERATION_JITTER)


def check_generations(store: Store, origins: Iterable[Origin]) -> None:
    """Reject impossible generations, which the real owner of the node id would then have to exceed.

    Raises:
        RemoteError: a generation is more than `MAX_GENERATION_LEAD` ahead of both the local one and the wall clock. A
            node that has not joined yet accepts any.
    """
    own = store.origin.generation
    # A machine that first started without a clock has a generation from 1970, and keeps it once its clock is set.
    limit = max(own, store.unix_time * 1000) + MAX_GENERATION_LEAD
    for origin in origins:
        if own and origin.generation > limit:
            raise RemoteError(
                f"the generation of {origin} is more than 2^40 ahead of this node's ({own}); the whole message was "
                "rejected",
                reason=Reason.CLOCK_POISON,
            )


def check_writers(store: Store, origins: Iterable[Origin]) -> None:
    """Like `check_generations`, for the origins of writes. Also rejects generation 0, which never writes.

    Raises:
        RemoteError: an origin has generation 0. A node that joins under that id would mistake the write for its own.
    """
    origins = list(origins)
    check_generations(store, origins)
    for origin in origins:
        if not origin.generation:
            raise RemoteError(
                f"{origin} has no generation, so it cannot have made any writes; the whole message was rejected"
            )
