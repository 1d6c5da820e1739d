"""Real nodes in network namespaces, with injected faults: partitions, one-way partitions, packet loss and delay.

Each `Host` is a network namespace with one address. A bridge in another namespace (the hub) connects them. One more
link leads from the hub to the tests, so that they reach the client ports despite any partition between hosts:

    tests 198.x.N.1 ─── hub (bridge) ─┬─ host 198.x.N.11
                                      ├─ host 198.x.N.12
                                      └─ ...

Partitions and loss are nftables filters in the receiving host, which drop all or a random share of another host's
packets. They apply immediately, also to existing connections, and silently: both ends see a broken network. ARP is not
affected.

Delays do not use netem, which some kernels lack. A delay applies to one direction between two hosts. A host route sends
the delayed packets around the bridge into a TUN device of the sender. A user-space switch (switch.py) passes them
on to the receiver's TUN device, later and in order. Other traffic does not pass the switch, so it is not slowed, and
the filters still apply. A packet is never early; the switch wakes up on whole milliseconds, or later on a busy machine.

Requirements: root (or the capabilities to create namespaces), `ip` with namespaces, bridges and veth pairs, nftables
with `numgen`, and /dev/net/tun. Any common kernel has these. `NameServer` needs dnsmasq. `missing` tests the
requirements, and reports any that is not met.

Cleanup: a network is removed when its `with` block exits, also on Ctrl-C. Every name contains the creator's PID, and
creating a network first removes the leftovers of dead processes. A machine-wide lock (`_machine_lock`) serializes
creation and removal, so several processes can run these tests concurrently.
"""

import asyncio
import contextlib
import ipaddress
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from types import TracebackType
from typing import Self

from gossip_grpc import ClusterKeyFile
from gossip_grpc.client import AsyncClient, GossipError
from gossip_grpc.client.results import MemberStatus
from tests.support.processes import NodeProcess
from tests.support.settling import wait_until_settled
from tests.support.switch import Line, Switch

WAIT_TIMEOUT = 180.0
"""Timeout in seconds for every wait. It is generous, and never a measure of speed."""

PEER_PORT, CLIENT_PORT = 7946, 7947

_NAME = re.compile(r"gossip-(\d+)-")
_SUBNETS = ipaddress.IPv4Network("198.18.0.0/15")  # set aside for tests of networks (RFC 2544)
_RESOLVERS = Path("/etc/netns")
"""The directory with per-namespace replacements for files in /etc, which `ip netns exec` uses."""


def missing() -> str | None:
    """The reason why this machine cannot run such networks; None if it can."""
    for tool, package in (
        ("ip", "iproute2"),
        ("nft", "nftables"),
        ("dnsmasq", "dnsmasq-base"),
        ("ping", "iputils-ping"),
    ):
        if shutil.which(tool) is None:
            return f"there is no {tool} (Debian: {package})"
    try:
        with Network() as network:
            host, other = network.add(), network.add()
            network.delay(host, other, 0.001)
            _run(*host.command(), "ping", "-q", "-c", "1", "-W", str(WAIT_TIMEOUT), other.address)
            network.lose(other, host, share=0.5)
    except CommandError as error:
        return f"real networks take root, and a kernel with network namespaces, nftables and TUN devices: {error}"
    return None


class CommandError(Exception):
    """A system command failed. The message has the command and its output."""


