"""Converts Consul's definitions of services and checks, from its API or its files, with its defaults made explicit."""

import math
from base64 import b64encode
from collections.abc import Collection
from typing import Any
from urllib.parse import unquote, urlsplit

from google.protobuf.duration_pb2 import Duration

from gossip_grpc.common import parsing
from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT, MAX_WEIGHT
from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Check, CheckStatus, Instance
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import StoredRegistration
from gossip_grpc.node.discovery import folding, instances, labels
from gossip_grpc.node.discovery.check_plans import without_credentials
from gossip_grpc.node.wire.common import encode_duration

DEFAULT_CHECK_TIMEOUT, DEFAULT_SCRIPT_TIMEOUT, MIN_INTERVAL = 10, 30, 1
"""Seconds, as in Consul."""

MIN_DEREGISTER_AFTER = 60
"""Seconds. Consul raises a shorter time to this, so definitions ask for less than their service needs to start."""

_MAX_SECONDS = 10**9
"""Fits a protobuf Duration. The native call has the real limits."""

SERVICE_FIELDS = "ID", "Address", "Port", "Tags", "Meta", "Weights", "TaggedAddresses", "EnableTagOverride"
PROBE_KINDS = "HTTP", "TCP", "GRPC"
STATUSES = {folding.PASSING: "passing", folding.WARNING: "warning", folding.CRITICAL: "critical"}

_SCRIPT_FIELDS = "Args", "ScriptArgs", "Script", "Shell", "DockerContainerID"
CHECK_FIELDS = (
    *("CheckID", "Name", "Notes", "Status", "ServiceID", "DeregisterCriticalServiceAfter", "OutputMaxSize"),
    *("TTL", *PROBE_KINDS, *_SCRIPT_FIELDS, "Interval", "Timeout"),
    *("Method", "Header", "Body", "DisableRedirects", "TLSSkipVerify", "TLSServerName"),
    *("SuccessBeforePassing", "FailuresBeforeWarning", "FailuresBeforeCritical"),
)
_TYPE_NAMES = {str: "a string", int: "an integer", bool: "true or false", list: "a list", dict: "an object"}


def unsupported_error(subject: str, remedy: str = "see docs/consul.md for what is served") -> LocalError:
    """Return the error for a feature of Consul that a node lacks."""
    return LocalError(f"{subject} is not supported, so nothing was done; {remedy}", reason=Reason.NOT_IMPLEMENTED)


def parse_seconds(text: str, name: str) -> float:
    """Parse a duration such as `1m30s`, or raise LocalError."""
    try:
        seconds = parsing.parse_duration(text)
    except ValueError, OverflowError:
        seconds = math.nan
    if not 0 <= seconds < math.inf:
        raise LocalError(f"{name} is {text[:40]!r}; expected a duration such as 10s", field=name)
    return seconds


def name_check(service: str) -> str:
    """Return the default name of a service's check."""
    return f"Service '{service}' check"


class Fields:
    """A JSON object as Consul reads it: names ignore case and underscores, and an empty value is absent.

    Raises:
        LocalError: it is no object, or has a field that is not `known`.
    """

    def __init__(self, given: object, known: Collection[str], path: str = "") -> None:
        if not isinstance(given, dict):
            raise LocalError(f"{path.rstrip('.') or 'the body'} must be a JSON object")
        names = {name.lower(): name for name in known}
        self._path = path
        self._values: dict[str, Any] = {}
        for name, value in given.items():
            if (found := names.get(name.lower().replace("_", ""))) is None and not _is_unused(value):
                raise unsupported_error(f"the field {path + name[:80]!r}")
            if found is not None and not _is_empty(value):
                self._values[found] = value

    def __contains__(self, name: str) -> bool:
        return name in self._values

    def read[T](self, name: str, kind: type[T]) -> T:
        """Return a field, or the empty value of its type."""
        value = self._values.get(name, kind())
        if not isinstance(value, kind) or (kind is int and isinstance(value, bool)):
            raise LocalError(f"{self._path}{name} must be {_TYPE_NAMES[kind]}", field=self._path + name)
        return value

    def read_count(self, name: str, most: int) -> int:
        if not 0 <= (count := self.read(name, int)) <= most:
            raise LocalError(f"{self._path}{name} is out of range; expected up to {most}", field=self._path + name)
        return count

    def read_duration(self, name: str) -> Duration | None:
        """Return a text such as `10s`, or a number of nanoseconds. None stands for 0."""
        if type(self._values.get(name)) is int:
            seconds = self.read_count(name, _MAX_SECONDS * 10**9) / 1e9
        else:
            seconds = parse_seconds(self.read(name, str) or "0", self._path + name)
        return encode_duration(min(seconds, _MAX_SECONDS)) if seconds else None


