"""Fault schedules and fault injection.

Each fault is a coroutine that injects it, waits, and heals it. A node has at most one process fault at a time, and at
most one node per act loses its state, so every acknowledged write must survive on some node.
"""

import asyncio
import signal
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from random import Random

from tests.field.history import Death, now
from tests.field.promises import DETECTION, SKEW_DETECTION
from tests.field.world import World

HOUR = 3600.0


@dataclass(frozen=True, slots=True)
class Fault:
    """One entry of a schedule.

    Attributes:
        kind: the name of a function below.
        nodes: the affected nodes.
        begin: seconds from the start of the act.
        length: seconds until the fault is healed.
        amount: a packet loss ratio, or seconds that a clock is ahead.
    """

    kind: str
    nodes: tuple[str, ...]
    begin: float
    length: float
    amount: float = 0.0

    def __str__(self) -> str:
        amount = f" {self.amount:g}" if self.amount else ""
        return f"{self.begin:4.1f} s {self.kind}{amount} {' '.join(self.nodes)} for {self.length:.1f} s"


# --- processes and disks ---


async def kill(world: World, fault: Fault) -> None:
    """SIGKILL; the node comes back with its disk, if it has one."""
    (node,) = fault.nodes
    world.trouble(fault.nodes, "killed")
    await world.kill(node)
    await asyncio.sleep(fault.length)
    await world.start(node)
    world.well(fault.nodes, "killed")


async def keep_deletion(world: World, fault: Fault) -> None:
    """SIGKILL; the node restarts once all others have declared it dead."""
    (node,) = fault.nodes
    world.trouble(fault.nodes, "killed")
    killed = now()
    await world.kill(node)
    dead = await world.is_dead(node, DETECTION)
    world.history.deaths.append(Death(node, now() - killed if dead else None))
    await world.start(node)
    world.well(fault.nodes, "killed")


async def blackout(world: World, fault: Fault) -> None:
    """SIGKILL of all nodes at once, as when the power fails."""
    world.trouble(fault.nodes, "killed")
    await asyncio.gather(*(world.kill(node) for node in fault.nodes))
    await asyncio.gather(*(world.start(node) for node in fault.nodes))
    world.well(fault.nodes, "killed")


async def wipe(world: World, fault: Fault) -> None:
    """SIGKILL, and the data directory is lost."""
    (node,) = fault.nodes
    world.trouble(fault.nodes, "killed")
    await world.kill(node)
    world.lose(node)
    await asyncio.sleep(fault.length)
    await world.start(node)
    world.well(fault.nodes, "killed")


async def unlink(world: World, fault: Fault) -> None:
    """Remove the data directory of a running node; later kill the node, which restarts empty."""
    (node,) = fault.nodes
    world.trouble(fault.nodes, "disk")
    world.disks[node].erase()
    removed = now()
    await asyncio.sleep(fault.length)
    await world.kill(node)
    world.history.diskless.append((node, removed, now()))
    world.lose(node)
    await world.start(node)
    world.well(fault.nodes, "disk")


async def restore(world: World, fault: Fault) -> None:
    """SIGKILL, and the disk is lost; the node comes back with a backup, which was taken some time before."""
    (node,) = fault.nodes
    taken, backup = now(), world.disks[node].path / "backup.db"
    with backup.open("wb") as file:
        async for part in world.nodes.client(node).backup():
            file.write(part)
    await asyncio.sleep(fault.length)
    world.trouble(fault.nodes, "killed")
    await world.kill(node)
    world.lose(node, since=taken)
    await world.restore(node, backup)
    await world.start(node)
    world.well(fault.nodes, "killed")


async def move(world: World, fault: Fault) -> None:
    """SIGKILL; the node restarts at a different address, as pods do, possibly one that another node had."""
    (node,) = fault.nodes
    world.trouble(fault.nodes, "killed")
    await world.kill(node)
    world.move(node)
    await asyncio.sleep(fault.length)
    await world.start(node)
    world.well(fault.nodes, "killed")


async def roll(world: World, fault: Fault) -> None:
    """Rolling restart: stop each node gracefully and start it again."""
    for node in fault.nodes:
        await restart(world, Fault("restart", (node,), 0.0, 0.0))


