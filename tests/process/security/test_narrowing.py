"""A token sees its own part: listings and watches are narrowed to all of its prefixes."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from google.protobuf.message_factory import GetMessageClass

from gossip_grpc import AsyncClient, Node, PermissionDeniedError
from gossip_grpc.client.operations.locks import acquire_lock
from gossip_grpc.gen.gossip.v1 import common_pb2, kv_pb2, lock_pb2
from gossip_grpc.node.server.access import certificates
from gossip_grpc.node.server.servicers import history
from gossip_grpc.node.server.transport.listeners import CLIENT_SERVICES
from gossip_grpc.process.security.access import Role
from tests.node.web.conftest import browser, page
from tests.process.security.test_access import TOKENS, access, of_role, serving
from tests.support.nodes import config, read_into, until
from tests.support.processes import DEADLINE
from tests.support.timing import shorten

__all__ = ["browser", "page"]

OWN = ["b-mine1", "b-mine2", "d-mine3"]
FOREIGN = ["a-foreign", "c-foreign", "e-foreign"]

LISTINGS = {
    f"{service.name}/{method.name}": method
    for service in CLIENT_SERVICES
    for method in service.methods
    if method.GetOptions().Extensions[common_pb2.rule].right in (common_pb2.RIGHT_READ_PREFIX, common_pb2.RIGHT_RESOLVE)
    and method.name not in ("Resolve", "ListMachineChecks")  # a machine has no prefix
}
"""Taken from the schema, so that a new method is tested too."""

REQUIRED_FIELDS: dict[str, dict[str, Any]] = {"CounterService/ListWindow": {"window": {"seconds": 31_536_000}}}


async def write_everything(node: Node, names: list[str]) -> None:
    for name in names:
        await node.kv.put(name, "v")
        await node.counter.add(name, 1)
        await node.counter.add(name, 1, window=31_536_000)
        await node.set.add(name, "element")
        await node.renew(name, 80, ttl=600)
        await node.start_maintenance(name, 81, reason="why")
        request = partial(lock_pb2.LockServiceLockRequest, name=name, holder="test", ttl={"seconds": 60})
        await node.run(acquire_lock(request, 30))


def allow(directory: Path, *prefixes: str) -> str:
    return access(directory / "access.toml", of_role(Role.READ, prefixes=list(prefixes)))


@pytest.fixture
async def shared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Node, grpc.aio.Channel]]:
    shorten(monkeypatch, certificates, "CREDENTIALS_POLL_INTERVAL", 0.02)
    async with (
        serving(access_file=allow(tmp_path, "b-", "bb-", "d-"), history_prefixes="*") as node,
        grpc.aio.insecure_channel(node.client_address) as channel,
    ):
        await write_everything(node, OWN + FOREIGN)
        yield node, channel


def call(channel: grpc.aio.Channel, name: str, **fields: Any) -> Any:
    method = LISTINGS[name]
    request: Any = GetMessageClass(method.input_type)(**REQUIRED_FIELDS.get(name, {}), **fields)
    create: Any = channel.unary_stream if method.server_streaming else channel.unary_unary
    send = create(f"/gossip.v1.{name}", type(request).SerializeToString, GetMessageClass(method.output_type).FromString)
    return send(request, metadata=[("authorization", f"Bearer {TOKENS[Role.READ]}")], timeout=DEADLINE)


async def read_until(stream: Any, text: str) -> list[Any]:
    responses = [await stream.read()]
    while text not in str(responses[-1]):
        responses.append(await stream.read())
    return responses


async def count_keys(channel: grpc.aio.Channel, name: str, page_size: int) -> list[int]:
    """Read all pages of a listing, and return how often each key is in them."""
    pages = [await call(channel, name, page_size=page_size)]
    while token := pages[-1].next_page_token:
        pages.append(await call(channel, name, page_size=page_size, page_token=token))
    return ["".join(map(str, pages)).count(f'"{key}"') for key in OWN + FOREIGN]


@pytest.mark.parametrize("history_page_seconds", [0, 60])
async def test_every_listing_has_all_of_a_tokens_prefixes_and_nothing_else(
    shared: tuple[Node, Any], history_page_seconds: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, channel = shared
    monkeypatch.setattr(history, "MAX_PAGE_SECONDS", history_page_seconds)
    async with Node(config("b", node)) as peer:  # its writes displace the node's, which the history lists
        await peer.wait_ready()
        for key in FOREIGN + OWN:
            await peer.kv.put(key, "later")
        async with asyncio.timeout(DEADLINE):
            while (await count_keys(channel, "HistoryService/ListDisplaced", 100))[:3] != [1, 1, 1]:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    for name in (name for name, method in LISTINGS.items() if not method.server_streaming):
        each = 2 if name == "HistoryService/ListChanges" else 1
        for page_size in (1, 2, 100):
            assert await count_keys(channel, name, page_size) == [each] * 3 + [0] * 3, (name, page_size)


async def test_every_watch_has_all_of_a_tokens_prefixes_and_nothing_else(shared: tuple[Node, Any]) -> None:
    node, channel = shared
    streams = {name: call(channel, name) for name, method in LISTINGS.items() if method.server_streaming}
    seen = {name: await read_until(stream, OWN[-1]) for name, stream in streams.items()}
    await write_everything(node, ["c-foreign-later", "b-later"])
    for name, stream in streams.items():
        text = "".join(map(str, seen[name] + await read_until(stream, "b-later")))
        assert all(key in text for key in OWN), name
        assert "foreign" not in text, name


async def test_every_watch_ends_when_its_token_loses_a_prefix(shared: tuple[Node, Any], tmp_path: Path) -> None:
    streams = [call(shared[1], name) for name, method in LISTINGS.items() if method.server_streaming]
    for stream in streams:
        await stream.read()
    allow(tmp_path, "b-", "bb-")
    for stream in streams:
        with pytest.raises(grpc.aio.AioRpcError, match="may no longer read all"):
            await read_until(stream, "never")


async def test_only_a_watch_that_gains_keys_is_told_to_resume(shared, tmp_path):
    node, channel = shared
    streams = [call(channel, name) for name, method in LISTINGS.items() if method.server_streaming]
    unaffected = call(channel, "KeyValueService/Watch", prefix="d")
    for stream in (*streams, unaffected):
        await stream.read()
    allow(tmp_path, "b-", "bb-", "c-", "d-")
    for stream in streams:
        with pytest.raises(grpc.aio.AioRpcError, match=r"UNAVAILABLE\s.*may now read more"):
            await read_until(stream, "never")
    await node.kv.put("d-later", "v")
    await read_until(unaffected, "d-later")


async def test_a_watch_starts_over_when_its_only_prefix_is_replaced(shared, tmp_path):
    watch = call(shared[1], "KeyValueService/Watch", prefix="d")
    token = (await read_until(watch, "CURRENT"))[-1].resume_token
    allow(tmp_path, "dd-")
    with pytest.raises(grpc.aio.AioRpcError, match="may no longer read all"):
        await watch.read()
    first = await call(shared[1], "KeyValueService/Watch", prefix="d", resume_token=token).read()
    assert first.kind == kv_pb2.KEY_VALUE_EVENT_KIND_RESET


@pytest.mark.long
async def test_a_subscription_gains_a_topic_although_it_loses_another(shared, tmp_path):
    node, messages = shared[0], []
    async with AsyncClient(node.client_address, token=TOKENS[Role.READ]) as client:
        reader = asyncio.create_task(read_into(messages, client.event.subscribe("b-news", "d*")))
        await until(lambda: messages)
        allow(tmp_path, "d-", "dd-")
        await until(lambda: [one.kind for one in messages].count("current") > 1)
        for topic in ("b-news", "dd-news"):
            await node.event.publish(topic, "")
        await until(lambda: any(one.event for one in messages))
        reader.cancel()
    assert [one.event.topic for one in messages if one.event] == ["dd-news"]


async def test_a_subscriber_is_told_of_a_gap_when_it_loses_a_topic_and_ends_with_its_last(shared, tmp_path):
    async with (
        AsyncClient(shared[0].client_address, token=TOKENS[Role.READ]) as client,
        client.event.subscribe("b-news", "d-news") as events,
    ):
        assert (await events.read(DEADLINE)).kind == "current"
        allow(tmp_path, "d-")
        assert (await events.read(DEADLINE)).reset_cause == "events_may_be_lost"
        assert (await events.read(DEADLINE)).kind == "current"
        allow(tmp_path, "other-")
        with pytest.raises(PermissionDeniedError):
            await events.read(DEADLINE)


@pytest.mark.parametrize("first", ["b-news", "b*"])
@pytest.mark.parametrize("added", [["c-news"], ["c-*"], ["d-news", "c-news"]])
async def test_a_resume_token_does_not_hide_that_an_added_topic_is_forbidden(shared, first, added):
    async with AsyncClient(shared[0].client_address, token=TOKENS[Role.READ]) as client:
        async with client.event.subscribe(first) as events:
            token = (await events.read(DEADLINE)).token
        with pytest.raises(PermissionDeniedError, match="c-"):
            await client.event.subscribe(first, *added, token=token).read(DEADLINE)


async def test_a_narrowed_subscription_resumes_without_a_gap_or_a_foreign_event(shared, tmp_path):
    node = shared[0]
    async with AsyncClient(node.client_address, token=TOKENS[Role.READ]) as client:
        async with client.event.subscribe("b-news", "d*") as events:
            allow(tmp_path, "d-")
            *_, current = [await events.read(DEADLINE) for _ in ("current", "reset", "current")]
        for topic in ("b-news", "dd-news", "d-news"):
            await node.event.publish(topic, "")
        for topics, token in [(["b-news", "d*"], current.token)]:
            async with client.event.subscribe(*topics, token=token) as events:
                messages = [await events.read(DEADLINE) for _ in range(2)]
            assert {one.event.topic if one.event else one.kind for one in messages} == {"current", "d-news"}


async def test_a_subscription_to_a_pattern_gets_no_event_of_a_prefix_that_it_has_lost(shared, tmp_path):
    node, messages = shared[0], []
    async with AsyncClient(node.client_address, token=TOKENS[Role.READ]) as client:
        reader = asyncio.create_task(read_into(messages, client.event.subscribe("b*")))
        await until(lambda: messages)
        allow(tmp_path, "bb-")
        await until(lambda: [one.kind for one in messages].count("current") > 1)
        for topic in ("b-news", "bb-news"):
            await node.event.publish(topic, "")
        await until(lambda: any(one.event for one in messages))
        reader.cancel()
    assert [one.event.topic for one in messages if one.event] == ["bb-news"]


async def test_a_watch_resumes_unless_its_token_has_other_prefixes(shared: tuple[Node, Any], tmp_path: Path) -> None:
    _, channel = shared
    watch = "KeyValueService/Watch"
    token = (await read_until(call(channel, watch), "CURRENT"))[-1].resume_token
    assert (await call(channel, watch, resume_token=token).read()).kind == kv_pb2.KEY_VALUE_EVENT_KIND_CURRENT

    async def list_keys() -> list[str]:
        return [entry.key for entry in (await call(channel, "KeyValueService/List")).entries]

    for prefixes, keys in ((("b-", "c-", "d-"), [*OWN[:2], "c-foreign", OWN[2]]), (("d-",), OWN[2:])):
        allow(tmp_path, *prefixes)
        async with asyncio.timeout(DEADLINE):
            while await list_keys() != keys:  # noqa: ASYNC110  there is no event to wait for
                await asyncio.sleep(0.01)
        first, *snapshot, _ = await read_until(call(channel, watch, resume_token=token), "CURRENT")
        assert (first.kind, [each.key for each in snapshot]) == (kv_pb2.KEY_VALUE_EVENT_KIND_RESET, keys)


@pytest.mark.long
async def test_the_web_ui_shows_a_token_its_own_part(shared: tuple[Node, Any], page: Any) -> None:
    await page.goto(f"http://{shared[0].http_address}/")
    await page.get_by_label("Token").fill(TOKENS[Role.READ])
    await page.get_by_role("button", name="Continue").click()
    for view in ("Services", "Keys", "Counters", "Sets"):
        await page.get_by_role("link", name=view).click()
        await page.get_by_text(f"3 {view.lower()}").wait_for()
        text = await page.locator("body").inner_text()
        assert [key for key in OWN + FOREIGN if key in text] == OWN, view


async def test_large_values_of_several_prefixes_are_paged(shared: tuple[Node, Any]) -> None:
    node, channel = shared
    keys = [f"{prefix}large{number}" for prefix in ("b-", "bb-", "d-") for number in range(12)]
    for key in keys:
        await node.kv.put(key, bytes(200_000))
    pages = [await call(channel, "KeyValueService/List")]
    while token := pages[-1].next_page_token:
        pages.append(await call(channel, "KeyValueService/List", page_token=token))
    assert len(pages) > 1
    assert [entry.key for page in pages for entry in page.entries] == sorted(keys + OWN)
