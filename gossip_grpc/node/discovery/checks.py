"""Health checks of service instances, by TCP, HTTP, the gRPC health protocol or a command.

A check may connect only to the instance's own host, so that clients cannot make a node call other hosts. It never
resolves a name, but takes the address that `host_lookups.py` has accepted.
"""

import asyncio
import os
import random
import re
import socket
import ssl
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple
from urllib.parse import quote, urlsplit

import grpc.aio
from google.protobuf.duration_pb2 import Duration
from grpc_health.v1 import health_pb2, health_pb2_grpc
lazy import h11

from gossip_grpc.common.instance_lists import UNCHECKED
from gossip_grpc.common.parsing import CONTROLS, is_loopback
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery.host_names import is_host_name
from gossip_grpc.node.discovery.instances import MAX_CAUSE_LENGTH, check_address
from gossip_grpc.process.config import addresses
from gossip_grpc.process.config.rules import Time
from gossip_grpc.process.runtime.commands import CommandRun, command_environment
from gossip_grpc.process.runtime.late_imports import import_in_thread
from gossip_grpc.process.security import tls

MAX_THRESHOLD = 100
"""Upper limit of the `failures` and `successes` thresholds."""

STARTUP_CHECK_INTERVAL = 0.25
"""Initial seconds between checks of a starting instance, so that it gets requests soon. The interval grows by a quarter
of the instance's age.
"""

MAX_CHECKS_PER_SECOND = 500
"""Each check takes 0.3 to 2 ms of CPU time. Checks beyond this rate are delayed."""

HTTPS_WEIGHT = 5
"""An HTTPS check counts as this many. Its handshake takes about 6 ms, so the full rate would stall the event loop."""

CAUSE_UPDATE_INTERVAL, CAUSE_UPDATE_BURST = 60.0, 5
"""Rate limit for publishing a new cause of an instance that is already unhealthy. Some causes alternate or contain a
changing number, and each update is a write that replicates to all nodes.
"""

INTERVAL_RULE = Time(low=0.1, high=3_600)
TIMEOUT_RULE = Time(low=0.01, high=60)
HEARTBEAT_RULE = Time(low=1, high=86_400)
DEREGISTER_AFTER_RULE = Time(low=1, high=30 * 86_400)

_HEARTBEAT_FIELDS = "heartbeat", "deregister_after"
_PORTS = {"http": 80, "https": 443}
_NAME = re.compile(r"(?=.{1,253}$)([a-z0-9_-]{1,63}\.)*(?![0-9]+$)[a-z0-9_-]{1,63}")
_READ_BYTES = 16_384

type Probe = Callable[[str], Awaitable[None]]


class CheckFailed(Exception):  # noqa: N818 - an expected outcome, not an error of the node
    """The instance is unhealthy. The message is the cause."""


class CheckPlan(NamedTuple):
    """The probe and schedule of a health check.

    Attributes:
        probe: takes the instance's IP address. It returns if the instance is healthy, and raises CheckFailed otherwise.
            None for a heartbeat check.
        interval: seconds between probes.
        timeout: seconds that a probe may take.
        failures: consecutive failures that make a healthy instance unhealthy.
        successes: consecutive successes that make an unhealthy instance healthy.
        weight: the cost of one probe against `MAX_CHECKS_PER_SECOND`.
        heartbeat: seconds for which a heartbeat keeps the instance healthy; 0 for a check with a probe.
        deregister_after: seconds after which an unhealthy permanent registration ends; 0 for never.
    """

    probe: Probe | None
    interval: float = 5.0
    timeout: float = 2.0
    failures: int = 3
    successes: int = 2
    weight: int = 1
    heartbeat: float = 0.0
    deregister_after: float = 0.0


class CheckState:
    """The health of an instance, derived from its check results.

    The first success makes a new instance healthy. After that, the health changes only when several consecutive results
    disagree with it.

    Args:
        failures: consecutive failures that make a healthy instance unhealthy.
        successes: consecutive successes that make an unhealthy instance healthy.
        healthy: the health before the first check.
        cause: the reason why the instance is unhealthy.

    Attributes:
        is_new: whether no check has succeeded yet. Until then, checks run more often.
    """

    def __init__(self, failures: int = 1, successes: int = 1, *, healthy: bool = False, cause: str = UNCHECKED) -> None:
        self.healthy = healthy
        self.cause = cause
        self.is_new = True
        self._thresholds = {True: successes, False: failures}
        self._contrary_results = 0
        self._causes_until = 0.0

    def record_result(self, problem: str) -> bool:
        """Record a check result, empty for success. Return whether the new state must be published."""
        healthy = not problem
        self._contrary_results = self._contrary_results + 1 if healthy != self.healthy else 0
        is_first, self.is_new = self.is_new and healthy, self.is_new and not healthy
        if self._contrary_results and (is_first or self._contrary_results >= self._thresholds[healthy]):
            self.healthy, self.cause, self._contrary_results = healthy, problem, 0
            return True
        now = time.monotonic()
        if healthy or self.healthy or problem == self.cause or self._causes_until > now:
            return False
        self.cause = problem
        self._causes_until = (
            max(self._causes_until, now - CAUSE_UPDATE_BURST * CAUSE_UPDATE_INTERVAL) + CAUSE_UPDATE_INTERVAL
        )
        return True


