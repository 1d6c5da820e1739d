"""`Client`, `AsyncClient`, `Node` and `BlockingNode` behave the same. Each test here runs against all four."""

import asyncio
import contextlib
import inspect
import signal
import threading
from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from typing import Any

import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from gossip_grpc import AsyncClient, BlockingNode, Client, GossipError, InvalidArgumentError, Node, UnavailableError
from gossip_grpc.client import (
    AsyncMirror,
    AsyncRegistration,
    AsyncResultStream,
    Item,
    Mirror,
    Registration,
    ResultStream,
)
from gossip_grpc.node.watch import log
from tests.client.facade import CALLERS, Facade, Running, running
from tests.support.nodes import config, threads, until
from tests.support.processes import DEADLINE
from tests.support.timing import lengthen


@pytest.fixture(params=CALLERS)
async def caller(request: pytest.FixtureRequest) -> AsyncIterator[Running]:
    async with running(request.param, config(http_listen="")) as found:
        yield found


@pytest.fixture
def api(caller: Running) -> Any:
    return caller.api


async def watchers(api: Any) -> int:
    return int((await api.status()).limits["max_watchers"].used)


async def until_watchers(api: Any, count: int) -> None:
    async with asyncio.timeout(DEADLINE):
        while await watchers(api) != count:  # noqa: ASYNC110  the node has no event for it
            await asyncio.sleep(0.01)


# Signatures


def methods(thing: object, path: str = "") -> Iterator[tuple[str, object]]:
    """The public methods of an object and of its groups, each with its parameters."""
    for name in dir(thing):
        if name.startswith("_") or name in ("run", "stream"):
            continue
        if name in ("kv", "counter", "set", "event"):
            yield from methods(getattr(thing, name), f"{name}.")
        elif inspect.isfunction(inspect.getattr_static(thing, name)):
            parameters = inspect.signature(getattr(thing, name)).parameters.values()
            yield path + name, [(one.name, one.kind, one.default) for one in parameters]


def test_all_callers_have_the_same_methods_with_the_same_parameters() -> None:
    of_clients, of_nodes = {"adopt", "close"}, {"start", "stop", "wait_ready", "reach"}
    of_the_event_loop = {"wait", "request_stop", "health", "check_process"}
    client, async_client = dict(methods(Client())), dict(methods(AsyncClient()))
    node, blocking_node = dict(methods(Node(config()))), dict(methods(BlockingNode(config())))
    assert len(client) > 30
    assert client == async_client
    assert blocking_node == {name: found for name, found in node.items() if name not in of_the_event_loop}
    assert {name: found for name, found in client.items() if name not in of_clients} == {
        name: found for name, found in blocking_node.items() if name not in of_nodes
    }
    assert inspect.signature(Client) == inspect.signature(AsyncClient)


@pytest.mark.parametrize(
    ("blocking", "asynchronous"),
    [(ResultStream, AsyncResultStream), (Mirror, AsyncMirror), (Registration, AsyncRegistration)],
)
def test_blocking_and_asynchronous_results_have_the_same_methods(blocking: type, asynchronous: type) -> None:
    ours, theirs = dict(methods(blocking)), dict(methods(asynchronous))
    assert ours.keys() ^ theirs.keys() <= {"start", "send", "throw", "asend", "athrow", "aclose"}
    assert all(theirs.get(name, parameters) == parameters for name, parameters in ours.items())


# Streams


async def test_an_asynchronous_stream_passes_for_a_native_generator(node: Node) -> None:
    async with node.kv.watch() as stream:
        assert inspect.isasyncgen(stream)
        assert isinstance(stream, AsyncResultStream)
        assert not inspect.isawaitable(stream)


async def test_a_watch_continues_after_a_read_has_timed_out(api: Any) -> None:
    async with await api.kv.watch("k") as events:
        assert (await events.read()).kind == "current"
        for timeout in (0.05, 0):
            with pytest.raises(TimeoutError):
                await events.read(timeout)
        await api.kv.put("k", "v")
        assert (await events.read(DEADLINE)).entry.value == "v"


async def test_polling_without_a_timeout_delivers_everything(api: Any) -> None:
    await api.kv.put_many({f"k{number:02}": "" for number in range(30)})
    listing, keys = await api.kv.list("k", 10), []
    async with asyncio.timeout(DEADLINE):
        with contextlib.suppress(EOFError):
            while True:
                with contextlib.suppress(TimeoutError):
                    keys.append((await listing.read(0)).key)
    assert keys == [f"k{number:02}" for number in range(30)]


@pytest.mark.parametrize("kind", [AsyncClient, Node])
async def test_a_cancelled_read_loses_nothing(kind: type) -> None:
    async with running(kind, config()) as caller:
        api = caller.api.raw
        await api.kv.put_many({f"k{number:02}": "" for number in range(30)})
        for stream in (api.kv.list("k", 10), api.kv.watch("k")):
            keys: list[str] = []
            async with asyncio.timeout(DEADLINE), contextlib.aclosing(stream):
                while len(keys) < 30:
                    reading = asyncio.create_task(anext(stream))
                    await asyncio.sleep(0)
                    if not reading.cancel():
                        keys.append(reading.result().key)
            assert keys == [f"k{number:02}" for number in range(30)]


