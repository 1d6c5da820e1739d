"""Encodes the definitions of health checks and reads their results. Also has the operations on a machine's checks."""

from collections.abc import Iterable, Mapping

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import ClientCall, Listing, paged_call, unary_call
from gossip_grpc.client.operations.fields import enum_reader, read_session, read_time
from gossip_grpc.client.results import Check, CheckResult, CheckStatus, MachineCheck
from gossip_grpc.gen.gossip.v1 import discovery_pb2

_TEXTS = "id", "name", "notes", "method", "body", "tls_server_name"
_FLAGS = "follows_redirects", "has_warnings", "verifies_certificate", "resolves_host"
_COUNTS = "failures", "successes", "failures_before_warning"
_DURATIONS = "interval", "timeout", "heartbeat", "deregister_after"

_INITIAL_STATUSES = {
    None: discovery_pb2.CHECK_STATUS_UNSPECIFIED,
    "passing": discovery_pb2.CHECK_STATUS_PASSING,
    "warning": discovery_pb2.CHECK_STATUS_WARNING,
    "critical": discovery_pb2.CHECK_STATUS_CRITICAL,
}

_read_status = enum_reader(discovery_pb2.CheckStatus, CheckStatus)


def register_machine_check(check: Check, *, timeout: float | None = None) -> ClientCall[None]:
    """Add or replace a check of the node's machine, such as one of its free disk space.

    The check applies to all permanent registrations of the node that receives the call, so give the client only that
    node's address. The caller must be allowed to register every service.

    Args:
        check: the check. It needs an `id`, and a `heartbeat` or a `target` with a port.
        timeout: the deadline in seconds; None for the client's default.
    """
    return unary_call(
        lambda stubs: stubs.discovery.RegisterMachineCheck,
        discovery_pb2.DiscoveryServiceRegisterMachineCheckRequest(check=encode_check("check", check)),
        lambda _: None,
        read_session,
        timeout=timeout,
    )


def deregister_machine_check(check_id: str, *, timeout: float | None = None) -> ClientCall[bool]:
    """Remove a check of the node's machine, and return whether there was one.

    Args:
        check_id: the check's `id`.
        timeout: the deadline in seconds; None for the client's default.
    """
    return unary_call(
        lambda stubs: stubs.discovery.DeregisterMachineCheck,
        discovery_pb2.DiscoveryServiceDeregisterMachineCheckRequest(id=checked.check_text("check_id", check_id)),
        lambda response: response.found,
        read_session,
        timeout=timeout,
    )


def list_machine_checks(*, timeout: float | None = None) -> Listing[MachineCheck]:
    """Iterate over the checks of all machines with their last results, ordered by node.

    Args:
        timeout: the deadline in seconds for each page; None for the client's default.
    """
    return paged_call(
        lambda stubs: stubs.discovery.ListMachineChecks,
        lambda token: discovery_pb2.DiscoveryServiceListMachineChecksRequest(page_token=token),
        lambda response: (MachineCheck(one.node_id, read_check_result(one.check)) for one in response.checks),
        timeout=timeout,
    )


def encode_checks(given: Check | Iterable[str | Check]) -> list[discovery_pb2.Check]:
    """Check the argument `checks`, and build its messages."""
    checks = [given] if isinstance(given, str | Check) else given  # a single string is iterable too
    return [encode_check(f"checks[{index}]", check) for index, check in enumerate(checks)]


def encode_check(field: str, given: str | Check) -> discovery_pb2.Check:
    """Check the types of a check's fields, and build its message. The node checks their ranges."""
    check = given if isinstance(given, Check) else Check(given)
    if check.initial_status not in tuple(_INITIAL_STATUSES):
        raise checked.invalid_argument(
            f"{field}.initial_status", f"must be 'passing', 'warning' or 'critical', not {check.initial_status!r:.60}"
        )
    message = discovery_pb2.Check(
        target=checked.check_text(field, check.target),
        initial_status=_INITIAL_STATUSES[check.initial_status],
        headers=_encode_headers(f"{field}.headers", check.headers),
    )
    for name in _TEXTS:
        setattr(message, name, checked.check_text(f"{field}.{name}", getattr(check, name)))
    for name in _FLAGS:
        setattr(message, name, checked.check_flag(f"{field}.{name}", getattr(check, name)))
    for name in _COUNTS:
        setattr(message, name, checked.check_integer(f"{field}.{name}", getattr(check, name), 32))
    for name in _DURATIONS:
        if (duration := checked.encode_ttl(f"{field}.{name}", getattr(check, name))) is not None:
            getattr(message, name).CopyFrom(duration)
    return message


def _encode_headers(field: str, given: object) -> list[discovery_pb2.CheckHeader]:
    if not isinstance(given, Mapping):
        raise checked.invalid_argument(field, f"must be a mapping of names to values, not {type(given).__name__}")
    check = checked.check_text
    return [
        discovery_pb2.CheckHeader(name=check(field, name), value=check(f"{field}[{name!r}]", value))
        for name, values in given.items()
        for value in (values if isinstance(values, list | tuple) else [values])
    ]


def read_check_result(found: discovery_pb2.CheckResult) -> CheckResult:
    """Reads the last result of a check."""
    return CheckResult(
        id=found.id,
        name=found.name,
        kind=found.kind,
        status=_read_status(found.status) if found.status else CheckStatus.PENDING,
        output=found.output,
        notes=found.notes,
        started_at=read_time(found, "start_time"),
    )
