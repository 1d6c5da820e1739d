"""Servers, and the server's side of a call."""

import asyncio
import inspect
import threading
from functools import partial
from types import SimpleNamespace

import grpc.aio
from grpc import StatusCode
from grpc.aio import EOF

from tests.virtual.network import network
from tests.virtual.randomness import hash_by_first_use
from tests.virtual.rpc.calls import Status, to_headers
from tests.virtual.rpc.connections import Stream, call_in_loop, parse_target
from tests.virtual.rpc.tunnels import accept_proxy
from tests.virtual.scheduler import scheduler

START_SECONDS = 0.001
"""What the start of a server takes. Without it, a node could restart within the millisecond of its generation."""

STOP_SECONDS = 0.001
"""What the stop of a server takes. The cancelled handlers end meanwhile."""

DRAIN_POLL_INTERVAL = 0.002


class Context:
    __hash__ = hash_by_first_use

    def __init__(self, call):
        self.path, self.incoming, self.connection = call.path, Stream(), call.connection
        self.time_remaining, self.on_cancel = call.time_remaining, None
        self._call, self._client_end = call, call.connection.client_end
        self._handler, self._trailers, self._has_sent_headers, self._is_done = None, (), False, False
        self._details = SimpleNamespace(method=call.path, invocation_metadata=call.metadata)

    def peer(self):
        return self.connection.source

    def auth_context(self):
        return {}

    def invocation_metadata(self):
        return self._call.metadata

    def set_trailing_metadata(self, metadata):
        self._trailers = to_headers(metadata)

    def is_active(self):
        return not self._is_done

    def finish(self, code, details=""):
        """Send the status, unless the call has one already."""
        if self.is_active():
            self._is_done = True
            self.incoming.close()
            self.connection.server_end.calls.remove(self)
            self._client_end.deliver(self._call.finish, Status(code, details, self._trailers))

    def fail(self, code, details):
        if self.is_active():
            if self.on_cancel:
                self.on_cancel()
            self.finish(code, details)

    def _find_handler(self, details):
        return next(filter(None, (handlers.service(details) for handlers in self.connection.server.handlers)), None)

    def _use_handler(self, handler):
        """Return the function that serves the call."""
        if handler is None:
            self._abort(StatusCode.UNIMPLEMENTED, "Method not found!")
        self._handler = handler
        return handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream

    def _abort(self, code, details="", trailing_metadata=()):
        self.set_trailing_metadata(trailing_metadata or self._trailers)
        self.finish(code, details)
        raise grpc.aio.AbortError

    def _send_headers(self, metadata):
        if not self._has_sent_headers:
            self._has_sent_headers = True
            self._client_end.deliver(self._call.receive_headers, to_headers(metadata))

    def _send(self, response):
        if self.is_active():
            self._send_headers(())
            self._client_end.deliver_message(self._call, (self._handler.response_serializer or bytes)(response))

    def _take_request(self):
        return (self._handler.request_deserializer or bytes)(self.incoming.take()) if self.incoming.messages else EOF


class AsyncContext(Context):
    async def serve(self):
        try:
            find = self._find_handler_async
            for interceptor in reversed(self.connection.server.interceptors):
                find = partial(interceptor.intercept_service, find)
            behaviour = self._use_handler(await find(self._details))
            result = behaviour(self if self._handler.request_streaming else await self.read(), self)
            if inspect.isasyncgen(result):
                async for response in result:
                    await self.write(response)
            elif (response := await result if inspect.isawaitable(result) else result) is not None:
                self._send(response)
            self.finish(StatusCode.OK)
        except Exception as error:  # noqa: BLE001  as grpcio does
            self.finish(StatusCode.UNKNOWN, f"Unexpected {type(error)}: {error}")

    async def _find_handler_async(self, details):
        return self._find_handler(details)

    async def read(self):
        await self.incoming.wait(self.incoming.is_readable)
        return self._take_request()

    def __aiter__(self):
        return self

    async def __anext__(self):
        if (request := await self.read()) is EOF:
            raise StopAsyncIteration
        return request

    async def write(self, response):
        self._send(response)
        await self._call.incoming.wait(self._call.incoming.is_writable)

    async def send_initial_metadata(self, metadata):
        self._send_headers(metadata)
        await asyncio.sleep(0)

    async def abort(self, *args, **options):
        self._abort(*args, **options)


