"""Serves the watches of services. Watchers with the same request share one list, and the deltas between its versions.

A lone change is sent immediately. Further changes are collected during a pause, which grows with the cost of the
fan-out. An instance that has only moved to another node waits longer, because that happens while nodes are busiest.

A list's memory follows its instances, so the client that has opened the list is charged for each version that a watcher
still needs. A list that outgrows that client's share is abandoned, and opened again by a watcher that has room.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice
from typing import NamedTuple, Protocol

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.liveness.sync_state import SyncStatus
from gossip_grpc.core.model.records import Kind
from gossip_grpc.errors import NotReadyError, Reason
from gossip_grpc.gen.gossip.v1.common_pb2 import SyncState
from gossip_grpc.gen.gossip.v1.discovery_pb2 import (
    INSTANCE_CAUSE_VANISHED,
    INSTANCE_CAUSE_WITHDRAWN,
    INSTANCE_HEALTH_MAINTENANCE,
    DiscoveryServiceWatchRequest,
    DiscoveryServiceWatchResponse,
    Instance,
)
from gossip_grpc.node.calls.caller import Caller, client_of
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.completeness import POLL_INTERVAL, Completeness, assess_list
from gossip_grpc.node.discovery.registry import Registry
from gossip_grpc.node.memory_budget import Charge, MemoryBudget
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.response_budget import finish_step, try_reserve_room
from gossip_grpc.node.watch.quota import Watchers
from gossip_grpc.node.watch.wakeups import Wakeups, fan_out_pause
from gossip_grpc.process.security.access import matches_service

MIN_PAUSE, MAX_PAUSE = 0.05, 0.75
"""Seconds between two updates of a list."""

MOVE_DELAY_PER_WATCHER, MAX_MOVE_DELAY = 0.003, 5.0
"""Seconds for which a changed `node_id` is held back, for each watcher of the whole node and at most."""

MAX_CACHED_DELTAS = 8

LIST_BYTES, TRACKED_BYTES, DELTA_COPIES = 6 << 10, 150, 4
"""The memory of a list with its task and of an instance in a version, and a delta's as a multiple of its size."""

SHARED_LIST_SECONDS, MAX_SHARED_LIST_BYTES = 0.25, 4 << 20
"""New watchers share a whole list for this long, by which the age of its sync state may lag, and up to this in all."""


class WatchedNode(Protocol):
    """What the watches of services need of `RunningNode`."""

    driver: Driver
    engine: Engine
    watchers: Watchers
    budget: MemoryBudget

    def open_wait_charge(self, caller: Caller | None) -> Charge:
        """Return a charge of the caller's client."""

    def encode_sync_state(self) -> SyncState:
        """Return the sync state for a response."""


class _Selection(NamedTuple):
    service: str
    tags: frozenset[str]
    include_unhealthy: bool
    zone: str
    readable: tuple[str, ...]  # the prefixes of the services that the watchers may see


class _Delta(NamedTuple):
    """A response, and the properties that would be slow to read from it for each watcher."""

    response: DiscoveryServiceWatchResponse
    has_changes: bool  # of the list itself
    has_withheld: bool
    size: int


@dataclass(eq=False)
class _ListVersion:
    """One state of a list.

    Attributes:
        urgent_number: the number of the last version that was more than a move between nodes.
        tracked: the listed and the withheld instances, by their endpoints. Never modified.
        deltas: the responses that lead here, by the number of the earlier version.
        users: the list and the watchers that need it.
        charged_bytes: the memory of `tracked` and `deltas`.
    """

    number: int
    urgent_number: int
    tracked: dict[str, Instance]
    sync_status: SyncStatus
    completeness: Completeness
    include_unhealthy: bool
    deltas: dict[int, _Delta] = field(default_factory=dict)
    users: int = 0
    charged_bytes: int = 0

    @property
    def state(self) -> tuple[SyncStatus, Completeness]:
        """What `report_sync` reports."""
        return self.sync_status, self.completeness

    @cached_property
    def withheld(self) -> dict[str, Instance]:
        """The instances that maintenance keeps out of the list, as a response names them."""
        found = () if self.include_unhealthy else self.tracked.items()
        return {name: _as_withheld(one) for name, one in found if one.health == INSTANCE_HEALTH_MAINTENANCE}

    @cached_property
    def instances(self) -> dict[str, Instance]:
        """The listed instances."""
        if not self.withheld:
            return self.tracked
        return {name: one for name, one in self.tracked.items() if name not in self.withheld}

    @cached_property
    def size(self) -> int:
        """The bytes of the instances."""
        return sum(each.ByteSize() for each in (self.tracked | self.withheld).values())