class Host:
    """One host of a network: a namespace with an address. Made by `Network.add`."""

    def __init__(self, namespace: str, address: str, *, has_cpu_share: bool = False) -> None:
        self._prefix = ("setsid",) if has_cpu_share else ()
        self.namespace = namespace
        self.address = address
        self.lost: dict[str, float] = {}
        """The share of inbound packets to drop, by source address or network."""
        self.refused: set[str] = set()
        """Source addresses whose connections are reset."""

    @property
    def peer_address(self) -> str:
        """The peer address of a node on this host."""
        return f"{self.address}:{PEER_PORT}"

    def command(self) -> tuple[str, ...]:
        """The prefix that runs a command on this host."""
        return (*self._prefix, "ip", "netns", "exec", self.namespace)

    def write_hosts_file(self, name: str, addresses: Iterable[str]) -> None:
        """Make a name resolve to these addresses, which may be IPv6, for commands that start later."""
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for address in addresses)]
        (_RESOLVERS / self.namespace / "hosts").write_text("".join(f"{line}\n" for line in lines))
        (_RESOLVERS / self.namespace / "host.conf").write_text("multi on\n")

    async def link_local(self) -> str:
        """The host's IPv6 link-local address without its zone. Waits for duplicate address detection to finish."""
        while True:
            found = json.loads(_run("ip", "-n", self.namespace, "-json", "-6", "address", "show", "dev", "eth0"))
            for address in found[0]["addr_info"]:
                if not address.get("tentative"):
                    return str(address["local"])
            await asyncio.sleep(0.05)  # there is no event to wait for

    def watch_dials(self, address: str) -> None:
        """Start counting this host's connection attempts to an address; see `dials`."""
        rule = f"ip daddr {address} tcp flags & (syn | ack) == syn counter"
        self.filter(f"table inet dials {{ chain sent {{ type filter hook output priority 0; {rule}; }}\n}}")

    def dials(self) -> int:
        """The number of SYN packets sent to the watched addresses."""
        listing = json.loads(_run("ip", "netns", "exec", self.namespace, "nft", "-j", "list", "table", "inet", "dials"))
        parts = [part for item in listing["nftables"] for part in item.get("rule", {}).get("expr", ())]
        return sum(part["counter"]["packets"] for part in parts if "counter" in part)

    def forget_connections(self, others: Iterable[Host]) -> None:
        """Permanently drop inbound packets on the current connections with other hosts. New connections work."""
        addresses = {host.address for host in others}
        listing = _run("ip", "netns", "exec", self.namespace, "ss", "-Htn", "state", "established")
        found = [[end.rpartition(":") for end in line.split()[2:4]] for line in listing.splitlines()]
        drops = [
            f"ip saddr {there} tcp sport {theirs} tcp dport {ours} drop;"
            for (_, _, ours), (there, _, theirs) in found
            if there.removeprefix("[::ffff:").removesuffix("]") in addresses
        ]
        chain = f"chain heard {{ type filter hook input priority 0; {' '.join(drops)} }}\n"
        self.filter(f"table inet forgotten {{ {chain} }}")

    def reject_clients(self, *, is_rejecting: bool = True) -> None:
        """Reset all connections to the client port, including those from this host, or stop doing so."""
        rule = f"tcp dport {CLIENT_PORT} reject with tcp reset;" if is_rejecting else ""
        chain = f"chain heard {{ type filter hook input priority 0; {rule} }}\n"
        self.filter(f"table inet clients {{ }}\ndelete table inet clients\ntable inet clients {{ {chain} }}")

    def filter(self, rules: str) -> None:
        """Load nftables rules."""
        _run("ip", "netns", "exec", self.namespace, "nft", "-f", "-", text=rules)

    def apply(self) -> None:
        """Update the filters from `lost` and `refused`."""
        rules = [
            f"ip saddr {source} {'' if share >= 1 else f'numgen random mod 10000 < {round(share * 10_000)} '}drop;"
            for source, share in self.lost.items()
        ]
        rules += [f"ip saddr {source} meta l4proto tcp reject with tcp reset;" for source in self.refused]
        chain = f"chain heard {{ type filter hook input priority 0; {' '.join(rules)} }}\n"
        # The first line ensures that there is a table to delete. nft applies all lines atomically.
        self.filter(f"table inet faults {{ }}\ndelete table inet faults\ntable inet faults {{ {chain} }}")


