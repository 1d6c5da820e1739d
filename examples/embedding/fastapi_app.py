r"""A node embedded in a FastAPI application: it starts and stops with the application's lifespan.

    pip install fastapi uvicorn     # in addition to gossip-grpc
    uvicorn fastapi_app:app --port 8000
    curl -X PUT 'http://127.0.0.1:8000/greeting?value=hello'

A second instance that joins the first, configured through the node's GOSSIP_* environment variables:

    GOSSIP_NODE_ID=b GOSSIP_PEER_LISTEN=127.0.0.1:8946 GOSSIP_CLIENT_LISTEN=127.0.0.1:8947 \
        GOSSIP_JOIN=127.0.0.1:7946 uvicorn fastapi_app:app --port 8001
    curl http://127.0.0.1:8001/greeting

Run one worker per node: with `--workers`, every process would try to bind the same ports.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException, Request

from gossip_grpc import Config, InvalidArgumentError, KeyNotFoundError, Node


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with Node(Config.from_env()) as node:  # if this raises, the server logs the error and exits
        await node.wait_ready()
        app.state.node = node
        yield
    # At this point the server has finished all requests, and the node has left its cluster.


def node_of(request: Request) -> Node:
    node: Node = request.app.state.node
    return node


Embedded = Annotated[Node, Depends(node_of)]
app = FastAPI(lifespan=lifespan)


@app.put("/{key}")
async def put(key: str, value: str, node: Embedded) -> dict[str, str]:
    try:
        await node.kv.put(key, value)
    except InvalidArgumentError as error:  # such as a key of more than 512 bytes
        raise HTTPException(400, str(error)) from error
    return {"key": key, "value": value}


@app.get("/{key}")
async def get(key: str, node: Embedded) -> dict[str, str]:
    try:
        entry = await node.kv.get(key)
    except KeyNotFoundError as error:
        raise HTTPException(404, str(error)) from error
    return {"key": key, "value": str(entry.value)}
