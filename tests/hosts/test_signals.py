"""Calls that a signal handler or a finalizer interrupts."""

import pytest

from gossip_grpc import Node
from tests.hosts.programs import output

pytestmark = pytest.mark.long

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
from gossip_grpc.client.transport.pipeline import routing

routing.MIN_CONCURRENT_CALLS = 1  # so that every call uses a stream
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
