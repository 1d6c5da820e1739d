"""An asyncio object that needs `async with` says so if it was never started."""

import pytest

from gossip_grpc import AsyncClient, Node
from gossip_grpc.client.streaming import background_stream
from tests.support.nodes import config, until


@pytest.fixture
async def client():
    async with Node(config()) as node, AsyncClient(node.client_address) as opened:
        yield opened


def list_warnings(caplog):
    return [text.partition(" has not been started")[0] for text in caplog.messages if "`async with`" in text]


async def test_a_registration_says_so_when_it_is_used(client, caplog):
    registration = client.register("shop", 80)
    with pytest.raises(AttributeError, match="async with"):
        _ = registration.instance
    await registration.drain(0)
    assert list_warnings(caplog) == ["the registration of shop at port 80"]


async def test_an_object_that_nothing_uses_warns_unless_it_is_started_or_closed(client, caplog, monkeypatch):
    monkeypatch.setattr(background_stream, "UNSTARTED_WARNING_DELAY", 0.01)
    await client.kv.mirror("closed/").close()
    channel = client.channel("shop")
    async with client.kv.mirror("started/") as started:
        assert not started
        client.register("shop", 80)
        client.query.respond("version", str)
        client.kv.mirror("flags/", on_change=print)
        await until(lambda: len(list_warnings(caplog)) >= 3)
    await channel.close()
    expected = ["the mirror of flags/", "the registration of shop at port 80", "the responder for version"]
    assert sorted(list_warnings(caplog)) == expected
