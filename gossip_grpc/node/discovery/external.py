"""External registrations, such as a hosted database: plain records under a name that no member has.

Nobody checks them, and they outlive all nodes. A change starts from one node's copy of a machine, and writes the
machine's record with any other. A condition on that record thus tells whether the copy was current.
"""

from collections.abc import Sequence
from copy import copy
from typing import NamedTuple

from gossip_grpc.common.parsing import has_controls
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.atomic_batches import MAX_ATOMIC_BYTES, MAX_ATOMIC_KEYS
from gossip_grpc.core.replica.feature_level import require_current_level
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import LimitError, LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import CheckResult, Instance
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import ExternalMachine, StoredRegistration
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.catalog import Catalog
from gossip_grpc.node.discovery.table import MAX_CHECKS, MAX_MACHINE_CHECKS

MAX_NAME_LENGTH = 255


class Batch(NamedTuple):
    """The next writes of a change, which become visible together.

    Attributes:
        removed: the registrations that they end.
        is_last: whether they complete the change.
    """

    puts: list[PutEntry]
    deletes: list[str]
    removed: list[Instance]
    is_last: bool


def check_name(name: str, field: str) -> str:
    """Return the name of an external machine, or raise LocalError if it is invalid."""
    if not name or len(name) > MAX_NAME_LENGTH or "/" in name or has_controls(name):
        raise LocalError(
            f"{field} is {name[:80]!r}; expected up to {MAX_NAME_LENGTH} printable characters, without /", field=field
        )
    return name


class ExternalChange:
    """A change of one external machine and its registrations. Making it again after a part was written completes it.

    Attributes:
        records: by ID, with the machine under the empty one, as they will be.
    """

    def __init__(self, engine: Engine, catalog: Catalog, name: str) -> None:
        self._engine = engine
        self._name = name
        self._before = {id_: one.stored for id_, one in catalog.list_external(name).get(name.lower(), {}).items()}
        self.records = dict(self._before)

    def put_machine(self, machine: ExternalMachine) -> None:
        """Describe the machine. The registrations that state no address follow its address."""
        record = self._edit("") if "" in self.records else self.records.setdefault("", StoredRegistration())
        record.instance.node_id = self._name
        record.machine.CopyFrom(machine)
        for name, one in list(self.records.items()):
            if name and one.has_node_address and machine.address not in ("", one.instance.address):
                self._edit(name).instance.address = machine.address

    def put_registration(self, registration_id: str, stored: StoredRegistration) -> None:
        """Add a valid registration, or replace its definition. Its checks stay."""
        if "" not in self.records:
            self.put_machine(ExternalMachine(address=stored.instance.address, is_implicit=True))
        new, machine = copy(stored), self.records[""]
        if new.has_node_address:
            new.instance.address = instances.check_host(machine.machine.address, "the address")
        new.instance.node_id, new.instance.is_permanent = machine.instance.node_id, True
        if (old := self.records.get(registration_id)) is not None:
            new.checks.extend(old.checks)
        self.records[registration_id] = new
        self._update_implicit_machine()

    def put_check(self, registration_id: str, check: CheckResult) -> None:
        """Add or replace a check of a registration, or for an empty ID of the machine."""
        if registration_id not in self.records:
            raise LocalError(f"{self._name} has no service with the ID {registration_id[:300]!r}; register that first")
        self.remove_check(check.id)
        record = self._edit(registration_id)
        _set_checks(record, sorted([*record.checks, check], key=lambda one: one.id))
        if len(record.checks) > (limit := MAX_CHECKS if registration_id else MAX_MACHINE_CHECKS):
            raise LimitError(f"{'a registration' if registration_id else 'a machine'} may have {limit} checks")

    def remove_check(self, check_id: str) -> None:
        for name, one in list(self.records.items()):
            if any(check.id == check_id for check in one.checks):
                _set_checks(self._edit(name), [check for check in one.checks if check.id != check_id])

    def remove(self, registration_id: str) -> None:
        """Remove a registration, or for an empty ID the machine with all of them."""
        if registration_id:
            self.records.pop(registration_id, None)
            self._update_implicit_machine()
        else:
            self.records.clear()

    def _update_implicit_machine(self) -> None:
        if not _is_implicit(self.records.get("")):
            return
        if self.records.keys() == {""}:  # no native call could remove it later
            self.records.clear()
        elif stated := [name for name, one in self.records.items() if name and not one.has_node_address]:
            self.put_machine(ExternalMachine(address=self.records[min(stated)].instance.address, is_implicit=True))

    def list_affected_services(self) -> set[str]:
        """Return the services that the caller must be allowed to register. An empty name stands for all.

        Anybody may add a machine, but a change of its address or of its checks affects every service on it.
        """
        found = set()
        for name in self._list_changed():
            old, new = self._before.get(name), self.records.get(name)
            if name or (old is not None and not _is_implicit(old)) or (new is not None and new.checks):
                found |= {one.instance.service for one in (old, new) if one is not None}
        return found

    def draft_batch(self) -> Batch:
        """Return as many of the writes as fit into an atomic batch. Raises ProtocolError if the change is invalid."""
        store = self._engine.store
        if not (changed := self._list_changed()):
            return Batch([], [], [], is_last=True)
        require_current_level(store, "an external registration")
        is_growing = self.records.keys() - self._before.keys()
        if is_growing and any(name.lower() == self._name.lower() for name in store.members()):
            raise LocalError(f"{self._name} is a member; register its services at that node, or use another name")
        machine = self.records.get("") or self._before.get("") or _build_unknown_machine(self._name)
        batch, size = Batch([self._draft_put("", machine)], [], [], is_last=True), machine.ByteSize()
        for count, name in enumerate(filter(None, changed), 2):
            size += 0 if (new := self.records.get(name)) is None else new.ByteSize()
            if count > MAX_ATOMIC_KEYS or (count > 2 and size > MAX_ATOMIC_BYTES):
                return batch._replace(is_last=False)
            if new is None:
                batch.deletes.append(instances.key_of_external(self._name, name))
                batch.removed.append(self._before[name].instance)
            else:
                batch.puts.append(self._draft_put(name, new))
        if not self.records:
            batch.deletes.append(batch.puts.pop().key)
        return batch

    def _draft_put(self, name: str, record: StoredRegistration) -> PutEntry:
        return PutEntry(instances.key_of_external(self._name, name), record.SerializeToString(deterministic=True))

    def _list_changed(self) -> list[str]:
        return [
            name for name in sorted({*self._before, *self.records}) if self._before.get(name) != self.records.get(name)
        ]

    def _edit(self, name: str) -> StoredRegistration:
        edited = self.records[name] = copy(self.records[name])
        return edited


def _is_implicit(machine: StoredRegistration | None) -> bool:
    return machine is not None and machine.machine.is_implicit and not machine.checks


def _build_unknown_machine(name: str) -> StoredRegistration:
    """Without voters, a registration may outlast the concurrent removal of its machine."""
    return StoredRegistration(instance=Instance(node_id=name), machine=ExternalMachine(is_implicit=True))


def _set_checks(record: StoredRegistration, checks: Sequence[CheckResult]) -> None:
    replacement = StoredRegistration(checks=checks)
    record.ClearField("checks")
    record.MergeFrom(replacement)
