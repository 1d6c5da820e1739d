"""Derives a node's records from its table (`table.py`), and applies other nodes' fences to that table. No IO.

The node rewrites any record that differs from its row, and deletes any that has none. After a start, it leaves the
record of the earlier run alone until all probes of the row have a result, so that readers keep the last verdict
(`standing.py`).
"""

import math
from copy import copy

from gossip_grpc.core.engine import Engine
from gossip_grpc.errors import ProtocolError
from gossip_grpc.node.discovery import instances, old_records, standing
from gossip_grpc.node.discovery.catalog import Catalog
from gossip_grpc.node.discovery.entries import PermanentEntry
from gossip_grpc.node.discovery.fences import stamp_of
from gossip_grpc.node.discovery.merge import TTL_HOLDER
from gossip_grpc.node.discovery.presence import first_incarnation_of
from gossip_grpc.node.discovery.registrations import Registrations
from gossip_grpc.node.discovery.rows import Row
from gossip_grpc.node.discovery.table import Table
from gossip_grpc.node.discovery.writing import WRITE_RETRY_INTERVAL, RecordWriter, RegistryDriver


class Publisher:
    """Keeps the records of one node's table current.

    Attributes:
        awaits_file: whether the services file has yet to be applied, so that a record without a row may still get one.
    """

    def __init__(
        self,
        engine: Engine,
        catalog: Catalog,
        table: Table,
        registrations: Registrations,
        writer: RecordWriter,
        driver: RegistryDriver,
    ) -> None:
        self.awaits_file = False
        self._store = engine.store
        self._catalog = catalog
        self._table = table
        self._registrations = registrations
        self._writer = writer
        self._driver = driver
        self._prefix = instances.key_of_own(self._store.origin.node_id, "")
        self._run: tuple[int, int] | None = None  # for which the records are written; None until the node is ready
        self._due_keys: dict[str, None] = {}
        self._failed_keys: dict[str, None] = {}
        self._retry_at = math.inf
        self._changed_ids: dict[str, None] = {}
        catalog.listeners.append(self._on_record_change)

    def start(self) -> None:
        """Compare all records with the table, because the node is ready, has a new generation, or has read its file."""
        store, name = self._store, self._store.origin.node_id
        self._run = self._read_run()
        own = self._catalog.presence.by_node.get(name, {}).values()
        keys = [one.key for one in own if isinstance(one, PermanentEntry) or old_records.is_of_table(one)]
        keys += [slot for slot in store.leases.dropped if isinstance(slot, str) and slot.startswith(self._prefix)]
        self._due_keys |= dict.fromkeys(keys)
        self._add_rows(["", *self._table.rows], self._table.list_endpoints())

    def take_changed_ids(self) -> list[str]:
        """Return the IDs of the rows that have changed or ended since the last call."""
        changed, self._changed_ids = list(self._changed_ids), {}
        return changed

    def deadline(self) -> float:
        return -math.inf if self._due_keys and self._is_running else self._retry_at

    def flush(self, now: float) -> None:
        """Write what has changed, and retry failed writes that are due. Never raises."""
        if now >= self._retry_at:
            self._due_keys, self._failed_keys, self._retry_at = self._failed_keys | self._due_keys, {}, math.inf
        if self._is_running and self._run != self._read_run():
            self.start()
        self._add_rows(*self._table.take_changes())
        while self._due_keys and self._is_running:
            keys, self._due_keys = self._due_keys, {}
            # Old records come last, because they summarize rows that a fence may end first.
            for key in sorted(keys, key=lambda one: not one.startswith(self._prefix)):
                self._write_with_retry(key, now)
            self._add_rows(*self._table.take_changes())

    def schedule(self, key: str) -> None:
        """Compare an old record with the table at the next `flush`, if that concerns it."""
        if key.endswith(f"/{self._store.origin.node_id}") and self._table.list_rows(instances.endpoint_in(key)):
            self._due_keys[key] = None

    @property
    def _is_running(self) -> bool:
        return self._run is not None and not self._table.is_closed

    def _read_run(self) -> tuple[int, int]:
        origin = self._store.origin
        return origin.generation, first_incarnation_of(self._store, origin.node_id)

    def _add_rows(self, ids: list[str], endpoints: list[str]) -> None:
        self._changed_ids |= dict.fromkeys(ids)
        self._due_keys |= dict.fromkeys(self._prefix + one for one in ids)
        self._due_keys |= dict.fromkeys(f"{one}/{self._store.origin.node_id}" for one in endpoints)

    def _on_record_change(self, key: str) -> None:
        """Any change counts, so that a record returns after a full sync has dropped it."""
        if key.startswith(self._prefix):
            self._due_keys[key] = None
        elif key.startswith(instances.PREFIX):
            self.schedule(key)
        if key in self._due_keys:
            self._driver.request_tick()

    def _write_with_retry(self, key: str, now: float) -> None:
        try:
            if key.startswith(self._prefix):
                self._write_own(key, now)
            else:
                self._write_old(key, now)
        except Exception as error:  # noqa: BLE001  one registration must not hold up the others
            if not isinstance(error, ProtocolError):
                self._driver.report_failure(error, key)
            self._failed_keys[key] = None
            self._retry_at = min(self._retry_at, now + WRITE_RETRY_INTERVAL)

    def _write_own(self, key: str, now: float) -> None:
        row, entry = self._table.find_row(key.removeprefix(self._prefix)), self._catalog.find_entry(key)
        if row is not None and row.id:
            self._apply_fence(row, stamp_of(self._catalog.fences.read_fence(key), TTL_HOLDER), now)
            row = self._table.rows.get(row.id)
        if row is None or not (row.id or row.checks):
            if not (self.awaits_file and entry is not None and (entry.file or key == self._prefix)):
                self._writer.write_record(key, None)
            return
        member = self._store.members().get(self._store.origin.node_id)
        is_earlier = isinstance(entry, PermanentEntry) and not standing.is_from_current_run(entry, member)
        is_complete = row.instance.address if row.id else not (is_earlier and self.awaits_file)
        if not is_complete or (is_earlier and not row.has_verdict):
            return
        stored = copy(row.stored)
        stored.ClearField("is_from_local_caller")
        stored.checks.extend(row.describe_checks())
        stored.generation, stored.first_incarnation = self._read_run()
        self._writer.write_record(key, stored.SerializeToString(deterministic=True), [stored.stamp])

    def _apply_fence(self, row: Row, fenced_stamp: int, now: float) -> None:
        if row.stored.stamp <= fenced_stamp:
            if row.stored.file:
                self._table.restamp(row, fenced_stamp, now)
            else:
                self._table.remove(row, "it was deregistered at another node")

    def _write_old(self, key: str, now: float) -> None:
        table, endpoint = self._table, instances.endpoint_in(key)
        for row in table.list_rows(endpoint):
            self._apply_fence(row, old_records.read_deregistration(self._catalog, key), now)
        if key not in self._registrations.instances:
            old_records.write_copy(
                self._catalog, self._writer, key, table.list_rows(endpoint), table.machine, awaits_file=self.awaits_file
            )
