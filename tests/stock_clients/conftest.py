import asyncio
import contextlib
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from gossip_grpc.process.security.cluster_key import new_key
from tests.stock_clients.contract_programs import LANGUAGES, build_program, run_program
from tests.support.processes import DEADLINE, NodeProcess


@pytest.fixture(scope="session")
def commands(tmp_path_factory):
    directories = [tmp_path_factory.mktemp(language) for language in LANGUAGES]
    with ThreadPoolExecutor() as pool:
        return dict(zip(LANGUAGES, pool.map(build_program, LANGUAGES, directories), strict=True))


@pytest.fixture
async def stack():
    async with contextlib.AsyncExitStack() as opened:
        yield opened


@pytest.fixture
def connect(commands, stack):
    """Starts a program in each language."""

    async def start(*addresses, **variables):
        variables["GOSSIP_ADDRESS"] = ",".join(addresses)
        programs = [await stack.enter_async_context(run_program(*one, variables)) for one in commands.items()]
        await asyncio.gather(*(program.call("get", "flags/own/connected") for program in programs))
        return programs

    return start


@pytest.fixture
def start_node(stack):
    async def start(name, *flags, **env):
        node = await NodeProcess.start("--node-id", name, *map(str, flags), env=env)
        stack.push_async_callback(node.close)
        return node

    return start


@pytest.fixture
def cluster_key(tmp_path):
    """A cluster key, with a client certificate in the same directory."""
    return create_cluster_key(tmp_path)


@pytest.fixture
def foreign_key(tmp_path):
    """The same for another cluster."""
    return create_cluster_key(tmp_path / "foreign")


def create_cluster_key(directory):
    directory.mkdir(exist_ok=True)
    key = directory / "cluster.key"
    key.touch(0o600)
    key.write_text(new_key())
    command = [sys.executable, "-m", "gossip_grpc", "key", "client", directory, "--cluster-key-file", key]
    subprocess.run(command, check=True, timeout=DEADLINE)
    return key
