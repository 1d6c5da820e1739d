"""A fetch survives a link on which data queues for longer than a ping may take."""

import asyncio
from contextlib import closing, suppress

from gossip_grpc import Node
from gossip_grpc.core.model.timeouts import LAN_TIMEOUTS
from tests.support.nodes import config

BYTES_PER_SECOND = 300_000
VALUE = "v" * 500


async def forward_slowly(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(ConnectionError):
        while data := await reader.read(32_768):
            writer.write(data)
            await asyncio.sleep(len(data) / BYTES_PER_SECOND)


async def test_a_join_through_a_slow_proxy_fetches_each_record_once() -> None:
    keys = int(2.5 * LAN_TIMEOUTS.ack * BYTES_PER_SECOND / len(VALUE))
    async with asyncio.timeout(120), Node(config("a", strategy="pull")) as seed:  # a push would bypass the proxy
        await seed.kv.put_many({f"k{number}": VALUE for number in range(keys)})

        async def forward_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            from_seed, to_seed = await asyncio.open_connection(*seed.peer_address.split(":"))
            await asyncio.gather(forward_slowly(reader, to_seed), forward_slowly(from_seed, writer))

        with closing(await asyncio.start_server(forward_connection, "127.0.0.1", 0)) as proxy:
            async with Node(config("b", join=[f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"])) as joiner:
                await joiner.wait_ready()
                assert (await joiner.status()).records == keys
                assert (await seed.status()).gossip.bytes_sent < 1.2 * keys * len(VALUE)
