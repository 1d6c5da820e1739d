"""Runs the node of a host.

The node's identity and data are in a slot (worker_slots.py), so a new holder continues as the same member. Stored
data may have a slot for each worker. The node takes over the hits of the unused slots, and deletes them.
"""

import asyncio
import dataclasses
import logging
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from gossip_grpc.client.limiter.host.other_hosts import save_other_hosts
from gossip_grpc.client.limiter.host.settings import join_address, split_address
from gossip_grpc.client.limiter.host.table import HitTable, read_report
from gossip_grpc.errors import ConfigError, GossipError, NotNowError, ProtocolError, UnavailableError
from gossip_grpc.gen.gossip.v1.common_pb2 import DURABILITY_DISK
from gossip_grpc.node.embedding.node import Node, run_loop
from gossip_grpc.node.embedding.worker_slots import WorkerSlot
from gossip_grpc.node.host_node.catch_up import CATCH_UP_TIMEOUT, answer_batch_queries, fetch_other_hosts
from gossip_grpc.node.host_node.listening import WILDCARD_HOSTS, choose_listen_address, find_local_seeds, probe_port
from gossip_grpc.node.host_node.replication import BATCH_INTERVAL, TableReplicator, describe_problem
from gossip_grpc.process.config import Config
from gossip_grpc.process.runtime.directories import DirectoryLock

MAX_BIND_ATTEMPTS = 5
"""Another process can take a port between the probe and the start of the node."""

LAST_SYNC_TIMEOUT = 2.0
"""Seconds that an exiting holder waits for a node that is not ready yet."""

START_POLL_INTERVAL = 0.02

MAX_SAVED_HOSTS = 8

_log = logging.getLogger("gossip_grpc.integrations.limits")


class _SlotNode(Node):
    """A node whose hits outlive it in its worker slot."""

    def _warn_of_unconfirmed_writes(self, *, has_lost_hits: bool = False) -> None:
        """Log nothing, because hosts often stop together, and the slot keeps their hits."""


