"""`client.channel` keeps one connection for each instance, and calls only those that are listed and reachable."""

import asyncio
import datetime
import json
import socket
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from ipaddress import ip_address
from types import SimpleNamespace

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from gossip_grpc import AsyncClient, BlockingNode, Client
from gossip_grpc.client import InstanceList, SyncState, SyncStatus
from gossip_grpc.client.streaming import balancer
from tests.nodes import config, until, wait_until
from tests.ports import closed_port
from tests.processes import DEADLINE


@pytest.fixture
def shop(monkeypatch):
    """A node, and `add`, which starts and registers an instance that responds with its port and the caller's."""
    monkeypatch.setattr("gossip_grpc.client.streaming.channels.CONNECT_WAIT_TIMEOUT", DEADLINE)
    servers, entered, release = [], threading.Event(), threading.Event()

    def add(credentials=None, *, port=0, is_failing=False):
        def answer(request, context):
            if is_failing:
                context.abort(grpc.StatusCode.UNAVAILABLE, "overloaded")
            if request:
                entered.set()
                release.wait(DEADLINE)
            return f"{port} {context.peer()}".encode()

        handlers = grpc.method_handlers_generic_handler("Shop", {"Who": grpc.unary_unary_rpc_method_handler(answer)})
        servers.append(server := grpc.server(ThreadPoolExecutor(2), [handlers]))
        listen = f"127.0.0.1:{port}"
        port = server.add_secure_port(listen, credentials) if credentials else server.add_insecure_port(listen)
        server.start()
        node.renew("shop", port, ttl=3600)
        return port

    with BlockingNode(config()) as node, Client(node.client_address, timeout=DEADLINE) as client:
        yield SimpleNamespace(node=node, client=client, add=add, entered=entered, release=release)
    for server in servers:
        server.stop(None).wait()


def call_until(channel, count, seen=None):
    """Call until this many instances have responded, and return the connections to each."""
    seen, who = seen or {}, channel.unary_unary("/Shop/Who")

    def call():
        port, peer = who(b"", timeout=DEADLINE).split()
        seen.setdefault(int(port), set()).add(peer)
        return len(seen) == count

    wait_until(call)
    return seen


def make_certificate():
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=shop")
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(1)
    names = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day).add_extension(names, False)
    pem = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return grpc.ssl_server_credentials([(private, pem)]), grpc.ssl_channel_credentials(pem)


def test_tls_verifies_each_instance_and_a_change_keeps_the_other_connections(shop):
    served, trusted = make_certificate()
    with shop.client.channel("shop", trusted) as channel:
        seen = {}
        for count in range(1, 5):
            shop.add(served)
            seen = call_until(channel, count, seen)
    assert [len(peers) for peers in seen.values()] == [1] * 4


@pytest.mark.parametrize("has_private_api", [True, False])
def test_calls_are_spread_evenly_over_the_reachable_instances(shop, monkeypatch, has_private_api):
    if not has_private_api:
        subscribe = balancer._StateSubscription  # noqa: SLF001  the fallback for another version of gRPC
        monkeypatch.setattr(balancer, "_find_state_reader", lambda one: subscribe(one).read_state)
        poll = grpc._channel._poll_connectivity  # noqa: SLF001  gRPC's thread raises if a close follows a subscription

        def poll_until_closed(*arguments):
            with suppress(ValueError):
                poll(*arguments)

        monkeypatch.setattr("grpc._channel._poll_connectivity", poll_until_closed)
    for _ in range(3):
        shop.add()
        shop.node.renew("shop", int(closed_port().split(":")[1]))
    with shop.client.channel("shop") as channel:
        call_until(channel, 3)
        grpc.channel_ready_future(channel).result(DEADLINE)
        who = channel.current().unary_unary("/Shop/Who")
        assert list(Counter(who(b"").split()[0] for _ in range(30)).values()) == [10] * 3


