"""One process of the benchmarks in hits.py, which hits a limit through the `limits` library.

Each input line is a JSON list with the arguments of `run_load`, and each output line is its result.
"""

from __future__ import annotations

import json
import sys
import time

from limits import parse, storage, strategies

import gossip_grpc.integrations.limits  # noqa: F401  registers the URI schemes


def run_load(limiter: strategies.RateLimiter, limit: str, prefix: str, keys: int, hits: int, rate: float) -> int:
    """Hit the keys in turn, at most `rate` times a second. Returns how many hits were admitted."""
    item, started, admitted = parse(limit), time.monotonic(), 0
    for number in range(hits):
        if (delay := started + number / rate - time.monotonic()) > 0.001:
            time.sleep(delay)
        admitted += limiter.hit(item, f"{prefix}.{number % keys}")
    return admitted


if __name__ == "__main__":
    fixed_window = strategies.FixedWindowRateLimiter(storage.storage_from_string(sys.argv[1]))
    for line in sys.stdin:
        print(run_load(fixed_window, *json.loads(line)), flush=True)
