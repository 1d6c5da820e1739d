"""`gossip-grpc simulate cluster`: runs a scenario with real engines in virtual time, and prints statistics."""

from collections.abc import Iterator
from dataclasses import replace
from importlib.resources import files
from pathlib import Path
from typing import Any

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.exits import EXIT_USAGE, fail
from gossip_grpc.cli.options import SharedOptions
from gossip_grpc.common import input_files, paths
from gossip_grpc.lab.commands.simulate import FiniteFloatRange, json_option, plot_option, progress_bar, seed_option
lazy from gossip_grpc.lab.epidemics import plots
lazy from gossip_grpc.lab.epidemics.plots import Panel, Series
lazy from gossip_grpc.lab.sim.actions import Simulation
lazy from gossip_grpc.lab.sim.check import run_checked
lazy from gossip_grpc.lab.sim.report import build_report
lazy from gossip_grpc.lab.sim.scenario import Schedule
lazy from gossip_grpc.lab.sim.schedule import ScheduleError, parse
lazy from gossip_grpc.lab.sim.schedule import format as format_schedule
lazy from gossip_grpc.lab.sim.stats import KINDS, informed_shares, percentile
lazy from gossip_grpc.lab.sim.trace import TraceRecorder, format_event
lazy from gossip_grpc.lab.sim.world import World

EXIT_UNMET = 1
"""The exit code if an expectation is not met."""

_TRAFFIC_COLUMNS = ("calls", "answers", "messages/node/s", "bytes/node/s")
_ROUND_COLUMNS = ("rounds", "agreed", "failed", "nodes up", "up to date")

_MAX_ROUND_ROWS = 20
"""Maximum number of rows in the table of rounds. In longer runs, a row covers several seconds."""

_MAX_LISTED_FAILURES = 20
"""Maximum number of failed expectations to list."""

_CURVE_POINTS = 60
"""Points per plotted curve."""


def bundled_scenarios() -> dict[str, str]:
    """The text of each bundled scenario, by name."""
    folder = files("gossip_grpc.lab.sim") / "scenarios"
    found = {item.name.removesuffix(".txt"): item.read_text(encoding="utf-8") for item in folder.iterdir()}
    return dict(sorted(found.items()))


def read_scenario(name: str) -> str:
    """Read a bundled scenario or a scenario file."""
    known = bundled_scenarios()
    if name in known:
        return known[name]
    if not paths.exists(Path(name)):
        fail(f"{name} is not a file or a bundled scenario; choose from {', '.join(known)}", code=EXIT_USAGE)
    return input_files.read_text(name)


def load_scenario(name: str) -> Schedule:
    """Read and parse a bundled scenario or a scenario file."""
    try:
        return parse(read_scenario(name), f"scenario {Path(name).name}")
    except ScheduleError as error:
        fail(str(error), code=EXIT_USAGE)


@click.command(cls=Command)
@click.option(
    "--scenario",
    metavar="FILE|NAME",
    default="quiet",
    show_default=True,
    help="A scenario file, or the name of a bundled scenario (see --list).",
)
@click.option("--list", "listing", is_flag=True, help="List the bundled scenarios.")
@click.option("--nodes", type=click.IntRange(1, 100_000), help="Override the size of the scenario's first cluster.")
@click.option(
    "--duration",
    type=FiniteFloatRange(0, 1e9, min_open=True),
    metavar="S",
    help="Override the scenario's duration, in virtual seconds.",
)
@seed_option
@click.option("--trace", "traced", is_flag=True, help="Print every event, before the statistics.")
@plot_option
@json_option
@click.pass_obj
def cluster(
    settings: SharedOptions,
    scenario: str,
    listing: bool,
    nodes: int | None,
    duration: float | None,
    seed: int,
    traced: bool,
    plot: Path | None,
) -> None:
    """Run a cluster of real engines in virtual time.

    The nodes use the real engine and the real wire format. The network, the clocks and the clients are simulated. The
    command prints how long writes took to converge, and the traffic between nodes.

    All invariants are checked at each `check` of the scenario, and at the end. Exits with 0 if they hold and every
    expectation of the scenario is met, otherwise with 1.

    Examples:
      gossip-grpc simulate cluster --list
      gossip-grpc simulate cluster --scenario split-and-heal --seed 7
      gossip-grpc simulate cluster --scenario loss-25 --nodes 100 --plot a.png
      gossip-grpc simulate cluster --scenario mine.txt --trace | less
    """
    if listing:
        _list_scenarios(settings)
        return
    schedule = load_scenario(scenario)
    if nodes is not None:
        schedule = _resize_cluster(schedule, nodes)
    if duration is not None:
        schedule = replace(schedule, end=duration)
    if traced and settings.json:
        fail("--trace and --json cannot be combined", code=EXIT_USAGE)
    world = Simulation(
        schedule, seed, trace=TraceRecorder(lambda event: click.echo(format_event(event))) if traced else None
    )
    with progress_bar(schedule.end, "simulating") as on_progress:
        run_checked(world, on_progress)
    _print_report(settings, world)
    if plot is not None:
        plots.draw(
            plot, f"{schedule.title.partition(':')[0].rstrip('.') or scenario}, seed {seed}", list(plot_panels(world))
        )
    if world.failures:
        raise click.exceptions.Exit(EXIT_UNMET)


