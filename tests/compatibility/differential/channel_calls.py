"""Makes every form of call on `client.channel` or on a plain gRPC channel, and prints what a program can observe.

    python channel_calls.py service|plain

The output is a JSON object with one observation for each call. The script also runs on past releases, so it uses only
their public API, and imports nothing from the tests.
"""

import asyncio
import itertools
import json
import logging
import os
import socket
import sys
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from unittest import mock

import grpc
import grpc.aio
from grpc import StatusCode

from gossip_grpc import AsyncClient, BlockingNode, Client, Config

TIMEOUT = 60.0
"""Seconds for anything that is expected to happen."""

SHORT_TIMEOUT = 0.3

BLOCKING_FORMS = {
    "unary": ("unary_unary", "__call__"),
    "with_call": ("unary_unary", "with_call"),
    "future": ("unary_unary", "future"),
    "download": ("unary_stream", "__call__"),
    "upload": ("stream_unary", "__call__"),
    "upload with_call": ("stream_unary", "with_call"),
    "upload future": ("stream_unary", "future"),
    "duplex": ("stream_stream", "__call__"),
}
ASYNC_FORMS = {
    "aio unary": ("unary_unary", None),
    "aio download": ("unary_stream", None),
    "aio upload": ("stream_unary", "iterator"),
    "aio upload write": ("stream_unary", "write"),
    "aio duplex": ("stream_stream", "iterator"),
    "aio duplex write": ("stream_stream", "write"),
}
RUNNING_FORMS = ["future", "download", "upload future", "duplex", *ASYNC_FORMS]
"""The forms that return before the call has ended."""

OUTCOMES = [
    "ok",
    "ok with metadata",
    "not found",
    "unavailable",
    "unavailable once",
    "unavailable after headers",
    "unavailable after metadata",
    "unavailable after a response",
    "unavailable without retry",
    "unavailable upstream",
]

# With a shorter backoff, gRPC's retries can hang on a loaded machine (grpcio 1.86).
RETRY_POLICY = {"maxAttempts": 3, "initialBackoff": "0.3s", "maxBackoff": "0.3s", "backoffMultiplier": 1}
RETRIES = {"methodConfig": [{"name": [{}], "retryPolicy": RETRY_POLICY | {"retryableStatusCodes": ["UNAVAILABLE"]}}]}
CONFIGS = {"default": [], "retries": [("grpc.service_config", json.dumps(RETRIES))]}

RELAYED = "connections to all backends failing; last error: UNKNOWN: ipv4:127.0.0.1:9: Connection refused"


class Shop:
    """A server that ends each call as the call's metadata says, and records the executions."""

    def __init__(self, port=0):
        self.executions = defaultdict(list)
        self.started, self.stored, self.ended = Events(), Events(), Events()
        handlers = {
            "unary_unary": grpc.unary_unary_rpc_method_handler(lambda *call: b"".join(self.respond(*call))),
            "unary_stream": grpc.unary_stream_rpc_method_handler(self.respond),
            "stream_unary": grpc.stream_unary_rpc_method_handler(lambda *call: b"".join(self.respond(*call))),
            "stream_stream": grpc.stream_stream_rpc_method_handler(self.respond),
        }
        self.server = grpc.server(ThreadPoolExecutor(64), [grpc.method_handlers_generic_handler("Shop", handlers)])
        self.port = self.server.add_insecure_port(f"127.0.0.1:{port}")
        self.server.start()

    def respond(self, requests, context):
        metadata = dict(context.invocation_metadata())
        name, outcome = metadata["name"], metadata["outcome"]
        self.executions[name].append(metadata.get("grpc-previous-rpc-attempts"))
        is_first = len(self.executions[name]) == 1
        if not context.add_callback(self.ended[name].set):
            return
        self.started[name].set()
        request = requests if isinstance(requests, bytes) else b"".join(requests)
        if request == b"abc":
            self.stored[name].set()
        if outcome == "hang":
            self.ended[name].wait(TIMEOUT)
        if outcome.endswith(("headers", "metadata")):
            context.send_initial_metadata([("first", "1")] * outcome.endswith("metadata"))
            if outcome.startswith("unavailable"):  # gRPC retries if the status arrives before it has read the headers
                time.sleep(SHORT_TIMEOUT)
        pushback = [("grpc-retry-pushback-ms", "-1")] * outcome.endswith("without retry")
        context.set_trailing_metadata([("last", "2"), *pushback])
        if outcome.endswith("after a response"):
            context.set_code(StatusCode.UNAVAILABLE)
        elif outcome == "not found":
            context.abort(StatusCode.NOT_FOUND, outcome)
        elif outcome.startswith("unavailable") and (is_first or outcome != "unavailable once"):
            context.abort(StatusCode.UNAVAILABLE, RELAYED if outcome.endswith("upstream") else outcome)
        yield b"%d bytes " % len(request)
        yield request[:3]


