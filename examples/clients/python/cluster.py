"""A client for several nodes: it calls one of them, and fails over to the next."""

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
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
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
"""Deadline in seconds for one attempt at one node."""

CALL_TIMEOUT = 20.0
"""Deadline in seconds for a call, including all retries."""

INITIAL_BACKOFF = 0.2
"""Initial backoff in seconds after all nodes have failed. It doubles with each further round of failures."""

MAX_BACKOFF = 2.0
"""Maximum backoff in seconds."""

LOG = logging.getLogger("gossip")

BACKOFF_RESET_TIME = 5.0
"""A stream that stays up for this many seconds resets its backoff."""

D = TypeVar("D", bound=Message)

# --- error handling ---


def info(error: grpc.aio.AioRpcError) -> ErrorInfo | None:
    """The ErrorInfo that a node attached to an error.

    None means that the error came from a proxy, another server or gRPC, not from a node.
    """
    found = detail(error, ErrorInfo)
    return found if found and found.domain == "gossip-grpc" else None


# These reasons have no retry delay, because only another node can serve the call.
WRONG_NODE_REASONS = frozenset({"FOREIGN_CLUSTER", "NOT_IMPLEMENTED"})


def should_retry(error: grpc.aio.AioRpcError, *, harmless: bool) -> bool:
    """Whether to retry a failed call on another node.

    If the error is not from a node, the call may have taken effect, so only an idempotent (`harmless`) call is retried.
    """
    error_info = info(error)
    if error_info is None:
        return harmless
    # A node sends a retry delay only if it has not applied the call. That also covers reasons of future versions.
    return detail(error, RetryInfo) is not None or error_info.reason in WRONG_NODE_REASONS


# With these reasons no node will ever accept the request. All other errors may be temporary, because tokens,
# permissions and versions change.
PERMANENT_REASONS = frozenset({"INVALID_ARGUMENT", "SESSION_LOST"})


def is_over(error: grpc.aio.AioRpcError) -> bool:
    """Whether a watch, subscription or registration has failed permanently, because its request is invalid."""
    error_info = info(error)
    return error_info is not None and error_info.reason in PERMANENT_REASONS


# --- the nodes ---

OPTIONS = (
    # Otherwise gRPC goes through the proxy that grpc_proxy, https_proxy or http_proxy names.
    ("grpc.enable_http_proxy", 0),
    # gRPC's default backoff delays a reconnect by up to two minutes.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # A watch can be idle for hours, so keepalive pings detect a dead host. Servers and proxies may close a connection
    # that pings more often.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
)

KEEPALIVE_HEADER = ("gossip-max-silence", "20")
"""Requests an empty response after 20 idle seconds, because proxies close idle streams."""

T = TypeVar("T")
Metadata = tuple[tuple[str, str], ...]


class ClusterName(grpc.aio.UnaryUnaryClientInterceptor):
    """Sends the cluster name from the first stream with later calls, so that a foreign cluster rejects them."""

    metadata: Metadata = ()

    def learn(self, headers: grpc.aio.Metadata) -> None:
        self.metadata = self.metadata or tuple(pair for pair in headers if pair[0] == "gossip-cluster")

    async def intercept_unary_unary(
        self, continuation: Callable[..., Awaitable[T]], details: grpc.aio.ClientCallDetails, request: Message
    ) -> T:
        return await continuation(details._replace(metadata=(*(details.metadata or ()), *self.metadata)), request)


