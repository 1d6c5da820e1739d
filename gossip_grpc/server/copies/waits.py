"""Waits until enough other members have confirmed some writes, for a client or before the node leaves.

A wait first asks only as many members as it needs, neighbours first. If they are slow it asks more, twice as many each
time, so that a hung member costs little time and a large cluster little traffic.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple, NoReturn

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.model.limits import FairQuota
from gossip_grpc.core.model.records import Dot, Origin
from gossip_grpc.core.replica.session import Session
from gossip_grpc.errors import LimitError, LocalError, NotReadyError, Reason
from gossip_grpc.gen.gossip.v1 import cluster_pb2, common_pb2
from gossip_grpc.peers.driver import Driver
from gossip_grpc.server.copies.requests import CopyRequests
from gossip_grpc.server.copies.unconfirmed import runs_alone
from gossip_grpc.storage.writer import Storage

MAX_COPIES = 100
"""The most members that a call may wait for."""

MAX_WAITING_CALLS = 1_000
"""The most calls that wait for copies at the same time."""

MAX_SPARE_MEMBERS = 8
"""The most members that a wait is asking at a time, beyond those that it needs."""

MIN_BACKOFF, MAX_BACKOFF = 0.05, 2.0
"""Seconds before a wait asks more members, and before it asks a member again."""

MAX_NAMED_COPIES = 8
"""The most members that an error names."""


class WantedCopies(NamedTuple):
    """What a wait needs. `ClusterServiceWaitForCopiesRequest` in cluster.proto documents the fields."""

    nodes: int = 1
    other_site: bool = False
    zone: str = ""
    durability: common_pb2.Durability.ValueType = common_pb2.DURABILITY_UNSPECIFIED

    def describe(self) -> str:
        """Describe the members for an error message."""
        members = "1 other member" if self.nodes == 1 else f"{self.nodes} other members"
        place = f" in the zone {self.zone}" * bool(self.zone) + " at another site" * self.other_site
        return members + " with a disk" * (self.durability == common_pb2.DURABILITY_DISK) + place


class CopyWaits:
    """The waits of one node."""

    def __init__(self, driver: Driver, storage: Storage | None, requests: CopyRequests) -> None:
        self._driver = driver
        self._storage = storage
        self._requests = requests
        self._quota = FairQuota(MAX_WAITING_CALLS)

    def list_all_writes(self) -> Session:
        """Return a session of everything that this node holds from recent writers."""
        self._driver.step(self._driver.engine.hits.flush)
        coverage = self._driver.engine.store.coverage
        origins = sorted(coverage.recent_origins())
        ends = (Dot(origin, coverage.sequence(origin)) for origin in origins)
        above_gaps = (Dot(origin, coverage.highest_sequence(origin)) for origin in origins)
        return Session(
            dots=tuple(dot for dot in above_gaps if coverage.ranges_above(dot.origin) and not coverage.has_lost(*dot)),
            complete=tuple(end for end in ends if end.sequence),
        )

    async def wait(self, writes: Session, wanted: WantedCopies, deadline: float, client: str) -> list[cluster_pb2.Copy]:
        """Return the members that have confirmed writes which this node holds.

        Raises:
            LocalError: too few members have confirmed them by the deadline (COPIES_MISSING).
            LimitError: too many calls are waiting.
            NotReadyError: this node is stopping.
        """
        if not self._quota.try_acquire(client):
            raise LimitError(
                f"{self._quota.used} calls are already waiting for copies; retry shortly, or wait for several writes "
                "at once",
                reason=Reason.SESSION_LIMIT,
            )
        try:
            await self._driver.wait_submitted()
            if self._storage is not None and not self._storage.is_own_saved:
                self._storage.flush()  # peers get a write only after its commit
            return await _Wait(self._driver, self._requests, writes, wanted).run(deadline)
        finally:
            self._quota.release(client)

    @contextmanager
    def _reject_writes(self) -> Iterator[None]:
        writes = self._driver.engine.writes
        guard, writes.guard, self._requests.is_retiring = writes.guard, _reject_write, True
        try:
            yield
        finally:
            writes.guard, self._requests.is_retiring = guard, False

    async def hand_over(self, deadline: float, client: str) -> list[cluster_pb2.Copy]:
        """Wait until another member holds all data. The caller must begin the leave before it next suspends.

        The node keeps accepting writes until the bulk has crossed, which may take long, or never happen.
        """
        durability = common_pb2.DURABILITY_UNSPECIFIED if self._storage is None else common_pb2.DURABILITY_DISK
        wanted = WantedCopies(durability=durability)
        await self.wait(self.list_all_writes(), wanted, deadline, client)
        if self._requests.is_retiring:
            raise NotReadyError("another call is already handing over this node's data", reason=Reason.STOPPING)
        with self._reject_writes():
            return await self.wait(self.list_all_writes(), wanted, deadline, client)


def _reject_write(_origin: Origin, _sequence: int) -> NoReturn:
    raise NotReadyError("the node is about to leave and takes no writes; ask another node", reason=Reason.STOPPING)


class _Wait:
    """One wait: a task for each member that it is asking."""

    def __init__(self, driver: Driver, requests: CopyRequests, writes: Session, wanted: WantedCopies) -> None:
        self._driver = driver
        self._membership = driver.engine.view.membership
        self._requests = requests
        self._writes = writes
        self._wanted = wanted
        self._asking: dict[str, asyncio.Task[None]] = {}
        self._copies: dict[str, cluster_pb2.Copy] = {}
        self._counted = 0
        self._is_done = asyncio.Event()

    async def run(self, deadline: float) -> list[cluster_pb2.Copy]:
        spare, backoff = 0, MIN_BACKOFF
        try:
            while not self._is_done.is_set():
                if self._driver.engine.leaving:
                    raise NotReadyError("the node is stopping; use another one", reason=Reason.STOPPING)
                if (left := deadline - self._driver.now()) <= 0 or runs_alone(self._driver.engine):
                    raise self._build_timeout_error()
                self._ask_members(spare)
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(backoff, left)):
                        await self._is_done.wait()
                spare, backoff = min(2 * spare + 1, MAX_SPARE_MEMBERS), min(2 * backoff, MAX_BACKOFF)
        finally:
            for task in self._asking.values():
                task.cancel()
        return [self._copies[name] for name in sorted(self._copies)]

    def _ask_members(self, spare: int) -> None:
        """Ask the best candidates. A member whose copy would not count is asked only to report it after a timeout."""
        engine, membership = self._driver.engine, self._membership
        live = [name for name in membership.peers() if name in engine.store.members() and name not in self._copies]
        links = engine.view.broadcast.links

        def rank(name: str) -> tuple[bool, ...]:
            is_suspect = membership.status(name) is not MemberState.ALIVE
            return not self._is_in_place(name), is_suspect, membership.is_remote(name), name not in links

        # The members that are being asked come first among equals, so that their queries are not interrupted.
        ranked = sorted(live, key=lambda name: (rank(name), name not in self._asking))
        chosen = ranked[: self._wanted.nodes - self._counted + spare]
        for name in self._asking.keys() - chosen:
            self._asking.pop(name).cancel()
        for name in chosen:
            if name not in self._asking and (self._is_in_place(name) or not membership.is_remote(name)):
                asking = partial(self._ask_until_confirmed, name)
                self._asking[name] = self._driver.background.run("running queries", asking, ends=True)

    async def _ask_until_confirmed(self, name: str) -> None:
        on_disk, backoff = self._wanted.durability != common_pb2.DURABILITY_MEMORY, MIN_BACKOFF
        while not (durability := await self._requests.ask_for_copy(name, self._writes, on_disk=on_disk)):
            await asyncio.sleep(backoff)
            backoff = min(2 * backoff, MAX_BACKOFF)
        self._copies[name] = cluster_pb2.Copy(node_id=name, zone=self._find_zone(name), durability=durability)
        self._counted += self._is_in_place(name) and durability >= self._wanted.durability
        if self._counted >= self._wanted.nodes:
            self._is_done.set()

    def _find_zone(self, name: str) -> str:
        record = self._driver.engine.store.members().get(name)
        return "" if record is None else member_of(record).zone

    def _is_in_place(self, name: str) -> bool:
        wanted = self._wanted
        return wanted.zone in ("", self._find_zone(name)) and (
            self._membership.is_remote(name) or not wanted.other_site
        )

    def _build_timeout_error(self) -> LocalError:
        own, names = self._driver.background.node_id, sorted(self._copies)[:MAX_NAMED_COPIES]
        holders = f"{own} and {', '.join(names)}" if names else f"only {own}"
        candidates = sum(map(self._is_in_place, self._membership.peers()))
        cause = f", and {candidates} can be reached" if candidates < self._wanted.nodes else ""
        return LocalError(
            f"the writes are not confirmed: the call needs {self._wanted.describe()}{cause}. They are known to "
            f"be at {holders}. Nothing was undone, and the node keeps running and replicating, so you can wait again",
            reason=Reason.COPIES_MISSING,
            metadata={"node_id": own, "copies": ",".join(names), "copy_count": str(len(self._copies))},
        )
