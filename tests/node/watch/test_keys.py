"""Watching registers, counters and sets: snapshots, changes, resume tokens, log retention and slow watchers."""

import asyncio
import random
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from functools import partial
from typing import Any, NamedTuple

import grpc.aio
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip_grpc.client import (
    AsyncClient,
    Client,
    Counter,
    CounterEvent,
    CounterEventKind,
    DeadlineError,
    Dot,
    InvalidArgumentError,
    KeyValueEvent,
    KeyValueEventKind,
    ResourceExhaustedError,
    Session,
    SetEvent,
    SetEventKind,
    UnavailableError,
)
from gossip_grpc.client import Origin as ClientOrigin
from gossip_grpc.core.crdt import or_set
from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.model.records import Lease, Member, Origin, Record, Value, value_of
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.errors import LimitError, LocalError, Reason
from gossip_grpc.gen.gossip.v1 import (
    cluster_pb2,
    cluster_pb2_grpc,
    common_pb2,
    counter_pb2,
    kv_pb2,
    kv_pb2_grpc,
    set_pb2,
)
from gossip_grpc.node.calls import session_waits
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.node.server.transport import listeners
from gossip_grpc.node.watch import key_log, key_views
from gossip_grpc.node.watch import log as watching
from gossip_grpc.node.watch.cursor import MAX_WATCHER_LAG
from gossip_grpc.node.watch.feeds import Interest
from gossip_grpc.node.watch.key_log import KeyLog
from gossip_grpc.node.watch.key_views import CounterView, KeyValueView, SetView
from gossip_grpc.node.watch.log import WatchLog
from gossip_grpc.node.watch.quota import Watchers
from gossip_grpc.node.wire.common import encode_timestamp
from tests.support.nodes import agree, config, read_into, take, until
from tests.support.processes import DEADLINE
from tests.support.samples import B, new_engine, register
from tests.support.timing import shorten
from tests.support.work import count_work

Response = (
    kv_pb2.KeyValueServiceWatchResponse | counter_pb2.CounterServiceWatchResponse | set_pb2.SetServiceWatchResponse
)
NAMES: dict[type, tuple[Any, str]] = {
    kv_pb2.KeyValueServiceWatchResponse: (kv_pb2.KeyValueEventKind, "KEY_VALUE_EVENT_KIND_"),
    counter_pb2.CounterServiceWatchResponse: (counter_pb2.CounterEventKind, "COUNTER_EVENT_KIND_"),
    set_pb2.SetServiceWatchResponse: (set_pb2.SetEventKind, "SET_EVENT_KIND_"),
}


class Watched:
    """The change log of an engine for node a, without a network."""

    def __init__(self, most: int = 10) -> None:
        self.engine = new_engine()
        self.store = self.engine.store
        self.watchers = Watchers(most, life=1)
        self.changes = KeyLog(self.engine, self.watchers)

    def put(self, key: str, value: Value = "v", **lease: Any) -> None:
        self.engine.writes.put(key, value, 1.0, **lease)

    def merge(self, *records: Record) -> None:
        self.store.merge(records, 1.0)

    def log_long_ago(self) -> None:
        log = self.changes.log
        for update in self.store.changes.take_updates():
            log.add(update, 0, float("-inf"), log.feeds.matching(type(update), update.key))

    def kv(self, prefix: str = "", token: str = "") -> AsyncGenerator[kv_pb2.KeyValueServiceWatchResponse]:
        return self.changes.watch(KeyValueView(self.store, prefix), token)

    def counters(self, prefix: str = "", token: str = "") -> AsyncGenerator[Any]:
        return self.changes.watch(CounterView(self.store, prefix), token)

    def sets(self, prefix: str = "", token: str = "") -> AsyncGenerator[Any]:
        return self.changes.watch(SetView(self.store, prefix), token)


async def take_until[T](stream: AsyncGenerator[T], last: Callable[[T], bool]) -> list[T]:
    taken = []
    async with asyncio.timeout(DEADLINE):
        async for item in stream:
            taken.append(item)
            if last(item):
                break
    return taken


def is_current(event: Any) -> bool:
    return bool(event.kind in (KeyValueEventKind.CURRENT, CounterEventKind.CURRENT, SetEventKind.CURRENT))


def word(response: Response) -> str:
    enum, start = NAMES[type(response)]
    name: str = enum.Name(response.kind)
    return name.removeprefix(start).lower()


def told(responses: list[Any]) -> list[str]:
    """Summarize each response, with values shown as old>new."""
    lines = []
    for one in responses:
        if isinstance(one, kv_pb2.KeyValueServiceWatchResponse):
            old = one.old_value.text if one.HasField("old_value") else ""
            new = one.entry.value.text if one.HasField("entry") else ""
            lines.append(f"{word(one)} {one.key} {old}>{new}" if one.key else word(one))
        elif isinstance(one, counter_pb2.CounterServiceWatchResponse):
            lines.append(
                f"{word(one)} {one.counter.key} {one.old_counter.value}>{one.counter.value}"
                if one.counter.key
                else word(one)
            )
        else:
            lines.append(f"{word(one)} {one.key} {one.element.text}" if one.key else word(one))
    return lines


# Events


