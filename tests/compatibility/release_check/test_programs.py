"""Programs give the same results with the last release and with this code, through exits, forks and partitions.

CI checks only this code against the results. `make test-releases` also runs the release, and prints differences.
"""

import asyncio
import os
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest

from gossip_grpc import testing
from tests.support import networks
from tests.support.processes import DEADLINE
from tests.support.releases import LAST, ROOT, unpack

pytestmark = pytest.mark.long

RESULTS = {
    # What each program of release_check/programs.py prints, and the cluster's count afterwards.
    "node_exits": ("", 1_500),
    "node_stops": ("", 1_500),
    "node_counts_in_an_exit_handler": ("", 3_000),
    "node_exits_in_a_forked_worker": ("", 1_500),
    "event_loop_ends": ("", 1_500),
    "event_loop_is_abandoned": ("", 1_500),
    "stopped_node_is_read": ("stopped", 1_500),
    "limiter_exits": ("", 1_500),
    "limiter_outlives_the_main_thread": ("batched", 4_500),
    "short_forked_jobs_share_a_limit": ("500", 500),
    "long_forked_job_exits": ("", 1_500),
}

OUTPUTS = {
    # What each program of release_check/clients.py prints.
    "stock_watch_gets_one_key_per_message": ["a", "b", "", "c", "d"],
    "stock_watch_gets_whole_service_lists": [[1], [1, 2], [1]],
    "watch_gets_every_write_of_a_burst": True,
    "watch_continues_past_the_connection_age": {"put"},
    "local_instance_vanishes_with_its_node": True,
    "closed_client_leaves_no_task": 1,
    "open_client_does_not_delay_the_exit": [],
    "stubborn_handler_is_killed": "killed",
    "lone_host_does_not_wait_for_others": 5,
}

WRONG_RESULTS = {}
"""The programs for which a release may give a wrong result. CHANGELOG.md lists the corrections."""


@pytest.fixture(scope="module", params=["current", pytest.param(LAST, marks=pytest.mark.soak)])
def package(request, tmp_path_factory):
    """The folder with the package to test, which for a release is named after its commit."""
    if request.param == "current":
        return ROOT
    # A worker that steals tests from another one can set this fixture up twice.
    (folder := tmp_path_factory.mktemp("release") / LAST).mkdir()
    unpack(LAST, folder, "gossip_grpc")
    return folder


@asynccontextmanager
async def start_program(package, *arguments, file="programs.py"):
    command = sys.executable, ROOT / "tests/compatibility/release_check" / file, *arguments
    env = os.environ | {"PYTHONPATH": str(package)}
    process = await asyncio.create_subprocess_exec(
        *command, env=env, cwd=package, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        async with asyncio.timeout(DEADLINE):
            yield process
            assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


def compare(package, name, result, expected):
    if result != expected and name in WRONG_RESULTS.get(package.name, "").split():
        pytest.xfail(f"the release gives {result} instead of {expected}")
    assert result == expected


@pytest.mark.parametrize("name", RESULTS)
async def test_a_program_has_its_result_when_it_has_ended(package, name):
    with testing.cluster(1) as (node,):
        async with start_program(package, name, node.client_address, node.peer_address) as program:
            output, _ = await program.communicate()
        count = node.counter.get(name) + node.counter.get(name, window=366 * 86_400)
    compare(package, name, (output.decode().strip(), count), RESULTS[name])


@pytest.mark.long
@pytest.mark.parametrize("name", OUTPUTS)
async def test_a_client_behaves_as_in_the_last_release(package, name):
    async with start_program(package, name, file="clients.py") as program:
        output, _ = await program.communicate()
    compare(package, name, output.decode().strip(), str(OUTPUTS[name]))


@pytest.mark.soak
async def test_a_session_holds_through_a_partition(package, network):
    name = "clients_are_partitioned"
    async with networks.cluster(network, 3) as nodes:
        addresses = ",".join(nodes.client(one).address for one in nodes.hosts)
        first, *others = nodes.hosts.values()
        async with start_program(package, name, addresses, "") as program:
            assert await program.stdout.readline() == b"ready\n"
            network.split([first], others)
            output, _ = await program.communicate(b"\n")
    compare(package, name, output.decode().strip(), "[]")