def _list_scenarios(settings: SharedOptions) -> None:
    titles = {name: text.partition("\n")[0].lstrip("# ") for name, text in bundled_scenarios().items()}
    if settings.json:
        show.as_json(titles)
    else:
        show.print_pairs(titles)


def _resize_cluster(schedule: Schedule, nodes: int) -> Schedule:
    sized = schedule.with_nodes(nodes)
    try:
        return parse(format_schedule(sized), f"the scenario with --nodes {nodes}")
    except ScheduleError as error:
        fail(str(error), code=EXIT_USAGE)


# Output


def _print_report(settings: SharedOptions, world: World) -> None:
    figures = build_report(world)
    if settings.json:
        show.as_json(figures)
        return
    show.print_pairs(_format_summary(figures))
    click.echo()
    show.print_table(("kind", *_TRAFFIC_COLUMNS), _traffic_rows(figures), right=_TRAFFIC_COLUMNS)
    click.echo()
    show.print_table(("second", *_ROUND_COLUMNS), _round_rows(figures["rounds"]), right=_ROUND_COLUMNS)
    failures = figures["failures"]
    for failure in failures[:_MAX_LISTED_FAILURES]:
        click.echo(f"not met: {failure}")
    if len(failures) > _MAX_LISTED_FAILURES:
        click.echo(f"not met: ... and {len(failures) - _MAX_LISTED_FAILURES:,} more")


def _format_summary(figures: dict[str, Any]) -> dict[str, str]:
    times, writes = figures["time_to_agreement"], figures["writes"]
    refused = sum(writes["refused"].values())
    why = ", ".join(f"{count:,} {outcome.lower()}" for outcome, count in writes["refused"].items())
    title = {"scenario": figures["title"]} if figures["title"] else {}
    return title | {
        "seed": str(figures["seed"]),
        "nodes": f"{figures['nodes']:,}, of which {figures['live']:,} are up after {figures['seconds']:g} s",
        "writes": f"{writes['acknowledged']:,} acknowledged" + (f", {refused:,} not ({why})" if refused else ""),
        "agreed on": f"{writes['agreed']:,} writes, {writes['never_agreed']:,} never",
        "time to agreement": (
            f"median {_format_duration(times['median'])}, p99 {_format_duration(times['p99'])}, "
            f"max {_format_duration(times['max'])}"
            if times["max"] is not None
            else "-"
        ),
        "calls per write": "-" if figures["calls_per_write"] is None else f"{figures['calls_per_write']:.1f}",
        "largest message": f"{figures['largest_message']:,} bytes",
        "lost": f"{figures['lost_messages']:,} messages",
        "at the end": "all nodes agree" if figures["agreed"] else "the nodes do not agree",
    }


def _format_duration(seconds: float) -> str:
    return f"{1000 * seconds:.1f} ms" if seconds < 1 else f"{seconds:.2f} s"


def _traffic_rows(figures: dict[str, Any]) -> Iterator[tuple[str, ...]]:
    for kind, count in figures["traffic"].items():
        rates = (count["messages_per_node_second"], count["bytes_per_node_second"])
        yield kind, f"{count['requests']:,}", f"{count['answers']:,}", *(f"{rate:,.2f}" for rate in rates)
    totals = figures["traffic"].values()
    calls, answers = (sum(count[name] for count in totals) for name in ("requests", "answers"))
    rates = (figures["messages_per_node_second"], figures["bytes_per_node_second"])
    yield "all", f"{calls:,}", f"{answers:,}", *(f"{rate:,.2f}" for rate in rates)


def _round_rows(samples: list[dict[str, Any]]) -> Iterator[tuple[str, ...]]:
    step = -(-len(samples) // _MAX_ROUND_ROWS) or 1
    for start in range(0, len(samples), step):
        part = samples[start : start + step]
        last = part[-1]
        sums = (sum(sample[name] for sample in part) for name in ("rounds", "agreed", "failed"))
        second = f"{part[0]['time']:g}" if len(part) == 1 else f"{part[0]['time']:g} to {last['time']:g}"
        yield second, *(f"{count:,}" for count in sums), f"{last['live']:,}", f"{100 * last['informed']:.1f} %"


def plot_panels(world: World) -> Iterator[Panel]:
    """The plots of a run: the propagation of writes, and traffic by kind."""
    spreads = [spread for spread in world.stats.spreads if spread.delays]
    curves = Panel("milliseconds after the write", "share of the nodes that have it", x_log=True, percent=True, y_min=0)
    if spreads:
        first = max(min(spread.delays[0] for spread in spreads), 1e-4)
        last = max(*(spread.delays[-1] for spread in spreads), 2 * first)
        delays = [first * (last / first) ** (step / _CURVE_POINTS) for step in range(_CURVE_POINTS + 1)]
        shares = [informed_shares(spreads, delay) for delay in delays]
        for colour, (label, share) in enumerate((("median", 0.5), ("slowest tenth", 0.1), ("fastest tenth", 0.9))):
            values = [percentile(values, share) or 0.0 for values in shares]
            curves.series.append(Series(label, [1000 * delay for delay in delays], values, colour=colour))
    yield curves
    traffic = Panel("virtual second", "bytes a node sends in a second")
    for colour, kind in enumerate(KINDS):
        samples = world.stats.samples
        sent = [sample.bytes[colour] for sample in samples]
        traffic.series.append(Series(kind, [sample.time for sample in samples], sent, colour=colour))
    yield traffic
