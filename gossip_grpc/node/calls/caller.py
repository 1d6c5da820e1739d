"""The caller of a method, whichever transport has carried its call."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Protocol

_BEARER = "bearer "


class Caller(Protocol):
    """The information about a caller that handlers may use. `grpc.aio.ServicerContext` implements it."""

    def peer(self) -> str:
        """The caller's address in gRPC's format, such as `ipv4:127.0.0.1:50000`."""

    def time_remaining(self) -> float | None:
        """Seconds until the call's deadline; None without one."""

    def invocation_metadata(self) -> Iterable[tuple[str, str | bytes]] | None:
        """The call's metadata, as pairs of a lowercase name and a value."""

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        """The caller's TLS properties under gRPC's names; empty without TLS."""


class BatchedCaller(Caller):
    """A caller whose transport can hold a response back, so that many writes wait for the disk in a single task.

    Attributes:
        can_hold_response: whether the transport does so for this call.
        wait_durable: a handler may then set this instead of awaiting it. The transport awaits it, with the number of
            waiting calls, before it sends their responses, and sends its error instead if it raises one.
    """

    can_hold_response = False
    wait_durable: Callable[[int], Awaitable[None]] | None = None


def client_of(caller: Caller | None) -> str:
    """Identify a caller for per-client quotas: by its token, or else by its host. Empty for in-process calls."""
    if caller is None:
        return ""
    return token_of(caller) or host_of(caller)


def host_of(caller: Caller) -> str:
    """Return the caller's host. It identifies the client where tokens are not verified, and could be made up."""
    return caller.peer().rpartition(":")[0]


def is_exempt(caller: Caller) -> bool:
    """Whether the call has come through Consul's API while `consul_access` is open. No client can claim that."""
    return getattr(caller, "is_exempt", False) is True


def token_of(caller: Caller) -> str:
    """Return the caller's bearer token, or an empty string."""
    for name, value in caller.invocation_metadata() or ():
        if name == "authorization" and isinstance(value, str) and value[: len(_BEARER)].lower() == _BEARER:
            return value[len(_BEARER) :].strip()
    return ""
