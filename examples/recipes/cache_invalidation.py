"""An in-process cache of the files in a shared directory.

Usage: python cache_invalidation.py DIRECTORY
Type `NAME` to read a file, or `NAME TEXT` to write it.
"""

import logging
import sys
import threading
import time
from pathlib import Path

from gossip_grpc import Client, GossipError
from gossip_grpc.client import ResetCause, ResultStream, SubscriptionEvent

MAX_AGE = 60  # seconds; bounds staleness while invalidations cannot arrive
log = logging.getLogger(__name__)


class Cache:
    def __init__(self, client: Client, directory: Path) -> None:
        self.client = client
        self.directory = directory
        self.entries: dict[str, tuple[str, float]] = {}
        self.lock = threading.Lock()  # keeps an invalidation from overtaking a load
        self.is_subscribed = threading.Event()

    def get(self, name: str) -> str:
        with self.lock:
            if name not in self.entries or self.entries[name][1] < time.monotonic():
                self.entries[name] = (self.directory / name).read_text(), time.monotonic() + MAX_AGE
            return self.entries[name][0]

    def put(self, name: str, text: str) -> None:
        with self.lock:
            (self.directory / name).write_text(text)
            self.entries.pop(name, None)
        try:
            self.client.event.publish("invalidate/files", name)
        except GossipError as error:
            log.warning("other processes may serve the old %s for %d s: %s", name, MAX_AGE, error)

    def follow_invalidations(self, stopping: threading.Event) -> None:
        while not stopping.is_set():  # a subscription reconnects on its own, unless its first connection fails
            try:
                with self.client.event.subscribe("invalidate/files") as messages:
                    with self.lock:
                        self.entries.clear()  # they were loaded without a subscription
                    self.is_subscribed.set()
                    self.apply_invalidations(messages)
            except GossipError as error:
                if not stopping.wait(1):
                    log.warning("cannot subscribe: %s", error)

    def apply_invalidations(self, messages: ResultStream[SubscriptionEvent]) -> None:
        for message in messages:
            with self.lock:
                if message.reset_cause == ResetCause.EVENTS_MAY_BE_LOST:
                    self.entries.clear()
                elif message.event is not None:
                    self.entries.pop(str(message.event.payload), None)


def main(directory: str) -> None:
    stopping = threading.Event()
    with Client.from_env(fail_fast=True, timeout=1, sessions=False) as client:
        cache = Cache(client, Path(directory))
        threading.Thread(target=cache.follow_invalidations, args=(stopping,), daemon=True).start()
        cache.is_subscribed.wait(2)
        for line in sys.stdin:
            name, _, text = line.strip().partition(" ")
            if text:
                cache.put(name, text)
            print(name, "=", cache.get(name), flush=True)
        stopping.set()


if __name__ == "__main__":
    main(sys.argv[1])
