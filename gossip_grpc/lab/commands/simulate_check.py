"""`gossip-grpc simulate check`: runs random clusters with random faults through all checkers."""

import os
import re
from contextlib import closing
from pathlib import Path
from time import monotonic

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.exits import EXIT_USAGE, fail
from gossip_grpc.cli.options import SharedOptions, is_option_given
from gossip_grpc.lab.commands.simulate import json_option, progress_bar
from gossip_grpc.lab.commands.simulate_cluster import read_scenario
lazy from gossip_grpc.lab.sim import faults
lazy from gossip_grpc.lab.sim.check import CheckedSchedule, run, run_seeds, with_plant
lazy from gossip_grpc.lab.sim.schedule import ScheduleError
lazy from gossip_grpc.lab.sim.shrink import shrink, timed_lines
lazy from gossip_grpc.lab.sim.sites.checks import CheckCounts

EXIT_VIOLATION = 1
"""The exit code when a schedule failed."""

_MAX_LISTED = 10
"""Maximum number of failing seeds, and of violations per seed, to list."""


class _SeedRange(click.ParamType[range]):
    name = "A..B"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> range:
        if isinstance(value, range):
            return value
        match = re.fullmatch(r"(\d{1,18})(?:\.\.(\d{1,18}))?", str(value))
        if match is None:
            self.fail(f"{value!r} is not a seed (such as 7) or a range of seeds (such as 0..999).", param, ctx)
        first = int(match[1])
        last = int(match[2] or first)
        if last < first:
            self.fail(f"{value!r} is an empty range: the first seed must not exceed the last.", param, ctx)
        return range(first, last + 1)


@click.command(cls=Command)
@click.option(
    "--seeds",
    type=_SeedRange(),
    default="0..999",
    show_default=True,
    help="Inclusive range of seeds. Each seed generates one schedule.",
)
@click.option("--sites", is_flag=True, help="Generate clusters that span sites, over slow, missing and one-way paths.")
@click.option(
    "--workload",
    type=click.Choice(["general", "reuse", "copies", "conditions", "replacements", "stops", "catalog"]),
    help="What the schedules test. `reuse` passes addresses and disks between two clusters. "
    "`copies` waits for copies and retires nodes, with disks that lag and fail. "
    "`conditions` makes conditional writes, while voters fail and change. "
    "`replacements` replaces all data while a member is away. "
    "`stops` stops nodes gracefully inside partitions. "
    "`catalog` registers services, while their nodes restart and roll back.  "
    "[default: general, or the one that --plant needs]",
)
@click.option("--jobs", type=click.IntRange(1, 1024), help="Number of processes.  [default: one per CPU core]")
@click.option(
    "--scenario",
    metavar="FILE|NAME",
    help="Run only this scenario, with --seed: a file, or the name of a bundled scenario.",
)
@click.option("--no-shrink", is_flag=True, help="Print the first failing schedule without shrinking it.")
@click.option("--plant", metavar="NAME", help="Inject a known bug to test the checkers. See `--plant list`.")
@click.option(
    "--seed",
    type=click.IntRange(min=0),
    metavar="S",
    default=0,
    show_default=True,
    help="Random seed for --scenario. The same seed gives the same findings.",
)
@json_option
@click.pass_obj
def check(
    settings: SharedOptions,
    seeds: range,
    sites: bool,
    workload: str | None,
    jobs: int | None,
    scenario: str | None,
    no_shrink: bool,
    plant: str | None,
    seed: int,
) -> None:
    """Check invariants under random faults.

    Each seed generates a schedule: a small cluster of real engines, client operations, and faults. The faults are
    message loss, partitions, crashes with and without a disk, pauses, slow nodes and corruption. At the end all faults
    are repaired. The cluster must then converge, without losing writes or resurrecting deleted data.

    The first failing schedule is shrunk to a short one. You can save it, and run it again with --scenario.

    Exits with 1 if a schedule failed, otherwise with 0.

    Examples:
      gossip-grpc simulate check
      gossip-grpc simulate check --seeds 0..99999 --jobs 8
      gossip-grpc simulate check --plant tie-by-arrival
    """
    # Imports the engine and protobuf, which --help does not need
    if plant == "list":
        show.print_table(("name", "bug"), [(name, faults.describe_fault(name)) for name in faults.FAULTS])
        return
    if plant is not None and plant not in faults.FAULTS:
        fail(f"unknown fault {plant!r}; see `--plant list`", code=EXIT_USAGE)
    if scenario is not None and is_option_given("seeds"):
        fail("--seeds and --scenario cannot be combined; use --seed with --scenario", code=EXIT_USAGE)
    if scenario is not None and sites:
        fail("--sites and --scenario cannot be combined; a scenario has its own `site` lines", code=EXIT_USAGE)
    if workload is not None and (sites or scenario is not None):
        fail("--workload cannot be combined with --sites or --scenario", code=EXIT_USAGE)
    if scenario is None and is_option_given("seed"):
        fail("--seed requires --scenario; use --seeds to select random schedules", code=EXIT_USAGE)
    if scenario is not None:
        _check_scenario(settings, scenario, seed, plant)
    else:
        workload = workload or faults.WORKLOAD_OF.get(plant or "", "general")
        _check_seeds(settings, seeds, jobs, plant, shrinking=not no_shrink, has_sites=sites, workload=workload)


