"""Python freezes daemon threads wherever they are, and only then runs the last finalizers."""

import subprocess
import sys

import pytest

from gossip_grpc import testing
from tests.support.processes import DEADLINE

PROGRAM = """
import sys
from gossip_grpc import Client
from gossip_grpc.client.transport.pipeline import routing

class Application:
    def __init__(self):
        self.client = Client(sys.argv[2:])
        self.client.kv.put("state", "up")
        exec(sys.argv[1], {"client": self.client})  # a frozen thread keeps its globals from being finalized

    def __del__(self):
        routing.MIN_CONCURRENT_CALLS = 1  # as if the call of a frozen thread were in flight
        self.client.kv.get("state")
        self.client.kv.put("state", "down")
        self.client.close()

application = Application()
"""

FREEZES_WITH_THE_CHANNELS_LOCK = """
import sys, threading

has_lock = threading.Event()

def freeze(frame, event, _):
    caller = frame.f_back.f_globals.get("__name__")
    if (event, frame.f_code.co_name, caller) == ("return", "__enter__", "grpc._channel"):
        has_lock.set()
        threading.Event().wait()

def read():
    sys.setprofile(freeze)
    client.kv.get("state")

threading.Thread(target=read, daemon=True).start()
has_lock.wait()
"""

PIPELINES = "from gossip_grpc.client.transport.pipeline import routing\nrouting.MIN_CONCURRENT_CALLS = 1\n"

EARLIER_USES = {
    "none": "",
    "closed-registration": "client.register('web', 80, address='127.0.0.1').close()",
    "open-registration": "client.registration = client.register('web', 80, address='127.0.0.1')",
    "pipeline": PIPELINES + "for _ in range(20): client.kv.get('state')",
    "locked-channel": FREEZES_WITH_THE_CHANNELS_LOCK,
}


@pytest.mark.real
@pytest.mark.parametrize("use", EARLIER_USES)
def test_a_finalizer_can_write_and_close_its_client_while_the_interpreter_exits(use):
    with testing.cluster(1) as (node,):
        command = [sys.executable, "-c", PROGRAM, EARLIER_USES[use], node.client_address]
        done = subprocess.run(command, check=True, timeout=DEADLINE, capture_output=True, text=True)
        assert "Traceback" not in done.stderr
        assert node.kv.get("state").value == "down"


FREEZES_WITH_THE_LOCKS_OF_STREAMS = """
import gc, sys, threading
from gossip_grpc import Client

scope = {"locks": set()}  # a frozen thread keeps its globals from being finalized
exec('''
def note_lock(frame, *_):
    if frame.f_code.co_name == "handle_event":
        locks.add(frame.f_locals["state"].condition)
''', scope)

gc.set_threshold(0)  # only the exit collects garbage
threading.setprofile(scope["note_lock"])
client = Client(sys.argv[2])
exec(sys.argv[1])
assert scope["locks"]
holder = threading.Thread(target=lambda: [lock.acquire() for lock in scope["locks"].copy()])
holder.start()
holder.join()
"""

STREAM_USES = {
    "closed-mirror": "with client, client.kv.mirror(): pass",
    "pipeline": PIPELINES + "for _ in range(20): client.kv.put('key', 'value')\nclient.close()",
}


@pytest.mark.real
@pytest.mark.parametrize("use", STREAM_USES)
def test_a_process_exits_although_grpc_is_frozen_while_it_delivers_the_event_of_a_stream(use):
    with testing.cluster(1) as (node,):
        command = [sys.executable, "-c", FREEZES_WITH_THE_LOCKS_OF_STREAMS, STREAM_USES[use], node.client_address]
        done = subprocess.run(command, check=True, timeout=DEADLINE, capture_output=True, text=True)
        assert "Traceback" not in done.stderr
