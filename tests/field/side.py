"""One side of a comparison: a release in one deployment, through several events.

`compare.py` runs each side as a process, because a process has one network. Before each event the process prints a
line and waits for one, so that both sides meet the event at the same time, under the same load.
"""

import asyncio
import signal
import sys
from functools import partial
from pathlib import Path

from tests.field.builds import Build
from tests.field.deployments import DEPLOYMENTS
from tests.field.events import EVENTS, Event
from tests.field.history import now
from tests.field.machines import Application, run_application
from tests.field.observations import Observations, locate_observations
from tests.field.promises import PROMISES
from tests.field.run import WINDOW, Report, notice_stalls, play
from tests.field.workloads import workloads
from tests.field.world import World, world
from tests.support.networks import Network

PAUSE = 4.0
"""Seconds between two calls of each client of the guarantees, which share the CPU with the application."""


async def observe(output: Path, number: int, build: Build, earlier: Build, deployment: str, events: list[str]) -> None:
    """Run the scenarios on one cluster, and store the observations of each."""
    this_task = asyncio.current_task()
    assert this_task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, this_task.cancel)  # to remove the nodes and disks
    first = earlier if "upgrade" in events else build
    with Network(has_cpu_shares=True) as network:
        async with (
            world(network, {}, DEPLOYMENTS[deployment], first) as nodes,
            workloads(nodes, number, PAUSE) as clients,
            run_application(nodes, build, earlier) as application,
        ):
            stalls = asyncio.create_task(notice_stalls(nodes))
            for act, name in enumerate(events, 1):
                sys.stdout.write(f"{name}\n")
                sys.stdout.flush()
                if not await asyncio.to_thread(sys.stdin.readline):
                    break  # the comparison has ended
                event, report = EVENTS[name], Report()
                script = partial(_run_event, nodes, application, event)
                promised = nodes.build.guarantees
                history = await play(nodes, clients, act, script, has_faults=event.is_fault)
                promised &= nodes.build.guarantees  # a mixed cluster gives only those of both releases
                report.judge(history, promises=[one for one in PROMISES if one.__name__ in promised])
                starved = len({stall // WINDOW for stall in history.stalls if stall > history.begun}) * WINDOW
                samples = application.collect_samples(history.begun)
                observed = Observations(deployment, name, samples, dict(report.tried), report.broken)
                observed.starved = starved / (now() - history.begun)
                observed.save(locate_observations(output, deployment, name, number))
            stalls.cancel()


async def _run_event(nodes: World, application: Application, event: Event) -> None:
    await application.run("resume")
    await event.script(nodes, application)
    await asyncio.sleep(event.recovery)
    await application.run("pause")


if __name__ == "__main__":
    _, folder, run_number, own_folder, earlier_folder, deployment_name, *event_names = sys.argv
    builds = Build(Path(own_folder)), Build(Path(earlier_folder))
    asyncio.run(observe(Path(folder), int(run_number), *builds, deployment_name, event_names))
