"""Describes a node's current problems for `status`, `top` and the web UI. Most of them also have an alert."""

import time
from collections.abc import Iterator

from gossip_grpc.core.conditions.decider import join_names
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.model.limits import MAX_CLOCK_SKEW
from gossip_grpc.node.server.diagnostics.absent import list_offline_zones, list_stop_problems, list_voter_problems
from gossip_grpc.node.server.diagnostics.capacity import list_capacity_problems
from gossip_grpc.node.server.diagnostics.conditions import list_condition_problems
from gossip_grpc.node.server.diagnostics.health import health_of
from gossip_grpc.node.server.diagnostics.majority import describe_lost_majority
from gossip_grpc.node.server.diagnostics.missed_rotation import list_sites_with_old_key
from gossip_grpc.node.server.running_node import RunningNode

CERTIFICATE_WARNING_SECONDS = 3 * 86_400
"""A certificate that expires within this many seconds is long overdue for renewal."""

MAX_ROUND_AGE = 60.0
"""Seconds without a successful anti-entropy round that count as a problem. Rounds are normally far more frequent."""

MAX_UNCONFIRMED_AGE = 60.0
"""Seconds after which unconfirmed writes count as a problem at a node that is in sync. At any other they always do."""

FAILURE_DISPLAY_SECONDS = 600.0
"""Seconds for which a past failure is reported, such as that of a task which has restarted in the meantime."""


def list_problems(node: RunningNode, *, is_admin: bool = False) -> Iterator[str]:
    """Yield a sentence for each current problem, the most severe first."""
    engine, now = node.engine, node.driver.now()
    health = health_of(engine)
    voter_problems = list(list_voter_problems(engine))
    has_no_quorum = bool(engine.conditions.rules.list_missing_voters())
    if has_no_quorum:
        yield from voter_problems
    if not health.ready:
        yield f"This node rejects writes: it {health.description}."
    elif problem := engine.sync_state.problem:
        yield f"This node's data may be stale: it {problem}."
    if health.ready and (problem := describe_lost_majority(engine)):
        yield f"Jobs that need a majority do not run: this node {problem}."
    if node.disk.problem:
        yield f"The disk is failing, and new writes are rejected: {node.disk.problem}."
    yield from node.copies.retirements.describe(now)
    yield from _unconfirmed_problems(node)
    yield from _condition_problems(node)
    if not has_no_quorum:
        yield from voter_problems
    yield from _site_problems(node)
    yield from _task_problems(node)
    yield from _certificate_problems(node)
    yield from _file_problems(node)
    if node.vitals.slow_by:
        yield f"This node is slow, {node.vitals.slow_by:.2f} s late on average: it has too little CPU time."
    for resource, saturation in node.saturation.problems.items():
        culprit = node.saturation.culprits.get(resource) if is_admin else None
        yield f"This node is saturated: {saturation}." + (f" The busiest client is {culprit}." if culprit else "")
    yield from _clock_problems(node)
    yield from _write_order_problems(node)
    members = engine.store.members()
    dead = [name for name in sorted(members) if engine.view.membership.status(name) is MemberState.DEAD]
    alive = sum(engine.view.membership.status(name) is MemberState.ALIVE for name in members)
    if len(dead) > 1:  # a single one is obvious from the member list
        yield f"{len(dead)} members appear dead: {join_names(dead)}. If they are running, the network is partitioned."
    yield from list_stop_problems(engine)
    for peer, error in node.driver.errors.list_recent():
        if not (health.ready and error.startswith("UNAVAILABLE")):  # the member list shows unreachable peers
            yield f"The peer at {peer}: {error}"
    last = engine.view.scheduler.last_success
    if alive > 1 and last is not None and now - last[0] > MAX_ROUND_AGE:
        yield f"This node has completed no anti-entropy round for {now - last[0]:.0f} s."
    yield from list_capacity_problems(engine)


def _unconfirmed_problems(node: RunningNode) -> Iterator[str]:
    max_age = MAX_UNCONFIRMED_AGE if node.sync_state.is_in_sync else 0.0
    if not node.engine.ready or node.driver.now() - node.started < max_age:
        return  # the node has yet to learn what its peers hold
    at_node, at_site = node.unconfirmed.count_only_at_node(), node.unconfirmed.count_only_at_site()
    if node.unconfirmed.is_alone_again():
        at_node = None
    is_same = at_node is not None and at_site is not None and at_node.writes == at_site.writes
    places = {"node": at_node} if is_same else {"node": at_node, "site": at_site}
    for place, found in places.items():
        if found is not None and found.writes and found.age >= max_age:
            writes = "1 write exists" if found.writes == 1 else f"{found.writes:,} writes exist"
            since = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(time.time() - found.age))
            yield f"{writes} only at this {place}, since {since}. Losing the {place} would lose that data."


