"""The commands of docs/cloud.md form a cluster, on hosts that know each other only by one name."""

import asyncio
import re
import shlex
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner

from gossip_grpc.cli.root import root
from tests.docs.machines import read_section
from tests.support.networks import WAIT_TIMEOUT, Network
from tests.support.processes import NodeProcess


@pytest.mark.long
@pytest.mark.usefixtures("networks_possible")
@pytest.mark.parametrize("platform", ["AWS", "Fly.io"])
async def test_nodes_join_through_one_name(platform: str, tmp_path: Path) -> None:
    cluster_key = tmp_path / "cluster.key"
    cluster_key.touch(mode=0o600)
    cluster_key.write_text(CliRunner().invoke(root, ["key", "new"]).stdout)
    [command] = re.findall(r"```sh\n(.*?)```", read_section("cloud.md", platform), re.DOTALL)
    _, _, *flags = shlex.split(command.replace("\\\n", "").replace("cluster.key", str(cluster_key)))
    name = flags[flags.index("--join") + 1].partition(":")[0]
    with Network() as network:
        hosts = [network.add(), network.add()]
        addresses = [host.address for host in hosts] if platform == "AWS" else ["fdaa::1", "fdaa::2"]
        async with AsyncExitStack() as running, asyncio.timeout(WAIT_TIMEOUT):
            nodes = []
            for host, address in zip(hosts, addresses, strict=True):
                host.write_hosts_file(name, addresses)
                if platform == "Fly.io":
                    add = ["ip", "-n", host.namespace, "address", "add", f"{address}/64", "dev", "eth0", "nodad"]
                    await asyncio.to_thread(subprocess.run, add, check=True)
                (folder := tmp_path / host.namespace).mkdir()
                prefix = (*host.command(), "env", f"--chdir={folder}", f"GOSSIP_NODE_ID={host.namespace}")
                nodes.append(await NodeProcess.start(*flags, listen=False, command=prefix))
                running.push_async_callback(nodes[-1].close)
            for node in nodes:
                await node.wait_for_log("ready")
            for host, other, address in zip(hosts, hosts[::-1], addresses[::-1], strict=True):
                client = ("--address", f"{name}:7947", "--cluster-key-file", str(cluster_key), "--timeout", "1m")
                members = [*host.command(), sys.executable, "-m", "gossip_grpc", "members", *client]
                table = await asyncio.to_thread(subprocess.check_output, members, text=True)
                row = rf"^{other.namespace} +\[?{re.escape(address)}\]?:7946 .* alive"
                assert re.search(row, table, re.MULTILINE), table
