"""Each private name of another library is guarded, and a test fails when that name changes."""

import re
import subprocess
import sys
import threading
from importlib import import_module
from pathlib import Path

import grpc.aio

import gossip_grpc
from gossip_grpc.client.streaming.balancing.subchannels import _find_core_channel
from gossip_grpc.process.security.tls import find_unpatched_factories
from tests.support.processes import DEADLINE

PRIVATE_MODULE = re.compile(
    r"""(?:^\s*import |^\s*from |")(?!gossip_grpc|self)([a-z][\w.]*\._[a-z][\w.]*)""", re.MULTILINE
)


def test_the_package_names_no_other_private_module() -> None:
    sources = [path for path in Path(gossip_grpc.__file__).parent.rglob("*.py") if "lab" not in path.parts[-3:]]
    assert {name for path in sources for name in PRIVATE_MODULE.findall(path.read_text())} == {
        "grpc._channel",  # see tests/client/test_compatibility.py
        "grpc._cython.cygrpc",
        "grpc._observability",
        "grpc._utilities",  # the generated stubs guard this import
        "grpc.aio._channel",
        "grpc.aio._server",
    }


def test_the_private_names_still_exist() -> None:
    assert find_unpatched_factories("grpc.aio._server", "server") is not grpc.aio
    assert find_unpatched_factories("grpc.aio._channel", "insecure_channel", "secure_channel") is not grpc.aio
    assert import_module("grpc._cython.cygrpc").ExecuteBatchError  # process/runtime/logs.py filters it by name
    assert hasattr(import_module("grpc._observability"), "_plugin_lock")  # replaced under eventlet
    assert hasattr(threading, "_register_atexit")
    with grpc.insecure_channel("unix:/") as channel:
        assert _find_core_channel(channel) is not None


def test_a_node_and_its_client_work_after_grpcio_has_renamed_them() -> None:
    program = """if True:
        import asyncio, sys, grpc.aio, grpc._channel

        sys.modules["grpc._channel"] = sys.modules["grpc.aio._server"] = None
        del sys.modules["grpc.aio._channel"].insecure_channel
        from gossip_grpc import AsyncClient, Config, Node

        async def main():
            config = Config(node_id="a", peer_listen="127.0.0.1:0", client_listen="127.0.0.1:0")
            async with Node(config) as node, AsyncClient(node.client_address, timeout=100) as client:
                await client.kv.put("key", "value")

        asyncio.run(main())
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=DEADLINE)