class CheckRateLimiter:
    """Spreads the checks of one node over time."""

    def __init__(self) -> None:
        self._next = 0.0

    def reserve_slot(self, weight: int = 1) -> float:
        """Reserve the next slot, and return the seconds until it starts."""
        now = time.monotonic()
        self._next = max(self._next, now) + weight / MAX_CHECKS_PER_SECOND
        return self._next - now


async def run_checks(
    check: CheckPlan,
    probe: Callable[[], Awaitable[None]],
    verdict: CheckState,
    changed: Callable[[], None],
    limiter: CheckRateLimiter,
    failed: Callable[[Exception], None],
) -> None:
    """Run a check until cancelled. Call `changed` to publish a new state, and `failed` on an unexpected exception."""
    started_at = time.monotonic()
    while True:
        await asyncio.sleep(limiter.reserve_slot(check.weight))
        problem = ""
        try:
            async with asyncio.timeout(check.timeout):
                await probe()
        except TimeoutError:
            problem = f"no answer within {check.timeout:g} s"
        except CheckFailed as error:
            problem = str(error)
        except Exception as error:  # noqa: BLE001 - any error counts as a failed check
            failed(error)
            problem = f"{type(error).__name__}: {error}"
        if verdict.record_result(as_cause(problem)):
            changed()
        delay = check.interval
        if verdict.is_new:
            delay = min(delay, STARTUP_CHECK_INTERVAL + (time.monotonic() - started_at) / 4)
        await asyncio.sleep(delay * random.uniform(0.9, 1.1))  # noqa: S311 - jitter spreads checks that started together


def as_cause(problem: str) -> str:
    """Return any text as the cause of an unhealthy instance."""
    return CONTROLS.sub(" ", problem[:MAX_CAUSE_LENGTH])


def decode_check(message: discovery_pb2.Check, address: str, port: int, *, is_local: bool) -> CheckPlan:
    """Validate a client's check and build its plan.

    Args:
        is_local: whether the client is on this machine, in which case the check may use loopback addresses.

    Raises:
        LocalError: the check is invalid or not allowed.
    """
    rule = DEREGISTER_AFTER_RULE
    deregister_after = decode_seconds(message, "deregister_after", 0.0, rule.low, rule.high, "check.")
    if heartbeat := decode_seconds(message, "heartbeat", 0.0, HEARTBEAT_RULE.low, HEARTBEAT_RULE.high, "check."):
        if unused := [field.name for field, _ in message.ListFields() if field.name not in _HEARTBEAT_FIELDS]:
            raise LocalError(f"a heartbeat check has no {unused[0]}; omit one of the two", field=f"check.{unused[0]}")
        return CheckPlan(None, heartbeat=heartbeat, deregister_after=deregister_after)
    probe = _build_probe(message.target, address, port, is_local=is_local)
    defaults = CheckPlan(probe, deregister_after=deregister_after)
    return defaults._replace(
        interval=decode_seconds(
            message, "interval", defaults.interval, INTERVAL_RULE.low, INTERVAL_RULE.high, "check."
        ),
        timeout=decode_seconds(message, "timeout", defaults.timeout, TIMEOUT_RULE.low, TIMEOUT_RULE.high, "check."),
        failures=_decode_threshold("failures", message.failures, defaults.failures),
        successes=_decode_threshold("successes", message.successes, defaults.successes),
        weight=HTTPS_WEIGHT if urlsplit(message.target).scheme == "https" else 1,
    )


def command_probe(arguments: Sequence[str]) -> Probe:
    """Return a probe that runs a command without a shell. Exit code 0 is success."""
    last: CommandRun | None = None

    async def probe(_: str) -> None:
        nonlocal last
        if last is not None and last.is_running():
            raise CheckFailed(f"{arguments[0]} from an earlier check is still running")
        last = CommandRun(arguments, environ=command_environment())
        last.start()
        try:
            code = await asyncio.wrap_future(last.code)
        except OSError as error:
            raise CheckFailed(f"{arguments[0]} cannot be run: {error.strerror}") from None
        except asyncio.CancelledError:
            last.kill()
            raise
        if code:
            raise CheckFailed(f"{arguments[0]} exited with code {code}")

    return probe


def decode_seconds(message: object, field: str, default: float, low: float, high: float, path: str = "") -> float:
    """Return an optional duration field in seconds.

    Raises:
        LocalError: the duration is out of range.
    """
    if not message.HasField(field):  # type: ignore[attr-defined]  # any message
        return default
    duration: Duration = getattr(message, field)
    seconds = duration.seconds + duration.nanos / 10**9
    if not low <= seconds <= high:
        raise LocalError(f"{path}{field} is {seconds:g} s; expected {low:g} to {high:g} s", field=f"{path}{field}")
    return seconds


