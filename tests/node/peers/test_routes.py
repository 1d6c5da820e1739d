"""The address that a node advertises by default. Routes are faked here; test_networks.py uses real ones."""

import asyncio

import pytest

from gossip_grpc import Node
from gossip_grpc.errors import ConfigError
from gossip_grpc.node import bare_node as node_module
from gossip_grpc.node.peers import driver, routes, seeds
from gossip_grpc.process.config import Config
from gossip_grpc.process.config.addresses import Address
from tests.support import nodes
from tests.support.nodes import until
from tests.support.processes import DEADLINE
from tests.support.timing import shorten

WAYS = {"10.0.0.9": "10.0.0.1", "10.0.0.1": "10.0.0.1", "127.0.0.1": "127.0.0.1", "2001:db8::9": "2001:db8::5"}
OUT = {"192.0.2.1": "192.168.0.7", "2001:db8::1": "2001:db8::7"}


async def advertised(
    monkeypatch: pytest.MonkeyPatch, listen: str, *join: str, out: bool = True, given: str = ""
) -> str:
    ways = WAYS | (OUT if out else {})

    def source(target: Address) -> str | None:
        return ways.get(target.host)

    monkeypatch.setattr(routes, "source_address", source)
    config = Config(node_id="a", peer_listen=listen, join=join, advertise=given, insecure="on")
    return (await routes.choose_advertise(config))[0].peer_address(7000)


@pytest.mark.parametrize(
    ("listen", "join", "address"),
    [
        ("127.0.0.1:7946", (), "127.0.0.1:7946"),
        ("127.0.0.1:7946", ("127.0.0.1:8946",), "127.0.0.1:7946"),
        ("127.0.0.1:7946", ("10.0.0.1:8946",), "127.0.0.1:7946"),  # this host's own
        ("10.0.0.1:7946", ("10.0.0.9:7946",), "10.0.0.1:7946"),
        ("0.0.0.0:7946", ("10.0.0.9:7946",), "10.0.0.1:7000"),
        ("0.0.0.0:7946", ("127.0.0.1:8946", "10.0.0.9:7946"), "10.0.0.1:7000"),
        ("0.0.0.0:7946", (), "192.168.0.7:7000"),
        ("0.0.0.0:7946", ("[2001:db8::9]:7946",), "192.168.0.7:7000"),
        ("[::]:7946", ("[2001:db8::9]:7946",), "[2001:db8::5]:7000"),
        ("[::]:7946", ("10.0.0.9:7946",), "10.0.0.1:7000"),
    ],
)
async def test_a_node_advertises_the_address_by_which_it_reaches_its_seeds(
    monkeypatch: pytest.MonkeyPatch, listen: str, join: tuple[str, ...], address: str
) -> None:
    assert await advertised(monkeypatch, listen, *join) == address


async def test_an_invalid_host_name_fails_immediately() -> None:
    async with asyncio.timeout(DEADLINE):
        with pytest.raises(OSError, match=r"a\.\.b is not a valid host name"):
            await routes.look_up("a..b", 1)


@pytest.mark.parametrize(("route", "join"), [("2001:db8::1", ()), ("2001:db8::9", ("[2001:db8::9]:7946",))])
async def test_an_ipv4_wildcard_on_an_ipv6_only_host_names_the_ipv6_wildcard(
    monkeypatch: pytest.MonkeyPatch, route: str, join: tuple[str, ...]
) -> None:
    monkeypatch.setattr(routes, "source_address", lambda target: "2001:db8::7" if target.host == route else None)
    with pytest.raises(ConfigError, match=r"set --peer-listen \[::\]:7946"):
        await routes.choose_advertise(Config(node_id="a", peer_listen="0.0.0.0:7946", join=join, insecure="on"))


