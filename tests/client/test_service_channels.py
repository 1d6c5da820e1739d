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
from gossip_grpc.client.streaming.balancing import balancer, subchannels
from tests.support.nodes import config, threads, until, wait_until
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE

pytestmark = pytest.mark.real


@pytest.fixture
def shop():
    """A node, and `add`, which starts and registers an instance that responds with its port and the caller's."""
    servers, entered, release = [], threading.Event(), threading.Event()

    def add(credentials=None, *, port=0, at=None):
        def answer(request, context):
            if request:
                entered.set()
                release.wait(DEADLINE)
            return f"{port} {context.peer()}".encode()

        handlers = grpc.method_handlers_generic_handler("Shop", {"Who": grpc.unary_unary_rpc_method_handler(answer)})
        servers.append(server := grpc.server(ThreadPoolExecutor(2), [handlers]))
        listen = f"127.0.0.1:{port}"
        port = server.add_secure_port(listen, credentials) if credentials else server.add_insecure_port(listen)
        server.start()
        (at or node).renew("shop", port, ttl=3600)
        return port

    with BlockingNode(config()) as node, Client(node.client_address, timeout=DEADLINE) as client:
        yield SimpleNamespace(node=node, client=client, add=add, servers=servers, entered=entered, release=release)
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


def test_an_instance_without_a_port_gets_no_calls_even_if_it_is_the_nearest(shop):
    port = shop.add()
    with Client(shop.node.client_address, zone="near", timeout=DEADLINE) as near:
        near.renew("shop", 0, ttl=3600)
        with near.channel("SHOP") as channel:
            assert list(call_until(channel, 1)) == [port]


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


@pytest.mark.parametrize(("name", "count"), [(None, 2), ("127.0.0.1", 1)], ids=["without a name", "with a name"])
def test_a_policy_of_grpc_spans_tls_instances_only_if_they_share_a_name(shop, name, count):
    served, trusted = make_certificate()
    shop.add(served), shop.add(served)
    policy = {"loadBalancingConfig": [{"ring_hash_experimental": {"requestHashHeader": "key"}}]}
    options = [
        ("grpc.service_config", json.dumps(policy)),
        *([("grpc.ssl_target_name_override", name)] if name else []),
    ]
    with shop.client.channel("shop", trusted, options) as channel:
        who = channel.unary_unary("/Shop/Who")
        assert len({who(b"", timeout=DEADLINE, metadata=[("key", "a")]).split()[0] for _ in range(20)}) == count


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
        monkeypatch.setattr(subchannels, "_find_core_channel", lambda _: None)  # as with another version of gRPC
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
@pytest.mark.parametrize("policy", ["round_robin", "weighted_round_robin"])
def test_a_channel_works_with_a_thousand_instances(shop, policy):
    shop.add()
    for number in range(999):
        shop.node.renew("shop", int(closed_port().split(":")[1]), address=f"127.1.{number // 250}.{number % 250 + 1}")
    options = [("grpc.service_config", json.dumps({"loadBalancingConfig": [{policy: {}}]}))]
    with shop.client.channel("shop", None, options) as channel:
        call_until(channel, 1)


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


def test_an_instance_stays_a_last_resort_for_a_while_after_its_node_has_left(shop, monkeypatch):
    with BlockingNode(config("b", shop.node)) as other, shop.client.channel("shop") as channel:
        other.wait_ready()
        port = shop.add(at=other)
        call_until(channel, 1)
        monkeypatch.setattr(balancer, "STANDBY_PERIOD", DEADLINE)
        other.stop()
        wait_until(lambda: not channel.target)
        who = channel.unary_unary("/Shop/Who")
        assert int(who(b"").split()[0]) == port

        listed = shop.add()
        wait_until(lambda: int(who(b"").split()[0]) == listed)
        assert {int(who(b"").split()[0]) for _ in range(4)} == {listed}
        shop.node.deregister("shop", listed)
        wait_until(lambda: not channel.target)
        assert int(who(b"").split()[0]) == port

        monkeypatch.setattr(balancer, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + DEADLINE))
        with pytest.raises(grpc.RpcError, match="there is no healthy instance of shop"):
            who(b"")


