"""Runs one health check of an instance: by TCP, HTTP, the gRPC health protocol or a command.

A client on another machine must not use a node to reach or read what it could not itself. So every connection of such
a client's check, also after a redirect, goes to the instance's address or to the client's own (`Reach`), and the result
has no part of the response but its status.
"""

import asyncio
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from functools import cache
from http import HTTPStatus
from typing import Any, NamedTuple
from urllib.parse import SplitResult, quote, urljoin, urlsplit

import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc
lazy import h11

from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Check, CheckStatus
from gossip_grpc.node.discovery.folding import CRITICAL, PASSING, WARNING
from gossip_grpc.node.discovery.host_names import is_host_name
from gossip_grpc.node.discovery.instances import check_host
from gossip_grpc.node.peers.routes import look_up
from gossip_grpc.process.config import addresses
from gossip_grpc.process.runtime.commands import CommandRun, command_environment
from gossip_grpc.process.runtime.late_imports import import_in_thread
from gossip_grpc.process.security import tls

MAX_OUTPUT_LENGTH = 4_096
"""The characters of a check's output that its node keeps."""

MAX_REDIRECTS = 10

REMOTE_CALLER = "?"
"""Stands for the address of a client that was not on this machine, if that address is unknown."""

HTTP_PORTS = {"http": 80, "https": 443}

_READ_BYTES = 16_384
_REDIRECTS = 301, 302, 303, 307, 308


class Result(NamedTuple):
    """The outcome of one probe, or of one heartbeat."""

    status: CheckStatus.ValueType
    output: str = ""


type Probe = Callable[[str], Awaitable[Result]]
"""Takes the IP address of the instance's host name, if it has one. May raise CheckFailed."""


class CheckFailed(Exception):  # noqa: N818 - an expected outcome, not an error of the node
    """The check is critical. The message is its output."""


class Reach(NamedTuple):
    """Where a check may connect.

    Attributes:
        address: that of the instance.
        caller: the address of the client that has defined the check; empty if it was on the node's machine.
        keeps_body: whether the output may have the body of a response.
    """

    address: str
    caller: str
    keeps_body: bool

    async def select_host(self, host: str, ip: str) -> str:
        """Return what to connect to for a URL's host, given the IP address of the instance's host name."""
        if host == self.address and is_host_name(host):
            if not ip:
                raise CheckFailed(f"the node has found no usable IP address for {host}")
            return ip
        if not self.caller or host in (self.address, self.caller):
            return host
        try:
            found = {addresses.parse(one).host for one in await look_up(host, 1)}
        except OSError:
            found = set()
        if allowed := found & {self.address, self.caller, ip}:
            return min(allowed)
        raise CheckFailed(f"{host} is not the instance's address; only a client on the node's machine may check that")


class Target(NamedTuple):
    """What a check connects to. `name` is sent as `Host` and SNI."""

    url: SplitResult
    host: str
    port: int
    name: str


def build_probe(check: Check, target: Target, reach: Reach) -> Probe:
    async def probe(ip: str) -> Result:
        if target.url.scheme in HTTP_PORTS:
            return await _probe_http(check, target, reach, ip)
        host = await reach.select_host(target.host, ip)
        if target.url.scheme == "grpc":
            return await _probe_grpc(host, target.port, target.url.path.strip("/"))
        (await _open_connection(host, target.port))[1].close()
        return Result(PASSING, f"connected to {addresses.join(host, target.port)}")

    return probe


def build_command_probe(arguments: Sequence[str], *, has_warnings: bool) -> Probe:
    """Return a probe that runs a command without a shell. Exit code 0 is success."""
    last: CommandRun | None = None

    async def probe(_: str) -> Result:
        nonlocal last
        if last is not None and last.is_running():
            raise CheckFailed(f"{arguments[0]} from an earlier check is still running")
        last = CommandRun(arguments, environ=command_environment(), max_output=MAX_OUTPUT_LENGTH, captures_errors=True)
        last.start()
        try:
            code = await asyncio.wrap_future(last.code)
        except OSError as error:
            raise CheckFailed(f"{arguments[0]} cannot be run: {error.strerror}") from None
        except asyncio.CancelledError:
            last.kill()
            raise
        printed = last.output.decode(errors="replace").strip()
        if not code:
            return Result(PASSING, printed)
        status = WARNING if has_warnings and code == 1 else CRITICAL
        return Result(status, _join_output(f"{arguments[0]} exited with code {code}", printed))

    return probe


def _join_output(summary: str, details: str) -> str:
    return f"{summary}: {details}" if details else summary


