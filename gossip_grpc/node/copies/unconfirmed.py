"""Drives the count of unconfirmed writes: sends its queries, and keeps its evidence on disk."""

from gossip_grpc.core.copies.unconfirmed import REFRESH_INTERVAL
from gossip_grpc.core.sync.confirmations import Unconfirmed
from gossip_grpc.gen.gossip.v1 import cluster_pb2
from gossip_grpc.node.copies.requests import CopyRequests
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.storage.confirmations import decode_confirmations, encode_confirmations
from gossip_grpc.node.storage.writer import Storage
from gossip_grpc.node.wire.common import encode_duration


class UnconfirmedWrites:
    """The unconfirmed writes of one node. `UnconfirmedCounts` documents the counts."""

    def __init__(self, driver: Driver, storage: Storage | None, requests: CopyRequests) -> None:
        self._driver = driver
        self._confirmations = driver.engine.confirmations
        self._counts = requests.counts
        self._storage = storage
        self._requests = requests
        if storage is not None:
            by_node, by_site = decode_confirmations(storage.confirmations)
            self._confirmations.by_other_node.confirm(by_node.items())
            self._confirmations.by_other_site.confirm(by_site.items())
        driver.background.run("confirming writes", self._refresh_loop)

    def count_only_at_node(self) -> Unconfirmed | None:
        """Count the writes that no other member has."""
        return self._counts.count_only_at_node(self._driver.now())

    def count_only_at_site(self) -> Unconfirmed | None:
        """Count the writes that no other site has."""
        return self._counts.count_only_at_site(self._driver.now())

    def is_alone_again(self) -> bool:
        """Whether the node has no seeds, and all members that joined it have left."""
        return self._counts.is_alone_again()

    def count_left_behind(self) -> int:
        """Count the writes that no other member has ever confirmed. Call it when the node has left."""
        count = self._counts.count_left_behind(self._driver.now())
        self._save_confirmations()
        return count

    def count_lost_at_stop(self) -> int:
        """Count the writes of which a client's `leave` warns."""
        return self._counts.count_lost_at_stop(self._driver.now())

    async def _refresh_loop(self) -> None:
        saved_version: int | None = None
        while True:
            await self._driver.sleep_about(REFRESH_INTERVAL)
            if (query := self._counts.refresh(self._driver.now())) is not None:
                self._counts.on_progress(await self._requests.ask_for_progress(query))
            if saved_version is None or saved_version != self._counts.checked_version:
                saved_version = self._counts.checked_version
                self._save_confirmations()

    def _save_confirmations(self) -> None:
        if self._storage is not None:
            by_node, by_site = self._confirmations.by_other_node, self._confirmations.by_other_site
            self._storage.confirmations = encode_confirmations(by_node.sequences, by_site.sequences)


def encode_unconfirmed(found: Unconfirmed | None) -> cluster_pb2.UnconfirmedWrites | None:
    """Encode a count for `status`."""
    if found is None:
        return None
    age = encode_duration(round(found.age, 3)) if found.writes else None
    return cluster_pb2.UnconfirmedWrites(count=found.writes, age=age)
