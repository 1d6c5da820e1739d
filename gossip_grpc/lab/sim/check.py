"""Runs schedules with all checkers enabled: a single schedule, or many seeds in a process pool."""

import gc
import os
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from multiprocessing import active_children, get_context, parent_process
from threading import Thread
from time import process_time

from gossip_grpc.common.platforms.signals import block_interrupts
from gossip_grpc.lab.sim import faults
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.catalog.generate import generate_catalog
from gossip_grpc.lab.sim.checkers import check_end, check_invariants
from gossip_grpc.lab.sim.conditions.generate import generate_conditions
from gossip_grpc.lab.sim.copies.generate import generate_copies
from gossip_grpc.lab.sim.generate import generate
from gossip_grpc.lab.sim.monitor import WorldMonitor
from gossip_grpc.lab.sim.replacements.generate import generate_replacements
from gossip_grpc.lab.sim.reuse.generate import generate_reuse
from gossip_grpc.lab.sim.scenario import Schedule
from gossip_grpc.lab.sim.schedule import format_action, parse
from gossip_grpc.lab.sim.sites.checks import CheckCounts
from gossip_grpc.lab.sim.sites.generate import generate_sites
from gossip_grpc.lab.sim.stops.generate import generate_stops

WORKLOADS: dict[str, Callable[[int], str]] = {
    "general": generate,
    "copies": generate_copies,
    "reuse": generate_reuse,
    "stops": generate_stops,
    "replacements": generate_replacements,
    "catalog": generate_catalog,
    "conditions": generate_conditions,
}
"""The generators of schedules, by the value of `--workload`."""

_BATCH_SIZE = 25
"""Seeds per task of a worker process."""


_AGREE_POLL_INTERVAL = 0.25
"""Virtual seconds between two convergence checks."""

_PROGRESS_STEPS = 200
"""Number of progress reports per run."""


@dataclass(frozen=True, slots=True)
class CheckedSchedule:
    """The result of one schedule.

    Attributes:
        seed: the seed of the network and the nodes.
        text: the schedule.
        violations: in the order in which they were found. Each starts with the name of its check.
        virtual_seconds: the simulated duration.
        messages: the number of messages sent.
        writes: the number of acknowledged writes.
        has_folded: whether a fold of counter shares was committed.
        site_checks: how many of the checks for sites have run, and how many were skipped.
    """

    seed: int
    text: str
    violations: tuple[str, ...]
    virtual_seconds: float = 0.0
    messages: int = 0
    writes: int = 0
    has_folded: bool = False
    site_checks: CheckCounts = field(default_factory=CheckCounts)

    @property
    def has_failed(self) -> bool:
        """Whether any check failed."""
        return bool(self.violations)

    @property
    def kinds(self) -> set[str]:
        """The names of the checks that failed."""
        return {violation.partition(":")[0] for violation in self.violations}


def run(text: str, seed: int) -> CheckedSchedule:
    """Run one schedule. Every checker runs at each `check` and `agree`, and at the end.

    Raises:
        ScheduleError: the schedule is invalid.
    """
    schedule = parse(text)
    world = Simulation(schedule, seed)
    monitor = WorldMonitor(world)
    try:
        _run_to_the_end(world, schedule)
    except Exception as error:  # noqa: BLE001  # a crash in the core is reported as a violation
        violations = [f"crash: {type(error).__name__}: {error}"]
    else:
        violations = [*world.failures, *find_violations(world, monitor)]
    return CheckedSchedule(
        seed,
        text,
        tuple(dict.fromkeys(violations)),
        world.now,
        world.stats.messages,
        sum(write.is_acknowledged for write in world.history.writes),
        monitor.has_folded,
        monitor.site_checks,
    )


def find_violations(world: Simulation, monitor: WorldMonitor) -> list[str]:
    """All violations in a finished world. The final checks run only if the cluster has converged."""
    at_the_end = check_end if world.has_converged() else check_invariants
    lost = world.conditions.find_violations() if world.conditions is not None and at_the_end is check_end else ()
    tables = world.catalog.check.find_violations() if world.catalog is not None and at_the_end is check_end else ()
    return [*monitor.take_violations(), *at_the_end(world), *lost, *tables, *_unreachable_expectations(world)]


