"""Each form of call on a `client.channel` is bound to an instance only when it is sent, and never twice.

tests/compatibility/differential/ compares the calls with those of a plain gRPC channel.
"""

import asyncio
import gc
import itertools
import json
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from types import SimpleNamespace

import grpc
import pytest
from grpc import StatusCode

from gossip_grpc import AsyncClient, BlockingNode, Client
from gossip_grpc.client.streaming import channels
from gossip_grpc.client.streaming.balancing.balancer import Balancer
from gossip_grpc.client.streaming.balancing.service_config import ServiceConfig
from tests.support.nodes import config, until, wait_until
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE

pytestmark = pytest.mark.real

BLOCKING_FORMS = ["unary", "with_call", "future", "unary_stream", "stream_unary", "stream_future", "stream_stream"]
ASYNC_FORMS = ["aio unary", "aio unary_stream", "aio stream_unary", "aio stream_stream", "aio write", "aio read_write"]

every_form = pytest.mark.parametrize("form", BLOCKING_FORMS + ASYNC_FORMS)

UNREACHABLE = "failed to connect to all addresses; last error: UNKNOWN: ipv4:10.0.0.1:80: Connection refused"

RING_HASH = {"ring_hash_experimental": {"requestHashHeader": "key"}}


class Instance:
    """A server that responds with its port and the joined requests, after running `before` with the context."""

    def __init__(self, before):
        self.calls, self._before = 0, before
        handlers = {
            "UU": grpc.unary_unary_rpc_method_handler(self.respond),
            "US": grpc.unary_stream_rpc_method_handler(lambda *call: iter([self.respond(*call)])),
            "SU": grpc.stream_unary_rpc_method_handler(self.respond),
            "SS": grpc.stream_stream_rpc_method_handler(lambda *call: iter([self.respond(*call)])),
            "Echo": grpc.stream_stream_rpc_method_handler(self.echo),
        }
        self.server = grpc.server(ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler("Shop", handlers)])
        self.port = self.server.add_insecure_port("127.0.0.1:0")
        self.server.start()

    def respond(self, requests, context):
        request = requests if isinstance(requests, bytes) else b"".join(requests)
        self.calls += 1
        self._before(context)
        return b"%d %b" % (self.port, request)

    def echo(self, requests, context):
        self.calls += 1
        for request in requests:
            self._before(context)
            yield request


@pytest.fixture(scope="module")
def node():
    with BlockingNode(config()) as node, Client(node.client_address, timeout=DEADLINE) as client:
        yield SimpleNamespace(address=node.client_address, client=client)


@pytest.fixture
def shop(node):
    instances, client = [], node.client

    def add(before=lambda _: None):
        instances.append(instance := Instance(before))
        client.renew("shop", instance.port, ttl=3600)
        return instance

    def add_unreachable():
        client.renew("shop", port := int(closed_port().split(":")[1]), ttl=3600)
        return port

    @asynccontextmanager
    async def connect(form, service_config=None, options=()):
        options = [*options, ("grpc.service_config", json.dumps(service_config))] if service_config else options
        if form.startswith("aio"):
            async with (
                AsyncClient(node.address, timeout=DEADLINE) as own,
                own.channel("shop", None, options) as channel,
            ):
                yield channel
        else:
            with client.channel("shop", None, options) as channel:
                yield channel.current()

    yield SimpleNamespace(client=client, add=add, add_unreachable=add_unreachable, connect=connect)
    for listed in client.resolve("shop"):
        client.deregister("shop", listed.port)
    for instance in instances:
        instance.server.stop(None).wait()


