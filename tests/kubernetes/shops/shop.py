"""The service of examples/clients, written with the Python package."""

import logging
import os
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from gossip_grpc import CertificateFiles, Client

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
security = CertificateFiles(ca="/tls/ca.crt", cert="/tls/client.crt", key="/tls/client.key", name="gossip-grpc")
# With a session, a client that keeps writing stays with an isolated node, so that it can read its own writes.
client = Client("gossip-grpc:7947", security=security, sessions=False)
flags = client.kv.mirror("flags/")
peers = []


class Shop(BaseHTTPRequestHandler):
    def do_GET(self):
        client.counter.add("visits", 1)
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(f"banner={flags.get('flags/banner', '')} peers={','.join(peers)}\n".encode())


server = ThreadingHTTPServer((os.environ["POD_IP"], 8080), Shop)
threading.Thread(target=server.serve_forever, daemon=True).start()
with client.register("shop", 8080, address=os.environ["POD_IP"]), client.query.respond("python", lambda _: "python"):
    for instances in client.watch_service("shop"):
        peers = [str(instance) for instance in instances]
