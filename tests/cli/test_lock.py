"""`gossip-grpc lock` and `locks`, with real commands."""

import json
import subprocess
import sys

import pytest

from gossip_grpc import testing
from tests.support.nodes import blocking_cluster, wait_until
from tests.support.processes import DEADLINE

pytestmark = pytest.mark.real


@pytest.fixture
def nodes():
    with blocking_cluster(3) as nodes:
        yield nodes


def start(node, *arguments):
    command = [sys.executable, "-m", "gossip_grpc", "--address", node.client_address, *arguments]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def run(node, *arguments):
    with start(node, *arguments) as process:
        output, errors = process.communicate(timeout=DEADLINE)
    return process.returncode, output, errors


def test_the_command_gets_the_token_and_its_exit_code_is_kept(nodes):
    inner = f"{sys.executable} -m gossip_grpc locks --output json --address {nodes[1].client_address}"
    code, output, _ = run(nodes[1], "lock", "job", "--", "sh", "-c", f'echo "$GOSSIP_LOCK_TOKEN"; {inner}; exit 9')
    token, _, listing = output.partition("\n")
    assert (code, [one["token"] for one in json.loads(listing)]) == (9, [int(token)])
    assert nodes[1].get_lock("job") is None


def test_a_taken_lock_gives_7_and_names_its_holder(nodes):
    with nodes[0].lock("job", value="the other one"):
        assert run(nodes[0], "lock", "job", "--wait", "0", "--", "echo", "ran")[:2] == (7, "")
        assert "the other one" in run(nodes[0], "locks")[1]


def test_a_missing_command_frees_the_lock(nodes):
    code, _, errors = run(nodes[0], "lock", "job", "--", "no-such-command")
    assert (code, "cannot be run" in errors, nodes[0].get_lock("job")) == (2, True, None)


def test_a_command_that_ignores_sigterm_is_dead_before_the_lock_passes_on(nodes, tmp_path):
    beats = tmp_path / "beats"
    script = f'trap "echo term >> {beats}" TERM; while :; do echo beat >> {beats}; sleep 0.05; done'
    with start(nodes[0], "lock", "job", "--ttl", "4s", "--", "sh", "-c", script) as process:
        wait_until(beats.exists)
        with testing.partition(nodes[:1], nodes[1:]), nodes[1].lock("job", wait=DEADLINE):
            at_takeover = beats.read_text()
            process.communicate(timeout=DEADLINE)
    assert (process.returncode, "term" in at_takeover, beats.read_text()) == (8, True, at_takeover)


def test_a_killed_wrapper_takes_its_command_with_it(nodes):
    with start(nodes[0], "lock", "job", "--ttl", "2s", "--", "sh", "-c", "echo up; exec sleep 600") as process:
        assert process.stdout.readline() == "up\n"
        process.kill()
        process.communicate(timeout=DEADLINE)  # the command has the same pipes
    nodes[1].lock("job", wait=DEADLINE).release()
