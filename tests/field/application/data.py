"""The application's data: values, counters, batches, and documents that an event announces."""

import asyncio
import itertools
import json
import os
import time
from collections.abc import Iterable
from contextlib import AsyncExitStack
from pathlib import Path

import grpc

from gossip_grpc import AsyncClient, Client
from gossip_grpc.client import Event, Session
from gossip_grpc.gen.gossip.v1 import kv_pb2, kv_pb2_grpc
from tests.field.application.recorder import TIMEOUT, Recorder, Result, Settings

SIZES = {"small": 100, "large": 100_000}
"""Bytes of the documents, and of the batches."""

BATCH_KEYS = 20

FLAG = "app/flag"
"""A key that always exists."""

MAX_LAG = 5.0
"""Seconds after which a mirror that lacks a write is stale. Each machine writes every 2 s."""


def find_tear(values: Iterable[str | bytes]) -> Result:
    """Check that the values of a batch are all there, and that all start with the same version."""
    versions = [value[:8] for value in values]
    is_whole = not versions or versions == versions[:1] * BATCH_KEYS
    return Result() if is_whole else Result("torn", f"{versions.count(max(versions))} of {BATCH_KEYS} keys are new")


def make_value(version: int, size: int) -> str:
    """A value that starts with its version, and has random text after it."""
    return f"{version:08}{os.urandom(size // 2).hex()}"


