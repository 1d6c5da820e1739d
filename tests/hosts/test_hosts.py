"""Clients and nodes in the life of real programs: forks, signals, finalizers, event loops, and what hosts bring."""

from __future__ import annotations

import asyncio
import json
import os
import pickle
import platform
import re
import runpy
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from importlib.metadata import entry_points
from pathlib import Path

import pytest

from gossip_grpc import AsyncClient, BlockingNode, Client, Node
from gossip_grpc.runtime import fork_safety
from gossip_grpc.web.page import ASSETS
from tests.hosts.guest import KINDS
from tests.processes import DEADLINE, env_without_coverage

ROOT = Path(__file__).parents[2]
ALL_WORK = dict.fromkeys(KINDS, "works")

pytestmark = pytest.mark.long


@asynccontextmanager
async def python(node: Node, *arguments: str, **variables: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """A program that ends with the block, with all that it has started."""
    program = await asyncio.create_subprocess_exec(
        *(sys.executable, "-W", "ignore::DeprecationWarning", *arguments),
        cwd=ROOT,
        env={**env_without_coverage(), "NODE": node.client_address, **variables},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        start_new_session=True,
    )
    try:
        async with asyncio.timeout(DEADLINE):
            yield program
    finally:
        with suppress(ProcessLookupError):
            os.killpg(program.pid, signal.SIGKILL)
        await program.communicate()


CRASHED = "Fatal Python error: Segmentation fault"


async def output(node: Node, *arguments: str, until: str | None = None, **variables: str) -> str:
    """All that a program prints, on stderr too; or the first line that begins so, of a program that goes on.

    gRPC crashes a few children of a node, or of a host without hooks (docs/python.md). Then the program runs again.
    """
    for _ in range(6):
        printed = ""
        async with python(node, *arguments, PYTHONFAULTHANDLER="1", **variables) as program:
            assert program.stdout is not None
            while CRASHED not in printed and (line := (await program.stdout.readline()).decode()):
                if until is not None and line.startswith(until):
                    return line
                printed += line
            if CRASHED not in printed:
                assert (await program.wait(), until) == (0, None), printed
                return printed
    raise AssertionError("it has crashed each time")


async def outcomes(node: Node, host: str, *parents: str, **variables: str) -> dict[str, str]:
    """What works in the worker of a host. A refusal has to name the ways out."""
    command = ("-m", "tests.hosts.guest", host, *parents)
    goes_on = host in ("gunicorn", "uvicorn", "celery")
    found = json.loads(await output(node, *command, until="{" if goes_on else None, **variables))
    return {kind: "refuses" if "`spawn`" in text and "Client" in text else text for kind, text in found.items()}


@pytest.mark.parametrize("parent", KINDS)
@pytest.mark.parametrize("host", ["fork", "fork_after_the_end", "gunicorn", "celery"])
async def test_in_a_forked_worker_each_kind_works_or_refuses_at_once(node: Node, host: str, parent: str) -> None:
    others = "works" if parent == "Client" else "refuses"
    inherited = {} if host == "fork_after_the_end" else {f"inherited {parent}": others}
    assert await outcomes(node, host, parent) == {**inherited, **dict.fromkeys(KINDS, others), "Client": "works"}


@pytest.mark.parametrize("host", ["spawn", "uvicorn", "threads"])
async def test_without_a_fork_all_kinds_work_whatever_the_parent_has_used(node: Node, host: str) -> None:
    assert set((await outcomes(node, host, *KINDS)).values()) == {"works"}


@pytest.mark.parametrize("host", ["fork", "opentelemetry", "sentry"])
async def test_all_kinds_work_under_instrumentation(node: Node, host: str, tmp_path: Path) -> None:
    assert await outcomes(node, host, PROMETHEUS_MULTIPROC_DIR=str(tmp_path / "missing")) == ALL_WORK


async def test_with_gevent_a_client_works_and_the_others_refuse(node: Node) -> None:
    found = json.loads(await output(node, "-m", "gevent.monkey", "--module", "tests.hosts.guest", "gevent"))
    assert found.pop("Client") == "works"
    assert all("cannot work with gevent" in text for text in found.values())


GEVENT = "import gevent.monkey; gevent.monkey.patch_all()"
EVENTLET = """
import sys, types
sys.modules["eventlet.patcher"] = types.SimpleNamespace(is_monkey_patched={"thread"}.__contains__)
"""
STREAMS = """
from gossip_grpc import GossipError
from tests.hosts.guest import make, outcome

client = make("Client")
client.kv.put("k", "v")
for use in (
    client.kv.mirror,
    lambda: client.register("web", 80),
    lambda: next(client.watch()),
    lambda: client.kv.put_many({"k": "v"}),
    lambda: client.channel("web"),
):
    try:
        use()
    except GossipError as error:
        print(error)
print(outcome("BlockingNode"))
"""


@pytest.mark.parametrize(
    ("host", "way_out"), [(GEVENT, "init_gevent()"), (EVENTLET, "thread=False")], ids=["gevent", "eventlet"]
)
async def test_with_green_threads_a_call_that_would_hang_raises_with_a_fix(node: Node, host: str, way_out: str) -> None:
    *refusals, of_a_node = (await output(node, "-c", host + STREAMS)).splitlines()
    assert [way_out in refusal for refusal in refusals] == [True] * 5
    assert "cannot work with" in of_a_node


INTERRUPTED = """
import logging, os, sys, threading
from tests.hosts.guest import end, make

logging.basicConfig(level="INFO", filename=os.devnull)
made, places = make(sys.argv[1]), set()

def interrupt(frame, *_):
    '''Makes a call once at each line, as a signal's handler or a finalizer may.'''
    place = (frame.f_code, frame.f_lineno)
    if place not in places and frame.f_code.co_name != "_delete":  # of a thread that has ended
        places.add(place)
        made.counter.add(f"interruptions of {os.getpid()}")
    return interrupt

def work():
    for _ in range(50):
        made.kv.put("k", "v")

if sys.argv[1] == "Client":
    threading.settrace(interrupt)
sys.settrace(interrupt)
other = threading.Thread(target=work)  # so that calls share a stream
other.start()
work()
other.join()
work()
next(made.kv.watch())
sys.settrace(None)
print(made.counter.get(f"interruptions of {os.getpid()}") > 100, flush=True)
with logging.root.handlers[0].lock:  # a node logs that it stops
    if sys.argv[1] != "Client":
        end(made)
os._exit(0)
"""


@pytest.mark.parametrize("kind", ["Client", "BlockingNode"])
async def test_a_call_may_interrupt_another_one_at_any_line(node: Node, kind: str) -> None:
    assert await output(node, "-c", INTERRUPTED, kind) == "True\n"


HOLDS_A_CALL_LOCK = """
import os, sys, threading, time
from gossip_grpc import Client
from gossip_grpc.client.transport import pipeline

pipeline.FREQUENT_CALL_COUNT, pipeline.FREQUENT_CALL_PERIOD = 1, 600  # so that every call uses a stream
client, places = Client(os.environ["NODE"], timeout=600), set()

def interrupt_once(frame, *_):
    '''Makes one call per watch, because an earlier call would wait for the pending events.'''
    place = (frame.f_code, frame.f_lineno)
    if len(places) == known and place not in places:
        places.add(place)
        client.counter.add("interruptions")
    return interrupt_once

def trace(frame, *_):
    if frame.f_code.co_name == "handle_event":  # so that a watch still has events pending when its call is freed
        time.sleep(0.005)
    elif "Rendezvous" in frame.f_code.co_qualname and threading.current_thread().name != "gossip-grpc pipeline":
        return interrupt_once

known = -1
threading.settrace(trace)
sys.settrace(trace)
while known < (known := len(places)):
    client.kv.put("k", "v")
    next(client.kv.watch())
    for thread in threading.enumerate():
        if thread.name == "gossip-grpc stream":
            thread.join()
print(*sorted({code.co_name for code, _ in places}), flush=True)
os._exit(0)
"""


async def test_a_call_may_interrupt_a_thread_that_holds_the_lock_of_a_grpc_stream(node: Node) -> None:
    assert {"__del__", "cancel"} <= set((await output(node, "-c", HOLDS_A_CALL_LOCK)).split())


ENDED = """
import signal, sys
from gossip_grpc import GossipError
from tests.hosts.guest import end, make

for number in range(1, 11):
    made = make(sys.argv[1])
    signal.signal(signal.SIGALRM, lambda *_: end(made))
    signal.setitimer(signal.ITIMER_REAL, number / 300)
    try:
        while True:
            made.kv.put("k", "v") if number % 2 else list(made.watch())
    except GossipError:
        end(made)
"""


@pytest.mark.parametrize("kind", ["Client", "BlockingNode"])
async def test_a_signal_may_end_what_its_thread_is_calling(node: Node, kind: str) -> None:
    assert await output(node, "-c", ENDED, kind) == ""


LOOPS = """
import asyncio, concurrent.futures
from tests.hosts.guest import make, use_async

async def use():
    async with make("AsyncClient") as client:
        await use_async(client)

with concurrent.futures.ThreadPoolExecutor(2) as pool:
    list(pool.map(lambda _: asyncio.run(use()), range(40)))
"""


async def test_event_loops_come_and_go_in_silence(node: Node) -> None:
    assert await output(node, "-c", LOOPS) == ""


NAMES = """
import os, socket, subprocess
from tests.hosts.guest import end, make, use

subprocess.run("ip link set lo up && mount --bind /dev/null /etc/resolv.conf", shell=True, check=True)
known = socket.getaddrinfo  # it now knows one name more than DNS, as with mDNS
socket.getaddrinfo = lambda host, *args, **more: known("127.0.0.1" if host == "box7" else host, *args, **more)
os.environ["NODE"] = make("BlockingNode").client_address.replace("127.0.0.1", "box7")
for kind in ("Client", "AsyncClient"):
    use(made := make(kind))
    end(made)
os._exit(0)
"""


@pytest.mark.usefixtures("networks_possible")
def test_a_name_that_only_the_system_knows_will_do() -> None:
    command = ["unshare", "--net", "--mount", sys.executable, "-c", NAMES]
    subprocess.run(command, cwd=ROOT, env=env_without_coverage(), timeout=DEADLINE, check=True)


async def test_a_client_goes_to_another_process_with_its_session_and_a_node_says_that_it_cannot(node: Node) -> None:
    async with AsyncClient(node.client_address, timeout=99) as client:
        await client.kv.put("k", "v")
        async with pickle.loads(pickle.dumps(client)) as copy:  # noqa: S301
            assert (copy.session, copy.timeout) == (client.session, 99)
            assert (await copy.kv.get("k")).value == "v"
    assert pickle.loads(pickle.dumps(Client("box"))).addresses == ("box:7947",)  # noqa: S301
    for made in (node, BlockingNode(node.config)):
        with pytest.raises(TypeError, match=r"pass `Client\(node.client_address\)`"):
            pickle.dumps(made)


def test_the_pyinstaller_hook_includes_the_web_ui_files() -> None:
    [hooks] = [one for one in entry_points(group="pyinstaller40") if one.module.startswith("gossip_grpc")]
    [folder] = hooks.load()()
    assert runpy.run_path(f"{folder}/hook-gossip_grpc.py")["datas"] == [(str(ASSETS), str(ASSETS.relative_to(ROOT)))]


FORKED_MIRROR = """
import os
from gossip_grpc import Client
from gossip_grpc.client.streaming import mirrors

mirrors.FORK_SNAPSHOT_TIMEOUT = 600
with Client(os.environ["NODE"], timeout=600) as client, client.kv.mirror() as flags:
    if not os.fork():
        client.kv.put("flag", "new")
        print("the child reads", flags.get("flag"), flush=True)
        os._exit(0)
    os.wait()
"""


# uWSGI runs no hooks at a fork. Those of Python itself stay here, since a child may be stuck without them.
UNTOLD = """
import os, asyncio, concurrent.futures.thread
os.register_at_fork = lambda **_: None
"""


@pytest.mark.parametrize("host", ["", UNTOLD], ids=["with hooks", "without"])
async def test_the_first_read_of_a_mirror_in_a_forked_child_is_current(node: Node, host: str) -> None:
    assert "the child reads new" in await output(node, "-c", host + FORKED_MIRROR)


FORKED_BESIDE_THREADS = """
import ctypes, os, sys, threading, time
from gossip_grpc import Client
from gossip_grpc.client.transport import forks

forks.FORK_WAIT_TIMEOUT = 600
client, calling = Client(os.environ["NODE"], timeout=600), threading.Semaphore(0)

def call():
    while True:
        client.kv.put("busy", "yes")
        calling.release()

flags = client.kv.mirror() if sys.argv[1] == "0" else None
for _ in range(int(sys.argv[1])):
    threading.Thread(target=call, daemon=True).start()
for _ in range(20 * int(sys.argv[1])):
    calling.acquire()
for thread in threading.enumerate()[1:]:  # children find its stack wiped, as if another thread had used it already
    below_its_record = ((thread.ident or 0) - 1024) & -os.sysconf("SC_PAGESIZE")
    ctypes.CDLL(None).madvise(ctypes.c_void_p(below_its_record - 2**20), ctypes.c_size_t(2**20), 18)  # WIPEONFORK
ends = set()
for _ in range(40):
    if not os.fork():
        time.sleep(0.02)  # lets gRPC end the parent's calls
        client.kv.put("flag", "new")
        os._exit(0)
    ends.add(os.wait()[1])
print("the children end with", ends, flush=True)
os._exit(0)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only there a thread's name is the top of its stack")
@pytest.mark.parametrize("callers", [0, 1, 4], ids=["a mirror", "a caller", "callers that share a stream"])
async def test_children_survive_the_threads_that_wait_for_a_node_in_their_parent(node: Node, callers: int) -> None:
    assert "the children end with {0}" in await output(node, "-c", FORKED_BESIDE_THREADS, str(callers))


INTERRUPTED_FORK = """
import os, sys, threading
from gossip_grpc import Client

sys.unraisablehook = lambda _: None
client, places, changed = Client(os.environ["NODE"], timeout=600), set(), threading.Semaphore(0)
flags = client.kv.mirror(on_change=lambda *_: changed.release())

def interrupt(frame, *_):
    '''Raises once at each line of the hooks, as a signal's handler may.'''
    place, file = (frame.f_code, frame.f_lineno), frame.f_code.co_filename
    if place not in places and ("/grpc/" in file or "/client/" in file):
        places.add(place)
        raise KeyboardInterrupt
    return interrupt

known = -1
while known < (known := len(places)):
    sys.settrace(interrupt)
    child = os.fork()
    sys.settrace(None)
    if not child:
        os._exit(0)
    os.wait()
    client.kv.put("flag", str(known))
    changed.acquire()
client.close()
print("it goes on after", known, "interruptions")
"""


async def test_a_signal_may_raise_at_any_line_of_a_fork(node: Node) -> None:
    assert re.search(r"it goes on after \d\d+ interruptions", await output(node, "-c", INTERRUPTED_FORK))


FORKED_REGISTRATION = """
import os
from gossip_grpc import Client, InvalidArgumentError

with Client(os.environ["NODE"], timeout=600) as client, client.register("reports", 80) as me:
    if not os.fork():
        try:
            client.has_turn("job", among=me)
        except InvalidArgumentError as error:
            print("the child:", me.problem in str(error), me.problem, flush=True)
        os._exit(0)
    os.wait()
    print("the parent:", client.has_turn("job", among=me), me.problem)
"""


async def test_a_registration_stays_with_the_parent_and_says_so_in_a_child(node: Node) -> None:
    printed = await output(node, "-c", FORKED_REGISTRATION)
    assert "the child: True this registration belongs to the parent process" in printed
    assert "the parent: True None" in printed


FORKED_ASYNCIO = """
from tests.hosts.guest import make, outcome, use

use(made := make("AsyncClient"))
if not os.fork():
    print(outcome("AsyncClient", made), outcome("Node"), outcome("Client"), flush=True)
    os._exit(0)
os.wait()
os._exit(0)
"""


async def test_after_a_fork_without_hooks_asyncio_refuses_and_a_client_works(node: Node) -> None:
    printed = await output(node, "-c", UNTOLD + FORKED_ASYNCIO)
    assert printed.count("`--lazy-apps`") == 2
    assert " works\n" in printed


ASKS_ITS_PARENT = """
import os
from gossip_grpc import Client
from tests.hosts.guest import make

node = make("BlockingNode")
if not os.fork():
    print("the child asks", Client(node.client_address).address, flush=True)
    os._exit(0)
os.wait()
print("the parent serves", node.client_address, flush=True)
os._exit(0)
"""


async def test_a_forked_child_may_read_the_address_of_its_parents_node(node: Node) -> None:
    asked, served = (await output(node, "-c", ASKS_ITS_PARENT)).splitlines()
    assert asked.removeprefix("the child asks") == served.removeprefix("the parent serves")


FORKS_AFTER_CLOSING = """
import os, signal
from gossip_grpc import Client

def call():
    with Client(os.environ["NODE"], timeout=600) as client:
        client.counter.add("calls")

for _ in range(60):
    call()
    if not os.fork():
        signal.alarm(120)
        call()
        os._exit(0)
    assert os.wait()[1] == 0
print("all children have ended")
"""


async def test_a_program_may_fork_just_after_it_has_closed_its_last_client(node: Node) -> None:
    assert "all children have ended" in await output(node, "-c", FORKS_AFTER_CLOSING)


EMBEDDED = """
import sys
from gossip_grpc import BlockingNode, Config

with BlockingNode(Config(peer_listen="127.0.0.1:0", client_listen="127.0.0.1:0")) as node:
    node.kv.put("k", "v")
print("imported:", sorted({"click", "rich", "structlog"} & set(sys.modules)))
"""


async def test_a_node_in_a_program_imports_nothing_that_is_for_terminals(node: Node) -> None:
    assert await output(node, "-c", EMBEDDED) == "imported: []\n"


FIRST_CALL = """
import os, sys
from gossip_grpc import Client

with Client(os.environ["NODE"], timeout=600) as client:
    before = set(sys.modules)
    client.counter.add("calls")
    print("imported:", sorted(set(sys.modules) - before))
"""


async def test_the_first_call_imports_nothing_that_a_signal_handler_could_meet_half_done(node: Node) -> None:
    assert "imported: []" in await output(node, "-c", FIRST_CALL)


WITHOUT_FORK_SUPPORT = """
import os, signal
from gossip_grpc import Client, GossipError

def fork():
    if not os.fork():
        signal.alarm(60)
        try:
            with Client(os.environ["NODE"], timeout=600) as own:
                own.counter.add("calls")
            print("works", flush=True)
        except GossipError as error:
            print("names the variable" if "GRPC_ENABLE_FORK_SUPPORT" in str(error) else error, flush=True)
        os._exit(0)
    os.wait()

for _ in range(5):
    with Client(os.environ["NODE"], timeout=600) as client:
        with client.kv.mirror():
            client.counter.add("calls")
        fork()
    fork()
"""


async def test_without_fork_support_a_child_works_once_the_parent_has_closed_its_client(node: Node) -> None:
    printed = await output(node, "-c", WITHOUT_FORK_SUPPORT, GRPC_ENABLE_FORK_SUPPORT="0")
    assert printed.splitlines() == ["names the variable", "works"] * 5


def test_a_grpc_thread_that_one_listing_omits_is_still_found(monkeypatch):
    listings = iter([{"1": "python"}, {"1": "python", "9": "grpc_shutdown"}])
    monkeypatch.setattr(fork_safety, "_list_threads", lambda: next(listings))
    assert fork_safety._has_grpc_threads()  # noqa: SLF001  real listings omit it in one of 200 shutdowns
