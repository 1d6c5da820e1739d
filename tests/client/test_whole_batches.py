"""Listings, watches, mirrors and templates show an atomic batch as a whole."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent import futures
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path

import pytest

from gossip_grpc import Node
from gossip_grpc.cli.watching import print_events
from gossip_grpc.client import (
    AsyncClient,
    AsyncMirror,
    Client,
    Dot,
    Entry,
    InvalidArgumentError,
    KeyValueEvent,
    KeyValueEventKind,
    Origin,
)
from gossip_grpc.client.streaming.mirror_contents import AcknowledgedWrite, MirrorContents
from gossip_grpc.node.calls import pages
from tests.cli.test_template import content, running, until_written
from tests.node.web.test_calls import KV, call
from tests.support.nodes import take, until
from tests.support.ports import closed_port


def release(number: int, keys: int = 20, prefix: str = "config/") -> dict[str, str]:
    return {f"{prefix}{key:03}": str(number) for key in range(keys)}


async def test_a_page_is_a_snapshot_although_reading_it_yields(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    async def write_releases() -> None:
        for number in range(1, 1000):
            await node.kv.put_many(release(number))

    monkeypatch.setattr(pages, "LIST_BATCH_SIZE", 1)
    await node.kv.put_many(release(0))
    writing = asyncio.create_task(write_releases())
    values = {entry.value async for entry in node.kv.list()}
    latest = await node.kv.get("config/000")
    writing.cancel()
    assert len(values) == 1
    assert latest.value not in values


@pytest.mark.parametrize(("size", "count"), [(400_000, 7), (1 << 20, 3)])
async def test_pages_that_are_cut_by_size_list_every_key(node: Node, size: int, count: int) -> None:
    await node.kv.put_many({str(key): bytes(size) for key in range(count)})
    assert [entry.key async for entry in node.kv.list()] == [str(key) for key in range(count)]


async def test_a_watch_marks_the_last_change_of_a_batch_that_has_its_prefix(node: Node) -> None:
    async with AsyncClient(node.client_address) as client, aclosing(client.kv.watch("a/")) as events:
        async with aclosing(client.kv.watch()) as everything:
            await take(events, 1), await take(everything, 1)
            await client.kv.put_many({"a/1": "v", "b/1": "v", "a/2": "v", "b/2": "v"})
            await client.kv.put("a/3", "v")
            assert [event.batch_continues for event in await take(everything, 5)] == [True, True, True, False, False]
        assert [(event.key, event.batch_continues) for event in await take(events, 3)] == [
            ("a/1", True),
            ("a/2", False),
            ("a/3", False),
        ]


async def test_a_watch_that_resumes_within_a_large_batch_gets_the_rest_before_current(node: Node) -> None:
    async with aclosing(node.kv.watch()) as events:
        await take(events, 1)
        await node.kv.put_many(dict.fromkeys(release(0, 100), "v" * 2600))
        token = (await take(events, 3))[-1].token
    async with aclosing(node.kv.watch(token=token)) as events:
        *changes, current = await take(events, 98)
    assert [event.batch_continues for event in changes] == [True] * 96 + [False]
    assert current.kind == "current"
    answer = await call(node, f"{KV}/Watch", {"resume_token": changes[-3].token}, connect_timeout_ms="1000")
    lines = [json.loads(line) for line in answer.text.splitlines()[:2]]
    assert [line.get("batchContinues", False) for line in lines] == [True, False]


async def test_the_callbacks_of_a_mirror_see_the_whole_batch(node: Node) -> None:
    calls: list[object] = []

    async def on_batch(changes: dict[str, object]) -> None:
        calls.append(changes)

    await node.kv.put_many({"old": "v", "same": "v"})
    async with (
        AsyncClient(node.client_address) as client,
        client.kv.mirror("", lambda key, _: calls.append((key, dict(mirror))), on_batch=on_batch) as mirror,
    ):
        await node.kv.put_many({"new": "1", "same": "v", "old": "2"})
        await node.kv.delete("old")
        await until(lambda: len(calls) == 5)
    whole = {"new": "1", "same": "v", "old": "2"}
    assert calls[:3] == [("new", whole), ("old", whole), {"new": "1", "old": "2"}]
    assert calls[3:] == [("old", {"new": "1", "same": "v"}), {"old": None}]


class InterruptedWatch:
    """A node's watch that starts over after the first change of a batch, as when its node is lost."""

    def __init__(self, node: Node) -> None:
        self._node = node

    async def stream(self, _: object) -> AsyncIterator[KeyValueEvent]:
        async with aclosing(self._node.kv.watch()) as events:
            yield (current := await anext(events))
            yield await anext(events)
        yield replace(current, kind=KeyValueEventKind.RESET)
        await self._node.kv.delete("config/000")
        async with aclosing(self._node.kv.watch()) as events:
            async for event in events:
                yield event


