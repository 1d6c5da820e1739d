"""Runs a periodic job on one of several workers.

Usage: python singleton_job.py INTERVAL_SECONDS
"""

import logging
import sys
import time

from gossip_grpc import Client, GossipError, LockHeldError, LockLostError

log = logging.getLogger(__name__)


def main(interval: float) -> None:
    with Client.from_env() as client:
        while True:
            try:
                with client.lock("cleanup", ttl=5, wait=interval) as hold:
                    while not hold.wait_lost(interval):
                        try:
                            print("running the cleanup", flush=True)
                            client.kv.apply(hold=hold, put={"cleanup/last-run": time.ctime()})
                        except LockLostError:
                            raise
                        except GossipError as error:  # the hold outlives the failure of a node
                            log.warning("the cleanup has failed: %s", error)
            except LockHeldError:
                print("standing by", flush=True)
            except GossipError as error:
                log.warning("standing by: %s", error)
                print("standing by", flush=True)
                time.sleep(interval)


if __name__ == "__main__":
    main(float(sys.argv[1]))
