"""WSGI middleware that limits requests per IP address.

Usage: python rate_limiting.py PORT LIMIT SECONDS
"""

import math
import sys
from collections.abc import Iterable
from wsgiref.simple_server import make_server
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from gossip_grpc import Client
from gossip_grpc.client import Limiter


def rate_limited(app: WSGIApplication, limiter: Limiter, limit: int, window: int) -> WSGIApplication:
    def middleware(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        result = limiter.hit(environ["REMOTE_ADDR"], limit, window=window, sliding=True)
        if result.allowed:
            return app(environ, start_response)
        start_response("429 Too Many Requests", [("Retry-After", str(math.ceil(result.reset_after)))])
        return [b"Too many requests\n"]

    return middleware


def hello(_environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [b"Hello\n"]


def main(port: int, limit: int, window: int) -> None:
    with (
        Client.from_env() as client,
        client.counter.limiter("ip/", on_outage="local") as limiter,
        make_server("127.0.0.1", port, rate_limited(hello, limiter, limit, window)) as server,
    ):
        print("listening on port", server.server_port, flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