async def test_a_register_watch_sends_a_snapshot_and_then_changes() -> None:
    watched = Watched()
    watched.put("a1", "x")
    watched.put("b1", "y")
    async with aclosing(watched.kv("a")) as stream:
        first = await take(stream, 2)
        assert told(first) == ["snapshot a1 >x", "current"]
        assert [bool(one.resume_token) for one in first] == [False, True]
        assert first[-1].cause == "these are all entries"
        watched.put("a1", "z")
        watched.put("a1", "z")
        watched.put("b1", "z")
        watched.engine.writes.delete("a1", 2.0)
        watched.put("a2", "n")
        assert told(await take(stream, 4)) == ["put a1 x>z", "put a1 z>z", "deleted a1 z>", "put a2 >n"]


async def test_an_event_has_the_write_id_the_clock_and_the_new_entry() -> None:
    watched = Watched()
    watched.put("k", "old")
    async with aclosing(watched.kv()) as stream:
        await take(stream, 2)
        watched.merge(register("k", b"new", B, 7, clock=900))
        [event] = await take(stream, 1)
        dot = common_pb2.Dot(origin=common_pb2.Origin(node_id="b", generation=1), sequence=7)
        assert (event.dot, event.clock, event.entry.dot, event.entry.clock) == (dot, 900, dot, 900)
        assert (event.old_value.text, event.entry.value.data) == ("old", b"new")


async def test_expired_hidden_and_shown_values_have_their_own_event_kinds() -> None:
    watched = Watched()
    watched.store.wall_offset = 0.0
    async with aclosing(watched.kv()) as stream:
        await take(stream, 1)
        watched.put("t", "v", ttl=5_000)
        watched.put("e", "v", node_bound=True)
        watched.store.leases.set_down("a", 2.0, down=True)
        watched.store.leases.set_down("a", 3.0, down=False)
        watched.store.expire(10.0)
        events = await take(stream, 5)
    assert told(events) == ["put t >v", "put e >v", "hidden e v>", "shown e >v", "expired t v>"]
    assert events[0].entry.expire_time == encode_timestamp(6_000)
    assert events[1].entry.node_bound
    assert {event.dot.sequence for event in events[1:4]} == {events[1].dot.sequence}


async def test_a_value_that_arrives_expired_or_hidden_is_not_reported_as_deleted() -> None:
    watched = Watched()
    watched.store.wall_offset = 0.0
    watched.put("t", "v")
    watched.put("e", "v")
    async with aclosing(watched.kv()) as stream:
        await take(stream, 3)
        watched.merge(register("t", None, B, 1, 900), register("e", None, B, 2, 900))
        watched.put("t", "v")
        watched.put("e", "v")
        await take(stream, 4)
        gone = Origin("gone", 1)
        over, abandoned = register("t", "w", B, 3, 990), register("e", "w", gone, 1, 990)
        over.content, abandoned.content = Lease("w", 500, False), Lease("w", 0, True)
        watched.merge(over, abandoned)
        assert told(await take(stream, 2)) == ["expired t v>", "hidden e v>"]


async def test_a_value_dropped_by_a_full_sync_is_reported_as_deleted_even_with_a_ttl() -> None:
    watched = Watched()
    watched.store.wall_offset = 0.0
    lease = register("k", None, B)
    lease.content = Lease("v", 60_000)
    watched.merge(lease)
    async with aclosing(watched.kv()) as stream:
        await take(stream, 2)
        sender = Engine(Origin("c", 1), Member(0, "c:1"), EngineSettings(), random.Random(1), 0.0).store
        sender.coverage.add(B, 1)
        watched.store.complete_delta(sender.delta(watched.store.digest()), received=Coverage())
        assert told(await take(stream, 1)) == ["deleted k v>"]


async def test_a_counter_watch_sends_values_and_their_changes() -> None:
    watched = Watched()
    watched.engine.writes.add("c1", 5, 1.0)
    watched.engine.writes.add("d1", 5, 1.0)
    async with aclosing(watched.counters("c")) as stream:
        assert told(await take(stream, 2)) == ["snapshot c1 0>5", "current"]
        watched.engine.writes.add("c1", -2, 1.0)
        watched.engine.writes.add("d1", 1, 1.0)
        watched.engine.writes.reset("c1", 1.0)
        watched.engine.writes.add("c2", 2**63 - 1, 1.0)
        events = await take(stream, 3)
    assert told(events) == ["changed c1 5>3", "changed c1 3>0", f"changed c2 0>{2**63 - 1}"]
    assert (events[0].dot.origin.node_id, events[0].clock > 0) == ("a", True)


async def test_a_set_watch_sends_added_and_removed_elements() -> None:
    watched = Watched()
    watched.engine.writes.set_add("s1", ["x", "y"], 1.0)
    watched.engine.writes.set_add("r", ["x"], 1.0)
    async with aclosing(watched.sets("s")) as stream:
        assert told(await take(stream, 3)) == ["snapshot s1 x", "snapshot s1 y", "current"]
        watched.engine.writes.set_add("s1", ["x", "z"], 1.0)
        watched.engine.writes.set_remove("s1", ["x"], 1.0)
        assert told(await take(stream, 2)) == ["added s1 z", "removed s1 x"]


# The transition from snapshot to changes


