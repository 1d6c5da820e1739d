"""Applications of the outage matrix that have no runnable example."""

FLASK_LIMITER = """
import select, sys
from flask import Flask
from flask_limiter import Limiter
import gossip_grpc.integrations.limits

app, uri = Flask("app"), sys.argv[1]
Limiter(lambda: "ann", app=app, default_limits=["1000000/day"], storage_uri=uri)
app.get("/")(lambda: "hello")
exec(sys.argv[2])  # a server may patch threads after it has loaded the application
while select.select([sys.stdin], [], []) and sys.stdin.readline():
    print(app.test_client().get("/").status_code == 200, flush=True)
"""

PATCHES = {
    "threading": "",
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}

SHORT_LOOPS = """
import asyncio, sys
import limits.aio.strategies, limits.storage
import gossip_grpc.integrations.limits

limiter = limits.aio.strategies.FixedWindowRateLimiter(limits.storage.storage_from_string("async+" + sys.argv[1]))
for _ in sys.stdin:
    print(asyncio.run(limiter.hit(limits.parse("1000000/day"), "ann")), flush=True)
"""

SLOWAPI = """
import os, sys, uvicorn
from fastapi import FastAPI, Request
from slowapi import Limiter
import gossip_grpc.integrations.limits

app, uri = FastAPI(), f"gossip://{os.environ['GOSSIP_ADDRESS']}?key_prefix=slowapi&on_outage=local"
limiter = app.state.limiter = Limiter(lambda: "ann", storage_uri=uri)

@app.get("/")
@limiter.limit("1000000/day")
def index(request: Request):
    return "hello"

uvicorn.run(app, port=int(sys.argv[1]), access_log=False)
"""

SOCKET_IO = """
import sys, socketio
from importlib import import_module
from gossip_grpc.integrations.socketio import GossipManager

mode = sys.argv[1]
select = import_module({"gevent": "gevent.select", "eventlet": "eventlet.green.select"}.get(mode, "select")).select
server = socketio.Server(async_mode=mode, client_manager=GossipManager(channel=mode))
server.manager.initialize()
while select([sys.stdin], [], []) and sys.stdin.readline():
    server.emit("chat", "hello")
    print(True, flush=True)
"""

ASYNC_SOCKET_IO = """
import asyncio, sys, socketio
from gossip_grpc.integrations.socketio import AsyncGossipManager

async def main():
    server = socketio.AsyncServer(async_mode="asgi", client_manager=AsyncGossipManager(channel="asyncio"))
    server.manager.initialize()
    while await asyncio.to_thread(sys.stdin.readline):
        await server.emit("chat", "hello")
        print(True, flush=True)

asyncio.run(main())
"""

XDS_CLIENT = """
import json, os, sys

server = {"server_uri": sys.argv[1], "channel_creds": [{"type": "insecure"}], "server_features": ["xds_v3"]}
os.environ["GRPC_XDS_BOOTSTRAP_CONFIG"] = json.dumps({"xds_servers": [server], "node": {"id": "matrix"}})
import grpc

channels = {name: grpc.insecure_channel(f"xds:///{name}") for name in ("web", "web-new")}
for line in sys.stdin:
    try:
        print(bool(channels[line.strip()].unary_unary("/example.Web/GetName")(b"", timeout=1)), flush=True)
    except grpc.RpcError:
        print(False, flush=True)
"""

ASGI_MIDDLEWARE = """
import sys, uvicorn
from starlette.responses import Response
from gossip_grpc.integrations.asgi import RateLimitMiddleware

app = RateLimitMiddleware(Response("hello"), "1000000/day", key_prefix="asgi/")
uvicorn.run(app, port=int(sys.argv[1]), access_log=False, lifespan="off")
"""