async def misdate(world: World, fault: Fault) -> None:
    """Restart the node with a wrong wall clock, and again with the correct one."""
    (node,) = fault.nodes
    for ahead in (fault.amount, 0.0):
        world.trouble(fault.nodes, "killed")
        await world.kill(node)
        await world.start(node, ahead=ahead)
        world.well(fault.nodes, "killed")
        if ahead:
            await asyncio.sleep(fault.length)
            await _wait_for_clock_probe(world, node, fault.length)


async def _wait_for_clock_probe(world: World, node: str, length: float) -> None:
    """On a loaded machine, extend a long fault until a client has probed the node after it should have noticed."""
    due, deadline = now() - length + SKEW_DETECTION, now() + 2 * length
    while due < now() < deadline and not any(  # noqa: ASYNC110 - the history sets no event
        call.node == node and call.at > due for call in world.history.timed_calls
    ):
        await asyncio.sleep(0.1)


async def restart(world: World, fault: Fault) -> None:
    """SIGTERM: the node leaves gracefully, and restarts."""
    (node,) = fault.nodes
    world.trouble(fault.nodes, "killed")
    await world.stop(node)
    await asyncio.sleep(fault.length)
    await world.start(node)
    world.well(fault.nodes, "killed")


async def pause(world: World, fault: Fault) -> None:
    """SIGSTOP, and SIGCONT."""
    (node,) = fault.nodes
    world.trouble(fault.nodes, "stopped")
    world.signal(node, signal.SIGSTOP)
    await asyncio.sleep(fault.length)
    world.signal(node, signal.SIGCONT)
    world.well(fault.nodes, "stopped")


async def starve(world: World, fault: Fault) -> None:
    """Limit the node to a tenth of the CPU, in time slices."""
    (node,) = fault.nodes
    world.trouble(fault.nodes, "stopped")
    until = now() + fault.length
    while now() < until:
        world.signal(node, signal.SIGSTOP)
        await asyncio.sleep(0.18)
        world.signal(node, signal.SIGCONT)
        await asyncio.sleep(0.02)
    world.well(fault.nodes, "stopped")


async def fill(world: World, fault: Fault) -> None:
    """The disk is full."""
    (node,) = fault.nodes
    world.trouble(fault.nodes, "disk")
    world.disks[node].fill()
    await asyncio.sleep(fault.length)
    world.disks[node].free()
    world.well(fault.nodes, "disk")


async def freeze(world: World, fault: Fault) -> None:
    """Freeze the disk, so that writes block."""
    (node,) = fault.nodes
    world.trouble(fault.nodes, "disk")
    world.disks[node].freeze()
    await asyncio.sleep(fault.length)
    world.disks[node].thaw()
    world.well(fault.nodes, "disk")


# --- the network ---


async def split(world: World, fault: Fault) -> None:
    """Partition the named nodes from all others, in both directions."""
    others = [node for node in world.names if node not in fault.nodes]
    world.trouble(world.names, "cut", here=False)
    world.network.split([world.hosts[node] for node in fault.nodes], [world.hosts[node] for node in others])
    await asyncio.sleep(fault.length)
    world.network.heal()
    world.well(world.names, "cut")


async def deafen(world: World, fault: Fault) -> None:
    """Drop all packets to one node, but none from it."""
    (node,) = fault.nodes
    world.trouble(fault.nodes, "cut", here=False)
    world.network.deafen(world.hosts[node])
    await asyncio.sleep(fault.length)
    world.network.heal()
    world.well(fault.nodes, "cut")


async def sever(world: World, fault: Fault) -> None:
    """Make one link one-way, which must not get any node declared dead."""
    source, target = (world.hosts[node] for node in fault.nodes)
    world.network.cut_one_way(source, target)
    await asyncio.sleep(fault.length)
    world.network.heal()


async def lose(world: World, fault: Fault) -> None:
    """All links lose packets."""
    world.trouble(world.names, "loss", here=False)
    for source in world.network.hosts:
        for target in world.network.hosts:
            if source is not target:
                world.network.lose(source, target, share=fault.amount)
    await asyncio.sleep(fault.length)
    world.network.heal()
    world.well(world.names, "loss")


async def slow(world: World, fault: Fault) -> None:
    """Delay the packets to or from one node."""
    (node,) = fault.nodes
    here = world.hosts[node]
    others = [host for host in world.network.hosts if host is not here]
    for seconds in (fault.amount, 0.0):
        for other in others:
            world.network.delay(here, other, seconds, jitter=seconds)
            world.network.delay(other, here, seconds, jitter=seconds)
        await asyncio.sleep(fault.length if seconds else 0.0)


