"""The rows of a node's table of permanent registrations, and their form on its disk (`Store.local_rows`).

| name | value | is absent for |
| --- | --- | --- |
| `node` | the node's ID, which says that the table exists and is this node's | |
| `registration/ID` | `StoredRegistration` | a service of the services file, which is read again |
| `check/ID` | `StoredCheck` | a check of that file |
| `heartbeat/ID` | `StoredHeartbeat` | a check with a probe, or whose last heartbeat has expired |
"""

from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass, field

from google.protobuf.message import Message

from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Check, CheckResult, Instance
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import StoredCheck, StoredRegistration
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.check_plans import kind_of, seconds_of
from gossip_grpc.node.discovery.folding import CHECK_ID_PREFIX, CRITICAL, MAINTENANCE_KIND
from gossip_grpc.node.discovery.pacing import PacedResult
from gossip_grpc.node.discovery.probes import MAX_OUTPUT_LENGTH

NODE_ROW, REGISTRATION_ROW, CHECK_ROW, HEARTBEAT_ROW = "node", "registration/", "check/", "heartbeat/"

SERVICE_MAINTENANCE_PREFIX, MACHINE_MAINTENANCE_ID = "_service_maintenance:", "_node_maintenance"
"""The IDs of the checks that stand for maintenance. Consul's clients recognize them."""

LIVENESS_CHECK_ID = "serfHealth"
"""The ID under which Consul's API shows whether a node is running."""

_ROW_BYTES, _CHECK_BYTES = 2_500, 6_000 + 2 * MAX_OUTPUT_LENGTH
"""The memory of a row and of a check with its task and its output, besides their definitions."""


@dataclass(slots=True, eq=False)
class OwnCheck:
    """A health check in the table. The table replaces the object whenever its probe must start over.

    Attributes:
        has_result: whether its state is known, which for a probe means that it has finished once since the start.
    """

    stored: StoredCheck
    result: PacedResult
    has_result: bool

    @property
    def id(self) -> str:
        return self.stored.check.id

    @property
    def heartbeat(self) -> float:
        """Seconds for which a heartbeat counts; 0 for any other kind."""
        return seconds_of(self.stored.check.heartbeat)

    @property
    def kind(self) -> str:
        return kind_of_stored(self.stored)

    def describe(self, *, is_published: bool = True) -> CheckResult:
        """Return the result that other nodes see, or the last one with its whole output."""
        check, (status, output) = self.stored.check, self.result.published if is_published else self.result.last
        start_time = self.stored.start_time if self.stored.HasField("start_time") else None
        return CheckResult(
            id=check.id,
            name=check.name,
            status=status,
            output=output,
            notes=check.notes,
            kind=self.kind,
            start_time=start_time,
        )


@dataclass(slots=True, eq=False)
class Row:
    """A permanent registration with its checks by ID, or with an empty `id` the node's machine.

    Attributes:
        counted_bytes: the memory that the store's usage has for it.
    """

    id: str
    stored: StoredRegistration
    checks: dict[str, OwnCheck] = field(default_factory=dict)
    counted_bytes: int = 0

    @property
    def instance(self) -> Instance:
        """Its definition. The address is empty while that is the node's, and still unknown."""
        return self.stored.instance

    @property
    def endpoint(self) -> str:
        return instances.endpoint_of(self.instance)

    @property
    def has_verdict(self) -> bool:
        """Whether all its checks have a result, or one that is critical makes the others irrelevant."""
        known = [one for one in self.checks.values() if one.has_result]
        is_out = self.instance.health == instances.DRAINING or any(one.result.last.status == CRITICAL for one in known)
        return is_out or len(known) == len(self.checks)

    def describe_checks(self, *, is_published: bool = True) -> list[CheckResult]:
        return [self.checks[name].describe(is_published=is_published) for name in sorted(self.checks)]

    def estimate_bytes(self) -> int:
        """Return its memory: as objects, and as the rows for the disk."""
        checks = sum(estimate_check_bytes(one.stored) for one in self.checks.values())
        return checks + (_ROW_BYTES + 3 * self.stored.ByteSize() if self.id else 0)


def estimate_check_bytes(stored: StoredCheck) -> int:
    return _CHECK_BYTES + 3 * stored.check.ByteSize()


def kind_of_stored(stored: StoredCheck) -> str:
    if stored.HasField("start_time"):
        return MAINTENANCE_KIND
    return "command" if stored.command else kind_of(stored.check)


def name_checks(registration_id: str, checks: list[Check]) -> list[Check]:
    """Return checks with the default ID for each that states none."""
    named = list(map(copy, checks))
    for number, check in enumerate(named, 1):
        check.id = check.id or CHECK_ID_PREFIX + registration_id + (f":{number}" if len(named) > 1 else "")
    return named


def check_unreserved(check_id: str) -> str:
    """Return a check's ID, or raise LocalError if only the node may use it."""
    if check_id.startswith(SERVICE_MAINTENANCE_PREFIX) or check_id in (MACHINE_MAINTENANCE_ID, LIVENESS_CHECK_ID):
        raise LocalError(f"the check ID {check_id!r} is reserved; use another one", field="check.id")
    return check_id


def maintenance_id_of(registration_id: str) -> str:
    return SERVICE_MAINTENANCE_PREFIX + registration_id if registration_id else MACHINE_MAINTENANCE_ID


def build_maintenance(registration_id: str, reason: str, unix_milliseconds: int) -> StoredCheck:
    """Return the check that keeps a registration, or all of the machine, in maintenance."""
    name = f"{'Service' if registration_id else 'Node'} Maintenance Mode"
    stored = StoredCheck(
        check=Check(id=maintenance_id_of(registration_id), name=name, notes=reason, initial_status=CRITICAL)
    )
    stored.start_time.FromMilliseconds(unix_milliseconds)
    return stored


def iter_saved[M: Message](store: Store, prefix: str, kind: type[M]) -> Iterator[tuple[str, M]]:
    """Yield the rows of one kind, each with its ID."""
    for name, value in sorted(store.local_rows.items()):
        if name.startswith(prefix):
            yield name.removeprefix(prefix), kind.FromString(value)