@pytest.mark.real
def test_a_read_that_a_signal_handler_interrupts_loses_nothing() -> None:
    def interrupt(*_: object) -> None:
        raise InterruptedError

    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with BlockingNode(config()) as node, Client(node.client_address) as client:
            for api in (client, node):
                with api.event.subscribe("news") as events:
                    next(events)
                    sender = threading.Timer(0.05, signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1])
                    with pytest.raises(InterruptedError):  # noqa: PT012  the signal may come at either line
                        sender.start()
                        events.read(DEADLINE)
                    api.event.publish("news", "later")
                    assert events.read(DEADLINE).kind == "event"
    finally:
        signal.signal(signal.SIGUSR1, before)


async def test_closing_a_stream_from_another_thread_releases_its_reader_and_its_watch(api: Any) -> None:
    events = await api.event.subscribe("news")
    await events.read()
    reading = asyncio.create_task(events.rest())
    await until_watchers(api, 1)
    await asyncio.to_thread(events.raw.close)
    assert await asyncio.wait_for(reading, DEADLINE) == []
    await until_watchers(api, 0)
    with pytest.raises(EOFError):
        await events.read()


async def test_a_stream_that_is_dropped_releases_its_watch(api: Any) -> None:
    stream = (await api.kv.watch()).raw
    with contextlib.suppress(TimeoutError):
        for timeout in (DEADLINE, 0):
            await Facade(stream, is_blocking=api.is_blocking).read(timeout)
    assert await watchers(api) == 1
    del stream
    await until_watchers(api, 0)


async def test_an_event_that_is_published_once_the_subscription_is_live_arrives(api: Any) -> None:
    async with await api.event.subscribe("news") as entered:
        waited = await (await api.event.subscribe("news")).wait_live(DEADLINE)
        await api.event.publish("news", {"version": [1, 2]})
        for events in (entered, waited):
            assert (await events.read(DEADLINE)).kind == "current"
            assert (await events.read(DEADLINE)).event.json() == {"version": [1, 2]}
        await waited.close()


async def test_a_stream_that_has_failed_never_looks_complete(api: Any) -> None:
    events = await api.kv.watch(token="nonsense")  # noqa: S106  no password
    for read in (events.wait_live, events.read, events.rest):
        with pytest.raises(InvalidArgumentError, match="resume_token"):
            await read()


