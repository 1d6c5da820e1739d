"""`gossip-grpc health`, whose exit code is used by probes and supervisors."""

import subprocess
import sys
from collections.abc import Iterator

import pytest
from grpc_health.v1 import health_pb2

from tests.client.fake_node import FakeNode, serving

pytestmark = pytest.mark.real

Answer = health_pb2.HealthCheckResponse


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with serving() as node:
        yield node


def ask(address: str, *options: str) -> tuple[int, str]:
    command = [sys.executable, "-m", "gossip_grpc", "health", "--address", address, "--timeout", "3m", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=180, check=False)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.long
def test_a_node_that_serves_is_ready(node: FakeNode) -> None:
    node.health = Answer(status=Answer.SERVING)
    assert ask(node.address) == (0, "ready\n")
    assert ask(node.address, "--output", "json") == (0, '{"status": "SERVING"}\n')


def test_health_fails_with_3_until_the_first_sync(node: FakeNode) -> None:
    node.health = Answer(status=Answer.NOT_SERVING)
    code, text = ask(node.address)
    assert code == 3
    assert text == f"Error: the node at {node.address} responds, but is not ready (NOT_SERVING)\n"


def test_health_fails_with_3_if_no_node_listens() -> None:
    code, text = ask("127.0.0.1:1")
    assert code == 3
    assert "cannot reach 127.0.0.1:1" in text