def call_blocking(channel, form, requests, options):
    unary, upload = channel.unary_unary("/Shop/UU"), channel.stream_unary("/Shop/SU")
    joined, stream = b"".join(requests), iter(requests)
    return {
        "unary": lambda: unary(joined, **options),
        "with_call": lambda: unary.with_call(request=joined, **options)[0],
        "future": lambda: unary.future(joined, **options).result(),
        "unary_stream": lambda: b"".join(channel.unary_stream("/Shop/US")(joined, **options)),
        "stream_unary": lambda: upload(stream, **options),
        "stream_future": lambda: upload.future(request_iterator=stream, **options).result(),
        "stream_stream": lambda: b"".join(channel.stream_stream("/Shop/SS")(stream, **options)),
    }[form]()


async def call(channel, form, requests=(b"a", b"b", b"c"), **options):
    """Make a call, check that all requests have arrived once, and return the port of the instance."""
    options.setdefault("timeout", DEADLINE)
    if form in BLOCKING_FORMS:
        response = await asyncio.to_thread(call_blocking, channel, form, requests, options)
    elif form == "aio unary":
        response = await channel.unary_unary("/Shop/UU")(b"".join(requests), **options)
    elif form == "aio unary_stream":
        response = b"".join([one async for one in channel.unary_stream("/Shop/US")(b"".join(requests), **options)])
    elif form == "aio stream_unary":
        response = await channel.stream_unary("/Shop/SU")(iter(requests), **options)
    elif form == "aio stream_stream":
        response = b"".join([one async for one in channel.stream_stream("/Shop/SS")(iter(requests), **options)])
    else:
        method = channel.stream_unary("/Shop/SU") if form == "aio write" else channel.stream_stream("/Shop/SS")
        running = method(**options)
        for request in requests:
            await running.write(request)
        await running.done_writing()
        response = await (running if form == "aio write" else running.read())
    port, echoed = response.split(b" ")
    assert echoed == b"".join(requests)
    return int(port)


async def code_of(running):
    with pytest.raises(grpc.RpcError) as raised:
        await running
    return raised.value.code()


async def until_connected(channel, count):
    subchannels = channel._balancer.list_subchannels  # noqa: SLF001  no public API has each instance's state
    await until(lambda: sum(one.read_state() is grpc.ChannelConnectivity.READY for one in subchannels()) == count)


def retry_config(**policy):
    # With a backoff of a millisecond, gRPC's retries can hang on a loaded machine (grpcio 1.86).
    backoff = {"initialBackoff": "0.2s", "maxBackoff": "0.2s", "backoffMultiplier": 1}
    policy = {"maxAttempts": 2, "retryableStatusCodes": ["UNAVAILABLE"], **backoff, **policy}
    return {"methodConfig": [{"name": [{"service": "Shop"}], "retryPolicy": policy}]}


def balanced_by(*policies):
    return {"loadBalancingConfig": policies}


def overloaded(context):
    context.abort(StatusCode.UNAVAILABLE, "overloaded")


def lose_next_connection(monkeypatch, port):
    """Make the next pick return an instance as connected, whose connection is gone by the time of sending."""
    pick = Balancer.pick

    def pick_lost(balancer):
        monkeypatch.setattr(Balancer, "pick", pick)
        lost = next(one for one in balancer.list_subchannels() if one.address.endswith(f":{port}"))
        return lost, grpc.ChannelConnectivity.READY

    monkeypatch.setattr(Balancer, "pick", pick_lost)


@every_form
async def test_a_call_that_loses_its_connection_unsent_goes_to_another_instance(shop, form, monkeypatch):
    instance, lost = shop.add(), shop.add_unreachable()
    async with shop.connect(form) as channel:
        for requests in ([b"a", b"b"], [b"x" * 300_000, b"y"]):
            lose_next_connection(monkeypatch, lost)
            assert await call(channel, form, requests) == instance.port
    assert instance.calls == 2


