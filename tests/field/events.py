"""What happens to a deployment while the application runs. A deployment and an event make a scenario."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from tests.field import faults
from tests.field.faults import Fault
from tests.field.machines import Application
from tests.field.world import World

OUTAGE = 26.0
"""Seconds that a node or site is lost: longer than failure detection plus the 15 s that a watch may lag."""

MIN_FAULT = 8.0
"""Seconds that each of several nodes fails, when they share the time of an event."""

STALL = 12.0
"""Seconds that a process or disk hangs: longer than the timeouts of calls, and than failure detection."""


@dataclass(frozen=True, slots=True)
class Event:
    """A script, and the time for which the application is observed after it.

    Attributes:
        is_fault: False for routine operations, during which the guarantees allow no failure.
        only_in: the deployments in which it adds anything to the other events; empty for all.
    """

    script: Callable[[World, Application], Awaitable[None]]
    recovery: float
    is_fault: bool = True
    only_in: tuple[str, ...] = ()

    def applies_to(self, deployment: str) -> bool:
        """Whether the event happens in a deployment."""
        return not self.only_in or deployment in self.only_in


async def do_nothing(_world: World, _application: Application) -> None:
    """Only the application's usual work."""


async def import_data(_world: World, application: Application) -> None:
    """The first machine loads much data."""
    await application.machines[0].run("import")


async def restart(world: World, _application: Application) -> None:
    """Each node stops gracefully for three seconds. The next one follows soon after it is ready."""
    for name in world.names:
        await asyncio.sleep(1.0)
        await faults.restart(world, Fault("restart", (name,), 0.0, 3.0))


async def upgrade(world: World, application: Application) -> None:
    """A rolling restart from the earlier release, on the data directories that it has created."""
    world.build = application.build
    world.history.is_upgrade = True
    await restart(world, application)


async def roll_back(world: World, application: Application) -> None:
    """A rolling restart back to the earlier release."""
    world.build = application.earlier
    await restart(world, application)


async def deploy(_world: World, application: Application) -> None:
    """Short jobs run, as for a migration. Then all instances are replaced under traffic."""
    for _ in range(4):
        await application.machines[0].run("job")
    await application.run("deploy")


async def kill(world: World, _application: Application) -> None:
    """A node is killed, and restarts much later."""
    await _fail_in_turn(world, "kill", OUTAGE)


async def hang(world: World, _application: Application) -> None:
    """A node's process hangs."""
    await _fail_in_turn(world, "pause", STALL)


async def hang_disk(world: World, _application: Application) -> None:
    """A node's disk hangs."""
    await _fail_in_turn(world, "freeze", STALL + 5.0)  # a node reports the disk only after 5 s


async def fill_disks(world: World, _application: Application) -> None:
    """All disks fill up at once, since they hold the same data."""
    import resource  # noqa: PLC0415  the tests on Windows import this module

    # A node can overwrite its log for a random time on a full disk. A limit on the offset of writes prevents that.
    pids = [world.nodes.processes[name].process.pid for name in world.disks]
    world.trouble(world.disks, "limited")
    for pid in pids:
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (1, resource.RLIM_INFINITY))
    await faults.carry_out(world, [Fault("fill", (name,), 0.0, STALL) for name in world.disks])
    for pid in pids:
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    world.well(world.disks, "limited")


async def go_offline(world: World, application: Application) -> None:
    """A site loses its line. Meanwhile its own network fails briefly, and it replaces an instance."""
    remote = world.deployment.remote

    async def replace_instance() -> None:
        await asyncio.sleep(8.5)
        await asyncio.gather(*(machine.run("replace") for machine in application.machines if machine.name in remote))

    outages = [Fault("split", remote, 0.0, OUTAGE + 8.0), Fault("disconnect", remote, 8.0, 2.0)]
    await asyncio.gather(faults.carry_out(world, outages), replace_instance())


async def _fail_in_turn(world: World, kind: str, seconds: float) -> None:
    victims = world.deployment.victims
    for name in victims:
        await faults.carry_out(world, [Fault(kind, (name,), 2.0, max(seconds / len(victims), MIN_FAULT))])


EVENTS = {
    "upgrade": Event(upgrade, 5.0, is_fault=False),
    "none": Event(do_nothing, 12.0, is_fault=False),
    "import": Event(import_data, 15.0, is_fault=False, only_in=("branches",)),
    "deploy": Event(deploy, 3.0, is_fault=False),
    "restart": Event(restart, 8.0, is_fault=False),
    "full-disk": Event(fill_disks, 3.0),
    "hung-disk": Event(hang_disk, 3.0),
    "kill": Event(kill, 5.0),
    "hang": Event(hang, 5.0),
    "offline": Event(go_offline, 8.0),
    "rollback": Event(roll_back, 3.0, is_fault=False, only_in=("service",)),
}
"""In the order in which they happen to one cluster."""
