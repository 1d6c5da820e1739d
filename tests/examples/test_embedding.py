"""The examples of embedding run as they are, share what they write, stop in order, and say why they cannot start."""

import asyncio
import json
import os
import signal
import socket
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from examples.embedding.test_with_a_cluster import (
    test_every_node_knows_the_colour,  # noqa: F401  the example is a test itself
)
from gossip_grpc import BlockingNode, Config, ConfigError, KeyNotFoundError, Node, UnavailableError
from gossip_grpc.client import AsyncClient, Client, KeyValueEventKind, MemberStatus
from gossip_grpc.node.embedding.node import run_loop
from gossip_grpc.node.server.transport.listeners import Servers
from gossip_grpc.node.storage.data_directory import Directory
from gossip_grpc.node.storage.writer import Storage
from tests.support.nodes import config, threads, wait_until
from tests.support.ports import closed_port, free_ports
from tests.support.processes import DEADLINE

EXAMPLES = Path(__file__).parents[2] / "examples" / "embedding"
APPS = ["fastapi_app", "starlette_app"]
PROGRAMS = ["asyncio_program", "blocking_program"]


class Program:
    """An example in a process of its own."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.lines: list[str] = []

    async def until(self, text: str) -> str:
        """Wait for a line that holds a text, in either output."""
        assert self.process.stdout is not None
        async with asyncio.timeout(DEADLINE):
            async for raw in self.process.stdout:
                self.lines.append(raw.decode().rstrip())
                if text in self.lines[-1]:
                    return self.lines[-1]
        raise AssertionError(f"it ended without {text!r}: {self.lines}")

    async def end(self) -> int:
        """Read on to its end; the exit code."""
        assert self.process.stdout is not None
        async with asyncio.timeout(DEADLINE):
            async for raw in self.process.stdout:
                self.lines.append(raw.decode().rstrip())
            return await self.process.wait()


@asynccontextmanager
async def running(*command: str, **env: str) -> AsyncIterator[Program]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, *command),
        cwd=EXAMPLES,
        env={**os.environ, **env},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        yield Program(process)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


def flags(node_id: str, peer: str, client: str, *join: str) -> list[str]:
    return [
        *("--node-id", node_id, "--peer-listen", peer, "--client-listen", client),
        *(flag for address in join for flag in ("--join", address)),
    ]


def variables(node_id: str, peer: str, client: str, *join: str) -> dict[str, str]:
    return {
        "GOSSIP_NODE_ID": node_id,
        "GOSSIP_PEER_LISTEN": peer,
        "GOSSIP_CLIENT_LISTEN": client,
        "GOSSIP_JOIN": ",".join(join),
    }


async def has_left(address: str, node_id: str) -> None:
    """Wait until a node has heard that another one has left."""
    async with asyncio.timeout(DEADLINE), AsyncClient(address) as client:
        while {member.node_id: member.status for member in await client.members()}[node_id] is not MemberStatus.LEFT:  # noqa: ASYNC110
            await asyncio.sleep(0.02)


@pytest.mark.long
@pytest.mark.parametrize(("program", "ending"), [(PROGRAMS[0], signal.SIGTERM), (PROGRAMS[1], signal.SIGINT)])
async def test_a_program_works_with_others_and_leaves_in_order(program: str, ending: signal.Signals) -> None:
    peers, clients = free_ports(2), free_ports(2)
    async with (
        running("asyncio_program.py", *flags("a", peers[0], clients[0])) as first,
        running(f"{program}.py", *flags("b", peers[1], clients[1], peers[0])) as second,
    ):
        await first.until("jobs done")
        await second.until("jobs done")
        second.process.send_signal(ending)
        assert await second.end() == 0
        assert second.lines[-1] == "left the cluster"
        await has_left(clients[0], "b")
        first.process.send_signal(ending)
        assert await first.end() == 0


@pytest.mark.parametrize("program", PROGRAMS)
async def test_a_program_whose_port_is_taken_says_so(program: str, node: Node) -> None:
    async with running(f"{program}.py", *flags("b", node.peer_address, "127.0.0.1:0")) as second:
        assert await second.end() == 1
    advice = "use another address, or stop the process that uses this one"
    said = [line for line in second.lines if line.startswith("peer_listen")]
    assert said == [f"peer_listen: cannot listen on {node.peer_address}: Address already in use; {advice}"]
    assert not any("Traceback" in line for line in second.lines)


def ask(address: str, path: str, method: str = "GET") -> Any:
    with closing(urllib.request.urlopen(urllib.request.Request(f"http://{address}{path}", method=method))) as answer:
        return json.load(answer)


async def asked(address: str, path: str, method: str = "GET") -> Any:
    return await asyncio.to_thread(ask, address, path, method)


def serve(app: str, port: str) -> list[str]:
    return ["-m", "uvicorn", f"{app}:app", "--host", "127.0.0.1", "--port", port.rpartition(":")[2]]


@pytest.mark.long
async def test_what_one_fastapi_application_writes_another_one_reads() -> None:
    http, peers, clients = free_ports(2), free_ports(2), free_ports(2)
    async with (
        running(*serve("fastapi_app", http[0]), **variables("a", peers[0], clients[0])) as first,
        running(*serve("fastapi_app", http[1]), **variables("b", peers[1], clients[1], peers[0])) as second,
    ):
        await first.until("Uvicorn running")
        await second.until("Uvicorn running")
        assert await asked(http[0], "/greeting?value=hello", "PUT") == {"key": "greeting", "value": "hello"}
        async with asyncio.timeout(DEADLINE):
            while (await found(http[1], "/greeting")) != {"key": "greeting", "value": "hello"}:  # noqa: ASYNC110 - processes set no event
                await asyncio.sleep(0.02)
        second.process.send_signal(signal.SIGTERM)
        await second.end()
        assert any("Application shutdown complete" in line for line in second.lines)
        await has_left(clients[0], "b")


async def found(address: str, path: str) -> Any:
    try:
        return await asked(address, path)
    except urllib.error.HTTPError as error:
        error.close()
        if error.code == 404:
            return None
        raise


async def test_a_starlette_application_counts_and_knows_its_members() -> None:
    http, peer, client = free_ports(3)
    async with running(*serve("starlette_app", http), **variables("a", peer, client)) as app:
        await app.until("Uvicorn running")
        assert [await asked(http, "/hits") for _ in range(2)] == [{"hits": 1}, {"hits": 2}]
        assert await asked(http, "/members") == {"a": "alive"}
        app.process.send_signal(signal.SIGINT)
        await app.end()
        assert any("Application shutdown complete" in line for line in app.lines)


@pytest.mark.parametrize("app", APPS)
@pytest.mark.long
async def test_an_application_whose_nodes_port_is_taken_says_so_and_ends(app: str, node: Node) -> None:
    [http], peer = free_ports(1), node.peer_address
    async with running(*serve(app, http), **variables("b", peer, "127.0.0.1:0")) as second:
        assert await second.end() == 3
    assert any(f"peer_listen: cannot listen on {peer}: Address already in use" in line for line in second.lines)


# Beginning and end

CONFIG = config()


def closed(node: Node, path: Path) -> bool:
    """Whether a node has let go of its ports and of its directory."""
    for address in filter(None, (node.peer_address, node.client_address)):
        with socket.socket() as probe:
            host, _, port = address.rpartition(":")
            if probe.connect_ex((host, int(port))) == 0:
                return False
    directory = Directory(path)
    try:
        directory.lock()
    except ConfigError:
        return False
    directory.unlock()
    return True


async def test_a_node_that_does_not_run_can_be_stopped() -> None:
    node = Node(CONFIG)
    await node.stop()
    await node.start()
    await node.kv.put("k", "v")
    await node.stop()
    await node.stop()


def test_a_node_that_was_stopped_runs_again_in_another_event_loop_and_can_be_stopped_again(tmp_path: Path) -> None:
    node = Node(replace(CONFIG, data_dir=str(tmp_path)))

    async def live(number: int) -> None:
        async with asyncio.timeout(DEADLINE), node:
            await node.wait_ready()
            await node.kv.put(f"k{number}", "v")
            assert [entry.key async for entry in node.kv.list()] == [f"k{index}" for index in range(number + 1)]
            node.request_stop("done")
            await node.wait()

    for number in range(3):
        asyncio.run(live(number))
        assert closed(node, tmp_path)


async def test_a_node_that_runs_is_not_started_again() -> None:
    async with Node(CONFIG) as node:
        with pytest.raises(RuntimeError, match="already running"):
            await node.start()
        await node.kv.put("k", "v")


@pytest.mark.parametrize(("part", "step"), [(Storage, "open"), (Servers, "bind"), (Servers, "start")])
@pytest.mark.parametrize("error", [UnavailableError, asyncio.CancelledError], ids=["stopped", "cancelled"])
async def test_a_start_that_is_broken_off_leaves_nothing_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: type, step: str, error: type[BaseException]
) -> None:
    node = Node(replace(CONFIG, data_dir=str(tmp_path)))
    loop, reached, work = asyncio.get_running_loop(), asyncio.Event(), getattr(part, step)

    def told(*arguments: object) -> object:
        loop.call_soon_threadsafe(reached.set)
        return work(*arguments)

    monkeypatch.setattr(part, step, told)
    starting = asyncio.create_task(node.start())
    async with asyncio.timeout(DEADLINE):
        await reached.wait()
        if error is UnavailableError:
            await node.stop()
        else:
            starting.cancel()
        with pytest.raises(error):
            await starting
    assert closed(node, tmp_path)
    async with asyncio.timeout(DEADLINE), node:
        await node.kv.put("k", "v")


async def test_a_node_that_reads_its_disk_for_long_still_waits_for_its_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    node = Node(replace(CONFIG, join=(closed_port(),), bootstrap_window=600, data_dir=str(tmp_path)))
    read = Storage.open

    def read_for_an_hour(*arguments: Any) -> object:
        node.started -= 3600
        return read(*arguments)

    monkeypatch.setattr(Storage, "open", read_for_an_hour)
    async with node:
        node.driver.step(node.engine.tick)
        assert not node.engine.ready
    assert "stood still" not in caplog.text


async def test_a_start_that_fails_leaves_nothing_open(tmp_path: Path) -> None:
    [free] = free_ports(1)
    async with Node(CONFIG) as other:
        config = replace(CONFIG, node_id="b", peer_listen=free, data_dir=str(tmp_path))
        node = Node(replace(config, client_listen=other.client_address))
        with pytest.raises(ConfigError, match="client_listen: cannot listen"):
            await node.start()
        node.peer_address = free
        assert closed(node, tmp_path)
    async with node:  # the port is free now
        await node.kv.put("k", "v")


async def test_a_stop_goes_on_when_nobody_waits_for_it_any_more(tmp_path: Path) -> None:
    node = Node(replace(CONFIG, data_dir=str(tmp_path)))
    await node.start()
    stopping = asyncio.create_task(node.stop())
    await asyncio.sleep(0)
    stopping.cancel()
    async with asyncio.timeout(DEADLINE):
        await node.stop()
    assert closed(node, tmp_path)


def test_without_uvloop_no_error_of_a_program_speaks_of_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "uvloop", None)

    async def fail() -> None:
        raise ValueError

    with pytest.raises(ValueError) as caught:  # noqa: PT011
        run_loop(fail())
    assert caught.value.__context__ is None


# BlockingNode

THREAD = "gossip-grpc node"


def test_a_node_in_a_thread_has_the_verbs_of_the_client() -> None:
    with BlockingNode(CONFIG) as node:
        node.wait_ready()
        node.kv.put("k", "v")
        assert node.kv.get("k").value == "v"
        assert [entry.key for entry in node.kv.list()] == ["k"]
        assert node.counter.add("c", 2) == 2
        assert node.set.add("s", "x") == 1
        assert node.set.get("s") == {"x"}
        assert [member.node_id for member in node.members()] == ["a"]
        with pytest.raises(KeyNotFoundError):
            node.kv.get("missing")
        with Client(node.client_address) as client:
            assert client.kv.get("k").value == "v"
        assert node.peer_address != node.client_address


def test_a_stream_of_it_ends_when_it_is_closed() -> None:
    with BlockingNode(CONFIG) as node:
        with closing(node.kv.watch()) as events:
            assert next(events).kind is KeyValueEventKind.CURRENT
            node.kv.put("k", "v")
            assert next(events).key == "k"
        assert sum(1 for _ in node.backup()) > 0


FORKING = """
import multiprocessing, sys, time
from gossip_grpc import BlockingNode, Client, Config, UnavailableError