def _decode_threshold(name: str, given: int, default: int) -> int:
    if given > MAX_THRESHOLD:
        raise LocalError(f"check.{name} is {given}; at most {MAX_THRESHOLD} are allowed", field=f"check.{name}")
    return given or default


def _build_probe(target: str, address: str, port: int, *, is_local: bool) -> Probe:
    def invalid_target(problem: str) -> LocalError:
        # A malformed URL may have a password anywhere before an @, and a query may have a token.
        shown = re.sub(r"(?s)\?.*@.*", "@", target)
        shown = re.sub(r"(?s)\?.*", "?...", re.sub(r"(?s).*@", "...@", shown))
        return LocalError(f"check.target is {shown[:200]!r}; {problem}", field="check.target")

    try:
        url = urlsplit(target)
        host, port = url.hostname or address, url.port or port
    except ValueError:
        raise invalid_target("expected a URL such as http:///health") from None
    with suppress(LocalError):
        host = check_address(host)
    name = host
    if url.scheme in _PORTS and _NAME.fullmatch(name) and not is_loopback(name):
        host = address  # the name is only sent as Host and SNI, never resolved
    if host != address and not (is_local and is_loopback(host)):
        raise invalid_target(f"a node checks only the instance's own address, {address}; omit the host")

    def select_host(ip: str) -> str:
        if host != address or not is_host_name(address):
            return host
        if not ip:
            raise CheckFailed(f"the node has found no usable IP address for {address}")
        return ip

    if url.scheme == "tcp":
        return lambda ip: _probe_tcp(select_host(ip), port)
    if url.scheme in _PORTS:
        path = quote(url.path or "/", safe="/%:@!$&'()*+,;=~") + (
            f"?{quote(url.query, safe='/%:@!$&()*+,;=~?')}" if url.query else ""
        )
        return lambda ip: _probe_http(select_host(ip), port, name, path, is_secure=url.scheme == "https")
    if url.scheme == "grpc":
        return lambda ip: _probe_grpc(select_host(ip), port, url.path.strip("/"))
    raise invalid_target("expected tcp://, http://, https:// or grpc://")


async def _probe_tcp(host: str, port: int) -> None:
    writer = (await _open_connection(host, port))[1]
    writer.close()


async def _probe_http(host: str, port: int, name: str, path: str, *, is_secure: bool) -> None:
    await import_in_thread("h11")
    reader, writer = await _open_connection(host, port, tls_name=name if is_secure else None)
    try:
        protocol = h11.Connection(h11.CLIENT)
        headers = [("host", addresses.join(name, port)), ("user-agent", "gossip-grpc"), ("connection", "close")]
        request = h11.Request(method="GET", target=path, headers=headers)
        if not writer.is_closing():  # uvloop raises RuntimeError after a reset
            writer.write((protocol.send(request) or b"") + (protocol.send(h11.EndOfMessage()) or b""))

        async def event() -> Any:
            while (found := protocol.next_event()) is h11.NEED_DATA:
                protocol.receive_data(await reader.read(_READ_BYTES))
            return found

        while isinstance(answer := await event(), h11.InformationalResponse):
            pass
        if not isinstance(answer, h11.Response):
            raise CheckFailed("no HTTP answer")
        if not 200 <= answer.status_code < 300:
            raise CheckFailed(f"HTTP status {answer.status_code}")
        size = 0  # some servers log an error if their response is not read
        while size < _READ_BYTES and isinstance(piece := await event(), h11.Data):
            size += len(piece.data)
    except OSError, h11.RemoteProtocolError:  # h11's message would quote the received bytes
        raise CheckFailed("no HTTP answer") from None
    finally:
        writer.close()


async def _probe_grpc(host: str, port: int, service: str) -> None:
    options = (("grpc.use_local_subchannel_pool", 1),)
    async with tls.connect_async(addresses.join(host, port), options, None) as channel:
        stub: Any = health_pb2_grpc.HealthStub(channel)  # its type stubs declare no methods
        try:
            answer = await stub.Check(health_pb2.HealthCheckRequest(service=service))
        except grpc.aio.AioRpcError as error:
            raise CheckFailed(f"gRPC status {error.code().name}") from None
    if answer.status != health_pb2.HealthCheckResponse.SERVING:
        raise CheckFailed(health_pb2.HealthCheckResponse.ServingStatus.Name(answer.status))


@cache
def _tls_context() -> ssl.SSLContext:
    """The context of all HTTPS checks. They test liveness and not identity, so no CA certificates are loaded."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


async def _open_connection(
    host: str, port: int, *, tls_name: str | None = None
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    context = _tls_context() if tls_name else None
    try:
        return await asyncio.open_connection(host, port, ssl=context, server_hostname=tls_name)
    except OSError as error:
        number = (
            None if isinstance(error, ssl.SSLError | socket.gaierror) else error.errno
        )  # their error numbers are not errno values
        why = os.strerror(number) if number else str(error)
        raise CheckFailed(f"no connection: {why}") from None
