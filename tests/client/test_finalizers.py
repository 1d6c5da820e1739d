"""Calls from finalizers, which the garbage collector may run in any thread at any time."""

import asyncio
import subprocess
import sys

import pytest

from gossip_grpc import Node
from tests.support.processes import DEADLINE

IN_STARTING_THREADS = """
import os, sys, threading
from gossip_grpc import Client
from gossip_grpc.client.transport.pipeline import call_queue, routing

routing.MIN_CONCURRENT_CALLS, call_queue.MAX_STREAM_BYTES = 1, 3_000
client, finalized, calls = Client(sys.argv[1], timeout=180), [], 0

class Garbage:
    def __del__(self):
        finalized.append(client.counter.add("calls"))

def collect_and_start(thread, start=threading.Thread._bootstrap_inner):
    if len(finalized) < 16:  # a stream starts up to four threads
        Garbage()  # the thread's creator is waiting in `Thread.start`, with its locks
    start(thread)

threading.Thread._bootstrap_inner = collect_and_start
while len(finalized) < 16:
    client.counter.add("calls")
    calls += 1
print(calls + len(finalized), flush=True)
os._exit(0)
"""


@pytest.mark.long
async def test_a_finalizer_may_call_from_each_starting_thread_of_a_first_or_replacement_stream(node: Node) -> None:
    command = [sys.executable, "-c", IN_STARTING_THREADS, node.client_address]
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=DEADLINE)
    assert "Exception" not in result.stderr
    assert int(result.stdout) == await node.counter.get("calls")


OUTLIVES_THE_MODULES = """
import os, sys
from gossip_grpc import Client

with Client(sys.argv[1], timeout=180) as client:
    os.closed, os.open_stream = client.watch().wait_live(), client.watch().wait_live()
    os.closed.close()
os.modules = list(sys.modules.values())  # Python clears the globals of the modules that survive, and of `os` late
"""


@pytest.mark.long
async def test_streams_in_global_variables_end_silently_at_exit(node: Node) -> None:
    command = [sys.executable, "-c", OUTLIVES_THE_MODULES, node.client_address]
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=DEADLINE)
    assert (result.returncode, result.stderr) == (0, "")
