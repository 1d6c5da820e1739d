"""A service of the shop, like go/main.go. It registers through py-consul, with a check that its agent makes."""

import os
import sys
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import consul
from requests import RequestException

name, port, *tags = sys.argv[1:]
host, _, agent_port = os.environ.pop("CONSUL_HTTP_ADDR").rpartition(":")
client, banner = consul.Consul(host, int(agent_port)), ""


class Page(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("content-type", "text/plain")
        self.end_headers()
        self.wfile.write(b"orders 1\n" if self.path == "/metrics" else f"{port} {banner}".encode())

    def log_message(self, *_):
        pass


Thread(target=ThreadingHTTPServer(("127.0.0.1", int(port)), Page).serve_forever, daemon=True).start()
check = consul.Check.http(f"http://127.0.0.1:{port}/", "1s", timeout="5s")
client.agent.service.register(name, f"{name}-{port}", "127.0.0.1", int(port), tags, check)
index = None
while True:
    with suppress(consul.ConsulException, RequestException):
        index, entry = client.kv.get("shop/banner", index=index)
        banner = entry["Value"].decode() if entry else banner
        continue
    time.sleep(1)
