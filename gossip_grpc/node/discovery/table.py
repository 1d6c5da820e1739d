"""A node's table of permanent registrations and their checks, as a state machine without IO.

A row belongs to its node, and its ID identifies it. Only a deregistration, its services file or its own
`deregister_after` ends it. The table is on the node's disk, and is not replicated, because checks can contain secrets.
`publishing.py` derives the records that other nodes see, and `table_start.py` fills the table when the node starts.

Check IDs are unique at the node. A check that is registered under a known ID replaces that one, and keeps its state.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from copy import copy

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.records import Kind, Lease
from gossip_grpc.core.replica.feature_level import require_current_level
from gossip_grpc.errors import LimitError, LocalError, NotReadyError, Reason
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Check, Instance
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import StoredCheck, StoredHeartbeat, StoredRegistration
from gossip_grpc.node.discovery import instances, old_records, rows
from gossip_grpc.node.discovery.check_plans import plan_check, seconds_of
from gossip_grpc.node.discovery.deadlines import Deadlines
from gossip_grpc.node.discovery.folding import CRITICAL, MAINTENANCE_KIND, NO_RESULT, severity_of
from gossip_grpc.node.discovery.host_names import is_host_name
from gossip_grpc.node.discovery.pacing import PacedResult
from gossip_grpc.node.discovery.probes import MAX_OUTPUT_LENGTH, Result
from gossip_grpc.node.discovery.rows import OwnCheck, Row
from gossip_grpc.node.discovery.writing import RecordWriter, RegistryDriver

MAX_CHECKS, MAX_MACHINE_CHECKS = 16, 64
"""The checks of one registration, and those of the machine. Maintenance does not count."""

_EXPIRY, _GIVE_UP, _PUBLISH = "expiry", "give up", "publish"
"""Name the deadlines of a check: of its next heartbeat, of its `deregister_after`, and of a paced result."""

type Keeps = Callable[[OwnCheck], bool]
"""Tells whether a check stays although a new definition of its registration omits it."""


def keep_all(check: OwnCheck) -> bool:  # noqa: ARG001  the signature of `Keeps`
    return True


def keep_maintenance(check: OwnCheck) -> bool:
    return check.kind == MAINTENANCE_KIND


def build_checks(
    registration_id: str, checks: Sequence[Check], place: Instance, caller_address: str
) -> list[StoredCheck]:
    """Validate the checks of the instance at a place, and give them their default IDs. Raises LocalError."""
    if len(checks) > MAX_CHECKS:
        raise LocalError(
            f"there are {len(checks)} checks; at most {MAX_CHECKS} are allowed", field="registration.checks"
        )
    named = rows.name_checks(registration_id, list(checks))
    for check in named:
        plan_check(check, place.address, place.port, caller_address)
    return [StoredCheck(check=check, caller_address=caller_address) for check in named]


class Table:
    """The permanent registrations of one node. Call `take_changes` after each input. All attributes are read-only.

    Attributes:
        rows: by ID, without the machine.
        checks: all checks by ID, including the machine's.
        address: the node's IP address; empty until it is known.
    """

    def __init__(self, engine: Engine, writer: RecordWriter, driver: RegistryDriver) -> None:
        self.rows: dict[str, Row] = {}
        self.machine = Row("", StoredRegistration())
        self.checks: dict[str, OwnCheck] = {}
        self.address = ""
        self.is_closed = False
        self._engine = engine
        self._store = engine.store
        self._writer = writer
        self._driver = driver
        self._by_endpoint: dict[str, dict[str, Row]] = {}
        self._deadlines = Deadlines()
        self._changed_rows: dict[str, None] = {}
        self._changed_endpoints: dict[str, None] = {}
        self._changed_checks: set[str] = set()

    def find_row(self, registration_id: str) -> Row | None:
        """Return a row, or for an empty ID the machine."""
        return self.rows.get(registration_id) if registration_id else self.machine

    def row_of(self, check: OwnCheck) -> Row:
        return self.rows.get(check.stored.registration_id, self.machine)

    def list_rows(self, endpoint: str) -> list[Row]:
        return list(self._by_endpoint.get(endpoint, {}).values())

    def list_endpoints(self) -> list[str]:
        return list(self._by_endpoint)

    def take_changes(self) -> tuple[list[str], list[str]]:
        """Return the IDs of the rows that have changed or ended since the last call, and their endpoints."""
        changed = list(self._changed_rows), list(self._changed_endpoints)
        self._changed_rows, self._changed_endpoints = {}, {}
        return changed

    def take_changed_checks(self) -> set[str]:
        """Return the IDs of the checks that were added or removed, or have a new status, even an unpublished one."""
        changed, self._changed_checks = self._changed_checks, set()
        return changed

    # Time

    def deadline(self) -> float:
        return self._deadlines.earliest()

    def tick(self, now: float) -> None:
        """Expire heartbeats, publish paced results, and end the registrations that have been critical for too long."""
        while (due := self._deadlines.pop_due(now)) is not None:
            check = self.checks[due[0]]
            if due[1] == _EXPIRY:
                self._save(rows.HEARTBEAT_ROW + check.id, None)  # a restart must not undo a measured failure
                self.on_result(check, Result(CRITICAL, f"no heartbeat for {check.heartbeat:g} s"), now)
            elif due[1] == _PUBLISH:
                self._publish_result(check, now)
            else:
                seconds = seconds_of(check.stored.check.deregister_after)
                self.remove(self.row_of(check), f"its check {check.id} was critical for {seconds:g} s")

    # Inputs from clients

    def list_affected(self, registration_id: str, checks: Iterable[StoredCheck]) -> list[Row]:
        """Return the rows that a definition would replace, or take a check from. Its caller needs rights for them."""
        found = [self.row_of(self.checks[one.check.id]) for one in checks if one.check.id in self.checks]
        return list(dict.fromkeys([*filter(None, [self.rows.get(registration_id)]), *found]))

    def register(
        self, registration_id: str, stored: StoredRegistration, checks: Sequence[StoredCheck], keeps: Keeps, now: float
    ) -> Row:
        """Add or replace a row. Its definition and its checks must be valid. An error changes nothing.

        Raises:
            ProtocolError: the node cannot write now, has no room, or the row conflicts with the services file.
        """
        old, stored = self.rows.get(registration_id), copy(stored)
        self._locate(stored, old)
        self._check_row(registration_id, stored, old)
        kept = [one for one in (() if old is None else old.checks.values()) if keeps(one)]
        self._check_checks(
            registration_id, checks, kept, stored.ByteSize() - (0 if old is None else old.stored.ByteSize())
        )
        stored.stamp = max(self._writer.read_clock(now), 0 if old is None else old.stored.stamp + 1)
        row = self.put_row(registration_id, stored)
        given = {one.check.id for one in checks}
        for check in [one for one in row.checks.values() if one.id not in given and not keeps(one)]:
            self.remove_check(check)
        for one in checks:
            self.put_check(row, one, now)
        return row

    def add_check(self, row: Row, stored: StoredCheck, now: float) -> None:
        """Add or replace one check. It must be valid. Raises as `register` does."""
        self._check_checks(row.id, [stored], row.checks.values(), 0)
        self.put_check(row, stored, now)

    def start_maintenance(self, row: Row, reason: str, now: float) -> None:
        """Add the check for maintenance, or replace its reason."""
        stored = rows.build_maintenance(row.id, reason, self._store.unix_milliseconds(now))
        if (earlier := row.checks.get(stored.check.id)) is not None:
            stored.start_time.CopyFrom(earlier.stored.start_time)
        self.check_writable(is_urgent=True)
        self.put_check(row, stored, now)

    def end_maintenance(self, row: Row) -> bool:
        """Remove the check for maintenance, and return whether there was one."""
        self.check_writable(is_urgent=True)
        if (check := row.checks.get(rows.maintenance_id_of(row.id))) is not None:
            self.remove_check(check)
        return check is not None

    def on_heartbeat(self, check: OwnCheck, result: Result, now: float) -> bool:
        """Apply an instance's own report for a check with a `heartbeat`, and return whether the status is worse.

        The response to such a report must wait for the disk, or a crash would revive the instance.
        """
        self.check_writable(is_urgent=True)
        is_worse = severity_of(result.status) > severity_of(check.result.last.status)
        result = Result(result.status, result.output[:MAX_OUTPUT_LENGTH])
        self.on_result(check, result, now)
        self._await_heartbeat(check, now)
        return is_worse

    def check_writable(self, *, is_urgent: bool = False) -> None:
        """Raise ProtocolError unless the table may change now. An urgent change is accepted while the disk fails."""
        if self.is_closed:
            raise NotReadyError("the node is stopping; use another one", reason=Reason.STOPPING)
        self._engine.writes.check_writable(is_urgent=is_urgent)

    def _check_row(self, registration_id: str, stored: StoredRegistration, old: Row | None) -> None:
        if old is None and len(self.rows) >= instances.MAX_INSTANCES:
            raise LimitError(
                f"{instances.MAX_INSTANCES:,} instances are registered at this node; register at another one"
            )
        if old is not None and old.stored.file and not stored.file:
            raise LocalError(
                f"the services file {old.stored.file!r} has the ID {registration_id!r}; change that file, or use "
                "another ID",
                field="registration.id",
            )
        endpoint = instances.endpoint_of(stored.instance)
        if old is None or old.endpoint != endpoint or not old_records.name_new_feature(old.instance):
            feature = old_records.name_new_feature(stored.instance)
            if not feature and self._by_endpoint.get(endpoint) and registration_id not in self._by_endpoint[endpoint]:
                feature = "a second ID at one port of a node"
            if feature:
                require_current_level(self._store, feature)

    def _check_checks(self, row_id: str, given: Sequence[StoredCheck], kept: Iterable[OwnCheck], growth: int) -> None:
        names = [one.check.id for one in given]
        if len(set(names)) < len(names):
            raise LocalError("two checks have the same ID; give each its own", field="check.id")
        limit = MAX_CHECKS if row_id else MAX_MACHINE_CHECKS
        if len({*names, *(one.id for one in kept if one.kind != MAINTENANCE_KIND)}) > limit:
            raise LimitError(
                f"{'a registration' if row_id else 'a machine'} may have {limit} checks; remove some first"
            )
        for one in given:
            known = self.checks.get(rows.check_unreserved(one.check.id))
            if known is not None and known.stored.is_from_file and not one.is_from_file:
                raise LocalError(f"the services file has the check {known.id!r}; use another ID", field="check.id")
            growth += rows.estimate_check_bytes(one) - (0 if known is None else rows.estimate_check_bytes(known.stored))
        is_new = growth > 0 or self.find_row(row_id) is None
        self.check_writable(is_urgent=not is_new)
        if is_new:
            key = instances.key_of_own(self._store.origin.node_id, row_id)
            self._engine.writes.capacity.check_drafts(
                [(Kind.REGISTER, key, Lease(bytes(max(growth, 0)), 0, True, 0), True)]
            )

    # Changes, which cannot fail

    def put_row(self, registration_id: str, stored: StoredRegistration) -> Row:
        """Add a row, or replace its definition."""
        if (row := self.rows.get(registration_id)) is None:
            row = self.rows[registration_id] = Row(registration_id, stored)
        else:
            self._unindex(row)
            row.stored = stored
        self._by_endpoint.setdefault(row.endpoint, {})[row.id] = row
        self._save(rows.REGISTRATION_ROW + row.id, None if stored.file else stored)
        self._note_change(row)
        return row

    def put_check(self, row: Row, stored: StoredCheck, now: float, *, result: Result | None = None) -> OwnCheck:
        """Add or replace a check, and restart its timers. `result` is the state of one that a start has restored."""
        stored = copy(stored)
        stored.registration_id = row.id
        old = self.checks.get(stored.check.id)
        if old is not None and old.stored == stored:
            check = old
        else:
            is_probe = rows.kind_of_stored(stored) not in ("heartbeat", MAINTENANCE_KIND)
            paced = old.result if old is not None else PacedResult(result or Result(stored.check.initial_status))
            check = OwnCheck(stored, paced, has_result=not is_probe or (old is not None and old.has_result))
            if old is not None:
                self._detach(old)
            self.checks[check.id] = row.checks[check.id] = check
            self._changed_checks.add(check.id)
            self._save(rows.CHECK_ROW + check.id, None if stored.is_from_file else stored)
            self._note_change(row)
        self._deadlines.cancel((check.id, _GIVE_UP))  # a restarted process gets the whole time to become healthy
        self._publish_result(check, now)
        if not check.heartbeat:
            self._save(rows.HEARTBEAT_ROW + check.id, None)
        elif result is None:
            self._await_heartbeat(check, now)
        elif result.status not in (NO_RESULT, CRITICAL):  # this time is not saved, or a crash loop would renew it
            self._deadlines.set((check.id, _EXPIRY), now + check.heartbeat)
        return check

    def remove_check(self, check: OwnCheck) -> None:
        self._detach(check)
        self._save(rows.CHECK_ROW + check.id, None)
        self._save(rows.HEARTBEAT_ROW + check.id, None)

    def remove(self, row: Row, cause: str) -> None:
        """End a registration with all its checks."""
        for check in list(row.checks.values()):
            self.remove_check(check)
        self._unindex(row)
        del self.rows[row.id]
        self._store.usage.count_service_state(-row.counted_bytes)
        self._save(rows.REGISTRATION_ROW + row.id, None)
        self._driver.report_removal(row.instance, cause)

    def restamp(self, row: Row, above: int, now: float) -> None:
        """Let a row pass a fence."""
        stored = copy(row.stored)
        stored.stamp = max(self._writer.read_clock(now), above + 1)
        self.put_row(row.id, stored)

    # Inputs from the node

    def on_result(self, check: OwnCheck, result: Result, now: float) -> None:
        """Apply a new state of a check."""
        if not check.has_result or result.status != check.result.last.status:
            self._changed_checks.add(check.id)
        check.result.last = result
        if not check.has_result:
            check.has_result, check.result = True, PacedResult(result)
            self._note_change(self.row_of(check))
        self._publish_result(check, now)

    def on_host_resolved(self, row: Row, ip: str) -> None:
        """Apply the new IP address of a row's host name."""
        stored = copy(row.stored)
        stored.instance.ip, stored.is_on_machine = ip, self._is_on_machine(ip)
        self.put_row(row.id, stored)

    def set_address(self, address: str) -> None:
        """Apply the node's IP address to the rows that state none."""
        if address != self.address:
            self.address = address
            self._note_change(self.machine)
            for row in [one for one in self.rows.values() if one.stored.has_node_address]:
                self._locate(stored := copy(row.stored), row)
                self.put_row(row.id, stored)

    def close(self) -> None:
        """Stop all timers, because the node is shutting down. The rows stay on its disk."""
        self.is_closed, self._deadlines = True, Deadlines()

    # State

    def _locate(self, stored: StoredRegistration, old: Row | None) -> None:
        instance = stored.instance
        if stored.has_node_address:
            instance.address = self.address or instance.address
        is_unmoved = old is not None and old.instance.address == instance.address
        instance.ip = old.instance.ip if old is not None and is_unmoved else ""
        # A machine may lack one of its addresses for a while, such as that of a VPN.
        was_on_machine = old is not None and is_unmoved and old.stored.is_on_machine
        stored.is_on_machine = stored.has_node_address or was_on_machine or self._is_on_machine(instance.address)

    def _is_on_machine(self, address: str) -> bool:
        return not is_host_name(address) and self._driver.has_address(address)

    def _await_heartbeat(self, check: OwnCheck, now: float) -> None:
        status, output = check.result.last
        if status in (NO_RESULT, CRITICAL):
            self._deadlines.cancel((check.id, _EXPIRY))
        else:
            self._deadlines.set((check.id, _EXPIRY), now + check.heartbeat)
        # A critical check needs no deadline, so its repeated heartbeats write nothing.
        deadline = math.inf if status in (NO_RESULT, CRITICAL) else now + self._store.wall_offset + check.heartbeat
        self._save(
            rows.HEARTBEAT_ROW + check.id, StoredHeartbeat(status=status, output=output, deadline_seconds=deadline)
        )

    def _publish_result(self, check: OwnCheck, now: float) -> None:
        if check.result.try_publish(now):
            self._note_change(self.row_of(check))
        if (due := check.result.due_at()) < math.inf:
            self._deadlines.set((check.id, _PUBLISH), due)
        else:
            self._deadlines.cancel((check.id, _PUBLISH))
        seconds, name = seconds_of(check.stored.check.deregister_after), (check.id, _GIVE_UP)
        is_ending = seconds and check.stored.registration_id and not self.row_of(check).stored.file
        if not is_ending or check.result.last.status not in (NO_RESULT, CRITICAL):
            self._deadlines.cancel(name)
        elif self._deadlines.time_of(name) == math.inf:
            self._deadlines.set(name, now + seconds)

    def _detach(self, check: OwnCheck) -> None:
        row = self.row_of(check)
        del self.checks[check.id], row.checks[check.id]
        self._changed_checks.add(check.id)
        for name in _EXPIRY, _GIVE_UP, _PUBLISH:
            self._deadlines.cancel((check.id, name))
        self._note_change(row)

    def _unindex(self, row: Row) -> None:
        self._note_change(row)
        del self._by_endpoint[row.endpoint][row.id]
        if not self._by_endpoint[row.endpoint]:
            del self._by_endpoint[row.endpoint]

    def _note_change(self, row: Row) -> None:
        self._changed_rows[row.id] = None
        self._changed_endpoints |= dict.fromkeys([row.endpoint] if row.id else self._by_endpoint)
        size = row.estimate_bytes()
        self._store.usage.count_service_state(size - row.counted_bytes)
        row.counted_bytes = size

    def _save(self, name: str, message: StoredRegistration | StoredCheck | StoredHeartbeat | None) -> None:
        value = None if message is None else message.SerializeToString(deterministic=True)
        if value != self._store.local_rows.get(name):
            self._driver.apply_write(lambda _: self._store.save_local_row(name, value))
