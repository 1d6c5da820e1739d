"""`gossip-grpc simulate detection`: measures detection time, false positives and traffic of the failure detector."""

from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any
lazy from collections.abc import Sequence

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.exits import EXIT_USAGE, fail
from gossip_grpc.cli.options import SharedOptions
from gossip_grpc.cli.parameter_types import DurationType
from gossip_grpc.lab.commands.simulate import json_option, plot_option, progress_bar, seed_option
from gossip_grpc.lab.commands.simulate_series import format_label, number_list_option, offset_progress, split_parameters
lazy from gossip_grpc.lab.epidemics import plots
lazy from gossip_grpc.lab.epidemics.plots import Panel, Series
lazy from gossip_grpc.lab.sim.detection import DetectionResult, DetectionSetup, simulate
lazy from gossip_grpc.lab.sim.links import DEFAULT_LATENCY, Latency

_MAX_PLOTTED_PHI = 40.0
"""The highest phi that is plotted. Higher values add no information."""

_CURVE_POINTS = 100
"""Points per plotted curve."""

_TIME_COLUMNS = ("suspect", "dead", "dead everywhere")
_RESULT_COLUMNS = (*_TIME_COLUMNS, "p99", "max", "false suspicions", "false deaths", "messages", "bytes")

Case = tuple[dict[str, Any], "DetectionResult"]


def _parse_range(ctx: click.Context, parameter: click.Parameter, value: str) -> tuple[float, float]:
    """Parse a range of two durations, the smaller one first."""
    seconds = DurationType(0.01, 3600)
    low, _, high = value.partition("..")
    first, last = (seconds.convert(word, parameter, ctx) for word in (low, high or low))
    if first > last:
        raise click.BadParameter(f"{value!r} is not a valid range: put the shorter duration first.")
    return first, last


@click.command(cls=Command)
@number_list_option("--nodes", 3, 10_000, "Number of nodes.", metavar="N", default="100")
@number_list_option("--loss", 0, 0.9, "Fraction of messages lost.", whole=False, metavar="P", default="0")
@number_list_option("--phi-threshold", 0.5, 100, "The phi threshold.", whole=False, metavar="PHI", default="8")
@number_list_option(
    "--acceptable-pause", 0.05, 600, "Tolerated heartbeat delay.", whole=False, metavar="SECONDS", default="4"
)
@click.option(
    "--crashes",
    type=click.IntRange(0, 100_000),
    metavar="R",
    default=20,
    show_default=True,
    help="Number of consecutive crashes.",
)
@click.option(
    "--at-once",
    type=click.IntRange(1),
    metavar="K",
    default=1,
    show_default=True,
    help="Nodes that crash together each time.",
)
@click.option(
    "--refused",
    is_flag=True,
    help="Only the process dies, and its host refuses connections. By default the host stops responding.",
)
@click.option(
    "--latency",
    type=DurationType(0, 10),
    metavar="SECONDS",
    help="One-way message latency in seconds.  [default: 0.001 to 0.005]",
)
@click.option(
    "--rest",
    type=DurationType(1, 1e7),
    metavar="SECONDS",
    default=30,
    show_default=True,
    help="Idle seconds before the first crash.",
)
@click.option(
    "--stall-every",
    type=DurationType(0, 1e6),
    metavar="SECONDS",
    default=0,
    show_default=True,
    help="Mean seconds between stalls of a random node while idle; 0 for no stalls.",
)
@click.option(
    "--stall",
    callback=_parse_range,
    metavar="FROM..TO",
    default="1..1",
    show_default=True,
    help="Duration of a stall in seconds.",
)
@seed_option
@plot_option
@json_option
@click.pass_obj
def detection(
    settings: SharedOptions,
    nodes: list[int],
    loss: list[float],
    phi_threshold: list[float],
    acceptable_pause: list[float],
    crashes: int,
    at_once: int,
    refused: bool,
    latency: float | None,
    rest: float,
    stall_every: float,
    stall: tuple[float, float],
    seed: int,
    plot: Path | None,
) -> None:
    """Crash nodes, and measure failure detection.

    The cluster is idle at first. Its traffic is measured, and nodes may stall to provoke false positives. Then random
    nodes crash one after another, and each restarts once all other nodes have detected the crash.

    The output shows the seconds from a crash until a node reports SUSPECT and DEAD (medians over all nodes), and until
    the last node reports DEAD (median, p99 and maximum). It also shows how often running nodes were reported
    SUSPECT or DEAD, and the idle messages and bytes per node and second.

    Separate several values with commas to run a series. The plot needs a single case, and shows phi after the first
    crash and the distribution of detection times.

    Examples:
      gossip-grpc simulate detection --crashes 200 --loss 0.1
      gossip-grpc simulate detection --nodes 50 --at-once 25 --crashes 1
      gossip-grpc simulate detection --loss 0.1 --plot detection.svg
    """
    if at_once >= min(nodes):
        fail(f"--at-once {at_once} leaves no node to detect the crash; it must be below --nodes", code=EXIT_USAGE)
    common = {"crashes": crashes, "at_once": at_once, "refused": refused, "rest": rest, "stall_every": stall_every}
    series = [
        {"nodes": count, "loss": lost, "threshold": threshold, "pause": pause}
        for count, lost, pause, threshold in product(nodes, loss, acceptable_pause, phi_threshold)
    ]
    if plot is not None and len(series) > 1:
        fail("--plot needs a single case; give only one value per option", code=EXIT_USAGE)
    cases: list[Case] = []
    with progress_bar(len(series), "simulating") as on_progress:
        for number, case in enumerate(series):
            parameters = case | common | {"latency": latency, "stall": list(stall), "seed": seed}
            cases.append((parameters, _simulate_case(parameters, offset_progress(number, on_progress))))
    if settings.json:
        documents = [{"parameters": parameters} | outcome.as_json() for parameters, outcome in cases]
        show.as_json(documents if len(documents) > 1 else documents[0])
    else:
        _print_table(cases)
    if plot is not None:
        plots.draw(plot, *_plot_timeline(*cases[0]))


