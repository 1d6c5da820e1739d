"""Describes machines, registrations and checks in the JSON of Consul's nodes, services and checks."""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT
from gossip_grpc.gen.gossip.v1.discovery_pb2 import CheckResult, Instance
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import ExternalMachine, StoredRegistration
from gossip_grpc.node.discovery import folding, instances, rows
from gossip_grpc.node.discovery.consul_definitions import STATUSES, name_check
from gossip_grpc.node.discovery.entries import PermanentEntry
from gossip_grpc.node.discovery.folding import Listed
from gossip_grpc.node.web.consul.filters import ANY_KEY
from gossip_grpc.process.config import addresses

type Document = dict[str, Any]

_TYPES = {"heartbeat": "ttl", "command": "script"}

_NODE_SHAPE = {"ID": "", "Node": "", "Address": "", "Datacenter": "", "TaggedAddresses": {}, "Meta": {}}
_SERVICE_SHAPE = {
    **dict.fromkeys(("Kind", "ID", "Service", "Address"), ""),
    "Port": 0,
    "Tags": [""],
    "Meta": {},
    "EnableTagOverride": False,
    "Weights": {"Passing": 0, "Warning": 0},
    "TaggedAddresses": {ANY_KEY: {"Address": "", "Port": 0}},
}
_CHECK_SHAPE = {
    **dict.fromkeys(("Node", "CheckID", "Name", "Status", "Notes", "Output", "ServiceID", "ServiceName", "Type"), ""),
    "ServiceTags": [""],
}


class Registration(NamedTuple):
    """What the documents of one registration are made of. `stored` is empty unless it is permanent."""

    id: str
    instance: Instance
    checks: Sequence[CheckResult]
    stored: StoredRegistration

    @classmethod
    def from_listed(cls, listed: Listed) -> Registration:
        stored = listed.entry.stored if isinstance(listed.entry, PermanentEntry) else StoredRegistration()
        return cls(listed.id, listed.instance, listed.checks, stored)


class Machine(NamedTuple):
    """The documents of a member or an external machine: its node, and its checks."""

    node: Document
    checks: list[Document]


def status_of(check: CheckResult) -> str:
    return STATUSES.get(check.status, "critical")


def find_worst_status(checks: Iterable[Document]) -> str:
    return max((one["Status"] for one in checks), key=list(STATUSES.values()).index, default="passing")


def describe_member(name: str, peer_address: str, zone: str, datacenter: str) -> Document:
    host = addresses.parse(peer_address).host if peer_address else ""
    kinds = ("", "_ipv6" if ":" in host else "_ipv4") if addresses.is_ip(host) else ("",)
    tagged = {network + kind: host for network in ("lan", "wan") for kind in kinds}
    machine = ExternalMachine(address=host, tagged_addresses=tagged, metadata={"zone": zone} if zone else {})
    return describe_machine(name, machine, datacenter)


def describe_machine(name: str, machine: ExternalMachine, datacenter: str) -> Document:
    return {
        "ID": machine.id,
        "Node": name,
        "Address": machine.address,
        "Datacenter": datacenter,
        "TaggedAddresses": dict(sorted(machine.tagged_addresses.items())),
        "Meta": dict(sorted(machine.metadata.items())),
    }


def describe_service(registration: Registration, unit: int) -> Document:
    """Describe a registration. `unit` is the native weight that Consul's 1 stands for in its service."""
    instance, stored = registration.instance, registration.stored
    weight = instance.weight or DEFAULT_WEIGHT
    address = "" if stored.has_node_address else instance.address
    tagged = {name: {"Address": one.address, "Port": one.port} for name, one in stored.tagged_addresses.items()}
    if addresses.is_ip(address) and not instance.is_external:
        kind, own = "_ipv6" if ":" in address else "_ipv4", {"Address": address, "Port": instance.port}
        tagged = {f"lan{kind}": own, f"wan{kind}": own} | tagged
    return {
        "ID": registration.id,
        "Service": instance.service,
        "Address": address,
        "Port": instance.port,
        "Tags": list(instance.tags),
        "Meta": dict(sorted(instance.metadata.items())),
        "Weights": {
            "Passing": weight // unit,
            "Warning": (stored.warning_weight if stored.HasField("warning_weight") else weight) // unit,
        },
        "EnableTagOverride": stored.enable_tag_override,
    } | ({"TaggedAddresses": dict(sorted(tagged.items()))} if tagged else {})


def describe_check(node: str, check: CheckResult, registration: Registration | None = None) -> Document:
    """Describe a check of a registration, or without one of the machine."""
    instance = Instance() if registration is None else registration.instance
    return {
        "Node": node,
        "CheckID": check.id,
        "Name": check.name or (check.id if registration is None else name_check(instance.service)),
        "Status": status_of(check),
        "Notes": check.notes,
        "Output": check.output,
        "ServiceID": "" if registration is None else registration.id,
        "ServiceName": instance.service,
        "ServiceTags": list(instance.tags),
        "Type": _TYPES.get(check.kind, check.kind),
        "Definition": {},
    }


def describe_liveness(node: str, *, has_failed: bool) -> Document:
    status, output = folding.PASSING, "Agent alive and reachable"
    if has_failed:
        status, output = folding.CRITICAL, "Agent not live or unreachable"
    return describe_check(
        node, CheckResult(id=rows.LIVENESS_CHECK_ID, name="Serf Health Status", status=status, output=output)
    )


def describe_checks(registration: Registration, machine: Machine) -> list[Document]:
    """Describe a registration's checks. If it is out of the lookups for another reason, one more check says why."""
    instance, checks = registration.instance, list(registration.checks)
    kinds = {one.kind for one in checks} | {one["Type"] for one in machine.checks}
    is_explained = (
        any(status_of(one) == "critical" for one in checks) or find_worst_status(machine.checks) == "critical"
    )
    if instance.health == instances.MAINTENANCE and folding.MAINTENANCE_KIND not in kinds:
        added = rows.build_maintenance(registration.id, instance.cause, 0).check  # clients recognize it by its ID
        checks.append(
            CheckResult(
                id=added.id, name=added.name, notes=added.notes, status=folding.CRITICAL, kind=folding.MAINTENANCE_KIND
            )
        )
    elif instance.health != instances.HEALTHY and not is_explained:
        output = instance.cause or "it is draining"
        checks.append(CheckResult(id=f"_unavailable:{registration.id}", name="Availability", output=output))
    return [describe_check(machine.node["Node"], one, registration) for one in sorted(checks, key=lambda one: one.id)]


def flatten(node: Document, service: Document) -> Document:
    """Return an entry of `catalog/service`, which has the fields of both under other names."""
    renamed = {"ServiceName" if name == "Service" else f"Service{name}": value for name, value in service.items()}
    return (
        {"NodeMeta" if name == "Meta" else name: value for name, value in node.items()} | {"ServiceKind": ""} | renamed
    )


SHAPES: dict[str, Document] = {
    "node": _NODE_SHAPE,
    "service": _SERVICE_SHAPE,
    "check": _CHECK_SHAPE,
    "health": {"Node": _NODE_SHAPE, "Service": _SERVICE_SHAPE, "Checks": [_CHECK_SHAPE]},
    "flat": flatten(_NODE_SHAPE, _SERVICE_SHAPE),
}
"""The selectors that a `filter` may use on each kind of document."""
