"""The operations guides are true: their commands work on real nodes, and nodes print the messages that they quote."""

import asyncio
import json
import re
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from gossip_grpc import Node
from gossip_grpc.client import Item
from tests.docs.machines import CONFIG, DROP_IN, STATE, Machine, Site, read_section, read_sessions
from tests.support.nodes import config, until
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE
from tests.support.releases import LAST, ROOT, unpack

KEY = "/etc/gossip-grpc/cluster.key"


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.chdir(tmp_path)
    site = Site(tmp_path)
    yield site
    await site.close()


async def follow(machine: Machine, page: str, heading: str, block: int = 0) -> str:
    return await machine.follow(read_sessions(page, heading)[block])


async def prepare(site: Site) -> Machine:
    """Steps 1 to 3 of the deployment, on a new machine."""
    machine = site.add_machine()
    first = site.machines[0]
    if machine is first:  # the package has started a node, whose directory must not get in the way
        await machine.run("systemctl start --no-block gossip-grpc")
    await follow(machine, "operations.md", "1. Install the package")
    if machine is first:
        await follow(machine, "operations.md", "2. Install the cluster key")
    else:
        shutil.copy2(first.path(KEY), machine.path(KEY))
    machine.write_shown_file(read_section("operations.md", "2. Install the cluster key"))
    machine.write_shown_file(read_section("operations.md", "3. Configure the nodes"))
    await machine.run(f"export GOSSIP_CLUSTER_KEY_FILE={KEY}")
    return machine


async def pass_vote(old: Machine, new: Machine) -> None:
    """Replace the only voter of a site."""
    for machine in (new, old):
        settings = machine.path(CONFIG)
        settings.write_text(re.sub("initial_voters = .*", f'initial_voters = ["{new.name}"]', settings.read_text()))
        await machine.run("systemctl restart gossip-grpc")
    await new.run("gossip-grpc health --wait-for-vote 2m")


async def ask(machine: Machine, command: str) -> Any:
    return json.loads(await machine.run(f"gossip-grpc {command} --output json"))


async def wait_for_output(machine: Machine, command: str, text: str) -> None:
    async with asyncio.timeout(DEADLINE):
        while text not in await machine.run(command):  # noqa: ASYNC110  there is no event to wait for
            await asyncio.sleep(0.1)


async def prepare_pair(site: Site):
    """A new cluster waits for all its listed voters, so these two machines do not list the third."""
    machines = [await prepare(site) for _ in range(2)]
    for path in (machine.path(CONFIG) for machine in machines):
        path.write_text(path.read_text().replace(', "node-3"', ""))
    return machines


async def wait_for_members(machine: Machine, expected: dict[int, str]) -> None:
    """Wait until a node lists exactly these members, by the numbers in their names."""
    async with asyncio.timeout(DEADLINE):
        while True:
            table = await machine.run("gossip-grpc members")
            listed = re.findall(r"^node-(\d) .* (alive|suspect|dead|left) ", table, re.MULTILINE)
            if {int(number): status for number, status in listed} == expected:
                return
            await asyncio.sleep(0.5)


async def check_cluster(one: Machine, two: Machine, three: Machine) -> None:
    """Step 5. A node is in sync once it has met one other, and a read at another node can overtake the write."""
    [check] = read_sessions("operations.md", "5. Check the cluster")
    wait, write, read = re.split(r"(?=\$ gossip-grpc (?:members +#|kv get))", check)
    await three.follow(wait)
    for machine in (three, one, two):
        await wait_for_members(machine, {1: "alive", 2: "alive", 3: "alive"})
    await three.follow(write)
    for machine in (one, two):
        await wait_for_output(machine, "gossip-grpc kv list", "greeting")
    await three.follow(read)


