"""All of one node's service discovery, as one state machine without IO.

| part | has |
| --- | --- |
| `catalog.py` | what the node lists, from the records of all nodes |
| `table.py`, `publishing.py` | its own permanent registrations, and their records |
| `registrations.py` | its own registrations with a connection or a TTL |

`registry.py` drives it in a node, and the simulator in virtual time. Call `flush` after each input of a part, and
`tick` at `deadline()`.
"""

from collections.abc import Sequence
from typing import NamedTuple

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.records import Kind, Record
from gossip_grpc.errors import LocalError, ProtocolError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Instance, Maintenance, StoredFence
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import StoredCheck, StoredRegistration
from gossip_grpc.node.discovery import folding, instances, listing
from gossip_grpc.node.discovery.catalog import Catalog
from gossip_grpc.node.discovery.entries import ClaimedEntry, Entry, PermanentEntry, Standing
from gossip_grpc.node.discovery.publishing import Publisher
from gossip_grpc.node.discovery.registrations import Registrations
from gossip_grpc.node.discovery.table import Table, keep_all
from gossip_grpc.node.discovery.table_start import TableStart
from gossip_grpc.node.discovery.writing import RecordWriter, RegistryDriver
from gossip_grpc.process.config import addresses

MAX_NAMED_INSTANCES = 10
"""The instances that an error names."""


class Definition(NamedTuple):
    """A valid permanent registration, whose checks all have IDs. With an empty `id`, it has the machine's checks."""

    id: str
    stored: StoredRegistration
    checks: list[StoredCheck]


