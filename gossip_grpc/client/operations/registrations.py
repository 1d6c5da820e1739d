"""Registers service instances, sends their heartbeats, and deregisters them."""

import logging
import math
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Literal, Protocol, overload

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import (
    ClientCall,
    Stream,
    StreamHealth,
    unary_call,
)
from gossip_grpc.client.logs import log_visibly
from gossip_grpc.client.operations.checks import encode_check, encode_checks
from gossip_grpc.client.operations.conditional import HeldLock
from gossip_grpc.client.operations.discovery import check_port, check_tags, read_instance
from gossip_grpc.client.operations.fields import (
    read_session,
)
from gossip_grpc.client.results import (
    Check,
    Deregistration,
    Instance,
    Session,
)
from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT
from gossip_grpc.gen.gossip.v1 import discovery_pb2

type DeregisterScope = Literal["node", "all"]


_SCOPES = {"node": discovery_pb2.DEREGISTER_SCOPE_NODE, "all": discovery_pb2.DEREGISTER_SCOPE_ALL}


def renew_instance(
    service: str,
    port: int,
    *,
    ttl: float = 30.0,
    address: str = "",
    tags: Iterable[str] = (),
    check: str | Check | None = None,
    draining: bool = False,
    id: str = "",  # noqa: A002  the name in the schema
    metadata: Mapping[str, str] | None = None,
    weight: int = DEFAULT_WEIGHT,
    timeout: float | None = None,
) -> ClientCall[Instance]:
    """Register a service instance with a TTL, or renew its TTL, and return the instance.

    This suits processes that run only periodically. Long-running ones should use `register`, which removes the instance
    as soon as they exit. Renewals may go to any node.

    Args:
        service: the service name.
        port: the port on which the instance listens; 0 if it has none.
        ttl: seconds until the instance expires unless it is renewed, from 1 to 86,400.
        address: the instance's IP address or host name, with the same default as in `register`.
        tags: labels by which lookups can filter.
        check: a health check for the node to run, as in `register`.
        draining: mark the instance as draining, which hides it from lookups.
        id: identifies the registration, in up to 256 characters. Different IDs share neither checks nor tags.
        metadata: up to 64 pairs of text that lookups return with the instance.
        weight: the instance's share of the requests among equally near instances, from 1 to 100,000.
        timeout: the deadline in seconds; None for the client's default.
    """
    registration = build_registration(
        service, port, address, tags, check, draining=draining, id=id, metadata=metadata, weight=weight
    )
    request = discovery_pb2.DiscoveryServiceRegisterRequest(
        registration=registration, ttl=checked.encode_duration("ttl", ttl)
    )
    return _call_register(request, timeout)


def register_permanently(
    service: str,
    port: int,
    *,
    address: str = "",
    tags: Iterable[str] = (),
    check: str | Check | None = None,
    checks: Iterable[str | Check] = (),
    heartbeat: float | None = None,
    deregister_after: float | None = None,
    id: str = "",  # noqa: A002  the name in the schema
    metadata: Mapping[str, str] | None = None,
    weight: int = DEFAULT_WEIGHT,
    warning_weight: int | None = None,
    external_node: str = "",
    timeout: float | None = None,
) -> ClientCall[Instance]:
    """Register a service instance until it is deregistered, or change that registration, and return the instance.

    The registration belongs to the node that receives the call, and outlives this process. So give it a `check` or a
    `heartbeat` to notice a crash. The worst of its checks decides its health.

    Args:
        service: the service name.
        port: the port on which the instance listens; 0 if it has none.
        address: the instance's IP address or host name, with the same default as in `register`.
        tags: labels by which lookups can filter.
        check: a health check for the node to run, as in `register`.
        checks: further checks. There may be 16 in all.
        heartbeat: adds a check that each call of `heartbeat` keeps passing for this many seconds.
        deregister_after: the seconds for which a check may be critical before the node removes the registration, unless
            the check states its own; None to keep it.
        id: identifies the registration at its node, and replaces the one with that ID. By default NAME-ADDRESS-PORT.
        metadata: up to 64 pairs of text that lookups return with the instance.
        weight: the instance's share of the requests among equally near instances, from 1 to 100,000.
        warning_weight: its weight while a check warns; None for `weight`.
        external_node: registers an instance that belongs to no node, such as a hosted database, under this name, which
            no member may have. It needs an `address`, and has no checks.
        timeout: the deadline in seconds; None for the client's default.
    """
    registration = build_registration(service, port, address, tags, None, id=id, metadata=metadata, weight=weight)
    encoded = [*([] if check is None else [encode_check("check", check)]), *encode_checks(checks)]
    if heartbeat is not None:
        encoded.append(discovery_pb2.Check(heartbeat=checked.encode_duration("heartbeat", heartbeat)))
    if deregister_after is not None:
        if not encoded:
            raise checked.invalid_argument("deregister_after", "requires a check or a heartbeat")
        for one in (one for one in encoded if not one.HasField("deregister_after")):
            one.deregister_after.CopyFrom(checked.encode_duration("deregister_after", deregister_after))
    if encoded:  # a node of release 0.13.0 reads only `check`
        registration.MergeFrom(discovery_pb2.Registration(check=encoded[0], checks=encoded[1:]))
    if warning_weight is not None:
        registration.warning_weight = checked.check_integer("warning_weight", warning_weight, 32)
    request = discovery_pb2.DiscoveryServiceRegisterRequest(
        registration=registration, is_permanent=True, external_node=checked.check_text("external_node", external_node)
    )
    return _call_register(request, timeout)