class Data:
    """Every machine writes and reads small values. The first also publishes documents and batches, which all read."""

    def __init__(self, settings: Settings, recorder: Recorder, client: AsyncClient) -> None:
        self._settings = settings
        self._recorder = recorder
        self._client = client
        self._reader = AsyncClient.from_env()
        self._versions = itertools.count(1)
        self._announcements = itertools.count(1)
        self._publishing = asyncio.Lock()
        self._visits = 0
        self._changed_batches: set[str] = set()

    async def start(self, stack: AsyncExitStack) -> None:
        recorder, client = self._recorder, self._client
        await client.kv.put(FLAG, "on", timeout=60)
        self._beats = await stack.enter_async_context(client.kv.mirror("app/beat/"))
        self._batches = await stack.enter_async_context(client.kv.mirror("app/batch/", self._on_batch_change))
        recorder.run_forever(self._follow_events())
        recorder.repeat(2.0, self._write_and_read)
        recorder.repeat(2.0, self._count_visit)
        recorder.repeat(1.0, self._check_mirror)
        recorder.repeat_call(2.0, "put to a mirrored key", self._put_beat)
        recorder.repeat_call(3.0, "get by a new client", self._read_with_new_client)
        self._start_fail_fast_client()
        self._start_stock_stub()
        if self._settings.number == 0:
            for size, period in (("small", 3.0), ("large", 1.5)):
                recorder.repeat(period, lambda size=size: self._publish_document(size))
                recorder.repeat(2 * period, lambda size=size: self._publish_batch(size))

    async def import_catalogue(self) -> None:
        """Load 2 MB of keys, and then publish large and small events."""
        with self._recorder.measure("import"):
            await self._client.kv.put_many({f"app/catalogue/{number}": os.urandom(2_000) for number in range(1_000)})
        for _ in range(4):
            await self._announce({"padding": os.urandom(50_000).hex()})
            await asyncio.sleep(0.5)

    def _start_fail_fast_client(self) -> None:
        """The blocking client of an application that must stay up without the cluster."""
        client = Client.from_env(fail_fast=True, timeout=1.0, sessions=False)
        self._recorder.repeat_call(1.0, "fail_fast get", lambda: asyncio.to_thread(client.kv.get, FLAG))
        self._recorder.repeat_call(1.0, "fail_fast add", lambda: asyncio.to_thread(client.counter.add, "app/hits"))

    def _start_stock_stub(self) -> None:
        """A generated stub with the exported service config, as in a language without a client library."""
        credentials = grpc.composite_channel_credentials(
            grpc.ssl_channel_credentials(Path(os.environ["GOSSIP_TLS_CA"]).read_bytes()),
            grpc.access_token_call_credentials(os.environ["GOSSIP_TOKEN"]),
        )
        options = [
            ("grpc.ssl_target_name_override", os.environ["GOSSIP_TLS_NAME"]),
            ("grpc.service_config", Path("proto/service_config.json").read_text()),
            ("grpc.max_reconnect_backoff_ms", 1_000),  # the default would turn a short outage into a random long one
        ]
        channel = grpc.aio.secure_channel(f"ipv4:{os.environ['GOSSIP_ADDRESS']}", credentials, options)
        stub = kv_pb2_grpc.KeyValueServiceStub(channel)
        get = kv_pb2.KeyValueServiceGetRequest(key=FLAG)
        put = kv_pb2.KeyValueServicePutRequest(key=f"app/stock/{self._settings.number}", value={"text": "x"})
        self._recorder.repeat_call(2.0, "stock get", lambda: stub.Get(get, timeout=TIMEOUT))
        self._recorder.repeat_call(2.0, "stock put", lambda: stub.Put(put, timeout=TIMEOUT))

    async def _read_with_new_client(self) -> None:
        async with AsyncClient.from_env() as client:
            await client.kv.get(FLAG)

    async def _write_and_read(self) -> None:
        version = next(self._versions)
        key, is_written = f"app/cart/{self._settings.number}/{version % 100}", False
        with self._recorder.measure("put"):
            await self._client.kv.put(key, str(version))
            is_written = True
        with self._recorder.measure("get") as result:
            found = await self._client.kv.get(key, default="")
            result.problem = "stale" if is_written and found.value != str(version) else ""

    async def _count_visit(self) -> None:
        acknowledged = self._visits
        with self._recorder.measure("add to a counter") as result:
            total = await self._client.counter.add(f"app/visits/{self._settings.number}")
            self._visits += 1
            result.problem = "stale" if total <= acknowledged else ""

    async def _put_beat(self) -> None:
        await self._client.kv.put(f"app/beat/{self._settings.number}", str(time.monotonic()))

    async def _check_mirror(self) -> None:
        oldest = min(map(float, self._beats.values()), default=0.0)
        lag = time.monotonic() - max(oldest, self._recorder.resumed_at)
        self._recorder.record("mirror", Result("stale", f"{lag:.0f} s behind") if lag > MAX_LAG else Result())
        problem = self._beats.problem
        self._recorder.record("mirror's status", Result("out of sync", str(problem)) if problem else Result())

    async def _publish_document(self, size: str) -> None:
        """Store a document and then announce it, as for the invalidation of a cache."""
        version = next(self._versions)
        key, session = f"app/document/{size}/{version % 10}", None
        with self._recorder.measure(f"put of a {size} document"):
            session = await self._client.kv.put(key, make_value(version, SIZES[size]))
        if session is not None:
            await self._announce({"key": key, "size": size, "version": version, "session": str(session)})

    async def _announce(self, message: dict[str, object]) -> None:
        async with self._publishing:  # so that the numbers are in the order of publication
            with self._recorder.measure("publish"):
                numbered = message | {"number": next(self._announcements), "at": time.monotonic()}
                await self._client.event.publish("app/news", json.dumps(numbered))

    async def _follow_events(self) -> None:
        latest = 0
        async for received in self._client.event.subscribe("app/news"):
            if received.event is not None:
                latest = max(latest, self._on_event(received.event, latest))
            elif received.reset_cause:
                self._recorder.record("subscription", Result("reset", received.reset_cause.name))

    def _on_event(self, event: Event, latest: int) -> int:
        message = event.json()
        is_late = message["number"] <= latest
        self._recorder.record("subscription", Result("out of order" if is_late else ""), message["at"])
        if "key" in message:
            self._recorder.start_call(self._read_document(message))
        return message["number"]

    async def _read_document(self, message: dict) -> None:
        async def read(client: AsyncClient, activity: str) -> None:
            with self._recorder.measure(activity) as result:
                found = await client.kv.get(message["key"], default="0")
                result.problem = "stale" if int(found.value[:8]) < message["version"] else ""

        await read(self._client, f"get of a {message['size']} document after its event")
        self._reader.session = Session.parse(message["session"])
        await read(self._reader, "get with the writer's session")

    async def _publish_batch(self, size: str) -> None:
        version = next(self._versions)
        batch = {f"app/batch/{size}/{key}": make_value(version, SIZES[size] // BATCH_KEYS) for key in range(BATCH_KEYS)}
        with self._recorder.measure(f"put of a {size} batch"):
            await self._client.kv.put_many(batch)

    def _on_batch_change(self, key: str, _value: object) -> None:
        size = key.split("/")[2]
        if size not in self._changed_batches:
            self._changed_batches.add(size)
            self._recorder.start_call(self._reload_batch(size))

    async def _reload_batch(self, size: str) -> None:
        """Read a batch again after a change, as an application reloads its configuration."""
        prefix = f"app/batch/{size}/"
        with self._recorder.measure(f"listing of a {size} batch") as result:
            found = find_tear([entry.value async for entry in self._client.kv.list(prefix)])
            result.problem, result.detail = found.problem, found.detail
        mirrored = [value for key, value in self._batches.items() if key.startswith(prefix)]
        self._recorder.record(f"mirror of a {size} batch", find_tear(mirrored))
        self._changed_batches.discard(size)
