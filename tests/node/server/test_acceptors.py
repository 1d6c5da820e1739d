"""Several gRPC servers on the client port behave like one."""

import asyncio
import socket
import ssl
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from gossip_grpc import AsyncClient, ConfigError, Node
from gossip_grpc.gen.gossip.v1 import counter_pb2, counter_pb2_grpc
from tests.process.security.test_security import Office, quick_looks  # noqa: F401  a fixture
from tests.support.engines import use_engine
from tests.support.nodes import allow_connections, config, until
from tests.support.processes import DEADLINE

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems use one server")

ACCEPTORS = 4


@pytest.fixture(autouse=True)
def only_grpcio_has_acceptors(monkeypatch: pytest.MonkeyPatch) -> None:
    use_engine(monkeypatch, "grpcio")


def port_of(node: Node) -> int:
    return int(node.client_address.rpartition(":")[2])


def count_listening_sockets(port: int) -> int:
    tables = [table for table in (Path("/proc/net/tcp"), Path("/proc/net/tcp6")) if table.exists()]
    rows = [line.split() for table in tables for line in table.read_text().splitlines()]
    return len({row[9] for row in rows if row[1].endswith(f":{port:04X}") and row[3] == "0A"})


async def add_on_new_connection(stack: AsyncExitStack, node: Node) -> int:
    channel = grpc.aio.insecure_channel(node.client_address, [("grpc.use_local_subchannel_pool", 1)])
    stub = counter_pb2_grpc.CounterServiceStub(await stack.enter_async_context(channel))
    return (await stub.Add(counter_pb2.CounterServiceAddRequest(key="n", amount=1), timeout=DEADLINE)).counter.value


@pytest.mark.real
async def test_all_servers_serve_the_same_node_and_release_the_port() -> None:
    async with Node(config(client_acceptors=ACCEPTORS)) as node, AsyncExitStack() as stack:
        await until(lambda: count_listening_sockets(port_of(node)) == ACCEPTORS)
        assert [await add_on_new_connection(stack, node) for _ in range(24)] == list(range(1, 25))
        address = node.client_address
    async with Node(config(client_listen=address)):
        pass


@pytest.mark.real
@pytest.mark.parametrize(("first", "second"), [(ACCEPTORS, ACCEPTORS), (ACCEPTORS, 1), (1, ACCEPTORS)])
async def test_a_second_node_cannot_listen_on_the_same_port(first: int, second: int) -> None:
    async with Node(config(client_acceptors=first)) as node:
        with pytest.raises(ConfigError, match=f"cannot listen on {node.client_address}: Address already in use"):
            await Node(config("b", client_listen=node.client_address, client_acceptors=second)).start()


@pytest.mark.real
@pytest.mark.parametrize(("first", "second"), [(ACCEPTORS, ACCEPTORS), (1, 1)])
async def test_a_second_node_cannot_listen_on_a_name_of_which_any_address_is_in_use(
    first: int, second: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = socket.getaddrinfo

    def resolve_both(host: str, *arguments: Any, **options: Any) -> list[Any]:
        hosts = ("127.0.0.2", "127.0.0.1") if host == "localhost" else (host,)
        return [found for each in hosts for found in resolve(each, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve_both)
    async with Node(config(client_acceptors=first)) as node:
        with pytest.raises(ConfigError, match="Address already in use"):
            await Node(config("b", client_listen=f"localhost:{port_of(node)}", client_acceptors=second)).start()


@pytest.mark.real
async def test_by_default_no_other_grpc_server_can_share_the_port(node: Node) -> None:
    server = grpc.aio.server(options=[("grpc.so_reuseport", 1)])
    with pytest.raises(RuntimeError):
        server.add_insecure_port(node.client_address)


@pytest.mark.real
async def test_the_servers_divide_the_connection_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    allow_connections(monkeypatch, ACCEPTORS)
    async with Node(config(client_acceptors=ACCEPTORS)) as node, AsyncExitStack() as stack:
        calls = [add_on_new_connection(stack, node) for _ in range(4 * ACCEPTORS)]
        results = await asyncio.gather(*calls, return_exceptions=True)
    assert 1 <= sum(isinstance(result, int) for result in results) <= ACCEPTORS


@pytest.mark.real
async def test_one_connection_can_use_the_whole_limit_of_waiting_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip_grpc.node.server.transport.listeners.MAX_QUEUED_CALLS", 300)
    async with Node(config(client_acceptors=ACCEPTORS)) as node:
        await node.wait_ready()
        with grpc.insecure_channel(node.client_address) as channel:
            add = counter_pb2_grpc.CounterServiceStub(channel).Add
            request = counter_pb2.CounterServiceAddRequest(key="n", amount=1)
            await asyncio.to_thread(add, request, timeout=DEADLINE)
            calls = [add.future(request, timeout=DEADLINE) for _ in range(300)]  # the node's loop is blocked meanwhile
            codes = await asyncio.to_thread(lambda: {call.code() for call in calls})
    assert codes == {grpc.StatusCode.OK}


@pytest.mark.real
async def test_a_unix_socket_has_one_server(tmp_path_factory: pytest.TempPathFactory) -> None:
    address = f"unix:{tmp_path_factory.mktemp('s')}/node"
    async with Node(config(client_listen=address, client_acceptors=ACCEPTORS)), AsyncClient(address) as client:
        await client.kv.put("k", "v")


@pytest.mark.real
@pytest.mark.usefixtures("quick_looks")
async def test_every_server_presents_a_renewed_certificate(tmp_path: Path) -> None:
    office = Office(tmp_path)
    settings, client = office.settings("a"), office.issue("client")
    async with Node(config("a", client_acceptors=ACCEPTORS, **settings)) as node:
        context = ssl.create_default_context(cafile=office.ca)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        context.load_cert_chain(client.cert, client.key)
        context.set_alpn_protocols(["h2"])

        async def read_certificate() -> bytes:
            _, writer = await asyncio.open_connection(
                "127.0.0.1", port_of(node), ssl=context, server_hostname="localhost"
            )
            certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
            writer.transport.abort()
            return certificate

        async with asyncio.timeout(DEADLINE):
            old = await read_certificate()
            office.settings("a")
            while await read_certificate() == old:  # noqa: ASYNC110  there is no event to wait for
                await asyncio.sleep(0.01)
            assert old not in [await read_certificate() for _ in range(20)]