async def test_a_mirror_discards_the_start_of_a_batch_when_its_watch_starts_over(node: Node) -> None:
    batches: list[object] = []
    async with AsyncMirror(InterruptedWatch(node), "", None, on_batch=batches.append):
        await node.kv.put_many(release(1, 3))
        await until(lambda: batches)
    assert batches == [{"config/001": "1", "config/002": "1"}]


@pytest.mark.parametrize("is_own_write", [False, True])
def test_another_thread_never_reads_a_part_of_a_batch(is_own_write: bool) -> None:
    contents, dot = MirrorContents(), Dot(Origin("a", 1), 1)
    reads = [contents.copy, contents.__len__, lambda: contents.get("b"), lambda: len(contents.copy_replica()[0])]
    results = []

    def pause_halfway(make_change: Callable[[str], object]) -> Iterator[object]:
        yield make_change("a")
        results.extend(map(threads.submit, reads))
        futures.wait(results, 0.1)  # reads that do not wait for the rest finish meanwhile
        yield make_change("b")

    with futures.ThreadPoolExecutor(len(reads)) as threads:
        if is_own_write:
            contents.add_writes(pause_halfway(lambda key: AcknowledgedWrite(key, "v", dot, 1, 0.0)))
        else:
            put = KeyValueEvent(KeyValueEventKind.PUT, "", Entry("", "v", dot, 1), None, dot, 1, "", "")
            contents.apply_batch(pause_halfway(lambda key: replace(put, key=key)))
    assert [result.result() for result in results] == [{"a": "v", "b": "v"}, 2, "v", 0 if is_own_write else 2]


async def test_a_blocking_mirror_reports_a_batch_once(node: Node) -> None:
    batches: list[object] = []
    with Client(node.client_address) as client, await asyncio.to_thread(client.kv.mirror, on_batch=batches.append):
        await node.kv.put_many(release(1))
        await until(lambda: batches)
    assert batches == [release(1)]


def test_a_batch_callback_is_checked_before_the_mirror_starts() -> None:
    async def asynchronous(_: object) -> None: ...

    with Client(closed_port()) as client:
        for callback, problem in ((lambda _key, _value: None, "one argument"), (asynchronous, "is asynchronous")):
            with pytest.raises(InvalidArgumentError, match=f"on_batch .*{problem}"):
                client.kv.mirror(on_batch=callback)


WITH_LATE_WATCH = """
import sys, time
from gossip_grpc.cli import main, template_sources
from gossip_grpc.client.streaming.mirror_contents import BatchCollector

def add_late(collector, event, add=BatchCollector.add_event):
    if event.key == "config/z":
        time.sleep(0.2)
    return add(collector, event)

BatchCollector.add_event = add_late
template_sources.BATCH_SKEW *= 10
del sys.argv[1:4]  # python -m gossip_grpc
main()
"""
"""Runs the command with one watch always late. The tolerance is scaled, because a loaded machine exceeds its 0.1 s."""


@pytest.mark.long
@pytest.mark.parametrize(
    "template",
    [
        "{{ keys('config/').values() | unique | join(' ') }}",
        "{{ [keys('config/0').values() | list, [key('config/z')]] | sum(start=[]) | unique | join(' ') }}",
    ],
    ids=["one watch", "two watches"],
)
async def test_a_template_never_renders_a_part_of_a_batch(node: Node, tmp_path: Path, template: str) -> None:
    out, log = tmp_path / "out", tmp_path / "log"
    await node.kv.put_many({"config/z": "0"} | release(0, 99))
    wrapper = (sys.executable, "-c", WITH_LATE_WATCH)
    async with running(node, template + "\n", out, "--exec", f"sh -c 'cat {out} >> {log}'", before=wrapper):
        await until_written(log, lambda text: text == "0\n")
        for number in range(1, 11):
            await node.kv.put_many({"config/z": str(number)} | release(number, 99))
            await until_written(log, lambda text: text.endswith(f"\n{number}\n"))  # noqa: B023  awaited in this pass
    assert content(log).splitlines() == list(map(str, range(11)))


def test_the_watch_command_marks_changes_whose_batch_continues(capsys: pytest.CaptureFixture[str]) -> None:
    last = KeyValueEvent(KeyValueEventKind.DELETED, "k", None, "v", None, 1, "", "")
    print_events([replace(last, batch_continues=True), last], as_json=False, about=lambda _: "k", facts=lambda _: {})
    assert [line.endswith("batch continues") for line in capsys.readouterr().out.splitlines()] == [True, False]