@pytest.mark.parametrize("service_config", [None, retry_config()], ids=["plain", "with retries"])
async def test_calls_follow_the_weights_of_the_connected_instances(shop, service_config):
    stable, canary = shop.add(), shop.add()
    shop.client.renew("shop", canary.port, weight=5, ttl=3600)
    async with shop.connect("aio unary", service_config) as channel:
        await until_connected(channel, 2)
        for _ in range(105):
            await call(channel, "aio unary")
    assert (stable.calls, canary.calls) == (100, 5)
    shop.client.renew("shop", shop.add_unreachable(), weight=60_000, ttl=3600)
    async with shop.connect("aio unary", service_config) as channel:
        await until_connected(channel, 2)
        assert [await call(channel, "aio unary") for _ in range(40)].count(canary.port) < 14


@pytest.mark.parametrize("service_config", [None, retry_config()], ids=["plain", "with retries"])
async def test_an_instance_with_a_host_name_gets_calls_and_passes_on_unsent_ones(shop, service_config, monkeypatch):
    by_address, named, lost = shop.add(), shop.add(), shop.add_unreachable()
    for port in named.port, lost:
        shop.client.deregister("shop", port)
        shop.client.renew("shop", port, address="localhost", ttl=3600)
    try:
        async with shop.connect("aio unary", service_config) as channel:
            await until_connected(channel, 2)
            lose_next_connection(monkeypatch, lost)
            assert {await call(channel, "aio unary") for _ in range(5)} == {by_address.port, named.port}
    finally:
        for port in named.port, lost:
            shop.client.deregister("shop", port, address="localhost")


@every_form
async def test_wait_for_ready_reaches_a_replacement_and_other_calls_fail_meanwhile(shop, form):
    old = shop.add_unreachable()
    async with shop.connect(form) as channel:
        waiting = asyncio.create_task(call(channel, form, wait_for_ready=True))
        assert await code_of(call(channel, form)) is StatusCode.UNAVAILABLE
        shop.client.deregister("shop", old)
        await until(lambda: not channel.target)
        assert await code_of(call(channel, form)) is StatusCode.UNAVAILABLE
        assert await code_of(call(channel, form, wait_for_ready=True, timeout=0.02)) is StatusCode.DEADLINE_EXCEEDED
        assert shop.add().port == await waiting


@pytest.mark.parametrize("form", ["unary", "unary_stream", "aio unary"])
async def test_a_retry_policy_keeps_the_balancing_and_retries_at_another_instance(shop, form):
    good, failing = {shop.add().port, shop.add().port}, shop.add(overloaded)
    async with shop.connect(form, retry_config(maxAttempts=5)) as channel, asyncio.timeout(DEADLINE):
        answered = set()
        while answered != good or not failing.calls:
            answered.add(await call(channel, form))


@pytest.mark.parametrize("form", ["unary", "future", "aio unary"])
async def test_a_retry_reaches_a_replacement_but_the_instances_get_at_most_max_attempts(shop, form):
    def stop(context):
        shop.client.deregister("shop", old.port)
        old.server.stop(DEADLINE)
        replacements.append(shop.add(overloaded))
        wait_until(lambda: channel.target.endswith(f":{replacements[0].port}") and "," not in channel.target)
        overloaded(context)

    old, replacements = shop.add(stop), []
    async with shop.connect(form, retry_config()) as channel:
        assert await code_of(call(channel, form)) is StatusCode.UNAVAILABLE
    assert (old.calls, replacements[0].calls) == (1, 1)


@pytest.mark.parametrize(
    ("policy", "attempts"),
    [
        ({"maxAttempts": 1}, 1),
        ({"initialBackoff": "0s", "maxBackoff": "0s"}, 2),
        ({"backoffMultiplier": 0}, 2),
        ({"retryableStatusCodes": []}, 1),
        ({"retryableStatusCodes": [14], "maxAttempts": 2.0}, 2),
    ],
)
async def test_a_retry_policy_may_be_less_strict_than_grpc_requires(shop, policy, attempts):
    instance = shop.add(overloaded)
    async with shop.connect("unary", retry_config(**policy)) as channel:
        assert await code_of(call(channel, "unary")) is StatusCode.UNAVAILABLE
    assert instance.calls == attempts