def _call_register(
    request: discovery_pb2.DiscoveryServiceRegisterRequest, timeout: float | None
) -> ClientCall[Instance]:
    return unary_call(
        lambda stubs: stubs.discovery.Register,
        request,
        lambda response: read_instance(response.instance),
        lambda response, _: Session.from_message(response.session),
        timeout=timeout,
    )


def send_heartbeat(
    service: str = "",
    port: int = 0,
    *,
    address: str = "",
    id: str = "",  # noqa: A002  the name in the schema
    check_id: str = "",
    problem: str = "",
    warning: str = "",
    timeout: float | None = None,
) -> ClientCall[bool]:
    """Report the state of a check that is a `heartbeat`, and return whether a running node has that check.

    After False, register again. With only `check_id`, this reports a check of the node's machine.

    Args:
        service: the service name.
        port: the instance's port.
        address: the instance's IP address or host name, with the same default as in `register`.
        id: the registration's ID, if the instance has several.
        check_id: the check's ID, if the registration has several heartbeat checks.
        problem: why the instance is unhealthy; empty if it is healthy.
        warning: instead of `problem`, why the check warns. The instance then serves with its `warning_weight`.
        timeout: the deadline in seconds; None for the client's default.
    """
    problem, warning = checked.check_text("problem", problem), checked.check_text("warning", warning)
    if problem and warning:
        raise checked.invalid_argument("warning", "cannot be combined with problem; omit one of the two")
    return unary_call(
        lambda stubs: stubs.discovery.Heartbeat,
        discovery_pb2.DiscoveryServiceHeartbeatRequest(
            service=checked.check_text("service", service),
            port=check_port(port),
            address=checked.check_text("address", address),
            id=checked.check_text("id", id),
            check_id=checked.check_text("check_id", check_id),
            problem=problem or warning,
            is_warning=bool(warning),
        ),
        lambda response: response.found,
        read_session,
        timeout=timeout,
    )


