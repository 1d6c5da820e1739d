"""A node embedded in a Starlette application: it starts and stops with the application's lifespan.

    pip install starlette uvicorn     # in addition to gossip-grpc
    uvicorn starlette_app:app --port 8000
    curl http://127.0.0.1:8000/hits

The node is configured through its GOSSIP_* environment variables, as in fastapi_app.py.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TypedDict

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from gossip_grpc import Config, Node


class State(TypedDict):
    node: Node


@asynccontextmanager
async def lifespan(_: Starlette) -> AsyncIterator[State]:
    async with Node(Config.from_env()) as node:  # if this raises, the server logs the error and exits
        await node.wait_ready()
        yield {"node": node}


async def hits(request: Request) -> JSONResponse:
    node: Node = request.state.node
    return JSONResponse({"hits": await node.counter.add("hits", 1)})


async def members(request: Request) -> JSONResponse:
    node: Node = request.state.node
    return JSONResponse({member.node_id: member.status for member in await node.members()})


app = Starlette(routes=[Route("/hits", hits), Route("/members", members)], lifespan=lifespan)
