"""The catalog: all registrations that a node knows, indexed by service, as a state machine without IO.

The store only tells the catalog which reserved keys and which members have changed. The catalog decodes each record
once, and keeps the result for as long as the record exists. `listing.py` builds an endpoint's instance from those
entries, at the first read after a change.
"""

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from itertools import islice
from operator import attrgetter

from gossip_grpc.core.conditions.locks import parse_hold_key
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.fence_keys import FENCE_PREFIX
from gossip_grpc.core.model.limits import LOCK_PREFIX
from gossip_grpc.core.model.records import Kind, value_of
from gossip_grpc.core.model.sorted_keys import SortedKeys
from gossip_grpc.gen.gossip.v1.discovery_pb2 import CheckResult, Instance
from gossip_grpc.node.discovery import folding, instances, listing, maintenance
from gossip_grpc.node.discovery.entries import Entry, PermanentEntry, Standing, decode_entry
from gossip_grpc.node.discovery.fences import Fences
from gossip_grpc.node.discovery.folding import Folded
from gossip_grpc.node.discovery.presence import Presence

ENTRY_BYTES, ENTRY_BYTES_PER_BYTE = 4_000, 5
"""The memory of a record in the catalog: decoded, listed, and encoded for Consul's API. Measured with CPython 3.15."""

MAX_RECENT_CHANGES = 1_024
"""The changes of endpoints that a watch can catch up with, instead of reading its whole list again."""

_PREFIXES = instances.PREFIX, instances.OWN_PREFIX, instances.EXTERNAL_PREFIX, FENCE_PREFIX, maintenance.PREFIX


class _Service:
    """The entries of one service by endpoint and key, and what is derived from them.

    Attributes:
        stamp: replaced whenever its instances may have changed.
    """

    __slots__ = "entries", "folded", "ordered", "stamp"

    def __init__(self) -> None:
        self.entries: dict[str, dict[str, Entry]] = {}
        self.folded: dict[str, list[Folded]] = {}
        self.ordered: list[Folded] | None = None
        self.stamp = object()