def deregister_instance(
    service: str,
    port: int,
    *,
    address: str = "",
    id: str = "",  # noqa: A002  the name in the schema
    scope: DeregisterScope | None = None,
    node_id: str = "",
    timeout: float | None = None,
) -> ClientCall[bool | Deregistration]:
    """Remove an instance, at all nodes or at one.

    Args:
        service: the service name.
        port: the instance's port.
        address: the instance's IP address or host name, with the same default as in `register`.
        id: only the registrations with this ID; by default all.
        scope: `"all"` for the registrations at all nodes, which is the default, or `"node"` for those at one node.
        node_id: with `scope="node"`, that node. The default is the node that receives the call, so set it if the client
            can reach several nodes.
        timeout: the deadline in seconds; None for the client's default.

    Returns:
        With `scope`, a `Deregistration`, whose `listed_at` says whether the instance stays listed. Without `scope`,
        whether a registration was removed; if the instance stays listed, the client logs a warning.
    """
    service, address = checked.check_text("service", service), checked.check_text("address", address)
    port = check_port(port)
    if scope is not None and scope not in tuple(_SCOPES):
        raise checked.invalid_argument("scope", f"must be 'node' or 'all', not {scope!r}")
    if checked.check_text("node_id", node_id) and scope != "node":
        raise checked.invalid_argument("node_id", "requires scope='node'")
    return unary_call(
        lambda stubs: stubs.discovery.DeregisterScoped,
        discovery_pb2.DiscoveryServiceDeregisterScopedRequest(
            service=service,
            address=address,
            port=port,
            scope=_SCOPES[scope or "all"],
            node_id=node_id,
            id=checked.check_text("id", id),
        ),
        partial(_read_unscoped_deregistration, service, port) if scope is None else _read_deregistration,
        read_session,
        timeout=timeout,
    )


def _read_deregistration(response: discovery_pb2.DiscoveryServiceDeregisterScopedResponse) -> Deregistration:
    return Deregistration(response.found, tuple(response.listed_at))


def _read_unscoped_deregistration(
    service: str, port: int, response: discovery_pb2.DiscoveryServiceDeregisterScopedResponse
) -> bool:
    if response.listed_at:
        log_visibly(
            logging.WARNING,
            "%s at port %d stays listed, because it is still registered at %s; deregister it there, or state the scope",
            service,
            port,
            ", ".join(response.listed_at),
        )
    return response.found


class DeregisterMethod[Unscoped, Scoped](Protocol):
    """The type of the method `deregister`, whose result depends on `scope`."""

    @overload
    def __call__(
        self,
        service: str,
        port: int,
        *,
        address: str = "",
        id: str = "",
        scope: None = None,
        timeout: float | None = None,
    ) -> Unscoped: ...

    @overload
    def __call__(
        self,
        service: str,
        port: int,
        *,
        address: str = "",
        id: str = "",
        scope: DeregisterScope,
        node_id: str = "",
        timeout: float | None = None,
    ) -> Scoped: ...


def hold_instance(request: discovery_pb2.Registration, waiting: StreamHealth) -> Stream[tuple[Instance, Session, bool]]:
    """Keep an instance registered while the stream is open, and report its state. See registrations.py."""
    return Stream(
        lambda stubs: stubs.discovery.Hold,
        discovery_pb2.DiscoveryServiceHoldRequest(registration=request, is_holder_unique=True),
        lambda response: (read_instance(response.instance), Session.from_message(response.session), response.standby),
        reconnect=math.inf,
        waiting=waiting,
        replaces=request.draining,
    )


def build_registration(
    service: str,
    port: int,
    address: str,
    tags: Iterable[str],
    check: str | Check | None,
    *,
    draining: bool = False,
    hold: HeldLock | None = None,
    id: str = "",  # noqa: A002  the name in the schema
    metadata: Mapping[str, str] | None = None,
    weight: int = DEFAULT_WEIGHT,
) -> discovery_pb2.Registration:
    """Check the arguments of a registration, and build its message."""
    message = discovery_pb2.Registration(
        service=checked.check_text("service", service),
        port=check_port(port),
        address=checked.check_text("address", address),
        tags=check_tags(tags),
        draining=checked.check_flag("draining", draining),
        id=checked.check_text("id", id),
        metadata=_check_metadata({} if metadata is None else metadata),
        weight=None if checked.check_integer("weight", weight, 32) == DEFAULT_WEIGHT else weight,
    )
    if hold is not None:
        if not getattr(hold, "token", 0):
            raise checked.invalid_argument("hold", f"must be a lock that has been acquired, not {hold!r:.60}")
        message.hold.name, message.hold.token = hold.name, hold.token
    if check is not None:
        message.check.CopyFrom(encode_check("check", check))
    return message


def _check_metadata(given: object) -> dict[str, str]:
    if not isinstance(given, Mapping):
        raise checked.invalid_argument("metadata", f"must be a mapping of text to text, not {type(given).__name__}")
    check = checked.check_text
    return {check("metadata", name): check(f"metadata[{name!r}]", value) for name, value in given.items()}
