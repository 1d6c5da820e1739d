"""Counts and limits the watchers of a node."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from gossip_grpc.core.model.limits import FairQuota
from gossip_grpc.errors import LimitError, Reason
from gossip_grpc.node.watch.log import WatchLog


class Watchers:
    """Counts and limits all watchers of a node.

    Args:
        most: the maximum number of watchers.
        life: identifies this run of the node.
        has_permissions: whether an access file may narrow a request, and thereby change the scope of its tokens.

    Attributes:
        logs: the logs that the watchers read.
    """

    def __init__(self, most: int, life: int, *, has_permissions: bool = False) -> None:
        self.run_id = life
        self.has_permissions = has_permissions
        self.logs: list[WatchLog[Any]] = []
        self._quota = FairQuota(most)

    @property
    def count(self) -> int:
        return self._quota.used

    @property
    def free_slots(self) -> int:
        return self._quota.capacity - self._quota.used

    @contextmanager
    def admit(self, client: str) -> Iterator[None]:
        """Hold a watch slot for the duration of the context.

        Args:
            client: the watcher's client. A single client cannot take all slots.

        Raises:
            LimitError: there are too many watchers.
        """
        if not self._quota.try_acquire(client):
            raise LimitError(
                f"the node already has {self.count} watchers, and max_watchers is {self._quota.capacity}; the last "
                "slots are reserved for other addresses and tokens; raise max_watchers, or use another node",
                reason=Reason.WATCH_LIMIT,
            )
        try:
            yield
        finally:
            self._quota.release(client)
