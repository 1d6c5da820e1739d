"""Real nodes in real networks: crashes, cuts, deafness, stopped processes, moved addresses, name servers.

Each test waits for what it is about, for as long as `WAIT_TIMEOUT`; how long it took is printed (`pytest -s`) and never
asserted, for a busy machine is no bug.
"""

import asyncio
import os
import subprocess
import sys
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from gossip_grpc.client.results import MemberStatus
from tests.support import networks, switch
from tests.support.networks import WAIT_TIMEOUT, Cluster, NameServer, Network, cluster, eventually
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.long

ALIVE, DEAD = MemberStatus.ALIVE, MemberStatus.DEAD

DETECTION = 4.0
"""Seconds that detection takes at most on an idle machine: how long a test looks whether nothing happens."""

SILENCE = 10.0
"""Seconds without a packet until an address counts as given up: an attempt repeats its first packet after 8 s."""


def say(text: str) -> None:
    print(text)  # noqa: T201  pytest -s


# --- the harness itself ---


async def ping(source: networks.Host, target: networks.Host, *flags: str) -> str:
    """What ping says, which sends a packet each 10 ms."""
    command = (*source.command(), "ping", "-i", "0.01", *flags, target.address)
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    return output.decode()


async def reached(network: Network, source: networks.Host, target: networks.Host, *, pings: int = 1) -> int:
    """How many of so many pings are answered."""
    output = await ping(source, target, "-q", "-W", "1", "-c", str(pings))
    return int(output.partition(" received")[0].rpartition(" ")[2])


async def round_trip(source: networks.Host, target: networks.Host) -> float:
    """Seconds until the answer to a ping comes: the least of some, for a busy machine is late at times."""
    output = await ping(source, target, "-q", "-W", str(WAIT_TIMEOUT), "-c", "10")
    return float(output.rpartition(" = ")[2].partition("/")[0]) / 1000


async def test_a_network_is_cut_loses_and_heals(network: Network) -> None:
    one, two, three = (network.add() for _ in range(3))
    assert await reached(network, one, two) == 1
    network.cut_one_way(one, two)
    assert await reached(network, one, two) == 0
    assert await reached(network, one, three) == 1
    network.heal()
    network.lose(one, two, share=0.5)
    assert 0 < await reached(network, one, two, pings=100) < 100
    network.lose(one, two, share=0)
    network.deafen(three)
    assert await reached(network, three, one) == await reached(network, one, three) == 0
    network.heal()
    assert await reached(network, three, one) == 1
    network.split([one], [two, three])
    assert await reached(network, two, one) == await reached(network, one, three) == 0
    assert await reached(network, two, three) == 1


async def test_a_delay_is_of_one_way_between_one_pair(network: Network) -> None:
    one, two, three = (network.add() for _ in range(3))
    network.delay(one, two, 1.0)
    network.delay(three, two, 2.0)
    there, back, other, further = await asyncio.gather(
        round_trip(one, two), round_trip(two, one), round_trip(one, three), round_trip(three, two)
    )
    assert 1.0 <= there < 2.0 <= further
    assert 1.0 <= back < 2.0
    assert other < 1.0


async def test_delays_add_up_change_and_end_at_once(network: Network) -> None:
    one, two = network.add(), network.add()
    network.delay(one, two, 1.0)
    network.delay(two, one, 1.5)
    assert 2.5 <= await round_trip(one, two) < 2.5 + WAIT_TIMEOUT
    network.delay(one, two, 0.0)
    assert 1.5 <= await round_trip(one, two) < 2.5
    network.delay(two, one, 0.5)
    assert 0.5 <= await round_trip(one, two) < 1.5
    network.heal()
    assert await round_trip(one, two) >= 0.5
    network.delay(two, one, 0.0)
    network.delay(two, one, 0.0)
    assert await round_trip(one, two) < 0.5


async def test_a_host_that_checks_the_way_packets_come_takes_delayed_ones(network: Network) -> None:
    one, two = network.add(), network.add()
    for host in (one, two):
        strict = "echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter"
        checks = await asyncio.create_subprocess_exec(*host.command(), "sh", "-c", strict)
        assert await checks.wait() == 0
    network.delay(one, two, 0.1)
    assert await reached(network, one, two) == await reached(network, two, one) == 1


async def test_what_is_under_way_arrives_though_the_delay_ends(network: Network) -> None:
    one, two = network.add(), network.add()
    network.delay(one, two, 1.0)
    process = await asyncio.create_subprocess_exec(
        *(*one.command(), "ping", "-W", str(WAIT_TIMEOUT), "-c", "1", two.address), stdout=asyncio.subprocess.PIPE
    )

    async def sent() -> bool:
        return network.under_way() > 0

    await eventually(sent, lambda: "ping sends nothing")
    network.delay(one, two, 0.0)
    output, _ = await process.communicate()
    assert b" 1 received" in output