@pytest.mark.parametrize(
    ("has_tls", "pools"),
    [(False, ["10.0.0.1:1,10.0.0.1:2,10.0.0.2:1"] * 3), (True, ["10.0.0.1:1,10.0.0.1:2"] * 2 + ["10.0.0.2:1"])],
)
def test_a_retry_policy_gives_each_instance_a_turn_and_lets_tls_verify_its_address(has_tls, pools):
    options = [("grpc.service_config", json.dumps(retry_config()))]
    addresses = ["[fd00::1]:1", "10.0.0.2:1", "10.0.0.1:2", "10.0.0.1:1"]
    assert ServiceConfig(options, has_tls=has_tls).assign_subchannels(addresses) == [*pools, "[fd00::1]:1"]


@every_form
async def test_the_error_without_an_instance_names_the_service(shop, form):
    port = shop.add_unreachable()
    async with shop.connect(form) as channel:
        shop.client.deregister("shop", port)
        await until(lambda: not channel.target)
        with pytest.raises(grpc.RpcError) as raised:
            await call(channel, form)
    assert raised.value.details() == "there is no healthy instance of shop"


@pytest.mark.parametrize("form", ["unary", "future", "aio unary"])
async def test_a_sent_call_is_not_repeated_even_if_the_server_reports_a_failed_connection(shop, form):
    instances = [shop.add(lambda context: context.abort(StatusCode.UNAVAILABLE, UNREACHABLE)) for _ in range(2)]
    async with shop.connect(form) as channel:
        assert await code_of(call(channel, form)) is StatusCode.UNAVAILABLE
    assert sum(instance.calls for instance in instances) == 1


@pytest.mark.parametrize("form", BLOCKING_FORMS[4:] + ASYNC_FORMS[2:])
async def test_a_retry_policy_does_not_apply_to_a_request_stream(shop, form):
    instance = shop.add(overloaded)
    async with shop.connect(form, retry_config()) as channel:
        assert (await code_of(call(channel, form)), instance.calls) == (StatusCode.UNAVAILABLE, 1)
        unary = "aio unary" if form in ASYNC_FORMS else "unary"
        assert (await code_of(call(channel, unary)), instance.calls) == (StatusCode.UNAVAILABLE, 3)


@pytest.mark.parametrize("form", ["stream_unary", "aio write"])
async def test_request_streams_under_a_retry_policy_are_balanced_over_the_same_connections(shop, form):
    connections = set()
    ports = {shop.add(lambda context: connections.add(context.peer())).port for _ in range(2)}
    shop.add_unreachable()
    async with shop.connect(form, retry_config()) as channel, asyncio.timeout(DEADLINE):
        await until(lambda: channel.target.count(",") == 2)
        for each in form, "aio unary" if form in ASYNC_FORMS else "unary":
            answered = set()
            while answered != ports:
                answered.add(await call(channel, each))
    assert len(connections) == 2


@pytest.mark.parametrize("code", [StatusCode.UNAVAILABLE, StatusCode.CANCELLED])
async def test_an_asyncio_stream_that_the_server_ends_during_a_write_has_the_status_of_the_server(shop, code):
    shop.add(lambda context: context.abort(code, "early"))
    async with shop.connect("aio") as channel:
        calls = [channel.stream_stream("/Shop/Echo")(itertools.repeat(b"x")) for _ in range(30)]
        assert {await code_of(running.read()) for running in calls} == {code}


async def test_a_service_config_sets_the_defaults_for_waiting_and_the_timeout(shop):
    shop.add_unreachable()
    methods = [
        {"name": [{"service": "Shop", "method": "UU"}], "waitForReady": True, "timeout": "0.05s"},
        {"name": [{"service": "Shop", "method": "SU"}], "waitForReady": True},
    ]
    async with shop.connect("unary", {"methodConfig": methods}) as channel:
        assert await code_of(call(channel, "unary_stream")) is StatusCode.UNAVAILABLE
        assert await code_of(call(channel, "unary")) is StatusCode.DEADLINE_EXCEEDED
        assert await code_of(call(channel, "stream_unary", wait_for_ready=False)) is StatusCode.UNAVAILABLE


