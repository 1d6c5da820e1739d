"""All lasting work of a node goes on after any error. These tests find the work by themselves."""

import ast
import asyncio
import signal
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from gossip_grpc import Config, Node
from gossip_grpc.node import bare_node as node_module
from gossip_grpc.node.daemon import process
from gossip_grpc.process.config.loading import Loaded
from gossip_grpc.process.runtime import logs
from gossip_grpc.process.runtime.tasks import TaskSupervisor
from gossip_grpc.process.security import cluster_key
from tests.node.discovery.test_dns import ask, data, query
from tests.support import nodes
from tests.support.processes import DEADLINE
from tests.support.settling import wait_until_settled
from tests.test_imports import imports, part, sources

BEGINNERS = {
    *("create_task", "ensure_future", "run_coroutine_threadsafe", "run_in_executor", "start_server", "create_server"),
    *("call_later", "call_at", "call_soon", "call_soon_threadsafe", "add_reader", "add_writer", "Thread", "Timer"),
}
"""What begins something that nobody need wait for."""

REASON = "# unsupervised: "

QUIET = 3.0
"""Seconds without a new place after which an error has been thrown at each."""


def parts() -> dict[str, str]:
    """The sources of all that runs in a node. Clients have a rule of their own: docs/clients.md."""
    modules = sources()
    importing, found = imports(modules), dict[str, str]()
    left = {"gossip_grpc.node.daemon.process", "gossip_grpc.node.embedding.blocking"}
    while left:
        name = left.pop()
        if name in modules and part("gossip_grpc.client", name) in (None, "limiter"):
            found[name] = modules[name]
            left |= importing[name] - found.keys()
    return found


# Nothing escapes


def name_of(node: ast.expr) -> str:
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""


def escapes(source: str) -> Iterator[str]:
    """Where something is begun without the supervisor, and without a reason in the line above."""
    lines = source.splitlines()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call):
            begun = [name_of(node.func)]
        elif isinstance(node, ast.ClassDef):
            begun = [name_of(base) for base in node.bases]
        else:
            continue
        if BEGINNERS.intersection(begun) and not lines[node.lineno - 2].strip().startswith(REASON):
            yield f"line {node.lineno}: {lines[node.lineno - 1].strip()}"


@pytest.mark.no_cover
def test_every_task_of_a_node_is_supervised_or_has_a_documented_exception() -> None:
    found = {
        name: list(escapes(source)) for name, source in parts().items() if name != "gossip_grpc.process.runtime.tasks"
    }
    assert {name: lines for name, lines in found.items() if lines} == {}, f"use TaskSupervisor, or say {REASON!r}why"


@pytest.mark.parametrize(
    "source",
    [
        "asyncio.create_task(work())",
        "loop.call_later(1, work)",
        "Thread(target=work).start()",
        "class Worker(threading.Thread): ...",
        "# unsupervised:\ncreate_task(work())",
        "# unsupervised: awaited\n\ncreate_task(work())",
    ],
)
def test_the_check_detects_an_unsupervised_task(source: str) -> None:
    assert len(list(escapes(source))) == 1
    assert list(escapes(f"{REASON}awaited below\n{source.splitlines()[-1]}")) == []


# An error in each


def kinds() -> set[str]:
    """All kinds of work that the sources give to the supervisor."""
    return {
        ast.literal_eval(node.args[0])
        for source in parts().values()
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and node.func.attr == "run"
        and name_of(node.func.value).endswith("background")
    }


class Unexpected(Exception):  # noqa: N818  it is no error of anybody
    """What is thrown."""


class Disturbed:
    """Awaits a coroutine, and throws an error into it once at each place of the package where it waits."""

    def __init__(self, coroutine: Coroutine[Any, Any, None], places: set[str]) -> None:
        self._coroutine = coroutine
        self._places = places

    def __await__(self) -> Generator[Any, Any]:
        going_on: Callable[[], Any] = partial(self._coroutine.send, None)
        while True:
            try:
                awaited = going_on()
            except StopIteration:
                return
            if (place := self._place()) not in self._places:
                self._places.add(place)
                going_on = partial(self._coroutine.throw, Unexpected(place))
                continue
            try:
                going_on = partial(self._coroutine.send, (yield awaited))
            except BaseException as error:  # noqa: BLE001  it is the coroutine's
                going_on = partial(self._coroutine.throw, error)

    def _place(self) -> str:
        found, waiting = [], cast("Any", self._coroutine)
        while frame := getattr(waiting, "cr_frame", None):
            if "gossip_grpc" in frame.f_code.co_filename:
                found.append(f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}")
            waiting = waiting.cr_await
        return " ".join(found)