def _simulate_case(parameters: dict[str, Any], on_progress: Callable[[float], None]) -> DetectionResult:
    return simulate(_make_setup(parameters), parameters["seed"], on_progress)


def _make_setup(parameters: dict[str, Any]) -> DetectionSetup:
    names = ("nodes", "crashes", "at_once", "refused", "loss", "rest", "stall_every", "threshold", "pause")
    seconds = parameters["latency"]
    return DetectionSetup(
        **{name: parameters[name] for name in names},
        stalls=(parameters["stall"][0], parameters["stall"][1]),
        latency=DEFAULT_LATENCY if seconds is None else Latency(seconds, seconds),
    )


# --- tables ---


def _print_table(cases: list[Case]) -> None:
    same, varying = split_parameters(parameters for parameters, _ in cases)
    names = ("nodes", "crashes", "loss", "threshold", "pause")
    click.echo(f"{format_label(same, [name for name in names if name in same])}\n")
    rows = []
    for parameters, outcome in cases:
        figures = outcome.as_json()
        everywhere = figures["dead_everywhere"]
        given = [str(parameters[name]) for name in varying]
        rows.append(
            [
                *given,
                *(_format_seconds(figures[name.replace(" ", "_")]["median"]) for name in _TIME_COLUMNS),
                _format_seconds(everywhere["p99"]),
                _format_seconds(everywhere["max"]),
                str(outcome.false_suspicions),
                str(outcome.false_deaths),
                f"{outcome.messages:.2f}",
                f"{outcome.bytes:.0f}",
            ]
        )
    columns = [*(name.replace("_", " ") for name in varying), *_RESULT_COLUMNS]
    show.print_table(columns, rows, right=columns)
    for parameters, outcome in cases:
        if outcome.missed:
            click.echo(f"missed: {outcome.missed} of {parameters['crashes']} crashes")


def _format_seconds(seconds: float | None) -> str:
    return "" if seconds is None else f"{seconds:.2f}"


# --- plots ---


def _plot_timeline(parameters: dict[str, Any], outcome: DetectionResult) -> tuple[str, list[Panel]]:
    """Plot phi at the monitors after the first crash, and the distribution of detection times over all crashes."""
    levels = [
        Series(
            f"monitor {number + 1}",
            [since for since, level in course if level <= _MAX_PLOTTED_PHI],
            [level for _, level in course if level <= _MAX_PLOTTED_PHI],
            colour=number,
        )
        for number, course in enumerate(outcome.phi.values())
    ]
    if levels:
        ends = [min(min(series.x) for series in levels), max(max(series.x) for series in levels)]
        levels.append(Series("threshold", ends, [parameters["threshold"]] * 2, colour=6, theory=True))
    shares = [
        Series(name, *_cumulative_shares(times), colour=number)
        for number, (name, times) in enumerate((("SUSPECT", outcome.suspect), ("DEAD", outcome.dead)))
        if times
    ]
    title = f"After a crash: {parameters['nodes']:,} nodes, loss {parameters['loss']:g}"
    known = Panel("seconds since the crash", "share of the nodes that say so", shares, percent=True, y_min=0)
    return title, [Panel("seconds since the crash", "phi at its monitors", levels, y_min=0), known]


def _cumulative_shares(times: Sequence[float]) -> tuple[list[float], list[float]]:
    last = times[-1]
    xs = [last * 1.05 * step / _CURVE_POINTS for step in range(_CURVE_POINTS + 1)]
    return xs, [sum(seconds <= x for seconds in times) / len(times) for x in xs]