@pytest.mark.parametrize("is_sent", [True, False])
async def test_a_call_can_be_cancelled_under_a_lock_that_its_callback_needs(shop, is_sent):
    lock, acquired, requests = threading.Lock(), queue.SimpleQueue(), queue.SimpleQueue()
    shop.add() if is_sent else shop.add_unreachable()
    async with shop.connect("stream_future") as channel:
        if is_sent:
            await until_connected(channel, 1)
        future = channel.stream_unary("/Shop/SU").future(iter(requests.get, None), wait_for_ready=True)
        future.add_done_callback(lambda _: acquired.put(lock.acquire(timeout=DEADLINE)))
        with lock:
            assert future.cancel()
        requests.put(None)
    assert acquired.get(timeout=DEADLINE)


@pytest.mark.parametrize("form", ["unary", "aio unary"])
async def test_pick_first_without_a_service_config_keeps_the_balancing(shop, form):
    shop.add(), shop.add()
    async with shop.connect(form, options=[("grpc.lb_policy_name", "pick_first")]) as channel:
        await until_connected(channel, 2)
        assert len({await call(channel, form) for _ in range(6)}) == 2


async def test_pick_first_keeps_to_one_instance(shop):
    shop.add(), shop.add()
    async with shop.connect("unary", balanced_by({"pick_first": {}})) as channel:
        await until_connected(channel, 2)
        assert len({await call(channel, "unary") for _ in range(6)}) == 1


@pytest.mark.parametrize("form", ["unary", "aio unary"])
async def test_outlier_detection_ejects_a_failing_instance(shop, form):
    good, failing = shop.add(), shop.add(overloaded)
    detection = {
        "interval": "0.1s",
        "baseEjectionTime": "3600s",
        "failurePercentageEjection": {"minimumHosts": 2, "requestVolume": 1},
        "childPolicy": [{"round_robin": {}}],
    }
    policies = balanced_by({"outlier_detection_experimental": detection}, {"round_robin": {}})
    async with shop.connect(form, policies) as channel, asyncio.timeout(DEADLINE):
        successes = 0
        while successes < 20 or not failing.calls:
            try:
                assert await call(channel, form) == good.port
                successes += 1
            except grpc.RpcError:
                successes = 0


@pytest.mark.parametrize("form", ["unary", "future", "aio unary"])
async def test_ring_hash_keeps_a_key_at_one_instance_until_that_is_deregistered(shop, form):
    ports = {shop.add().port for _ in range(2)}

    async def find_owner(key):
        return await call(channel, form, metadata=[("key", str(key))], wait_for_ready=True)

    async with shop.connect(form, balanced_by(RING_HASH)) as channel:
        await until(lambda: "," in channel.target)
        assert len({await find_owner(0) for _ in range(6)}) == 1
        assert {await find_owner(key) for key in range(30)} == ports
        shop.client.deregister("shop", ports.pop())
        await until(lambda: "," not in channel.target)
        assert {await find_owner(key) for key in range(10)} == ports


@pytest.mark.parametrize("policy", [{"weighted_round_robin": {}}, RING_HASH], ids=["weights", "ring hash"])
@pytest.mark.parametrize("form", ["future", "aio unary"])
async def test_an_unsent_call_waits_for_a_new_instance_under_a_policy_of_grpc(shop, form, policy, monkeypatch):
    shop.add_unreachable(), shop.add_unreachable()
    async with shop.connect(form, balanced_by(policy)) as channel:
        lose_next_connection(monkeypatch, channel.target.rpartition(":")[2])
        waiting = asyncio.create_task(call(channel, form, wait_for_ready=True))
        assert await code_of(call(channel, form, wait_for_ready=True, timeout=0.2)) is StatusCode.DEADLINE_EXCEEDED
        assert shop.add().port == await waiting


