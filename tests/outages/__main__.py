"""Runs the recipes and integrations against failing nodes, and prints a table that README.md explains.

Usage, as root: python -m tests.outages [FAULT...] [--only TEXT...] [--groups N]

The applications of a group share three nodes, and prefer n0. Each one that serves requests gets ten a second. It
has recovered once n1 sees a new write of it, or once it shows a new write of n1. Logs are in build/outages/.
"""

import argparse
import asyncio
import re
import signal
import sys
import tempfile
import time
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from uuid import uuid4

from gossip_grpc import AsyncClient, ResourceExhaustedError
from gossip_grpc.client import Item
from tests.outages import rows
from tests.outages.application import ROOT, Application
from tests.support.networks import CLIENT_PORT, Cluster, Network

LOGS = ROOT / "build" / "outages"
FAULTS = ("down", "killed", "hung", "isolated", "full", "clock")
LIMITS = {"GOSSIP_INITIAL_VOTERS": "n0,n1,n2", "GOSSIP_MAX_RECORDS": str(rows.MAX_RECORDS)}
OUTAGE_SECONDS = 8.0


async def start_nodes(nodes: Cluster) -> None:
    await asyncio.gather(*(nodes.start(name, env=LIMITS) for name in nodes.hosts))


async def add_keys(nodes: Cluster, count: int) -> None:
    await nodes.client("n0").kv.put_many(Item(uuid4().hex, "", ttl=OUTAGE_SECONDS) for _ in range(count))


async def inject(fault: str, nodes: Cluster) -> None:
    """Cause a fault, and repair it unless applications can recover while it lasts."""
    if fault in ("down", "killed"):
        for name in list(nodes.processes):
            await nodes.kill(name)
        await asyncio.sleep(OUTAGE_SECONDS)
        await start_nodes(nodes)
    elif fault == "hung":
        for number, seconds in ((signal.SIGSTOP, OUTAGE_SECONDS), (signal.SIGCONT, 0)):
            for node in nodes.processes.values():
                node.process.send_signal(number)
            await asyncio.sleep(seconds)
    elif fault == "isolated":
        nodes.network.split([nodes.hosts["n0"]], nodes.network.hosts[1:])
    elif fault == "full":
        for batch in (20, 1):  # gradually, because a bulk load would measure busy nodes instead of full ones
            with suppress(ResourceExhaustedError):
                while True:
                    await add_keys(nodes, batch)
                    await asyncio.sleep(0.02)
        await asyncio.sleep(OUTAGE_SECONDS)
    else:
        await nodes.kill("n0")
        ahead = {"PYTHONPATH": str(ROOT / "tests" / "field" / "wrong_clock"), "FIELD_CLOCK_AHEAD": "3600"}
        await nodes.start("n0", env=ahead | LIMITS)


def write_timeline(path: Path, applications: dict[str, Application], repaired_at: float) -> None:
    """List each request's start in seconds after the repair, its milliseconds, and its application."""
    requests = sorted((*request, name) for name, one in applications.items() for request in one.seconds.items())
    path.write_text("".join(f"{at - repaired_at:.3f}\t{took * 1000:.1f}\t{name}\n" for at, took, name in requests))


async def measure(fault: str, nodes: Cluster, applications: dict[str, Application]) -> dict[str, str]:
    addresses = [f"{host.address}:{CLIENT_PORT}" for host in nodes.hosts.values()]
    if fault != "down":
        await start_nodes(nodes)
        await nodes.wait_converged()
    if fault == "clock":  # first, because applications would leave a node that restarts
        await inject(fault, nodes)
        await nodes.wait_converged()
    for name, application in applications.items():
        await application.start(",".join(addresses), LOGS / f"{fault} {name}.log")
    serving = [one for one in applications.values() if not (fault == "down" and one.needs_instances)]
    await asyncio.gather(*(application.wait_started() for application in serving))
    if fault == "full":
        await add_keys(nodes, rows.MAX_RECORDS * 9 // 10)
    await asyncio.sleep(1)
    async with asyncio.TaskGroup() as tasks, AsyncClient(addresses[1], sessions=False) as witness:
        load = [tasks.create_task(application.send_requests()) for application in serving]
        await (asyncio.sleep(OUTAGE_SECONDS) if fault == "clock" else inject(fault, nodes))
        repaired_at = time.monotonic()
        recoveries = await asyncio.gather(*(one.measure_recovery(witness) for one in applications.values()))
        for task in load:
            task.cancel()
    write_timeline(LOGS / f"{fault} {next(iter(applications))}.tsv", applications, repaired_at)
    return {name: one.describe(took) for (name, one), took in zip(applications.items(), recoveries, strict=True)}


async def run_fault(fault: str, only: list[str], group: int, groups: int) -> dict[str, str]:
    with Network() as network, tempfile.TemporaryDirectory() as folder:
        hosts = {f"n{number}": network.add() for number in range(3)}
        nodes = Cluster(network, [host.peer_address for host in hosts.values()])
        nodes.hosts |= hosts
        applications = {
            **rows.create_recipes(Path(folder)),
            **rows.create_sites(),
            **rows.create_limiters(Path(folder), nodes, network.add()),
            **rows.create_socketio_servers(),
            **rows.create_routers(Path(folder), str(ip_address(network.hub_address) - 1)),
        }
        names = [name for name in applications if any(text in name for text in only)]
        chosen = {name: applications[name] for at, name in enumerate(names) if at * groups // len(names) == group}
        try:
            return await measure(fault, nodes, chosen) if chosen else {}
        finally:
            await asyncio.gather(*(application.stop() for application in chosen.values()))
            await nodes.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("faults", nargs="*", default=FAULTS, metavar="FAULT", help=", ".join(FAULTS))
    parser.add_argument("--only", nargs="+", default=[""], metavar="TEXT", help="parts of the applications' names")
    parser.add_argument("--groups", type=int, default=6, help="successive runs, so that the CPUs are not saturated")
    arguments = parser.parse_args()
    if unknown := set(arguments.faults) - set(FAULTS):
        parser.error(f"unknown faults {sorted(unknown)}; choose from {', '.join(FAULTS)}")
    if arguments.groups < 1:
        parser.error("--groups must be at least 1")
    if not Path(rows.TRAEFIK).exists():
        parser.error("Traefik is missing; `make test-outages` installs it")
    LOGS.mkdir(parents=True, exist_ok=True)
    columns = []
    for fault in arguments.faults:
        started = time.monotonic()
        columns.append({})
        for group in range(arguments.groups):
            columns[-1] |= asyncio.run(run_fault(fault, arguments.only, group, arguments.groups))
        sys.stderr.write(f"{fault}: {time.monotonic() - started:.0f} s\n")
        (LOGS / f"{fault}.txt").write_text("".join(f"{name}: {cell}\n" for name, cell in columns[-1].items()))
    lines = [["application", *arguments.faults], ["---"] * (len(columns) + 1)]
    lines += [[name, *(column[name] for column in columns)] for name in columns[0]]
    table = "".join(f"| {' | '.join(line)} |\n" for line in lines)
    sys.stdout.write(table)
    sys.exit(bool(re.search("exited|failed|no recovery|[(]slow", table)))


if __name__ == "__main__":
    main()