class HostNode:
    """One run of a host's node."""

    def __init__(
        self,
        config: Config,
        directory: Path,
        hits: HitTable,
        is_stopping: Callable[[], bool],
        request_sweep: Callable[[], object],
    ) -> None:
        self._config, self._table, self._is_stopping = config, hits, is_stopping
        self._directory, self._request_sweep = directory, request_sweep
        self._lock = DirectoryLock(self._directory)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._interrupted = asyncio.Event()

    def interrupt(self) -> None:
        """Make the node check `is_stopping` now. Any thread may call this."""
        if self._loop is not None:
            with suppress(RuntimeError):  # the loop is closed
                # unsupervised: it only sets an event
                self._loop.call_soon_threadsafe(self._interrupted.set)

    def run(self) -> None:
        """Return when the holder stops, or when the node must restart."""
        while not self._lock.try_acquire():  # the child process of a killed holder is still leaving
            if self._is_stopping():
                return
            time.sleep(START_POLL_INTERVAL)
        with ExitStack() as stack:
            stack.callback(self._lock.release)
            slot = WorkerSlot.acquire_first_free(self._directory)
            stack.callback(slot.release)
            run_loop(self._serve(slot))

    async def _serve(self, slot: WorkerSlot) -> None:
        self._loop = asyncio.get_running_loop()
        node = await self._start_node(slot, may_bind_seed=True)
        try:
            await self._absorb_slots(node)
            if await self._wait_ready(node):
                replicator = TableReplicator(node, self._table, self._lock.is_intact, self._request_sweep)
                async with asyncio.TaskGroup() as tasks, answer_batch_queries(node, replicator):
                    # unsupervised: the holder logs a failure, and restarts the node
                    tasks.create_task(replicator.run())
                    # unsupervised: as above
                    tracker = tasks.create_task(self._track_other_hosts(node, replicator))
                    await self._supervise(node, slot, replicator)
                    tracker.cancel()
                    replicator.request_stop()
        finally:
            await node.stop()
            # A node only fails if a clone has its ID.
            if slot.is_intact() and (node.failure or not slot.has_database()):
                slot.discard_state()
        if node.failure:
            raise UnavailableError(node.failure)

    async def _wait_ready(self, node: Node) -> bool:
        waited, next_report = 0.0, time.monotonic() + CATCH_UP_TIMEOUT
        while not (node.engine.ready or node.failure) and waited < LAST_SYNC_TIMEOUT:
            await asyncio.sleep(START_POLL_INTERVAL)
            if self._is_stopping():
                waited += START_POLL_INTERVAL
            if time.monotonic() >= next_report and not node.engine.ready:  # or every new worker would wait for it
                next_report += BATCH_INTERVAL
                problem = describe_problem(str(node.engine.view.lifecycle.not_ready_error()))
                with suppress(GossipError):
                    self._table.database.run(0, self._table.update_report, {"port": 0, "problem": problem})
        return node.engine.ready

    async def _track_other_hosts(self, node: Node, replicator: TableReplicator) -> None:
        """Fetch their hits, and then keep their addresses for the next start."""
        with suppress(GossipError):
            if self._table.database.run(START_POLL_INTERVAL, read_report).has_recent_totals():
                replicator.on_caught_up()  # after a handover, a slow host must not delay new workers
        await fetch_other_hosts(node, self._config, self._directory)
        replicator.on_caught_up()
        membership, saved = node.engine.view.membership, None
        while True:
            addresses = [
                membership.directory.peer(name).address
                for name in membership.directory.reachable_peers()[:MAX_SAVED_HOSTS]
            ]
            if addresses != saved:
                save_other_hosts(self._directory, saved := addresses)
            await asyncio.sleep(BATCH_INTERVAL)

    async def _supervise(self, node: Node, slot: WorkerSlot, replicator: TableReplicator) -> None:
        """Time the batches. Returns also if a seed address is free, which new hosts need in order to join."""
        is_seed = was_seed_free = False
        while (
            not (self._is_stopping() or node.failure or node.engine.leaving)
            and slot.is_intact()
            and slot.has_database()
        ):
            replicator.request_batch()
            if not is_seed:
                seeds = await asyncio.to_thread(list, find_local_seeds(self._config))
                is_seed = split_address(node.config.peer_listen) in seeds
                is_seed_free = not is_seed and any(probe_port(*seed) for seed in seeds)
                if is_seed_free and was_seed_free:  # twice, because its owner may just be restarting
                    return
                was_seed_free = is_seed_free
            if node.engine.sync_state.reachable < node.engine.sync_state.members:
                await self._absorb_slots(node)
            with suppress(TimeoutError):
                async with asyncio.timeout(BATCH_INTERVAL):
                    await self._interrupted.wait()

    async def _absorb_slots(self, node: Node) -> None:
        slots = [WorkerSlot(path.parents[1]) for path in self._directory.glob("*/data/state.db")]
        await asyncio.gather(*(self._absorb_slot(node, slot) for slot in slots if slot.try_acquire()))

    async def _absorb_slot(self, node: Node, slot: WorkerSlot) -> None:
        """Run an unused slot's node until it has synced, and let it leave."""
        try:
            former = await self._start_node(slot, may_bind_seed=False)
            try:
                await self._wait_ready(former)
                await self._wait_ready(node)
            finally:
                await former.stop()
            if not former.engine.store.windows.missing_from(node.engine.store.coverage):
                await node.running.wait_durable(DURABILITY_DISK)
                slot.discard_state()
                slot.publish_peer_address("")
        except (ConfigError, GossipError, ProtocolError, OSError) as error:
            _log.warning("cannot take over the hits in %s: %s", slot.data_dir, error)
        finally:
            slot.release()

    async def _start_node(self, slot: WorkerSlot, *, may_bind_seed: bool) -> Node:
        attempts_left = MAX_BIND_ATTEMPTS
        while True:
            attempts_left -= 1
            had_database = slot.has_database()
            try:
                with slot.try_seed_lock() as has_seed_lock:
                    configure = partial(self._configure_node, slot, may_bind_seed=may_bind_seed and has_seed_lock)
                    node = _SlotNode(await asyncio.to_thread(configure))
                    await node.start()
            except NotNowError:
                if not attempts_left:
                    raise
            except ConfigError as error:
                if not (had_database and attempts_left):
                    raise
                _log.warning("discarding the saved state of this host's node: %s", error)
                slot.discard_state()
            else:
                with suppress(OSError):
                    slot.publish_peer_address(node.peer_address)
                return node

    def _configure_node(self, slot: WorkerSlot, *, may_bind_seed: bool) -> Config:
        host, port = choose_listen_address(self._config, slot.read_peer_address(), may_bind_seed=may_bind_seed)
        # Publishing before reading means that of two nodes that start together, at least one sees the other.
        slot.publish_peer_address(join_address("127.0.0.1" if host in WILDCARD_HOSTS else host, port))
        listen = join_address(host, port)
        peers = dict.fromkeys([*self._config.join, *slot.read_sibling_addresses()])
        return dataclasses.replace(
            self._config,
            node_id=slot.load_node_id(),
            data_dir=str(slot.data_dir),
            peer_listen=listen,
            join=tuple(peer for peer in peers if peer != listen),  # it would wait for its own response
        )