def test_a_removed_instance_finishes_its_calls_and_gets_no_more(shop):
    port = shop.add()
    with shop.client.channel("shop") as channel:
        who = channel.unary_unary("/Shop/Who")
        running = who.future(b"slow")
        assert shop.entered.wait(DEADLINE)
        shop.node.deregister("shop", port)
        wait_until(lambda: not channel.target)
        with pytest.raises(grpc.RpcError) as raised:
            who(b"")
        assert raised.value.code() is grpc.StatusCode.UNAVAILABLE
        shop.release.set()
        assert running.result(DEADLINE)
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(who, b"", timeout=DEADLINE, wait_for_ready=True)
            assert int(shop.add()) == int(waiting.result().split()[0])


def test_futures_and_response_streams_return_before_an_instance_is_ready(shop):
    shop.node.register("shop", int(closed_port().rpartition(":")[2]), address="127.0.0.1")
    with shop.client.channel("shop") as channel:
        for start in (channel.unary_unary("/Shop/Who").future, channel.unary_stream("/Shop/Who")):
            call = start(b"", timeout=DEADLINE, wait_for_ready=True)
            assert call.time_remaining() > 1
            assert call.cancel()


def test_a_call_is_not_bound_to_an_instance_that_is_still_connecting(shop):
    with socket.create_server(("127.0.0.1", 0)) as hung:
        port = int(closed_port().split(":")[1])
        for one in (port, hung.getsockname()[1]):
            shop.node.renew("shop", one, ttl=3600)
        with shop.client.channel("shop", options=[("grpc.min_reconnect_backoff_ms", 600_000)]) as channel:
            calls = [channel.unary_unary("/Shop/Who").future(b"", DEADLINE) for _ in range(4)]
            shop.add(port=port)
            assert {int(call.result().split()[0]) for call in calls} == {port}


def test_the_pool_is_dropped_once_an_instance_is_connected(shop):
    instances = balancer.Balancer(grpc.insecure_channel, (), has_tls=False)
    instances.set_addresses(f"127.0.0.1:{shop.add()}" for _ in range(2))
    with instances.open_pool().channel as pool:
        assert pool in instances.list_channels()
        wait_until(lambda: instances.pick()[1] is grpc.ChannelConnectivity.READY)
        assert pool not in instances.list_channels()


@pytest.mark.parametrize("count", [1, 2])
def test_a_positional_timeout_ends_the_wait_for_an_instance(shop, count):
    for _ in range(count):
        shop.node.renew("shop", int(closed_port().split(":")[1]), ttl=3600)
    with shop.client.channel("shop", make_certificate()[1]) as channel, pytest.raises(grpc.RpcError, match="DEADLINE"):
        channel.unary_unary("/Shop/Who")(b"", 0.1, wait_for_ready=True)


def test_an_isolated_node_does_not_empty_a_channel(shop):
    shop.add()
    with shop.client.channel("shop") as channel:
        call_until(channel, 1)
        empty = InstanceList()
        empty.sync = SyncState(SyncStatus.ISOLATED, True, False, True, 0, 1, 3, "")
        channel._update_instances(empty)  # noqa: SLF001  as its watch does
        call_until(channel, 1)


async def test_an_asyncio_channel_balances_over_tls_and_drops_removed_instances(shop):
    served, trusted = make_certificate()
    ports = {shop.add(served), shop.add(served)}
    shop.node.renew("shop", dead := int(closed_port().split(":")[1]))
    async with AsyncClient(shop.node.client_address) as client, client.channel("shop", trusted) as channel:
        who, seen = channel.unary_unary("/Shop/Who"), set()
        async with asyncio.timeout(DEADLINE):
            while seen != ports:
                seen.add(int((await who(b"")).split()[0]))
            await channel.channel_ready()
            for port in (*ports, dead):
                await client.deregister("shop", port)
            await until(lambda: not channel.target)
            await channel.wait_for_state_change(grpc.ChannelConnectivity.READY)
        with pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
            await who(b"")


@pytest.mark.long
def test_a_channel_works_with_a_thousand_instances(shop):
    shop.add()
    for number in range(999):
        shop.node.renew("shop", int(closed_port().split(":")[1]), address=f"127.1.{number // 250}.{number % 250 + 1}")
    with shop.client.channel("shop") as channel:
        call_until(channel, 1)


