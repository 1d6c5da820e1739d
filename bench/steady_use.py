"""Three real nodes under a memory cap, which serve locks and login sessions while they are filled and emptied.

`python -m bench.steady_use [MINUTES]` prints the resident memory after each step. It fails if a node dies, a logout is
undone, or a later peak of the memory is a fifth above the first one. It needs Linux, for `prlimit`.
"""

import asyncio
import socket
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.cluster import NodeProcess
from gossip_grpc.client import AsyncClient, GossipError

NAMES = "a", "b", "c"
MEMORY_CAP = 256 << 20
FILLS, BATCH_SIZE, CALLERS = 3, 1_000, 4
SESSION_TTL, MAX_LAG = 60, 60
TIMED_WRITES = 3_000


class Run:
    """The nodes, and what their clients have seen."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.counts = Counter[str]()
        self.logged_out: list[str] = []
        self.nodes: dict[str, NodeProcess] = {}
        self.started = time.monotonic()
        with ExitStack() as held:
            listeners = [held.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in 2 * NAMES]
            addresses = [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
        self.peers, self.addresses = (
            dict(zip(NAMES, addresses[:3], strict=True)),
            dict(zip(NAMES, addresses[3:], strict=True)),
        )
        self.clients = [AsyncClient(address, timeout=30.0, sessions=False) for address in self.addresses.values()]

    async def start_node(self, name: str) -> None:
        settings = {
            "peer_listen": self.peers[name],
            "client_listen": self.addresses[name],
            "data_dir": self.folder / name,
            "initial_voters": ",".join(NAMES),
        }
        node = self.nodes[name] = NodeProcess(name, list(self.peers.values()), settings)
        node.wrapper = "prlimit", f"--data={MEMORY_CAP}", f"--stack={1 << 20}"  # stacks count towards the cap
        await node.start()

    async def run_command(self, *words: str) -> None:
        command = sys.executable, "-m", "gossip_grpc", *words, "--timeout=300s", f"--address={self.addresses['a']}"
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.DEVNULL)
        if await process.wait():
            raise RuntimeError(f"`{' '.join(words)}` has failed")

    async def wait_for_agreement(self) -> None:
        """Wait until all nodes have a new write, and so what came before it."""
        mark = str(time.monotonic())
        async with asyncio.timeout(600):
            while True:
                with suppress(GossipError):
                    await self.clients[0].kv.put("mark", mark.zfill(30))
                    await asyncio.sleep(2)  # for the replicas
                    values = [(await client.kv.get("mark")).value for client in self.clients]
                    if set(values) == {mark.zfill(30)} and all([(await one.status()).ready for one in self.clients]):
                        return
                await asyncio.sleep(1)

    async def report(self, step: str) -> int:
        """Print the nodes' memory, and return the highest."""
        resident = [node.memory_bytes() for node in self.nodes.values()]
        status = await self.clients[0].status()
        data = (status.limits["max_data_bytes"].used or 0) >> 20
        minutes = (time.monotonic() - self.started) / 60
        sys.stdout.write(
            f"{minutes:4.0f} min  {step:10} resident {[size >> 20 for size in resident]} MiB,"
            f" data {data} MiB, {status.records} records, {status.tombstones} tombstones; {dict(self.counts)}\n"
        )
        return max(resident)

    async def repeat(self, work: Callable[[str], Awaitable[None]], caller: int) -> None:
        for number in count():
            try:
                await work(f"{caller}-{number}")
            except GossipError as error:  # a node is full, or restarts
                self.counts[str(error.reason)] += 1
                await asyncio.sleep(1)

    async def lock_an_order(self, name: str) -> None:
        async with self.clients[hash(name) % 3].lock(f"order/{name}", wait=30):
            self.counts["locks"] += 1

    async def log_in_and_out(self, name: str) -> None:
        """The logout races with a touch at each other node."""
        key, first = f"session/{name}", hash(name) % 3
        await self.clients[first].kv.put(key, "ann", ttl=SESSION_TTL)
        others = [client for index, client in enumerate(self.clients) if index != first]
        await others[0].kv.touch(key, 2 * SESSION_TTL)
        deleted, *_ = await asyncio.gather(
            self.clients[first].kv.delete(key), *[client.kv.touch(key, 86_400) for client in others]
        )
        self.counts["sessions"] += 1
        self.logged_out += [key] if deleted else []

    async def check_logouts(self) -> None:
        """An undone logout would be visible for a day, and a node that is only behind gets the delete soon."""
        logged_out = set(self.logged_out)
        await asyncio.sleep(10)  # a late touch needs time to undo a logout
        await self.wait_for_agreement()
        for waited in count(0, 5):
            shown = [
                one.key for client in self.clients async for one in client.kv.list("session/") if one.key in logged_out
            ]
            if not shown:
                return
            sys.stdout.write(f"after {waited} s more, the nodes still show {len(shown)} of the ended sessions\n")
            if waited >= MAX_LAG:
                raise RuntimeError(f"logouts are undone, such as that of {shown[0]}")
            await asyncio.sleep(5)

    async def fill_and_empty(self, cycle: int) -> int:
        """Return the highest resident memory."""
        try:
            for first in count(0, BATCH_SIZE):
                await self.clients[0].kv.put_many({f"fill/{cycle}/{first + at:08}": "1" for at in range(BATCH_SIZE)})
        except GossipError as error:
            if error.reason != "RECORD_LIMIT":
                raise
        await self.wait_for_agreement()
        peaks = [await self.report("full")]
        await self.run_command("backup", str(self.folder / "backup.db"), "--force")
        peaks.append(await self.report("backed up"))
        await self.nodes[NAMES[cycle]].kill()
        await self.start_node(NAMES[cycle])
        await self.wait_for_agreement()
        await self.lock_an_order(f"when-full-{cycle}")
        peaks.append(await self.report("restarted"))
        await self.run_command("kv", "delete", "--prefix", "fill/", "--yes")
        await self.check_logouts()
        peaks.append(await self.report("emptied"))
        return max(peaks)

    async def compare_touch_with_put(self) -> None:
        """Print the CPU time of all nodes for each write, in turns, because the machine's speed varies."""
        client, seconds = self.clients[0], {"put": 0.0, "touch": 0.0}
        keys = [f"timed/{number}" for number in range(20)]
        for turn in range(TIMED_WRITES // len(keys)):
            for name in "put", "touch":
                before = sum(node.cpu_seconds() for node in self.nodes.values())
                calls = (
                    client.kv.put(key, "x" * 200, ttl=60) if name == "put" else client.kv.touch(key, 90 + turn)
                    for key in keys
                )
                await asyncio.gather(*calls)
                await asyncio.sleep(0.05)  # for the replicas
                seconds[name] += sum(node.cpu_seconds() for node in self.nodes.values()) - before
        sys.stdout.write(f"a touch takes {seconds['touch'] / seconds['put']:.2f} times the CPU of a put with a TTL\n")


async def main(minutes: float) -> None:
    with TemporaryDirectory() as folder:
        run, peaks = Run(Path(folder)), []
        callers: list[asyncio.Task[None]] = []
        try:
            await asyncio.gather(*map(run.start_node, NAMES))
            await run.wait_for_agreement()
            await run.compare_touch_with_put()
            works = run.lock_an_order, run.log_in_and_out
            callers = [asyncio.create_task(run.repeat(work, caller)) for work in works for caller in range(CALLERS)]
            for cycle in range(FILLS):
                peaks.append(await run.fill_and_empty(cycle))
                await asyncio.sleep(run.started + 60 * minutes * (cycle + 1) / FILLS - time.monotonic())
                await run.report("steady")
            await run.check_logouts()
        finally:
            for caller in callers:
                caller.cancel()
            await asyncio.gather(*callers, return_exceptions=True)
            await asyncio.gather(*[one.close() for one in run.clients], *[node.kill() for node in run.nodes.values()])
    sys.stdout.write(
        f"no logout of {len(run.logged_out)} was undone; the peaks: {[peak >> 20 for peak in peaks]} MiB\n"
    )
    if max(peaks) > 1.2 * peaks[0]:
        raise RuntimeError("the memory has grown")


if __name__ == "__main__":
    asyncio.run(main(float(sys.argv[1]) if sys.argv[1:] else 60.0))
