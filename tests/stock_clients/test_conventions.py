"""The help that a client without our packages gets: the exported schema, its service config, and plain-text reasons."""

import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from gossip_grpc.gen.gossip.v1 import discovery_pb2, kv_pb2
from tests.support.processes import DEADLINE

SCHEMA = Path(__file__).parents[2] / "proto"


def export(target):
    command = [sys.executable, "-m", "gossip_grpc", "proto", target]
    return subprocess.run(command, capture_output=True, timeout=DEADLINE, check=False)


def read_tree(root):
    return {path.relative_to(root): path.read_bytes() for path in root.rglob("*") if path.suffix in (".proto", ".json")}


def test_the_schema_is_exported_as_a_directory_or_an_archive(tmp_path):
    expected = read_tree(SCHEMA)
    del expected[Path("gossip/v1/peer.proto")], expected[Path("gossip/v1/peer_history.proto")]
    del expected[Path("gossip/v1/peer_discovery.proto")]

    assert export(tmp_path / "new/folder").returncode == 0
    subprocess.run(["tar", "-xf", "-"], input=export("-").stdout, cwd=tmp_path, timeout=DEADLINE, check=True)

    assert read_tree(tmp_path / "new/folder") == read_tree(tmp_path / "proto") == expected


def test_an_export_that_cannot_be_written_names_the_path(tmp_path):
    (tmp_path / "gossip").touch()
    done = export(tmp_path)
    assert done.returncode != 0
    assert str(tmp_path) in done.stderr.decode()
    assert b"Traceback" not in done.stderr


class FlakyServer(grpc.GenericRpcHandler):
    """Fails the first call of each method."""

    def __init__(self):
        self.calls = Counter()

    def service(self, details):
        def respond(request, context):
            self.calls[details.method] += 1
            if self.calls[details.method] == 1:
                context.abort(grpc.StatusCode.UNAVAILABLE, "the outcome is unknown")
            return b""

        return grpc.unary_unary_rpc_method_handler(respond)


def test_the_service_config_retries_only_calls_that_are_always_safe():
    expected = {
        "/gossip.v1.KeyValueService/Get": 2,
        "/gossip.v1.DiscoveryService/Register": 2,
        "/gossip.v1.KeyValueService/Put": 1,
        "/gossip.v1.KeyValueService/Watch": 1,
        "/gossip.v1.CounterService/Add": 1,
        "/gossip.v1.ClusterService/Leave": 1,
    }
    handler = FlakyServer()
    options = [("grpc.service_config", (SCHEMA / "service_config.json").read_text()), ("grpc.enable_http_proxy", 0)]
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool, handlers=[handler])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        with grpc.insecure_channel(f"127.0.0.1:{port}", options) as channel:
            for method in expected:
                channel.unary_unary(method).future(b"", timeout=DEADLINE).exception()
        server.stop(None).wait()
    assert handler.calls == expected


@pytest.mark.parametrize(
    ("method", "message", "reason"),
    [
        ("KeyValueService/Get", kv_pb2.KeyValueServiceGetRequest(key="missing"), "KEY_NOT_FOUND"),
        ("DiscoveryService/Hold", discovery_pb2.DiscoveryServiceHoldRequest(), "INVALID_ARGUMENT"),
        ("KeyValueService/Unknown", kv_pb2.KeyValueServiceGetRequest(), "NOT_IMPLEMENTED"),
    ],
)
async def test_an_error_has_its_reason_in_a_plain_trailer(node, method, message, reason):
    async with grpc.aio.insecure_channel(node.client_address, [("grpc.enable_http_proxy", 0)]) as channel:
        call = channel.unary_unary(f"/gossip.v1.{method}")
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await call(message.SerializeToString(), timeout=DEADLINE)
    assert raised.value.trailing_metadata()["gossip-reason"] == reason
