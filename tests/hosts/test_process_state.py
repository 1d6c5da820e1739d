"""Per-process state and the wrapped `os._exit`, which one module owns."""

import asyncio
import re
import subprocess
import sys
from contextlib import aclosing

import pytest

from tests.hosts.programs import output
from tests.support.processes import DEADLINE
from tests.test_imports import sources

OTHER_USES = {
    "cli": {"atexit"},  # the command owns its process
    "cli.long_running": {"getpid"},  # for systemd, like the next two
    "node.daemon.supervisor": {"getpid"},
    "common.platforms.children": {"getpid"},
    "common.platforms.signals": {"getpid"},  # process 1 of a container
    "common.platforms.forks": {"register_at_fork", "register_fork_hooks"},  # the call that Windows lacks
    "node.storage.data_directory": {"getpid"},  # names the owner in a lock file
}


def test_one_module_has_all_fork_hooks_exit_hooks_and_process_id_checks():
    found = {
        name.removeprefix("gossip_grpc."): set(uses)
        for name, source in sources().items()
        if (uses := re.findall("getpid|atexit|register_at_fork|register_fork_hooks", source))
    }
    assert found.pop("process.runtime.process")
    assert found == OTHER_USES, "use the helpers of gossip_grpc/process/runtime/process.py"


def run(program):
    command = [sys.executable, "-uc", f"import os\nfrom gossip_grpc.process.runtime import process\n{program}"]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=DEADLINE, check=False)
    return done.returncode, done.stdout.splitlines()


@pytest.mark.parametrize("fork", ["os.fork", "ctypes.PyDLL(None).fork"], ids=["with hooks", "without hooks"])
def test_a_child_runs_its_hooks_once_and_neither_uses_nor_frees_the_state_of_its_parent(fork):
    assert run(f"""
import ctypes, weakref
class Buffer:
    def flush(self, seconds): print("flushed")
local, parent = process.ProcessLocal(Buffer), process.current_process()
inherited = weakref.ref(local.get())
process.call_at_exit(local.get().flush)
process.on_fork(after_in_child=lambda: print("hook", local.peek()))
if not {fork}():
    print(parent.is_current(), local.get() is inherited())
    del local
    print(inherited() is None)
    os._exit(0)
os.wait()
print(parent.is_current(), local.get() is inherited())
""") == (0, ["hook None", "False False", "False", "True True", "flushed"])


@pytest.mark.parametrize("patch", ["", "import gevent.monkey; gevent.monkey.patch_all()"], ids=["native", "gevent"])
def test_an_immediate_exit_can_be_pickled_and_ends_a_flush_that_hangs(patch):
    assert run(f"""
import pickle
from time import sleep
{patch}
class Buffer:
    def flush(self, seconds): sleep(3600)
process.EXIT_TIMEOUT, buffer = 0.1, Buffer()
process.call_at_exit(buffer.flush)
pickle.loads(pickle.dumps(os._exit))(7)
""") == (7, [])


async def test_an_immediate_exit_flushes_a_stopped_loop_without_cancelling_or_obeying_its_tasks(node):
    program = f"""
import asyncio, os, sys
from gossip_grpc import Config, Node
node = Node(Config(node_id="job", peer_listen="127.0.0.1:0", client_listen="127.0.0.1:0", join=({node.peer_address!r},),
                   bootstrap_window={DEADLINE}))
async def background():
    try:
        await asyncio.Event().wait()
    finally:
        print("cleanup", flush=True)
async def job():
    await node.start()
    await node.wait_ready()
    for _ in range(100):
        await node.counter.add("n")
loop = asyncio.new_event_loop()
task = loop.create_task(background())
loop.run_until_complete(job())
loop.call_soon(loop.stop), loop.call_soon(loop.call_soon, sys.exit, 3)
os._exit(0)
"""
    printed = await output(node, "-c", program)
    assert "cleanup" not in printed
    assert "may be lost" not in printed
    assert await node.counter.get("n") == 100


@pytest.mark.long
async def test_an_immediate_exit_sends_the_socketio_backlog_of_a_stopped_loop(node):
    program = f"""
import asyncio, os, socketio
from gossip_grpc import UnavailableError
from gossip_grpc.integrations.socketio import AsyncGossipManager
from gossip_grpc.process.runtime import process
process.EXIT_TIMEOUT = {DEADLINE}
manager, loop = AsyncGossipManager(os.environ["NODE"], timeout={DEADLINE}), asyncio.new_event_loop()
async def fail_once(call):
    del manager._send
    raise UnavailableError("down")
manager._send, idle = fail_once, loop.create_task(asyncio.sleep(3600))
async def application():
    await idle
task = loop.create_task(application())
loop.run_until_complete(socketio.AsyncServer(async_mode="asgi", client_manager=manager).emit("news", 1))
os._exit(0)
"""
    await output(node, "-c", program)
    async with asyncio.timeout(DEADLINE), aclosing(node.event.subscribe("socketio/*", retained=True)) as messages:
        assert await anext(one.event.json()["data"] async for one in messages if one.event) == [1]


def test_a_forked_job_that_runs_inside_the_immediate_exit_of_another_module_is_flushed(tmp_path):
    (tmp_path / "job.py").write_text("""
import os
from gossip_grpc.process.runtime import process
class Buffer:
    def flush(self, seconds): print("flushed")
buffer = Buffer()
def run_job(): return process.call_at_exit(buffer.flush) or 7
def main(): os._exit(run_job())
""")
    assert run(f"""
import sys
sys.path.append({str(tmp_path)!r})
import job
if not os.fork():
    job.main()
print(os.waitstatus_to_exitcode(os.wait()[1]))
""") == (0, ["flushed", "7"])


def test_only_a_child_wraps_the_immediate_exit_without_a_buffer_and_then_exits_at_once():
    assert run("""
import inspect, sys
def report_call(frame, event, _):
    if event == "call" and frame.f_code.co_name in ("_start_watchdog", "_flush_buffers"): print("delayed")
if not os.fork():
    print(inspect.isbuiltin(os._exit))
    sys.setprofile(report_call)
    os._exit(7)
print(os.waitstatus_to_exitcode(os.wait()[1]), inspect.isbuiltin(os._exit))
""") == (0, ["False", "7 True"])
