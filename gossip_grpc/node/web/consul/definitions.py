"""Converts the JSON of Consul's service and check definitions to a registration."""

import json
from collections.abc import Collection
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from google.protobuf.duration_pb2 import Duration

from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT, MAX_WEIGHT
from gossip_grpc.common.parsing import is_loopback
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Check, Registration
from gossip_grpc.node.discovery.labels import CHECK_ID
from gossip_grpc.node.web.consul import documents
from gossip_grpc.node.web.consul.requests import parse_seconds, unsupported_error
from gossip_grpc.node.wire.common import encode_duration
from gossip_grpc.process.config import addresses

DEFAULT_CHECK_TIMEOUT = 10
"""Seconds, as in Consul."""

MIN_DEREGISTER_AFTER = 60
"""Seconds. Consul raises a shorter time to this, so definitions ask for less than their service needs to start."""

_MAX_SECONDS = 10**9
"""Fits a protobuf Duration. The native call has the real limits."""

_WEIGHT_UNITS = {str(unit): unit for unit in range(1, DEFAULT_WEIGHT + 1) if DEFAULT_WEIGHT % unit == 0}
_SERVICE_FIELDS = ("ID", "Name", "Address", "Port", "Tags", "Meta", "Weights", "Check", "Checks")
_CHECK_KINDS = ("TTL", "HTTP", "TCP", "GRPC")
_HEARTBEAT_FIELDS = ("CheckID", "Name", "Notes", "Status", "DeregisterCriticalServiceAfter", *_CHECK_KINDS)
_PROBE_FIELDS = ("Interval", "Timeout", "Method", "TLSSkipVerify", "SuccessBeforePassing", "FailuresBeforeCritical")
_CHECK_LABELS = {"CheckID": CHECK_ID, "Name": documents.CHECK_NAME, "Notes": documents.CHECK_NOTES}
_TYPE_NAMES = {str: "a string", int: "an integer", bool: "true or false", list: "a list", dict: "an object"}


class Definition(NamedTuple):
    """A service definition. `starts_passing` asks for a first heartbeat."""

    registration: Registration
    starts_passing: bool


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
            if not _is_empty(value):
                if (found := names.get(name.lower().replace("_", ""))) is None:
                    raise unsupported_error(f"the field {path + name[:80]!r}")
                self._values[found] = value

    def __contains__(self, name: str) -> bool:
        return name in self._values

    def read[T](self, name: str, kind: type[T]) -> T:
        """Return a field, or the empty value of its type."""
        if type(value := self._values.get(name, kind())) is not kind:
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


def parse_body(body: bytes, known: Collection[str]) -> Fields:
    """Parse a request's JSON, or raise LocalError."""
    try:
        document = json.loads(body)
        json.dumps(document, ensure_ascii=False).encode()  # protobuf cannot hold a lone surrogate
    except (ValueError, RecursionError) as error:
        raise LocalError(f"the body is not valid JSON: {str(error)[:200]}") from None
    return Fields(document, known)