class Catalog:
    """What one node lists. Nothing that it returns may be modified.

    Args:
        request_tick: called when `deadline()` has changed because of an input of the engine. Must not call back.

    Attributes:
        listeners: are called with the key of each record or fenced record that has changed. They must not call back.
        change_count: grows whenever any instance, machine or member may have changed.
    """

    def __init__(self, engine: Engine, failover_grace: float, request_tick: Callable[[], None]) -> None:
        self.store = store = engine.store
        self.listeners: list[Callable[[str], None]] = []
        self.change_count = 0
        self._engine = engine
        self._request_tick = request_tick
        self._fences = Fences()
        self._orders = maintenance.Orders(engine)
        self._presence = Presence(engine, self._fences, failover_grace)
        self._entries: dict[str, Entry] = {}
        self._services: dict[str, _Service] = {}
        self._service_names = SortedKeys()  # each with a slash, so that they are in the order of their cursors
        self._external: dict[str, dict[str, PermanentEntry]] = {}  # by the name of their machine, and by ID
        self._dependents: dict[str, set[Entry]] = {}  # by the name of a lock on whose hold they depend
        self._recent: deque[str] = deque(maxlen=MAX_RECENT_CHANGES)
        self._changed_services: set[str] = set()
        self._changed_keys = dict.fromkeys(key for prefix in _PREFIXES for key in store.registers.list_stored(prefix))
        self._changed_members: dict[str, bool] = {}  # whether each has just been lost
        self._now = store.now
        store.registers.on_reserved_change = self._on_reserved_change
        store.leases.on_member_change = self._on_member_change

    # Following the store

    def _on_reserved_change(self, key: str) -> None:
        if key.startswith(_PREFIXES) or (self._dependents and _name_lock(key) in self._dependents):
            self._changed_keys[key] = None
            self._request_tick()

    def _on_member_change(self, name: str, now: float, is_just_lost: bool) -> None:
        self._changed_members[name] = is_just_lost or self._changed_members.get(name, False)
        self._now = max(self._now, now)
        self._request_tick()

    def deadline(self) -> float:
        """Return the time at which `tick` is next due."""
        return -math.inf if self._changed_keys or self._changed_members else self._presence.deadline()

    def tick(self, now: float) -> None:
        """Follow the store, and end the grace periods that are due."""
        self._now = max(self._now, now)
        self._refresh()
        for name in self._presence.take_due_nodes(now):
            self._follow_member(name)

    def take_changed_services(self) -> set[str]:
        """Return the names of the services that may have changed since the last call. An empty one stands for any."""
        changed, self._changed_services = self._changed_services, set()
        return changed

    def _refresh(self) -> None:
        if not (self._changed_members or self._changed_keys):
            return
        self._now = max(self._now, self.store.now)
        members, self._changed_members = self._changed_members, {}
        for name, is_just_lost in members.items():
            self._follow_member(name, is_just_lost=is_just_lost)
        # Any member may change which networks are shared, and this node's own address which loopback addresses count.
        if members and (self._engine.view.membership.has_sites or self.store.origin.node_id in members):
            self._invalidate(self._entries.values())
        keys, self._changed_keys = self._changed_keys, {}
        for key in keys:
            self._follow_key(key)

    def _follow_member(self, name: str, *, is_just_lost: bool = False) -> None:
        self._invalidate(self._presence.follow_member(name, self._now, is_just_lost=is_just_lost))
        self._note_change("")

    def _follow_key(self, key: str) -> None:
        record = self.store.get(Kind.REGISTER, key)
        if key.startswith(LOCK_PREFIX):
            self._invalidate(self._dependents.get(_name_lock(key), ()))
            return
        if key.startswith(maintenance.PREFIX):
            endpoint = self._orders.on_change(key)
            self._invalidate(self._list_entries(endpoint) if endpoint else self._entries.values())
            return
        if key.startswith(FENCE_PREFIX):
            if (fenced := self._entries.get(key := self._fences.on_record(key, record))) is not None:
                self._presence.update(fenced, self._now)
                self._invalidate([fenced])
        elif (old := self._entries.get(key)) is None or old.record is not record:
            if old is not None:
                self._remove_entry(old)
            if record is not None and (new := decode_entry(record)) is not None:
                self._add_entry(new, old)
        for listener in self.listeners:
            listener(key)

    def _add_entry(self, entry: Entry, replaced: Entry | None) -> None:
        self._entries[entry.key] = entry
        self.store.usage.count_service_state(_estimate_bytes(entry))
        if isinstance(entry, PermanentEntry) and entry.is_external:
            entry.standing = Standing.CURRENT
            self._external.setdefault(entry.machine_name, {})[entry.id] = entry
        else:
            self._presence.add(entry, replaced, lambda: self._list_entries(entry.endpoint), self._now)
        for hold in entry.holds:
            self._dependents.setdefault(hold.name, set()).add(entry)
        if entry.endpoint:
            if (service := self._services.get(name := instances.service_in(entry.endpoint))) is None:
                service = self._services[name] = _Service()
                self._service_names.add(f"{name}/")
            service.entries.setdefault(entry.endpoint, {})[entry.key] = entry
        self._invalidate_with_machine(entry)

    def _remove_entry(self, entry: Entry) -> None:
        self._invalidate_with_machine(entry)
        del self._entries[entry.key]
        self.store.usage.count_service_state(-_estimate_bytes(entry))
        if isinstance(entry, PermanentEntry) and entry.is_external:
            _pop_nested(self._external, entry.machine_name, entry.id)
        else:
            self._presence.remove(entry)
        for lock in {hold.name for hold in entry.holds}:
            self._dependents[lock].remove(entry)
            if not self._dependents[lock]:
                del self._dependents[lock]
        if entry.endpoint:
            service = self._services[name := instances.service_in(entry.endpoint)]
            _pop_nested(service.entries, entry.endpoint, entry.key)
            if not service.entries:
                del self._services[name]
                self._service_names.discard(f"{name}/")

    def _invalidate_with_machine(self, entry: Entry) -> None:
        """The checks of a machine apply to all its registrations."""
        if entry.endpoint or not isinstance(entry, PermanentEntry):
            self._invalidate([entry])
            return
        neighbours = self._external if entry.is_external else self._presence.by_node
        self._invalidate(neighbours.get(entry.machine_name, {}).values())
        self._note_change("")

    def _invalidate(self, entries: Iterable[Entry]) -> None:
        for endpoint in {one.endpoint for one in entries} - {""}:
            service = self._services[name := instances.service_in(endpoint)]
            service.folded.pop(endpoint, None)
            service.ordered, service.stamp = None, object()
            self._changed_services.add(name)
            self._note_change(endpoint)

    def _note_change(self, endpoint: str) -> None:
        self._recent.append(endpoint)
        self._changed_services.add("")
        self.change_count += 1

    # Records

    @property
    def fences(self) -> Fences:
        self._refresh()
        return self._fences

    @property
    def orders(self) -> maintenance.Orders:
        self._refresh()
        return self._orders

    @property
    def presence(self) -> Presence:
        self._refresh()
        return self._presence

    def find_entry(self, key: str) -> Entry | None:
        """Return the entry under a key, even if lookups do not use it."""
        self._refresh()
        return self._entries.get(key)

    def find_own(self, registration_id: str) -> Entry | None:
        """Return the entry that this node has published for a row of its table."""
        return self.find_entry(instances.key_of_own(self.store.origin.node_id, registration_id))

    def list_entries(self, endpoint: str) -> list[Entry]:
        """Return all entries of an endpoint, including fenced ones and those of nodes that are down."""
        self._refresh()
        return self._list_entries(endpoint)

    def _list_entries(self, endpoint: str) -> list[Entry]:
        service = self._services.get(instances.service_in(endpoint))
        return [] if service is None else list(service.entries.get(endpoint, {}).values())

    def iter_entries(self, service: str = "") -> Iterator[Entry]:
        """Like `list_entries`, for one service or for all."""
        for found in self._iter_services(service):
            for entries in found.entries.values():
                yield from entries.values()

    def list_external(self, name: str = "") -> dict[str, dict[str, PermanentEntry]]:
        """Return the entries of one external machine or of all, by its name in lower case and by their IDs."""
        self._refresh()
        if not name:
            return self._external
        return {name.lower(): found} if (found := self._external.get(name.lower())) else {}

    def list_machine_checks(self, name: str, *, is_external: bool = False) -> Sequence[CheckResult]:
        """Return the checks of a member's machine, or of an external one."""
        entry = self.find_entry(instances.key_of_external(name, "") if is_external else instances.key_of_own(name, ""))
        if not isinstance(entry, PermanentEntry) or entry.standing is Standing.GONE:
            return ()
        if entry.standing in (Standing.CURRENT, Standing.IN_GRACE) or name in self.store.leases.down:
            return entry.stored.checks
        late = list(map(copy, entry.stored.checks))
        for check in late:
            check.status = check.status if check.status == folding.CRITICAL else folding.NO_RESULT
        return late

    # Instances

    def read_stamp(self, service: str) -> object:
        """Return a value that changes whenever a service may have, or for an empty name any service or machine."""
        self._refresh()
        if not service:
            return self.change_count
        return None if (found := self._services.get(service.lower())) is None else found.stamp

    def list_changes(self, change_count: int) -> set[str] | None:
        """Return the endpoints that may have changed since `change_count` had a value; None if they are too many."""
        self._refresh()
        count = self.change_count - change_count
        return set(islice(reversed(self._recent), count)) - {""} if count <= len(self._recent) else None

    def iter_folded(self, service: str = "", last: str | None = None) -> Iterator[Folded]:
        """Yield the instances of one service or of all, after the cursor `last`. Foreign and lost ones count too."""
        for found in self._iter_services(service, last):
            if found.ordered is None:
                found.ordered = [one for endpoint in found.entries for one in self._fold(found, endpoint)]
                found.ordered.sort(key=attrgetter("cursor"))
            yield from islice(found.ordered, bisect_right(found.ordered, last or "", key=attrgetter("cursor")), None)

    def iter_instances(self, service: str = "") -> Iterator[tuple[str, Instance]]:
        """Yield the instances that lookups may return, in any health, each with its endpoint."""
        for one in self.iter_folded(service):
            if not (one.is_lost or one.instance.is_foreign):
                yield instances.endpoint_in(one.cursor), one.instance

    def list_folded(self, endpoint: str) -> list[Folded]:
        """Return the instance of an endpoint, followed by the foreign ones."""
        self._refresh()
        service = self._services.get(instances.service_in(endpoint))
        return self._fold(service, endpoint) if service is not None and endpoint in service.entries else []

    def find_instance(self, endpoint: str) -> Instance | None:
        """Return the instance of an endpoint, if lookups may return it."""
        found = self.list_folded(endpoint)
        return found[0].instance if found and not (found[0].is_lost or found[0].instance.is_foreign) else None

    def _iter_services(self, service: str, last: str | None = None) -> Iterator[_Service]:
        self._refresh()
        if service:
            if (found := self._services.get(service.lower())) is not None:
                yield found
            return
        first = "".join((last or "").removeprefix(instances.PREFIX).partition("/")[:2])
        for name in self._service_names.items(first):
            yield self._services[name[:-1]]

    def _fold(self, service: _Service, endpoint: str) -> list[Folded]:
        if (found := service.folded.get(endpoint)) is None:
            entries = service.entries[endpoint].values()
            found = service.folded[endpoint] = listing.list_endpoint(self._engine, self, endpoint, entries)
        return found


def _name_lock(key: str) -> str:
    return parse_hold_key(key)[0] if key.startswith(LOCK_PREFIX) else ""


def _estimate_bytes(entry: Entry) -> int:
    return ENTRY_BYTES + ENTRY_BYTES_PER_BYTE * len(value_of(entry.record) or "")


def _pop_nested[T](outer: dict[str, dict[str, T]], first: str, second: str) -> None:
    del outer[first][second]
    if not outer[first]:
        del outer[first]