class Disturbing(TaskSupervisor):
    """Throws errors into all work of the node `a`: before it begins, and wherever it waits."""

    places: dict[str, set[str]]

    def run(
        self, task_name: str, work: Callable[[], Coroutine[Any, Any, None]], *, ends: bool = False, **log_fields: object
    ) -> asyncio.Task[None]:
        async def disturbed() -> None:
            places = self.places.setdefault(task_name, set())
            if not places:
                places.add("before it begins")
                raise Unexpected
            await Disturbed(work(), places)

        return super().run(task_name, disturbed if self.node_id == "a" else work, ends=ends, **log_fields)


@pytest.fixture
def thrown(monkeypatch: pytest.MonkeyPatch) -> dict[str, set[str]]:
    """Where errors have been thrown, by kind of work. Nobody sleeps for long."""
    places: dict[str, set[str]] = {}
    sleep = asyncio.sleep
    monkeypatch.setattr(Disturbing, "places", places, raising=False)
    monkeypatch.setattr(node_module, "TaskSupervisor", Disturbing)
    monkeypatch.setattr(process, "TaskSupervisor", Disturbing)
    monkeypatch.setattr(asyncio, "sleep", lambda seconds: sleep(min(seconds, 0.05)))
    return places


@asynccontextmanager
async def cluster(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[Node, Node, Callable[[signal.Signals], None]]]:
    """The node `a` of a process, with everything on; another node; and what takes signals of the process."""
    started: list[Node] = []
    take: list[Callable[[signal.Signals], None]] = []

    def made(config: Config) -> Node:
        started.append(Node(config))
        return started[-1]

    monkeypatch.setattr(process, "BareNode", made)
    monkeypatch.setattr(logs, "configure", lambda *_: None)  # it is that of all tests here
    monkeypatch.setenv("NOTIFY_SOCKET", str(folder / "notify"))
    key = folder / "key"
    key.touch(0o600)
    key.write_text(cluster_key.new_key())

    def config(name: str, *join: Node, **more: Any) -> Config:
        return nodes.config(name, *join, zone=name, cluster_key_file=str(key), **more)

    async with Node(config("b")) as b, Node(config("c", b)) as c:
        await wait_until_settled(b, c)
        await asyncio.gather(b.renew("web", 1), c.renew("web", 2))
        files = {"services_file": str(folder / "services.toml"), "data_dir": str(folder / "data")}
        loaded = Loaded(config("a", b, dns_listen="127.0.0.1:0", **files), {})
        signals = SimpleNamespace(hand_over=lambda _, to: take.append(to), ignore_all_but_stops=lambda _: None)
        running = asyncio.create_task(process.Process(loaded, lambda: loaded, cast("Any", signals)).run())
        while not (started and started[0].health().ready):
            assert not running.done(), running.result()
            await asyncio.sleep(0.01)
        yield started[0], b, take[0]
        take[0](signal.SIGTERM)
        assert await running == process.Exit.STOPPED


@pytest.mark.long
async def test_every_background_task_recovers_from_an_error_at_any_await(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, thrown: dict[str, set[str]]
) -> None:
    services = tmp_path / "services.toml"
    text = '[[service]]\nname = "db"\nport = 5432\ncheck = {command = ["true"], interval = "100ms"}'
    services.write_text(text)
    expected = kinds()
    async with asyncio.timeout(DEADLINE), cluster(tmp_path, monkeypatch) as (a, b, take):
        take(signal.SIGHUP)
        await a.renew("named", 4, address="localhost", ttl=600)
        streams = a.watch_service("web"), a.running.heartbeats.watch_node("", can_rebalance=False)
        for stream in streams:
            await anext(stream)
        errors, since, end = 0, time.monotonic(), time.monotonic() + DEADLINE / 2
        while (now := time.monotonic()) < end and (expected - thrown.keys() or now < since + QUIET):
            await a.kv.put("key", "value")
            await a.resolve("web")
            a.driver.renew_connections()
            await asyncio.sleep(0.05)
            if sum(map(len, thrown.values())) > errors:
                errors, since = sum(map(len, thrown.values())), now
        assert thrown.keys() == expected, "let this test begin the others too"
        reported = {work: failures.count for work, failures in (await a.status()).failures.items()}
        assert reported == {work: len(places) for work, places in thrown.items()}

        # All goes on.
        await a.renew("web", 3)
        for stream in streams:
            await anext(stream)
            await stream.aclose()
        services.write_text(text.replace("db", "cache"))
        while not data(await ask(a, query("cache.service.gossip"))):  # noqa: ASYNC110  nobody tells
            await asyncio.sleep(0.05)
        await a.kv.put("key", "last")
        while (await b.kv.get("key")).value != "last":  # noqa: ASYNC110  as above
            await asyncio.sleep(0.05)
