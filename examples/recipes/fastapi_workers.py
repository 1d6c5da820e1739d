"""A FastAPI application whose workers share state.

Usage: uvicorn fastapi_workers:app --workers 4
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request

from gossip_grpc import AsyncClient, GossipError


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[dict[str, object]]:
    # The lifespan runs in each worker, so each has its own client and its own mirror.
    async with (
        AsyncClient.from_env(sessions=False, fail_fast=True, timeout=1) as client,
        client.kv.mirror("settings/", wait=2) as settings,
    ):
        yield {"client": client, "settings": settings}


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def greet(request: Request) -> dict[str, str | int | None]:
    try:
        visits = await request.state.client.counter.add("visits")
    except GossipError:
        visits = None  # the page works without its counter
    return {
        "greeting": request.state.settings.get("settings/greeting", "hello"),  # a local read
        "visits": visits,
        "worker": os.getpid(),
    }