class Events(dict):
    def __missing__(self, name):
        return self.setdefault(name, threading.Event())


def describe_error(error):
    """The class is part of the behaviour, because many programs catch `grpc._channel._InactiveRpcError`."""
    found = {"class": type(error).__name__}
    if isinstance(error, grpc.RpcError):
        found |= {"code": error.code().name, "trailers": list_metadata(error.trailing_metadata())}
        if found["trailers"]:  # the server's message; gRPC's own ones name addresses
            found["details"] = error.details()
    return found


def list_metadata(metadata):
    return [f"{key}={value}" for key, value in metadata or ()]


class Call:
    """One call, and what its program observes.

    Args:
        requests: bytes, or an exception that the iterator raises. None opens a request stream that stays silent.
        codecs: gRPC's serializer and deserializer.
    """

    def __init__(self, channel, name, form, outcome="ok", requests=(b"a", b"b", b"c"), codecs=(), **options):
        self.name, self.form, self.requests = name, form, requests
        self.kind, self.style = (BLOCKING_FORMS | ASYNC_FORMS)[form]
        self.method = getattr(channel, self.kind)(f"/Shop/{self.kind}" + "?" * (outcome == "unknown"), *codecs)
        self.options = {"timeout": TIMEOUT, "metadata": [("name", name), ("outcome", outcome)]} | options
        self.seen, self.call, self.callbacks = {}, None, []
        self.is_starting, self.has_called_back, self.is_over = (threading.Event() for _ in range(3))

    def iterate(self):
        if self.requests is None:
            self.is_over.wait(TIMEOUT)
        for request in self.requests or ():
            if isinstance(request, Exception):
                raise request
            yield request

    async def iterate_slowly(self):
        if self.requests is None:
            await asyncio.sleep(TIMEOUT)
        for request in self.iterate():
            yield request
            await asyncio.sleep(0.002)

    def start(self):
        self.is_starting.set()
        request = b"".join(self.requests or ()) if self.kind.startswith("unary") else self.iterate()
        if self.form in BLOCKING_FORMS:
            self.call = getattr(self.method, self.style)(request, **self.options)
        elif self.style == "write":
            self.call = self.method(**self.options)
        else:
            self.call = self.method(self.iterate_slowly() if self.style else request, **self.options)
        if self.form in RUNNING_FORMS:
            self.call.add_done_callback(self.on_done)
        return self

    def on_done(self, call):
        self.callbacks.append(call.done())
        self.has_called_back.set()

    async def observe(self):
        """Start the call unless it is running, and wait for its end."""
        if self.form in BLOCKING_FORMS:
            await asyncio.to_thread(self.observe_blocking)
        else:
            await self.observe_async()
        self.is_over.set()
        if self.form in RUNNING_FORMS and self.call is not None:
            await asyncio.to_thread(self.has_called_back.wait, TIMEOUT)
            self.seen |= {"callbacks": self.callbacks, "done": self.call.done(), "cancel": self.call.cancel()}
        return self.seen

    def observe_blocking(self):
        self.seen["responses"] = responses = []
        try:
            call = self.call or self.start().call
            if self.style == "with_call":
                response, call = call
                responses.append(response.decode())
            elif self.form not in RUNNING_FORMS:
                responses.append(call.decode())
                return
            else:
                responses.extend(one.decode() for one in ([call.result()] if self.style == "future" else call))
        except Exception as error:  # noqa: BLE001  every error is an observation
            self.seen["error"] = describe_error(error)
            if (call := self.call) is None:
                return
        self.seen |= {"code": call.code().name, "cancelled": call.cancelled(), "active": call.is_active()}
        self.seen["metadata"] = list_metadata(call.initial_metadata()) + list_metadata(call.trailing_metadata())

    async def observe_async(self):
        self.seen["responses"] = responses = []
        call = self.call or self.start().call
        try:
            if self.style == "write" and self.requests is not None:
                for request in self.requests:
                    await call.write(request)
                await call.done_writing()
            if self.kind.endswith("unary"):
                responses.append((await call).decode())
            else:
                async for response in call:
                    responses.append(response.decode())  # noqa: PERF401  those before an error count too
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001  as above
            self.seen["error"] = describe_error(error)
            if not isinstance(error, grpc.RpcError | asyncio.CancelledError):
                call.cancel()  # gRPC would never report a status
        self.seen |= {"code": (await call.code()).name, "cancelled": call.cancelled()}
        # On a loaded machine, a streaming call of grpc.aio can lose the headers that arrive shortly before the status.
        headers = await call.initial_metadata() if self.kind == "unary_unary" else ()
        self.seen["metadata"] = list_metadata([*headers, *await call.trailing_metadata()])


