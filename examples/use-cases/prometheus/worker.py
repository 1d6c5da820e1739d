"""A process with metrics. It registers itself, so Prometheus needs no static target for it.

python worker.py ADDRESS TEAM NODE
"""

import signal
import sys

from prometheus_client import Counter, start_http_server

from gossip_grpc import Client


def main(address: str, team: str, node: str) -> None:
    Counter("jobs", "Jobs done.").inc()
    start_http_server(8080, address)
    with (
        Client(node, timeout=60) as client,
        client.register("worker", 8080, address=address, tags=[f"team={team}"], wait=2),
    ):
        signal.pause()


if __name__ == "__main__":
    main(*sys.argv[1:])
