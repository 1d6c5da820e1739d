"""A client of several nodes: it asks one of them, and moves on to the next when that one fails."""

from __future__ import annotations

import asyncio
import logging
import os
import random
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from time import monotonic
from typing import Self, TypeVar

import grpc
import grpc.aio
from google.protobuf.message import Message
from google.rpc.error_details_pb2 import ErrorInfo
from gossip.v1 import (
    cluster_pb2,
    cluster_pb2_grpc,
    counter_pb2_grpc,
    discovery_pb2,
    discovery_pb2_grpc,
    event_pb2,
    event_pb2_grpc,
    kv_pb2,
    kv_pb2_grpc,
    set_pb2_grpc,
)
from grpc_status import rpc_status
from session import Session

ATTEMPT_TIMEOUT = 5.0
"""Seconds that one node gets to answer in."""

CALL_TIMEOUT = 20.0
"""Seconds that all nodes together get."""

PAUSE = 0.2
"""Seconds to wait when all nodes have failed; twice as long each time that they fail again ..."""

MAX_PAUSE = 2.0
"""... but no longer than this."""

LOG = logging.getLogger("gossip")

STEADY = 5.0
"""Seconds after which a stream begins with the first pause again."""

D = TypeVar("D", bound=Message)

# --- the rule: what follows from an error ---


def info(error: grpc.aio.AioRpcError) -> ErrorInfo | None:
    """What a node says of an error to programs.

    Without it no node has spoken, but a proxy, another server, or gRPC.
    """
    found = detail(error, ErrorInfo)
    return found if found and found.domain == "gossip-grpc" else None


# A node that gives one of these reasons has done nothing, and another one may do it.
ASK_ANOTHER = frozenset(
    {"NOT_READY", "STOPPING", "DISK_FAILED", "SESSION_BEHIND", "SESSION_LIMIT", "WATCH_LIMIT"}
    | {"FOREIGN_CLUSTER", "NOT_IMPLEMENTED"}
)


def tries_again(error: grpc.aio.AioRpcError, *, harmless: bool) -> bool:
    """Whether a failed call goes to another node.

    If no node has spoken, nobody knows whether the call took effect. Then it goes there only if twice does no harm.
    """
    said = info(error)
    return said.reason in ASK_ANOTHER if said else harmless


# A node that gives one of these reasons will never take the request. All others may pass: tokens, rights and versions
# change.
WRONG_REQUEST = frozenset({"INVALID_ARGUMENT", "SESSION_LOST"})


def is_over(error: grpc.aio.AioRpcError) -> bool:
    """Whether a watch, a subscription or a registration has ended for good: a node says that the request is wrong."""
    said = info(error)
    return said is not None and said.reason in WRONG_REQUEST


# --- the nodes ---

OPTIONS = (
    # Otherwise gRPC goes through the proxy that grpc_proxy, https_proxy or http_proxy names.
    ("grpc.enable_http_proxy", 0),
    # gRPC's own default waits for up to two minutes after a node is back.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # A watcher may hear nothing for hours; this is how it learns that the node's host is gone. Servers and proxies may
    # end a connection whose pings come more often.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
)

NEVER_SILENT = ("gossip-max-silence", "20")
"""Asks for an empty response after 20 s of silence, since proxies end silent streams."""

T = TypeVar("T")
Metadata = tuple[tuple[str, str], ...]


class ClusterName(grpc.aio.UnaryUnaryClientInterceptor):
    """What the first stream has said. It goes with later calls, which another cluster at the address refuses."""

    metadata: Metadata = ()

    def learn(self, headers: grpc.aio.Metadata) -> None:
        self.metadata = self.metadata or tuple(pair for pair in headers if pair[0] == "gossip-cluster")

    async def intercept_unary_unary(
        self, continuation: Callable[..., Awaitable[T]], details: grpc.aio.ClientCallDetails, request: Message
    ) -> T:
        return await continuation(details._replace(metadata=(*(details.metadata or ()), *self.metadata)), request)