def work(address, seconds):
    try:
        node.counter.get("done")
    except UnavailableError as error:
        assert f"connect to it with Client({address!r})" in str(error)
    forked.wait()  # gRPC may lose a connection that arrives during a fork: docs/python.md
    with Client(address, timeout=60) as client:
        client.counter.add("done", 1)
    time.sleep(seconds)

names = ("peer_listen", "client_listen", "http_listen", "dns_listen")
config = Config(node_id="a", data_dir=sys.argv[1], **dict(zip(names, sys.argv[2:])))
with BlockingNode(config) as node:
    node.wait_ready()
    fork = multiprocessing.get_context("fork")
    forked = fork.Event()
    short = [fork.Process(target=work, args=[node.client_address, 0.2]) for _ in range(10)]  # time for a crash
    long = fork.Process(target=work, args=[node.client_address, 60], daemon=True)
    for process in (*short, long):
        process.start()
    forked.set()
    for process in short:
        process.join()
    print([process.exitcode for process in short])
    assert not any(process.exitcode for process in short)
    deadline = time.monotonic() + 60  # so that this process exits even if the test run is killed
    while node.counter.get("done") < 11:
        assert time.monotonic() < deadline
with BlockingNode(config) as node:
    print("started again:", node.counter.get("done"))
"""


@pytest.mark.long
async def test_a_program_with_a_node_may_fork(tmp_path: Path) -> None:
    async with running("-c", FORKING, str(tmp_path / "data"), *free_ports(4)) as program:
        await program.until(str([0] * 10))
        await program.until("started again: 11")
        assert await program.end() == 0


def test_threads_share_it() -> None:
    with BlockingNode(CONFIG) as node:
        threads = [threading.Thread(target=node.counter.add, args=("c", 1)) for _ in range(20)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert node.counter.get("c") == 20


def test_one_that_cannot_start_raises_what_is_wrong() -> None:
    with BlockingNode(CONFIG) as node:
        taken = Config(node_id="b", peer_listen=node.peer_address, client_listen="127.0.0.1:0")
        other = BlockingNode(taken)
        with pytest.raises(ConfigError, match=r"peer_listen: cannot listen on .*: Address already in use"):
            other.start()
        other.stop()


def test_whoever_waits_for_a_node_learns_that_another_one_has_its_name() -> None:
    others = threads(THREAD)
    with BlockingNode(CONFIG) as node, BlockingNode(replace(CONFIG, join=(node.peer_address,))) as twin:
        with pytest.raises(UnavailableError, match="another node runs as a, at"):
            twin.wait_ready()
        wait_until(lambda: len(threads(THREAD) - others) == 1)
        with pytest.raises(UnavailableError, match="another node runs as a, at"):
            twin.members()


@pytest.mark.parametrize("end", [BlockingNode.stop, BlockingNode.leave], ids=["stopped", "left"])
def test_a_stopped_blocking_node_refuses_calls_and_can_be_stopped_again(end: Callable[[BlockingNode], object]) -> None:
    node = BlockingNode(CONFIG)
    with pytest.raises(UnavailableError, match="the node is not running"):
        node.kv.get("k")
    others = threads(THREAD)
    node.start()
    [thread] = threads(THREAD) - others
    end(node)
    thread.join(DEADLINE)
    with pytest.raises(UnavailableError, match="the node is not running"):
        node.kv.get("k")
    node.stop()
    node.stop()


def test_one_that_never_ran_can_be_stopped_and_one_that_was_stopped_runs_again() -> None:
    node = BlockingNode(CONFIG)
    node.stop()
    others = threads(THREAD)
    for _ in range(2):
        with node:
            [thread] = threads(THREAD) - others
            with pytest.raises(RuntimeError, match="already running"):
                node.start()
            node.kv.put("k", "v")
        assert not thread.is_alive()


def test_one_that_is_stopped_while_it_starts_says_so_and_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    reached = threading.Event()

    async def endless(_: Node) -> None:
        reached.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(Node, "_start", endless)
    node = BlockingNode(CONFIG)
    with ThreadPoolExecutor() as others:
        starting = others.submit(node.start)
        assert reached.wait(DEADLINE)
        stopping = others.submit(node.stop)
        with pytest.raises(UnavailableError, match="stopped during startup"):
            starting.result(DEADLINE)
        stopping.result(DEADLINE)


def test_waiting_calls_get_an_error_when_the_node_stops() -> None:
    with ThreadPoolExecutor() as others, BlockingNode(CONFIG) as node:
        events = node.kv.watch()
        next(events)
        waiting = others.submit(next, events)
        node.stop()
        with pytest.raises(UnavailableError):
            waiting.result(DEADLINE)