async def test_nothing_overtakes_on_a_link_that_jitters(network: Network) -> None:
    one, two = network.add(), network.add()
    network.delay(one, two, 0.1, jitter=0.1)
    output = await ping(one, two, "-W", str(WAIT_TIMEOUT), "-c", "100")
    numbers = [int(line.partition("icmp_seq=")[2].split()[0]) for line in output.splitlines() if "icmp_seq" in line]
    assert numbers == list(range(1, 101))


async def test_a_delayed_link_is_cut_and_loses(network: Network) -> None:
    one, two, three = (network.add() for _ in range(3))
    for target in (two, three):
        network.delay(one, target, 0.05)
    network.lose(one, two, share=0.5)
    assert 0 < await reached(network, one, two, pings=100) < 100
    network.cut_one_way(one, two)
    assert await reached(network, one, two) == 0
    network.remove(two)
    assert await reached(network, one, two) == 0
    assert await reached(network, one, three) == 1


def test_a_machine_without_network_namespaces_says_what_is_missing(
    networks_possible: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(switch, "TUN", Path("/dev/net/nothing"))
    assert "/dev/net/nothing" in (networks.missing() or "")
    assert networks.leftovers(os.getpid()) == []


def test_a_network_leaves_nothing_behind_and_removes_what_a_killed_run_left(networks_possible: None) -> None:
    with Network() as network:
        host, other = network.add(), network.add()
        network.delay(host, other, 0.1)
        ours = networks.leftovers(os.getpid())
        assert {host.namespace, other.namespace} < set(ours)
        assert "switch" in {thread.name for thread in threading.enumerate()}
    assert "switch" not in {thread.name for thread in threading.enumerate()}
    assert networks.leftovers(os.getpid()) == []
    program = """import os, signal
from tests.support.networks import Network
network = Network().__enter__()
network.delay(network.add(), network.add(), 0.1)
os.kill(os.getpid(), signal.SIGKILL)"""
    with subprocess.Popen([sys.executable, "-c", program], cwd=Path(__file__).parents[3]) as killed:
        os.waitid(os.P_PID, killed.pid, os.WEXITED | os.WNOWAIT)  # until it is waited for, others take it for alive
        assert len(networks.leftovers(killed.pid)) > 1
    with Network():
        assert networks.leftovers(killed.pid) == []


def test_networks_that_begin_at_once_do_not_disturb_each_other(networks_possible: None) -> None:
    left = "from tests.support.networks import Network; network = Network().__enter__(); network.add(); os._exit(0)"
    made = "from tests.support.networks import Network\nwith Network() as network: network.add()"
    options: dict[str, Any] = {"cwd": Path(__file__).parents[3], "stderr": subprocess.PIPE, "text": True}
    subprocess.run([sys.executable, "-c", f"import os; {left}"], check=True, **options)  # each would remove it
    processes = [subprocess.Popen([sys.executable, "-c", made], **options) for _ in range(3)]
    assert [process.communicate()[1] for process in processes] == [""] * 3


# --- addresses ---


async def test_nodes_on_several_machines_find_each_other_as_the_quick_start_says(network: Network) -> None:
    hosts = [network.add() for _ in range(3)]
    everywhere = (
        "--log-format",
        "json",
        "--insecure",
        "--peer-listen",
        "0.0.0.0:7946",
        "--client-listen",
        "0.0.0.0:7947",
    )
    nodes = Cluster(network, [])
    try:
        for name, host in zip("abc", hosts, strict=True):
            join = ("--join", hosts[0].peer_address) if name != "a" else ()
            nodes.hosts[name] = host
            nodes.processes[name] = await NodeProcess.start(
                "--node-id", name, *everywhere, *join, listen=False, command=host.command()
            )
        await nodes.wait_converged()
        members = await nodes.client("a").members()
        assert [member.peer_address for member in members] == [host.peer_address for host in hosts]
    finally:
        await nodes.close()


async def test_a_node_that_other_machines_cannot_call_says_so_at_once(network: Network) -> None:
    here, there = network.add(), network.add()
    command = (*here.command(), sys.executable, "-m", "gossip_grpc", "node", "--join", there.peer_address)
    process = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.PIPE)
    async with asyncio.timeout(WAIT_TIMEOUT):
        _, output = await process.communicate()
    assert process.returncode == 2
    assert f"the seed {there.peer_address} is on another host; set --peer-listen {here.peer_address}" in output.decode()


