"""Plans the paths over links on which a query, or a call that cannot go directly, reaches its members."""

import random
from collections import defaultdict
from collections.abc import Callable, Iterable

from gossip_grpc.core.view import MembershipView

MAX_TREE_DEPTH = 12
"""Members that are more links away are called directly."""


def plan_tree(membership: MembershipView, relays: Iterable[str], has_link: Callable[[str], object]) -> dict[str, str]:
    """Return the parent of each relay in a tree of shortest paths from this node, the nearest relays first."""
    rings, own = membership.monitors, membership.node_id
    usable = dict.fromkeys(name for name in relays if name in rings and name != own)
    neighbours: defaultdict[str, list[str]] = defaultdict(list)
    for name in usable:
        for monitor in filter(usable.__contains__, rings.monitors_of(name)):
            neighbours[name].append(monitor)
            neighbours[monitor].append(name)
    level = {name: own for name in usable if has_link(name)}
    parents = dict(level)
    for _ in range(MAX_TREE_DEPTH - 1):
        level = {child: name for name in level for child in neighbours[name] if child not in parents}
        parents |= level
    return parents


def plan_call(
    membership: MembershipView, target: str, has_link: Callable[[str], object], rng: random.Random
) -> dict[str, str]:
    """Like `plan_tree`, for a member that cannot be called directly. The path varies, since any link may be broken."""
    relays = [*filter(membership.directory.is_reachable, membership.directory.peers()), target]
    rng.shuffle(relays)
    # A link to the target may be as broken as the call, unless the target is at a site that can only dial out.
    detour = plan_tree(membership, relays, lambda name: name != target and has_link(name))
    return detour if target in detour and not membership.is_remote(target) else plan_tree(membership, relays, has_link)
