"""Invariants, checked against the history of client operations.

Each checker is a function that yields violations as sentences. It relies only on the history (each write, and the
writes that its node had seen) and on its own ordering of records, so a bug in the core cannot mask itself. A node
*covers* a write if the write is in its version vector.

| check         | invariant                                                                                         |
| ------------- | ------------------------------------------------------------------------------------------------- |
| `reflection`  | I1: a node that covers a write holds it or a newer one, unless it was deleted and purged          |
| `invention`   | no node holds a record that was never written                                                     |
| `ghosts`      | a node that covers a deletion serves no value that the deleter had seen                           |
| `leases`      | a value with a TTL or bound to a node is visible exactly until it expires or its node is gone     |
| `counters`    | a counter is the sum of the covered increments, minus those that covered resets and voids cancel  |
| `deletes`     | a deleted counter keeps exactly the increments that no delete had seen                            |
| `folds`       | after convergence, folding has lost no increment, counted none twice, and undone no reset        |
| `windows`     | a window has all its increments, and no node admits a hit after it has seen the limit reached     |
| `requests`    | only increments with the same request id are deduplicated                                         |
| `sets`        | add wins: an element is present if it has a covered addition that no covered removal had seen     |
| `causality`   | a write wins over every write that its node had seen, and no two writes share a dot               |
| `clocks`      | a node's Lamport clock is at least that of every write it covers                                  |
| `bookkeeping` | fingerprints, counts and listings match the records                                               |
| `messages`    | no message exceeds 4 MiB                                                                          |
| `separation`  | no node has a write or a member of another cluster                                                |

The final checks run once every fault is repaired and the cluster has converged:

| check         | invariant                                                                                         |
| ------------- | ------------------------------------------------------------------------------------------------- |
| `convergence` | all nodes have the same version vector, fingerprint and data                                      |
| `durability`  | acknowledged writes are covered, unless their node lost its state before it replicated them       |
| `once`        | a node that knows several increments with one request id counts them once                         |
| `owners`      | a register with a single writer has that writer's last value                                      |
| `touches`     | no node shows a touch of a value that a deleter had seen                                          |
| `outages`     | with `busy=on`, no early purge has ended a touched key or brought a deleted one back              |
| `oblivion`    | if no node is missing, tombstones are purged after their retention                                |
| `freed`       | expired values and windows no longer take memory                                                  |
| `members`     | running nodes see each other alive, have reaped the rest, and are in sync if none is missing      |
| `services`    | all nodes list exactly the instances with an open call or a TTL that were not deregistered        |

monitor.py checks the invariants that span time. Violations named `invariants` come from the core's own checks
(core/replica/invariants.py), and name the first inconsistent record.
"""

from collections.abc import Callable, Iterator

from gossip_grpc.lab.sim.checkers.convergence import check_convergence, check_durability, check_freed, check_oblivion
from gossip_grpc.lab.sim.checkers.counters import (
    check_counters,
    check_deletes,
    check_folds,
    check_once,
    check_requests,
    check_windows,
)
from gossip_grpc.lab.sim.checkers.members import check_members, check_separation
from gossip_grpc.lab.sim.checkers.replication import (
    check_bookkeeping,
    check_causality,
    check_clocks,
    check_invention,
    check_messages,
    check_reflection,
)
from gossip_grpc.lab.sim.checkers.services import check_services
from gossip_grpc.lab.sim.checkers.truth import GroundTruth
from gossip_grpc.lab.sim.checkers.values import check_ghosts, check_leases, check_owners, check_sets, check_touches
from gossip_grpc.lab.sim.stops.checks import check_outages
from gossip_grpc.lab.sim.world import World

Check = Callable[[World, GroundTruth], Iterator[str]]

_ALWAYS: dict[str, Check] = {
    checker.__name__.removeprefix("check_"): checker
    for checker in (
        check_reflection,
        check_invention,
        check_ghosts,
        check_leases,
        check_counters,
        check_deletes,
        check_folds,
        check_windows,
        check_requests,
        check_sets,
        check_causality,
        check_clocks,
        check_bookkeeping,
        check_messages,
        check_separation,
    )
}

_AT_THE_END: dict[str, Check] = {
    checker.__name__.removeprefix("check_"): checker
    for checker in (
        check_convergence,
        check_durability,
        check_once,
        check_owners,
        check_touches,
        check_outages,
        check_oblivion,
        check_freed,
        check_members,
        check_services,
    )
}


def check_invariants(world: World) -> list[str]:
    """Violations of the invariants that must hold at all times."""
    return _run_checks(world, _ALWAYS)


def check_end(world: World) -> list[str]:
    """Violations of all invariants, including those that hold only after repair and convergence."""
    return _run_checks(world, _ALWAYS | _AT_THE_END)


def _run_checks(world: World, checks: dict[str, Check]) -> list[str]:
    truths = [GroundTruth(world, cluster) for cluster in dict.fromkeys(host.cluster for host in world.hosts.values())]
    return [
        f"{name}: {violation}"
        for truth in truths
        for name, checker in checks.items()
        for violation in checker(world, truth)
    ]