class Network:
    """Hosts on one bridge: `with Network() as network: ...`.

    Args:
        has_cpu_shares: start each command of a host in a new session. Linux divides the CPU equally among sessions, so
            a busy host then delays the others less, as if they were separate machines.
    """

    def __init__(self, *, has_cpu_shares: bool = False) -> None:
        self._has_cpu_shares = has_cpu_shares
        self.hosts: list[Host] = []
        self._prefix = f"gossip-{os.getpid()}-"
        self._hub = f"{self._prefix}hub"
        self._link = f"gsp{os.getpid()}"
        self._tun = f"{self._link}tun"
        self._net = ipaddress.IPv4Network("0.0.0.0/0")
        self._made = 0
        self._services: list[subprocess.Popen[bytes]] = []
        self._switch: Switch | None = None
        self._delayed: set[Host] = set()
        """Which hosts are attached to the switch."""

    def __enter__(self) -> Self:
        try:
            with _machine_lock():
                remove_leftovers()
                self._build()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Kill every process in the network, and remove it."""
        if self._switch is not None:
            self._switch.close()
            self._switch = None
        with _machine_lock():
            _remove(self._prefix, self._link)
        for service in self._services:
            service.wait()

    def add(self) -> Host:
        """Add a host. It uses the hub as its name server (see `NameServer`)."""
        self._made += 1
        number = 10 + self._made
        host = Host(f"{self._prefix}h{number}", str(self._net[number]), has_cpu_share=self._has_cpu_shares)
        resolver = _RESOLVERS / host.namespace / "resolv.conf"
        resolver.parent.mkdir(parents=True)
        resolver.write_text(f"nameserver {self.hub_address}\noptions timeout:1 attempts:1\n")
        with _machine_lock():
            _run("ip", "netns", "add", host.namespace)
        self.hosts.append(host)
        _batch(
            self._hub,
            f"link add p{number} type veth peer name eth0 netns {host.namespace}",
            f"link set p{number} master bridge up",
        )
        _batch(
            host.namespace,
            f"address add {host.address}/{self._net.prefixlen} dev eth0",
            "link set lo up",
            "link set eth0 up",
            f"route add default via {self.hub_address}",
        )
        return host

    def remove(self, host: Host) -> None:
        """Remove a host and its address, so that packets to it get no response at all."""
        self.hosts.remove(host)
        if self._switch is not None:
            self._switch.detach(host.address)
        with _machine_lock():
            _remove(host.namespace, "")

    # Faults

    def lose(self, source: Host, target: Host, *, share: float) -> None:
        """Drop a random share of what `source` sends to `target`; 0 ends it."""
        target.lost[source.address] = share
        if not share:
            del target.lost[source.address]
        target.apply()

    def cut_one_way(self, source: Host, target: Host) -> None:
        """Drop everything from `source` to `target`. The other direction works."""
        self.lose(source, target, share=1.0)

    def refuse(self, source: Host, target: Host) -> None:
        """Reset the TCP connections from `source` to `target`, as a broken proxy or firewall does."""
        target.refused.add(source.address)
        target.apply()

    def cut(self, one: Host, other: Host) -> None:
        """Drop everything between two hosts."""
        self.cut_one_way(one, other)
        self.cut_one_way(other, one)

    def split(self, side: Iterable[Host], other_side: Sequence[Host]) -> None:
        """Partition the network into two sides."""
        for one in side:
            for other in other_side:
                self.cut(one, other)

    def forget_connections(self) -> None:
        """Blackhole all current connections between hosts, as a firewall or NAT does when it loses its state."""
        for host in self.hosts:
            host.forget_connections(other for other in self.hosts if other is not host)

    def deafen(self, host: Host) -> None:
        """Drop everything from other hosts to this one."""
        for other in self.hosts:
            if other is not host:
                host.lost[other.address] = 1.0
        host.apply()

    def heal(self) -> None:
        """End all partitions, loss and resets. Delays stay."""
        for host in self.hosts:
            if host.lost or host.refused:
                host.lost, host.refused = {}, set()
                host.apply()

    def delay(self, source: Host, target: Host, seconds: float, *, jitter: float = 0.0) -> None:
        """Delay packets from `source` to `target` by `seconds` plus up to `jitter`, in order. 0 ends the delay."""
        if self._switch is None:
            self._switch = Switch()
        self._switch.delay(source.address, target.address, seconds, jitter)
        for host in {source, target} - self._delayed:
            self._attach(host, self._switch)
        _batch(source.namespace, f"route replace {target.address} dev {self._tun} src {source.address}")

    def route(self, source: Host, lines: Mapping[Host, Line], congestion: str = "") -> None:
        """Send a host's packets to other hosts over lines. `congestion` names TCP's algorithm, such as cubic."""
        if self._switch is None:
            self._switch = Switch()
        for host in {source, *lines} - self._delayed:
            self._attach(host, self._switch)
        for target, line in lines.items():
            self._switch.route(source.address, target.address, line)
        options = f"dev {self._tun} src {source.address}" + (f" congctl {congestion}" if congestion else "")
        _batch(source.namespace, *(f"route replace {target.address} {options}" for target in lines))

    def under_way(self) -> int:
        """How many delayed packets have been sent and have not arrived."""
        return 0 if self._switch is None else self._switch.under_way()

    def _attach(self, host: Host, switch: Switch) -> None:
        try:
            switch.attach(host.address, self._tun)
        except OSError as error:
            raise CommandError(f"a TUN device cannot be made: {error}") from error
        self._delayed.add(host)
        _run("ip", "link", "set", self._tun, "netns", host.namespace)
        # Responses may arrive on another device than the one that sent the request.
        trust = "for filter in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $filter; done"
        _run("ip", "netns", "exec", host.namespace, "sh", "-c", trust)
        # A long queue, so that no packet is dropped while the switch is not scheduled.
        _batch(host.namespace, f"link set {self._tun} txqueuelen 10000 up")

    # The hub

    @property
    def hub_address(self) -> str:
        """The address of the hub, and of the name server if there is one."""
        return str(self._net[2])

    def serve(self, *command: str) -> subprocess.Popen[bytes]:
        """Run a command on the hub until the network ends."""
        service = subprocess.Popen(
            ("ip", "netns", "exec", self._hub, *command), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        self._services.append(service)
        return service

    def _build(self) -> None:
        routes = {route["dst"] for route in json.loads(_run("ip", "-json", "-4", "route") or "[]")}
        subnets = list(_SUBNETS.subnets(new_prefix=24))
        first = os.getpid() % len(subnets)  # so that concurrent processes choose different subnets
        self._net = next(net for net in [*subnets[first:], *subnets[:first]] if str(net) not in routes)
        _run("ip", "netns", "add", self._hub)
        _batch(
            self._hub,
            "link set lo up",
            # Without a multicast querier, snooping only adds delay, and STP would hold up new ports. The bridge gets a
            # fixed MAC address, because it would otherwise use a port's and change it when that port is removed.
            "link add bridge address 02:00:5e:00:00:01 type bridge stp_state 0 mcast_snooping 0",
            f"address add {self.hub_address}/{self._net.prefixlen} dev bridge",
            "link set bridge up",
        )
        _run("ip", "link", "add", self._link, "type", "veth", "peer", "name", "tests", "netns", self._hub)
        _batch(self._hub, "link set tests master bridge up")
        _run("ip", "address", "add", f"{self._net[1]}/{self._net.prefixlen}", "dev", self._link)
        _run("ip", "link", "set", self._link, "up")


class NameServer:
    """A DNS server (dnsmasq) on a network's hub. Names can have several addresses, and change while it runs."""

    def __init__(self, network: Network) -> None:
        self._hosts = Path(tempfile.mkdtemp(prefix="gossip-names-")) / "hosts"
        self._hosts.touch()
        self._process = network.serve(
            *("dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null", "--pid-file=", "--user=root"),
            *("--no-resolv", "--no-hosts", "--local=/test/", f"--addn-hosts={self._hosts}"),
            *("--bind-interfaces", f"--listen-address={network.hub_address}"),
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._process.terminate()
        self._process.wait()
        shutil.rmtree(self._hosts.parent)

    def answer(self, names: Mapping[str, Sequence[Host]]) -> None:
        """Resolve these names, which end in `.test`, to these hosts from now on. Other names have no address."""
        lines = [f"{host.address} {name}\n" for name, hosts in names.items() for host in hosts]
        self._hosts.write_text("".join(lines))
        self._process.send_signal(signal.SIGHUP)


class Cluster:
    """Nodes on the hosts of a network, by node_id: `async with cluster(network, 5) as nodes: ...`.

    Attributes:
        processes: the current process of each running node.
        ended: earlier processes.
        hosts: the host of each node.
        cluster_key: the path of the cluster key; empty for plaintext.
    """

    def __init__(self, network: Network, seeds: Sequence[str], cluster_key: str = "") -> None:
        self.network = network
        self.seeds = seeds
        self.cluster_key = cluster_key
        self.processes: dict[str, NodeProcess] = {}
        self.ended: list[NodeProcess] = []
        self.hosts: dict[str, Host] = {}
        self._clients: dict[str, AsyncClient] = {}

    async def start(
        self, name: str, host: Host | None = None, *flags: str, env: dict[str, str] | None = None
    ) -> NodeProcess:
        """Start a node: on the host given, else on the one it ran on before, else on a new one."""
        host = self.hosts[name] = host or self.hosts.get(name) or self.network.add()
        process = await NodeProcess.start(
            *("--node-id", name, "--log-format", "json"),
            *(("--cluster-key-file", self.cluster_key) if self.cluster_key else ("--insecure",)),
            *("--peer-listen", host.peer_address, "--client-listen", f"{host.address}:{CLIENT_PORT}"),
            *(part for seed in self.seeds for part in ("--join", seed)),
            *flags,
            listen=False,
            command=host.command(),
            env=env,
        )
        if (former := self.processes.pop(name, None)) is not None:
            self.ended.append(former)
        self.processes[name] = process
        await self._forget_client(name)
        return process

    def client(self, name: str) -> AsyncClient:
        """A client of a node; the same one each time."""
        if name not in self._clients:
            security = ClusterKeyFile(self.cluster_key) if self.cluster_key else None
            address = f"{self.hosts[name].address}:{CLIENT_PORT}"
            self._clients[name] = AsyncClient(address, timeout=WAIT_TIMEOUT, security=security)
        return self._clients[name]

    async def kill(self, name: str) -> None:
        """SIGKILL a node."""
        self.processes[name].kill()
        await self.wait_until_ended(name)

    async def stop(self, name: str) -> None:
        """SIGTERM a node, and wait until it has ended."""
        self.processes[name].terminate()
        await self.wait_until_ended(name)

    async def statuses(self, name: str) -> dict[str, MemberStatus]:
        """The status of each member in a node's view."""
        return {member.node_id: member.status for member in await self.client(name).members()}

    async def wait_for_status(
        self, status: MemberStatus, members: Iterable[str], at: Iterable[str] | None = None
    ) -> float:
        """Wait until the members have this status at all nodes (or those given); returns how many seconds it took."""
        members, waiting = list(members), set(self.processes if at is None else at)

        async def seen() -> bool:
            for name in list(waiting):
                statuses = await self.statuses(name)
                if all(member == name or statuses.get(member) is status for member in members):
                    waiting.discard(name)
            return not waiting

        return await eventually(seen, lambda: f"{members} are not {status} at {sorted(waiting)}")

    async def wait_converged(self, names: Iterable[str] | None = None) -> float:
        """Wait until the nodes (by default all) converge and see each other alive. Returns the seconds it took."""
        names = list(self.processes if names is None else names)
        found: list[object] = []

        async def same() -> bool:
            # Query all nodes concurrently: on a busy machine, suspicions and refutations keep changing the state.
            statuses = await asyncio.gather(*(self.client(name).status() for name in names))
            found[:] = [(s.node_id, s.ready, s.members_alive, s.fingerprint, s.coverage) for s in statuses]
            return (
                all(s.ready and s.members_alive >= len(names) for s in statuses)
                and len({s.fingerprint for s in statuses}) == 1
                and all(s.coverage == statuses[0].coverage for s in statuses)
            )

        return await eventually(same, lambda: f"they do not agree: {found}")

    def logged_suspicions(self, since: Mapping[NodeProcess, int] | None = None) -> dict[str, set[str]]:
        """Map each member to the nodes that logged it SUSPECT or DEAD, after a mark of `logged_so_far` if given."""
        found: dict[str, set[str]] = {}
        for process in [*self.ended, *self.processes.values()]:
            for line in process.log[(since or {}).get(process, 0) :]:
                if line["event"] in {"member is suspect", "member is dead"}:
                    found.setdefault(line["member"], set()).add(line["node_id"])
        return found

    def logged_deaths(self, at: Iterable[str]) -> set[str]:
        """The members that any of these nodes logged as DEAD."""
        return {line["member"] for name in at for line in self.processes[name].log if line["event"] == "member is dead"}

    def logged_so_far(self) -> dict[NodeProcess, int]:
        """A mark in all logs, for `accused`."""
        return {process: len(process.log) for process in [*self.ended, *self.processes.values()]}

    async def close(self) -> None:
        """Kill all nodes."""
        for name in list(self._clients):
            await self._forget_client(name)
        await asyncio.gather(*(process.close() for process in [*self.ended, *self.processes.values()]))

    async def wait_until_ended(self, name: str) -> None:
        """Wait for the end of a process that was sent a signal."""
        process = self.processes.pop(name)
        self.ended.append(process)
        await process.wait()
        await self._forget_client(name)

    async def _forget_client(self, name: str) -> None:
        if (client := self._clients.pop(name, None)) is not None:
            await client.close()


@asynccontextmanager
async def cluster(network: Network, count: int, *, seeds: int = 3) -> AsyncIterator[Cluster]:
    """Run nodes n0, n1, ... on separate hosts, with the first few as seeds, and wait until they converge."""
    hosts = {f"n{number}": network.add() for number in range(count)}
    nodes = Cluster(network, [host.peer_address for host in list(hosts.values())[:seeds]])
    try:
        await asyncio.gather(*(nodes.start(name, host) for name, host in hosts.items()))
        print(f"\n{count} nodes agree {await nodes.wait_converged():.1f} s after their start")  # noqa: T201  pytest -s
        await wait_until_settled(*map(nodes.client, hosts))
        yield nodes
    finally:
        await nodes.close()


async def eventually(check: Callable[[], Awaitable[bool]], why: Callable[[], str]) -> float:
    """Poll until a check passes, ignoring client errors. Returns the seconds it took."""
    begun = time.monotonic()
    while True:
        with contextlib.suppress(GossipError):
            if await check():
                return time.monotonic() - begun
        assert time.monotonic() - begun < WAIT_TIMEOUT, why()
        await asyncio.sleep(0.05)  # there is no event to wait for


@contextmanager
def _machine_lock() -> Iterator[None]:
    """Hold the machine-wide lock for creating and removing test namespaces."""
    with (Path(tempfile.gettempdir()) / "gossip-networks.lock").open("w") as lock:
        import fcntl  # noqa: PLC0415  the tests on Windows import this module

        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def leftovers(pid: int) -> list[str]:
    """The names of the namespaces and files that a process has created and not removed."""
    return [name for name in _names() if name.startswith(f"gossip-{pid}-")]


def remove_leftovers() -> None:
    """Remove the leftovers of processes that have exited. The caller must hold `_machine_lock`."""
    for pid in {int(found[1]) for name in _names() if (found := _NAME.match(name))}:
        if not Path(f"/proc/{pid}").exists():
            _remove(f"gossip-{pid}-", f"gsp{pid}")


def _names() -> list[str]:
    namespaces = [entry["name"] for entry in json.loads(_run("ip", "-json", "netns") or "[]")]
    return [*namespaces, *(path.name for path in _RESOLVERS.glob("*"))]


def _remove(prefix: str, link: str) -> None:
    ours = {name for name in _names() if name.startswith(prefix)}
    namespaces = [entry["name"] for entry in json.loads(_run("ip", "-json", "netns") or "[]")]
    for name in ours.intersection(namespaces):
        for pid in _run("ip", "netns", "pids", name).split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
    if link:
        # Delete the link now, since the kernel would remove it with its namespace only later.
        subprocess.run(["ip", "link", "del", link], check=False, capture_output=True)
    for name in ours.intersection(namespaces):
        _run("ip", "netns", "del", name)
    for name in ours:
        shutil.rmtree(_RESOLVERS / name, ignore_errors=True)


def _batch(namespace: str, *commands: str) -> None:
    _run("ip", "-netns", namespace, "-batch", "-", text="\n".join(commands))


def _run(*command: str, text: str = "") -> str:
    done = subprocess.run(command, check=False, capture_output=True, text=True, input=text)
    if done.returncode:
        raise CommandError(f"`{' '.join(command)}`: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout
