"""The client's background checks never block an application whose threads are green."""

import asyncio
import subprocess
import sys

import pytest

from gossip_grpc import Node
from tests.support import processes
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE

CREATE = """
import os, signal, sys, time
from gossip_grpc import Client, GossipError
client = Client(sys.argv[1], shuffle=False, fail_fast=True, timeout=180)
"""
OUTLAST_HUNG_NODE = """
client.kv.put("key", "value")
os.kill(int(sys.argv[2]), signal.SIGSTOP)
for timeout in (0.2, 180):
    try:
        client.kv.get("key", timeout=timeout)
    except GossipError:
        time.sleep(0.1)  # lets the health check start
os.kill(int(sys.argv[2]), signal.SIGCONT)
while client.problem:
    time.sleep(0.01)
print(client.kv.get("key").value)
"""
PATCHES = {
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}


@pytest.mark.long
@pytest.mark.parametrize("is_preloaded", [False, True])
@pytest.mark.parametrize("library", PATCHES)
async def test_the_breaker_works_whether_threads_are_patched_before_or_after_the_client_is_created(
    library: str, is_preloaded: bool
) -> None:
    program = (CREATE + PATCHES[library] if is_preloaded else PATCHES[library] + CREATE) + OUTLAST_HUNG_NODE
    async with processes.cluster(1) as [node]:
        command = [sys.executable, "-c", program, f"{node.client_address},{closed_port()}", str(node.process.pid)]
        result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=DEADLINE)
    assert (result.stdout, result.returncode) == ("value\n", 0), result.stderr


@pytest.mark.long
@pytest.mark.parametrize(("library", "outcome"), [("gevent", "{'key': 'value'}"), ("eventlet", "thread=False")])
async def test_a_mirror_that_may_start_offline_fills_or_names_the_fix(node: Node, library: str, outcome: str) -> None:
    await node.kv.put("key", "value")
    program = PATCHES[library] + CREATE + "with client.kv.mirror(wait=180) as mirror: print(mirror)"
    command = [sys.executable, "-c", program, node.client_address]
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=DEADLINE)
    assert outcome in result.stdout + result.stderr


CALL_DURING_CHECKS = """
from gossip_grpc.client.transport import node_choice
node_choice.CHECK_INTERVAL = 0.0001
sys.setswitchinterval(1e-6)
for _ in range(1_500):
    client.counter.get("key")
    time.sleep(0)
print("done")
"""


@pytest.mark.long
@pytest.mark.parametrize("library", PATCHES)
async def test_calls_do_not_deadlock_with_background_checks(node: Node, library: str) -> None:
    program = PATCHES[library] + CREATE + CALL_DURING_CHECKS
    command = [sys.executable, "-c", program, f"{node.client_address},{closed_port()}"]
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=DEADLINE)
    assert (result.stdout, "Cannot switch" in result.stderr) == ("done\n", False), result.stderr
