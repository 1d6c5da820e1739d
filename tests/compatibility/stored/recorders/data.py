"""Two nodes write every kind of data. Node `a` is recorded after a stop, and again after further writes and a kill."""

import asyncio
import time
from pathlib import Path
from typing import Any

from gossip_grpc import AsyncClient
from tests.compatibility.stored import WINDOW, read
from tests.compatibility.stored.recorders import RUNNING, YEARS, copy_directory
from tests.support.processes import NodeProcess, agree


async def _write(a: AsyncClient, b: AsyncClient) -> None:
    """Write every kind of data at both nodes."""
    await a.kv.put("empty", "")
    await a.kv.put("empty-bytes", b"")
    await a.kv.put("bin", bytes(range(256)))
    await b.kv.put("ключ/🗝 é", "значение ✓ \0 nul\nnl")
    await b.kv.put("kilobytes", "x" * 5_000)
    await b.kv.put("over", "first")
    await b.kv.put("over", "second")
    await b.kv.put("deleted", "x")
    await b.kv.delete("deleted")
    await a.kv.put("ttl/years", "kept", ttl=YEARS)
    await a.kv.put("node/a", "bound to a", node_bound=True)
    for amount in (1, 2, 3):
        await a.counter.add("visits", amount)
        await b.counter.add("visits", 10 * amount)
    await a.counter.add("big", 2**62)
    await b.counter.add("neg", -7)
    await a.counter.add("reset", 5)
    await a.counter.reset("reset")
    await a.counter.add("reset", 3)
    for number in range(12):
        await asyncio.gather(*(node.counter.add("once", 10, request_id=f"request-{number}") for node in (a, b)))
    await a.set.add("fruit", "apple", "pear", b"\x00\xff")
    await b.set.add("fruit", "plum")
    await b.set.remove("fruit", "pear")
    await b.set.add("online", "ada", ttl=YEARS)
    await a.set.add("online", "bob", node_bound=True)
    await a.counter.add("deleted", 5)
    await b.counter.add("revived", 5)
    for node, key in ((a, "deleted"), (b, "revived")):
        await node.counter.delete(key)
    await b.counter.add("revived", 2)
    await asyncio.gather(*(node.counter.add("hits", 7, window=WINDOW, request_id="once") for node in (a, b)))


async def record_data(folder: Path) -> dict[str, Any]:
    """Fill the directories `stopped` and `killed`, and return what a client read from each."""
    held = {}
    flags = ("--cluster", "stored", "--data-dir")
    a = await NodeProcess.start("--node-id", "a", *flags, str(folder / RUNNING / "a"))
    b = await NodeProcess.start("--node-id", "b", *flags, str(folder / RUNNING / "b"), "--join", a.peer_address)
    try:
        await agree([a, b], members=2)
        async with a.client() as one, b.client() as other:
            await _write(one, other)
            await agree([a, b])
            b.terminate()
            await b.wait()
            held["stopped"] = {"at": time.time(), **await read(one)}
        a.terminate()
        await a.wait()
        copy_directory(folder / RUNNING / "a", folder / "stopped")
        a = await NodeProcess.start("--node-id", "a", *flags, str(folder / RUNNING / "a"))
        await a.wait_for_log("ready")
        async with a.client() as one:
            for number in range(3):
                await one.kv.put(f"late/{number}", f"before kill -9 {number}")
            await one.counter.add("visits", 100)
            await one.kv.delete("late/0")
            held["killed"] = {"at": time.time(), **await read(one)}
        a.kill()
        await a.wait()
        copy_directory(folder / RUNNING / "a", folder / "killed")
    finally:
        await asyncio.gather(a.close(), b.close())
    return held