class Replica:
    """The state that a watcher builds from its events. Each must fit that state, so none is lost or duplicated."""

    def __init__(self) -> None:
        self.values: dict[Any, Any] = {}
        self.current = False
        self.token = ""

    def learn(self, one: Any) -> None:
        what = word(one)
        if what == "reset":
            self.values, self.current = {}, False
        elif what == "current":
            assert not self.current
            self.current = True
        else:
            self._event(what, one)
        if one.resume_token:
            self.token = one.resume_token
        else:
            assert not self.current

    def _event(self, what: str, one: Any) -> None:
        values = self.values
        if isinstance(one, kv_pb2.KeyValueServiceWatchResponse):
            after = _plain(one.entry.value) if one.HasField("entry") else None
            if what == "snapshot":
                assert one.key not in values
            else:
                assert values.get(one.key) == (_plain(one.old_value) if one.HasField("old_value") else None)
            values[one.key] = after
            if after is None:
                del values[one.key]
        elif isinstance(one, counter_pb2.CounterServiceWatchResponse):
            if what == "snapshot":
                assert one.counter.key not in values
            else:
                assert values.get(one.counter.key, 0) == one.old_counter.value != one.counter.value
            values[one.counter.key] = one.counter.value
        else:
            name = one.key, _plain(one.element)
            assert (name in values) == (what == "removed")
            if what == "removed":
                del values[name]
            else:
                values[name] = True


def _plain(value: common_pb2.Value) -> Value:
    return value.text if value.WhichOneof("kind") == "text" else value.data


def held(watched: Watched, view: type, prefix: str) -> dict[Any, Any]:
    """The state that a watcher should have by now. A counter of 0 may be present or absent."""
    store = watched.store
    if view is KeyValueView:
        records = {key: store.registers.get(key) for key in store.registers.keys.after(prefix)}
        return {key: value_of(record) for key, record in records.items() if record is not None}
    if view is CounterView:
        return {key: value for key in store.counters.keys.after(prefix) if (value := store.counters.value(key))}
    return {(key, element): True for key in store.sets.keys.after(prefix) for element in store.sets.elements(key)}


keys = st.sampled_from(["", "a", "aa", "ab", "b", "ba", "ä"]).map(lambda key: f"k{key}")
values = st.sampled_from(["", "v", b"", b"v", "w"])
writes = st.one_of(
    st.tuples(st.just("put"), keys, values),
    st.tuples(st.just("lease"), keys, values),
    st.tuples(st.just("node_bound"), keys, values),
    st.tuples(st.just("delete"), keys),
    st.tuples(st.just("add"), keys, st.integers(-2, 2)),
    st.tuples(st.just("reset"), keys),
    st.tuples(st.just("set_add"), keys, st.sampled_from(["x", b"x", "y", "z"])),
    st.tuples(st.just("set_remove"), keys, st.sampled_from(["x", b"x", "y", "z"])),
    st.tuples(st.just("down"), st.booleans()),
    st.tuples(st.just("expire"), st.integers(1, 3)),
)
steps = st.lists(
    st.one_of(writes, writes, st.tuples(st.just("read"), st.integers(1, 4)), st.just(("tick",)), st.just(("resume",))),
    max_size=60,
)


def do(watched: Watched, what: str, *given: Any) -> None:
    engine: Any = watched.engine
    now = 1.0
    match what:
        case "put":
            engine.writes.put(*given, now)
        case "lease":
            engine.writes.put(*given, now, ttl=1_500)
        case "node_bound":
            engine.writes.put(*given, now, node_bound=True)
        case "set_add" | "set_remove":
            getattr(engine.writes, what)(given[0], [given[1]], now)
        case "down":
            watched.store.leases.set_down("a", now, down=given[0])
        case "expire":
            watched.store.expire(float(given[0]))
        case _:
            getattr(engine.writes, what)(*given, now)


@pytest.mark.parametrize("view", [KeyValueView, CounterView, SetView])
@settings(max_examples=150)
@given(before=st.lists(writes, max_size=15), steps=steps, prefix=st.sampled_from(["", "ka", "kaa", "nothing"]))
@pytest.mark.long
def test_a_watcher_converges_with_the_node_under_concurrent_writes(
    view: Any, before: list[Any], steps: list[Any], prefix: str
) -> None:
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(key_views, "CHUNK_ITEMS", 2)
        patched.setattr(watching, "_MAX_BATCH_ENTRIES", 2)
        patched.setattr(or_set, "LARGE_SET_SIZE", 1)
        asyncio.run(watch_at_random(view, before, steps, prefix))


async def watch_at_random(view: Any, before: list[Any], steps: list[Any], prefix: str) -> None:
    watched, replica = Watched(), Replica()
    watched.store.wall_offset = 0.0
    history: dict[int, dict[Any, Any]] = {}
    for write in before:
        do(watched, *write)

    def start() -> tuple[AsyncGenerator[Any], asyncio.Future[Any]]:
        if not replica.token:
            replica.values = {}
        replica.current = False
        stream = watched.changes.watch(view(watched.store, prefix), replica.token)
        return stream, asyncio.ensure_future(anext(stream))

    stream, waiting = start()

    async def read(count: int) -> bool:
        """Returns whether that many responses were available."""
        nonlocal waiting
        for _ in range(count):
            for _ in range(40):  # an available response arrives within this many loop iterations
                if waiting.done():
                    break
                await asyncio.sleep(0)
            else:
                return False
            response = waiting.result()
            replica.learn(response)
            if word(response) == "current":
                number = int(replica.token.split("/")[2])
                if number in history:
                    assert known() == history[number]
            waiting = asyncio.ensure_future(anext(stream))
        return True

    def known() -> dict[Any, Any]:
        return {name: value for name, value in replica.values.items() if view is not CounterView or value}

    try:
        await asyncio.sleep(0)
        for step in steps:
            if step[0] == "read":
                await read(step[1])
            elif step[0] == "tick":
                await asyncio.sleep(0)
            elif step[0] == "resume":
                waiting.cancel()
                await asyncio.gather(waiting, return_exceptions=True)
                await stream.aclose()
                stream, waiting = start()
                await asyncio.sleep(0)
            else:
                do(watched, *step)
                watched.changes.refresh()
            history[watched.changes.log.number] = held(watched, view, prefix)
        while await read(1):
            pass
        assert replica.current
        assert known() == held(watched, view, prefix)
    finally:
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        await stream.aclose()
        watched.changes.close()


