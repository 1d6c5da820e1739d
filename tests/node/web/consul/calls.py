"""Requests as Consul's clients send them."""

import asyncio
import json
from typing import Any, NamedTuple

from gossip_grpc import Node
from gossip_grpc.node.web.consul.documents import find_worst_status
from tests.node.web.test_http import ask_strictly
from tests.support.nodes import until
from tests.support.processes import DEADLINE


class Reply(NamedTuple):
    status: int
    body: bytes
    headers: dict[str, str]

    @property
    def document(self) -> Any:
        assert self.status == 200, self.body
        return json.loads(self.body or "null")

    @property
    def version(self) -> int:
        return int(self.headers["x-consul-index"])


async def send(node: Node, method: str, path: str, body: object = b"", **headers: str) -> Reply:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    found = await ask_strictly(node.http_address, f"/v1/{path}", method, data, content_length=str(len(data)), **headers)
    return Reply(found.status, found.body, found.headers)


async def get(node: Node, path: str, **headers: str) -> Reply:
    return await send(node, "GET", path, **headers)


async def put(node: Node, path: str, body: object = b"") -> Any:
    """Make a PUT that must succeed."""
    return (await send(node, "PUT", path, body)).document


async def register(node: Node, name: str = "web", port: int = 80, **fields: object) -> None:
    await put(node, "agent/service/register", {"Name": name, "Address": "127.0.0.1", "Port": port, **fields})


def count_waiting(node: Node) -> int:
    """Count the blocking queries whose data the node follows."""
    groups = node._http._consul._blocking._groups.values()  # noqa: SLF001  no client can see a query fall asleep
    return sum(len(group.waiters) for group in groups if group.version is not None)


async def block(node: Node, path: str, last: Reply, **headers: str) -> asyncio.Task[Reply]:
    """Start a blocking query, and wait until the node follows its data. `path` ends in `?` or `&`."""
    waiting = count_waiting(node)
    task = asyncio.create_task(get(node, f"{path}index={last.version}", **headers))
    await until(lambda: count_waiting(node) > waiting or task.done())
    assert not task.done(), task.result()
    return task


async def wait_for(node: Node, path: str, status: int = 200) -> Reply:
    """Poll until a read has a status."""
    async with asyncio.timeout(DEADLINE):
        while (reply := await get(node, path)).status != status:  # noqa: ASYNC110  a client has no event for it
            await asyncio.sleep(0.1)
    return reply


async def wait_for_health(node: Node, wanted: dict[str, str]) -> None:
    """Follow the service `web` until its instances have these statuses, by their IDs."""
    reply = await wait_for(node, "health/service/web")
    while {one["Service"]["ID"]: find_worst_status(one["Checks"]) for one in reply.document} != wanted:
        reply = await get(node, f"health/service/web?index={reply.version}")
