"""The connection pool of `Client`, and the guards around every blocking call into gRPC."""

import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from importlib import import_module
from typing import Any

import grpc

from gossip_grpc.client.calls import CancelToken
from gossip_grpc.client.transport import forks
from gossip_grpc.client.transport.connections import ClosedError
from gossip_grpc.client.transport.connector import Connector
from gossip_grpc.client.transport.pipeline.blocking_pipeline import GRPC_CHANNEL_MODULE, Pipeline
from gossip_grpc.client.transport.pool import Connection, ConnectionPool, OnEnd, OnResponse
from gossip_grpc.process.runtime.fork_safety import release_grpc
from gossip_grpc.process.runtime.green_threads import call_in_native_thread, is_grpc_blocking
from gossip_grpc.process.runtime.process import current_process
from gossip_grpc.process.security import Credentials, tls

with suppress(ImportError):  # during gRPC's lazy import, a signal handler could see the module half loaded
    import_module(GRPC_CHANNEL_MODULE)


INSIDE_GRPC = ContextVar("inside", default=False)
"""Whether this thread is inside a gRPC call, and so may hold its locks. Threads that the call starts inherit this."""


class BlockingPool(ConnectionPool):
    """Blocking channels, which all threads of one process share."""

    def __init__(self, connector: Connector) -> None:
        super().__init__(connector)
        self._process = current_process()
        forks.track(self)

    def start_call[T](self, method: Callable[..., T], request: Any, **options: Any) -> T:
        """Make a unary call or open a stream. Forks in other threads wait for this."""
        caller = (current_process(), threading.get_ident())
        try:
            forks.begin_call(caller)
            return self.enter_grpc(method, request, **options)
        finally:
            forks.end_call(caller)

    def enter_grpc[T](self, function: Callable[..., T], *args: Any, **options: Any) -> T:
        """Call into gRPC with `INSIDE_GRPC` set, so that a re-entrant call can detect it."""
        context = copy_context()
        context.run(INSIDE_GRPC.set, True)
        try:
            return context.run(function, *args, **options)
        except ValueError as error:  # the channel has just been closed
            self.connector.check_open(error)
            raise

    def duplicate_connections(self) -> BlockingPool:
        """Return a pool with new channels to the same addresses."""
        duplicate = BlockingPool(self.connector)
        for target in self._connections.copy():
            duplicate.get_connection(target)
        return duplicate

    def list_channels(self) -> list[grpc.Channel]:
        """Return the channels whose threads must be parked during a fork."""
        return list(self._channels) if self._process.is_current() else []

    def close(self) -> None:
        """Close all connections, and cancel their calls."""
        for connection in self._connections.copy().values():
            self.enter_grpc(connection.pipeline.close)
        for channel in self._channels:
            self.enter_grpc(channel.close)
        release_grpc()

    def can_be_monitored(self) -> bool:
        """False if the checks need a native thread, because a green lock that two threads contend for deadlocks."""
        return not is_grpc_blocking()

    def is_established(self, connection: Connection) -> bool:
        """Read the state from the inner channel, because the public `subscribe` would start a thread."""
        with suppress(AttributeError, ValueError), forks.guard_call():  # a wrapped or a closed channel
            read_state = connection.handle.channel._channel.check_connectivity_state  # noqa: SLF001  see above
            return bool(self.enter_grpc(read_state, False) == grpc.ChannelConnectivity.READY.value[0])
        return False

    def invoke[T](self, function: Callable[[], T]) -> T:
        """Call the function directly, since any thread may open a blocking channel."""
        return function()

    def call_once(self, method: Any, request: object, timeout: float) -> tuple[Any, Any]:
        """Make the call without blocking green threads."""
        if not hasattr(method, "with_call"):  # a wrapped channel hides the metadata
            return call_in_native_thread(partial(self.start_call, method, request, timeout=timeout)), ()
        response, call = call_in_native_thread(partial(self.start_call, method.with_call, request, timeout=timeout))
        return response, call.trailing_metadata() or ()

    def read_in_background(
        self, method: Any, request: object, ending: CancelToken, on_response: OnResponse, on_end: OnEnd
    ) -> None:
        """Read the stream in a thread of its own."""

        def read_responses() -> None:
            try:
                call = self.start_call(method, request)
                ending.set_callback(partial(self.enter_grpc, call.cancel))
                while (response := self.enter_grpc(next, call, None)) is not None:
                    on_response(response)
            except grpc.RpcError as error:
                on_end(error)
            except ClosedError, ValueError:  # the channel is closed
                on_end(None)
            else:
                on_end(None)

        try:
            threading.Thread(target=read_responses, name="gossip-grpc node watch", daemon=True).start()
        except RuntimeError:  # the interpreter is shutting down, or has too many threads
            on_end(None)

    def _create_channel(self, address: str, options: tls.Options, credentials: Credentials | None) -> grpc.Channel:
        return tls.connect(address, options, credentials)

    def _create_pipeline(self, channel: Any) -> Pipeline:
        return Pipeline(channel, self.connector.session.attach, self.streams, shares=not self.connector.tracing)

    def _close_channel(self, channel: grpc.Channel) -> None:
        with forks.guard_call():
            self.enter_grpc(channel.close)

    def _schedule(self, function: Callable[[], object]) -> None:
        function()