async def test_a_given_address_is_advertised(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await advertised(monkeypatch, "127.0.0.1:1", "10.0.0.9:1", given="relay:5") == "relay:5"


async def test_a_node_that_its_seeds_cannot_reach_fails_and_names_the_flag_to_set(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with pytest.raises(ConfigError, match=r"the seed 10\.0\.0\.9:7946 .* set --peer-listen 10\.0\.0\.1:7946"):
        await advertised(monkeypatch, "127.0.0.1:7946", "10.0.0.9:7946")


async def test_a_host_name_that_resolves_to_loopback_is_treated_as_loopback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    names = {"h1.example": ["127.0.1.1:7946"], "h2.example": ["10.0.0.1:7946"], "10.0.0.9": ["10.0.0.9:7946"]}

    async def look_up(host: str, port: int) -> list[str]:
        return names[host]

    monkeypatch.setattr(routes, "look_up", look_up)
    assert await advertised(monkeypatch, "h2.example:7946", "10.0.0.9:7946") == "h2.example:7946"
    assert await advertised(monkeypatch, "h1.example:7946") == "127.0.1.1:7946"
    with pytest.raises(ConfigError, match=r"only this host can reach 127\.0\.1\.1:7946, but the seed 10\.0\.0\.9"):
        await advertised(monkeypatch, "h1.example:7946", "10.0.0.9:7946")


@pytest.mark.parametrize(
    ("name", "found", "others"),
    [
        ("h1.example", ["127.0.1.1:1"], ["192.168.0.7"]),
        ("h1.example", ["127.0.1.1:1", "10.0.0.1:1"], ["10.0.0.1"]),
        ("localhost", ["127.0.0.1:1"], ["127.0.0.1"]),
    ],
)
def test_a_loopback_address_is_not_advertised_for_a_host_name(
    monkeypatch: pytest.MonkeyPatch, name: str, found: list[str], others: list[str]
) -> None:
    monkeypatch.setattr(routes, "source_address", lambda target: OUT.get(target.host))
    assert routes.external_addresses(name, found) == others


async def test_a_loopback_client_address_is_not_advertised() -> None:
    for advertise, announced in (("192.0.2.7:1", False), ("", True)):
        node = Node(Config(node_id="a", peer_listen="127.0.0.1:0", client_listen="127.0.0.1:0", advertise=advertise))
        async with node:
            [member] = await node.members()
            assert member.client_address == (node.client_address if announced else "")


async def test_without_a_route_the_address_must_be_given(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match="set --advertise HOST:PORT"):
        await advertised(monkeypatch, "0.0.0.0:7946", out=False)


async def test_a_seed_that_resolves_late_still_determines_the_advertised_address(
    late_names: dict[str, list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    # The seed is called on loopback, and refuses the connection.
    ways = {"127.0.0.1": "10.0.0.1", "192.0.2.1": "192.168.0.7"}
    monkeypatch.setattr(routes, "source_address", lambda target: ways.get(target.host))
    config = Config(
        node_id="a",
        peer_listen="0.0.0.0:0",
        client_listen="0.0.0.0:0",
        insecure="on",
        join=("seed.test:1", "other.test:1"),
        bootstrap_window=0.1,
        bootstrap_alone="on",
    )
    async with asyncio.timeout(180), Node(config) as node:
        await node.wait_ready()
        assert [member.peer_address for member in await node.members()] == [node.peer_address]
        assert node.peer_address.startswith("192.168.0.7:")
        ports = [address.rpartition(":")[2] for address in (node.peer_address, node.client_address)]
        late_names["seed.test"] = ["127.0.0.1:1"]
        await until(lambda: not node.peer_address.startswith("192.168.0.7:"))
        assert [node.peer_address, node.client_address] == [f"10.0.0.1:{port}" for port in ports]
        (member,) = await node.members()
        assert [member.peer_address, member.client_address] == [node.peer_address, node.client_address]
        assert node.driver.protocol.sender.address == node.peer_address
        ways["127.0.0.2"] = "10.9.9.9"
        late_names["other.test"] = ["127.0.0.2:1"]
        await until(lambda: "other.test:1" in node.driver.seeds._resolved)  # noqa: SLF001  must have no effect
        assert node.peer_address.startswith("10.0.0.1:"), "the address is already chosen"


async def test_a_node_and_its_services_follow_a_change_of_the_hosts_address(
    late_names: dict[str, list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    ways: dict[str, str | None] = {"127.0.0.1": "10.0.0.1", "192.0.2.1": "10.0.0.1"}
    lost: set[str] = set()
    monkeypatch.setattr(routes, "source_address", lambda target: ways.get(target.host))
    monkeypatch.setattr(node_module, "is_address_gone", lost.__contains__)
    shorten(monkeypatch, driver, "HOUSEKEEPING_INTERVAL", 0.01)
    late_names["seed.test"] = ["127.0.0.1:1"]
    for join in (("seed.test:1",), ()):
        config = Config(
            node_id="a",
            peer_listen="0.0.0.0:0",
            client_listen="0.0.0.0:0",
            insecure="on",
            join=join,
            bootstrap_window=0.1,
            bootstrap_alone="on",
        )
        async with asyncio.timeout(180), Node(config) as node:
            await node.wait_ready()
            async with node.register("web", 80) as registration:
                assert registration.instance.address == "10.0.0.1"
                lost.add("10.0.0.1")
                ways.clear()  # the old address has gone, and there is no new one yet
                await until(lambda: node._is_advertise_guessed)  # noqa: SLF001  the wait is not otherwise observable
                ways.update({"127.0.0.1": "10.0.0.2", "192.0.2.1": "10.0.0.2"})
                await until(lambda: registration.instance.address == "10.0.0.2")
            (member,) = await node.members()
            assert member.peer_address == node.peer_address
            assert member.client_address == node.client_address
            assert node.client_address.startswith("10.0.0.2:")
        lost.clear()
        ways.update({"127.0.0.1": "10.0.0.1", "192.0.2.1": "10.0.0.1"})


def test_an_address_not_assigned_to_this_host_counts_as_gone() -> None:
    assert not routes.is_address_gone("127.0.0.1")
    assert routes.is_address_gone("192.0.2.1")


async def test_a_node_reports_that_a_late_seed_cannot_reach_it(
    late_names: dict[str, list[str]], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(routes, "source_address", lambda _: "10.0.0.1")
    config = Config(node_id="a", peer_listen="127.0.0.1:0", client_listen="127.0.0.1:0", join=("seed.test:1",))
    async with asyncio.timeout(180), Node(config) as node:
        late_names["seed.test"] = ["127.0.0.1:1"]
        await until(lambda: "peers cannot call this node" in caplog.text)
        assert node.peer_address.startswith("127.0.0.1:")
    assert "set --peer-listen 10.0.0.1:7946" in caplog.text


async def test_a_name_that_resolves_again_is_no_longer_reported_as_a_problem(late_names: dict[str, list[str]]) -> None:
    late = nodes.config("b", join=("seed.test:1",), bootstrap_window=3600)
    async with asyncio.timeout(DEADLINE), Node(nodes.config("a")) as seed, Node(late) as node:
        await until(lambda: ("seed.test:1", "no name server") in node.driver.errors.list_recent())
        late_names["seed.test"] = [seed.peer_address]
        await node.wait_ready()
        assert not [problem for problem in (await node.status()).problems if "no name server" in problem]


@pytest.fixture
def late_names(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[str]]:
    """A fake DNS table. At first, no name resolves."""
    names: dict[str, list[str]] = {}

    async def look_up(host: str, _: int) -> list[str]:
        if host not in names:
            raise OSError("no name server")
        return names[host]

    monkeypatch.setattr(routes, "look_up", look_up)
    shorten(monkeypatch, seeds, "SEED_RETRY_INTERVAL", 0.01)
    return names