def parse_definition(body: bytes) -> Definition:
    """Convert the body of `agent/service/register`. The native call validates the result.

    Raises:
        LocalError: the definition is malformed, or has a part that a node cannot honour.
    """
    service = parse_body(body, _SERVICE_FIELDS)
    tags, metadata = service.read("Tags", list), service.read("Meta", dict)
    if not all(isinstance(text, str) for text in (*tags, *metadata.values())):
        raise LocalError("Tags and Meta must contain only strings")
    if reserved := documents.RESERVED_METADATA & metadata.keys():
        raise LocalError(f"the name {min(reserved)} in Meta is reserved; use another one", field="Meta")
    if (unit := _WEIGHT_UNITS.get(metadata.pop(documents.WEIGHT_UNIT, str(DEFAULT_WEIGHT)))) is None:
        raise LocalError(f"{documents.WEIGHT_UNIT} in Meta must divide {DEFAULT_WEIGHT}; omit it", field="Meta")
    registration = Registration(
        id=service.read("ID", str) or service.read("Name", str),
        service=service.read("Name", str),
        address=service.read("Address", str),
        port=service.read_count("Port", 65_535),
        tags=tags,
        metadata=metadata,
    )
    if "Weights" in service:
        weights = Fields(service.read("Weights", dict), ("Passing", "Warning"), "Weights.")
        registration.weight = unit * weights.read_count("Passing", MAX_WEIGHT // unit)
        if (warning := unit * weights.read_count("Warning", MAX_WEIGHT // unit) // DEFAULT_WEIGHT) != 1:
            registration.metadata[documents.WARNING_WEIGHT] = str(warning)
    checks = [one for one in (service.read("Check", dict), *service.read("Checks", list)) if not _is_empty(one)]
    if len(checks) > 1:
        raise unsupported_error("a service with several checks", "combine them into one")
    return Definition(registration, bool(checks) and _add_check(registration, checks[0]))


def _add_check(registration: Registration, given: object) -> bool:
    """Add a check to a registration, and return whether it starts as passing."""
    check = Fields(given, (*_HEARTBEAT_FIELDS, *_PROBE_FIELDS), "Check.")
    kinds = [kind for kind in _CHECK_KINDS if kind in check]
    if len(kinds) != 1:
        raise LocalError(f"Check must have exactly one of {', '.join(_CHECK_KINDS)}", field="Check")
    status = check.read("Status", str) or "critical"
    if status != "critical" and (status, kinds[0]) != ("passing", "TTL"):
        raise unsupported_error(f"the initial status {status[:40]!r} of this check", "omit Status")
    if kinds == ["TTL"]:
        check = Fields(given, _HEARTBEAT_FIELDS, "Check.")
        registration.check.heartbeat.CopyFrom(check.read_duration("TTL") or Duration())
    else:
        registration.check.CopyFrom(_convert_probe(check, kinds[0], registration.address))
    if (seconds := check.read_duration("DeregisterCriticalServiceAfter")) is not None:
        is_short = seconds.seconds < MIN_DEREGISTER_AFTER
        registration.check.deregister_after.CopyFrom(Duration(seconds=MIN_DEREGISTER_AFTER) if is_short else seconds)
    registration.metadata.update(
        {label: check.read(name, str) for name, label in _CHECK_LABELS.items() if name in check}
    )
    if registration.metadata.get(CHECK_ID) == documents.CHECK_ID_PREFIX + registration.id:
        del registration.metadata[CHECK_ID]
    return status == "passing"


def _convert_probe(check: Fields, kind: str, address: str) -> Check:
    if check.read("Method", str).upper() not in ("", "GET"):
        raise unsupported_error("a check with another method than GET")
    if (interval := check.read_duration("Interval")) is None:
        raise LocalError("Check.Interval is missing; give the time between two checks", field="Check.Interval")
    target = check.read(kind, str)
    if kind == "HTTP":
        target = _convert_url(target, address, skips_verification=check.read("TLSSkipVerify", bool))
    else:
        target = f"{kind.lower()}://{target}"
    return Check(
        target=target,
        interval=interval,
        timeout=check.read_duration("Timeout") or Duration(seconds=DEFAULT_CHECK_TIMEOUT),
        failures=check.read_count("FailuresBeforeCritical", 65_535) or 1,
        successes=check.read_count("SuccessBeforePassing", 65_535) or 1,
    )


def _convert_url(target: str, address: str, *, skips_verification: bool) -> str:
    """Return a check's URL. Reject those that a node would accept, but would not check as Consul does."""
    malformed = "Check.HTTP must be a URL such as http://10.0.0.5:8080/health"
    try:
        url = urlsplit(target)
        host, has_port = url.hostname or "", url.port is not None
    except ValueError:
        raise LocalError(malformed, field="Check.HTTP") from None
    if not host or url.scheme not in ("http", "https"):
        raise LocalError(malformed, field="Check.HTTP")
    if url.scheme == "https" and not skips_verification:
        raise unsupported_error("verifying the certificate of a check", "set TLSSkipVerify")
    if not (addresses.is_ip(host) or is_loopback(host) or host == address.lower()):
        raise unsupported_error("a check of another host than the service's Address", "use that address in the URL")
    if has_port:
        return target
    port = 443 if url.scheme == "https" else 80  # a node would take the instance's port
    return url._replace(netloc=f"{url.netloc.removesuffix(':')}:{port}").geturl()


def _is_empty(value: object) -> bool:
    """Clients send the fields that they do not use as null, as zero, or as an object of those."""
    return not (any(value.values()) if isinstance(value, dict) and None in value.values() else value)