@pytest.mark.long
async def test_a_cluster_is_deployed_changed_rolled_back_and_restored_as_the_guides_say(site: Site) -> None:
    """One cluster lives through all tasks, because starting nodes is what takes the time."""
    one, two, three = [await prepare(site) for _ in range(3)]
    for machine in (one, two, three):
        await follow(machine, "operations.md", "4. Start the nodes")
    await check_cluster(one, two, three)

    await two.power_off()
    two.path(f"{STATE}/state.db").write_bytes(b"corrupt" * 1000)
    await follow(two, "cluster-changes.md", "Replacing a node")
    assert await two.run("gossip-grpc kv get greeting") == "hello\n"

    await three.power_off()
    four = await prepare(site)
    await follow(four, "cluster-changes.md", "Adding a node")
    assert await four.run("gossip-grpc kv get greeting") == "hello\n"
    await wait_for_members(one, {1: "alive", 2: "alive", 3: "dead", 4: "alive"})
    await follow(one, "cluster-changes.md", "Replacing a node", block=1)
    await wait_for_members(two, {1: "alive", 2: "alive", 4: "alive"})

    four.address = "10.0.0.40"
    four.write_shown_file(read_section("operations.md", "3. Configure the nodes"))  # 0.0.0.0 is now the new address
    assert four.localize("10.0.0.40:7946") in await follow(four, "cluster-changes.md", "Changing a node's address")
    await wait_for_output(one, "gossip-grpc members", four.localize("10.0.0.40:7946"))

    four.release = site.folder / "release"
    four.release.mkdir()
    unpack(LAST, four.release, "gossip_grpc")
    await follow(four, "upgrades.md", "Rollback")
    four.release = None
    await follow(one, "upgrades.md", "Rolling upgrade")
    await follow(four, "upgrades.md", "Rolling upgrade", block=1)
    await wait_for_members(one, {1: "alive", 2: "alive", 4: "alive"})

    await asyncio.gather(two.power_off(), four.power_off())
    await wait_for_members(one, {1: "alive", 2: "dead", 4: "dead"})
    assert not (await ask(one, "status"))["sync"]["has_majority"]
    await follow(one, "cluster-changes.md", "Restoring a lost majority")
    assert (await ask(one, "status"))["sync"]["has_majority"]
    await one.run("gossip-grpc kv create survivor one --timeout 1m")
    assert "usage" in json.loads(await follow(one, "sizing.md", "A worked example"))
    await follow(one, "troubleshooting.md", "Troubleshooting")

    five = await prepare(site)
    await follow(five, "cluster-changes.md", "Adding a node")
    await one.run("gossip-grpc kv put farewell goodbye")
    with pytest.raises(AssertionError, match="it is the last voter"):
        await follow(one, "cluster-changes.md", "Removing a node")
    await pass_vote(one, five)
    await follow(one, "cluster-changes.md", "Removing a node")
    await wait_for_members(five, {1: "left", 5: "alive"})

    await follow(five, "storage.md", "Backup and restore")
    await five.power_off()
    six = await prepare(site)
    six.name = five.name
    await six.follow(read_sessions("storage.md", "Restoring a cluster")[0].replace("node-1", five.name))
    assert await six.run("gossip-grpc kv get farewell") == "goodbye\n"


@pytest.mark.long
async def test_a_cluster_is_stopped_gets_tls_and_is_monitored_as_the_guides_say(site: Site) -> None:
    one, two = machines = await prepare_pair(site)
    secured = [machine.path(CONFIG).read_text() for machine in machines]
    for machine, text in zip(machines, secured, strict=True):
        machine.path(DROP_IN).unlink()
        machine.path(CONFIG).write_text(f"{text}insecure = true\n")
        await machine.run("export GOSSIP_CLUSTER_KEY_FILE= no_proxy=*")
        await follow(machine, "operations.md", "Stopping and starting the cluster", block=1)
    await one.run("gossip-grpc kv put flags/a on --timeout 1m")
    await two.run("gossip-grpc kv put flags/b on --timeout 1m")
    for machine, text in zip(machines, secured, strict=True):
        await follow(machine, "operations.md", "Stopping and starting the cluster")
        machine.write_shown_file(read_section("operations.md", "2. Install the cluster key"))
        machine.path(CONFIG).write_text(f'{text}client_tls = "off"\ninsecure = true\n')
    for machine in machines:
        await follow(machine, "security.md", "Turning on TLS in a running cluster")
    await wait_for_output(two, "gossip-grpc kv list --timeout 1m", "flags/a")
    assert "client port: off, peer port: mutual" in await two.run("gossip-grpc status")

    one.path(CONFIG).write_text(secured[0])
    await one.run(f"export GOSSIP_CLUSTER_KEY_FILE={KEY}")
    for _ in range(2):  # an operator may repeat the recipe
        await follow(one, "monitoring.md", "Prometheus and Grafana")
    await wait_for_members(one, {1: "alive", 2: "alive"})
    await wait_for_output(one, "gossip-grpc kv list", "flags/b")
    await wait_for_output(one, "gossip-grpc kv dump || true", "flags/b")  # a dump needs a node that is in sync
    by_prefix, by_value = read_sessions("sizing.md", "Finding the keys that use the memory")[0].splitlines(
        keepends=True
    )
    assert (await one.follow(by_prefix), await one.follow(by_value)) == ("780 flags\n", "2 flags/b\n2 flags/a\n")

    await two.run("systemctl stop gossip-grpc")  # after a crash, the other node would not be in sync
    await one.run("umask 077 && gossip-grpc key new > staging.key")
    async with Node(config(client_listen=two.localize("10.0.0.2:7947"), cluster_key_file="staging.key")) as staging:
        await follow(one, "storage.md", "Copying a prefix to another cluster")
        assert [entry.key async for entry in staging.kv.list()] == ["flags/a", "flags/b"]


