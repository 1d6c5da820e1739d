"""The directory of users: as its README runs it, and on daemons at two sites with one address each."""

import asyncio
import importlib
import shutil
import subprocess
import sys
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from gossip_grpc import Client, DeadlineError
from gossip_grpc.client import MemberStatus
from tests.client.balancer import balance
from tests.support.networks import CLIENT_PORT, WAIT_TIMEOUT, Cluster, eventually

EXAMPLE = Path(__file__).parents[2] / "examples" / "records"
OFFICE, BRANCH = ("office-1", "office-2"), ("branch-1", "branch-2")


class Backend(NamedTuple):
    client_address: str


@pytest.mark.long
def test_the_example_loses_nothing():
    done = subprocess.run(
        [sys.executable, EXAMPLE / "two_offices.py"], capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "The branch cannot leave yet" in done.stdout


@pytest.mark.long
async def test_two_offices_keep_every_edit_and_the_branch_retires(network, tmp_path, monkeypatch):  # noqa: PLR0915  one story
    monkeypatch.syspath_prepend(EXAMPLE)
    example = importlib.import_module("admins")
    hosts = {name: network.add() for name in OFFICE + BRANCH}
    addresses = {name: f"{host.address}:{CLIENT_PORT}" for name, host in hosts.items()}
    nodes = Cluster(network, [host.peer_address for host in hosts.values()])

    async def start(name):
        site = ("--profile", "wan", "--zone", name.partition("-")[0], "--voter", "on" if name in OFFICE else "off")
        site += ("--initial-voters", ",".join(OFFICE), "--conditional-prefixes", "logins/,users/") * (name in OFFICE)
        await nodes.start(name, hosts[name], *site, "--data-dir", str(tmp_path / name), "--history-prefixes", "*")

        async def is_ready():
            return (await nodes.client(name).status()).ready

        await eventually(is_ready, lambda: f"{name} is not ready")

    async def let_admins_work(admins, changes):
        goals = [admin.outcomes["edited"] + changes for admin in admins]

        async def have_worked():
            return all(admin.outcomes["edited"] >= goal for admin, goal in zip(admins, goals, strict=True))

        await eventually(have_worked, lambda: str([admin.outcomes for admin in admins]))

    def split():
        network.split([hosts[name] for name in OFFICE], [hosts[name] for name in BRANCH])

    async with AsyncExitStack() as stack:
        stack.push_async_callback(nodes.close)
        await asyncio.gather(*map(start, hosts))
        await nodes.wait_converged()
        clients = []
        for site in (OFFICE, BRANCH):
            targets = (Backend(addresses[name]) for name in site)
            service = await stack.enter_async_context(balance(*targets))
            clients += [Client(service.address, timeout=30) for _ in range(2)]
        at_nodes = [Client(address, timeout=WAIT_TIMEOUT) for address in addresses.values()]
        for client in clients + at_nodes:
            stack.push_async_callback(asyncio.to_thread, client.close)

        working = ExitStack()  # the admins need this loop, which relays their connections
        stack.push_async_callback(asyncio.to_thread, working.close)
        admins = [
            working.enter_context(example.Admin(client, is_at_office=client in clients[:2])) for client in clients
        ]
        for name in ("office-1", "branch-1", "office-2", "branch-2"):
            await let_admins_work(admins, 5)
            await nodes.stop(name)
            await start(name)
            if name == "branch-1":
                split()
        await nodes.wait_for_status(MemberStatus.DEAD, OFFICE, at=BRANCH)
        assert (await nodes.client("branch-1").status()).only_at_site.count > 0
        network.heal()
        await nodes.wait_for_status(MemberStatus.ALIVE, hosts)
        await let_admins_work(admins, 5)
        await asyncio.to_thread(working.close)
        await nodes.wait_converged()

        writes = {dot: key for admin in admins for dot, key in admin.writes.items()}
        assert {"created", "edited", "renamed", "deleted"} <= {kind for admin in admins for kind in admin.outcomes}
        assert await asyncio.to_thread(example.find_missing_writes, writes, at_nodes) == {}
        assert len(await nodes.client("branch-1").kv.displaced(all_nodes=True)) > 0

        split()
        await nodes.client("branch-1").kv.put_many({f"sales/{number}": bytes(1000) for number in range(500)})
        at_branch = [entry async for entry in nodes.client("branch-1").kv.list()]
        await nodes.client("branch-1").leave(wait=True)
        with pytest.raises(DeadlineError):
            await nodes.client("branch-2").leave(wait=True, timeout=1)
        network.heal()
        await nodes.client("branch-2").leave(wait=True, timeout=WAIT_TIMEOUT)
        for name in BRANCH:
            await nodes.wait_until_ended(name)
            shutil.rmtree(tmp_path / name)
        await nodes.wait_converged()
        assert [entry async for entry in nodes.client("office-2").kv.list()] == at_branch
