"""The daemon, which lets two years pass at SIGUSR1, and then logs a census of its objects.

It has the daemon's collector settings, and freezes as often as a node with much data does. Only the scan for frozen
cycles is off, because it would hide a cycle until the heap has grown by a tenth. `SAFETY_TRACE=Record` makes the
census say what keeps the objects of that type.
"""

import asyncio
import functools
import gc
import json
import os
import reprlib
import signal
import sys
import time
from collections import Counter, OrderedDict, defaultdict, deque
from typing import Any

SKIPPED_SECONDS = 800 * 86_400.0

skipped = 0.0
_monotonic, _time, _time_ns = time.monotonic, time.time, time.time_ns
time.monotonic, time.time = lambda: _monotonic() + skipped, lambda: _time() + skipped
time.time_ns = lambda: _time_ns() + int(skipped * 1e9)

import uvloop  # noqa: E402  after the clocks

from gossip_grpc.cli import main  # noqa: E402
from gossip_grpc.core.conditions import lock_decider, lock_log  # noqa: E402
from gossip_grpc.node.bare_node import BareNode  # noqa: E402
from gossip_grpc.node.daemon import frozen_cycles, process  # noqa: E402
from gossip_grpc.node.discovery import catalog  # noqa: E402
from gossip_grpc.node.watch import key_log  # noqa: E402
from gossip_grpc.process.runtime import logs  # noqa: E402


class SkippingLoop(uvloop.Loop):
    def time(self) -> float:
        return super().time() + skipped


def trace_holders(objects: list[Any]) -> list[str]:
    """Describe a chain of references to one of the objects, to find what keeps it."""
    chain, seen = [objects[len(objects) // 2]], {id(objects)}
    while len(chain) < 7:
        seen |= {id(chain), id(chain[-1])}
        holder = next((one for one in gc.get_referrers(chain[-1]) if id(one) not in seen), None)
        if holder is None:
            break
        chain.append(holder)
    return [f"{type(one).__qualname__} {reprlib.repr(one)}" for one in chain]


def describe(container: Any) -> str:
    """`reprlib` would sort the whole container."""
    return reprlib.repr(next(iter(container)))[:60]


def take_census() -> dict[str, Any]:
    """Count what the daemon's own collections leave. The last log lines and bounded `lru_cache`s go first."""
    logs._recent_events.clear()  # noqa: SLF001
    gc.collect()
    gc.disable()
    gc.unfreeze()
    for cache in [one for one in gc.get_objects() if type(one) is functools._lru_cache_wrapper]:  # noqa: SLF001
        if cache.cache_info().maxsize is not None:
            cache.cache_clear()
    sys._clear_internal_caches()  # noqa: SLF001
    blocks = sys.getallocatedblocks()
    objects, traced = gc.get_objects(), os.environ.get("SAFETY_TRACE")
    types = {kind.__qualname__: count for kind, count in Counter(map(type, objects)).items()}
    containers = {dict, set, list, deque, Counter, OrderedDict, defaultdict}
    large = {id(one): (len(one), describe(one)) for one in objects if type(one) in containers and len(one) >= 100}
    found = [one for one in objects if type(one).__name__ == traced] if traced else []
    del objects
    holders = trace_holders(found) if len(found) > 50 else []
    del found
    gc.freeze()
    gc.enable()
    return {
        "blocks": blocks,
        "holders": holders,
        "large": large,
        "types": {name: count for name, count in types.items() if count >= 5},
    }


async def skip_and_count(node: BareNode) -> None:
    global skipped  # noqa: PLW0603  the clocks read it
    while any(node.running.budget.held):  # noqa: ASYNC110  abandoned calls end without an event
        await asyncio.sleep(0.05)
    for _ in range(3):  # a key expires, is released, and is purged
        skipped += SKIPPED_SECONDS / 3
        await asyncio.sleep(2 * node.config.gossip_interval)
        node.running.vitals.record_loop_lag(0.0)  # which paces the cleanups outside the core
    usage = node.engine.store.usage.by_type()
    records = {name: used.records for name, used in usage.items() if used.records and name != "members"}
    os.write(2, json.dumps({"event": "census", "records": records, **take_census()}).encode() + b"\n")


def on_signal(self: process.Process, number: signal.Signals) -> None:
    if number is signal.SIGUSR1:
        self._background.run("counting", functools.partial(skip_and_count, self._node), ends=True)
    else:
        handle_signal(self, number)


if __name__ == "__main__":
    handle_signal, process.Process._on_signal = process.Process._on_signal, on_signal  # noqa: SLF001
    process.run_loop = functools.partial(asyncio.run, loop_factory=SkippingLoop)
    process.SLOW_GC_SECONDS = 0.0
    frozen_cycles.GROWTH_SHARE = frozen_cycles.TIGHT_GROWTH_SHARE = 1e9
    key_log.LOG_LINGER_SECONDS = 0.2  # its timer does not notice the skipped time
    catalog.MAX_RECENT_CHANGES = lock_decider.MAX_PAST_HOLDERS = 8  # rings of names, which the first calls must fill
    lock_log.MAX_AWAITED_SUCCESSORS = 8
    main()
