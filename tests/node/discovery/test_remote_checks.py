"""A client on another machine cannot use a check to reach a third host, or to read a response."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Check
from gossip_grpc.node.discovery.check_plans import plan_check
from gossip_grpc.node.discovery.probes import CheckFailed
from tests.support.ports import stop_listening

INSTANCE, THIRD_HOST, REMOTE_CALLER, LOCAL_CALLER = "127.0.0.1", "127.0.0.2", "127.0.0.3", ""


@asynccontextmanager
async def serve(host, response):
    """Yield a server's port, and the list of its requests."""
    requests = []

    async def respond(reader, writer):
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(f"HTTP/1.1 {response}".encode())
        writer.close()

    server = await asyncio.start_server(respond, host, 0)
    try:
        yield server.sockets[0].getsockname()[1], requests
    finally:
        await stop_listening(server)


async def probe(port, caller):
    check = Check(id="web", target=f"http://{INSTANCE}:{port}/", follows_redirects=True)
    try:
        return (await plan_check(check, INSTANCE, port, caller).probe("")).output
    except CheckFailed as error:
        return str(error)


def test_a_target_on_a_third_host_is_rejected():
    with pytest.raises(LocalError, match=INSTANCE):
        plan_check(Check(id="web", target=f"http://{THIRD_HOST}/"), INSTANCE, 80, REMOTE_CALLER)


@pytest.mark.parametrize("caller", [REMOTE_CALLER, LOCAL_CALLER])
async def test_only_a_local_callers_check_follows_a_redirect_to_a_third_host(caller):
    async with (
        serve(THIRD_HOST, "200 OK\r\n\r\n") as (third_port, requests),
        serve(INSTANCE, f"302 Found\r\nlocation: http://{THIRD_HOST}:{third_port}/\r\n\r\n") as (port, _),
    ):
        await probe(port, caller)
    assert bool(requests) == (caller == LOCAL_CALLER)


@pytest.mark.parametrize("caller", [REMOTE_CALLER, LOCAL_CALLER])
async def test_only_a_local_callers_check_shows_the_body(caller):
    async with serve(INSTANCE, "503 Busy\r\ncontent-length: 7\r\n\r\nprivate") as (port, _):
        assert ("private" in await probe(port, caller)) == (caller == LOCAL_CALLER)