def _check_scenario(settings: SharedOptions, scenario: str, seed: int, plant: str | None) -> None:
    text = read_scenario(scenario)
    try:
        with with_plant(plant):
            outcome = run(text, seed)
    except ScheduleError as error:
        fail(str(error).replace("scenario", f"scenario {Path(scenario).name}", 1), code=EXIT_USAGE)
    if settings.json:
        show.as_json({"seed": seed, "violations": list(outcome.violations)})
    elif outcome.has_failed:
        _print_violations(outcome)
    else:
        click.echo("No violations found.")
    raise click.exceptions.Exit(EXIT_VIOLATION if outcome.has_failed else 0)


def _check_seeds(
    settings: SharedOptions,
    seeds: range,
    jobs: int | None,
    plant: str | None,
    *,
    shrinking: bool,
    has_sites: bool,
    workload: str,
) -> None:
    start = monotonic()
    done, cpu, virtual, messages, writes, folded = 0, 0.0, 0.0, 0, 0, 0
    failures: list[CheckedSchedule] = []
    site_checks = CheckCounts()
    jobs = jobs or os.cpu_count() or 1
    try:
        with (
            progress_bar(len(seeds), "Checking") as on_progress,
            closing(run_seeds(seeds, jobs, plant, has_sites=has_sites, workload=workload)) as batches,
        ):
            for batch in batches:
                done += batch.seeds
                cpu += batch.cpu_seconds
                virtual += batch.virtual_seconds
                messages += batch.messages
                writes += batch.writes
                folded += batch.folded
                site_checks += batch.site_checks
                failures += batch.failures
                on_progress(done)
    except KeyboardInterrupt:
        found = f"{len(failures)} failed: seed {_format_seeds(failures)}" if failures else "no violations found"
        click.echo(f"Interrupted after {done:,} of {len(seeds):,} schedules; {found}", err=True)
        raise
    failures.sort(key=lambda outcome: outcome.seed)
    elapsed = monotonic() - start
    shortest = None
    if failures:
        shortest = _shrink_failure(failures[0], plant) if shrinking else failures[0].text
    if settings.json:
        document = {
            "seeds": {"first": seeds.start, "last": seeds.stop - 1, "run": done},
            "failed": [{"seed": outcome.seed, "violations": list(outcome.violations)} for outcome in failures],
            "shortest_failing_schedule": shortest,
            "virtual_seconds": round(virtual, 3),
            "messages": messages,
            "writes": writes,
            "schedules_with_folding": folded,
            "site_checks": {"due": dict(site_checks.due), "skipped": dict(site_checks.skipped)},
            "seconds": round(elapsed, 3),
            "cpu_seconds": round(cpu, 3),
            "jobs": jobs,
        }
        show.as_json(document)
    else:
        click.echo(
            f"{done:,} schedules: {writes:,} writes, {messages:,} messages, {virtual / 3600:,.1f} h of virtual time "
            f"in {elapsed:,.1f} s ({cpu / max(done, 1) * 1000:.0f} ms of CPU time each); {folded:,} with folding"
        )
        if site_checks.due:
            click.echo(f"Checks skipped because faults overlapped: {site_checks.describe_skipped()}")
        if shortest is None:
            click.echo("No violations found.")
        else:
            _print_failures(failures, shortest, plant)
    raise click.exceptions.Exit(EXIT_VIOLATION if failures else 0)


def _shrink_failure(outcome: CheckedSchedule, plant: str | None) -> str:
    lines = timed_lines(outcome.text.splitlines())
    try:
        with progress_bar(lines, "Shrinking") as on_progress, with_plant(plant):
            return shrink(outcome.text, outcome.seed, outcome.kinds, lambda _, left: on_progress(lines - left))
    except KeyboardInterrupt:
        click.echo(f"Interrupted while shrinking the schedule of seed {outcome.seed}", err=True)
        raise


def _format_seeds(failures: list[CheckedSchedule]) -> str:
    """List the failing seeds, truncated to `_MAX_LISTED`."""
    shown = ", ".join(str(outcome.seed) for outcome in failures[:_MAX_LISTED])
    return shown + (f" and {len(failures) - _MAX_LISTED} more" if len(failures) > _MAX_LISTED else "")


def _print_failures(failures: list[CheckedSchedule], shortest: str, plant: str | None) -> None:
    first = failures[0]
    again = f"simulate check --scenario FILE --seed {first.seed}" + (f" --plant {plant}" if plant else "")
    click.echo(f"{len(failures)} failed: seed {_format_seeds(failures)}\n")
    click.echo(f"Seed {first.seed}:")
    _print_violations(first)
    click.echo(f"\nA schedule that reproduces this (save it, then run: {again}):\n")
    click.echo(shortest, nl=False)


def _print_violations(outcome: CheckedSchedule) -> None:
    for violation in outcome.violations[:_MAX_LISTED]:
        click.echo(f"  {violation}")
    if len(outcome.violations) > _MAX_LISTED:
        click.echo(f"  ... and {len(outcome.violations) - _MAX_LISTED} more")
