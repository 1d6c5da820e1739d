"""What only clients have: configuration from the environment, retries of idempotent writes, and the first burst."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import create_autospec

import grpc
import pytest

from gossip_grpc import AsyncClient, Client, ConfigError, InvalidArgumentError, Node, UnavailableError
from gossip_grpc.client import upload
from gossip_grpc.client.transport.pipeline import call_queue, stream_pool
from gossip_grpc.gen.gossip.v1 import discovery_pb2, kv_pb2
from gossip_grpc.process.security import cluster_key
from tests.client.facade import Facade
from tests.client.fake_node import Fault, serving
from tests.support.nodes import cluster, config
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE
from tests.support.timing import lengthen

both_clients = pytest.mark.parametrize("kind", [Client, AsyncClient])


@pytest.mark.real
@both_clients
async def test_from_env_reads_the_variables_of_the_command_line(
    kind: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = tmp_path / "cluster.key"
    key.write_text(cluster_key.new_key())
    key.chmod(0o600)
    async with Node(config(cluster_key_file=str(key))) as node:
        absent = closed_port()
        monkeypatch.setenv("GOSSIP_ADDRESS", f'"{absent}, grpc://{node.client_address}"')
        monkeypatch.setenv("GOSSIP_CLUSTER_KEY_FILE", str(key))
        monkeypatch.setenv("GOSSIP_TOKEN_FILE", "")
        async with Facade(kind.from_env(timeout=99), is_blocking=kind is Client) as client:
            assert (client.raw.addresses, client.raw.timeout) == ((absent, node.client_address), 99)
            assert (await client.status()).node_id == "a"
        async with Facade(kind(), is_blocking=kind is Client) as client:
            assert (client.raw.addresses, (await client.status()).node_id) == ((absent, node.client_address), "a")


def test_a_client_with_an_address_sends_no_token_of_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_TOKEN", "secret")
    monkeypatch.setenv("GOSSIP_ADDRESS", "203.0.113.1:7947")
    with pytest.raises(InvalidArgumentError, match="token"):  # it would travel without TLS
        Client()
    with Client("203.0.113.2:7947") as client:
        assert client.addresses == ("203.0.113.2:7947",)


@pytest.mark.parametrize(
    "variable", ["GOSSIP_ADDRESS", "GOSSIP_TOKEN_FILE", "GOSSIP_TLS_CA", "GOSSIP_CLUSTER_KEY_FILE"]
)
def test_from_env_rejects_an_unusable_variable(variable: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(variable, str(tmp_path / "missing"))
    with pytest.raises(ConfigError, match="missing"):
        Client.from_env()


async def test_a_client_rejects_a_channel_of_the_other_kind_and_a_path_as_security() -> None:
    with grpc.insecure_channel(closed_port()) as blocking, pytest.raises(InvalidArgumentError, match="channel"):
        AsyncClient(channel=blocking)  # type: ignore[arg-type]
    async with grpc.aio.insecure_channel(closed_port()) as asynchronous:
        with pytest.raises(InvalidArgumentError, match="channel"):
            Client(channel=asynchronous)  # type: ignore[arg-type]
    with pytest.raises(InvalidArgumentError, match="ClusterKeyFile"):
        Client(security="cluster.key")  # type: ignore[arg-type]


@both_clients
@pytest.mark.parametrize("write", [("put", "k", "v"), ("delete", "k")], ids=["put", "delete"])
async def test_a_write_with_an_unknown_outcome_is_retried_only_if_it_is_idempotent(
    kind: type, write: tuple[str, ...], node: Node
) -> None:
    with serving() as dying:
        for request in (kv_pb2.KeyValueServicePutRequest, kv_pb2.KeyValueServiceDeleteRequest):
            dying.answers[request] = Fault(grpc.StatusCode.UNAVAILABLE, "Socket closed")

        async def send(**options: bool) -> None:
            made = kind([dying.address, node.client_address], shuffle=False)
            async with Facade(made, is_blocking=kind is Client) as client:
                await getattr(client.kv, write[0])(*write[1:], **options)

        with pytest.raises(UnavailableError, match="may have taken effect"):
            await send()
        await send(idempotent=True)
        assert len(dying.requests) == 2


async def test_the_session_of_an_upload_covers_the_writes_at_every_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upload, "MAX_CALL_BYTES", 1)  # each entry has a call of its own, made when the next one arrives
    async with cluster(2) as (a, b), AsyncClient([a.client_address, b.client_address], shuffle=False) as client:

        async def entries() -> AsyncIterator[tuple[str, str]]:
            yield "first", ""
            yield "second", ""
            await a.stop()
            await client.status()

        written = await client.kv.put_many(entries())
    assert {dot.origin.node_id for dot in written.session.complete} == {"n0", "n1"}


@pytest.mark.parametrize("addresses", [1, 2])
async def test_the_first_burst_of_a_new_client_uses_the_pipeline(
    node: Node, addresses: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    lengthen(monkeypatch, stream_pool, "STREAM_OPEN_WAIT")
    add = create_autospec(call_queue.CallQueue.add, side_effect=call_queue.CallQueue.add)
    monkeypatch.setattr(call_queue.CallQueue, "add", add)
    async with AsyncClient([node.client_address, closed_port()][:addresses], shuffle=False) as client:
        await asyncio.gather(*(client.counter.add("hits") for _ in range(200)))
    assert (add.call_count, await node.counter.get("hits")) == (199, 200)
    assert node._servers.client_methods.calls["/grpc.health.v1.Health/Check"] <= 1  # noqa: SLF001  it counts calls


def test_a_watch_of_a_service_continues_after_a_proxy_has_ended_it() -> None:
    with serving() as node, Client(node.address) as client:
        node.answers[discovery_pb2.DiscoveryServiceWatchRequest] = [
            discovery_pb2.DiscoveryServiceWatchResponse(instances=[discovery_pb2.Instance(port=80)])
        ]
        with client.watch_service("web") as changes:
            assert [changes.read(DEADLINE)[0].port for _ in range(2)] == [80, 80]
