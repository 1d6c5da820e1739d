"""The guides to jobs, transactions, deployments and migrations do what they say, with real nodes."""

import asyncio
import os
import re
import signal
import sys
import time
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from gossip_grpc import AsyncClient
from tests.docs.machines import read_section
from tests.docs.test_readme import ROOT, programs_of, run
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE, cluster

pytestmark = pytest.mark.long

SERVER = f"""#!{sys.executable}
import http.server, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
    def log_message(self, *_):
        pass
http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""


def scripts_of(page):
    return re.findall(r"```sh\n(.*?)```", (ROOT / "docs" / page).read_text(), re.DOTALL)


@pytest.fixture
async def addresses(tmp_path, monkeypatch):
    async with cluster(3, "--initial-voters=n0,n1,n2") as nodes:
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("GOSSIP_ADDRESS", nodes[0].client_address)
        monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
        yield [node.client_address for node in nodes]


@asynccontextmanager
async def start_shell(script):
    process = await asyncio.create_subprocess_exec(
        "bash", "-o", "pipefail", "-c", script, stdout=asyncio.subprocess.PIPE, start_new_session=True
    )
    try:
        async with asyncio.timeout(DEADLINE):
            yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


async def run_shell(script):
    async with start_shell(script) as process:
        output, _ = await process.communicate()
        return process.returncode, output.decode()


async def test_a_job_runs_on_one_of_three_workers(addresses, tmp_path):
    (tmp_path / "report.sh").write_text("#!/bin/sh\necho ran\n")
    (tmp_path / "report.sh").chmod(0o755)
    [claim] = scripts_of("coordination.md")
    results = await asyncio.gather(
        *(run_shell(f"exec 2>&1; export GOSSIP_ADDRESS={one}\n{claim}") for one in addresses)
    )
    assert sorted(results) == [(0, ""), (0, ""), (0, "ran\n")]
    code, output = await run_shell(f"exec 2>&1; export GOSSIP_ADDRESS={free_ports(1)[0]}\n{claim}")
    assert (code, output.startswith("Error: "), "ran\n" in output) == (1, True, False)

    [marker] = re.findall(r"```python\n(.*?)```", read_section("coordination.md", "Until it is done"), re.DOTALL)
    printed = await asyncio.gather(*(run(marker.replace("127.0.0.1:7947", one)) for one in addresses))
    assert sorted(printed) == [[], [], ["running tonight's job"]]


async def test_the_transaction_sells_the_last_item_once(addresses):
    programs = programs_of("docs/conditional-writes.md")
    assert [await run(one.replace("127.0.0.1:7947", addresses[1])) for one in programs] == [[], ["placed", "sold out"]]


async def test_no_request_fails_during_the_deployment(addresses, tmp_path):
    (tmp_path / "server").write_text(SERVER)
    (tmp_path / "server").chmod(0o755)
    old, new = (address.partition(":")[2] for address in free_ports(2))
    first, deploy = (one.replace("8081", old).replace("8082", new) for one in scripts_of("deploying-services.md"))
    listed = "until gossip-grpc service resolve web | grep -q :; do sleep 0.2; done\n"
    ended = "wait $old; touch ended; sleep 1; kill $!; wait\n"
    called, refreshed, instances = set(), 0.0, []
    async with AsyncClient(addresses[1]) as client, start_shell(first + listed + deploy + ended) as shell:
        while not (tmp_path / "ended").exists():
            if not instances or time.monotonic() > refreshed + 1:  # a caller that caches its list, as nginx does
                instances, refreshed = await client.resolve("web"), time.monotonic()
                assert instances or not called
            for instance in instances:
                reader, writer = await asyncio.open_connection(instance.address, instance.port)
                writer.write(b"GET / HTTP/1.0\r\n\r\n")
                assert b" 200 " in await reader.read()
                writer.close()
                called.add(str(instance.port))
            await asyncio.sleep(0.02)
        await shell.wait()
    assert called == {old, new}


async def test_strings_and_sets_are_copied_from_redis(addresses):
    port = free_ports(1)[0].partition(":")[2]
    commands = "SET plain é\\nSET brief x EX 900\\nSADD admins ann bob\\n"
    async with start_shell(f"exec redis-server --bind 127.0.0.1 --port {port} --loglevel warning"):
        cli = f"redis-cli -p {port}"
        await run_shell(f"until {cli} ping; do sleep 0.1; done; printf '{commands}' | {cli}")
        assert await run_shell(scripts_of("migration.md")[0].replace("6379", port)) == (0, "3 entries written\n")
    async with AsyncClient(addresses[0]) as client:
        entries = {entry.key: (entry.value, bool(entry.expires_at)) async for entry in client.kv.list("")}
        assert entries == {"plain": ("é", False), "brief": ("x", True)}
        assert await client.set.get("admins") == {"ann", "bob"}


async def test_keys_are_copied_from_etcd_with_their_leases(addresses, monkeypatch):
    clients, peers = (f"http://{address}" for address in free_ports(2))
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", clients)
    ports = f"--listen-client-urls {clients} --advertise-client-urls {clients} --listen-peer-urls {peers}"
    fill = """until etcdctl put plain é; do sleep 0.1; done; etcdctl put empty ''
        printf '\\xff\\0' | etcdctl put binary
        for ttl in 900 5000; do etcdctl put $ttl x --lease "$(etcdctl lease grant $ttl | cut -d ' ' -f 2)"; done\n"""
    bare = "etcdctl get '' --prefix --write-out json | gossip-grpc kv load - --format etcd --dry-run 2>&1"
    async with start_shell(f"exec etcd {ports} 2> etcd.log"):
        assert (await run_shell(fill + scripts_of("migration.md")[1]))[0] == 0
        code, output = await run_shell(bare)
    assert (code, "cannot load 2 keys whose lease" in output) == (6, True)
    async with AsyncClient(addresses[0]) as client:
        assert {entry.key: (entry.value, entry.expires_at) async for entry in client.kv.list("")} == {
            "plain": ("é", None),
            "empty": ("", None),
            "binary": (b"\xff\0", None),
            **{str(ttl): ("x", pytest.approx(time.time() + ttl, abs=DEADLINE)) for ttl in (900, 5000)},
        }