async def test_nodes_with_link_local_addresses_find_each_other(network: Network) -> None:
    hosts = [network.add() for _ in range(2)]
    nodes = Cluster(network, [])
    seed = f"[{await hosts[0].link_local()}%eth0]:7946"
    await hosts[1].link_local()  # which takes a moment
    try:
        for name, host, flags in (("a", hosts[0], ("--peer-listen", seed)), ("b", hosts[1], ("--join", seed))):
            nodes.hosts[name] = host
            nodes.processes[name] = await NodeProcess.start(
                *("--node-id", name, "--log-format", "json", "--insecure", "--peer-listen", "[::]:7946"),
                *("--client-listen", f"{host.address}:7947", *flags),
                listen=False,
                command=host.command(),
            )
        await nodes.wait_converged()
        addresses = {member.node_id: member.peer_address for member in await nodes.client("b").members()}
        assert addresses == {name: f"[{await nodes.hosts[name].link_local()}%eth0]:7946" for name in "ab"}
    finally:
        await nodes.close()


# --- crashes ---


async def test_a_killed_node_is_suspect_then_dead_to_all_and_comes_back_with_a_new_address(network: Network) -> None:
    async with cluster(network, 6) as nodes:
        old = nodes.hosts["n5"]
        killed = time.monotonic()
        await nodes.kill("n5")
        await nodes.wait_for_status(DEAD, ["n5"])
        say(f"DEAD at all of 5 others {time.monotonic() - killed:.1f} s after SIGKILL")
        for process in nodes.processes.values():
            await process.wait_for_log("member is dead", member="n5")
        # Whoever hears of all accusations at once finds it dead at once; the first to accuse it see it suspected first.
        lines = [line for process in nodes.processes.values() for line in process.log if line.get("member") == "n5"]
        suspected, dead = (
            min(str(line["timestamp"]) for line in lines if line["event"] == f"member is {status}")
            for status in ("suspect", "dead")
        )
        assert suspected <= dead
        assert nodes.logged_suspicions().keys() == {"n5"}

        network.remove(old)
        for name in nodes.processes:
            nodes.hosts[name].watch_dials(old.address)
        await nodes.start("n5", network.add())
        started = time.monotonic()
        await nodes.wait_for_status(ALIVE, ["n5"])
        say(f"ALIVE at all under its new address {time.monotonic() - started:.1f} s after it serves")
        members = await nodes.client("n0").members()
        assert {member.node_id: member.peer_address for member in members}["n5"] == nodes.hosts["n5"].peer_address
        await no_dials([nodes.hosts[name] for name in nodes.processes if name != "n5"])
        await nodes.wait_converged()


async def no_dials(hosts: list[networks.Host]) -> None:
    """Wait until no host has dialled what it watches for `SILENCE`."""
    begun = last = time.monotonic()
    first = dials = sum(host.dials() for host in hosts)
    while (now := time.monotonic()) - last < SILENCE:
        assert now - begun < WAIT_TIMEOUT, f"the old address is dialled still: {dials - first} times"
        await asyncio.sleep(0.2)
        if (count := sum(host.dials() for host in hosts)) != dials:
            dials, last = count, time.monotonic()
    say(f"after that its old address was sent {dials - first} SYN packets, the last {last - begun:.1f} s later")


# --- faults of the network ---


async def test_links_that_work_one_way_or_are_refused_kill_nobody(network: Network) -> None:
    async with cluster(network, 6) as nodes:
        host = nodes.hosts
        for source, target in (("n0", "n1"), ("n2", "n3"), ("n4", "n5"), ("n5", "n0")):
            network.cut_one_way(host[source], host[target])
        network.lose(host["n1"], host["n4"], share=0.2)
        network.refuse(host["n1"], host["n3"])
        network.refuse(host["n2"], host["n4"])
        await asyncio.sleep(3 * DETECTION)  # nothing is to happen: there is no event to wait for
        for name in nodes.processes:
            await nodes.client(name).kv.put(f"from {name}", "through the cuts")
        say(f"all agree on writes {await nodes.wait_converged():.1f} s after them, around six broken links")
        assert nodes.logged_deaths(at=nodes.processes) == set()


async def test_nodes_agree_soon_after_their_connections_can_work_again(
    network: Network, request: pytest.FixtureRequest
) -> None:
    async with cluster(network, 3) as nodes:
        await healed(network, nodes, seconds=request.config.getoption("--cut"))
        network.forget_connections()
        forgotten = time.monotonic()
        await nodes.client("n0").kv.put("over", "new connections")
        await nodes.wait_converged()
        say(f"all agree {time.monotonic() - forgotten:.1f} s after the network has lost all connections")
        await nodes.wait_for_status(ALIVE, nodes.processes)
        say(f"all are ALIVE to all {time.monotonic() - forgotten:.1f} s after it")


