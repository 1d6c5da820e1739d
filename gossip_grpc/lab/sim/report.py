"""The statistics of a simulated world, as JSON."""

from collections import Counter
from dataclasses import asdict
from typing import Any

from gossip_grpc.lab.sim.stats import KINDS, percentile
from gossip_grpc.lab.sim.world import World


def node_seconds(world: World) -> float:
    """The total running time of all nodes, in seconds."""
    return sum((world.now if life.end is None else life.end) - life.start for life in world.history.lives)


def build_report(world: World) -> dict[str, Any]:
    """The statistics of a world as JSON. Times are virtual seconds. Rates are per node and second of uptime."""
    stats, history = world.stats, world.history
    seconds = node_seconds(world) or 1.0
    spreads = stats.spreads
    times = sorted(spread.agreed_at - spread.time for spread in spreads if spread.agreed_at is not None)
    traffic = {}
    for kind, (requests, out), (answers, back) in zip(KINDS, stats.requests, stats.answers, strict=True):
        traffic[kind] = {
            "requests": requests,
            "request_bytes": out,
            "answers": answers,
            "answer_bytes": back,
            "messages_per_node_second": (requests + answers) / seconds,
            "bytes_per_node_second": (out + back) / seconds,
        }
    requests = sum(count for count, _ in stats.requests)
    return {
        "title": world.schedule.title,
        "seed": world.seed,
        "seconds": world.now,
        "nodes": len(world.hosts),
        "live": len(world.live_hosts()),
        "agreed": world.has_converged(),
        "writes": {
            "acknowledged": sum(write.is_acknowledged for write in history.writes),
            "refused": dict(sorted(Counter(write.outcome for write in history.writes if write.is_rejected).items())),
            "agreed": len(times),
            "never_agreed": len(spreads) - len(times),
        },
        "time_to_agreement": {
            "median": percentile(times, 0.5),
            "p99": percentile(times, 0.99),
            "max": times[-1] if times else None,
        },
        "traffic": traffic,
        "messages_per_node_second": stats.messages / seconds,
        "bytes_per_node_second": stats.bytes / seconds,
        "calls_per_write": requests / len(spreads) if spreads else None,
        "lost_messages": stats.lost,
        "largest_message": world.largest_message,
        "rounds": [asdict(sample) | {"bytes": dict(zip(KINDS, sample.bytes, strict=True))} for sample in stats.samples],
        "failures": world.failures,
    }