# Tokens


async def test_a_resumed_watch_gets_only_the_events_after_its_token() -> None:
    watched = Watched()
    watched.put("k", "1")
    async with aclosing(watched.kv("k")) as stream:
        token = (await take(stream, 2))[-1].resume_token
    watched.put("k", "2")
    watched.put("other", "2")
    watched.engine.writes.add("k", 1, 1.0)
    watched.put("k", "3")
    async with aclosing(watched.kv("k", token)) as stream:
        missed = await take(stream, 3)
        assert told(missed) == ["put k 1>2", "put k 2>3", "current"]
        assert missed[-1].cause == "resumed"
        watched.put("k", "4")
        assert told(await take(stream, 1)) == ["put k 3>4"]
    async with aclosing(watched.kv("k", missed[0].resume_token)) as stream:
        assert told(await take(stream, 3)) == ["put k 2>3", "put k 3>4", "current"]


async def test_a_token_is_valid_only_for_its_method_and_prefix() -> None:
    watched = Watched()
    async with aclosing(watched.kv("k")) as stream:
        token = (await take(stream, 1))[-1].resume_token
    for other in (
        watched.kv("", token),
        watched.kv("k2", token),
        watched.counters("k", token),
        watched.sets("k", token),
    ):
        with pytest.raises(LocalError, match="resume_token was not issued") as caught:
            await anext(other)
        assert caught.value.field == "resume_token"


async def test_a_token_from_another_run_causes_a_reset_with_its_cause() -> None:
    watched = Watched()
    watched.put("k")
    async with aclosing(watched.kv()) as stream:
        node, _, number, check = (await take(stream, 2))[-1].resume_token.split("/")
    for token, why in (
        (f"b/1/{number}/{check}", "the token is from node b, so these are all entries"),
        (f"{node}/2/{number}/{check}", "the token is from another run of a, so these are all entries"),
        (
            f"{node}/1/{int(number) + 1}/{check}",
            "the changes after the token are no longer retained, so these are all entries",
        ),
    ):
        async with aclosing(watched.kv("", token)) as stream:
            responses = await take(stream, 3)
        assert told(responses) == ["reset", "snapshot k >v", "current"]
        assert [one.cause for one in responses] == [why, "", why]


@pytest.mark.parametrize("verb", ["counters", "sets"])
async def test_counter_and_set_watches_send_a_reset_for_an_unusable_token(verb: str) -> None:
    watched = Watched()
    async with aclosing(getattr(watched, verb)()) as stream:
        token = (await take(stream, 1))[-1].resume_token
    async with aclosing(getattr(watched, verb)("", token.replace("a/", "b/", 1))) as stream:
        assert told(await take(stream, 2)) == ["reset", "current"]


# Log retention


def is_on(watched: Watched) -> bool:
    return watched.changes.is_recording


async def test_the_log_is_kept_while_watched_and_for_some_minutes_afterwards(monkeypatch: pytest.MonkeyPatch) -> None:
    watched = Watched()
    assert not is_on(watched)
    first, second = watched.kv(), watched.sets()
    token = (await take(first, 1))[-1].resume_token
    await take(second, 1)
    await first.aclose()
    assert is_on(watched)
    shorten(monkeypatch, key_log, "LOG_LINGER_SECONDS", 0.0)
    await second.aclose()
    watched.put("k")
    watched.changes.refresh()
    assert len(watched.changes.log) == 1
    await asyncio.sleep(key_log.LOG_LINGER_SECONDS)
    await until(lambda: not is_on(watched))
    assert (len(watched.changes.log), watched.changes.log.size) == (0, 0)
    watched.put("k")
    assert not watched.store.changes.take_updates()
    async with aclosing(watched.kv("", token)) as stream:
        assert told(await take(stream, 3)) == ["reset", "snapshot k >v", "current"]


async def test_a_watcher_that_resumes_within_the_linger_period_keeps_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    watched = Watched()
    shorten(monkeypatch, key_log, "LOG_LINGER_SECONDS", 0.01)
    async with aclosing(watched.kv()) as stream:
        token = (await take(stream, 1))[-1].resume_token
    async with aclosing(watched.kv("", token)) as stream:
        await take(stream, 1)
        await asyncio.sleep(2 * key_log.LOG_LINGER_SECONDS)  # to show that nothing happens then
        watched.put("k")
        assert told(await take(stream, 1)) == ["put k >v"]


