"""Sends each transaction to three nodes concurrently, and kills one of them. Every node still receives each once.

A simulation then compares the cost with other ways to broadcast transactions.

make use-case NAME=transactions
"""

import asyncio
import random
import sys
from collections import Counter
from contextlib import AsyncExitStack, aclosing, suppress
from hashlib import sha256
from math import isqrt

from flooding import SECONDS, spread

from gossip_grpc import AsyncClient, GossipError
from gossip_grpc.core.messages import Records
from gossip_grpc.lab.demo.nodes import NodeProcesses
from gossip_grpc.lab.sim.trees import TreeNetwork, ring_links

SIZE, HASH = 250, 32
"""Bytes of a transaction, and of its hash."""

AT_ONCE = 50
"""Transactions in flight at the same time."""


async def send(transaction: bytes, nodes: list[AsyncClient]) -> None:
    """Publish as a wallet does: to several nodes concurrently, of which one must succeed."""
    name = sha256(transaction).hexdigest()
    calls = [node.event.publish("transactions", transaction, request_id=name) for node in nodes]
    answers = await asyncio.gather(*calls, return_exceptions=True)
    if all(isinstance(answer, GossipError) for answer in answers):
        raise ConnectionError(f"no node has taken the transaction: {answers}")


async def receive(node: AsyncClient, ends: int, count: int) -> Counter[str]:
    """Subscribe at one node for up to five minutes. Returns how often each transaction arrived."""
    received: Counter[str] = Counter()
    with suppress(TimeoutError):
        async with asyncio.timeout(300), aclosing(node.event.subscribe("transactions", "end", retained=True)) as events:
            async for told in events:
                if told.event is not None and told.event.topic == "transactions":
                    received[told.event.request_id] += 1
                elif told.event is not None:
                    ends -= 1
                # Events are ordered only per node, so those of the killed node may arrive after all end markers.
                if ends == 0 and len(received) == count:
                    break
    return received


async def real_nodes(count: int) -> bool:
    """Returns whether every surviving node received each transaction exactly once."""
    transactions = [random.randbytes(SIZE) for _ in range(count)]
    async with NodeProcesses(5) as nodes, AsyncExitStack() as wallet:
        await nodes.start("n1")
        await asyncio.gather(*map(nodes.start, nodes.names[1:]))
        receiving = [asyncio.create_task(receive(nodes.client(name), 4, count)) for name in nodes.names[:4]]
        ways = []
        for name in nodes.names:
            await nodes.client(name).event.publish("start", "")  # it waits until the node is ready
            client = AsyncClient(nodes.client(name).address, timeout=60, retries=False)
            ways.append(await wallet.enter_async_context(client))
        for first in range(0, count, AT_ONCE):
            some = transactions[first : first + AT_ONCE]
            sending = asyncio.gather(*(send(one, [ways[4], *random.sample(ways[:4], 2)]) for one in some))
            if first == count // 2:
                await asyncio.sleep(0)  # let the calls start
                await nodes.kill("n5")
            await sending
        for name in nodes.names[:4]:
            await nodes.client(name).event.publish("end", "")
        results = [await received for received in receiving]
    print(f"{count} transactions, each sent to three of five nodes at once; one node is killed")
    for name, received in zip(nodes.names, results, strict=False):
        print(f"  {name} got {len(received)} transactions, {received.total() - len(received)} of them twice")
    return all(received == Counter(sha256(one).hexdigest() for one in transactions) for received in results)


def costs(nodes: int, at_once: int, count: int = 20) -> dict[str, tuple[float, float]]:
    """For each broadcast method: the full transactions and the hashes that a node sends per transaction."""
    rng = random.Random(7)
    links = sorted(ring_links(nodes))
    found = {}
    for way, whole in {"flooding": lambda links: links, "hashes first": lambda _: 0, "Ethereum": isqrt}.items():
        sent = [spread(links, rng.sample(range(nodes), at_once), whole, rng) for _ in range(count)]
        found[way] = sum(wholes for wholes, _ in sent), sum(names for _, names in sent)
    network = TreeNetwork(links, latency=SECONDS)  # it runs the code of real nodes
    wallets = rng.sample(range(nodes), 10)
    for node in wallets:
        network.write(node)  # the first write of a node makes its tree
        network.run(1)
    network.copies.clear()
    network.messages.clear()
    for _ in range(count):
        for node in rng.sample(wallets, at_once):
            network.write(node)
        network.run(1)
    found["gossip-grpc"] = network.copies.total(), network.messages.total() - network.messages[Records]
    return {way: (wholes / count / nodes, names / count / nodes) for way, (wholes, names) in found.items()}


def main(count: int) -> int:
    is_right = asyncio.run(real_nodes(count))
    for at_once in (1, 3):
        print(f"\n{at_once} of 200 nodes get a transaction at once; then each node sends, on average")
        for way, (wholes, names) in costs(200, at_once).items():
            size = wholes * SIZE + names * HASH
            print(f"  {way:12} {wholes:5.2f} transactions {names:5.2f} hashes {size:6,.0f} bytes")
    return 0 if is_right else 1


if __name__ == "__main__":
    sys.exit(main(100 if "--quick" in sys.argv else 1000))
