"""With `strict_conditions`, real nodes lose no acknowledged update and give no name twice, whatever fails."""

import asyncio
import itertools
import shutil
import signal
from collections import Counter, defaultdict

import pytest

from gossip_grpc import AsyncClient, ConditionFailedError, GossipError
from tests.field.machines import LOAD_BALANCER
from tests.field.world import HTTP_PORT
from tests.support.networks import CLIENT_PORT, Cluster, eventually
from tests.support.nodes import until

NAMES = ("n0", "n1", "n2")
LISTS = ("lists/0", "lists/1")
WRITERS = 4
CALL_TIMEOUT = 3.0

SETTINGS = {"GOSSIP_STRICT_CONDITIONS": "on", "GOSSIP_HEARTBEAT_INTERVAL": "0.3", "GOSSIP_ACCEPTABLE_PAUSE": "1"}
"""An impatient failure detector shortens the test, and is often wrong on a busy machine, which must not matter."""


class Writers:
    """Clients that append unique words to lists, and claim names that the others claim too."""

    def __init__(self, address):
        self.address = address
        self.appended = defaultdict(set)
        self.rejected = set()
        self.owners = defaultdict(set)
        self.errors = Counter()
        self.is_over = False

    @property
    def count(self):
        return sum(map(len, self.appended.values()))

    async def write(self, writer):
        async with AsyncClient(self.address, timeout=CALL_TIMEOUT, sessions=False) as client:
            for number in itertools.count():
                if self.is_over:
                    return
                word = f"{writer}-{number}"
                await self._append(client, LISTS[number % len(LISTS)], word)
                await self._claim(client, f"names/{self.count // WRITERS}", word)
                await asyncio.sleep(0.05)  # leaves CPU time to the nodes

    async def _append(self, client, key, word):
        try:
            await client.kv.update(key, lambda words: [*words, word], default=[], retry_for=CALL_TIMEOUT)
        except GossipError as error:
            self.errors[error.reason] += 1
            if not error.may_have_taken_effect:
                self.rejected.add(word)
        else:
            self.appended[key].add(word)

    async def _claim(self, client, key, word):
        try:
            await client.kv.create(key, word)
        except ConditionFailedError:
            pass
        except GossipError as error:
            self.errors[error.reason] += 1
        else:
            self.owners[key].add(word)

    async def wait_for_updates(self):
        count = self.count
        await until(lambda: self.count >= count + 2 * WRITERS)


class Site:
    """Three nodes with disks behind one address."""

    def __init__(self, network, folder):
        self.network, self.folder = network, folder
        self.hosts = {name: network.add() for name in NAMES}
        self.nodes = Cluster(network, [host.peer_address for host in self.hosts.values()])
        self.address = f"{network.hub_address}:{CLIENT_PORT}"

    async def start(self, name):
        host = self.hosts[name]
        flags = f"--data-dir={self.folder / name}", f"--http-listen={host.address}:{HTTP_PORT}"
        await self.nodes.start(name, host, *flags, env=SETTINGS)

    def start_load_balancer(self):
        config = LOAD_BALANCER.format(http_port=HTTP_PORT) + f"listen nodes\n  bind {self.address}\n"
        config += "".join(f"  server {name} {host.address}:{CLIENT_PORT}\n" for name, host in self.hosts.items())
        (self.folder / "haproxy.cfg").write_text(config)
        self.network.serve("haproxy", "-db", "-f", str(self.folder / "haproxy.cfg"))

    async def find_deciding_member(self):
        await eventually(self._are_all_alive, lambda: "the nodes do not see each other")
        return (await self.nodes.client(NAMES[0]).status()).deciding_member

    async def _are_all_alive(self):
        statuses = [await self.nodes.client(name).status() for name in NAMES]
        return all(status.ready and status.members_alive == len(NAMES) for status in statuses)

    async def try_update(self, name):
        """Return the reason why an update at one node has failed; empty if it has succeeded."""
        try:
            await self.nodes.client(name).kv.update(LISTS[0], list, default=[], timeout=CALL_TIMEOUT)
        except GossipError as error:
            return error.reason
        return ""


async def kill(site, victim, writers):
    await site.nodes.kill(victim)
    await writers.wait_for_updates()
    await site.start(victim)


async def stall(site, victim, writers):
    site.nodes.processes[victim].process.send_signal(signal.SIGSTOP)
    await writers.wait_for_updates()
    site.nodes.processes[victim].process.send_signal(signal.SIGCONT)
    await site.try_update(victim)


async def cut_off(site, victim, writers):
    """The cut-off member gets the last call, whose write would have the newest clock."""

    async def is_rejected():
        return await site.try_update(victim) == "NO_MAJORITY"

    site.network.split([site.hosts[victim]], [host for name, host in site.hosts.items() if name != victim])
    await writers.wait_for_updates()
    await eventually(is_rejected, lambda: "a node without a majority does not reject the write")
    site.network.heal()


async def replace(site, victim, writers):
    await site.nodes.kill(victim)
    shutil.rmtree(site.folder / victim)
    await site.start(victim)
    await writers.wait_for_updates()


@pytest.mark.long
async def test_no_update_is_lost_and_no_name_is_given_twice_behind_one_address(network, tmp_path):
    site = Site(network, tmp_path)
    writers = Writers(site.address)
    try:
        await asyncio.gather(*map(site.start, NAMES))
        site.start_load_balancer()
        await site.nodes.wait_converged()
        async with asyncio.TaskGroup() as tasks:
            for writer in range(WRITERS):
                tasks.create_task(writers.write(writer))
            for fault in (kill, stall, cut_off, replace):
                await writers.wait_for_updates()
                await fault(site, await site.find_deciding_member(), writers)
            await site.find_deciding_member()
            await writers.wait_for_updates()
            writers.is_over = True
        await site.nodes.wait_converged()
        stored = {entry.key: entry async for entry in site.nodes.client(NAMES[0]).kv.list()}
    finally:
        await site.nodes.close()
    print(f"{writers.count} updates, {len(writers.owners)} names, errors: {dict(writers.errors)}")  # noqa: T201  pytest -s
    for key in LISTS:
        words = stored[key].json()
        assert writers.appended[key] - set(words) == set()
        assert len(words) == len(set(words))
        assert writers.rejected & set(words) == set()
    assert writers.owners
    assert writers.owners == {key: {stored[key].value} for key in writers.owners}