@contextmanager
def _gc_disabled() -> Iterator[None]:
    """Disable the garbage collector: a world has millions of long-lived objects, and creates no cyclic garbage."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


def _unreachable_expectations(world: Simulation) -> Iterator[str]:
    """Report expectations that are due after the end of the schedule, and so can never be checked."""
    end = world.schedule.end
    for action in world.schedule.actions:
        due = action.time + (action.args[0] if action.verb == "agree" else 0.0)
        if action.verb in ("agree", "check") and due > end and not (action.time <= end and world.has_converged()):
            yield f"end: `{format_action(action)}` at {action.time:g} s looks at {due:g} s, and all ends at {end:g} s"


def run_checked(world: Simulation, on_progress: Callable[[float], object]) -> None:
    """Run a world to its end with all checkers, and add their violations to `world.failures`.

    Args:
        world: a world that has not started yet.
        on_progress: called periodically with the virtual time.
    """
    monitor = WorldMonitor(world)
    end = world.schedule.end
    with _gc_disabled():
        for step in range(1, _PROGRESS_STEPS + 1):
            world.run_until(end * step / _PROGRESS_STEPS)
            on_progress(world.now)
        for problem in find_violations(world, monitor):
            world.record_failure(problem)


def _run_to_the_end(world: Simulation, schedule: Schedule) -> None:
    """Run a schedule. After its last action, stop as soon as the cluster converges, since nothing else happens."""
    last = max([0.0, *(action.time for action in schedule.actions), *(repeat.until for repeat in schedule.repeats)])
    world.run_until(min(last, schedule.end))
    while world.now < schedule.end and not world.has_converged():
        world.run_until(min(world.now + _AGREE_POLL_INTERVAL, schedule.end))


def run_seed(seed: int, *, has_sites: bool = False, workload: str = "general") -> CheckedSchedule:
    """Run the schedule of a seed for a workload, or its schedule with sites."""
    return run(generate_sites(seed) if has_sites else WORKLOADS[workload](seed), seed)


def with_plant(name: str | None) -> AbstractContextManager[None]:
    """A context with the named fault planted; a no-op for None."""
    return nullcontext() if name is None else faults.plant_fault(name)


@dataclass(frozen=True, slots=True)
class BatchResult:
    """The result of a batch of seeds.

    Attributes:
        seeds: the number of seeds.
        failures: the schedules that failed.
        cpu_seconds: CPU time of the process that ran the batch.
        folded: the number of schedules in which a fold was committed.
        site_checks: the sum of those of the schedules.
    """

    seeds: int
    failures: tuple[CheckedSchedule, ...]
    virtual_seconds: float
    messages: int
    writes: int
    cpu_seconds: float
    folded: int = 0
    site_checks: CheckCounts = field(default_factory=CheckCounts)


def run_batch(
    seeds: Sequence[int], plant: str | None = None, *, has_sites: bool = False, workload: str = "general"
) -> BatchResult:
    """Run some seeds in this process, with a planted fault if one is named."""
    start = process_time()
    with with_plant(plant):
        outcomes = [run_seed(seed, has_sites=has_sites, workload=workload) for seed in seeds]
    return BatchResult(
        len(outcomes),
        tuple(outcome for outcome in outcomes if outcome.has_failed),
        sum(outcome.virtual_seconds for outcome in outcomes),
        sum(outcome.messages for outcome in outcomes),
        sum(outcome.writes for outcome in outcomes),
        process_time() - start,
        sum(outcome.has_folded for outcome in outcomes),
        sum((outcome.site_checks for outcome in outcomes), CheckCounts()),
    )


def run_seeds(
    seeds: range,
    jobs: int | None = None,
    plant: str | None = None,
    *,
    has_sites: bool = False,
    workload: str = "general",
) -> Generator[BatchResult]:
    """Run seeds in a process pool (by default one process per core), and yield the result of each batch.

    Closing or interrupting the iterator terminates the workers immediately.
    """
    batches = [seeds[start : start + _BATCH_SIZE] for start in range(0, len(seeds), _BATCH_SIZE)]
    jobs = min(jobs or os.cpu_count() or 1, len(batches))
    run_one = partial(run_batch, plant=plant, has_sites=has_sites, workload=workload)
    if jobs <= 1:
        yield from map(run_one, batches)
        return
    others = set(active_children())
    with ProcessPoolExecutor(jobs, mp_context=get_context("spawn"), initializer=_exit_with_parent) as pool:
        try:
            yield from _run_batches(pool, batches, jobs, run_one)
        except BaseException:
            for process in set(active_children()) - others:
                process.terminate()
            raise


def _run_batches(
    pool: ProcessPoolExecutor, batches: Iterable[range], jobs: int, run_one: Callable[[range], BatchResult]
) -> Iterator[BatchResult]:
    """Keep only two batches per worker submitted, so that the pool can stop quickly."""
    rest = iter(batches)
    pending: set[Future[BatchResult]] = set()
    while True:
        while len(pending) < 2 * jobs and (batch := next(rest, None)) is not None:
            with block_interrupts():  # this may start a worker, which Ctrl-C would end with a traceback
                pending.add(pool.submit(run_one, batch))
        if not pending:
            return
        done, pending = wait(pending, return_when=FIRST_COMPLETED)
        yield from (future.result() for future in done)


def _exit_with_parent() -> None:
    """Worker initializer: exit when the parent process exits, even if it is killed."""
    parent = parent_process()
    if parent is None:
        return

    def wait_for_it() -> None:
        parent.join()
        os._exit(1)

    Thread(target=wait_for_it, name="end with parent", daemon=True).start()
