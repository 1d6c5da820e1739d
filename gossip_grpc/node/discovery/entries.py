"""Decodes and validates the records of registrations. Peers replicate values without validating them."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import cast

from google.protobuf.message import DecodeError

from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT, MAX_WEIGHT, is_unverified_text
from gossip_grpc.common.parsing import has_controls
from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.model.records import Record, value_of
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Instance, InstanceHold
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import StoredRegistration
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.labels import check_labels, check_tags
from gossip_grpc.node.discovery.merge import TTL_HOLDER, UNNAMED_HOLDER

_STORED_FIELDS = [one.name for one in Instance.DESCRIPTOR.fields if one.name.startswith("stored_")]
_READER_FIELDS = "maintenance", "is_foreign", "has_warning", "is_external", "registrations", "cause_code"


class Standing(Enum):
    """What a reader can tell about a permanent registration. `standing.py` has the transitions."""

    CURRENT = auto()
    """Its node is running, and has published it since its start. An external registration is always current."""
    IN_GRACE = auto()
    """Its node is down or has not checked it yet, and its last verdict still counts."""
    AWAITED = auto()
    """Its node has not checked it yet, and this reader does not know the age of its last verdict."""
    LOST = auto()
    """Its grace has ended, so it is listed as failed."""
    GONE = auto()
    """Its grace has ended, and its node will not return."""


@dataclass(slots=True, eq=False)
class Entry:
    """A valid record of a registration.

    Attributes:
        instance: without the fields that depend on other records. Empty for a machine. It must not be modified.
        endpoint: see `instances.py`; empty for a machine.
        stamps: the clock of each holder's last call, including fenced ones.
        is_on_machine: whether it runs on the machine of its node.
        file: the services file that lists it, if any.
    """

    record: Record
    instance: Instance
    endpoint: str
    stamps: Mapping[int, int]
    is_on_machine: bool
    file: str
    holds: tuple[InstanceHold, ...]

    @property
    def key(self) -> str:
        return cast("str", self.record.slot)

    @property
    def node_id(self) -> str:
        """The node that has written the record."""
        return self.record.origin.node_id

    @property
    def can_fail_over(self) -> bool:
        """Whether the instance may outlive its node."""
        return not self.is_on_machine


@dataclass(slots=True, eq=False)
class ClaimedEntry(Entry):
    """The registrations with a connection or a TTL at one node, or any registration of release 0.13.0.

    Attributes:
        is_restored: whether its node has restarted, and awaits the holders.
        is_copy: whether it only repeats permanent registrations for release 0.13.0 (`old_records.py`).
        is_shown: whether lookups use it; None until the catalog has decided that.
    """

    is_checked: bool
    is_restored: bool
    is_bound_to_node: bool
    first_incarnation: int
    is_copy: bool
    is_shown: bool | None = None

    @property
    def can_fail_over(self) -> bool:
        return not self.is_bound_to_node

    def read_stored(self) -> Instance:
        """Return the instance with the `stored_` fields that its node needs after a restart."""
        return instances.parse_instance(cast("bytes", lease_of(self.record).value))


@dataclass(slots=True, eq=False)
class PermanentEntry(Entry):
    """A row of a node's table or an external registration, or the machine of either.

    Attributes:
        id: empty for a machine.
        machine_name: the node, or the external machine in lower case.
        grace_end: when its last verdict stops counting; None while it is current.
        has_unknown_age: whether this reader has not seen the outage of its node begin.
    """

    stored: StoredRegistration
    id: str
    machine_name: str
    is_external: bool
    standing: Standing | None = None
    grace_end: float | None = None
    has_unknown_age: bool = False


def decode_entry(record: Record) -> ClaimedEntry | PermanentEntry | None:
    """Return the entry of a record under one of the prefixes of `instances.py`; None if it is invalid or deleted."""
    if record.content is None or record.is_released or not isinstance(value := value_of(record), bytes):
        return None
    key = cast("str", record.slot)
    if key.startswith(instances.EXTERNAL_PREFIX) == record.is_lease:
        return None
    try:
        return _decode_claimed(record, value) if key.startswith(instances.PREFIX) else _decode_permanent(record, value)
    except DecodeError, LocalError:
        return None


def _decode_claimed(record: Record, value: bytes) -> ClaimedEntry | None:
    stored, node_id, clock = instances.parse_instance(value), record.origin.node_id, record.clock
    is_in_place = record.slot in (instances.key_of(stored, node_id), instances.key_of_role(stored, node_id))
    if not is_in_place or stored.health not in (instances.HEALTHY, instances.UNHEALTHY, instances.DRAINING):
        return None
    # A stored record may have neither holders nor stamps. No call is later than the write that follows it.
    holders = stored.stored_holders or [TTL_HOLDER if stored.HasField("ttl") else UNNAMED_HOLDER]
    entry = ClaimedEntry(
        record,
        stored,
        "",
        {holder: min(stored.stored_stamps.get(holder) or clock, clock) for holder in holders},
        is_on_machine=stored.stored_is_local or stored.stored_is_in_container,
        file=stored.stored_file,
        holds=(stored.hold, *stored.stored_more_holds) if stored.HasField("hold") else (),
        is_checked=stored.stored_is_checked,
        is_restored=stored.stored_is_unattended,
        is_bound_to_node=stored.stored_is_local or stored.stored_is_in_process,
        first_incarnation=stored.stored_first_incarnation,
        is_copy=bool(stored.node_id),
    )
    is_unverified = stored.cause_code == instances.UNVERIFIED or is_unverified_text(stored.cause)
    _normalize(stored, node_id)
    entry.endpoint = instances.endpoint_of(stored)
    if is_unverified and stored.health == instances.UNHEALTHY:
        stored.cause_code = instances.UNVERIFIED
    return entry


def _decode_permanent(record: Record, value: bytes) -> PermanentEntry | None:
    stored, is_external = StoredRegistration.FromString(value), not record.is_lease
    _, name, registration_id = (*record.slot.split("/", 2), "")[:3]
    instance, owner = stored.instance, stored.instance.node_id if is_external else record.origin.node_id
    if (owner.lower() if is_external else owner) != name or has_controls(owner + registration_id + stored.file):
        return None
    if any(has_controls(one.id + one.name) for one in stored.checks) or stored.warning_weight > MAX_WEIGHT:
        return None
    if registration_id:
        _normalize(instance, owner)
        instance.is_external = is_external
    return PermanentEntry(
        record,
        instance,
        instances.endpoint_of(instance) if registration_id else "",
        {TTL_HOLDER: record.clock if is_external else stored.stamp},
        is_on_machine=stored.is_on_machine,
        file=stored.file,
        holds=(instance.hold,) if instance.HasField("hold") else (),
        stored=stored,
        id=registration_id,
        machine_name=name,
        is_external=is_external,
    )


def check_instance(instance: Instance) -> str:
    """Return the canonical address of an instance from a peer, or raise LocalError if the instance is invalid."""
    instances.check_service(instance.service)
    instances.check_port(instance.port)
    instances.check_zone(instance.zone)
    check_labels(instance)
    address = instances.check_host(instance.address)
    if (
        instance.tags != check_tags(instance.tags)
        or (instance.ip and instance.ip != instances.check_address(instance.ip))
        # A stored address may be IPv4-mapped, which Python versions spell differently.
        or (instance.address != address and (":" in address or ":" not in instance.address))
        or has_controls(instance.cause)
        or len(instance.cause) > instances.MAX_CAUSE_LENGTH
    ):
        raise LocalError("the instance is not in canonical form")
    return address


def _normalize(instance: Instance, node_id: str) -> None:
    """Turn a stored instance into one that clients may see, or raise LocalError."""
    address = check_instance(instance)
    for name in (*_STORED_FIELDS, *_READER_FIELDS):
        instance.ClearField(name)  # type: ignore[arg-type]  # the names come from the schema
    instance.address, instance.node_id, instance.weight = address, node_id, instance.weight or DEFAULT_WEIGHT
