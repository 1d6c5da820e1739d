"""Small simulated clusters with several sites."""

from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse

GOOD = "latency=40ms bandwidth=12500000"
THIN = "latency=75ms bandwidth=125000"

OFFICE = "site a n1 n2\nsite b n3 n4 private\n"
"""A head office, and a branch behind NAT."""

THREE = "site a n1\nsite b n2\nsite c n3\n"
MESH = THREE + f"path a b {GOOD}\npath a c {GOOD}\npath b c {GOOD}\n"
BRANCHES = f"site a n1 n2\nsite b n3 private\nsite c n4 private\npath b > a {GOOD}\npath c > a {GOOD}\n"
"""Two branches with the same private address."""


class SiteWorld(Simulation):
    """Runs a scenario with the profile `wan`, and records the deaths as (time, observer, member)."""

    def __init__(self, nodes, text, options="", start="cold"):
        super().__init__(parse(f"cluster {nodes} profile=wan start={start} {options}\n{text}\nend 1h"), 1)
        self.deaths = []
        self.after_change.append(self._record_death)

    def _record_death(self, host, change):
        if change.after is MemberState.DEAD and change.before is not MemberState.DEAD:
            self.deaths.append((self.now, host.name, change.node_id))

    def advance(self, until):
        """Run to a time, and return the bytes that crossed between sites meanwhile."""
        before = self.sites.traffic.total()
        self.run_until(until)
        assert not self.failures
        return self.sites.traffic.total() - before

    def engine(self, name):
        return self.hosts[name].engine

    def bridges(self):
        return {host.name: host.engine.lifecycle.member.bridges for host in self.live_hosts()}

    def holders(self, key):
        return {host.name for host in self.live_hosts() if host.store.registers.get(key) is not None}

    def statuses(self):
        return {host.name: host.engine.sync_state.status.name for host in self.live_hosts()}

    def dead_at(self, observer):
        return {member for _, name, member in self.deaths if name == observer}

    def report(self, name):
        return {site.zone: site for site in self.engine(name).view.sites.describe_sites()}