def test_wait_for_ready_uses_the_connection_to_an_instance_without_a_node_until_that_connection_ends(shop, monkeypatch):
    monkeypatch.setattr(balancer, "STANDBY_PERIOD", 0)
    with BlockingNode(config("b", shop.node)) as other, shop.client.channel("shop") as channel:
        other.wait_ready()
        port = shop.add(at=other)
        call_until(channel, 1)
        other.stop()
        wait_until(lambda: not channel.target)
        who = channel.unary_unary("/Shop/Who")
        assert who.future(b"").code() is grpc.StatusCode.UNAVAILABLE
        assert int(who(b"", wait_for_ready=True, timeout=DEADLINE).split()[0]) == port

        shop.servers[0].stop(None).wait()
        wait_until(
            lambda: who.future(b"", wait_for_ready=True, timeout=0.1).code() is grpc.StatusCode.DEADLINE_EXCEEDED
        )
        shop.add(port=port, at=SimpleNamespace(renew=lambda *_, **__: None))  # another program has the address
        waiting = who.future(b"", wait_for_ready=True, timeout=DEADLINE)
        replacement = shop.add()
        assert int(waiting.result().split()[0]) == replacement


def test_wait_for_ready_does_not_call_a_deregistered_instance(shop):
    port = shop.add()
    with shop.client.channel("shop") as channel:
        call_until(channel, 1)
        shop.node.deregister("shop", port)
        wait_until(lambda: not channel.target)
        call = channel.unary_unary("/Shop/Who").future(b"", wait_for_ready=True, timeout=0.2)
        assert call.code() is grpc.StatusCode.DEADLINE_EXCEEDED


def test_an_instance_that_an_older_node_removes_without_a_cause_is_no_last_resort(shop, monkeypatch):
    monkeypatch.setattr("gossip_grpc.node.fleet.service_lists.INSTANCE_CAUSE_WITHDRAWN", 0)
    port = shop.add()
    with shop.client.channel("shop") as channel:
        call_until(channel, 1)
        shop.node.deregister("shop", port)
        wait_until(lambda: not channel.target)
        assert channel.unary_unary("/Shop/Who").future(b"").code() is grpc.StatusCode.UNAVAILABLE


def test_an_instance_whose_ttl_has_ended_is_no_last_resort(shop):
    port = shop.add()
    with shop.client.channel("shop") as channel:
        call_until(channel, 1)
        shop.node.renew("shop", port, ttl=1)
        wait_until(lambda: not channel.target)
        assert channel.unary_unary("/Shop/Who").future(b"").code() is grpc.StatusCode.UNAVAILABLE


def test_a_channel_has_threads_only_while_a_call_waits(shop):
    port = int(closed_port().split(":")[1])
    shop.node.renew("shop", port, ttl=3600)
    with shop.client.channel("shop", options=[("grpc.max_reconnect_backoff_ms", 100)]) as channel:
        calls = [channel.unary_unary("/Shop/Who").future(b"", wait_for_ready=True) for _ in range(50)]
        wait_until(lambda: threads("gossip-grpc: connectivity of shop"))
        assert len(threads("gossip-grpc: calls of shop")) == 1
        shop.add(port=port)
        assert all(call.result(DEADLINE) for call in calls)
        wait_until(lambda: not threads("gossip-grpc: connectivity of shop") | threads("gossip-grpc: calls of shop"))


def test_a_waiting_call_finds_an_instance_that_no_thread_watches(shop, monkeypatch):
    monkeypatch.setattr("gossip_grpc.client.streaming.balancing.blocking_waits.MAX_WATCH_THREADS", 0)
    shop.add()
    with shop.client.channel("shop") as channel:
        assert channel.unary_unary("/Shop/Who").future(b"").result(DEADLINE)


def test_closing_does_not_hang_while_the_clock_is_set_ahead(shop, monkeypatch):
    shop.node.renew("shop", int(closed_port().split(":")[1]), ttl=3600)
    watching = threading.Event()
    clock = SimpleNamespace(time=lambda: watching.set() or time.time() + 5)
    monkeypatch.setattr("gossip_grpc.client.streaming.balancing.blocking_waits.CLOSE_TIMEOUT", 0.01)
    with shop.client.channel("shop") as channel:
        call = channel.unary_unary("/Shop/Who")
        assert call.future(b"").exception(DEADLINE)
        monkeypatch.setattr(subchannels, "time", clock)
        waiting = call.future(b"", wait_for_ready=True)
        assert watching.wait(DEADLINE)
    assert threads("gossip-grpc: connectivity of shop")
    assert waiting.code() is grpc.StatusCode.CANCELLED
