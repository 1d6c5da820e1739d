"""A service of the shop: `application.py PORT [URL]`. It answers each order with the response of the URL."""

import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import ProxyHandler, build_opener


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        status, body = 200, b""
        if self.path == "/order":
            try:  # resolves the name for each request, and does not retry
                body = build_opener(ProxyHandler({})).open(sys.argv[2], timeout=20).read() if sys.argv[2:] else b"sold"
            except OSError as error:
                status, body = 500, repr(error).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 128


if __name__ == "__main__":
    Server(("", int(sys.argv[1])), Handler).serve_forever()
