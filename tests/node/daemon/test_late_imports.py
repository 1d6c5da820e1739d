"""A running node imports nothing in its event loop, because that would stall its probes."""

import ast
import asyncio
import contextlib
import json
import sys
from pathlib import Path

import grpc
import pytest
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

import gossip_grpc
from gossip_grpc import Node
from gossip_grpc.process.runtime import late_imports
from tests.support.nodes import config
from tests.support.processes import DEADLINE, NodeProcess, settle

PACKAGE = Path(gossip_grpc.__file__).parent

AT_START = {
    "node/bare_node.py": "definitions DnsPort HttpPort ServicesFile",
    "node/daemon/process.py": "export_spans",
    "node/daemon/start.py": "logs run",
    "node/server/access/certificates.py": "check_authorities list_flaws list_issuer_names",
    "node/server/access/guard.py": "cluster_key",
    "node/server/transport/engines.py": "Http2Listener",
    "node/server/transport/http2/listener.py": "TlsSessions",
    "node/web/port.py": "TlsSessions",
}
"""The lazy imports that the start resolves, if the configuration can need them."""

IN_THREAD = {
    "node/bare_node.py": "Metrics",
    "node/discovery/probes.py": "h11",
    "node/server/diagnostics/diagnosis.py": "metadata",
    "node/server/transport/reflection.py": "COMMENTS",
    "node/web/comparison.py": "check_member Client Seen",
}
"""The lazy imports whose modules a thread imports first. The last test must use each of them."""


def list_used_lazy_names(source):
    """Annotations and type aliases are never evaluated, so they do not count."""
    tree = ast.parse(source)
    lazy = {one.asname or one.name for node in ast.walk(tree) if getattr(node, "is_lazy", False) for one in node.names}
    for node in ast.walk(tree):
        node.annotation = node.returns = None
        if isinstance(node, ast.TypeAlias):
            node.value = None
    return lazy & {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}


def test_each_lazy_import_of_the_node_is_resolved_at_the_start_or_in_a_thread():
    found = {
        (path.relative_to(PACKAGE).as_posix(), name)
        for path in PACKAGE.glob("node/**/*.py")
        if "lazy " in (source := path.read_text(encoding="utf-8"))
        for name in list_used_lazy_names(source)
    }
    known = {(path, name) for table in (AT_START, IN_THREAD) for path, names in table.items() for name in names.split()}
    assert found == known


class ReportingNode(NodeProcess):
    module = "tests.node.daemon.reports_imports"

    def list_late_imports(self):
        start = [line["event"] for line in self.log].index("node started")
        return [line["module"] for line in self.log[start:] if line["event"] == "imported"]


async def post(address, path, body):
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, port)
    head = f"POST {path} HTTP/1.1\r\nhost: {address}\r\ncontent-type: application/json\r\nconnection: close\r\n"
    writer.write(f"{head}content-length: {len(body)}\r\n\r\n{body}".encode())
    response = await reader.read()
    writer.close()
    return response.decode()


async def use_rare_features(node, http_address):
    async with node.client() as client:
        await client.kv.put("k", "v")
        assert [name async for name, _ in client.diagnose()]
        url = f"http://localhost:{http_address.rpartition(':')[2]}/metrics"
        async with client.register("web", 80, address="127.0.0.1", check=url), client.watch_service("web") as lists:
            while not await lists.read():
                pass
    async with grpc.aio.insecure_channel(node.client_address) as channel:
        request = reflection_pb2.ServerReflectionRequest(file_containing_symbol="gossip.v1.KeyValueService")
        assert [one async for one in reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo([request])]


@pytest.mark.real
async def test_a_node_whose_package_was_replaced_still_gives_its_other_diagnostics(monkeypatch):
    async with Node(config(http_listen="")) as node:
        await node.wait_ready()
        complete = [name async for name, _ in node.diagnose()]
        monkeypatch.setattr(late_imports, "_imported", set())
        monkeypatch.setitem(sys.modules, "gossip_grpc.node.web.metrics", None)
        files = {name: text async for name, text in node.diagnose()}
    assert list(files) == complete
    assert "restart the node" in files["metrics.txt"]


@pytest.mark.parametrize("mode", ["normal", "all"])
async def test_rare_features_import_nothing_in_the_event_loop(mode, monkeypatch):
    monkeypatch.setenv("PYTHON_LAZY_IMPORTS", mode)
    async with asyncio.timeout(3 * DEADLINE), contextlib.AsyncExitStack() as stack:
        with_http = await ReportingNode.start("--node-id", "a", "--http-listen", "127.0.0.1:0")
        stack.push_async_callback(with_http.close)
        plain = await ReportingNode.start("--node-id", "b", "--join", with_http.peer_address)
        stack.push_async_callback(plain.close)
        http_address = (await with_http.wait_for_log("node started"))["http_address"]
        await settle([with_http, plain])
        await use_rare_features(plain, http_address)
        assert '"agrees"' in await post(http_address, "/comparison", json.dumps({"nodeId": "b"}))
        for node in (with_http, plain):
            node.terminate()
            await node.wait()
    assert any(line["event"] == "imported" for line in with_http.log), "the start imports the HTTP port"
    assert with_http.list_late_imports() + plain.list_late_imports() == []