class _SharedList:
    """Keeps the instances of one selection current, and wakes its watchers.

    Attributes:
        is_abandoned: whether a new version had no room, so that the list is outdated.

    Raises:
        LimitError: `charge` has no room for the list.
    """

    def __init__(self, node: WatchedNode, registry: Registry, selection: _Selection, charge: Charge) -> None:
        self.watchers = 0
        self.is_abandoned = False
        self.wakeups = Wakeups()
        self._node = node
        self._selection = selection
        self._registry = registry
        self._catalog = registry.catalog
        tracked, status = self._load_instances(), node.engine.sync_state.status
        self._position = self._catalog.change_count
        size = TRACKED_BYTES * len(tracked)
        charge.reserve(LIST_BYTES + 2 * size)  # with the next version
        self._charge, self._used_bytes = charge, size
        self._version = _ListVersion(
            0, 0, tracked, status, self._assess(), selection.include_unhealthy, users=1, charged_bytes=size
        )
        self._assessed_at = node.driver.now()
        self.is_closed = False
        self._task = node.driver.background.run("watching services", self._announce_changes, ends=True)
        self._task.add_done_callback(self._on_task_done)

    def close(self) -> None:
        """Stop following the catalog, after the last watcher has left."""
        self._charge.add_bytes(-self._charge.size)
        if not self.is_closed:
            self._task.cancel()

    def try_charge(self, version: _ListVersion, size: int) -> bool:
        """Count more bytes for a version, if there is room."""
        if (growth := self._used_bytes + size - self._charge.size) > 0:
            if not self._charge.has_share(growth):
                return False
            self._charge.add_bytes(growth)
        self._used_bytes += size
        version.charged_bytes += size
        return True

    def release_version(self, version: _ListVersion | None) -> None:
        """End one use of a version."""
        if version is not None:
            version.users -= 1
            if not version.users:
                self._used_bytes -= version.charged_bytes
                surplus = self._charge.size - LIST_BYTES - self._used_bytes - self._version.charged_bytes
                self._charge.add_bytes(-max(surplus, 0))

    def _on_task_done(self, _: object) -> None:
        """End the remaining watches, because the node is stopping or the list is abandoned."""
        self.is_closed = True
        del self._task  # its traceback refers to this object
        self.wakeups.wake_all()

    def read_version(self) -> _ListVersion:
        """Return the list as it is now, unless that sets `is_abandoned`."""
        old, status, now = self._version, self._node.engine.sync_state.status, self._node.driver.now()
        current, changed = self._apply_changes(old.tracked)
        completeness = old.completeness
        if changed or status is not old.sync_status or now >= self._assessed_at + POLL_INTERVAL / 2:
            completeness, self._assessed_at = self._assess(), now
        if changed or (status, completeness) != old.state:
            are_moves = all(_is_move(old.tracked.get(name), current.get(name)) for name in changed)
            urgent_number = old.urgent_number if are_moves and (status, completeness) == old.state else old.number + 1
            new = _ListVersion(
                old.number + 1, urgent_number, current, status, completeness, old.include_unhealthy, users=1
            )
            if self.try_charge(new, TRACKED_BYTES * len(current)):
                self._version = new
                self.release_version(old)
            else:
                self.is_abandoned = True
                self.wakeups.wake_all()
        return self._version

    def _assess(self) -> Completeness:
        selection = self._selection

        def is_wanted(instance: Instance) -> bool:
            return matches_service(selection.readable, instance.service) and selection.tags.issubset(instance.tags)

        engine, now = self._node.engine, self._node.driver.now()
        return assess_list(
            engine, self._catalog, now, selection.service, is_wanted, include_unhealthy=selection.include_unhealthy
        )

    def _apply_changes(self, old: dict[str, Instance]) -> tuple[dict[str, Instance], list[str]]:
        """Return the current instances, and the names of those that differ from `old`."""
        if (changed := self._catalog.list_changes(self._position)) is None:
            current = self._load_instances()
            names = old.keys() | current.keys()
        else:
            names = {one for one in changed if self._selection.service in ("", instances.service_in(one))}
            current = old.copy() if names else old
            for name in names:
                instance = self._catalog.find_instance(name)
                if instance is not None and self._is_selected(instance):
                    current[name] = instance
                else:
                    current.pop(name, None)
        self._position = self._catalog.change_count
        return current, [name for name in names if not _is_same(old.get(name), current.get(name))]

    def _load_instances(self) -> dict[str, Instance]:
        found = self._catalog.iter_instances(self._selection.service)
        return {name: instance for name, instance in found if self._is_selected(instance)}

    def _is_selected(self, instance: Instance) -> bool:
        selection = self._selection
        has_any_health = selection.include_unhealthy or instance.health == INSTANCE_HEALTH_MAINTENANCE
        return matches_service(selection.readable, instance.service) and instances.is_selected(
            instance, selection.tags, include_unhealthy=has_any_health
        )

    async def _announce_changes(self) -> None:
        registry, service = self._registry, self._selection.service
        number = urgent_number = 0  # of the version for which the watchers were last woken
        while not (registry.is_closed or self.is_abandoned):
            if self.read_version().number == number:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(POLL_INTERVAL if self._version.completeness.is_incomplete else None):
                        await registry.waits.wait(service)
                continue
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(self._node.watchers.count * MOVE_DELAY_PER_WATCHER, MAX_MOVE_DELAY)):
                    while self.read_version().urgent_number == urgent_number and not registry.is_closed:
                        await registry.waits.wait(service)
            number, urgent_number = self._version.number, self._version.urgent_number
            self.wakeups.wake_all()
            # All watchers of the node count, because many lists may change at once. An instance costs half as much.
            cost = self._node.watchers.count + len(self._version.instances) // 2
            await asyncio.sleep(fan_out_pause(cost, MIN_PAUSE, MAX_PAUSE))