def test_a_retry_policy_retries_at_another_instance(shop):
    good, _ = shop.add(), shop.add(is_failing=True)
    backoff = {"initialBackoff": "0.01s", "maxBackoff": "0.01s", "backoffMultiplier": 1}
    policy = {"maxAttempts": 2, "retryableStatusCodes": ["UNAVAILABLE"], **backoff}
    service_config = {
        "loadBalancingConfig": [{"round_robin": {}}],
        "methodConfig": [{"name": [{}], "retryPolicy": policy}],
    }
    with shop.client.channel("shop", options=[("grpc.service_config", json.dumps(service_config))]) as channel:
        who = channel.unary_unary("/Shop/Who")
        wait_until(lambda: not who.future(b"").exception())
        assert {int(who(b"").split()[0]) for _ in range(20)} == {good}


async def test_calls_that_cannot_block_wait_for_the_first_instance_that_starts(shop):
    ports = [int(closed_port().split(":")[1]) for _ in range(2)]
    for port in ports:
        shop.node.renew("shop", port, ttl=3600)
    async with AsyncClient(shop.node.client_address) as client, client.channel("shop") as channel:
        with shop.client.channel("shop") as blocking:
            options = {"wait_for_ready": True, "timeout": DEADLINE}
            calls = [channel.unary_unary("/Shop/Who")(b"", **options) for _ in range(4)]
            futures = [blocking.unary_unary("/Shop/Who").future(b"", **options) for _ in range(4)]
            shop.add(port=ports[0])
            responses = [*await asyncio.gather(*calls), *(future.result() for future in futures)]
    assert {int(response.split()[0]) for response in responses} == {ports[0]}


def test_close_cancels_a_call_on_a_dropped_channel(shop):
    port = shop.add()
    with shop.client.channel("shop") as channel:
        running = channel.unary_unary("/Shop/Who").future(b"slow")
        assert shop.entered.wait(DEADLINE)
        shop.node.deregister("shop", port)
        wait_until(lambda: not channel.target)
    shop.release.set()
    assert running.code() is grpc.StatusCode.CANCELLED


async def test_calls_that_cannot_block_wait_for_the_restart_of_the_last_instance(shop):
    shop.node.renew("shop", port := int(closed_port().split(":")[1]), ttl=3600)
    async with AsyncClient(shop.node.client_address) as client, client.channel("shop") as channel:
        with shop.client.channel("shop") as blocking:
            blocking.current()
            await client.deregister("shop", port)
            await until(lambda: not (channel.target or blocking.target))
            call = channel.unary_unary("/Shop/Who")(b"", wait_for_ready=True, timeout=DEADLINE)
            future = blocking.unary_unary("/Shop/Who").future(b"", wait_for_ready=True, timeout=DEADLINE)
            shop.add(port=port)
            assert await call
            assert future.result()


async def test_asyncio_channels_and_watches_work_under_a_frozen_clock(shop, monkeypatch):
    shop.add()
    async with AsyncClient(shop.node.client_address) as client, client.watch_service("shop") as watch:
        await anext(watch)
        shop.add()
        await asyncio.sleep(0.05)  # a read after CATCH_UP_PAUSE first catches up
        loop, now = asyncio.get_running_loop(), time.monotonic()
        watchdog = threading.Timer(DEADLINE, loop.call_soon_threadsafe, [asyncio.current_task().cancel])
        watchdog.start()
        with monkeypatch.context() as frozen:
            frozen.setattr(loop, "time", lambda: now)
            frozen.setattr(time, "perf_counter", lambda: now)
            try:
                assert len(await anext(watch)) == 2
                for _ in range(10):
                    async with client.channel("shop") as channel:
                        await channel.channel_ready()
            finally:
                watchdog.cancel()


def test_a_subscription_survives_an_error_of_its_callback(shop):
    port, states = shop.add(), []

    def fail(state):
        states.append(state)
        raise ValueError(state)

    with shop.client.channel("shop") as channel:
        channel.subscribe(fail)
        wait_until(lambda: states)
        shop.node.deregister("shop", port)
        wait_until(lambda: grpc.ChannelConnectivity.TRANSIENT_FAILURE in states)
