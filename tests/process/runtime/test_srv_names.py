"""SRV names as seeds and client addresses, with dnsmasq as the DNS server."""

import asyncio
import shutil
import socket
import subprocess
from contextlib import ExitStack
from itertools import pairwise

import pytest
from dns.resolver import Resolver

from gossip_grpc import AsyncClient, Client, Node
from gossip_grpc.client.transport import srv_targets
from gossip_grpc.errors import ConfigError, InvalidArgumentError, UnavailableError
from gossip_grpc.node.peers import seeds
from gossip_grpc.process.runtime.srv_lookup import look_up_srv
from tests.cli.test_recovery_properties import run
from tests.conftest import skip_or_fail
from tests.hosts.programs import output
from tests.support.nodes import blocking_cluster, config, until, wait_until
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE
from tests.support.timing import shorten

NAME = "_gossip._tcp.example.test"


class SrvServer:
    def __init__(self):
        self.port = int(closed_port().rpartition(":")[2])
        self.name = f"srv://127.0.0.1:{self.port}/{NAME}"
        self._process = None

    def publish(self, *addresses):
        self.serve(*(f"--srv-host={NAME},node.test,{address.rpartition(':')[2]}" for address in addresses))

    def serve(self, *records):
        self.stop()
        self._process = subprocess.Popen(
            [
                *("dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/"),
                *("--bind-interfaces", "--listen-address=127.0.0.1", f"--port={self.port}"),
                *("--host-record=node.test,127.0.0.1", *records),
            ],
            stderr=subprocess.PIPE,
        )
        assert b"started" in self._process.stderr.readline()

    def stop(self):
        if self._process is not None:
            with self._process:
                self._process.kill()


@pytest.fixture
def dns(monkeypatch):
    if not shutil.which("dnsmasq"):
        skip_or_fail("dnsmasq is not installed")
    shorten(monkeypatch, seeds, "SEED_RESOLVE_INTERVAL", 0.05)
    shorten(monkeypatch, srv_targets, "SRV_RETRY_INTERVAL", 0.05)
    shorten(monkeypatch, srv_targets, "SRV_REFRESH_INTERVAL", 0.05)
    server = SrvServer()
    yield server
    server.stop()


@pytest.mark.real
def test_a_lookup_orders_by_priority_and_skips_unusable_targets(dns):
    targets = ("node.test,1,20", "separate.test,2,10", "missing.test,3,0")
    # dnsmasq sends no additional record for a name from --address.
    dns.serve("--address=/separate.test/::1", f"--srv-host={NAME}", *(f"--srv-host={NAME},{one}" for one in targets))
    assert list(look_up_srv(dns.name).items()) == [("[::1]:2", 10), ("127.0.0.1:1", 20)]


@pytest.mark.real
def test_a_response_that_is_too_large_for_udp_is_read_over_tcp_and_limited(dns):
    addresses = [f"127.0.0.1:{port}" for port in range(100, 300)]
    dns.publish(*addresses)
    assert list(look_up_srv(dns.name)) == addresses[:64]


@pytest.fixture
def configure_system(dns, monkeypatch, tmp_path):
    path = tmp_path / "resolv.conf"

    def create_resolver(configure):
        resolver = Resolver(configure=configure)
        resolver.port = dns.port
        return resolver

    monkeypatch.setattr("gossip_grpc.process.runtime.srv_lookup.Resolver", create_resolver)
    monkeypatch.setattr("gossip_grpc.common.platforms.resolver.RESOLV_CONF", path)
    return lambda text: path.write_text(text, "latin-1")


@pytest.mark.real
@pytest.mark.parametrize(
    "text",
    ["# Büro\nnameserver 127.0.0.1", "nameserver 127.0.0.1\nnameserver dns.example", "nameserver\nsearch a..b", ""],
)
def test_a_configuration_that_the_c_library_accepts_is_usable(dns, configure_system, text):
    configure_system(text)
    dns.serve(f"--srv-host={NAME},node.test,1")
    assert look_up_srv(f"srv:{NAME}") == {"127.0.0.1:1": 0}


@pytest.mark.real
async def test_the_command_health_resolves_a_name(dns):
    async with Node(config()) as node:
        dns.serve(f"--srv-host={NAME},node.test,{node.client_address.rpartition(':')[2]}")
        assert (await run("health", "--address", dns.name)).stdout == "ready\n"
        missing = await run("health", "--address", dns.name.replace("_gossip", "_other"))
    assert (missing.exit_code, "does not resolve" in missing.stderr) == (3, True)


@pytest.mark.real
def test_a_name_that_the_server_refuses_is_looked_up_in_the_search_domains(dns, configure_system):
    configure_system("nameserver 127.0.0.1\nsearch refused.test example.test\n")
    # dnsmasq refuses what it should forward, because it has no upstream server.
    dns.serve("--server=/_tcp/refused.test/#", f"--srv-host={NAME},node.test,1")
    assert look_up_srv("srv:_gossip._tcp") == {"127.0.0.1:1": 0}
    with pytest.raises(OSError, match="REFUSED"):
        look_up_srv("srv:_other._tcp")


@pytest.mark.real
@pytest.mark.parametrize(("options", "port"), [("", 1), ("options ndots:5", 2)])
def test_the_system_decides_whether_a_name_goes_before_the_search_domains(dns, configure_system, options, port):
    configure_system(f"nameserver 127.0.0.1\nsearch example.test\n{options}\n")
    dns.serve("--srv-host=_gossip._tcp,node.test,1", f"--srv-host={NAME},node.test,2")
    assert look_up_srv("srv:_gossip._tcp") == {f"127.0.0.1:{port}": 0}
    assert look_up_srv("srv:_gossip._tcp.") == {"127.0.0.1:1": 0}


