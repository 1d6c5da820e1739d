"""Describes members and instances in the JSON of Consul's nodes, services and checks."""

from collections.abc import Iterable, Mapping
from itertools import groupby
from operator import attrgetter
from typing import Any

from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT, find_weight_unit
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.gen.gossip.v1.cluster_pb2 import Member
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Instance
from gossip_grpc.node.discovery.labels import CHECK_ID
from gossip_grpc.process.config import addresses

type Document = dict[str, Any]

CHECK_NAME, CHECK_NOTES = "consul-check-name", "consul-check-notes"
WARNING_WEIGHT = "consul-warning-weight"
RESERVED_METADATA = frozenset({CHECK_ID, CHECK_NAME, CHECK_NOTES, WARNING_WEIGHT})
"""The metadata that keeps the fields which an instance lacks. Consul reserves the prefix, so no client uses it."""

WEIGHT_UNIT = "consul-weight-unit"
"""Is in the `Meta` of a service whose `Weights` are scaled, so that a client can register them again."""

CHECK_ID_PREFIX = "service:"


def id_of(instance: Instance) -> str:
    return instance.id or f"{instance.service}-{instance.address}-{instance.port}"


def check_id_of(instance: Instance) -> str:
    return instance.metadata.get(CHECK_ID) or CHECK_ID_PREFIX + id_of(instance)


def status_of(instance: Instance) -> str:
    return "passing" if instance.health == discovery_pb2.INSTANCE_HEALTH_HEALTHY else "critical"


def describe_node(member: Member, datacenter: str) -> Document:
    host = addresses.parse(member.peer_address).host if member.peer_address else ""
    kinds = ("", "_ipv6" if ":" in host else "_ipv4") if addresses.is_ip(host) else ("",)
    return {
        "ID": "",
        "Node": member.node_id,
        "Address": host,
        "Datacenter": datacenter,
        "TaggedAddresses": {network + kind: host for network in ("lan", "wan") for kind in kinds},
        "Meta": {"zone": member.zone} if member.zone else {},
    }


def find_weight_units(listed: Iterable[Instance]) -> dict[str, int]:
    """Return for each service the native weight that Consul's 1 stands for: the default, unless that leaves a rest."""
    by_service = groupby(sorted(listed, key=attrgetter("service")), attrgetter("service"))
    return {service: find_weight_unit(one.weight for one in group) for service, group in by_service}


def describe_service(instance: Instance, units: Mapping[str, int] | None = None) -> Document:
    """Describe an instance, with weights that compare with those of its service if there are `units`."""
    unit = find_weight_unit([instance.weight]) if units is None else units[instance.service]
    metadata = {name: value for name, value in sorted(instance.metadata.items()) if name not in RESERVED_METADATA}
    metadata.pop(WEIGHT_UNIT, None)
    warning = instance.metadata.get(WARNING_WEIGHT, "")
    is_number = warning.isascii() and warning.isdecimal() and len(warning) <= 5  # a native client may write anything
    return {
        "ID": id_of(instance),
        "Service": instance.service,
        "Address": instance.address,
        "Port": instance.port,
        "Tags": list(instance.tags),
        "Meta": metadata if unit == DEFAULT_WEIGHT else metadata | {WEIGHT_UNIT: str(unit)},
        "Weights": {
            "Passing": instance.weight // unit,
            "Warning": (int(warning) if is_number else 1) * DEFAULT_WEIGHT // unit,
        },
        "EnableTagOverride": False,
    }


def describe_check(instance: Instance) -> Document:
    """Return the one check that stands for an instance's health."""
    health = discovery_pb2.InstanceHealth.Name(instance.health).rpartition("_")[2].lower()
    check = {
        "Node": instance.node_id,
        "CheckID": check_id_of(instance),
        "Name": instance.metadata.get(CHECK_NAME) or f"Service '{instance.service}' check",
        "Status": status_of(instance),
        "Notes": instance.metadata.get(CHECK_NOTES, ""),
        # Traefik watches only the checks, so they must change when an ID moves to another address.
        "Output": instance.cause or f"{addresses.join(instance.address, instance.port)} is {health}",
        "ServiceID": id_of(instance),
        "ServiceName": instance.service,
        "ServiceTags": list(instance.tags),
    }
    if instance.health == discovery_pb2.INSTANCE_HEALTH_MAINTENANCE:  # clients recognize it by this ID
        name = "Service Maintenance Mode"
        check |= {"CheckID": f"_service_maintenance:{id_of(instance)}", "Name": name, "Notes": instance.cause}
    return check
