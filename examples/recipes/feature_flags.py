"""Feature flags with percentage rollouts.

Usage: python feature_flags.py FLAG USER...
"""

import os
import sys
import threading

from gossip_grpc import Client
from gossip_grpc.integrations.flags import is_enabled


def main(flag: str, *users: str) -> None:
    changed = threading.Event()
    cache_file = os.environ.get("FLAGS_CACHE_FILE")
    with (
        Client.from_env() as client,
        client.kv.mirror("flags/", on_change=lambda *_: changed.set(), wait=2, cache_file=cache_file) as flags,
    ):
        while True:
            changed.clear()
            print(f"enabled for {[user for user in users if is_enabled(flags, flag, user)]}", flush=True)
            if problem := flags.problem:
                print("not in sync:", problem, flush=True)
            while not changed.wait(1) and bool(flags.problem) == bool(problem):
                pass


if __name__ == "__main__":
    main(*sys.argv[1:])