async def test_a_watch_resumes_after_its_reader_has_fallen_behind(api: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    too_slow = iter([False, True])  # the first check follows CURRENT
    async with await api.kv.watch("config/") as events:
        await events.read()
        monkeypatch.setattr(log.WatchLog, "is_too_slow", lambda *_: next(too_slow, False))
        for value in "123":
            await api.kv.put("config/size", value)
            while (event := await events.read(DEADLINE)).kind == "current":
                pass
            assert event.entry.value == value
    assert next(too_slow, None) is None


# Mirrors


async def test_a_mirror_shows_the_acknowledged_writes_of_its_caller(api: Any) -> None:
    async with await api.kv.mirror("flags/") as flags:
        for number in map(str, range(20)):
            await api.kv.put("flags/a", number)
            assert flags.raw["flags/a"] == number
            await api.kv.put_many([("flags/b", "overwritten"), ("other", ""), ("flags/b", number)])
            assert (flags.contents(), len(flags.raw)) == ({"flags/a": number, "flags/b": number}, 2)
            await api.kv.delete("flags/a")
            assert "flags/a" not in flags.raw


async def test_a_mirror_shows_what_happens_after_its_callers_write(caller: Running) -> None:
    async with await caller.api.kv.mirror() as flags, AsyncClient(caller.node.raw.client_address) as other:
        await caller.api.kv.put_many([Item("brief", "v", ttl=0.05), Item("shared", "mine")])
        await caller.api.kv.delete("absent")
        await other.kv.put_many({"shared": "theirs", "absent": "theirs"})
        await asyncio.wait_for(until(lambda: flags.contents() == {"shared": "theirs", "absent": "theirs"}), 25)


async def test_on_change_may_write_and_sees_that_write(api: Any) -> None:
    seen: list[object] = []

    def copy(key: str, value: str) -> None:
        if key == "original":
            api.raw.kv.put("copy", value)
            seen.append(flags.raw.get("copy"))

    async def copy_async(key: str, value: str) -> None:
        if key == "original":
            await api.raw.kv.put("copy", value)
            seen.append(flags.raw.get("copy"))

    async with await api.kv.mirror(on_change=copy if api.is_blocking else copy_async) as flags:
        await api.kv.put("original", "v")
        await until(lambda: seen)
    assert seen == ["v"]


async def test_a_mirror_survives_a_callback_that_would_end_its_thread_or_task(api: Any) -> None:
    seen: list[str] = []

    def fail(key: str, _: object) -> None:
        seen.append(key)
        raise SystemExit if api.is_blocking else asyncio.CancelledError

    async with await api.kv.mirror(on_change=fail):
        await api.kv.put_many({"a": "", "b": ""})
        await until(lambda: seen == ["a", "b"])


async def test_a_callback_that_could_never_run_is_rejected(api: Any) -> None:
    async def coroutine(*_: object) -> None: ...

    def generator(*_: object) -> Iterator[None]:
        yield

    for wrong in ("print", generator, lambda _: None, *([coroutine] if api.is_blocking else [])):
        with pytest.raises(InvalidArgumentError, match="on_change"):
            await api.kv.mirror(on_change=wrong)


async def test_a_closed_mirror_reports_a_problem(caller: Running) -> None:
    async with await caller.api.kv.mirror() as closed:
        assert (closed.raw.problem, closed.raw.age) == (None, 0)
    assert closed.raw.problem == "it is closed"
    async with await caller.api.kv.mirror() as orphaned:
        await caller.api.__aexit__(None, None, None)
        await until(lambda: orphaned.raw.problem and orphaned.raw.age > 0)


# Registrations and channels


async def test_draining_a_closed_registration_does_not_register_it_again(api: Any) -> None:
    async with await api.register("web", 80) as registration:
        pass
    async with await api.watch_service("web", include_unhealthy=True) as changes:
        while await changes.read(DEADLINE):
            pass
    await registration.drain(0)
    assert await api.resolve("web", include_unhealthy=True) == []


@pytest.mark.real
async def test_a_channel_calls_the_instances_of_a_service(caller: Running) -> None:
    await caller.api.renew("api", int(caller.node.raw.client_address.rpartition(":")[2]))
    async with await caller.api.channel("api") as channel:
        stub = Facade(health_pb2_grpc.HealthStub(channel.raw), is_blocking=channel.is_blocking)
        assert (await stub.Check(health_pb2.HealthCheckRequest(), timeout=DEADLINE)).status
    await until_watchers(caller.api, 0)


async def test_a_channel_reports_an_invalid_name(api: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    lengthen(monkeypatch, "gossip_grpc.client.streaming.channels.VALIDATION_TIMEOUT")
    for name in ("no name!", ""):
        with pytest.raises(InvalidArgumentError, match="service"):
            async with await api.channel(name):
                pass


async def test_the_threads_of_channels_and_streams_end_with_their_client(node: Node) -> None:
    with Client(node.client_address) as client:
        kept = [await asyncio.to_thread(client.channel, "web"), await asyncio.to_thread(client.watch().wait_live)]
        assert threads("gossip-grpc: the channel to web")
    await until(lambda: not threads("gossip-grpc: the channel to web") | threads("gossip-grpc stream"))
    del kept


# Calls


async def test_a_caller_that_was_closed_or_stopped_rejects_calls(api: Any) -> None:
    await api.kv.put("k", "v")
    await api.__aexit__(None, None, None)
    with pytest.raises(GossipError, match=r"closed|stopped|not running"):
        await api.kv.put("k", "later")
    with pytest.raises(GossipError, match=r"closed|stopped|not running"):
        await (await api.kv.watch()).read(DEADLINE)


async def test_leave_takes_a_timeout(caller: Running) -> None:
    assert await caller.api.leave(timeout=DEADLINE) == 0
    with pytest.raises(UnavailableError):
        await caller.node.kv.put("k", "v")


@pytest.mark.parametrize("kind", [AsyncClient, Node])
async def test_a_loop_of_calls_lets_other_tasks_run(kind: type) -> None:
    async with running(kind, config()) as caller:
        other = asyncio.create_task(asyncio.sleep(0))
        for _ in range(10):
            await caller.api.raw.counter.add("hits")
        assert other.done()


async def test_a_value_does_not_expire_by_default(api: Any) -> None:
    await api.kv.put("k", "v", ttl=None)
    await api.kv.put_many([Item("item", "v")])
    assert [entry.expires_at for entry in await (await api.kv.list()).rest()] == [None, None]


async def test_a_ttl_of_zero_is_rejected(api: Any) -> None:
    for write in (
        lambda: api.kv.put("k", "v", ttl=0),
        lambda: api.kv.create("k", "v", ttl=0.0),
        lambda: api.kv.put_many([Item("item", "v", ttl=timedelta(0))]),
    ):
        with pytest.raises(InvalidArgumentError, match=r"at least 0\.001 s, or None"):
            await write()
    assert await (await api.kv.list()).rest() == []


async def test_arguments_that_cannot_work_are_rejected_at_once(api: Any) -> None:
    async with await api.register("web", 80) as me, await api.watch() as events:
        for field, call in {
            "topics": api.event.subscribe(),
            "idempotent": api.kv.put("k", "v", idempotent="yes"),
            "seconds": me.drain(-1),
            "timeout": events.read("1s"),
        }.items():
            with pytest.raises(InvalidArgumentError) as rejected:
                await call
            assert list(rejected.value.fields) == [field]
