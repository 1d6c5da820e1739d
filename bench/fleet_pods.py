"""Runs some pods of go-fleet/ as Python clients: `python -m bench.fleet_pods`.

Each line of stdin is a JSON request of go-fleet/python.go. Each line of stdout is a result of the request with that ID.
"""

import asyncio
import json
import os
import sys
from typing import Any

from gossip_grpc import AsyncClient, GossipError


def _reply(request: dict[str, Any], **result: object) -> None:
    print(json.dumps({"id": request["id"], **result}), flush=True)


async def _serve(client: AsyncClient, request: dict[str, Any]) -> None:
    try:
        match request["op"]:
            case "register":
                async with client.register(request["name"], request["port"], address=request["host"]):
                    _reply(request)
                    await asyncio.Event().wait()
            case "watchService":
                async for instances in client.watch_service(request["name"]):
                    _reply(request, count=len(instances), port=max((one.port for one in instances), default=0))
            case "watchFlags":
                async for event in client.kv.watch("flags/"):
                    _reply(request, value=event.entry.value if event.entry else "")
            case "get":
                await client.kv.get(request["name"])
                _reply(request)
    except GossipError as error:
        _reply(request, error=str(error))


async def main() -> None:
    requests = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(requests), sys.stdin)
    clients: dict[int, AsyncClient] = {}
    tasks: dict[int, asyncio.Task[None]] = {}
    async with asyncio.TaskGroup() as group:
        async for line in requests:
            request = json.loads(line)
            if request["op"] == "connect":  # as the manual's example for Kubernetes does
                clients[request["pod"]] = AsyncClient.from_env(address=request["name"], sessions=False)
            elif request["op"] == "close":
                group.create_task(clients[request["pod"]].close())
            elif request["op"] == "cancel":
                tasks.pop(request["id"]).cancel()
            else:
                tasks[request["id"]] = group.create_task(_serve(clients[request["pod"]], request))
        os._exit(0)  # the benchmark has ended, and its servers are gone


if __name__ == "__main__":
    asyncio.run(main())
