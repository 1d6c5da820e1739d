"""The setting `client_engine`, and a daemon that uses it."""

import asyncio
import contextlib
import itertools
import re
import ssl
import tomllib
from unittest.mock import patch

import grpc
import psutil
import pytest

from gossip_grpc import AsyncClient, Node
from gossip_grpc.node.bare_node import BareNode
from gossip_grpc.node.server.access import certificates
from gossip_grpc.process.security import ClusterKeyFile
from gossip_grpc.process.security.cluster_key import new_key
from tests.node.server.http2.frames import KV, put
from tests.support.engines import ENGINES, SELECT_FOR_EMBEDDED
from tests.support.nodes import config, until
from tests.support.processes import DEADLINE, NodeProcess, cluster
from tests.support.releases import ROOT


@pytest.mark.parametrize("name", ENGINES)
async def test_the_status_names_the_engine_that_serves_a_daemon(name):
    async with BareNode(config(client_engine=name)) as node, AsyncClient(node.client_address) as client:
        assert (await client.status()).client_engine == name


async def test_an_embedded_node_keeps_grpcio(monkeypatch):
    monkeypatch.setattr(Node, "_select_client_engine", SELECT_FOR_EMBEDDED)
    async with Node(config(client_engine="nghttp2")) as node:
        assert (await node.status()).client_engine == "grpcio"


async def test_a_daemon_uses_nghttp2_by_default():
    async with BareNode(config()) as node, AsyncClient(node.client_address) as client:
        assert (await client.status()).client_engine == "nghttp2"


def test_the_image_has_the_release_of_the_binding_that_pip_installs():
    required = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    [pin] = [name for name in required if name.startswith("ngh2")]
    assert f"\n{pin} " in (ROOT / "deploy/requirements.txt").read_text()


@pytest.mark.long
async def test_a_daemon_on_grpcio_never_loads_the_binding(monkeypatch):
    for engine in ENGINES:
        monkeypatch.setenv("GOSSIP_CLIENT_ENGINE", engine)
        async with cluster(1) as [node]:
            libraries = [region.path for region in psutil.Process(node.process.pid).memory_maps()]
        assert any("/ngh2/" in path for path in libraries) == (engine == "nghttp2")


async def test_no_listener_reloads_files_that_the_engine_cannot_load(nghttp2, monkeypatch, tmp_path):
    monkeypatch.setattr(certificates, "CREDENTIALS_POLL_INTERVAL", 0.02)
    for name in ("old", "key"):
        (tmp_path / name).touch(0o600)
    (key := tmp_path / "key").write_text(new_key())
    (old := tmp_path / "old").write_text(key.read_text())

    async def read_problems(key_file):
        async with AsyncClient(node.client_address, security=ClusterKeyFile(str(key_file))) as client:
            return str((await client.status()).problems)

    async with Node(config(cluster_key_file=str(key))) as node:
        loaded = node.running.certificates
        for_peers = loaded.peers.current
        with patch.object(ssl.SSLContext, "load_cert_chain", side_effect=ssl.SSLError("too weak")):
            key.write_text(new_key())
            await until(lambda: "too weak" in str(loaded.reload_errors))
            assert "too weak" in await read_problems(old)
            assert loaded.peers.current is for_peers
        await until(lambda: not loaded.reload_errors)
        assert "too weak" not in await read_problems(key)


def test_one_module_imports_the_binding():
    sources = (ROOT / "gossip_grpc").rglob("*.py")
    assert [path.name for path in sources if re.search(rb"(import|from) ngh2", path.read_bytes())] == ["session.py"]


@pytest.mark.long
async def test_tls_and_its_reload_work_on_a_read_only_root(nghttp2, as_first, tmp_path):
    (key := tmp_path / "key").touch(0o600)
    key.write_text(new_key())
    script = """set -e; unset TMPDIR
        for each in / /tmp /var/tmp /dev/shm "$PWD"; do
          mount --rbind "$each" "$each"; mount -o remount,bind,ro "$each"
        done
        cd "$PWD"; [ ! -w . ]; [ ! -w /var/tmp ]; exec "$@"
    """
    command = (*as_first, "sh", "-c", script, "sh")
    node = await NodeProcess.start("--cluster-key-file", str(key), command=command)
    try:
        key.write_text(new_key())
        await node.wait_for_log("reloaded security files")
        async with AsyncClient(node.client_address, security=ClusterKeyFile(str(key))) as client:
            assert (await client.status()).client_engine == "nghttp2"
    finally:
        await node.close()


@pytest.mark.long
async def test_no_acknowledged_write_is_lost_to_sigkill(nghttp2, tmp_path):
    acknowledged, numbers = set(), itertools.count()

    async def write_until_killed(address):
        async with grpc.aio.insecure_channel(address, [("grpc.use_local_subchannel_pool", 1)]) as channel:
            with contextlib.suppress(grpc.RpcError):
                for key in map(str, numbers):
                    await channel.unary_unary(KV + "Put")(put(key=key), timeout=DEADLINE)
                    acknowledged.add(key)

    for goal in (400, 800, 1200, 0):
        async with cluster(1, "--data-dir", str(tmp_path)) as [node], asyncio.TaskGroup() as writers:
            async with node.client() as client:
                assert acknowledged <= {entry.key async for entry in client.kv.list()}
            for _ in range(32):
                writers.create_task(write_until_killed(node.client_address))
            await until(lambda goal=goal: len(acknowledged) >= goal)
            node.kill()