def list_checks(fields: Fields) -> list[object]:
    return [one for one in (fields.read("Check", dict), *fields.read("Checks", list)) if not _is_unused(one)]


def convert_service(service: Fields, name_field: str) -> StoredRegistration:
    """Return a valid registration. Without an address, it has that of its node."""
    tags, address = service.read("Tags", list), service.read("Address", str)
    if not all(isinstance(tag, str) for tag in tags):
        raise LocalError("Tags must contain only strings", field="Tags")
    weights = Fields(service.read("Weights", dict), ("Passing", "Warning"), "Weights.")
    passing, warning = (weights.read_count(name, MAX_WEIGHT // DEFAULT_WEIGHT) for name in ("Passing", "Warning"))
    passing, warning = (passing, warning) if passing or warning else (1, 1)
    instance = Instance(
        service=instances.check_service(service.read(name_field, str), name_field),
        id=service.read("ID", str) or service.read(name_field, str),
        address=address and instances.check_host(address, "Address"),
        port=service.read_count("Port", 65_535),
        tags=labels.check_tags(filter(None, tags), "Tags"),
        metadata=read_texts(service, "Meta"),
        weight=labels.check_weight(passing * DEFAULT_WEIGHT, "Weights.Passing"),
        health=instances.HEALTHY,
        is_permanent=True,
    )
    labels.check_labels(instance)
    stored = StoredRegistration(
        instance=instance, warning_weight=warning * DEFAULT_WEIGHT, has_node_address=not address
    )
    stored.enable_tag_override = service.read("EnableTagOverride", bool)
    for name, given in service.read("TaggedAddresses", dict).items():
        tagged = Fields(given, ("Address", "Port"), "TaggedAddresses.")
        stored.tagged_addresses[name].address = tagged.read("Address", str)
        stored.tagged_addresses[name].port = tagged.read_count("Port", 65_535)
    labels.check_metadata({name: one.address for name, one in stored.tagged_addresses.items()}, "TaggedAddresses")
    return stored


def read_texts(fields: Fields, name: str) -> dict[str, str]:
    if not all(isinstance(text, str) for text in fields.read(name, dict).values()):
        raise LocalError(f"{name} must contain only strings", field=name)
    return fields.read(name, dict)


def read_status(fields: Fields, default: CheckStatus.ValueType) -> CheckStatus.ValueType:
    text = fields.read("Status", str)
    if (found := next((status for status, name in STATUSES.items() if name == text), None)) is None and text:
        raise LocalError(f"Status is {text[:40]!r}; expected passing, warning or critical", field="Status")
    return found or default


def convert_check(fields: Fields, *, allows_scripts: bool = False) -> Check:
    """Return a check, which the table validates. That of a script has no target; its command is in `Args`."""
    if not allows_scripts and any(name in fields for name in _SCRIPT_FIELDS):
        raise unsupported_error("a script in a check from a client", "put the check into the node's services file")
    heartbeat = fields.read_duration("TTL")
    allowed = (*PROBE_KINDS, "Args") if allows_scripts else PROBE_KINDS
    kinds = [kind for kind in allowed if kind in fields]
    if len(kinds) + (heartbeat is not None) != 1:
        raise LocalError(f"a check must have exactly one of TTL, {', '.join(allowed)}", field="Check")
    check = Check(heartbeat=heartbeat) if heartbeat is not None else _convert_probe(fields, kinds[0])
    check.id, check.name, check.notes = (fields.read(name, str) for name in ("CheckID", "Name", "Notes"))
    check.initial_status = read_status(fields, folding.CRITICAL)
    if (seconds := fields.read_duration("DeregisterCriticalServiceAfter")) is not None:
        check.deregister_after.CopyFrom(_at_least(seconds, MIN_DEREGISTER_AFTER))
    return check


def _convert_probe(fields: Fields, kind: str) -> Check:
    if (interval := fields.read_duration("Interval")) is None:
        raise LocalError("Interval is missing; give the time between two checks", field="Check.Interval")
    timeout = DEFAULT_SCRIPT_TIMEOUT if kind == "Args" else DEFAULT_CHECK_TIMEOUT
    check = Check(
        interval=_at_least(interval, MIN_INTERVAL),
        timeout=fields.read_duration("Timeout") or Duration(seconds=timeout),
        failures=fields.read_count("FailuresBeforeCritical", 65_535) or 1,
        failures_before_warning=fields.read_count("FailuresBeforeWarning", 65_535),
        successes=fields.read_count("SuccessBeforePassing", 65_535) or 1,
    )
    if kind == "Args":
        check.has_warnings = True
        return check
    check.target = fields.read(kind, str) if kind == "HTTP" else f"{kind.lower()}://{fields.read(kind, str)}"
    check.resolves_host = True
    if kind == "HTTP":
        _add_request(check, fields)
    return check


def _add_request(check: Check, fields: Fields) -> None:
    check.method, check.body = fields.read("Method", str), fields.read("Body", str)
    check.has_warnings, check.follows_redirects = True, not fields.read("DisableRedirects", bool)
    check.verifies_certificate = not fields.read("TLSSkipVerify", bool)
    check.tls_server_name = fields.read("TLSServerName", str)
    for name, values in fields.read("Header", dict).items():
        if not (isinstance(values, list | None) and all(isinstance(value, str) for value in values or ())):
            raise LocalError("Header must have a list of strings for each name", field="Check.Header")
        for value in values or ():
            check.headers.add(name=name, value=value)
    try:
        url = urlsplit(check.target)
    except ValueError:
        url = urlsplit("")
    if not url.hostname or url.scheme not in ("http", "https"):
        raise LocalError("HTTP must be a URL such as http://10.0.0.5:8080/health", field="Check.HTTP")
    if url.username is not None:  # a header stays at the node, whereas release 0.13.0 replicates a target
        credentials = unquote(f"{url.username}:{url.password or ''}").encode()
        check.headers.add(name="Authorization", value=f"Basic {b64encode(credentials).decode()}")
        check.target = without_credentials(check.target)


def _at_least(duration: Duration, seconds: int) -> Duration:
    return Duration(seconds=seconds) if duration.seconds < seconds else duration


def _is_unused(value: object, depth: int = 4) -> bool:
    """Whether a value says nothing, such as the `Proxy` of Go's client, which is an object of empty objects."""
    if not (isinstance(value, dict) and depth):
        return not value
    # An empty SidecarService asks for a sidecar with defaults.
    has_sidecar = any(
        name.lower().replace("_", "") == "sidecarservice" and one is not None for name, one in value.items()
    )
    return not has_sidecar and all(_is_unused(one, depth - 1) for one in value.values())


def _is_empty(value: object) -> bool:
    """Clients send the fields that they do not use as null, as zero, or as an object of those."""
    return not (any(value.values()) if isinstance(value, dict) and None in value.values() else value)
