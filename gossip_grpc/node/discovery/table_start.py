"""Fills a node's table when the node starts: from its disk, or from the records that release 0.13.0 has left.

A probe starts without a result. A heartbeat check keeps its state for one whole period, unless its last heartbeat had
expired, or was due more than `failover_grace` ago. Its client could not reach the node meanwhile.
"""

from contextlib import suppress
from functools import partial

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.replica.feature_level import CURRENT_LEVEL
from gossip_grpc.errors import ProtocolError
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import StoredCheck, StoredHeartbeat, StoredRegistration
from gossip_grpc.node.discovery import instances, old_records, rows
from gossip_grpc.node.discovery.catalog import Catalog
from gossip_grpc.node.discovery.downtime import bound_downtime
from gossip_grpc.node.discovery.entries import ClaimedEntry
from gossip_grpc.node.discovery.folding import CHECK_ID_PREFIX, CRITICAL, MAINTENANCE_KIND, NO_RESULT, PASSING
from gossip_grpc.node.discovery.probes import Result
from gossip_grpc.node.discovery.rows import Row
from gossip_grpc.node.discovery.table import Table
from gossip_grpc.node.discovery.writing import RegistryDriver


class TableStart:
    """Loads one node's table. The checks that clients have added to the services of its file wait for that file."""

    def __init__(
        self, engine: Engine, catalog: Catalog, table: Table, driver: RegistryDriver, failover_grace: float
    ) -> None:
        self._engine = engine
        self._store = engine.store
        self._catalog = catalog
        self._table = table
        self._driver = driver
        self._failover_grace = failover_grace
        self._heartbeats: dict[str, StoredHeartbeat] = {}
        self._waiting: dict[str, list[StoredCheck]] = {}  # by the ID of their registration
        self._converted_orders: list[str] = []

    def load(self, now: float) -> None:
        store, former = self._store, self._engine.view.lifecycle.former_run
        own_name = store.origin.node_id.encode()
        if store.local_rows.get(rows.NODE_ROW) != own_name or (former is not None and former.level < CURRENT_LEVEL):
            self._delete_rows(list(store.local_rows))
            self._driver.apply_write(lambda _: store.save_local_row(rows.NODE_ROW, own_name))
            if former is not None:
                self._convert_old_records(now)
            return
        self._heartbeats = dict(rows.iter_saved(store, rows.HEARTBEAT_ROW, StoredHeartbeat))
        for _, check in rows.iter_saved(store, rows.CHECK_ROW, StoredCheck):
            self._waiting.setdefault(check.registration_id, []).append(check)
        for name, stored in list(rows.iter_saved(store, rows.REGISTRATION_ROW, StoredRegistration)):
            self.restore_checks(self._table.put_row(name, stored), [], now)
        self.restore_checks(self._table.machine, [], now)

    def restore_checks(self, row: Row, of_file: list[StoredCheck], now: float) -> None:
        """Give a row the stored checks that belong to it, and those of the services file with their stored state."""
        for stored in (*self._waiting.pop(row.id, ()), *of_file):
            if stored.is_from_file or stored.check.id not in self._table.checks:
                self._table.put_check(row, stored, now, result=self._read_result(stored, now))

    def drop_unused(self) -> None:
        """Delete the stored checks of the services that the file no longer has."""
        names = [one.check.id for waiting in self._waiting.values() for one in waiting]
        unused = [name for name in (*names, *self._heartbeats) if name not in self._table.checks]
        self._delete_rows([prefix + name for name in unused for prefix in (rows.CHECK_ROW, rows.HEARTBEAT_ROW)])
        self._waiting, self._heartbeats = {}, {}

    def delete_converted_orders(self) -> None:
        """Delete the orders that have become checks. Call this once the records have those checks."""
        while self._converted_orders:
            with suppress(ProtocolError):  # an order that stays keeps the instance in maintenance too
                self._driver.apply_write(partial(self._engine.writes.delete, self._converted_orders.pop()))

    def _delete_rows(self, names: list[str]) -> None:
        for name in names:
            self._driver.apply_write(partial(lambda name, _: self._store.save_local_row(name, None), name))

    def _read_result(self, stored: StoredCheck, now: float) -> Result:
        if (kind := rows.kind_of_stored(stored)) != "heartbeat":
            return Result(CRITICAL if kind == MAINTENANCE_KIND else NO_RESULT)
        last = self._heartbeats.get(stored.check.id)
        if last is not None and self._is_trusted(last, stored, now):
            return Result(last.status, last.output)
        if last is None and stored.is_from_file:
            return Result(stored.check.initial_status)  # as at each start of Consul's agent
        return Result(CRITICAL, "no heartbeat since its node restarted")

    def _is_trusted(self, last: StoredHeartbeat, stored: StoredCheck, now: float) -> bool:
        overdue = now + self._store.wall_offset - last.deadline_seconds
        # A deadline that is too far ahead shows that the clock was set back, and so proves nothing.
        is_plausible = overdue >= -stored.check.heartbeat.seconds - self._failover_grace - 1
        return last.status in (NO_RESULT, CRITICAL) or (is_plausible and overdue <= self._failover_grace)

    def _convert_old_records(self, now: float) -> None:
        store, table, former = self._store, self._table, self._engine.view.lifecycle.former_run
        own = self._catalog.presence.by_node.get(store.origin.node_id, {}).values()
        origins = store.origin, former and former.origin
        entries = [one for one in own if isinstance(one, ClaimedEntry) and one.record.origin in origins]
        for entry, stored, checks in list(old_records.iter_permanent(self._catalog, entries)):
            row = table.put_row(instances.id_of(stored.instance), stored)
            for check in checks:
                if check.check.id in table.checks:  # 0.13.0 let a token take the ID of a check that it could not see
                    check.check.id = f"{CHECK_ID_PREFIX}{row.id}:1"
                result = self._convert_result(entry, check, now)
                added = table.put_check(row, check, now, result=result)
                if added.heartbeat:
                    table.on_heartbeat(added, result, now)
            self._convert_orders(row, entry, now)

    def _convert_result(self, entry: ClaimedEntry, stored: StoredCheck, now: float) -> Result:
        instance, former = entry.instance, self._engine.view.lifecycle.former_run
        if not stored.check.HasField("heartbeat") or instance.cause_code == instances.UNVERIFIED:
            return Result(NO_RESULT)
        if instance.health != instances.HEALTHY:
            return Result(CRITICAL, instance.cause)
        downtime = bound_downtime(self._store, entry.record, former, now, entry.read_stored().stored_restored_since)
        return Result(PASSING if downtime <= stored.check.heartbeat.seconds + self._failover_grace else NO_RESULT)

    def _convert_orders(self, row: Row, entry: ClaimedEntry, now: float) -> None:
        """Turn an order that ends with its instance into a check, unless another node has the instance too."""
        if any(one.node_id != entry.node_id for one in self._catalog.list_entries(entry.endpoint)):
            return
        for order in self._catalog.orders.find(entry.instance, None):
            if order.stored.ends_with_instance:
                found = order.stored.maintenance
                stored = rows.build_maintenance(row.id, found.reason, 0)
                stored.start_time.CopyFrom(found.start_time)
                self._table.put_check(row, stored, now)
                self._converted_orders.append(order.key)
