import os

from fastapi import FastAPI

from gossip_grpc.integrations.asgi import RateLimitMiddleware

app = FastAPI()
app.add_middleware(RateLimitMiddleware, rate="100/day", key_prefix="shop/")


@app.get("/")
async def index() -> str:
    return f"Hello from worker {os.getpid()}"
