"""Every duration argument works at its smallest and largest values, or is rejected at once."""

import asyncio
import math
import sys
from collections.abc import Awaitable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from gossip_grpc import AsyncClient, Client, DeadlineError, InvalidArgumentError, Node, UnavailableError
from gossip_grpc.cli.root import root
from gossip_grpc.client import Check, Item
from gossip_grpc.client.transport.pipeline import routing
from gossip_grpc.process.security.cluster_key import new_key
from tests.cli.test_short_lived import command
from tests.client.facade import CALLERS, Facade, running
from tests.support.nodes import config
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT

TINY = (5e-324, 1e-10, 1e-4)
HUGE = (2**31, 1e10, 2**53 - 1, 2**63, sys.float_info.max, 10**400)


@pytest.mark.parametrize("kind", CALLERS)
async def test_a_stored_duration_never_becomes_forever_or_the_default(kind: type) -> None:
    async with running(kind, config()) as caller, asyncio.timeout(DEADLINE):
        api = caller.api
        with_minimum = [
            lambda seconds: api.kv.put("key", "value", ttl=seconds),
            lambda seconds: api.kv.put_many([Item("item", "value", ttl=seconds)]),
            lambda seconds: api.set.add("set", "element", ttl=seconds),
            lambda seconds: api.renew("web", 80, ttl=seconds),
            lambda seconds: api.renew("web", 80, check=Check(f"tcp://{closed_port()}", interval=seconds)),
            lambda seconds: api.renew("web", 80, check=Check(f"tcp://{closed_port()}", timeout=seconds)),
        ]
        rounded_up = [
            lambda seconds: api.counter.add("hits", window=seconds),
            lambda seconds: api.counter.add("hits", window=1, keep=seconds),
            lambda seconds: api.counter.get("hits", window=seconds),
            lambda seconds: api.counter.reset("hits", window=seconds),
            lambda seconds: api.counter.limit("rate", 1, window=seconds),
        ]
        for seconds in (*HUGE, timedelta.max, math.inf, math.nan, -5e-324):
            for call in (*with_minimum, *rounded_up):
                with pytest.raises(InvalidArgumentError):
                    await call(seconds)
        for seconds in (*TINY, timedelta.resolution):
            for call in with_minimum:
                with pytest.raises(InvalidArgumentError):
                    await call(seconds)
            for call in rounded_up:
                await call(seconds)
        assert await api.counter.get("hits") == 0


@pytest.mark.long
@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize("seconds", [5e-324, 1e-4, 1e10, 10**400], ids=lambda seconds: str(seconds)[:12])
async def test_a_timeout_holds_on_a_new_and_on_a_connected_client(
    node: Node, kind: type, seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:

    async def read_first(opening: Awaitable[Any]) -> None:
        async with await opening as stream:
            await stream.read(seconds)

    async def enter(opening: Awaitable[Any]) -> None:
        async with await opening:
            pass

    await node.kv.put("key", "value")
    for call in (
        lambda api: api.kv.get("key"),
        lambda api: api.counter.add("hits"),
        lambda api: api.event.publish("topic", "text"),
        lambda api: api.kv.put_many({"key": "value"}),
        lambda api: read_first(api.kv.list()),
        lambda api: read_first(api.kv.watch(reconnect=seconds)),
        lambda api: enter(api.kv.mirror()),
        lambda api: enter(api.register("web", 80)),
        lambda api: enter(api.register("web", 80, wait=seconds)),
    ):
        client = Facade(kind(node.client_address, timeout=seconds), is_blocking=kind is Client)
        async with asyncio.timeout(DEADLINE), client as api:
            for is_connected in (False, True):
                monkeypatch.setattr(routing, "MIN_CONCURRENT_CALLS", 1 if is_connected else 2)  # 1 pipelines them
                with suppress(*(DeadlineError, UnavailableError, TimeoutError) if seconds < 1 else ()):
                    await call(api)
                for _ in range(4):
                    await api.kv.get("key", timeout=DEADLINE)


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize("seconds", TINY[::2])
async def test_a_tiny_wait_ends_although_nothing_arrives(kind: type, seconds: float) -> None:
    async with running(kind, config()) as caller, asyncio.timeout(DEADLINE):
        async with await caller.api.register("web", 80) as registration:
            await registration.drain(seconds)
        async with await caller.api.kv.watch(reconnect=seconds) as watch:
            await watch.read(DEADLINE)
            with pytest.raises(TimeoutError):
                await watch.read(seconds)
            await caller.node.stop()
            with pytest.raises((DeadlineError, UnavailableError)):
                await watch.rest()
        with pytest.raises((DeadlineError, UnavailableError)):
            await caller.api.status(timeout=seconds)
        async with await caller.api.kv.mirror(wait=seconds) as mirror:
            assert mirror.raw.problem


@pytest.mark.parametrize("seconds", ["1e12", "1e308"])
async def test_commands_accept_or_reject_huge_durations(node: Node, seconds: str, tmp_path: Path) -> None:
    for line in ("health --timeout", "status --timeout"):
        assert (await command(node, f"{line} {seconds}")).exit_code == 0
    key = tmp_path / "key"
    key.touch(0o600)
    key.write_text(new_key())
    result = CliRunner().invoke(root, ["key", "client", str(tmp_path), f"--cluster-key-file={key}", "--valid", seconds])
    assert (result.exit_code, "year 9999" in result.output) == (2, True)


async def test_an_upload_that_grpc_cancels_raises_a_client_error(node, monkeypatch):
    def fail(_):
        raise OSError("gRPC handles this like a write after the deadline")
        yield

    monkeypatch.setattr("gossip_grpc.client.calls.RequestStream.from_start", fail)
    async with AsyncClient(node.client_address, timeout=CALL_TIMEOUT) as client:
        with pytest.raises(UnavailableError, match="interrupted"):
            await client.kv.put_many({"key": "value"})