async def test_a_token_from_before_the_log_was_dropped_causes_a_reset(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shorten(monkeypatch, key_log, "LOG_LINGER_SECONDS", 0.0)
    watched = Watched()
    async with aclosing(watched.kv()) as stream:
        token = (await take(stream, 1))[-1].resume_token
    await asyncio.sleep(key_log.LOG_LINGER_SECONDS)
    await until(lambda: not is_on(watched))
    watched.put("unseen")
    async with aclosing(watched.kv("", token)) as stream:
        assert told(await take(stream, 3)) == ["reset", "snapshot unseen >v", "current"]


async def token_of(watched: Watched, prefix: str) -> str:
    async with aclosing(watched.kv(prefix)) as stream:
        return (await take(stream, 1))[-1].resume_token


async def test_only_watched_prefixes_are_logged() -> None:
    watched = Watched()
    await token_of(watched, "a/")
    for key in "a", "a/1", "b/1":
        watched.put(key)
    watched.engine.writes.add("a/counter", 1, 1.0)
    watched.changes.refresh()
    assert len(watched.changes.log) == 1


async def test_old_changes_are_dropped_and_a_quiet_prefix_still_resumes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_log, "RETAINED_LOG_BYTES", 2_000)
    watched = Watched()
    quiet, busy = await token_of(watched, "quiet"), await token_of(watched, "busy")
    for key in [*50 * ["busy"], "quiet"]:
        watched.put(key)
    watched.changes.refresh()
    now = asyncio.get_running_loop().time()
    watched.changes.trim(now)
    assert len(watched.changes.log) == 51
    watched.changes.trim(now + watching.LOG_RETENTION + 1)
    assert watched.changes.log.size <= 2_000
    async with aclosing(watched.kv("quiet", quiet)) as stream:
        assert told(await take(stream, 2)) == ["put quiet >v", "current"]
    async with aclosing(watched.kv("busy", busy)) as stream:
        assert told(await take(stream, 3)) == ["reset", "snapshot busy >v", "current"]


async def test_old_changes_stay_until_a_reading_watcher_has_them() -> None:
    log, feed, add = new_log(most=10)
    add("abc", 1)
    reader = log.register_reader()
    reader.last = 1
    log.trim(watching.LOG_RETENTION + 1, 0)
    assert (len(log), log.can_resume(feed, 1)) == (2, True)