def connect(address: str, name: ClusterName) -> grpc.aio.Channel:
    """Open a channel. It uses TLS if GOSSIP_TLS_CA names a CA certificate, and the token in GOSSIP_TOKEN."""
    ca, token = os.environ.get("GOSSIP_TLS_CA"), os.environ.get("GOSSIP_TOKEN")
    if not ca:
        return grpc.aio.insecure_channel(address, options=OPTIONS, interceptors=[name])
    credentials = grpc.ssl_channel_credentials(Path(ca).read_bytes())
    if token:  # it is sent with each call, as `authorization: Bearer TOKEN`
        credentials = grpc.composite_channel_credentials(credentials, grpc.access_token_call_credentials(token))
    # With a cluster key, every node's certificate has the name gossip-grpc. A proxy's certificate has its own name.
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
    """The reason why a watch, subscription or registration is not connected, if any."""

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
        self._answered = False  # whether the current node has responded

    def starting_at(self, index: int) -> Self:
        """A client with the same nodes and connections that calls another node first."""
        return type(self)(self.nodes, index % len(self.nodes))

    async def close(self) -> None:
        await asyncio.gather(*(node.channel.close() for node in self.nodes))

    @property
    def current(self) -> Node:
        """The node that currently receives calls."""
        return self.nodes[self._current]

    async def call(self, call: Callable[[Node], Awaitable[T]]) -> T:
        """Make an idempotent call, and retry it on other nodes after retryable errors.

        Idempotent calls are reads, counter Add and Publish with a fixed request_id, and writes of keys that have no
        other writer.
        """
        return await self._call(call, harmless=True)

    async def call_once(self, call: Callable[[Node], Awaitable[T]]) -> T:
        """Make a write that is not idempotent.

        After an error without ErrorInfo, it may or may not have taken effect.
        """
        if not self._answered:  # find a live node with a read, which is safe to retry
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
                    again = should_retry(error, harmless=harmless)
                    if again or not info(error):
                        self._fail_over(node)
                    if not again:
                        raise
                else:
                    self._answered = True
                    return answer
                failures += 1
                if failures % len(self.nodes) == 0:
                    await back_off(failures // len(self.nodes))

    # --- long-lived streams ---

    def watch(
        self, prefix: str, token: str = "", session: Session | None = None
    ) -> AsyncGenerator[kv_pb2.KeyValueServiceWatchResponse, None]:
        """Stream a snapshot of the keys under a prefix, and then every change."""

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
        """Stream the events of some topics, from now on or from a resume token."""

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
        """A stream that reconnects and resumes after every error, until `is_over` reports a permanent one.

        The same node resumes without loss or duplicates; another node sends RESET and a new snapshot. The resume_token
        of a response can resume the stream later.
        """
        failures = 0
        while True:
            node = self.current
            stream = begin(node, token, (KEEPALIVE_HEADER, *node.cluster_name.metadata))
            first = None  # the time of the node's first response
            try:
                async for response in stream:
                    if not response.ByteSize():  # a keepalive
                        continue
                    if not first:
                        first = monotonic()
                        for each in self.nodes:
                            each.cluster_name.learn(await stream.initial_metadata())
                    waiting.problem = None
                    token = getattr(response, "resume_token", "") or token
                    yield response
                raise EOFError("the node closed the stream, because the instance was deregistered")
            except grpc.aio.AioRpcError as error:
                waiting.problem = error
                if is_over(error):
                    raise
                error_info = info(error)
            finally:
                stream.cancel()
            if error_info and error_info.reason == "SLOW_WATCHER":
                token = error_info.metadata["resume_token"]
                continue
            self._fail_over(node)
            if first and monotonic() - first > BACKOFF_RESET_TIME:
                failures = 0
            failures += 1
            if failures == len(self.nodes):
                LOG.warning("the %s waits for a node: %s", waiting.name, waiting.problem.details())
            if failures % len(self.nodes) == 0:
                await back_off(failures // len(self.nodes))

    def _fail_over(self, failed: Node) -> None:
        # Another task may have failed over already.
        if self.current is failed:
            self._current = (self._current + 1) % len(self.nodes)
            self._answered = False


def detail(error: grpc.aio.AioRpcError, kind: type[D]) -> D | None:
    """The error detail of the given type; None if the error has none."""
    status = rpc_status.from_call(error)
    found = kind()
    for packed in status.details if status else ():
        if packed.Unpack(found):
            return found
    return None


async def back_off(failures: int = 1) -> None:
    """Back off exponentially, with jitter so that clients do not all reconnect to a recovered node at once."""
    await asyncio.sleep(min(INITIAL_BACKOFF * 2 ** (failures - 1), MAX_BACKOFF) * random.uniform(0.5, 1.5))
