"""Tells clients when the node cannot store writes: a heartbeat proves only that the event loop runs.

A failing disk returns errors, but a hung one differs from a slow one only by time. So the node reports an overdue
commit early, because clients with another node lose nothing by moving. It rejects a write only once the commit has
taken longer than that caller is prepared to wait.

All nodes store the same data, so their disks may fill up together, and they can still serve reads. A node therefore
leaves its load balancer, or rejects a write for slowness, only while a substitute accepts writes: a member that can be
behind the same address. Workers and the nodes of other sites are not, although they may well accept writes.
"""

import asyncio
import random
from collections.abc import Callable

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.members.membership import Peer
from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.calls.caller import Caller
from gossip_grpc.node.peers.channels import PROBE
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.peers.member_calls import MemberCallError
from gossip_grpc.node.storage.writer import DiskOperation, Storage
from gossip_grpc.process.config import addresses
from gossip_grpc.process.runtime.logs import get_logger

CHECK_INTERVAL = 1.0
"""The most seconds between two checks of the disk."""

COMMIT_TIMEOUT, COMMIT_TIMEOUT_PER_CHANGE = 5.0, 0.0001
"""Seconds after which a commit is overdue. A large commit, as after a join, is slow without any fault."""

DEFAULT_WRITE_PATIENCE = 30.0
"""Seconds of a stall that a write tolerates if it has no deadline, or does not wait for the disk."""

PROBED_PEERS, PEER_PROBE_TIMEOUT = 3, 3.0
"""The members that are asked at a time whether they accept writes, and the seconds that they have to respond."""


class DiskMonitor:
    """Watches the disk of one node, if it has one.

    Attributes:
        on_change: called when `problem` or `should_drain` has changed.
    """

    def __init__(self, driver: Driver, storage: Storage | None, http_listen: str) -> None:
        self.on_change: list[Callable[[], None]] = []
        self._driver = driver
        self._storage = storage
        self._http_listen = http_listen
        self._operation: DiskOperation | None = None  # in progress at the last check
        self._stalled_seconds = 0.0  # of that operation
        self._writable_peers: list[str] = []
        self._announced = ("", False)
        self._was_overdue = False
        self._log = get_logger(node_id=driver.background.node_id)
        if storage is not None:
            driver.background.run("watching the disk", self._watch_disk)

    @property
    def has_disk(self) -> bool:
        """Whether the node has a data directory."""
        return self._storage is not None

    @property
    def serves_http(self) -> bool:
        """Whether the node has an HTTP port that the machines of other members can reach."""
        own = self._driver.engine.view.membership.own_member()
        if own is None or not self._http_listen:
            return False
        return not addresses.parse(self._http_listen).is_loopback or addresses.parse(own.peer_address).is_loopback

    @property
    def problem(self) -> str:
        """Why the node cannot store writes; empty if it can."""
        if self._storage is not None and self._storage.error:
            return self._storage.error
        return f"a commit has not finished within {COMMIT_TIMEOUT:g} s" if self._is_overdue() else ""

    @property
    def should_drain(self) -> bool:
        """Whether load balancers should avoid this node, because a substitute can store the writes that it cannot."""
        return bool(self._writable_peers and self.problem)

    @property
    def should_drain_grpc(self) -> bool:
        """Like `should_drain`, for the client port. A substitute for the HTTP port is of no use to local clients."""
        return self.should_drain and self._has_remote_clients()

    def _has_remote_clients(self) -> bool:
        own = self._driver.engine.view.membership.own_member()
        return own is not None and bool(own.client_address)

    def _has_other_node(self, caller: Caller) -> bool:
        if self._has_remote_clients():
            return True
        kind, _, address = caller.peer().partition(":")
        return kind == "http" and bool(address) and not addresses.parse(address).is_loopback

    def check_write(self, caller: Caller | None, *, waits_for_disk: bool) -> None:
        """Reject a client's write if the disk has been hanging for longer than the client would wait.

        Raises:
            LocalError: the client should use another node. An embedding application has none, and is never rejected.
        """
        if caller is None or not (self._writable_peers and self._is_overdue() and self._has_other_node(caller)):
            return
        patience = caller.time_remaining() if waits_for_disk else None
        if self._stalled_seconds >= (DEFAULT_WRITE_PATIENCE if patience is None else patience):
            raise LocalError(
                f"the node's disk has not responded for {self._stalled_seconds:.0f} s, and nothing was changed; use "
                "another node until it recovers",
                reason=Reason.DISK_FAILED,
            )

    def _is_overdue(self) -> bool:
        operation = self._operation
        if operation is None or self._storage is None or operation is not self._storage.operation:
            return False
        return self._stalled_seconds >= COMMIT_TIMEOUT + COMMIT_TIMEOUT_PER_CHANGE * operation.changes

    async def _watch_disk(self) -> None:
        driver = self._driver
        while (storage := self._storage) is not None:
            checked_at = driver.now()
            await driver.sleep_about(CHECK_INTERVAL)
            if (operation := storage.operation) is not self._operation:
                self._operation, self._stalled_seconds = operation, 0.0
            elif operation is not None:  # a pause of the whole process is not the disk's fault
                self._stalled_seconds += min(driver.now() - checked_at, CHECK_INTERVAL)
            self._log_stall()
            self._announce_change()  # before the probes, which may be slow
            self._writable_peers = await self._find_writable_peers() if self.problem else []
            self._announce_change()

    def _log_stall(self) -> None:
        is_overdue = self._is_overdue()
        if is_overdue and not self._was_overdue:
            self._log.error("a commit to disk is overdue", seconds=round(self._stalled_seconds))
        elif self._was_overdue and not self.problem:
            self._log.info("writing to disk again")
        self._was_overdue = is_overdue

    def _announce_change(self) -> None:
        if self._announced != (state := (self.problem, self.should_drain)):
            self._announced = state
            for listener in self.on_change:
                listener()

    async def _find_writable_peers(self) -> list[str]:
        """Return some substitutes that accept writes. Those that did at the last check are asked again."""
        substitutes = list(filter(self._is_substitute, self._driver.engine.view.membership.directory.reachable_peers()))
        sampled = random.sample(substitutes, min(len(substitutes), PROBED_PEERS))
        names = list(dict.fromkeys([*self._writable_peers, *sampled]))[:PROBED_PEERS]
        results = await asyncio.gather(*map(self._accepts_writes, names))
        return [name for name, accepts_writes in zip(names, results, strict=True) if accepts_writes]

    def _is_substitute(self, name: str) -> bool:
        """Whether a member has this node's site and role, and may serve the same clients of other machines."""
        membership = self._driver.engine.view.membership
        own, info = membership.own_member(), membership.member_info(name)
        if own is None or info is None or membership.is_remote(name):
            return False
        other = member_of(info.record)
        may_share_clients = bool(other.client_address) if own.client_address else self.serves_http
        return other.is_non_voter == own.is_non_voter and may_share_clients

    async def _accepts_writes(self, name: str) -> bool:
        membership = self._driver.engine.view.membership
        if (address := membership.directory.address(name)) is None or (own := membership.own_member()) is None:
            return False
        request, deadline = peer_pb2.ProbeRequest(target_node_id=name), self._driver.now() + PEER_PROBE_TIMEOUT
        try:
            response = await self._driver.members.call_address(
                Peer(address, name), PROBE, request, peer_pb2.ProbeResponse, deadline
            )
        except MemberCallError:
            return False
        # A member record has no HTTP address.
        return response.accepts_writes and (bool(own.client_address) or response.serves_http)
