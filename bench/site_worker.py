"""One worker of the benchmarks in sites.py. Each input line has the arguments of `run_load` as JSON."""

import json
import random
import sys
import time
from itertools import accumulate

from limits import parse, storage, strategies

USER_COUNT = 5_000


def run_load(limiter: strategies.RateLimiter, limit: str, rate: float, seconds: float) -> list[float]:
    """Hit at random times, for users with Zipf popularity. Prepares, waits for a line, and returns the latencies."""
    weights = list(accumulate(1 / (rank + 10) for rank in range(USER_COUNT)))
    users = random.choices(range(USER_COUNT), cum_weights=weights, k=round(rate * seconds))
    times, item, run, latencies = sorted(random.uniform(0, seconds) for _ in users), parse(limit), _wait_for_line(), []
    started = time.perf_counter()
    for user, due in zip(users, times, strict=True):
        if (delay := started + due - time.perf_counter()) > 0.001:
            time.sleep(delay)
        if (before := time.perf_counter()) > started + seconds + 0.1:
            break
        limiter.hit(item, f"10.{run}.{user}")
        latencies.append(time.perf_counter() - before)
    _wait_for_line()
    return latencies


def _wait_for_line() -> str:
    print(flush=True)
    return input()


if __name__ == "__main__":
    if sys.argv[1].startswith("gossip"):
        import gossip_grpc.integrations.limits  # noqa: F401  registers the URI schemes
    fixed_window = strategies.FixedWindowRateLimiter(storage.storage_from_string(sys.argv[1]))
    fixed_window.hit(parse("100/minute"), "warm-up")
    print(flush=True)
    for line in sys.stdin:
        print(json.dumps(run_load(fixed_window, *json.loads(line))), flush=True)