class ServiceWatches:
    """The service watches of one node."""

    def __init__(self, node: WatchedNode, registry: Registry) -> None:
        self._node = node
        self._registry = registry
        self._distances = registry.distances
        self._lists: dict[_Selection, _SharedList] = {}
        self._whole_lists: dict[_ListVersion, list[DiscoveryServiceWatchResponse]] = {}
        self._whole_bytes = 0
        self._whole_state: object = None  # the sync state and the moment for which they were built
        self._max_whole_bytes = MAX_SHARED_LIST_BYTES
        node.budget.caches.append(self._scale_whole_lists)
        node.budget.sweeps.append(self._clear_whole_lists)

    def _scale_whole_lists(self, fraction: float) -> None:
        self._max_whole_bytes = int(fraction * MAX_SHARED_LIST_BYTES)

    def _clear_whole_lists(self) -> None:
        self._whole_lists, self._whole_bytes = {}, 0

    async def watch_service(
        self, request: DiscoveryServiceWatchRequest, caller: Caller | None, readable: tuple[str, ...] = ("",)
    ) -> AsyncGenerator[DiscoveryServiceWatchResponse]:
        """Yield the responses to a valid request, for the services whose names have a prefix in `readable`.

        Raises:
            LimitError: there are too many watchers, or the list has no room.
            NotReadyError: the node is stopping.
        """
        salt = random.getrandbits(32)
        while not self._is_stopping():
            with self._join_list(request, caller, readable) as shared:
                sent: _ListVersion | None = None
                try:
                    while not (shared.is_closed or self._is_stopping()):
                        seen, version = shared.wakeups.count, shared.read_version()
                        if shared.is_abandoned:
                            break
                        delta = None if sent is None else self._find_delta(shared, sent, version, request.zone)
                        size = delta.size if delta and request.allow_deltas else version.size
                        if not try_reserve_room(min(size, instances.MAX_RESPONSE_BYTES)):
                            del version, delta  # nobody is charged for them
                            await finish_step()
                            continue
                        has_news = sent is None or delta is None or _has_news(request, sent, version, delta)
                        version.users += 1
                        shared.release_version(sent)
                        sent = version
                        for response in self._encode_update(request, version, delta, salt) if has_news else ():
                            yield response
                            del response  # an idle watcher must not keep it
                        del delta
                        await finish_step()
                        await shared.wakeups.wait_after(seen)
                finally:
                    shared.release_version(sent)
            if not shared.is_abandoned:
                break
        raise NotReadyError("the node is stopping; watch another one", reason=Reason.STOPPING)

    def _is_stopping(self) -> bool:
        return self._registry.is_closed or self._node.engine.leaving

    @contextlib.contextmanager
    def _join_list(
        self, request: DiscoveryServiceWatchRequest, caller: Caller | None, readable: tuple[str, ...]
    ) -> Iterator[_SharedList]:
        selection = _Selection(
            request.service.lower(), frozenset(request.tags), request.include_unhealthy, request.zone, readable
        )
        with self._node.watchers.admit(client_of(caller)):
            if (shared := self._lists.get(selection)) is None or shared.is_abandoned:
                charge = self._node.open_wait_charge(caller)
                shared = self._lists[selection] = _SharedList(self._node, self._registry, selection, charge)
            shared.watchers += 1
            try:
                yield shared
            finally:
                shared.watchers -= 1
                if not shared.watchers:
                    shared.close()
                    if self._lists.get(selection) is shared:
                        del self._lists[selection]

    def _encode_update(
        self, request: DiscoveryServiceWatchRequest, version: _ListVersion, delta: _Delta | None, salt: int
    ) -> Iterator[DiscoveryServiceWatchResponse]:
        """Yield the responses that take a watcher from the list that it has to the current one."""
        if delta is not None and request.allow_deltas and delta.size <= instances.MAX_RESPONSE_BYTES:
            yield delta.response
            return
        if request.allow_deltas:
            yield from self._find_whole_list(version, request.zone)
            return
        found = instances.sort_nearest_first(version.instances.items(), self._distances.seen_from(request.zone), salt)
        self._distances.measure_missing(found)
        common = DiscoveryServiceWatchResponse(sync=self._node.encode_sync_state(), **version.completeness._asdict())
        yield from _encode_parts(found, common, allow_parts=request.allow_parts)

    def _find_whole_list(self, version: _ListVersion, own_zone: str) -> Iterable[DiscoveryServiceWatchResponse]:
        """Return the parts of a list for a watcher that sorts it. After a failover, hundreds need the same."""
        state = self._node.engine.sync_state, self._node.driver.now() // SHARED_LIST_SECONDS
        if state != self._whole_state:
            self._clear_whole_lists()
            self._whole_state = state
        if version not in self._whole_lists:
            sync, ranks = self._node.encode_sync_state(), self._rank_zones(version, own_zone)
            common = DiscoveryServiceWatchResponse(sync=sync, zone_ranks=ranks, **version.completeness._asdict())
            withheld = list(islice(version.withheld.values(), instances.MAX_RESPONSE_INSTANCES))
            parts = _encode_parts(list(version.instances.values()), common, allow_parts=True, withheld=withheld)
            # A single list may have the full size, because each of its watchers would otherwise build a copy.
            most = self._max_whole_bytes if self._whole_lists else MAX_SHARED_LIST_BYTES
            if self._whole_bytes + version.size > most:
                return parts
            self._whole_lists[version] = list(parts)
            self._whole_bytes += version.size
        return self._whole_lists[version]

    def _find_delta(self, shared: _SharedList, old: _ListVersion, new: _ListVersion, own_zone: str) -> _Delta:
        if (delta := new.deltas.get(old.number)) is None:
            response = DiscoveryServiceWatchResponse(
                is_delta=True,
                instances=[one for name, one in new.instances.items() if not _is_same(old.instances.get(name), one)],
                removed=[
                    new.withheld.get(name) or self._as_removed(name, one)
                    for name, one in old.instances.items()
                    # Clients tell instances apart by the spelling of their service.
                    if name not in new.instances or new.instances[name].service != one.service
                ],
                zone_ranks=self._rank_zones(new, own_zone),
                sync=self._node.encode_sync_state(),
                **new.completeness._asdict(),
            )
            has_changes = bool(response.instances or response.removed)
            withheld = [one for name, one in new.withheld.items() if name not in old.tracked]
            response.removed.extend(withheld)
            delta = _Delta(response, has_changes, bool(withheld), response.ByteSize())
            if len(new.deltas) < MAX_CACHED_DELTAS and shared.try_charge(new, DELTA_COPIES * delta.size):
                new.deltas[old.number] = delta
        return delta

    def _as_removed(self, name: str, listed: Instance) -> Instance:
        """Return an instance that has left a list. Its cause tells a withdrawal from the effects of a restart."""
        current = self._registry.catalog.find_instance(name)
        if current is not None and current.cause_code == instances.UNVERIFIED:
            return current
        removed = Instance()
        removed.CopyFrom(listed)
        has_vanished = current is None and not listed.HasField("hold") and self._has_vanished_with_node(name, listed)
        removed.cause_code = INSTANCE_CAUSE_VANISHED if has_vanished else INSTANCE_CAUSE_WITHDRAWN
        return removed

    def _has_vanished_with_node(self, endpoint: str, listed: Instance) -> bool:
        """Whether an instance is gone although nobody has deleted it, and its node is down or has restarted."""
        catalog, store = self._registry.catalog, self._node.engine.store
        found = [one for one in catalog.list_entries(endpoint) if one.node_id == listed.node_id]
        if listed.is_external or not found:
            record = store.get(Kind.REGISTER, instances.key_of(listed, listed.node_id))
            return record is None and not (listed.is_external or listed.is_permanent)
        member = store.members().get(listed.node_id)
        is_lost = any(one.is_lost for one in catalog.list_folded(endpoint)) or listed.node_id in store.leases.down
        return any(
            catalog.fences.read_stamps(one) and (is_lost or member is None or member.origin != one.record.origin)
            for one in found
        )

    def _rank_zones(self, version: _ListVersion, own_zone: str) -> dict[str, int]:
        by_zone = {instance.zone: instance for instance in version.instances.values()}
        self._distances.measure_missing(by_zone.values())
        distance = self._distances.seen_from(own_zone)
        distances = sorted(set(map(distance, by_zone)))
        return {zone: distances.index(distance(zone)) for zone in by_zone}


