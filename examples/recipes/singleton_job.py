"""Runs a periodic job on one of several workers.

Usage: python singleton_job.py INTERVAL_SECONDS
"""

import logging
import sys
import time

from gossip_grpc import Client, GossipError

log = logging.getLogger(__name__)


def main(interval: float) -> None:
    # The port only identifies the candidate. Nothing listens on it.
    with Client.from_env() as client, client.register("cleanup-workers", 9000, wait=2) as me:
        while True:
            try:
                is_my_turn = client.has_turn("cleanup", among=me, majority=True)
            except GossipError as error:
                log.warning("skipping this run: %s", error)
                is_my_turn = False
            print("running the cleanup" if is_my_turn else "standing by", flush=True)
            time.sleep(interval)


if __name__ == "__main__":
    main(float(sys.argv[1]))
