"""Passes the store's changes to the disk, and holds back what peers may not see yet by core/disclosure.py."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial

from gossip_grpc.core import disclosure
from gossip_grpc.core.messages import (
    PullRequest,
    Records,
)
from gossip_grpc.core.model.records import Kind, Record
from gossip_grpc.errors import ProtocolError
from gossip_grpc.node.peers.links import WriteFrames
from gossip_grpc.node.peers.protocol import PeerProtocol, Step
from gossip_grpc.node.peers.streams import LinkStreams
from gossip_grpc.node.peers.urgent import UrgentWrites
from gossip_grpc.node.storage.writer import Storage
from gossip_grpc.process.runtime.tasks import TaskSupervisor

LAGGING_DISK_CHANGES = 25_000
"""Unsaved changes from which hits are slowed down, well before the reserved sequences run out."""

MAX_UNSAVED_MESSAGES = 1_000
"""The most link messages that may wait for the disk."""

MAX_UNSAVED_BYTES = 16 << 20
"""The most encoded bytes of link messages that may wait for the disk."""


class DiskGate:
    """Stands between one engine, its disk and its peers. Without a disk, everything passes at once.

    Args:
        may_submit: whether changes go to the disk now. A node that is still syncing paces them.
        wait_submitted: waits until the driver has called `submit` for all writes so far.

    Attributes:
        unsaved_bytes: the size of the link messages that wait for the disk.
        is_commit_urgent: set by a write that peers need soon, so that its commit is not paced.
    """

    def __init__(
        self,
        protocol: PeerProtocol,
        step: Step,
        streams: LinkStreams,
        storage: Storage | None,
        *,
        may_submit: Callable[[], bool],
        wait_submitted: Callable[[], Awaitable[None]],
    ) -> None:
        self._protocol = protocol
        self._store = protocol.engine.store
        self._step = step
        self._streams = streams
        self._storage = storage
        self._may_submit = may_submit
        self._wait_submitted = wait_submitted
        self._urgent = None if storage is None else UrgentWrites(storage, self._push_urgent)
        self._unsaved: deque[tuple[int, WriteFrames]] = deque()  # each with the ticket that it waits for
        self._has_unsaved = asyncio.Event()
        self.unsaved_bytes = 0
        self.is_commit_urgent = False

    def start(self, background: TaskSupervisor) -> None:
        """Start the tasks that send what has waited."""
        if self._storage is not None and self._urgent is not None:
            background.run("sending saved writes", partial(self._send_when_durable, self._storage))
            background.run("sending urgent writes", self._urgent.run)

    def submit(self) -> None:
        """Submit the store's pending changes to the storage."""
        if self._storage is not None and self._urgent is not None and self._may_submit():
            changes = self._store.take_changes()
            if changes is not None:
                self._urgent.track(changes, self._storage.submit(changes, self._store.wall_offset))
            if self.is_commit_urgent:
                self.is_commit_urgent = False
                self._storage.flush()

    def _push_urgent(self, records: list[Record]) -> None:
        self._step(lambda _: self._protocol.engine.push_urgent(records))

    @property
    def is_lagging(self) -> bool:
        """Whether batched hits arrive faster than a working disk stores them, so that their callers should wait."""
        return self._storage is not None and self._storage.pending > LAGGING_DISK_CHANGES and not self._storage.error

    def check_backlog(self) -> None:
        """Reject data from a peer while the disk is too far behind."""
        if self._storage is not None:
            self._storage.check_backlog()

    async def wait_own_writes_durable(self) -> None:
        """Wait until this node's own writes are on disk, so that its state may be revealed to peers.

        Raises:
            LocalError: the disk is failing or too slow.
        """
        if self._storage is not None:
            await self._storage.wait_own_saved()

    async def wait_all_durable(self, writers: int = 1) -> None:
        """Wait until everything that the store holds is on disk, including the writes of peers.

        Args:
            writers: the number of calls on whose behalf this waits.

        Raises:
            LocalError: the disk is failing.
        """
        if self._storage is not None:
            await self._wait_submitted()
            await self._storage.wait_saved(self._storage.ticket, writers=writers)

    async def admit_call(self, request: object) -> None:
        """Wait until a call to a peer may start.

        Raises:
            LocalError: the disk is failing, or too far behind for more data.
        """
        if self._storage is None:
            return
        if not disclosure.may_reveal_request(request):
            self._storage.check_backlog()
            self.submit()  # include writes of the current loop iteration
            await self._storage.wait_own_saved(max_wait=None)
        elif isinstance(request, PullRequest):
            self._storage.check_backlog()

    def send_on_link(self, effect: WriteFrames) -> None:
        """Send a message on a link. If it could reveal unsaved local writes, queue it until they are on disk."""
        storage, message = self._storage, effect.message
        if (
            storage is None
            or (storage.is_own_saved and not self._unsaved)
            or disclosure.may_reveal_message(message, self._store.origin, storage.has_saved)
        ):
            self._streams.write(effect)
        elif (
            len(self._unsaved) < MAX_UNSAVED_MESSAGES and self.unsaved_bytes < MAX_UNSAVED_BYTES
        ):  # else left to anti-entropy
            if isinstance(message, Records) and any(record.kind is Kind.EVENT for record in message.records):
                storage.flush()  # subscribers wait for events, although their publisher does not
            elif not storage.is_own_saved:
                storage.flush_paced()
            self._unsaved.append((storage.own_ticket, effect))
            self.unsaved_bytes += sum(map(len, effect.frames))
            self._has_unsaved.set()

    def send_saved_records(self) -> None:
        """Send the saved records that share a waiting message with unsaved ones, because the disk is failing.

        Their writers have had a response, and now need them at another node.
        """
        for _, effect in list(self._unsaved):
            self._send_saved_part(effect)

    async def _send_when_durable(self, storage: Storage) -> None:
        while True:
            await self._has_unsaved.wait()
            ticket, effect = self._unsaved[0]
            try:
                await storage.wait_saved(ticket, flush=False)
                self._streams.write(effect)
            except ProtocolError:  # the disk is failing, and peers must not see writes that it lacks
                self._send_saved_part(effect)
            finally:
                self._unsaved.popleft()
                self.unsaved_bytes -= sum(map(len, effect.frames))
                if not self._unsaved:
                    self._has_unsaved.clear()

    def _send_saved_part(self, effect: WriteFrames) -> None:
        if self._storage is not None and (peer := effect.link.origin):
            saved = disclosure.find_saved_part(effect.message, self._store.origin, self._storage.has_saved)
            if saved:
                self._step(lambda _: self._protocol.links.send(peer.node_id, Records(saved)))
