"""Drives the waits for copies and the retirements of one node, with a task for each of their queries."""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from gossip_grpc.core.copies.waits import CopyQuery, CopyWait, Waiting, WantedCopies, list_all_writes
from gossip_grpc.core.model.limits import FairQuota
from gossip_grpc.core.replica.session import Session
from gossip_grpc.errors import LimitError, ProtocolError, Reason
from gossip_grpc.gen.gossip.v1 import cluster_pb2, common_pb2
from gossip_grpc.node.copies.requests import CopyRequests
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.storage.writer import Storage

MAX_WAITING_CALLS = 1_000
"""The most calls that wait for copies at the same time."""


class CopyWaits:
    """The waits of one node.

    `wait` and `hand_over` raise:
        LocalError: too few members have confirmed the writes by the deadline (COPIES_MISSING).
        LostError: too many members have missed an event.
        LimitError: too many calls are waiting.
        NotReadyError: this node is stopping.
    """

    def __init__(self, driver: Driver, storage: Storage | None, requests: CopyRequests) -> None:
        self.retirements = requests.retirements
        self._driver = driver
        self._storage = storage
        self._requests = requests
        self._quota = FairQuota(MAX_WAITING_CALLS)

    def list_all_writes(self) -> Session:
        """Return a session of everything that this node holds from recent writers."""
        return self._driver.step(partial(list_all_writes, self._driver.engine))

    async def wait(self, writes: Session, wanted: WantedCopies, deadline: float, client: str) -> list[cluster_pb2.Copy]:
        """Return the members that have confirmed writes which this node holds."""
        with self._count_call(client):
            has_disk = self._storage is not None
            return await self._run(CopyWait(self._driver.engine, writes, wanted, deadline, has_disk=has_disk))

    async def send_to_members(self, writes: Session, names: Iterable[str], seconds: float) -> None:
        """Return once some members have writes of this node in memory, or after some seconds. Never raises."""
        queries = (CopyQuery(name, writes, on_disk=False, is_handover=False) for name in names)
        with suppress(TimeoutError, ProtocolError):
            async with asyncio.timeout(seconds):
                await self._driver.disk.wait_all_durable()  # peers get a write only after its commit
                await asyncio.gather(*map(self._requests.ask_for_copy, queries))

    async def hand_over(self, deadline: float, client: str) -> list[cluster_pb2.Copy]:
        """Wait until another member holds all data. The caller must begin the leave before it next suspends."""
        with self._count_call(client):
            retirement = self._driver.step(partial(self.retirements.start, deadline=deadline))
            try:
                return await self._run(retirement)
            finally:
                self.retirements.end(retirement)

    @contextmanager
    def _count_call(self, client: str) -> Iterator[None]:
        if not self._quota.try_acquire(client):
            raise LimitError(
                f"{self._quota.used} calls are already waiting for copies; retry shortly, or wait for several writes "
                "at once",
                reason=Reason.SESSION_LIMIT,
            )
        try:
            yield
        finally:
            self._quota.release(client)

    async def _run(self, waiting: Waiting) -> list[cluster_pb2.Copy]:
        driver, has_answer = self._driver, asyncio.Event()
        tasks: dict[CopyQuery, asyncio.Task[None]] = {}

        async def ask(query: CopyQuery) -> None:
            answer = await self._requests.ask_for_copy(query)
            waiting.on_answer(query, answer, driver.now())
            has_answer.set()

        try:
            while (copies := driver.step(waiting.advance)) is None:
                queries = set(waiting.queries.values())
                for query in tasks.keys() - queries:
                    tasks.pop(query).cancel()
                for query in queries - tasks.keys():
                    tasks[query] = driver.background.run("running queries", partial(ask, query), ends=True)
                if self._storage is not None and not self._storage.is_own_saved:
                    self._storage.flush()  # peers get a write only after its commit
                has_answer.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(max(waiting.wake_at - driver.now(), 0.001)):
                        await has_answer.wait()
        finally:
            for task in tasks.values():
                task.cancel()
        return [
            cluster_pb2.Copy(node_id=name, zone=zone, durability=common_pb2.Durability.ValueType(durability))
            for name, zone, durability in copies
        ]
