"""Two nodes keep a history. Node `a` is backed up, and recorded after a stop and after a kill."""

import asyncio
import time
from pathlib import Path
from typing import Any

from gossip_grpc import AsyncClient
from tests.compatibility.stored import read, read_history
from tests.compatibility.stored.recorders import RUNNING, YEARS, copy_directory
from tests.support.processes import NodeProcess, agree

KEYS = ("h/edited", "h/deleted", "h/ключ", "h/ttl", "h/displaced", "h/batch/host", "h/batch/port")


async def _start(folder: Path, name: str, *flags: str) -> NodeProcess:
    return await NodeProcess.start(
        *("--node-id", name, "--cluster", "compat", "--data-dir", str(folder / RUNNING / name)),
        *("--history-prefixes", "h/", *flags),
    )


async def _write_versions(client: AsyncClient) -> None:
    for value in ("first", "second", "third"):
        await client.kv.put("h/edited", value)
        await client.kv.put("h/ttl", value, ttl=YEARS)
        await client.kv.put_many({"h/batch/host": f"{value}.example", "h/batch/port": value})
    for odd in ("", b"", bytes(range(256)), "значение ✓ \0 nul\nnl"):
        await client.kv.put("h/ключ", odd)
    await client.kv.put("h/deleted", "needed again")
    await client.kv.delete("h/deleted")
    await client.kv.put("h/displaced", "from a")
    await client.kv.put("node/a", "bound to a", node_bound=True)
    await client.counter.add("visits", 3)
    await client.set.add("fruit", "apple", b"\x00\xff")


async def record_history(folder: Path) -> dict[str, Any]:
    """Write `history-stopped`, `history-killed` and `backup.db`, and return what a client read from each."""
    held: dict[str, Any] = {}
    a = await _start(folder, "a")
    b = await _start(folder, "b", "--join", a.peer_address)
    try:
        await agree([a, b], members=2)
        async with a.client() as one, b.client() as other:
            await _write_versions(one)
            await agree([a, b])
            await other.kv.put("h/displaced", "from b")
            await agree([a, b])
            (folder / "backup.db").write_bytes(b"".join([chunk async for chunk in one.backup()]))
            found = await read(one)
            held["backup"] = {part: found[part] for part in ("kv", "counter", "set")}
            b.terminate()
            await b.wait()
            held["history-stopped"] = await read_history(one, KEYS)
        a.terminate()
        await a.wait()
        copy_directory(folder / RUNNING / "a", folder / "history-stopped")
        a = await _start(folder, "a")
        await a.wait_for_log("ready")
        async with a.client() as one:
            await one.kv.put("h/edited", "before kill -9")
            await one.kv.delete("h/batch/port")
            held["history-killed"] = await read_history(one, KEYS)
        a.kill()
        await a.wait()
        copy_directory(folder / RUNNING / "a", folder / "history-killed")
    finally:
        await asyncio.gather(a.close(), b.close())
    return {"at": time.time(), **held}