async def _probe_http(check: Check, target: Target, reach: Reach, ip: str) -> Result:
    await import_in_thread("h11")
    method, body = check.method or "GET", check.body.encode()
    headers = [(one.name.lower(), one.value) for one in check.headers]
    for _ in range(MAX_REDIRECTS + 1):
        host = await reach.select_host(target.host, ip)
        status, location, content = await _send_request(check, target, host, _Request(method, headers, body))
        if not (check.follows_redirects and status in _REDIRECTS and location):
            is_warning = check.has_warnings and status == HTTPStatus.TOO_MANY_REQUESTS
            details = content.decode(errors="replace").strip() if reach.keeps_body else ""
            state = PASSING if 200 <= status < 300 else WARNING if is_warning else CRITICAL
            return Result(state, _join_output(f"HTTP status {status}", details))
        former, target = target, _follow_redirect(target, location)
        if target.name != former.name:  # the headers may contain a secret
            headers = []
        if status not in (307, 308) and method != "HEAD":
            method, body = "GET", b""
        elif target.host != former.host and reach.caller and (body or method not in ("GET", "HEAD", "OPTIONS")):
            raise CheckFailed(f"HTTP status {status} redirects a {method} to another host")
    raise CheckFailed(f"more than {MAX_REDIRECTS} redirects")


def _follow_redirect(former: Target, location: str) -> Target:
    base = former.url._replace(netloc=addresses.join(former.name, former.port))
    try:
        url = urlsplit(urljoin(base.geturl(), location))
        name, port = check_host(url.hostname or ""), url.port or HTTP_PORTS[url.scheme]
    except ValueError, KeyError, LocalError:
        raise CheckFailed("the server redirects to an invalid URL") from None
    return Target(url, former.host if name == former.name else name, port, name)


class _Request(NamedTuple):
    method: str
    headers: list[tuple[str, str]]
    body: bytes


async def _send_request(check: Check, target: Target, host: str, request: _Request) -> tuple[int, str, bytes]:
    """Return the status of a response, its header `Location`, and the start of its body."""
    url, context = target.url, None
    if url.scheme == "https":
        context = await asyncio.to_thread(_verifying_context) if check.verifies_certificate else _trusting_context()
    reader, writer = await _open_connection(host, target.port, context, check.tls_server_name or target.name)
    try:
        protocol = h11.Connection(h11.CLIENT)
        path = quote(url.path or "/", safe="/%:@!$&'()*+,;=~")
        path += f"?{quote(url.query, safe='/%:@!$&()*+,;=~?')}" if url.query else ""
        head = h11.Request(method=request.method, target=path, headers=_list_headers(check, target, request))
        events = head, *[h11.Data(request.body)] * bool(request.body), h11.EndOfMessage()
        if not writer.is_closing():  # uvloop raises RuntimeError after a reset
            writer.write(b"".join(protocol.send(event) or b"" for event in events))

        async def read_event() -> Any:
            while (found := protocol.next_event()) is h11.NEED_DATA:
                protocol.receive_data(await reader.read(_READ_BYTES))
            return found

        while isinstance(response := await read_event(), h11.InformationalResponse):
            pass
        if not isinstance(response, h11.Response):
            raise CheckFailed("no HTTP answer")
        content = b""  # some servers log an error if their response is not read
        while len(content) < _READ_BYTES and isinstance(piece := await read_event(), h11.Data):
            content += piece.data
        location = dict(response.headers).get(b"location", b"").decode("latin-1")
        return response.status_code, location, content[:MAX_OUTPUT_LENGTH]
    except OSError, h11.RemoteProtocolError:  # h11's message would quote the received bytes
        raise CheckFailed("no HTTP answer") from None
    finally:
        writer.close()


def _list_headers(check: Check, target: Target, request: _Request) -> list[tuple[bytes, bytes]]:
    authority = addresses.join(target.name, target.port)
    if check.resolves_host and target.port == HTTP_PORTS[target.url.scheme]:
        authority = authority.rpartition(":")[0]
    defaults = {"host": authority, "user-agent": "gossip-grpc", "connection": "close"}
    if request.body or request.method in ("POST", "PUT", "PATCH"):
        defaults["content-length"] = str(len(request.body))
    given = {name for name, _ in request.headers}
    headers = [*(pair for pair in defaults.items() if pair[0] not in given), *request.headers]
    return [(name.encode(), value.strip().encode()) for name, value in headers]


async def _probe_grpc(host: str, port: int, service: str) -> Result:
    options = (("grpc.use_local_subchannel_pool", 1),)
    async with tls.connect_async(addresses.join(host, port), options, None) as channel:
        stub: Any = health_pb2_grpc.HealthStub(channel)  # its type stubs declare no methods
        try:
            answer = await stub.Check(health_pb2.HealthCheckRequest(service=service))
        except grpc.aio.AioRpcError as error:
            raise CheckFailed(f"gRPC status {error.code().name}") from None
    status = PASSING if answer.status == health_pb2.HealthCheckResponse.SERVING else CRITICAL
    return Result(status, health_pb2.HealthCheckResponse.ServingStatus.Name(answer.status))


@cache
def _trusting_context() -> ssl.SSLContext:
    """Most checks test liveness and not identity, so they load no CA certificates."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


_verifying_context = cache(ssl.create_default_context)


async def _open_connection(
    host: str, port: int, context: ssl.SSLContext | None = None, tls_name: str = ""
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    try:
        return await asyncio.open_connection(host, port, ssl=context, server_hostname=tls_name if context else None)
    except OSError as error:
        has_errno = not isinstance(error, ssl.SSLError | socket.gaierror)  # those have numbers of their own
        raise CheckFailed(
            f"no connection: {os.strerror(error.errno) if has_errno and error.errno else error}"
        ) from None
