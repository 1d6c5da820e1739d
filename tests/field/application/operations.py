"""What operators and their tools do: queries, pings, readiness probes, and a job that embeds a node."""

import asyncio
import itertools
from contextlib import AsyncExitStack
from functools import partial

from gossip_grpc import AsyncClient, Config, Node
from tests.field.application.recorder import TIMEOUT, Recorder, Result, Settings

QUERY_TIMEOUT = 3.0
"""Seconds that members have to answer."""

JOB_TIMEOUT = 30.0
"""Seconds for an embedded node to become ready."""


class Operations:
    """Every machine answers queries for its own node, and probes it. The first one also monitors the cluster."""

    def __init__(self, settings: Settings, recorder: Recorder, client: AsyncClient) -> None:
        self._settings = settings
        self._recorder = recorder
        self._client = client
        self._jobs = itertools.count()

    async def start(self, stack: AsyncExitStack) -> None:
        settings, recorder = self._settings, self._recorder
        if settings.node:
            await stack.enter_async_context(self._client.query.respond("version", lambda _: "1"))
        if settings.probed:
            recorder.repeat(1.0, self._probe_readiness)
        if settings.number == 0:
            recorder.repeat(2.0, partial(self._ask_members, self._client, "query"))
            for member in settings.members:
                recorder.repeat_call(1.0, f"ping of {member}", partial(self._client.ping, member))

    async def run_job(self) -> None:
        """Join the cluster as a short-lived member without a zone, and query the members."""
        settings = self._settings.embedded | {"join": tuple(self._settings.embedded["join"])}
        async with Node(Config(node_id=f"job{next(self._jobs)}", **settings)) as node:
            with self._recorder.measure("start of an embedded node"):
                await asyncio.wait_for(node.wait_ready(), JOB_TIMEOUT)
            await self._ask_members(node, "query by an embedded node")

    async def _ask_members(self, caller: AsyncClient | Node, activity: str) -> None:
        async def ask(member: str) -> None:
            with self._recorder.measure(activity) as result:
                answers = (await caller.query.ask("version", nodes=member, timeout=QUERY_TIMEOUT)).answers
                if not answers or not answers[0].ok:
                    result.problem, result.detail = "failed", f"{member}: {[answer.error for answer in answers]}"

        await asyncio.gather(*map(ask, self._settings.responders))

    async def _probe_readiness(self) -> None:
        """Report each node, and whether any is left to serve this machine."""
        results = await asyncio.gather(*map(self._is_ready, self._settings.probed))
        for is_ready in results:
            self._recorder.record("/readyz of a node", Result("" if is_ready else "unready"))
        if len(results) > 1:
            self._recorder.record("/readyz of any node", Result("" if any(results) else "unready"))

    async def _is_ready(self, address: str) -> bool:
        try:
            async with asyncio.timeout(TIMEOUT):
                reader, writer = await asyncio.open_connection(address, self._settings.http_port)
                try:
                    writer.write(f"GET /readyz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n".encode())
                    return b" 200 " in await reader.readline()
                finally:
                    writer.close()
        except OSError:
            return False
