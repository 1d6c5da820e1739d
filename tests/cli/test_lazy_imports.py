"""A short command loads each module at its first use, which only a real process shows."""

import asyncio
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from gossip_grpc import Node
from gossip_grpc.process.security.cluster_key import new_key
from tests.support.nodes import config
from tests.support.processes import DEADLINE

pytestmark = pytest.mark.real

LISTS_MODULES = "import atexit, sys, gossip_grpc.cli as cli; atexit.register(lambda: print(*sys.modules)); cli.main()"

EXIT_CODES = {
    "kv put key value --ttl 1h --output json": 0,
    "kv get absent": 1,
    "kv get key --timeout 0.1 --address 127.0.0.1:1,127.0.0.1:2": 3,
    "kv get key --cluster-key-file other": 3,
    "kv dump": 0,
    "kv delete --prefix k --yes": 0,
    "counter add hits": 0,
    "counter delete --prefix h --yes": 0,
    "set add colours red": 0,
    "event publish topic text": 0,
    "service list": 0,
    "members": 0,
    "status": 0,
    "backup saved": 0,
    "restore saved --data-dir restored": 0,
    "inspect restored": 0,
    "debug": 0,
    "key list": 0,
    "kv pot": 2,
}


async def run_python(*arguments: str, cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *arguments]
    return await asyncio.to_thread(subprocess.run, command, cwd=cwd, capture_output=True, text=True, timeout=DEADLINE)


async def test_getting_a_key_loads_nothing_that_only_a_failure_or_a_long_lived_client_needs(node: Node) -> None:
    await node.kv.put("key", "value")
    done = await run_python("-c", LISTS_MODULES, "kv", "get", "key", "--address", node.client_address)
    value, *modules = done.stdout.split()
    assert (value, done.stderr) == ("value", "")
    unused = "client.transport.failures", "client.transport.chooser", "process.security.sources"
    assert not {"grpc_status", "google.protobuf.text_format", *(f"gossip_grpc.{name}" for name in unused)} & {*modules}
    assert "asyncio.events" not in modules


@pytest.mark.parametrize(
    "line", ["kv put k v", "kv delete --prefix k --yes", "counter add hits", "set add colours red"]
)
async def test_a_frequent_write_loads_only_its_own_operations(node: Node, line: str) -> None:
    done = await run_python("-c", LISTS_MODULES, *line.split(), "--address", node.client_address)
    assert done.returncode == 0
    assert "gossip_grpc.client.groups" not in done.stdout.split()


async def test_a_command_can_still_use_asyncio_after_grpc_has_imported_it() -> None:
    program = (
        "import gossip_grpc.cli as cli; cli._import_lazily()\n"
        "import asyncio, grpc\n"
        "grpc.insecure_channel('127.0.0.1:1').close()\n"
        "async def main(): await grpc.aio.insecure_channel('127.0.0.1:1').close()\n"
        "asyncio.run(main())"
    )
    done = await run_python("-c", program)
    assert (done.returncode, done.stderr) == (0, "")


async def test_a_command_that_runs_until_it_is_stopped_leaves_no_import_for_later() -> None:
    done = await run_python("-c", LISTS_MODULES, "kv", "watch", "--address", "127.0.0.1:1", "--timeout", "0.1")
    assert "gossip_grpc.client.transport.srv_targets" in done.stdout.split()


@pytest.mark.long
async def test_commands_succeed_fail_and_exit_cleanly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("key", "other"):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(new_key())
    async with Node(config(cluster_key_file=str(tmp_path / "key"), data_dir=str(tmp_path / "data"))) as node:
        monkeypatch.setenv("GOSSIP_ADDRESS", node.client_address)
        monkeypatch.setenv("GOSSIP_CLUSTER_KEY_FILE", "key")
        for line, code in EXIT_CODES.items():
            done = await run_python("-m", "gossip_grpc", *shlex.split(line), cwd=tmp_path)
            assert (done.returncode, "Traceback" in done.stderr) == (code, False), f"{line}: {done.stderr}"
