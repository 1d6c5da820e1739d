"""Keeps the status of an asyncio call that ends during a write.

grpc.aio replaces that status, which tells whether the call was sent, with INTERNAL (as of grpcio 1.86). No public API
prevents that, so this module wraps gRPC's private channel and call objects.
"""

from typing import Any


def keep_status(method: Any) -> None:
    """Correct the calls of gRPC's callable, beneath any interceptors."""
    if hasattr(channel := getattr(method, "_channel", None), "call"):
        method._channel = _CoreChannel(channel)  # noqa: SLF001  see above


class _CoreChannel:
    def __init__(self, channel: Any) -> None:
        self._channel = channel

    def call(self, *arguments: Any, **options: Any) -> _CoreCall:
        return _CoreCall(self._channel.call(*arguments, **options))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)


class _CoreCall:
    def __init__(self, call: Any) -> None:
        self._call = call

    def set_internal_error(self, _: str) -> None:
        """Do nothing. gRPC then waits for the real status."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)