@pytest.mark.parametrize("cause", ["age", "count"])
async def test_the_token_of_a_prefix_that_is_no_longer_logged_causes_a_reset(
    monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    watched = Watched()
    token = await token_of(watched, "a")
    if cause == "count":
        monkeypatch.setattr("gossip_grpc.node.watch.feeds.MAX_IDLE_FEEDS", 0)
    async with aclosing(watched.kv("other")) as other:
        await take(other, 1)
        if cause == "age":
            watched.changes.trim(asyncio.get_running_loop().time() + key_log.LOG_LINGER_SECONDS + 1)
        watched.put("a")
        watched.changes.refresh()
        async with aclosing(watched.kv("a", token)) as stream:
            assert told(await take(stream, 3)) == ["reset", "snapshot a >v", "current"]


class Named(NamedTuple):
    key: str


def new_log(**limits):
    """Return a log, a feed of all its entries, and a function that adds an entry of some size for each letter."""
    log = WatchLog[Named](**limits)
    feed = log.feeds.acquire(Interest(Named, ("",)), 0)
    return log, feed, lambda letters, size: [log.add(Named(letter), size, 0.0, (feed,)) for letter in letters]


async def test_the_log_is_bounded_in_entries_and_bytes() -> None:
    log, feed, add = new_log(most=3, most_bytes=1_000)
    add("ab", 400)
    assert (len(log), log.can_resume(feed, 0)) == (2, True)
    add("c", 400)
    assert (len(log), log.can_resume(feed, 0), log.can_resume(feed, 1)) == (2, False, True)
    add("d", 5_000)
    assert (len(log), log.size // 1_000) == (1, 5)
    add("efghi", 1)
    assert [entry.item.key for entry in log.read_after(feed, 0)] == ["g", "h", "i"]
    assert len(log) == 3 < log.size < 100


async def test_large_values_do_not_make_the_log_grow_beyond_its_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_log, "MAX_LOG_BYTES", 1_000_000)
    watched = Watched()
    stalled = [watched.kv() for _ in range(5)]
    for stream in stalled:
        await take(stream, 1)
    for number in range(300):
        watched.put(f"k{number % 10}", str(number) * 3_000)
        watched.changes.refresh()
    assert watched.changes.log.size <= 1_000_000
    assert len(watched.changes.log) < 100
    for stream in stalled:
        with pytest.raises(LimitError) as caught:
            await take(stream, 1)
        assert caught.value.reason is Reason.SLOW_WATCHER


async def test_a_watcher_reads_the_log_in_small_batches() -> None:
    log, feed, add = new_log(most=1_000)
    add("x" * 500, 10)
    add("y" * 10, 40_000)
    assert len(log.read_after(feed, 0)) == 100
    assert len(log.read_after(feed, 500)) == 1


async def test_a_snapshot_chunk_is_bounded_in_entries_and_bytes() -> None:
    watched = Watched()
    for number in range(1100):
        watched.put(f"a{number:03}")
    for number in range(3):
        watched.put(f"b{number}", "x" * 50_000)
    watched.engine.writes.set_add("s", [f"{number:03}" for number in range(1100)], 1.0)
    watched.engine.writes.set_add("t", ["1" * 60_000, "2" * 60_000, "3"], 1.0)
    for number in range(1100):
        watched.engine.writes.add(f"a{number:03}", 1, 1.0)

    def sizes(view: Any) -> list[int]:
        return [len(list(piece)) for piece in view.snapshot_chunks()]

    assert sizes(KeyValueView(watched.store, "a")) == [500, 500, 100]
    assert sizes(KeyValueView(watched.store, "b")) == [2, 1]
    assert sizes(CounterView(watched.store, "")) == [500, 500, 100]
    assert sizes(SetView(watched.store, "")) == [500, 500, 102, 1]


async def test_changes_outside_its_prefix_do_not_make_a_watcher_lag(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(key_log, "MAX_LOG_ENTRIES", 10)
    watched = Watched()
    await token_of(watched, "b")
    async with aclosing(watched.kv("a")) as stream:
        await take(stream, 1)
        waiting = asyncio.ensure_future(anext(stream))
        await until(lambda: len(watched.changes.log.waits))
        for number in range(50):
            watched.put("b", str(number))
            watched.changes.refresh()
            await asyncio.sleep(0)
            assert not waiting.done()
        watched.put("a")
        watched.changes.refresh()
        async with asyncio.timeout(DEADLINE):
            assert told([await waiting]) == ["put a >v"]


@pytest.mark.parametrize("others", [MAX_WATCHER_LAG + 1, 3_000], ids=["pending for long", "dropped from the log"])
@pytest.mark.parametrize(("prefix", "parts"), [("a", ()), ("", ("a", "c"))], ids=["prefix", "permitted prefixes"])
async def test_a_busy_watcher_is_not_disconnected_for_the_changes_of_others(monkeypatch, others, prefix, parts):
    monkeypatch.setattr(key_log, "MAX_LOG_ENTRIES", 2_000)
    watched = Watched()
    await token_of(watched, "b")
    async with aclosing(watched.changes.watch(KeyValueView(watched.store, prefix, parts=parts), "")) as stream:
        await take(stream, 1)
        for key in ["b"] * others + ["a"]:
            watched.put(key)
        watched.log_long_ago()
        assert told(await take(stream, 1)) == ["put a >v"]


async def test_the_work_of_a_watcher_does_not_grow_with_the_changes_of_others():
    async def count(others):
        watched = Watched()
        await token_of(watched, "b")
        async with aclosing(watched.kv("a")) as stream:
            await take(stream, 1)
            for key in ["a", *["b"] * others, "a"]:
                watched.put(key)
            watched.changes.refresh()
            with count_work() as work:
                await take(stream, 2)
        return work.lines

    assert await count(2_000) < 1.2 * await count(20)


async def test_a_feed_has_exactly_the_keys_of_its_interest():
    feeds = WatchLog[Named](most=1).feeds
    topics = feeds.acquire(Interest(Named, ("news/", "news/a"), ("job/1", "news/a")), 0)
    assert feeds.matching(Named, "news/a") == feeds.matching(Named, "job/1") == (topics,)
    assert feeds.matching(Named, "job/10") == feeds.matching(Named, "new") == ()
    feeds.release(topics, 0.0)
    assert feeds.expire_idle(1.0)
    assert feeds.matching(Named, "news/a") == ()


# Slow watchers and the watcher limit


async def test_a_slow_watcher_is_disconnected_and_can_resume_with_its_token() -> None:
    watched = Watched()
    async with aclosing(watched.kv()) as stream:
        await take(stream, 1)
        watched.put("k", "first")
        last = (await take(stream, 1))[-1].resume_token
        for number in range(MAX_WATCHER_LAG + 1):
            watched.put("k", str(number))
        watched.log_long_ago()
        with pytest.raises(LimitError, match="1001 events behind; resume with its token") as caught:
            await anext(stream)
    assert caught.value.reason is Reason.SLOW_WATCHER
    assert caught.value.metadata == {"resume_token": last}
    async with aclosing(watched.kv("", last)) as stream:
        assert told(await take(stream, MAX_WATCHER_LAG + 2))[-2:] == [
            f"put k {MAX_WATCHER_LAG - 1}>{MAX_WATCHER_LAG}",
            "current",
        ]


async def test_after_an_error_in_the_log_watchers_restart_and_miss_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    watched = Watched()
    stream = watched.kv()
    [current] = await take(stream, 1)
    following = asyncio.ensure_future(anext(stream))
    await asyncio.sleep(0)
    watched.put("k")
    with monkeypatch.context() as broken:
        broken.setattr(key_log, "getsizeof", lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            watched.changes.refresh()
    with pytest.raises(LimitError, match="resume with its token"):
        await asyncio.wait_for(following, DEADLINE)
    async with aclosing(watched.kv(token=current.resume_token)) as stream:
        assert told(await take(stream, 3)) == ["reset", "snapshot k >v", "current"]


async def test_a_long_snapshot_does_not_count_as_lag(monkeypatch: pytest.MonkeyPatch) -> None:
    watched = Watched()
    monkeypatch.setattr(key_views, "CHUNK_ITEMS", 1)
    watched.put("a")
    watched.put("b")
    async with aclosing(watched.kv()) as stream:
        await take(stream, 1)
        for number in range(MAX_WATCHER_LAG + 1):
            watched.put("a", str(number))
        watched.log_long_ago()
        rest = await take(stream, MAX_WATCHER_LAG + 3)
    assert told(rest)[-2:] == ["snapshot b >v", "current"]


async def test_a_watcher_that_falls_behind_during_the_snapshot_must_start_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(key_log, "MAX_LOG_ENTRIES", 10)
    watched = Watched()
    watched.put("a")
    async with aclosing(watched.kv()) as stream:
        await take(stream, 1)
        for number in range(11):
            watched.put("b", str(number))
        with pytest.raises(LimitError, match="start over, and read faster") as caught:
            await anext(stream)
    assert caught.value.metadata == {}


async def test_watchers_of_all_kinds_count_towards_the_limit() -> None:
    watched = Watched(most=2)
    async with aclosing(watched.kv()) as first, aclosing(watched.sets()) as second:
        await take(first, 1)
        await take(second, 1)
        with pytest.raises(LimitError, match="already has 2 watchers, and max_watchers is 2") as caught:
            await anext(watched.counters())
        assert caught.value.reason is Reason.WATCH_LIMIT
    assert watched.watchers.count == 0


# Through a node's API


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    async with Node(config("a", max_watchers=5)) as node:
        yield node


async def test_clients_and_embedded_nodes_watch_alike(node: Node) -> None:
    async with AsyncClient(node.client_address) as client:
        await client.kv.put("k", b"old", ttl=60, node_bound=True)
        await client.counter.add("c", 2)
        await client.set.add("s", "x")
        for verbs in (client, node):
            async with (
                aclosing(verbs.kv.watch("k")) as entries,
                aclosing(verbs.counter.watch("c")) as counters,
                aclosing(verbs.set.watch("s")) as sets,
            ):
                snapshot, _ = await take(entries, 2)
                assert snapshot.kind is KeyValueEventKind.SNAPSHOT
                assert snapshot.entry == await verbs.kv.get("k")
                assert snapshot.entry is not None
                assert snapshot.entry.node_bound
                assert snapshot.entry.expires_at is not None
                assert (await take(counters, 2))[0].counter == Counter("c", 2)
                assert (await take(sets, 2))[0].element == "x"
                before, session = snapshot.entry, await client.kv.put("k", "new")
                await client.counter.add("c", 1)
                await client.set.remove("s", "x")
                [put], [changed], [removed] = await take(entries, 1), await take(counters, 1), await take(sets, 1)
            assert put == KeyValueEvent(
                KeyValueEventKind.PUT,
                "k",
                await client.kv.get("k"),
                before.value,
                session.dots[0],
                session.clock,
                put.token,
                "",
                put.happened_at,
                version=session.clock,
            )
            assert (changed.kind, changed.old_value, changed.counter) == (CounterEventKind.CHANGED, 2, Counter("c", 3))
            assert (removed.kind, removed.key, removed.element) == (SetEventKind.REMOVED, "s", "x")
            assert isinstance(changed, CounterEvent)
            assert isinstance(removed, SetEvent)
            await client.counter.add("c", -1)
            await client.set.add("s", "x")
            await client.kv.put("k", b"old", ttl=60, node_bound=True)


async def test_events_with_large_values_fit_the_default_grpc_message_limit() -> None:
    largest = 2 << 20
    async with (
        Node(config("a", max_value_bytes=largest)) as node,
        grpc.aio.insecure_channel(node.client_address) as channel,
    ):
        await node.kv.put("k", b"1" * largest)
        stub: Any = kv_pb2_grpc.KeyValueServiceStub(channel)
        watch = stub.Watch(kv_pb2.KeyValueServiceWatchRequest())
        assert [len((await watch.read()).entry.value.data) for _ in range(2)] == [largest, 0]
        await node.kv.put("k", b"2" * largest)
        event = await watch.read()
        assert (event.entry.value.data[:1], event.HasField("old_value"), event.old_value_omitted) == (b"2", False, True)
        await node.kv.put("k", b"3")
        event = await watch.read()
        assert (len(event.old_value.data), event.old_value_omitted) == (largest, False)


async def test_status_omits_a_version_vector_that_is_too_large(node: Node) -> None:
    assert not (await node.status()).coverage_omitted
    origins = {Origin("n" * 128, number): 1 for number in range(40_000)}
    node.engine.store.coverage.max_recent = len(origins)
    node.engine.store.coverage.merge(Coverage(origins))
    async with grpc.aio.insecure_channel(node.client_address) as channel:
        stub: Any = cluster_pb2_grpc.ClusterServiceStub(channel)
        status = await stub.GetStatus(cluster_pb2.ClusterServiceGetStatusRequest())
    assert (status.node_id, status.coverage_omitted, len(status.coverage)) == ("a", True, 0)


async def test_status_omits_the_many_gaps_of_a_large_sync(node: Node) -> None:
    node.engine.store.coverage.add_run(Origin("writer", 1), list(range(2, 50_000, 2)))
    assert (await node.status()).coverage_omitted


async def test_events_have_a_timestamp(node: Node) -> None:
    before = time.time()
    async with aclosing(node.kv.watch()) as entries, aclosing(node.watch()) as members:
        [marker], _ = await take(entries, 1), await take(members, 2)
        assert marker.happened_at is None
        await node.kv.put("k", "v")
        await node.set_tags({"a": "b"})
        events: list[Any] = [*await take(entries, 1), *await take(members, 1)]
        for event in events:
            assert event.happened_at is not None
            assert before - 0.1 <= event.happened_at <= time.time() + 0.1


async def test_the_blocking_client_watches_and_disconnects(node: Node) -> None:
    def watch() -> list[str]:
        with Client(node.client_address) as client:
            seen = []
            groups: list[Any] = [client.kv, client.counter, client.set]
            for verbs in groups:
                events = verbs.watch()
                seen.append(str(next(events).kind))
                events.close()
            return seen

    assert await asyncio.to_thread(watch) == ["current"] * 3
    await until(lambda: not node.watchers.count)


async def test_a_token_works_after_reconnecting_and_at_another_node_leads_to_a_reset(node: Node) -> None:
    async with Node(config("b", join=(node.peer_address,))) as other, AsyncClient(node.client_address) as first:
        await other.wait_ready()
        await first.kv.put("k", "1")
        async with aclosing(first.kv.watch("k")) as stream:
            *_, current = await take_until(stream, is_current)
        await first.kv.put("k", "2")
        async with AsyncClient(node.client_address) as again, aclosing(again.kv.watch("k", current.token)) as stream:
            put, marker = await take(stream, 2)
        assert (put.kind, put.old_value, marker.cause) == (KeyValueEventKind.PUT, "1", "resumed")
        async with AsyncClient(other.client_address) as there:
            async with aclosing(there.kv.watch("k", put.token)) as stream:
                told = await take_until(stream, is_current)
            assert told[0].kind is KeyValueEventKind.RESET
            assert told[0].cause == told[-1].cause == "the token is from node a, so these are all entries"
            # The new node's token is valid there.
            async with aclosing(there.kv.watch("k", told[-1].token)) as stream:
                [marker] = (await take_until(stream, is_current))[-1:]
            assert marker.cause == "resumed"


async def test_a_write_at_a_peer_is_delivered_immediately(node: Node) -> None:
    async with Node(config("b", join=(node.peer_address,))) as other:
        await other.wait_ready()
        async with AsyncClient(node.client_address) as client, aclosing(client.kv.watch()) as stream:
            await take(stream, 1)
            await other.kv.put("k", "v")
            [event] = await take(stream, 1)
        assert event.dot is not None
        assert (event.key, event.dot.origin.node_id) == ("k", "b")


async def test_errors_reach_watchers_with_their_reason(node: Node) -> None:
    async with AsyncClient(node.client_address) as client:
        for verbs in (client, node):
            for group in (verbs.kv, verbs.counter, verbs.set):
                with pytest.raises(InvalidArgumentError) as wrong:
                    await anext(group.watch("", "x"))
                assert list(wrong.value.fields) == ["resume_token"]
                with pytest.raises(InvalidArgumentError) as long:
                    await anext(group.watch("x" * 4097))
                assert list(long.value.fields) == ["prefix"]
        streams: list[Any] = [node.watch(), node.kv.watch(), node.counter.watch(), node.set.watch(), client.kv.watch()]
        for stream in streams:
            await take(stream, 1)
        with pytest.raises(ResourceExhaustedError) as many:
            await anext(client.set.watch())
        assert many.value.reason == "WATCH_LIMIT"
        for stream in streams:
            await stream.aclose()


async def test_a_snapshot_reflects_the_session_or_the_watch_fails(monkeypatch: pytest.MonkeyPatch, node: Node) -> None:
    shorten(monkeypatch, session_waits, "DEFAULT_WAIT_TIMEOUT", 0.01)
    async with Node(config("writer", node)) as writer, AsyncClient(node.client_address) as client:
        await agree(node, writer)
        client.session = Session(1, (Dot(ClientOrigin("writer", writer.engine.store.origin.generation), 1000),))
        groups: list[Any] = [client.kv, client.counter, client.set]
        for group in groups:
            with pytest.raises(DeadlineError) as caught:
                await anext(group.watch())
            assert caught.value.reason == "SESSION_BEHIND"


async def test_a_stopping_node_disconnects_its_watchers_without_waiting(node: Node) -> None:
    async with AsyncClient(node.client_address) as client, aclosing(client.kv.watch(reconnect=0)) as stream:
        await take(stream, 1)
        stopping = asyncio.create_task(node.stop())
        with pytest.raises(UnavailableError) as caught:
            await take(stream, 1)
        assert caught.value.reason == "STOPPING"
        await stopping
        assert not node.key_log.is_recording


@pytest.mark.long
async def test_a_client_that_stops_reading_is_disconnected_and_resumes_with_its_token(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(listeners, "STALLED_STREAM_TIMEOUT", 0.5)
    async with Node(config("a")) as node:
        # The smallest flow-control window, so that the stream stalls after a few events and not megabytes.
        options = [("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 65_535)]
        async with grpc.aio.insecure_channel(node.client_address, options=options) as channel:
            client = AsyncClient(channel=channel)
            stream = client.kv.watch(reconnect=0)
            await take(stream, 1)
            value = "x" * 10_000
            for number in range(2_000):
                node.driver.step(partial(node.engine.writes.put, "k", f"{number} {value}"))
                if number % 100 == 0:
                    await asyncio.sleep(0)
            await until(lambda: not node.watchers.count)
            events: list[KeyValueEvent] = []
            with pytest.raises(
                ResourceExhaustedError, match=r"the caller has read nothing for 0\.5 s; resume"
            ) as caught:
                await read_into(events, stream)
            assert caught.value.reason == "SLOW_WATCHER"
            token = caught.value.metadata["resume_token"]
            assert token == events[-1].token
            async with aclosing(client.kv.watch("", token)) as again:
                rest = await take_until(again, is_current)
        assert 0 < len(events) < 1_900
        numbers = [int(str(event.entry.value).split()[0]) for event in [*events, *rest] if event.entry]
        assert numbers == list(range(2_000))