class RegistryState:
    """The registry of one node.

    Args:
        failover_grace: seconds for which an instance on another machine outlives its node.
        has_file: whether `apply_file` will follow the start.
    """

    def __init__(
        self, engine: Engine, driver: RegistryDriver, failover_grace: float, *, has_file: bool = False
    ) -> None:
        self.catalog = catalog = Catalog(engine, failover_grace, driver.request_tick)
        self.writer = writer = RecordWriter(engine, catalog, driver)
        self.table = Table(engine, writer, driver)
        self.registrations = Registrations(engine, catalog, writer, driver, failover_grace)
        self.publisher = Publisher(engine, catalog, self.table, self.registrations, writer, driver)
        self.publisher.awaits_file = has_file
        self.registrations.on_key_freed = self.publisher.schedule
        self._start = TableStart(engine, catalog, self.table, driver, failover_grace)
        self._engine = engine
        self._driver = driver

    def deadline(self) -> float:
        parts = self.catalog, self.registrations, self.table, self.publisher
        return min(part.deadline() for part in parts)

    def tick(self, now: float) -> None:
        """Follow the writes of other nodes, and run the timers that are due. Never raises."""
        self.catalog.tick(now)
        self.registrations.tick(now)
        self.table.tick(now)
        self.flush(now)

    def flush(self, now: float) -> None:
        """Publish the changes of the table. Never raises."""
        self.publisher.flush(now)

    def restore(self, now: float) -> None:
        """Restore the registrations of the node's previous run.

        Call this in the same step in which the node becomes ready, because its member record makes them visible again.
        """
        former = self._engine.view.lifecycle.former_run
        self.writer.may_reuse_clocks = former is not None and former.has_crashed
        self._start.load(now)
        self.registrations.restore(now)
        if not self.publisher.awaits_file:
            self._start.drop_unused()
        self.publisher.start()
        self.flush(now)
        self._start.delete_converted_orders()

    def close(self) -> None:
        """Stop, because the node is shutting down."""
        self.registrations.close()
        self.table.close()

    def apply_file(self, definitions: Sequence[Definition], now: float) -> None:
        """Make the table match a services file. An unchanged service keeps its state.

        Raises:
            ProtocolError: a service was rejected. The others are registered, and none is removed.
        """
        table, errors, is_first = self.table, [], self.publisher.awaits_file
        for one in definitions:
            try:
                if not one.id:
                    self._apply_machine_checks(one.checks, now)
                elif one.id not in table.rows and is_first:
                    row = table.register(one.id, one.stored, [], keep_all, now)
                    self._start.restore_checks(row, one.checks, now)
                elif not self._is_unchanged(one):
                    table.register(one.id, one.stored, one.checks, lambda check: not check.stored.is_from_file, now)
            except ProtocolError as error:  # a service that needs upgraded members must not hold up the others
                errors.append(error)
        if errors:
            raise errors[0]
        listed = {one.id for one in definitions}
        for row in [one for one in table.rows.values() if one.stored.file and one.id not in listed]:
            table.remove(row, "it was removed from the services file")
        if is_first:
            self.publisher.awaits_file = False
            self._start.drop_unused()
            self.publisher.start()

    def _apply_machine_checks(self, checks: list[StoredCheck], now: float) -> None:
        table, given = self.table, {one.check.id: one for one in checks}
        for check in [one for one in table.machine.checks.values() if one.stored.is_from_file and one.id not in given]:
            table.remove_check(check)
        for name, stored in given.items():
            if name not in table.machine.checks and self.publisher.awaits_file:
                self._start.restore_checks(table.machine, [stored], now)
            elif name not in table.machine.checks or table.machine.checks[name].stored != stored:
                table.add_check(table.machine, stored, now)

    def _is_unchanged(self, definition: Definition) -> bool:
        if (row := self.table.rows.get(definition.id)) is None:
            return False
        given = StoredRegistration(stamp=row.stored.stamp, is_on_machine=row.stored.is_on_machine)
        given.MergeFrom(definition.stored)
        given.instance.ip = row.instance.ip
        given.instance.address = row.instance.address if given.has_node_address else given.instance.address
        checks = {
            one.id: (one.stored.check, one.stored.command) for one in row.checks.values() if one.stored.is_from_file
        }
        return given == row.stored and checks == {one.check.id: (one.check, one.command) for one in definition.checks}

    # Calls that name an instance

    def find_permanent(self, endpoint: str, registration_id: str = "") -> list[PermanentEntry]:
        """Return the permanent and external registrations of an endpoint that mean the same machine as at this node."""
        return [
            one
            for one in self.catalog.list_entries(endpoint)
            if isinstance(one, PermanentEntry)
            and registration_id in ("", one.id)
            and one.standing is not Standing.GONE
            and self.catalog.fences.read_stamps(one)
            and not listing.is_foreign(self._engine, one)
        ]

    def deregister(self, instance: Instance, node_id: str | None, now: float) -> list[Record]:
        """End an instance's registrations at one node, or at all if `node_id` is None, and return the writes.

        If the instance has an ID, only those with that ID end. External registrations belong to no node, and stay.

        Raises:
            ProtocolError: the node cannot write now, or the services file of a running node lists the instance.
        """
        store, endpoint, own = self._engine.store, instances.endpoint_of(instance), self._engine.store.origin.node_id
        found = [one for one in self.find_permanent(endpoint, instance.id) if node_id in (None, one.instance.node_id)]
        own_rows = self.table.list_rows(endpoint) if node_id in (None, own) else []
        own_rows = [one for one in own_rows if instance.id in ("", one.id)]
        files = [(own, one.stored.file) for one in own_rows] + [
            (one.node_id, one.file)
            for one in (*found, *self.registrations.list_old_entries(instance, node_id))
            if one.node_id not in store.leases.down
        ]
        if listed := next(((name, file) for name, file in files if file), None):
            raise LocalError(
                f"the services file {listed[1][:200]!r} of {listed[0]} lists this instance, and would register it "
                "again; remove it from that file, or take it out of lookups with `gossip-grpc service maintenance`"
            )
        if own_rows:
            self.table.check_writable(is_urgent=True)
        written = self.registrations.deregister(instance, node_id, now)
        for entry in found:
            if not entry.is_external and entry.node_id != own:
                written += self.fence_permanent(entry)
        for row in own_rows:
            self.table.remove(row, "it was deregistered")
        self.flush(now)
        return written + [
            one for row in own_rows if (one := store.get(Kind.REGISTER, instances.key_of_own(own, row.id)))
        ]

    def fence_permanent(self, entry: Entry) -> list[Record]:
        """End another node's permanent registration up to the stamp that this node has seen, with its old record."""
        old = self.catalog.find_entry(f"{entry.endpoint}/{entry.node_id}")
        fenced = [entry, old] if isinstance(old, ClaimedEntry) and old.is_copy else [entry]
        written = [self.writer.write_fence(one, StoredFence(holders=one.stamps)) for one in fenced]
        self._driver.report_removal(entry.instance, "it was deregistered")
        return written

    def list_maintenance(self) -> list[tuple[str, Maintenance]]:
        """Return all maintenance, whether by an order or by a check, sorted by a cursor."""
        found = [(key, order.stored.maintenance) for key, order in self.catalog.orders.by_key.items()]
        for entries in self.catalog.presence.by_node.values():
            for one in entries.values():
                if isinstance(one, PermanentEntry) and listing.is_counted(self.catalog, one):
                    subject = one.instance if one.id else one.node_id
                    checks = (check for check in one.stored.checks if check.kind == folding.MAINTENANCE_KIND)
                    found += [(one.key, folding.describe_maintenance(check, subject)) for check in checks]
        return sorted(found, key=lambda pair: pair[0])

    def require_shared_registrations(self) -> None:
        """Raise LocalError if a permanent registration of another machine's instance would end with this node."""
        own, down = self._engine.store.origin.node_id, self._engine.store.leases.down

        def is_elsewhere(endpoint: str) -> bool:
            return any(
                one.instance.node_id != own
                and one.instance.node_id not in down
                and (one.instance.is_permanent or one.entry.file)
                for folded in self.catalog.list_folded(endpoint)[:1]
                for one in folded.registrations
            )

        found = (row for row in self.table.rows.values() if not (row.stored.is_on_machine or row.stored.file))
        if unshared := [row.instance for row in found if not is_elsewhere(row.endpoint)]:
            names = [
                f"{one.service} at {addresses.join(one.address, one.port)}" for one in unshared[:MAX_NAMED_INSTANCES]
            ]
            more = f" and {len(unshared) - len(names):,} more" if len(unshared) > len(names) else ""
            raise LocalError(
                f"only this node has the permanent registration of {', '.join(names)}{more}, so it stays; register "
                "each at another node, or deregister it"
            )