async def test_an_asyncio_request_of_the_wrong_type_raises_and_leaves_a_stream_usable(shop):
    shop.add()
    async with shop.connect("aio") as channel, asyncio.timeout(DEADLINE):
        with pytest.raises(TypeError):
            await (unary := channel.unary_unary("/Shop/UU")("text"))
        assert await unary.code() is StatusCode.CANCELLED
        upload = channel.stream_unary("/Shop/SU")()
        with pytest.raises(TypeError):
            await upload.write("text")
        await upload.write(b"bytes")
        await upload.done_writing()
        assert (await upload).endswith(b" bytes")


async def test_done_writing_does_not_overtake_the_writes_of_other_tasks(shop):
    port = shop.add().port
    async with shop.connect("aio") as channel, asyncio.timeout(DEADLINE):
        await channel.channel_ready()
        upload = channel.stream_unary("/Shop/SU")()
        await asyncio.gather(upload.write(b"a"), upload.write(b"b"), upload.done_writing())
        assert await upload == b"%d ab" % port


async def test_an_asyncio_channel_is_connected_on_entry(shop, monkeypatch):
    monkeypatch.setattr(channels, "CONNECT_WAIT_TIMEOUT", DEADLINE)
    shop.add()
    async with shop.connect("aio") as channel:
        assert channel.get_state() is grpc.ChannelConnectivity.READY


async def test_an_invalid_service_config_fails_even_calls_that_would_wait(shop):
    shop.add()
    async with shop.connect("unary", options=[("grpc.service_config", "{")]) as channel:
        assert await code_of(call(channel, "unary", wait_for_ready=True)) is StatusCode.INVALID_ARGUMENT


async def test_a_waiting_future_keeps_its_request_and_can_be_cancelled_or_closed(shop):
    shop.add_unreachable()
    async with shop.connect("future") as channel:
        method, request = channel.unary_unary("/Shop/UU", request_serializer=bytes), bytearray(b"first")
        kept, cancelled = (method.future(request, wait_for_ready=True) for _ in range(2))
        request[:] = b"reused"
        cancelled.add_done_callback((ended := []).append)
        with pytest.raises(grpc.FutureTimeoutError):
            kept.result(0.01)
        assert (cancelled.cancel(), cancelled.cancel(), cancelled.cancelled()) == (True, False, True)
        await until(lambda: ended == [cancelled])
        with pytest.raises(grpc.FutureCancelledError):
            cancelled.result()
        instance = shop.add()
        assert (kept.result(DEADLINE).split()[1], kept.code(), instance.calls) == (b"first", StatusCode.OK, 1)
        shop.client.deregister("shop", instance.port)
        await until(lambda: str(instance.port) not in channel.target)
        waiting = method.future(request, wait_for_ready=True)
        blocked = asyncio.create_task(code_of(call(channel, "unary", wait_for_ready=True)))
        await until(lambda: channel._waits.get()._waiting_threads == 2)  # noqa: SLF001  the caller and the dispatcher
    assert (waiting.code(), await blocked) == (StatusCode.CANCELLED, StatusCode.CANCELLED)
    with pytest.raises(ValueError, match="closed channel"):
        method(request)


async def test_closing_an_asyncio_channel_gives_waiting_calls_their_grace(shop):
    shop.add_unreachable()
    async with shop.connect("aio") as channel:
        method = channel.unary_unary("/Shop/UU")
        abandoned, waiting = method(b"", wait_for_ready=True), method(b"", wait_for_ready=True)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(abandoned, 0.01)
        closing = asyncio.create_task(channel.close(DEADLINE))
        instance = shop.add()
        await closing
        assert (bool(await waiting), abandoned.cancelled(), instance.calls) == (True, True, 1)
        with pytest.raises(grpc.aio.UsageError):
            method(b"")


