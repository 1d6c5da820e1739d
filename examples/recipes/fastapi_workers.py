"""A FastAPI application whose workers share state.

Usage: uvicorn fastapi_workers:app --workers 4
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

from gossip_grpc import AsyncClient, GossipError


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[dict[str, object]]:
    # The lifespan runs in each worker, so each has its own client and its own mirror.
    async with AsyncClient.from_env(sessions=False) as client, client.kv.mirror("settings/") as settings:
        yield {"client": client, "settings": settings}


app = FastAPI(lifespan=lifespan)


@app.exception_handler(GossipError)
async def handle_gossip_error(_request: Request, _error: GossipError) -> JSONResponse:
    return JSONResponse({"detail": "Service unavailable"}, status_code=503)


@app.get("/")
async def greet(request: Request) -> dict[str, str | int]:
    return {
        "greeting": request.state.settings.get("settings/greeting", "hello"),  # a local read
        "visits": await request.state.client.counter.add("visits"),
        "worker": os.getpid(),
    }