@pytest.mark.long
async def test_a_cluster_is_wiped_as_the_guide_says(site: Site) -> None:
    one, two = machines = await prepare_pair(site)
    for machine in machines:
        await follow(machine, "operations.md", "4. Start the nodes")
    await wait_for_members(one, {1: "alive", 2: "alive"})
    await one.run("gossip-grpc kv put old value --timeout 1m")
    await wait_for_output(two, "gossip-grpc kv list --timeout 1m", "old")

    for block in (0, 1):
        for machine in machines:
            await follow(machine, "cluster-changes.md", "Wiping a cluster", block)

    for machine in machines:
        await machine.follow(read_sessions("operations.md", "5. Check the cluster")[0].splitlines(keepends=True)[0])
        assert await machine.run("gossip-grpc kv dump") == ""


def test_the_deployment_changes_the_file_that_the_unit_reads() -> None:
    assert f"--config {CONFIG}" in (ROOT / "deploy/systemd/gossip-grpc.service").read_text()


async def test_the_worked_example_predicts_the_records_and_the_memory(node: Node) -> None:
    scale = 200
    rows = re.findall(r"^\| (\w+) \| ([\d,| ]+) \|$", read_section("sizing.md", "A worked example"), re.MULTILINE)
    assert [name for name, _ in rows] == ["products", "sessions"]
    for name, cells in rows:
        items, key_bytes, value_bytes, records, megabytes = map(int, cells.replace(",", "").split("|"))
        before = await node.status()
        ttl = 1800 if name == "sessions" else None
        keys = (f"{name}/{number}".ljust(key_bytes, "-") for number in range(items // scale))
        await node.kv.put_many(Item(key, "x" * value_bytes, ttl=ttl) for key in keys)
        after = await node.status()
        used_records = after.limits["max_records"].used - before.limits["max_records"].used
        used_bytes = after.usage["keys"].memory_bytes - before.usage["keys"].memory_bytes
        assert (used_records * scale, used_bytes * scale) == pytest.approx((records, megabytes * 1e6), rel=0.02)


def test_the_messages_of_the_troubleshooting_guide_exist() -> None:
    package = ROOT / "gossip_grpc"
    source = "".join(path.read_text("utf-8") for path in package.rglob("*.py") if "gen" not in path.parts)
    source = re.sub(r'"\s+f?"', "", source)  # joins the parts of long strings
    cells = re.findall(r"^\| (`.*?`) \|", (ROOT / "docs/troubleshooting.md").read_text("utf-8"), re.MULTILINE)
    messages = re.findall(r"`(.*?)`", "".join(cells))
    assert len(messages) > 20
    assert [message for message in messages if message not in source] == []


@pytest.mark.long
@pytest.mark.parametrize("message", ["a seed does not respond", "the receiver belongs to", "this port is for clients"])
async def test_a_node_that_cannot_join_behaves_as_the_troubleshooting_guide_says(
    node: Node, message: str, caplog: pytest.LogCaptureFixture
) -> None:
    mistakes: dict[str, dict[str, Any]] = {
        "a seed does not respond": {"join": (closed_port(),)},
        "the receiver belongs to": {"join": (node.peer_address,), "cluster": "other"},
        "this port is for clients": {"join": (node.client_address,)},
    }
    section = read_section("troubleshooting.md", "A node does not join")
    assert f"| `{message}` |" in section
    async with Node(config("newcomer", bootstrap_window=4, **mistakes[message])) as newcomer:
        await until(lambda: message in caplog.text)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(newcomer.wait_ready(), 5)