def connect(address: str, name: ClusterName) -> grpc.aio.Channel:
    """A connection with TLS if GOSSIP_TLS_CA names the authority's certificate, and with the token of GOSSIP_TOKEN."""
    ca, token = os.environ.get("GOSSIP_TLS_CA"), os.environ.get("GOSSIP_TOKEN")
    if not ca:
        return grpc.aio.insecure_channel(address, options=OPTIONS, interceptors=[name])
    credentials = grpc.ssl_channel_credentials(Path(ca).read_bytes())
    if token:  # it is sent with each call, as `authorization: Bearer TOKEN`
        credentials = grpc.composite_channel_credentials(credentials, grpc.access_token_call_credentials(token))
    # With a cluster key each node has a certificate of the name gossip-grpc. A proxy's has another one.
    options = (*OPTIONS, ("grpc.ssl_target_name_override", os.environ.get("GOSSIP_TLS_NAME") or "gossip-grpc"))
    return grpc.aio.secure_channel(address, credentials, options=options, interceptors=[name])


class Node:
    """One node, with the stubs of its services."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.cluster_name = ClusterName()
        self.channel = connect(address, self.cluster_name)
        self.kv = kv_pb2_grpc.KeyValueServiceStub(self.channel)
        self.counter = counter_pb2_grpc.CounterServiceStub(self.channel)
        self.set = set_pb2_grpc.SetServiceStub(self.channel)
        self.event = event_pb2_grpc.EventServiceStub(self.channel)
        self.cluster = cluster_pb2_grpc.ClusterServiceStub(self.channel)
        self.service = discovery_pb2_grpc.DiscoveryServiceStub(self.channel)


class Waiting:
    """What a watch, a subscription or a registration waits for, if it does."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.problem: object = "no node has answered yet"


class Registration:
    """An instance of a service. It is registered until `close`."""

    def __init__(self, waiting: Waiting, held: AsyncIterator[object]) -> None:
        self._waiting = waiting
        self._held = held
        self._task = asyncio.create_task(self._keep())

    @property
    def problem(self) -> object:
        """Why the instance is not registered now; None if it is."""
        return self._waiting.problem

    def close(self) -> None:
        self._task.cancel()

    async def _keep(self) -> None:
        try:
            async for _ in self._held:
                pass
        except (grpc.aio.AioRpcError, EOFError) as error:
            self._waiting.problem = error
            LOG.warning("the %s has ended: %s", self._waiting.name, error)


