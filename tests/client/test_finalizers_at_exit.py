"""Python freezes daemon threads wherever they are, and only then runs the last finalizers."""

import subprocess
import sys

import pytest

from gossip_grpc import testing
from tests.support.processes import DEADLINE

PROGRAM = """
import sys
from gossip_grpc import Client

class Application:
    def __init__(self):
        self.client = Client(sys.argv[2:])
        self.client.kv.put("state", "up")
        exec(sys.argv[1], {"client": self.client})  # a frozen thread keeps its globals from being finalized

    def __del__(self):
        for _ in range(200):  # 200 calls in a row would usually open a pipeline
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

EARLIER_USES = {
    "none": "",
    "closed-registration": "client.register('web', 80, address='127.0.0.1').close()",
    "open-registration": "client.registration = client.register('web', 80, address='127.0.0.1')",
    "pipeline": "for _ in range(200): client.kv.get('state')",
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
