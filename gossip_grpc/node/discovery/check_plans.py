"""Validates the definition of a health check, and turns it into a plan. Nothing here connects or resolves a name."""

import re
from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import urlsplit

from google.protobuf.duration_pb2 import Duration

from gossip_grpc.common.parsing import has_controls, is_loopback
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Check, CheckStatus
from gossip_grpc.node.discovery import probes
from gossip_grpc.node.discovery.host_names import is_host_name
from gossip_grpc.node.discovery.instances import check_host
from gossip_grpc.node.discovery.probes import HTTP_PORTS, Probe, Reach, Target
from gossip_grpc.process.config.rules import Time

MAX_THRESHOLD = 100
"""Upper limit of the `failures` and `successes` thresholds."""

HTTPS_WEIGHT = 5
"""An HTTPS check counts as this many. Its handshake takes about 6 ms, so the full rate would stall the event loop."""

MAX_CHECK_BYTES, MAX_REPLICATED_CHECK_BYTES = 8_192, 2_048
"""The size of a check's message. Every node stores the check of an instance with a TTL."""

MAX_LABEL_LENGTH, MAX_NOTES_LENGTH = 300, 1_000

INTERVAL_RULE = Time(low=0.1, high=86_400)
TIMEOUT_RULE = Time(low=0.01, high=3_600)
HEARTBEAT_RULE = Time(low=1, high=30 * 86_400)
DEREGISTER_AFTER_RULE = Time(low=1, high=30 * 86_400)

BASIC_FIELDS = frozenset({"target", "interval", "timeout", "failures", "successes"})
"""All that a registration with a connection or a TTL may set."""

_HEARTBEAT_FIELDS = frozenset({"heartbeat", "deregister_after", "id", "name", "notes", "initial_status"})
_SAFE_METHODS = "", "GET", "HEAD", "OPTIONS"
_FRAMING_HEADERS = "content-length", "transfer-encoding", "connection", "upgrade"
_TOKEN = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
_CREDENTIALS = re.compile(r"(?<=:)//[^/?#]*@")


class CheckPlan(NamedTuple):
    """The probe and schedule of a health check.

    Attributes:
        interval: seconds between probes.
        timeout: seconds that a probe may take.
        failures: consecutive failures that make the check critical.
        successes: consecutive successes that end that.
        failures_before_warning: consecutive failures that make a passing check warn; 0 if it does not.
        weight: the cost of one probe against the node's rate of checks.
    """

    probe: Probe
    interval: float = 5.0
    timeout: float = 2.0
    failures: int = 3
    successes: int = 2
    failures_before_warning: int = 0
    weight: int = 1


def plan_basic_check(check: Check, address: str, port: int, *, is_local: bool) -> CheckPlan:
    """Return the plan for a registration with a connection or a TTL, or raise LocalError.

    Args:
        is_local: whether the client is on this machine, in which case the check may use loopback addresses.
    """
    _check_size(check, MAX_REPLICATED_CHECK_BYTES)
    for field, _ in check.ListFields():
        if field.name not in BASIC_FIELDS:
            path = f"check.{field.name}"
            raise LocalError(f"{path} needs a permanent registration", field=path)
    target = parse_target(check, address, port)
    if target.host != address and not (is_local and is_loopback(target.host)):
        raise _foreign_host_error(check, address)
    return _build_plan(check, probes.build_probe(check, target, Reach(address, "", keeps_body=False)))


def plan_check(check: Check, address: str, port: int, caller: str, command: Sequence[str] = ()) -> CheckPlan | None:
    """Return the plan for a permanent registration or a machine, which is None for a heartbeat. Raises LocalError.

    Args:
        caller: the address of the client that defines the check; empty if it is on this machine.
        command: what to run instead of a target. Only a services file may give one.
    """
    _check_size(check, MAX_CHECK_BYTES)
    check_labels(check)
    decode_seconds(check, "deregister_after", 0.0, DEREGISTER_AFTER_RULE.low, DEREGISTER_AFTER_RULE.high, "check.")
    if decode_seconds(check, "heartbeat", 0.0, HEARTBEAT_RULE.low, HEARTBEAT_RULE.high, "check."):
        if unused := [field.name for field, _ in check.ListFields() if field.name not in _HEARTBEAT_FIELDS]:
            raise LocalError(f"a heartbeat check has no {unused[0]}; omit one of the two", field=f"check.{unused[0]}")
        return None
    if command:
        return _build_plan(check, probes.build_command_probe(command, has_warnings=check.has_warnings))
    target = parse_target(check, address, port)
    is_resolved_later = is_host_name(target.host) and not is_loopback(target.host)
    if caller and target.host not in (address, caller) and not is_resolved_later:
        raise _foreign_host_error(check, address)
    _check_request(check, may_write=not caller or target.host == caller)
    return _build_plan(check, probes.build_probe(check, target, Reach(address, caller, keeps_body=not caller)))


def plan_failure(problem: str) -> CheckPlan:
    """Return the plan for a stored check that is no longer valid."""

    async def fail(_: str) -> probes.Result:
        raise probes.CheckFailed(problem)

    return CheckPlan(fail, interval=INTERVAL_RULE.high)


def kind_of(check: Check) -> str:
    """Return the `kind` of a valid check that is neither a command nor a maintenance."""
    return "heartbeat" if check.HasField("heartbeat") else urlsplit(check.target).scheme.removesuffix("s")


