"""The nodes of the workload, and their faults."""

import shutil
import time

from gossip_grpc import BlockingNode, Config
from tests.support.ports import free_ports
from tests.virtual.network import network
from tests.virtual.scheduler import Host, scheduler


class Machine:
    """Runs one node, which keeps its addresses and its data directory across restarts."""

    def __init__(self, name, folder, peer_address, seeds):
        self.name, self.host, self.node, self._folder = name, Host(name), None, folder / name
        [self.address] = free_ports(1)
        self._config = Config(
            node_id=name, peer_listen=peer_address, client_listen=self.address, join=seeds, data_dir=str(self._folder)
        )

    def start(self):
        self.host = Host(self.name, commit_seconds=self.host.commit_seconds)
        with scheduler.use_host(self.host):
            node = BlockingNode(self._config)
            node.start()
        self.node = node

    def stop(self):
        if node := self.node:
            self.node = None
            node.stop()

    def crash(self):
        """A thread cannot be killed. So the node stops without a network, and its files are put back afterwards."""
        files = {path: path.read_bytes() for path in self._list_files()}
        network.crash(self.host)
        self.stop()
        for path in self._list_files() - files.keys():
            path.unlink()
        for path, content in files.items():
            path.write_bytes(content)

    def erase_disk(self):
        shutil.rmtree(self._folder)

    def _list_files(self):
        return {path for path in self._folder.rglob("*") if path.is_file()}


class Faults:
    """Each fault lasts for some seconds, and returns when its cause is gone."""

    def __init__(self, machines, client_hosts):
        self._machines, self._client_hosts = machines, client_hosts

    def stop(self, machine, seconds):
        machine.stop()
        self._restart(machine, seconds)

    def crash(self, machine, seconds):
        machine.crash()
        self._restart(machine, seconds)

    def lose_disk(self, machine, seconds):
        """The node is cut off first, so that it has acknowledged writes which no other node has."""
        network.partition([machine.host], self._list_other_hosts(machine))
        time.sleep(1)
        machine.crash()
        machine.erase_disk()
        network.heal()
        self._restart(machine, seconds)

    def stall(self, machine, seconds):
        machine.host.stalled_until = scheduler.now + seconds
        time.sleep(seconds)

    def slow_disk(self, machine, seconds):
        machine.host.commit_seconds = seconds / 2
        time.sleep(seconds)
        machine.host.commit_seconds = 0

    def cut_from_peers(self, machine, seconds):
        self._partition(machine, self._list_other_hosts(machine), seconds)

    def cut_from_clients(self, machine, seconds):
        self._partition(machine, self._client_hosts, seconds)

    def cut_from_all(self, machine, seconds):
        self._partition(machine, self._list_other_hosts(machine) + self._client_hosts, seconds)

    def _list_other_hosts(self, machine):
        return [other.host for other in self._machines if other is not machine]

    def _partition(self, machine, hosts, seconds):
        network.partition([machine.host], hosts)
        time.sleep(seconds)
        network.heal()

    def _restart(self, machine, seconds):
        time.sleep(seconds)
        machine.start()
        machine.node.wait_ready()