async def disconnect(world: World, fault: Fault) -> None:
    """Reset the connections between nodes and their clients, and refuse new ones."""
    world.trouble(fault.nodes, "disconnected")
    for node in fault.nodes:
        world.hosts[node].reject_clients()
    await asyncio.sleep(fault.length)
    for node in fault.nodes:
        world.hosts[node].reject_clients(is_rejecting=False)
    world.well(fault.nodes, "disconnected")


async def silence(world: World, fault: Fault) -> None:
    """Blackhole the existing connections. New connections work, so no node has to be declared dead."""
    (node,) = fault.nodes
    world.hosts[node].forget_connections(host for name, host in world.hosts.items() if name != node)
    await asyncio.sleep(fault.length)


KINDS: dict[str, Callable[[World, Fault], Awaitable[None]]] = {
    one.__name__: one
    for one in (
        kill,
        keep_deletion,
        blackout,
        wipe,
        unlink,
        restore,
        move,
        roll,
        misdate,
        restart,
        pause,
        starve,
        fill,
        freeze,
        split,
        deafen,
        sever,
        lose,
        slow,
        silence,
        disconnect,
    )
}

PROCESSES = (
    *("kill", "keep_deletion", "wipe", "unlink", "restore", "move"),
    *("misdate", "restart", "pause", "starve", "fill", "freeze"),
)
NETWORKS = ("split", "deafen", "sever", "lose", "slow", "silence")


# --- schedules ---


def acts(seed: int, names: tuple[str, ...]) -> Iterator[list[Fault]]:
    """Generate the endless schedule of a seed. Every kind of fault occurs once in eight acts."""
    rng = Random(f"faults of {seed}")
    networks = _shuffled(NETWORKS, rng)
    while True:
        processes = rng.sample(PROCESSES, len(PROCESSES))
        kinds = [*(tuple(processes[at : at + 2]) for at in range(0, len(processes), 2)), ("blackout",), ("roll",)]
        for together in rng.sample(kinds, len(kinds)):
            act = [_network_fault(next(networks), names, rng)]
            everybody = together[0] in {"blackout", "roll"}
            yield [
                *act,
                *([Fault(together[0], names, 2.0, 0.0)] if everybody else _process_faults(together, names, rng)),
            ]


def _shuffled(kinds: tuple[str, ...], rng: Random) -> Iterator[str]:
    """Yield all kinds repeatedly, in a new random order each time."""
    while True:
        yield from rng.sample(kinds, len(kinds))


def _process_faults(kinds: tuple[str, ...], names: tuple[str, ...], rng: Random) -> Iterator[Fault]:
    """Assign the faults to different nodes. The last node has no disk, so killing it loses its state, like `wipe`."""
    loses_state = {"wipe", "unlink", "restore"}
    needs_disk = {*loses_state, "fill", "freeze"}
    spared = names[-1:] if loses_state & set(kinds) else ()
    for kind in kinds:
        able = [name for name in names if name not in spared and (name != names[-1] or kind not in needs_disk)]
        victim = rng.choice(able)
        spared += (victim,)
        amount = rng.choice([-24 * HOUR, -HOUR, -10.0, 10.0, HOUR, 24 * HOUR]) if kind == "misdate" else 0.0
        yield Fault(kind, (victim,), rng.uniform(0.5, 3), rng.uniform(0.5, 5), amount)


def _network_fault(kind: str, names: tuple[str, ...], rng: Random) -> Fault:
    count = {"split": rng.choice([1, 2]), "sever": 2, "lose": 0}.get(kind, 1)
    amount = {"lose": rng.choice([0.05, 0.2]), "slow": rng.choice([0.02, 0.2])}.get(kind, 0.0)
    length = rng.choice([rng.uniform(2, 8), rng.uniform(10, 20)])  # too short, or long enough, to declare a node dead
    return Fault(kind, tuple(rng.sample(names, count)), rng.uniform(0, 2), length, amount)


async def carry_out(world: World, act: list[Fault]) -> None:
    """Inject the faults of an act, and return when all are healed."""

    async def happen(fault: Fault) -> None:
        await asyncio.sleep(fault.begin)
        await KINDS[fault.kind](world, fault)

    async with asyncio.TaskGroup() as tasks:
        for fault in act:
            tasks.create_task(happen(fault))