def parse_target(check: Check, address: str, port: int) -> Target:
    """Return what a check of the instance at an address and port connects to, or raise LocalError."""
    if without_credentials(check.target) != check.target:
        raise LocalError(
            "check.target has a user name or a password, which a check cannot send; use an endpoint that needs none, "
            "or give a permanent registration's check the header Authorization",
            field="check.target",
        )
    try:
        url = urlsplit(check.target)
        name = host = url.hostname or address
        port = url.port or (HTTP_PORTS.get(url.scheme, port) if check.resolves_host else port)
    except ValueError:
        raise _target_error(check, "expected a URL such as http:///health") from None
    if url.scheme not in ("tcp", "grpc", *HTTP_PORTS):
        raise _target_error(check, "expected tcp://, http://, https:// or grpc://")
    if not port:
        raise _target_error(check, "there is no port to check; give one in the URL")
    if check.resolves_host and host in ("0.0.0.0", "::"):  # noqa: S104  a connection to these reaches this machine
        name = host = "localhost"
    try:
        name = host = check_host(host)
    except LocalError:
        raise _foreign_host_error(check, address) from None
    if url.scheme in HTTP_PORTS and is_host_name(name) and not (is_loopback(name) or check.resolves_host):
        host = address  # the name is only sent as Host and SNI
    return Target(url, host, port, name)


def without_credentials(target: str) -> str:
    """Return a URL without its user name and password."""
    return _CREDENTIALS.sub("//", target, count=1)


def decode_seconds(message: object, field: str, default: float, low: float, high: float, path: str = "") -> float:
    """Return an optional duration field in seconds.

    Raises:
        LocalError: the duration is out of range.
    """
    if not message.HasField(field):  # type: ignore[attr-defined]  # any message
        return default
    if not low <= (seconds := seconds_of(getattr(message, field))) <= high:
        raise LocalError(f"{path}{field} is {seconds:g} s; expected {low:g} to {high:g} s", field=f"{path}{field}")
    return seconds


def seconds_of(duration: Duration) -> float:
    return duration.seconds + duration.nanos / 10**9


def _build_plan(check: Check, probe: Probe) -> CheckPlan:
    defaults = CheckPlan(probe)
    return CheckPlan(
        probe,
        decode_seconds(check, "interval", defaults.interval, INTERVAL_RULE.low, INTERVAL_RULE.high, "check."),
        decode_seconds(check, "timeout", defaults.timeout, TIMEOUT_RULE.low, TIMEOUT_RULE.high, "check."),
        _decode_threshold(check, "failures") or defaults.failures,
        _decode_threshold(check, "successes") or defaults.successes,
        _decode_threshold(check, "failures_before_warning"),
        HTTPS_WEIGHT if check.target.lower().startswith("https:") else 1,
    )


def _decode_threshold(check: Check, name: str) -> int:
    given: int = getattr(check, name)
    if given > MAX_THRESHOLD:
        raise LocalError(f"check.{name} is {given}; at most {MAX_THRESHOLD} are allowed", field=f"check.{name}")
    return given


def _check_size(check: Check, limit: int) -> None:
    if (size := check.ByteSize()) > limit:
        raise LocalError(
            f"check has {size:,} bytes; at most {limit:,} are allowed, so shorten its URL", field="check.target"
        )


def check_labels(check: Check) -> None:
    """Raise LocalError unless the texts and the initial status of a check are valid."""
    for name, text in ("id", check.id), ("name", check.name), ("tls_server_name", check.tls_server_name):
        if len(text) > MAX_LABEL_LENGTH or has_controls(text):
            raise LocalError(
                f"check.{name} is {text[:80]!r}; expected up to {MAX_LABEL_LENGTH} printable characters",
                field=f"check.{name}",
            )
    if check.tls_server_name:
        check_host(check.tls_server_name, "check.tls_server_name")
    if len(check.notes) > MAX_NOTES_LENGTH:
        raise LocalError(f"check.notes has over {MAX_NOTES_LENGTH:,} characters; shorten them", field="check.notes")
    if check.initial_status not in CheckStatus.values():
        raise LocalError(
            f"check.initial_status is {check.initial_status}, which is unknown", field="check.initial_status"
        )


def _check_request(check: Check, *, may_write: bool) -> None:
    if check.method and _TOKEN.fullmatch(check.method) is None:
        raise LocalError(f"check.method is {check.method[:40]!r}; expected a word such as HEAD", field="check.method")
    if not may_write and (check.body or check.method not in _SAFE_METHODS):
        raise LocalError(
            "a client on another machine may send a body, or a method other than GET, HEAD and OPTIONS, only to its "
            "own IP address; register at the instance's own node, or use a services file",
            field="check.method",
        )
    for header in check.headers:
        if _TOKEN.fullmatch(header.name) is None or header.name.lower() in _FRAMING_HEADERS:
            raise LocalError(f"a check cannot send the header {header.name[:80]!r}; omit it", field="check.headers")
        if has_controls(header.value):
            raise LocalError(f"the header {header.name} has a control character; remove it", field="check.headers")
    if sum(header.name.lower() == "host" for header in check.headers) > 1:
        raise LocalError("check.headers has Host twice; give one", field="check.headers")


def _foreign_host_error(check: Check, address: str) -> LocalError:
    return _target_error(check, f"a node checks only the instance's own address, {address}; omit the host")


def _target_error(check: Check, problem: str) -> LocalError:
    # A malformed URL may have a password anywhere before an @, and a query may have a token.
    shown = re.sub(r"(?s)\?.*@.*", "@", check.target)
    shown = re.sub(r"(?s)\?.*", "?...", re.sub(r"(?s).*@", "...@", shown))
    return LocalError(f"check.target is {shown[:200]!r}; {problem}", field="check.target")
