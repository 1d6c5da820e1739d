"""Clients that write and read continuously until SIGTERM: `python load.py ADDRESSES [WORKERS]`.

It logs each failed call, each read that differs from the write, and a total for each second. The last line is the
result as JSON. It needs only gossip_grpc, so that it can run next to a test or in a pod.

GOSSIP_CLUSTER_KEY_FILE names the cluster key, if there is one. Alternatively, GOSSIP_TOKEN_FILE names a token, and
GOSSIP_TLS_CA and GOSSIP_TLS_NAME the CA and the server name.
"""

import asyncio
import json
import os
import signal
import socket
import sys
import time
from collections import Counter
from pathlib import Path

from gossip_grpc import AsyncClient, CertificateFiles, ClusterKeyFile, GossipError

PAUSE = 0.05
"""Seconds between two calls of a worker."""


def connect(addresses: list[str]) -> AsyncClient:
    """A client configured from the environment."""
    key, token = os.environ.get("GOSSIP_CLUSTER_KEY_FILE"), os.environ.get("GOSSIP_TOKEN_FILE")
    if token:
        nodes = CertificateFiles(ca=os.environ["GOSSIP_TLS_CA"], name=os.environ["GOSSIP_TLS_NAME"])
        return AsyncClient(addresses, timeout=60, security=nodes, token=Path(token))
    return AsyncClient(addresses, timeout=60, security=ClusterKeyFile(key) if key else None)


async def work(name: str, addresses: list[str], seen: Counter[str], slowest: list[float], stop: asyncio.Event) -> None:
    """In a loop: increment the shared counter, write a key and read it back."""
    number, host = 0, socket.gethostname()  # keeps the keys of different pods apart
    async with connect(addresses) as client:
        while not stop.is_set():
            key, value = f"load/{host}/{name}/{number % 50}", str(number)
            for kind in ("add", "put", "get"):
                begun = time.monotonic()
                try:
                    if kind == "add":
                        await client.counter.add("load", 1)
                        seen["added"] += 1
                    elif kind == "put":
                        await client.kv.put(key, value)
                    elif (found := (await client.kv.get(key)).value) != value:
                        raise AssertionError(f"{key} is {found!r}, not {value!r}")
                except (GossipError, AssertionError) as error:
                    seen["failed"] += 1
                    print(f"{time.strftime('%T')} worker {name}: {kind} failed: {error}", flush=True)
                taken = time.monotonic() - begun
                slowest[0] = max(slowest[0], taken)
                seen["calls"] += 1
                await asyncio.sleep(PAUSE)
            number += 1


async def report(seen: Counter[str], slowest: list[float], stop: asyncio.Event) -> None:
    """Print each second's number of calls and its slowest call."""
    before, worst = 0, 0.0
    while not stop.is_set():
        await asyncio.sleep(1)
        print(f"{time.strftime('%T')} {seen['calls'] - before} calls, slowest {slowest[0]:.3f} s", flush=True)
        before, worst, slowest[0] = seen["calls"], max(worst, slowest[0]), 0.0
    seen["slowest_ms"] = round(1000 * max(worst, slowest[0]))


async def main(addresses: list[str], workers: int) -> None:
    """Run until SIGTERM, then print the verdict."""
    seen, slowest, stop = Counter[str](calls=0, failed=0, added=0), [0.0], asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(report(seen, slowest, stop))
        for number in range(workers):
            tasks.create_task(work(str(number), addresses, seen, slowest, stop))
    print(json.dumps(seen), flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1].split(","), int(sys.argv[2]) if len(sys.argv) > 2 else 4))