class Cluster:
    def __init__(self, nodes: Sequence[Node], first: int = 0) -> None:
        self.nodes = nodes
        self._current = first
        self._answered = False  # whether the current node has

    def starting_at(self, index: int) -> Self:
        """The same nodes and connections, for one that asks another node first."""
        return type(self)(self.nodes, index % len(self.nodes))

    async def close(self) -> None:
        await asyncio.gather(*(node.channel.close() for node in self.nodes))

    @property
    def current(self) -> Node:
        """The node that is asked now."""
        return self.nodes[self._current]

    async def call(self, call: Callable[[Node], Awaitable[T]]) -> T:
        """Ask the current node, and others while it makes sense.

        For what does no harm if it is done twice: reads; Add of a counter and Publish, if they have a request_id that
        stays the same; and writes of keys that nobody else writes.
        """
        return await self._call(call, harmless=True)

    async def call_once(self, call: Callable[[Node], Awaitable[T]]) -> T:
        """For all other writes. If its error has no info, nobody knows whether the write took effect."""
        if not self._answered:  # a read may look for a node that lives
            status = cluster_pb2.ClusterServiceGetStatusRequest()
            await self.call(lambda node: node.cluster.GetStatus(status, timeout=ATTEMPT_TIMEOUT))
        return await self._call(call, harmless=False)

    async def _call(self, call: Callable[[Node], Awaitable[T]], *, harmless: bool) -> T:
        failures = 0
        async with asyncio.timeout(CALL_TIMEOUT):
            while True:
                node = self.current
                try:
                    answer = await call(node)
                except grpc.aio.AioRpcError as error:
                    again = tries_again(error, harmless=harmless)
                    if again or not info(error):
                        self._leave(node)
                    if not again:
                        raise
                else:
                    self._answered = True
                    return answer
                failures += 1
                if failures % len(self.nodes) == 0:
                    await rest(failures // len(self.nodes))

    # --- what lasts ---

    def watch(
        self, prefix: str, token: str = "", session: Session | None = None
    ) -> AsyncGenerator[kv_pb2.KeyValueServiceWatchResponse, None]:
        """What there is below a prefix and every change of it, for ever."""

        def begin(node: Node, token: str, metadata: Metadata) -> AsyncIterator[kv_pb2.KeyValueServiceWatchResponse]:
            return node.kv.Watch(
                kv_pb2.KeyValueServiceWatchRequest(
                    prefix=prefix, resume_token=token, session=session.token() if session else None
                ),
                metadata=metadata,
            )

        return self._follow(Waiting(f"watch of {prefix}"), begin, token)

    def subscribe(
        self, topics: Sequence[str], token: str = ""
    ) -> AsyncGenerator[event_pb2.EventServiceSubscribeResponse, None]:
        """The events of some topics that come from now on, or after a token, for ever."""

        def begin(node: Node, token: str, metadata: Metadata) -> AsyncIterator[event_pb2.EventServiceSubscribeResponse]:
            request = event_pb2.EventServiceSubscribeRequest(topics=topics, resume_token=token)
            return node.event.Subscribe(request, metadata=metadata)

        return self._follow(Waiting("subscription"), begin, token)

    def register(self, instance: discovery_pb2.Registration) -> Registration:
        """Keep an instance of a service registered until `close`, at whichever node can be reached."""
        waiting = Waiting(f"registration of {instance.service}")
        request = discovery_pb2.DiscoveryServiceHoldRequest(registration=instance)
        held = self._follow(waiting, lambda node, _, metadata: node.service.Hold(request, metadata=metadata), "")
        return Registration(waiting, held)

    async def _follow(
        self, waiting: Waiting, begin: Callable[[Node, str, Metadata], AsyncIterator[T]], token: str
    ) -> AsyncGenerator[T, None]:
        """A stream that goes on where it was, whatever interrupts it, until the rule says that it is over.

        At the same node without loss or repeat; another one sends RESET and what it has. The resume_token of what was
        received resumes it later.
        """
        failures = 0
        while True:
            node = self.current
            stream = begin(node, token, (NEVER_SILENT, *node.cluster_name.metadata))
            first = None  # when the node has sent something
            try:
                async for told in stream:
                    if not told.ByteSize():  # it only ends a silence
                        continue
                    if not first:
                        first = monotonic()
                        for each in self.nodes:
                            each.cluster_name.learn(await stream.initial_metadata())
                    waiting.problem = None
                    token = getattr(told, "resume_token", "") or token
                    yield told
                raise EOFError("the node has ended it in order: somebody has deregistered the instance")
            except grpc.aio.AioRpcError as error:
                waiting.problem = error
                if is_over(error):
                    raise
                said = info(error)
            finally:
                stream.cancel()
            if said and said.reason == "SLOW_WATCHER":
                token = said.metadata["resume_token"]
                continue
            self._leave(node)
            if first and monotonic() - first > STEADY:
                failures = 0
            failures += 1
            if failures == len(self.nodes):
                LOG.warning("the %s waits for a node: %s", waiting.name, waiting.problem.details())
            if failures % len(self.nodes) == 0:
                await rest(failures // len(self.nodes))

    def _leave(self, failed: Node) -> None:
        # Unless another task has done so already.
        if self.current is failed:
            self._current = (self._current + 1) % len(self.nodes)
            self._answered = False


def detail(error: grpc.aio.AioRpcError, kind: type[D]) -> D | None:
    """What the node says of an error to programs; None if it says nothing of that kind."""
    status = rpc_status.from_call(error)
    found = kind()
    for packed in status.details if status else ():
        if packed.Unpack(found):
            return found
    return None


async def rest(failures: int = 1) -> None:
    """Wait, not equally long for all clients, so that they do not all come at once to a node that is back."""
    await asyncio.sleep(min(PAUSE * 2 ** (failures - 1), MAX_PAUSE) * random.uniform(0.5, 1.5))
