"""Cancels the calls of a channel without closing it, because a registration on that channel must stay open."""

import sys
from collections.abc import Callable
from typing import Any

import grpc
import grpc.aio

from gossip_grpc.client.transport.pipeline.blocking_pipeline import may_hold_grpc_lock
from gossip_grpc.client.transport.pipeline.rpc_errors import CHANNEL_CLOSED_MESSAGE, PipelineRpcError


class InterruptibleChannel:
    """Wraps a blocking or asyncio channel to track its unary calls and pipelines. Implements what stubs need.

    Attributes:
        is_enabled: whether unary calls are tracked. A blocking one then takes a detour through another thread.
    """

    def __init__(self, channel: Any) -> None:
        self.is_enabled = False
        self.is_async = isinstance(channel, grpc.aio.Channel)
        self.unary_stream = channel.unary_stream
        self.stream_unary = channel.stream_unary
        self._channel = channel
        self._calls: set[Any] = set()

    def interrupt_calls(self) -> None:
        """Cancel the tracked calls. Server streams continue."""
        for call in self._calls.copy():
            call.cancel()

    def unary_unary(self, path: str, **coders: Any) -> Callable[..., Any]:
        """Return the callable for a unary method."""
        method = self._channel.unary_unary(path, **coders)

        def call(request: Any, **options: Any) -> Any:
            if not self.is_enabled or (not self.is_async and (sys.is_finalizing() or may_hold_grpc_lock())):
                return method(request, **options)
            if self.is_async:
                return self._track(method(request, **options))
            future = self._track(method.future(request, **options))
            try:
                return future.result()
            except grpc.FutureCancelledError:
                raise PipelineRpcError(grpc.StatusCode.CANCELLED, CHANNEL_CLOSED_MESSAGE) from None
            finally:
                future.cancel()  # after an exception of a signal handler

        return call

    def stream_stream(self, path: str, **coders: Any) -> Callable[..., Any]:
        """Return the callable for a pipeline."""
        method = self._channel.stream_stream(path, **coders)
        return lambda *requests, **options: self._track(method(*requests, **options))

    def _track(self, call: Any) -> Any:
        if hasattr(call, "add_done_callback"):  # an interceptor may return a plain generator
            self._calls.add(call)
            call.add_done_callback(self._calls.discard)
        return call
