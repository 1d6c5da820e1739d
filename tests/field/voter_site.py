"""Three voters behind one address, and faults that last until its writers have made progress."""

import asyncio
import shutil
import signal
import subprocess
import sys

from gossip_grpc import GossipError
from tests.field.machines import LOAD_BALANCER
from tests.field.world import HTTP_PORT
from tests.support.networks import CLIENT_PORT, Cluster, eventually

NAMES = ("n0", "n1", "n2")
LISTS = ("lists/0", "lists/1")
CALL_TIMEOUT = 3.0

SETTINGS = {
    "GOSSIP_INITIAL_VOTERS": ",".join(NAMES),
    "GOSSIP_HEARTBEAT_INTERVAL": "0.3",
    "GOSSIP_ACCEPTABLE_PAUSE": "1",
}
"""An impatient failure detector shortens the test, and is often wrong on a busy machine, which must not matter."""


class Site:
    """Three nodes with disks behind one address."""

    def __init__(self, network, folder, settings=SETTINGS):
        self.settings = settings
        self.network, self.folder = network, folder
        self.hosts = {name: network.add() for name in NAMES}
        self.nodes = Cluster(network, [host.peer_address for host in self.hosts.values()])
        self.address = f"{network.hub_address}:{CLIENT_PORT}"

    async def start(self, name, **variables):
        host = self.hosts[name]
        flags = f"--data-dir={self.folder / name}", f"--http-listen={host.address}:{HTTP_PORT}"
        await self.nodes.start(name, host, *flags, env=self.settings | variables)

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

    async def wait_for_vote(self, name):
        flags = "--wait-for-vote=60s", f"--address={self.hosts[name].address}:{CLIENT_PORT}"
        await asyncio.to_thread(subprocess.check_output, [sys.executable, "-m", "gossip_grpc", "health", *flags])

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
    await site.wait_for_vote(victim)
    await writers.wait_for_updates()


async def stop(site, victim, writers):
    await site.nodes.stop(victim)
    await writers.wait_for_updates()
    await site.start(victim)


async def shut_down(site, victim, writers):
    """All nodes stop, and the last one returns last."""
    others = [name for name in NAMES if name != victim]
    for name in (*others, victim):
        await site.nodes.stop(name)
    await asyncio.gather(*map(site.start, others))
    await writers.wait_for_updates()
    await site.start(victim)


async def kill_all(site, _victim, _writers):
    await asyncio.gather(*map(site.nodes.kill, NAMES))
    await asyncio.gather(*map(site.start, NAMES))


async def break_link(site, victim, writers):
    site.network.cut(site.hosts[victim], site.hosts[NAMES[NAMES.index(victim) - 1]])
    await writers.wait_for_updates()
    site.network.heal()