def _condition_problems(node: RunningNode) -> Iterator[str]:
    yield from list_condition_problems(node.engine, node.driver.now())


def _site_problems(node: RunningNode) -> Iterator[str]:
    engine = node.engine
    offline = list_offline_zones(engine)
    if not offline or not engine.ready:
        return
    subject = "1 site is" if len(offline) == 1 else f"{len(offline)} sites are"
    yield f"{subject} unreachable: {join_names([zone or '(no zone)' for zone in offline])}."
    warn_before = node.driver.now() - min(node.config.tombstone_retention, node.config.reap_after) / 2
    overdue = set()
    for name, record in engine.store.members().items():
        info, zone = engine.view.membership.member_info(name), member_of(record).zone
        died_at = info.gone_at if info is not None and not member_of(record).is_final else None
        if zone in offline and died_at is not None and died_at < warn_before:
            overdue.add(zone)
    if overdue:
        yield (
            f"The absence of {join_names(sorted(overdue))} has lasted over half of tombstone_retention or reap_after. "
            "Beyond those, a delete can lose against an older put, and the site is no longer listed. Restore the link, "
            "or raise both settings on all nodes."
        )


def _write_order_problems(node: RunningNode) -> Iterator[str]:
    order = node.engine.view.write_order
    if not order.is_hybrid or order.is_by_time:
        return
    if not order.is_wall_clock_trusted and node.vitals.wrong_clocks():
        return  # already reported, as a wrong clock
    if order.logical_members:
        cause = (
            f"these members have clock = logical: {join_names(sorted(order.logical_members))}."
            " Restart them without it, or remove those that are permanently gone with `gossip-grpc members forget`"
        )
    elif not order.is_wall_clock_trusted:
        cause = "this node's wall clock disagrees with its peers' clocks. Check NTP"
    else:
        cause = (
            f"the Lamport clock is {order.clock_lead:,.0f} s ahead of this node's wall clock. A node's clock was "
            "ahead, or this one is behind. The order by time returns once wall time has caught up"
        )
    yield f"The later of two concurrent writes may lose, because {cause}."


def _file_problems(node: RunningNode) -> Iterator[str]:
    if node.journal is not None and node.journal.is_failing:
        yield "The history is failing or hangs, so this node may be unable to undo changes. Check its log and its disk."
    for file in sorted(node.driver.background.rejected_files):
        if error := node.certificates.reload_errors.get(file):
            yield f"New TLS files were rejected, so the previous ones still apply: {error}. Correct {file}."
        else:  # any client may read this, and the error may quote the file
            yield f"A change to {file} was rejected, so the previous version still applies. The log has the error."


def _task_problems(node: RunningNode) -> Iterator[str]:
    for work, failed in sorted(node.driver.background.failures.items()):
        if failed.count and failed.age() < FAILURE_DISPLAY_SECONDS:
            times = "once" if failed.count == 1 else f"{failed.count} times"
            yield f"An unexpected error has interrupted {work} {times}: {failed.error}. The log has the traceback."


def _certificate_problems(node: RunningNode) -> Iterator[str]:
    if zones := list_sites_with_old_key(node):
        yield (
            f"The cluster key file has changed since the last contact with {join_names(zones)}. A site that has "
            "missed a key rotation is rejected in the TLS handshake. Check that it has the current key file."
        )
    for listener, expires in node.certificates.expiry_times().items():
        left = expires - time.time()
        if left < 0:
            yield f"The certificate for {listener}s has expired: no {listener} can connect any more."
        elif left < CERTIFICATE_WARNING_SECONDS:
            yield f"The certificate for {listener}s expires in {left / 3600:.0f} hours."


def _clock_problems(node: RunningNode) -> Iterator[str]:
    for name, seconds in sorted(node.vitals.wrong_clocks().items()):
        side = "ahead" if seconds > 0 else "behind"
        rejects = name == node.config.node_id and abs(seconds) > MAX_CLOCK_SKEW
        consequence = ", so it rejects calls with a TTL or a window" if rejects else ""
        yield f"The clock of {name} is {abs(seconds):,.0f} s {side}{consequence}. Check its NTP service."
