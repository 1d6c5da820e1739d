"""Tracking a channel's calls must not change what an application can do with its client."""

import subprocess
import sys

import grpc

from gossip_grpc import testing
from gossip_grpc.client.transport.interruptible import InterruptibleChannel
from tests.processes import DEADLINE

WRITES_IN_A_FINALIZER = """
import sys
from gossip_grpc import Client

class Application:
    def __init__(self):
        self.client = Client(sys.argv[1])
        self.client.kv.put("state", "up")
        self.client.register("web", 80, address="127.0.0.1").close()

    def __del__(self):
        self.client.kv.put("state", "down")

application = Application()
"""


def test_a_client_that_has_registered_can_write_while_the_interpreter_exits():
    with testing.cluster(1) as (node,):
        subprocess.run([sys.executable, "-c", WRITES_IN_A_FINALIZER, node.client_address], check=True, timeout=DEADLINE)
        assert node.kv.get("state").value == "down"


def test_an_interceptor_may_return_a_generator_for_a_stream():
    class Echo(grpc.StreamStreamClientInterceptor):
        def intercept_stream_stream(self, _continuation, _details, requests):
            yield from requests

    with grpc.intercept_channel(grpc.insecure_channel("127.0.0.1:1"), Echo()) as channel:
        assert list(InterruptibleChannel(channel).stream_stream("/a.B/C")(iter([b"x"]))) == [b"x"]
