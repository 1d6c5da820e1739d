"""Chooses the directory of a host's table and node, which belongs to one user, host name and cluster.

Each new container has a new host name, and would leave another directory in a shared volume. So in a `data_dir`, a new
host takes over a directory of its cluster that no process uses, with its counts. The directory has a *marker* for
that, which is named after the cluster, and on which every worker holds a shared lock.

The new host does not take the node's ID, because the directory may be a copy that other clones of an image have too.
"""

import hashlib
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from gossip_grpc.client.limiter.host.settings import identify_cluster
from gossip_grpc.common import paths
from gossip_grpc.common.platforms.locks import HAS_SHARED_LOCKS
from gossip_grpc.common.platforms.permissions import is_own_directory
from gossip_grpc.process.config import Config
from gossip_grpc.process.runtime.directories import DirectoryLock, find_slots_directory, prepare_slots_directory

CHOICE_TIMEOUT, CHOICE_POLL_INTERVAL = 0.5, 0.002
"""Seconds for which a worker waits while another one chooses its directory, and between two attempts."""


class HostDirectory:
    """One process's use of the directory."""

    def __init__(self, config: Config) -> None:
        self._data_dir, self._cluster = config.data_dir, identify_cluster(config)
        self._marker_name = f"cluster-{hashlib.sha256(self._cluster.encode()).hexdigest()[:16]}"
        self._marker_locks: list[DirectoryLock] = []  # racing threads may each take one

    def prepare(self) -> Path:
        """Create or take over the directory, and keep other hosts from taking it.

        Raises:
            ConfigError: another user could have planted it.
            OSError: it cannot be created.
        """
        if self._data_dir and HAS_SHARED_LOCKS and not any(lock.is_intact() for lock in self._marker_locks):
            self.release()
            directory = find_slots_directory(self._data_dir, self._cluster)
            with suppress(OSError):  # `data_dir` need not be readable
                self._claim_directory(directory)
        return prepare_slots_directory(self._data_dir, self._cluster)

    def release(self) -> None:
        """Let a later host take the directory, once the other workers have done the same."""
        locks, self._marker_locks = self._marker_locks, []
        for lock in locks:
            lock.release()

    def _claim_directory(self, directory: Path) -> None:
        choice_lock, deadline = DirectoryLock(directory.parent), time.monotonic() + CHOICE_TIMEOUT
        try:
            while not choice_lock.try_acquire() and time.monotonic() < deadline:
                time.sleep(CHOICE_POLL_INTERVAL)
            if not paths.exists(directory):
                self._take_unused_directory(directory)
            marker = prepare_slots_directory(self._data_dir, self._cluster) / self._marker_name
            marker.mkdir(exist_ok=True)
            if (lock := DirectoryLock(marker)).try_acquire(shared=True):
                self._marker_locks.append(lock)
        finally:
            choice_lock.release()

    def _take_unused_directory(self, target: Path) -> None:
        for other in target.parent.iterdir():
            # The locks of the workers, of the holder and of the node. Each may outlive the others.
            locks = [DirectoryLock(path) for path in (other / self._marker_name, other / "table", other)]
            with suppress(OSError), ExitStack() as stack:
                for lock in locks:
                    stack.callback(lock.release)
                if is_own_directory(other) and all(lock.try_acquire() for lock in locks):
                    for node_id in other.glob("*/node-id"):  # a slot without its ID discards its data
                        node_id.unlink()
                    other.rename(target)
                    return