def _has_news(request: DiscoveryServiceWatchRequest, old: _ListVersion, new: _ListVersion, delta: _Delta) -> bool:
    has_sync_news = request.report_sync and new.state != old.state
    return delta.has_changes or has_sync_news or (delta.has_withheld and request.allow_deltas)


def _as_withheld(one: Instance) -> Instance:
    return Instance(
        service=one.service, address=one.address, port=one.port, health=one.health, cause_code=INSTANCE_CAUSE_WITHDRAWN
    )


def _encode_parts(
    found: list[Instance],
    common: DiscoveryServiceWatchResponse,
    *,
    allow_parts: bool,
    withheld: Sequence[Instance] = (),
) -> Iterator[DiscoveryServiceWatchResponse]:
    """Yield the parts of a list, or only its first part. Each has the fields of `common`, and the last `withheld`."""
    offset, has_more = 0, True
    while has_more:
        part = instances.truncate_to_response(found[offset:])
        omitted = len(found) - offset - len(part)
        has_more = allow_parts and omitted > 0 and len(part) > 0  # a peer's oversized record fits in no part
        response = DiscoveryServiceWatchResponse(instances=part, omitted=omitted, has_more=has_more, offset=offset)
        response.MergeFrom(common)
        response.removed.extend(() if has_more else withheld)
        yield response
        offset += len(part)


def _is_same(old: Instance | None, new: Instance | None) -> bool:
    return old is new or old == new  # decoded instances are shared, so the slow comparison is rare


def _is_move(old: Instance | None, new: Instance | None) -> bool:
    """Whether an instance differs only in its node."""
    if old is None or new is None:
        return False
    moved = Instance()
    moved.CopyFrom(old)
    moved.node_id = new.node_id
    return moved == new