class BlockingContext(Context):
    def serve(self):
        try:
            find = self._find_handler
            for interceptor in reversed(self.connection.server.interceptors):
                find = partial(interceptor.intercept_service, find)
            behaviour = self._use_handler(find(self._details))
            requests = iter(self._read, EOF)
            result = behaviour(requests if self._handler.request_streaming else next(requests), self)
            for response in result if self._handler.response_streaming else [result]:
                self._send(response)
                scheduler.wait(lambda: self._is_done or self._call.incoming.is_writable())
                if self._is_done:
                    return
            self.finish(StatusCode.OK)
        except Exception as error:  # noqa: BLE001  as grpcio does
            self.finish(StatusCode.UNKNOWN, f"Exception calling application: {error}")

    def _read(self):
        scheduler.wait(self.incoming.is_readable)
        return self._take_request()

    def send_initial_metadata(self, metadata):
        self._send_headers(metadata)

    def abort(self, code, details):
        self._abort(code, details)


class Server:
    is_listening = True

    def __init__(self, thread_pool=None, handlers=None, interceptors=None, options=None, **_):
        self.host, self.options, self.handlers = scheduler.host, dict(options or ()), list(handlers or ())
        self.interceptors = interceptors or ()
        if self.options.get("grpc.so_reuseport"):
            scheduler.reject("shared ports")

    def add_generic_rpc_handlers(self, handlers):
        self.handlers += handlers

    def add_registered_method_handlers(self, service, handlers):
        """The generated code also adds these as generic handlers."""

    def add_insecure_port(self, address):
        if address.startswith("unix"):
            scheduler.reject("gRPC over a Unix socket")
        try:
            return network.bind(self, *parse_target(address))
        except OSError as error:
            raise RuntimeError(f"Failed to bind to address {address}") from error

    def add_secure_port(self, *_):
        scheduler.reject("gRPC over TLS")

    def enqueue(self, sock):
        accept_proxy(self, sock)

    def accept(self, context):
        context.connection.server_end.calls.append(context)
        if self.is_listening:
            self._start_handler(context)
        else:
            context.finish(StatusCode.CANCELLED, "CANCELLED")

    def _list_connections(self):
        return [connection for connection in network.connections if connection.server is self]

    def _stop_listening(self):
        self.is_listening = False
        network.unbind(self)
        for connection in self._list_connections():
            connection.send_goaway()

    def _is_idle(self):
        return not any(connection.server_end.calls for connection in self._list_connections())

    def _is_drained(self):
        """A graceful stop also waits until the clients have seen GOAWAY, and their last calls have been rejected."""
        ends = ((one.client_end, one.is_draining) for one in self._list_connections() if one.server_end.is_open)
        return self._is_idle() and all(is_draining and not end.calls for end, is_draining in ends)

    def _disconnect(self):
        for connection in self._list_connections():
            connection.server_end.close()


class AsyncServer(Server):
    create_context = AsyncContext

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self._loop, self._tasks, self._started = asyncio.get_running_loop(), set(), asyncio.Event()

    async def start(self):
        if not self._started.is_set():
            await asyncio.sleep(START_SECONDS)
        self._started.set()

    async def stop(self, grace):
        self._stop_listening()
        deadline = scheduler.now + (grace or 0)
        while not self._is_drained() and scheduler.now < deadline:  # noqa: ASYNC110
            await asyncio.sleep(DRAIN_POLL_INTERVAL)
        self._disconnect()
        await asyncio.sleep(STOP_SECONDS)

    def _start_handler(self, context):
        call_in_loop(self._loop, self._create_task, context)

    def _create_task(self, context):
        if context.is_active():
            self._tasks.add(task := self._loop.create_task(self._serve(context)))
            task.add_done_callback(self._tasks.remove)
            context.on_cancel = lambda: call_in_loop(self._loop, task.cancel)

    async def _serve(self, context):
        await self._started.wait()
        await context.serve()


class BlockingServer(Server):
    create_context = BlockingContext

    def start(self):
        """A bound port serves already."""

    def stop(self, grace):
        self._stop_listening()
        scheduler.wait(self._is_drained, grace or 0)
        self._disconnect()
        (stopped := threading.Event()).set()
        return stopped

    def _start_handler(self, context):
        with scheduler.use_host(self.host):
            threading.Thread(target=context.serve, daemon=True).start()