def make_interceptors(counts):
    """Return a blocking interceptor and the asyncio ones, which count the calls by name."""

    def intercept(_, continuation, details, request):
        counts[dict(list(details.metadata))["name"]] += 1
        return continuation(details, request)

    kinds = {kind: f"{kind.title().replace('_', '')}ClientInterceptor" for kind, _ in ASYNC_FORMS.values()}
    methods = {f"intercept_{kind}": intercept for kind in kinds}
    blocking = type("Counting", tuple(getattr(grpc, name) for name in kinds.values()), methods)()
    return blocking, [type("Counting", (getattr(grpc.aio, name),), methods)() for name in kinds.values()]


def fail(_):
    raise ValueError("cannot convert")


class Script:
    """The calls. Those of one step run at the same time, because most of them wait.

    Args:
        address: a node, or None for plain channels.
    """

    def __init__(self, address):
        self.address, self.seen, self.shop = address, {}, Shop()
        self._numbers = itertools.count()

    @asynccontextmanager
    async def connect(self, port, options=(), *, is_listed=True, interceptor=None):
        """Yield a blocking and an asyncio channel. For a plain channel, an unlisted port is just a closed one."""
        options = [*options, ("grpc.initial_reconnect_backoff_ms", 100), ("grpc.max_reconnect_backoff_ms", 100)]
        async with self._open_channels(port, options, is_listed) as (blocking, channel):
            outer = grpc.intercept_channel(blocking, interceptor) if interceptor else blocking
            yield dict.fromkeys(BLOCKING_FORMS, outer) | dict.fromkeys(ASYNC_FORMS, channel)

    @asynccontextmanager
    async def _open_channels(self, port, options, is_listed):
        if self.address is None:
            with grpc.insecure_channel(f"127.0.0.1:{port}", options) as blocking:
                async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options) as channel:
                    yield blocking, channel
            return
        service = f"shop-{next(self._numbers)}"
        with Client(self.address, timeout=TIMEOUT) as client:
            client.renew(service, port, address="127.0.0.1", ttl=600)
            with client.channel(service, options=options) as blocking:
                blocking.current()
                own = AsyncClient(self.address, timeout=TIMEOUT)
                async with own, own.channel(service, options=options) as channel:
                    if not is_listed:
                        client.deregister(service, port, address="127.0.0.1")
                        async with asyncio.timeout(TIMEOUT):
                            while blocking.target or channel.target:  # noqa: ASYNC110  a channel has no such event
                                await asyncio.sleep(0.01)
                    yield blocking, channel

    def plan(self, channels, step, outcome="ok", forms=None, **options):
        return [Call(channels[form], f"{step}, {form}", form, outcome, **options) for form in forms or channels]

    async def observe(self, calls, shop=None):
        for call, seen in zip(calls, await asyncio.gather(*(call.observe() for call in calls)), strict=True):
            self.seen[call.name] = seen
            if shop is not None:
                seen["executions"] = shop.executions[call.name]

    async def try_outcomes(self, config, placement=""):
        """Every outcome that a server can cause. `placement` says where an interceptor is, if there is one."""
        blocking, others = make_interceptors(counts := Counter())
        with ExitStack() as patches:
            if placement == "inside":  # as OpenTelemetry and Sentry do
                make, make_async = grpc.insecure_channel, partial(grpc.aio.insecure_channel, interceptors=others)
                intercept = lambda *args, **options: grpc.intercept_channel(make(*args, **options), blocking)  # noqa: E731
                intercept.__wrapped__ = make
                patches.enter_context(mock.patch("grpc.insecure_channel", intercept))
                patches.enter_context(mock.patch("grpc.aio.insecure_channel", make_async))
            around = blocking if placement == "around" else None
            async with self.connect(self.shop.port, CONFIGS[config], interceptor=around) as channels:
                step = f"{config}, interceptor {placement}" if placement else config
                forms = list(BLOCKING_FORMS if around else channels)
                outcomes = ["ok with metadata", "not found", "unavailable after headers"] if placement else OUTCOMES
                if config == "retries":  # a plain channel also retries request streams, and may then drop a request
                    forms = [form for form in forms if (BLOCKING_FORMS | ASYNC_FORMS)[form][0].startswith("unary")]
                for outcome in outcomes:
                    await self.observe(calls := self.plan(channels, f"{step}, {outcome}", outcome, forms), self.shop)
                    for call in calls:
                        call.seen["intercepted"] = counts[call.name]

    async def try_mistakes(self, channels, step, **options):
        """The errors that a program can cause."""
        # A blocking call that waits for an instance reports its mistake only at the end of that wait.
        unary = ["future", "download", "aio unary"] + ["unary"] * (not options)
        calls = self.plan(channels, f"{step}, invalid metadata", forms=unary, metadata=[("UPPER", "x")], **options)
        await self.observe(calls)
        calls = self.plan(channels, f"{step}, serializer fails", forms=["future", "download"], codecs=[fail], **options)
        await self.observe(calls)

    async def try_interruptions(self, channels, step, shop=None):
        """A deadline, `cancel` and `close`: for calls that an instance has got, or that wait for an instance."""
        options = {"outcome": "hang", "requests": None, "wait_for_ready": True}
        await self.observe(self.plan(channels, f"{step}, deadline", timeout=SHORT_TIMEOUT, **options))
        for action in "cancel", "close":
            calls = [call.start() for call in self.plan(channels, f"{step}, {action}", forms=RUNNING_FORMS, **options)]
            blocked = self.plan(channels, f"{step}, close", forms=["unary"], **options) if action == "close" else []
            observing = asyncio.create_task(self.observe(calls + blocked))
            if shop is None:
                for call in blocked:  # on a closed channel, it would raise another error
                    await asyncio.to_thread(call.is_starting.wait, TIMEOUT)
                for _ in range(10):  # in steps, so that one stall of the process cannot use up the time
                    await asyncio.sleep(SHORT_TIMEOUT / 10)
            for call in (calls + blocked) * bool(shop):
                await asyncio.to_thread(shop.started[call.name].wait, TIMEOUT)
            for call in calls:
                call.seen["was running"] = not call.call.done() and call.call.time_remaining() > 0
                if action == "cancel":
                    call.seen["first cancel"] = call.call.cancel(), call.call.done(), call.call.cancelled()
            if action == "close":
                await asyncio.to_thread(channels["unary"].close)
                await channels["aio unary"].close()
            await observing
            for call in calls * bool(shop):
                call.seen["ended at the server"] = await asyncio.to_thread(shop.ended[call.name].wait, TIMEOUT)
        await self.observe(self.plan(channels, f"{step}, after close", forms=["unary", "future", "duplex"]))

    async def try_serving(self):
        shop = self.shop
        async with self.connect(shop.port) as channels:
            await self.observe(self.plan(channels, "large", requests=[b"x" * 200_000] * 3), shop)
            await self.observe(self.plan(channels, "unknown method", "unknown", requests=None))
            unary = ["unary", "future"]
            await self.observe(self.plan(channels, "deserializer fails", forms=unary, codecs=[None, fail]), shop)
            uploads = ["upload", "upload future", "duplex", "aio upload", "aio duplex"]
            await self.observe(self.plan(channels, "iterator fails", forms=uploads, requests=[b"a", KeyError()]))
            await self.try_mistakes(channels, "serving")
            await self.try_unreadable_stream(channels)
            await self.try_done_writing(channels)
            await self.try_dropping_requests(channels)
            await self.try_interruptions(channels, "serving", shop)

    async def try_unreadable_stream(self, channels):
        """The reader gets its error at once, although the call stays open."""
        (call,) = self.plan(channels, "deserializer fails", forms=["download"], codecs=[None, fail])
        reading = asyncio.to_thread(next, call.start().call)
        (error,) = await asyncio.gather(asyncio.wait_for(reading, TIMEOUT / 2), return_exceptions=True)
        self.seen[call.name] = {"class": type(error).__name__, "code": call.call.code().name}

    async def try_done_writing(self, channels):
        for call in self.plan(channels, "done_writing", "hang", ["aio upload write", "aio duplex write"]):
            running = call.start().call
            for request in call.requests:
                await running.write(request)
            await running.done_writing()
            is_stored = self.shop.stored[call.name].wait(10)  # blocks the loop, as a program's next step may
            (late,) = await asyncio.gather(running.write(b"late"), return_exceptions=True)
            self.seen[call.name] = {"stored": is_stored, "late write": describe_error(late)}
            running.cancel()

    async def try_dropping_requests(self, channels):
        def produce():
            try:
                yield from itertools.repeat(b"x")
            finally:
                is_closed.set()

        (call,), is_closed = self.plan(channels, "generator after cancel", forms=["upload future"]), threading.Event()
        future = call.method.future(produce(), **call.options)
        await asyncio.to_thread(self.shop.started[call.name].wait, TIMEOUT)
        future.cancel()
        self.seen[call.name] = {"closed": await asyncio.to_thread(is_closed.wait, 10)}

    async def try_outage(self, config, *, is_listed):
        step = f"{config}, {'refusing' if is_listed else 'no'} instance"
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            async with self.connect(closed.getsockname()[1], CONFIGS[config], is_listed=is_listed) as channels:
                await self.observe(self.plan(channels, step, requests=None))
                if config == "default":
                    await asyncio.to_thread(self.try_resubscribing, channels["download"], f"{step}, resubscribing")
                    await self.try_mistakes(channels, step, wait_for_ready=True, timeout=SHORT_TIMEOUT)
                    await self.try_interruptions(channels, step)

    def try_resubscribing(self, channel, name):
        """Each done callback starts the next call. If the callbacks nest, a long outage ends in RecursionError."""
        depths, is_over = [], threading.Event()

        def subscribe(_=None):
            frame, depth = sys._getframe(), 0  # noqa: SLF001  documented, despite its name
            while frame := frame.f_back:
                depth += frame.f_code is subscribe.__code__
            depths.append(depth)
            if len(depths) == 30:
                return is_over.set()
            return channel.unary_stream("/Shop/unary_stream")(b"").add_done_callback(subscribe)

        subscribe()
        self.seen[name] = {"finished": is_over.wait(TIMEOUT), "nested": max(depths) > 20}

    async def try_late_instance(self, config):
        with socket.socket() as reserved:
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            reserved.bind(("127.0.0.1", 0))
            async with self.connect(port := reserved.getsockname()[1], CONFIGS[config]) as channels:
                calls = self.plan(channels, f"{config}, late instance", wait_for_ready=True)
                observing = asyncio.create_task(self.observe(calls))
                await asyncio.sleep(SHORT_TIMEOUT)
                shop = Shop(port)
                await observing
        for call in calls:
            call.seen["executions"] = shop.executions[call.name]
        shop.server.stop(None)

    async def run(self):
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(64))
        for config in CONFIGS:
            await self.try_outcomes(config, "inside")  # alone, because it patches gRPC

        async def try_all_outcomes():
            for config, placement in itertools.product(CONFIGS, ("", "around")):
                await self.try_outcomes(config, placement)

        async def try_all_outages():
            for config in CONFIGS:
                await self.try_outage(config, is_listed=True)
                await self.try_outage(config, is_listed=False)
                await self.try_late_instance(config)

        await asyncio.gather(try_all_outcomes(), try_all_outages())
        await self.try_serving()
        return self.seen


def main(subject):
    logging.disable()
    with ExitStack() as stack:
        address = None
        if subject == "service":
            config = Config(node_id="a", peer_listen="127.0.0.1:0", client_listen="127.0.0.1:0")
            address = stack.enter_context(BlockingNode(config)).client_address
        json.dump(asyncio.run(Script(address).run()), sys.stdout)
        sys.stdout.flush()
        os._exit(0)  # without waiting for the server's threads


if __name__ == "__main__":
    main(sys.argv[1])