async def healed(network: Network, nodes: Cluster, *, seconds: float) -> None:
    hosts = [nodes.hosts[name] for name in ("n0", "n1", "n2")]
    network.split(hosts[:2], hosts[2:])
    cut = time.monotonic()
    for name in nodes.processes:
        await nodes.client(name).kv.put(f"from {name}", "cut off")
    await asyncio.sleep(cut + seconds - time.monotonic())
    network.heal()
    ended = time.monotonic()
    await nodes.wait_converged()
    say(f"all agree {time.monotonic() - ended:.1f} s after the end of a cut of {seconds:.0f} s")
    await nodes.wait_for_status(ALIVE, nodes.processes)
    say(f"all are ALIVE to all {time.monotonic() - ended:.1f} s after it")


# --- faults of processes ---


async def test_a_node_that_was_replaced_during_a_partition_exits_when_it_heals(network: Network) -> None:
    async with cluster(network, 4) as nodes:
        others, host = ["n0", "n1", "n2"], network.add()
        older = nodes.processes["n3"]
        network.split([nodes.hosts["n3"]], [host, *(nodes.hosts[name] for name in others)])
        await nodes.wait_for_status(DEAD, ["n3"], at=others)
        newer = await nodes.start("n3", host)
        await nodes.wait_converged()
        network.heal()
        healed = time.monotonic()
        assert await older.wait() == 4
        say(f"the older process stopped {time.monotonic() - healed:.1f} s after the cut")
        line = await older.wait_for_log("stepping down")
        assert f"another node runs as n3, at {host.peer_address}" in line["error"]
        await nodes.wait_for_status(ALIVE, ["n3"])
        await nodes.wait_converged()
        await nodes.client("n3").kv.put("undisturbed", "yes")
        assert newer.process.returncode is None


# --- name servers ---


async def test_seeds_are_found_by_names_that_come_late_and_change(network: Network) -> None:
    first, second, third, fourth = (network.add() for _ in range(4))
    with NameServer(network) as names:
        nodes = Cluster(network, ["seeds.gossip.test:7946"])
        try:
            waiting = await nodes.start("waiting", first)
            await waiting.wait_for_log("a seed's name cannot be resolved; trying again")
            await asyncio.gather(nodes.start("a", second), nodes.start("b", third))
            names.answer({"seeds.gossip.test": [second, third]})
            say(f"three nodes agree {await nodes.wait_converged():.1f} s after their seeds' name has addresses")

            await asyncio.gather(nodes.kill("a"), nodes.kill("b"))
            network.remove(second)
            network.remove(third)
            await nodes.client("waiting").kv.put("kept", "all along")
            # A node that finds nobody but itself behind the name: the one that runs must see that the name has moved.
            names.answer({"seeds.gossip.test": [fourth]})
            await nodes.start("c", fourth)
            changed = time.monotonic()
            await nodes.wait_for_status(ALIVE, ["waiting", "c"])
            await nodes.wait_converged()
            assert (await nodes.client("c").kv.get("kept")).value == "all along"
            say(f"a running node found the seed that took the name over in {time.monotonic() - changed:.1f} s")
        finally:
            await nodes.close()


async def test_a_service_survives_the_return_of_a_node_that_has_reaped_all_others(network: Network) -> None:
    hosts = {name: network.add() for name in ("n0", "n1", "n2")}
    nodes = Cluster(network, [hosts["n0"].peer_address])
    settings = {"GOSSIP_REAP_AFTER": "3", "GOSSIP_TOMBSTONE_RETENTION": "2"}

    async def finds_service(name: str) -> bool:
        return bool(await nodes.client(name).resolve("api"))

    async def has_purged_everything() -> bool:
        status = await nodes.client("n2").status()
        return not (status.records or status.tombstones)

    try:
        await nodes.start("n0", hosts["n0"], env=settings)
        await nodes.wait_converged()
        async with nodes.client("n0").register("api", 80):
            await asyncio.gather(*(nodes.start(name, hosts[name], env=settings) for name in ("n1", "n2")))
            await nodes.wait_converged()
            network.split([hosts["n0"], hosts["n1"]], [hosts["n2"]])
            await nodes.client("n2").kv.put("k", "v")
            await nodes.client("n2").kv.delete("k")  # once this is purged, the others need a full sync
            await eventually(has_purged_everything, lambda: "n2 still has records or tombstones")
            network.heal()
            await nodes.wait_converged()
            for name in hosts:
                await eventually(partial(finds_service, name), lambda: "the instance is missing")
    finally:
        await nodes.close()
