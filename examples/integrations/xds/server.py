"""An instance of the service "web" that responds with its name. Usage: python server.py NAME [IP]."""

import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
from google.protobuf.wrappers_pb2 import StringValue

from gossip_grpc import Client

name = StringValue(value=sys.argv[1]).SerializeToString()
handlers: dict[str, Any] = {"GetName": grpc.unary_unary_rpc_method_handler(lambda _request, _context: name)}
server = grpc.server(ThreadPoolExecutor(), [grpc.method_handlers_generic_handler("example.Web", handlers)])
host = sys.argv[2] if len(sys.argv) > 2 else "127.0.0.1"
port = server.add_insecure_port(f"{host}:0")
server.start()
with Client.from_env() as client, client.register("web", port, wait=2):
    server.wait_for_termination()