@pytest.mark.parametrize("form", ["unary_stream", "aio unary_stream"])
async def test_a_stream_has_its_metadata_and_dropping_it_cancels_it(shop, form):
    ended = threading.Event()

    def hold(context):
        context.add_callback(ended.set)
        context.send_initial_metadata([("started", "yes")])
        ended.wait(DEADLINE)

    shop.add(hold)
    async with shop.connect(form) as channel:
        running = channel.unary_stream("/Shop/US")(b"")
        metadata = await running.initial_metadata() if form.startswith("aio") else running.initial_metadata()
        assert (list(metadata), running.done(), running.time_remaining()) == ([("started", "yes")], False, None)
        del running
        gc.collect(0)
        await until(ended.is_set)


class Recorder(grpc.UnaryUnaryClientInterceptor, grpc.StreamStreamClientInterceptor):
    def __init__(self):
        self.methods = []

    def intercept_unary_unary(self, continuation, details, request):
        self.methods.append(details.method)
        return continuation(details, request)

    intercept_stream_stream = intercept_unary_unary


async def test_an_interceptor_around_the_channel_sees_each_call_once(shop, monkeypatch):
    instance, lost, recorder = shop.add(), shop.add_unreachable(), Recorder()
    async with shop.connect("blocking") as channel:
        for form in "unary", "future", "stream_stream":
            lose_next_connection(monkeypatch, lost)
            assert await call(grpc.intercept_channel(channel, recorder), form) == instance.port
    assert recorder.methods == ["/Shop/UU", "/Shop/UU", "/Shop/SS"]


@every_form
async def test_calls_move_to_another_instance_under_opentelemetry(shop, form, monkeypatch):
    instrumentation = pytest.importorskip("opentelemetry.instrumentation.grpc")
    is_async = form.startswith("aio")
    instrumentor = (instrumentation.GrpcAioInstrumentorClient if is_async else instrumentation.GrpcInstrumentorClient)()
    instance, lost = shop.add(), shop.add_unreachable()
    instrumentor.instrument()
    try:
        async with shop.connect(form) as channel:
            lose_next_connection(monkeypatch, lost)
            assert await call(channel, form) == instance.port
    finally:
        instrumentor.uninstrument()


async def test_a_stream_that_opentelemetry_has_made_a_generator_can_be_cancelled(shop):
    instrumentor = pytest.importorskip("opentelemetry.instrumentation.grpc").GrpcInstrumentorClient()
    shop.add()
    instrumentor.instrument()
    try:
        async with shop.connect("blocking") as channel:
            responses = channel.stream_stream("/Shop/Echo")(itertools.repeat(b"x"))
            responses.add_done_callback((ended := queue.SimpleQueue()).put)
            assert (next(responses), responses.cancel(), responses.cancelled()) == (b"x", True, True)
            assert ended.get(timeout=DEADLINE).code() is StatusCode.CANCELLED
            with pytest.raises(grpc.RpcError):
                next(responses)
    finally:
        instrumentor.uninstrument()


@pytest.mark.parametrize("form", ["unary", "future", "aio unary"])
async def test_concurrent_calls_each_retry_at_the_other_instance_over_shared_connections(shop, form):
    connections = set()
    good, _ = shop.add(lambda context: connections.add(context.peer())), shop.add(overloaded)
    async with shop.connect(form, retry_config(maxAttempts=3)) as channel:
        await until(lambda: "," in channel.target)
        while not connections:
            await asyncio.gather(call(channel, form), return_exceptions=True)

        async def call_often():
            return {await call(channel, form) for _ in range(20)}

        assert await asyncio.gather(*(call_often() for _ in range(6))) == [{good.port}] * 6
        [pool] = channel._balancer.list_subchannels()  # noqa: SLF001  a leak would show only after hundreds of calls
        assert (len(connections), pool.lane_count <= 12) == (1, True)
