"""A backend for nginx. It registers itself, and shuts down without losing a request.

python shop.py ADDRESS NODE
"""

import signal
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from gossip_grpc import Client

PORT = 8080
DRAIN_SECONDS = 1.5
"""nginx caches an address for a second."""


class Shop(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        time.sleep(0.02)  # the work
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"ordered\n")

    def log_message(self, *_: object) -> None:
        """Stay quiet."""


class Server(ThreadingHTTPServer):
    daemon_threads = False  # leaving `with` waits for the requests in flight

    def handle_error(self, *_: object) -> None:
        """Ignore clients that disconnect before the response."""


def main(address: str, node: str) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})  # it waits for `sigwait`
    with Server((address, PORT), Shop) as server, Client(node, timeout=60) as client:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with client.register("shop", PORT, address=address, wait=2) as registration:
            signal.sigwait({signal.SIGTERM})
            registration.drain(DRAIN_SECONDS)  # no new requests come
        server.shutdown()


if __name__ == "__main__":
    main(*sys.argv[1:])
