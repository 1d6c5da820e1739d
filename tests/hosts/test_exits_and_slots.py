"""An embedded node leaves its application's tasks and forked children as the application expects."""

import subprocess
import sys

import pytest

from tests.support.ports import free_ports
from tests.support.processes import DEADLINE

PREAMBLE = """
import asyncio, contextlib, os, sys
from gossip_grpc import BlockingNode, Config, Node, worker_slot
config = Config(node_id="a", peer_listen="127.0.0.1:0", client_listen="127.0.0.1:0", data_dir=sys.argv[1])
"""


def run_program(text, directory):
    return subprocess.check_output([sys.executable, "-c", PREAMBLE + text, directory], text=True, timeout=DEADLINE)


@pytest.mark.parametrize("start", ["await node.start()", "await stack.enter_async_context(node)"])
@pytest.mark.long
def test_the_exit_saves_increments_without_resuming_an_interrupted_task(tmp_path, start):
    program = f"""
async def main():
    async with contextlib.AsyncExitStack() as stack:
        node = Node(config)
        {start}
        await node.wait_ready()
        print([await node.counter.add("c") for _ in range(500)][-1])
        asyncio.get_running_loop().call_soon(sys.exit)
        await asyncio.sleep(0)
        print("resumed")
asyncio.new_event_loop().run_until_complete(main())
"""
    assert [run_program(program, tmp_path) for _ in range(2)] == ["500\n", "1000\n"]


@pytest.mark.parametrize(("node", "is_free"), [("contextlib.nullcontext()", False), ("BlockingNode(first)", True)])
def test_a_forked_child_keeps_a_slot_unless_its_parent_runs_the_node(tmp_path, node, is_free):
    [address] = free_ports(1)
    program = f"""
import dataclasses, socket
config = dataclasses.replace(config, peer_listen="{address}", join=("{address}",))
parent, child = socket.socketpair()
with worker_slot(config) as first, {node}:
    if not os.fork():
        parent.close(), child.send(b"."), child.recv(1), os._exit(0)
    parent.recv(1)
with worker_slot(config) as second:
    print(second.node_id == first.node_id)
"""
    assert run_program(program, tmp_path) == f"{is_free}\n"


def test_a_thread_that_outlives_the_main_thread_can_stop_a_node_with_a_disk(tmp_path):
    program = """
import threading
sys.stderr = sys.stdout
node = BlockingNode(config)
node.start()
threading.Thread(target=lambda: (threading.main_thread().join(), node.stop(), print("stopped"))).start()
"""
    assert run_program(program, tmp_path) == "stopped\n"
