"""Derives the health of a registration from its checks, and folds the registrations of an endpoint into one instance.

An instance serves if any of its registrations does, and has only the tags of those that serve. The newest of them gives
its ID, metadata and weight, so weights never add up. A registration without a check yields to one with the same ID and
a check, because that one knows better.
"""

from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass
from typing import NamedTuple

from gossip_grpc.common.instance_lists import UNCHECKED
from gossip_grpc.common.parsing import CONTROLS
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.gen.gossip.v1.discovery_pb2 import CheckResult, Instance, InstanceRegistration
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.entries import Entry, PermanentEntry
from gossip_grpc.node.discovery.labels import with_tags_of

NO_RESULT = discovery_pb2.CHECK_STATUS_UNSPECIFIED
PASSING = discovery_pb2.CHECK_STATUS_PASSING
WARNING = discovery_pb2.CHECK_STATUS_WARNING
CRITICAL = discovery_pb2.CHECK_STATUS_CRITICAL

MAINTENANCE_KIND = "maintenance"

CHECK_ID_PREFIX = "service:"
"""Begins the default ID of a registration's check."""

MAX_REGISTRATIONS_BYTES = 1 << 20
"""The `registrations` of one instance in a listing."""

_SEVERITIES = {PASSING: 0, WARNING: 1, NO_RESULT: 2}
_HEALTH_RANKS = {instances.HEALTHY: 3, instances.MAINTENANCE: 2, instances.UNHEALTHY: 1}


@dataclass(slots=True, eq=False)
class Listed:
    """One registration, as this node lists it now. The catalog replaces it whenever it may have changed.

    Attributes:
        entry: its record. Of several workers, that of the one which defines the instance.
        instance: with its health, and with the weight that it has while it passes. It must not be modified.
        checks: its own, without those of its machine.
        is_lost: whether it has failed with its node, so that only listings show it.
        document: where Consul's API keeps its encoded form.
    """

    id: str
    entry: Entry
    instance: Instance
    checks: Sequence[CheckResult]
    is_lost: bool = False
    document: object = None

    @property
    def has_check(self) -> bool:
        return any(one.kind != MAINTENANCE_KIND for one in self.checks)

    @property
    def warning_weight(self) -> int:
        if isinstance(self.entry, PermanentEntry) and self.entry.stored.HasField("warning_weight"):
            return self.entry.stored.warning_weight
        return self.instance.weight


class Folded(NamedTuple):
    """An instance with its registrations, which are ordered by node and ID.

    Attributes:
        cursor: identifies the instance at every node, and orders a listing.
        is_lost: whether all its registrations have failed with their nodes.
    """

    cursor: str
    instance: Instance
    registrations: list[Listed]
    is_lost: bool


def severity_of(status: int) -> int:
    """Order the states of checks from best to worst. One that this release does not know counts as critical."""
    return _SEVERITIES.get(status, 3)  # type: ignore[call-overload, no-any-return]  # any number may be stored


def as_cause(problem: str) -> str:
    """Return any text as the cause of an unhealthy instance."""
    return CONTROLS.sub(" ", problem[: instances.MAX_CAUSE_LENGTH])


def apply_checks(instance: Instance, own: Sequence[CheckResult], of_machine: Sequence[CheckResult]) -> None:
    """Set the health of a registration by the worst of its checks. Until then, `health` only says whether it drains."""
    checks = [*own, *of_machine]
    if (place := next((at for at, one in enumerate(checks) if one.kind == MAINTENANCE_KIND), None)) is not None:
        _apply_maintenance(instance, checks[place], is_of_machine=place >= len(own))
    elif instance.health != instances.DRAINING:
        worst = max(checks, key=lambda one: severity_of(one.status), default=None)
        serves = worst is None or worst.status in (PASSING, WARNING)
        instance.health, instance.cause = instances.HEALTHY if serves else instances.UNHEALTHY, ""
        if worst is None or worst.status == PASSING:
            return
        if worst.status == NO_RESULT:
            instance.cause, instance.cause_code = UNCHECKED, instances.UNVERIFIED
            return
        output = worst.output.strip() or ("the check warns" if serves else "the check is critical")
        is_only_check = len(own) == 1 and worst is checks[0]
        has_own_id = not worst.id.startswith(CHECK_ID_PREFIX)
        name = worst.name or (worst.id if has_own_id else f"{worst.kind} check")
        instance.cause = as_cause(output if is_only_check else f"{name}: {output}")
        instance.has_warning = serves


def _apply_maintenance(instance: Instance, check: CheckResult, *, is_of_machine: bool) -> None:
    instance.health, instance.cause = instances.MAINTENANCE, as_cause(check.notes)
    instance.maintenance.CopyFrom(describe_maintenance(check, instance.node_id if is_of_machine else instance))


def describe_maintenance(check: CheckResult, subject: Instance | str) -> discovery_pb2.Maintenance:
    """Return the maintenance that a check stands for, of an instance or of the node with this ID."""
    found = discovery_pb2.Maintenance(reason=as_cause(check.notes), start_time=check.start_time)
    if isinstance(subject, str):
        found.node_id = subject
    else:
        found.service, found.address, found.port = subject.service, subject.address, subject.port
    return found


def fold_registrations(cursor: str, listed: list[Listed], *, is_foreign: bool = False) -> Folded:
    """Return the instance that the registrations of one endpoint describe."""
    best, instance = listed[0], listed[0].instance
    if len(listed) > 1:
        listed.sort(key=lambda one: (one.instance.node_id, one.id))
        counted = [one for one in listed if not one.is_lost] or listed
        checked_ids = {one.id for one in counted if one.has_check}
        counted = [one for one in counted if one.has_check or one.id not in checked_ids]
        best = max(counted, key=_rank)
        instance = with_tags_of(best.instance, (one.instance for one in select_tag_sources(counted)))
    if instance.has_warning or is_foreign:
        instance = copy(instance)
        instance.is_foreign = is_foreign
        instance.weight = max(best.warning_weight, 1) if instance.has_warning else instance.weight
    return Folded(cursor, instance, listed, best.is_lost)


def select_tag_sources(counted: list[Listed]) -> list[Listed]:
    """Return the registrations that serve, or all if none does."""
    return [one for one in counted if one.instance.health == instances.HEALTHY] or counted


def _rank(one: Listed) -> tuple[int, int, str, str]:
    return _HEALTH_RANKS.get(one.instance.health, 0), max(one.entry.stamps.values()), one.instance.node_id, one.id


def with_registrations(instance: Instance, listed: Sequence[Listed]) -> Instance:
    """Return a copy of an instance that has its `registrations`."""
    found, size = copy(instance), 0
    for one in listed:
        source = one.instance
        described = InstanceRegistration(
            id=one.id,
            node_id=source.node_id,
            health=source.health,
            cause=source.cause,
            has_warning=source.has_warning,
            tags=source.tags,
            is_permanent=source.is_permanent,
            is_external=source.is_external,
            checks=one.checks,
        )
        if (size := size + described.ByteSize()) > MAX_REGISTRATIONS_BYTES:
            break
        found.registrations.append(described)
    return found
