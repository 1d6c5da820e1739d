"""Reads the catalog as Consul sees it: one entry for each registration, with its node and all checks that apply."""

import json
from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT, find_weight_unit
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.model.records import value_of
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Instance
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import ExternalMachine, StoredRegistration
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.folding import Listed
from gossip_grpc.node.discovery.voter_service import VOTER_SERVICE, list_voter_instances
from gossip_grpc.node.web.consul import documents
from gossip_grpc.node.web.consul.documents import Document, Machine, Registration
from gossip_grpc.node.web.consul.requests import ConsulRequest
from gossip_grpc.process.security.access import matches_service

KEPT_BYTES, KEPT_BYTES_PER_BYTE = 2_000, 2
"""The JSON that is kept with a registration, by the size of its record. Each check repeats all tags."""


class Encoded(NamedTuple):
    """An entry of `health/service` in JSON, and what else the frequent queries need of it.

    Attributes:
        unit: the native weight that Consul's 1 stands for in it.
        digest: a hash of all that Consul's API shows of the registration. It is the same at every node.
        checks: the ID, the status and the JSON of each of its own checks.
    """

    unit: int
    health: bytes
    digest: int
    is_passing: bool
    checks: tuple[tuple[str, str, bytes], ...]


def encode(document: object) -> bytes:
    return json.dumps(document, separators=(",", ":")).encode()


class Entry:
    """One registration in one response. It keeps no document, because a read visits all entries before it can fail."""

    def __init__(self, view: CatalogView, source: Listed | Registration, unit: int) -> None:
        self.id, self.instance, self.node_name = source.id, source.instance, source.instance.node_id
        self._view, self._source, self._unit = view, source, unit

    @property
    def machine(self) -> Machine:
        return self._view.find_machine(self.node_name, is_external=self.instance.is_external)

    @property
    def encoded(self) -> Encoded:
        """The catalog drops the kept JSON together with the listed registration, also when its machine changes."""
        source = self._source
        kept = source.document if isinstance(source, Listed) else None
        if isinstance(kept, Encoded) and kept.unit == self._unit:
            return kept
        health = encode(document := self.describe_health())
        own_checks = document["Checks"][len(self.machine.checks) :]
        checks = tuple((one["CheckID"], one["Status"], encode(one)) for one in own_checks)
        is_passing = documents.find_worst_status(document["Checks"]) == "passing"
        found = Encoded(self._unit, health, xxh3_64_intdigest(health), is_passing, checks)
        size = len(health) + sum(len(text) for *_, text in checks)
        if isinstance(source, Listed) and size <= KEPT_BYTES + KEPT_BYTES_PER_BYTE * len(
            value_of(source.entry.record) or ""
        ):
            source.document = found
        return found

    @property
    def service(self) -> Document:
        return documents.describe_service(self._registration, self._unit)

    @property
    def checks(self) -> list[Document]:
        return documents.describe_checks(self._registration, self.machine)

    @property
    def _registration(self) -> Registration:
        return Registration.from_listed(self._source) if isinstance(self._source, Listed) else self._source

    def describe_health(self) -> Document:
        return {"Node": self.machine.node, "Service": self.service, "Checks": self.machine.checks + self.checks}

    def describe_flat(self) -> Document:
        return documents.flatten(self.machine.node, self.service)


class CatalogView:
    """The catalog for one read of one caller. Do not keep it across an `await`."""

    def __init__(self, request: ConsulRequest) -> None:
        self._request = request
        self._catalog = request.registry.catalog
        self._engine = request.node.engine
        self._machines: dict[tuple[str, bool], Machine] = {}

    def list_entries(self, service: str = "") -> list[Entry]:
        """Return the entries of a service, or of all that the caller may see, ordered by node and ID as in Consul."""
        readable = self._request.node.guard.find_services(self._request.caller, service)
        folded = (one for one in self._catalog.iter_folded(service) if not one.instance.is_foreign)
        found = []
        for name, group in groupby(folded, lambda one: instances.service_in(one.cursor)):
            if matches_service(readable, name):
                listed = [one for each in group for one in each.registrations]
                unit = find_weight_unit({one.instance.weight for one in listed})
                found += [Entry(self, one, unit) for one in listed]
        if service.lower() in ("", VOTER_SERVICE) and matches_service(readable, VOTER_SERVICE):
            found += [Entry(self, one, DEFAULT_WEIGHT) for one in self._list_voters()]
        return sorted(found, key=lambda one: (one.node_name, one.id))

    def _list_voters(self) -> Iterator[Registration]:
        for voter in list_voter_instances(self._engine):
            instance = Instance(service=VOTER_SERVICE, port=voter.port, node_id=voter.node_id, health=instances.HEALTHY)
            yield Registration(VOTER_SERVICE, instance, (), StoredRegistration(has_node_address=True))

    def list_machines(self) -> list[Machine]:
        """Return the members that may return, and the external machines, ordered by name."""
        store = self._engine.store
        names = [
            name for name, one in store.members().items() if not (name in store.leases.down and member_of(one).is_final)
        ]
        found = [self.find_machine(name) for name in names]
        external = (next(iter(entries.values())) for entries in self._catalog.list_external().values())
        found += [self.find_machine(one.instance.node_id, is_external=True) for one in external]
        return sorted(found, key=lambda one: one.node["Node"])

    def find_machine(self, name: str, *, is_external: bool = False) -> Machine:
        """Return a machine. It has only its name if the node has no record of it."""
        if (name, is_external) not in self._machines:
            self._machines[name, is_external] = self._describe_machine(name, is_external=is_external)
        return self._machines[name, is_external]

    def _describe_machine(self, name: str, *, is_external: bool) -> Machine:
        catalog, datacenter = self._catalog, self._request.datacenter
        checks = [
            documents.describe_check(name, one) for one in catalog.list_machine_checks(name, is_external=is_external)
        ]
        if is_external:
            entry = catalog.list_external(name).get(name.lower(), {}).get("")
            return Machine(
                documents.describe_machine(name, entry.stored.machine if entry else ExternalMachine(), datacenter),
                checks,
            )
        record = self._engine.store.members().get(name)
        address, zone = ("", "") if record is None else (member_of(record).peer_address, member_of(record).zone)
        checks.append(documents.describe_liveness(name, has_failed=catalog.presence.has_failed(name)))
        return Machine(
            documents.describe_member(name, address, zone, datacenter), sorted(checks, key=lambda one: one["CheckID"])
        )
