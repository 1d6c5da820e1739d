"""One sequential caller for latency.py: `python -m bench.caller KIND ADDRESS`.

Each line of standard input names an operation and a number of seconds. The reply is a line with the number of calls
made in that time, and their median latency in microseconds.
"""

import asyncio
import importlib
import json
import sys
import time
from collections.abc import Callable
from typing import Any

from gossip_grpc import AsyncClient, BlockingNode, Client, Config, Node

KEYS = 100
VALUE = "v" * 100
LIMIT = 10**9
"""Never reached, so that every call of `limit` is a write."""

Operations = dict[str, Callable[[str], Any]]


def _connect_redis(address: str) -> Operations:
    """Redis has no rate limiter. `limit` is compared with a bare INCR, the least that one needs."""
    client = importlib.import_module("redis").Redis.from_url(f"redis://{address}")
    client.mset({f"get/{number}": VALUE for number in range(KEYS)})
    return {
        "get": client.get,
        "put": lambda key: client.set(key, VALUE),
        "counter add": client.incr,
        "limit": client.incr,
    }


async def _connect(kind: str, address: str) -> Operations:
    """The address is a peer address for an embedded node, and a client address otherwise."""
    if kind == "redis-py":
        return _connect_redis(address)
    if kind == "mirror":
        return {"get": Client(address, timeout=60).kv.mirror("get/").get}
    api: Any
    if kind.endswith("Client"):
        api = (Client if kind == "Client" else AsyncClient)(address, timeout=60)
    else:
        config = Config(node_id=kind, join=(address,), peer_listen="127.0.0.1:0", client_listen="127.0.0.1:0")
        api = (Node if kind == "Node" else BlockingNode)(config)
        for step in (api.start, api.wait_ready):
            await step() if kind == "Node" else step()
    return {
        "get": api.kv.get,
        "put": lambda key: api.kv.put(key, VALUE),
        "counter add": api.counter.add,
        "limit": lambda key: api.counter.limit(key, LIMIT),
    }


async def main(kind: str, address: str) -> None:
    operations = await _connect(kind, address)
    is_async, clock = kind in ("Node", "AsyncClient"), time.perf_counter
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, seconds = json.loads(line)
        call, latencies = operations[name], []
        keys = [f"{name}/{number}" for number in range(KEYS)]
        end = clock() + seconds
        while clock() < end:
            for key in keys:
                start = clock()
                await call(key) if is_async else call(key)
                latencies.append(clock() - start)
        print(json.dumps([len(latencies), sorted(latencies)[len(latencies) // 2] * 1e6]), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
