"""Failed calls are classified at the transport, and only a node's own cluster can keep it from starting."""

import asyncio
import os
import shutil
import subprocess
import sys
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from gossip_grpc import Config, Node
from gossip_grpc.core.model.records import UnreachableReason
from gossip_grpc.node.peers.failures import classify_connection_error
from gossip_grpc.process.security import cluster_key
from tests.support.nodes import agree, config, until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE


@pytest.mark.parametrize(
    ("error", "silence"),
    [
        (
            "UNAVAILABLE: failed to connect to all addresses; last error: UNKNOWN: Connection refused",
            UnreachableReason.REFUSED,
        ),
        ("DEADLINE_EXCEEDED: Deadline Exceeded", UnreachableReason.NO_ANSWER),
        ("UNAVAILABLE: Stream removed (ping timeout)", UnreachableReason.NO_ANSWER),
        ("UNAVAILABLE: errors resolving refused.certificate.example:7946", UnreachableReason.NO_ANSWER),
        ("UNAVAILABLE: SSL routines::CERTIFICATE_VERIFY_FAILED: certificate has expired", UnreachableReason.INSECURE),
    ],
)
def test_connection_errors_are_classified(error: str, silence: UnreachableReason) -> None:
    assert classify_connection_error(error) is silence


IN_GERMAN = """
import asyncio, errno, locale, os, sys
from gossip_grpc import Config, Node

locale.setlocale(locale.LC_ALL, "de_DE.UTF-8")
print(os.strerror(errno.ECONNREFUSED))

async def main(seeds):
    a, b = (
        Node(Config(node_id=name, peer_listen=seed, client_listen="127.0.0.1:0", join=seeds, bootstrap_window=3600))
        for name, seed in zip("ab", seeds)
    )
    async with a, b:
        await a.wait_ready()
        await b.wait_ready()

asyncio.run(main(tuple(sys.argv[1:])))
"""


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("localedef"), reason="needs localedef")
def test_a_closed_port_is_recognized_in_a_german_locale(tmp_path: Path) -> None:
    build = ["localedef", "-i", "de_DE", "-f", "UTF-8", str(tmp_path / "de_DE.UTF-8")]
    if subprocess.run(build, capture_output=True, check=False).returncode:
        pytest.skip("needs the sources of locales")
    env = {**os.environ, "LOCPATH": str(tmp_path), "LANGUAGE": "de"}
    command = [sys.executable, "-c", IN_GERMAN, *free_ports(3)]
    output = subprocess.run(command, env=env, capture_output=True, text=True, check=True, timeout=DEADLINE).stdout
    if "refused" in output:
        pytest.skip("needs the German messages of the C library")


@pytest.mark.parametrize("stranger", ["another cluster", "another gRPC server"])
async def test_a_foreign_server_at_one_seed_does_not_delay_a_cold_start(stranger: str) -> None:
    seeds = tuple(free_ports(3))
    async with AsyncExitStack() as stack, asyncio.timeout(DEADLINE):
        if stranger == "another cluster":
            await stack.enter_async_context(Node(config("x", cluster="other", peer_listen=seeds[2])))
        else:
            server = grpc.aio.server()
            server.add_insecure_port(seeds[2])
            await server.start()
            stack.push_async_callback(server.stop, None)
        nodes = [
            await stack.enter_async_context(Node(seeded(name, address, seeds, bootstrap_window=3600)))
            for name, address in zip("ab", seeds, strict=False)
        ]
        await until(lambda: all(node.engine.sync_state.reachable == 2 for node in nodes))


@pytest.mark.real
async def test_a_node_with_another_key_at_the_address_of_a_former_seed_does_not_block_a_restart(
    tmp_path: Path,
) -> None:
    seeds = tuple(free_ports(3))
    for name in ("ours", "theirs"):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(cluster_key.new_key())
    ours = {"cluster_key_file": str(tmp_path / "ours"), "bootstrap_window": 3600}
    a, b = (
        Node(seeded(name, address, seeds, data_dir=str(tmp_path / name), **ours))
        for name, address in zip("ab", seeds, strict=False)
    )
    async with a, b:
        await until(lambda: a.engine.sync_state.reachable == 2)
        await agree(a, b)
    async with Node(config("x", peer_listen=seeds[2], cluster_key_file=str(tmp_path / "theirs"))), a, b:
        await until(lambda: a.engine.ready and b.engine.ready)


def seeded(name: str, address: str, seeds: tuple[str, ...], **settings: Any) -> Config:
    return replace(config(name, peer_listen=address, **settings), join=seeds)
