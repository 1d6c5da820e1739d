"""gRPC uses poll instead of epoll only where forks need that, and the application learns when that gets expensive."""

import sys

import pytest

from gossip_grpc import Node
from tests.hosts.programs import output

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has epoll")]

SERVES = """
import contextlib, logging, os, pathlib, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
import grpc
from gossip_grpc import Client
from gossip_grpc.process.runtime import poll_cost

poll_cost.WARNING_CONNECTIONS, poll_cost.CHECK_INTERVAL, warned = 5, 0.01, threading.Event()
logging.getLogger("gossip_grpc").addFilter(lambda record: print(record.getMessage(), flush=True) or warned.set())
server = grpc.server(ThreadPoolExecutor(1)) if sys.argv[1] == "server first" else None
for _ in range(2):
    with Client(os.environ["NODE"], timeout=600) as client:
        client.status()
        server = server or grpc.server(ThreadPoolExecutor(1))
port, channels = server.add_insecure_port("127.0.0.1:0"), []
server.start()
for count in range(5):
    time.sleep(0.03)
    assert not warned.is_set()
    channels.append(grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.use_local_subchannel_pool", 1)]))
    with contextlib.suppress(grpc.RpcError):
        channels[-1].unary_unary("/No/Method")(b"")
has_epoll = any("eventpoll" in str(path.resolve()) for path in pathlib.Path("/proc/self/fd").iterdir())
warned.wait(600 if sys.argv[1] == "warns" else 0), time.sleep(0.1)
print("uses", "epoll" if has_epoll else "poll", flush=True)
os._exit(0)
"""


@pytest.mark.parametrize(
    ("mode", "variables", "strategy"),
    [
        ("warns", {}, "poll"),
        ("silent", {"GRPC_POLL_STRATEGY": "poll"}, "poll"),
        ("silent", {"GRPC_POLL_STRATEGY": "epoll1"}, "epoll"),
        ("silent", {"GRPC_ENABLE_FORK_SUPPORT": "0"}, "epoll"),
        ("server first", {}, "epoll"),
    ],
)
async def test_a_server_keeps_epoll_or_gets_one_warning(node: Node, monkeypatch, mode, variables, strategy):
    monkeypatch.delenv("GRPC_POLL_STRATEGY", raising=False)
    printed = await output(node, "-c", SERVES, mode, **variables)
    assert f"uses {strategy}" in printed
    assert printed.count("set GRPC_POLL_STRATEGY=epoll1") == (mode == "warns")


RUNS_PROGRAMS = """
import os, subprocess
from gossip_grpc import Client

with Client(os.environ["NODE"], timeout=600) as client, client.kv.mirror():
    print("codes", {subprocess.run(["true"], preexec_fn=int).returncode for _ in range(100)})
"""


@pytest.mark.parametrize("variables", [{}, {"GRPC_ENABLE_FORK_SUPPORT": "0"}], ids=["poll", "epoll"])
async def test_a_child_that_only_runs_a_program_survives(node: Node, variables):
    assert "codes {0}" in await output(node, "-c", RUNS_PROGRAMS, **variables)