@pytest.mark.real
def test_a_lookup_uses_the_servers_and_search_domains_of_the_system(dns, configure_system):
    configure_system("nameserver 127.0.0.2\nnameserver 127.0.0.1\nsearch example.test\n")
    # Each target takes two queries, so the lookup would time out if each waited for the dead server.
    dns.serve("--address=/separate.test/::1", *(f"--srv-host={NAME},{port}.separate.test,{port}" for port in (1, 2, 3)))
    assert look_up_srv("srv:_gossip._tcp") == {"[::1]:1": 0, "[::1]:2": 0, "[::1]:3": 0}


@pytest.mark.real
async def test_a_node_joins_a_seed_that_is_published_later(dns):
    async with Node(config("a")) as first, Node(config("b")) as second, asyncio.timeout(DEADLINE):
        dns.publish(first.peer_address)
        await first.kv.put("a", "")
        await second.kv.put("b", "")
        async with Node(config("c", join=dns.name)) as joiner, joiner.kv.mirror("") as keys:
            assert list(keys) == ["a"]
            dns.publish(second.peer_address)
            await until(lambda: "b" in keys)


@pytest.mark.real
def test_a_client_and_its_mirror_follow_replaced_nodes_without_keeping_their_channels(dns):
    with blocking_cluster(4) as nodes, Client(dns.name, timeout=DEADLINE) as client:
        dns.publish(nodes[0].client_address)
        with client.kv.mirror("") as keys:
            for old, new in pairwise(nodes):
                dns.publish(new.client_address)
                old.stop()
                client.kv.put(new.client_address, "reached", idempotent=True)
                wait_until(lambda key=new.client_address: key in keys)
                assert client.address == new.client_address
        [pool] = client._dispatcher.list_pools()  # noqa: SLF001  not observable otherwise
        assert len(pool._connections) <= 2  # noqa: SLF001  as above


@pytest.mark.real
def test_clients_that_do_not_shuffle_choose_the_same_node(dns):
    with blocking_cluster(2) as nodes:
        dns.publish(*(addresses := [node.client_address for node in nodes]))
        for _ in range(8):
            with Client(dns.name, shuffle=False, timeout=DEADLINE) as client:
                client.status()
                assert client.address == min(addresses)


@pytest.mark.real
def test_clients_follow_weights_and_fail_over_by_priority(dns):
    with blocking_cluster(3) as (light, heavy, backup), ExitStack() as stack:

        def publish(*ranks):
            ports = [node.client_address.rpartition(":")[2] for node in (light, heavy, backup)]
            dns.serve(*(f"--srv-host={NAME},node.test,{port},{rank}" for port, rank in zip(ports, ranks, strict=True)))

        publish("0,0", "0,65535", "1,65535")
        clients = [stack.enter_context(Client(dns.name, timeout=DEADLINE)) for _ in range(6)]
        assert {client.status().node_id for client in clients} == {heavy.config.node_id}
        publish("0,65535", "0,0", "1,65535")  # the backup now directly follows the node in use
        wait_until(lambda: all(client._targets.before_current() for client in clients))  # noqa: SLF001  not observable otherwise
        heavy.stop()
        assert {client.status().node_id for client in clients} == {light.config.node_id}


@pytest.mark.real
def test_a_client_fails_over_while_dns_is_down(dns, caplog):
    with blocking_cluster(2) as nodes, Client(dns.name, timeout=DEADLINE) as client:
        dns.publish(*(node.client_address for node in nodes))
        first = client.status().node_id
        dns.stop()
        wait_until(lambda: client.status() and "keeping the known addresses" in caplog.text)
        next(node for node in nodes if node.client_address == client.address).stop()
        assert client.status().node_id != first


@pytest.mark.real
async def test_the_circuit_breaker_closes_when_the_name_appears(dns, node):
    dns.publish()
    async with AsyncClient(dns.name, fail_fast=True, timeout=DEADLINE) as client:
        with pytest.raises(UnavailableError, match="has no SRV records"):
            await client.status()
        assert client.problem
        dns.publish(node.client_address)
        await until(lambda: client.problem is None)
        assert (await client.status()).ready


REPORTS_IMPORTS = """
import sys, threading
from gossip_grpc import Client

late = []
sys.addaudithook(lambda event, args: event == "import" and threading.current_thread().daemon and late.append(args[0]))
with Client(sys.argv[1], timeout=600) as client:
    client.status()
print(late)
"""


@pytest.mark.real
async def test_a_lookup_imports_nothing_that_a_fork_could_leave_locked(dns, node):
    dns.publish(node.client_address)
    assert await output(node, "-c", REPORTS_IMPORTS, dns.name) == "[]\n"


def test_a_silent_dns_server_does_not_hold_a_call_beyond_its_deadline():
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        client = Client(f"srv://127.0.0.1:{silent.getsockname()[1]}/{NAME}", timeout=0.05)
        with client, pytest.raises(UnavailableError, match="the DNS lookup timed out"):
            client.status()


@pytest.mark.parametrize("address", ["srv:", "srv:a:1", "srv:a..b", "srv://dns/a", "srv://127.0.0.1:0/a"])
def test_a_malformed_name_is_rejected_at_once(address):
    with pytest.raises(InvalidArgumentError, match="srv:NAME without a port"):
        Client(address)
    with pytest.raises(ConfigError, match="srv:NAME without a port"):
        config(join=address)


def test_a_host_may_still_be_called_srv():
    assert Client("srv").addresses == config(join="srv:7947").join == ("srv:7947",)
