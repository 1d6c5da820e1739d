"""`gossip-grpc simulate spread`: how many rounds an update takes to reach all nodes, compared with theory."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.exits import EXIT_USAGE, fail
from gossip_grpc.cli.options import SharedOptions, is_option_given
from gossip_grpc.core.replica.digests import Strategy
from gossip_grpc.lab.commands.simulate import json_option, plot_option, progress_bar, require_packages, seed_option
from gossip_grpc.lab.commands.simulate_series import (
    choice_list_option,
    format_label,
    format_mean,
    number_list_option,
    offset_progress,
    runs_option,
    split_parameters,
    standard_error,
)
lazy from gossip_grpc.lab.epidemics import plots
lazy from gossip_grpc.lab.epidemics.plots import Panel, Series
lazy from gossip_grpc.lab.epidemics.spread import SpreadResult, SpreadSetup, simulate
lazy from gossip_grpc.lab.epidemics.topology import InvalidTopologyError, PartnerKind, Topology, check_parameters

# The annotation of a field is evaluated, which would resolve a lazy import. An alias is not.
type _Setup = SpreadSetup
type _Result = SpreadResult

TOPOLOGIES = ("complete", "ring", "grid", "random-regular", "small-world", "zones")
SELECTORS = ("random", "round-robin", "hypercube", "zone-aware")
MAX_NODES = 10_000_000
_MAX_SHARE_ROWS = 40
"""Maximum number of rows in the table of informed shares."""

_AXES = {"nodes": "nodes", "loss": "share of messages lost", "fanout": "partners in each round (fan-out)"}
"""The parameters that can be the x-axis of a series."""


@dataclass(frozen=True, slots=True)
class _SpreadCase:
    """One set of parameters and its result."""

    parameters: dict[str, Any]
    setting: _Setup
    outcome: _Result

    @property
    def rounds(self) -> float:
        return float(self.outcome.rounds.mean())

    @property
    def seconds(self) -> float:
        """The duration of all rounds."""
        return self.rounds * float(self.parameters["interval"])

    @property
    def load(self) -> float:
        """Exchanges that a node starts per second, with one per partner and round."""
        return float(self.parameters["fanout"]) / float(self.parameters["interval"])

    def per_run_metrics(self) -> dict[str, Any]:
        """The results that have a mean and a standard error."""
        outcome = self.outcome
        values = {
            "rounds": outcome.rounds,
            "messages_per_node": outcome.messages,
            "updates_per_node": outcome.updates,
        }
        return values | ({"between_zones": outcome.between_zones} if self.parameters["topology"] == "zones" else {})

    def as_json(self) -> dict[str, Any]:
        """Means and their standard errors. A value is null if it needs more than one run, or has no formula."""
        measured, theory = self.per_run_metrics(), self.setting.predict_rounds()
        return {
            "parameters": self.parameters,
            **{name: float(values.mean()) for name, values in measured.items()},
            "standard_errors": {name: standard_error(values) for name, values in measured.items()},
            "rounds_least": int(self.outcome.rounds.min()),
            "rounds_most": int(self.outcome.rounds.max()),
            "seconds": self.seconds,
            "exchanges_per_node_and_second": self.load,
            "theory": None if theory is None else {"rounds": theory, "difference": self.rounds - theory},
            "informed": self.outcome.informed,
            "informed_theory": self.setting.predict_shares(),
        }


@click.command(cls=Command)
@choice_list_option("--strategy", Strategy, "Direction in which an exchange sends the update.", default="push-pull")
@number_list_option("--nodes", 2, MAX_NODES, f"Number of nodes, up to {MAX_NODES:,}.", metavar="N", default="1000")
@number_list_option("--loss", 0, 0.99, "Fraction of updates lost in transit.", whole=False, metavar="P", default="0")
@number_list_option("--fanout", 1, 100, "Partners of each node per round.", metavar="F", default="1")
@choice_list_option("--topology", TOPOLOGIES, "Which nodes can reach each other.", default="complete")
@choice_list_option("--selector", SELECTORS, "How a node selects its partners.", default="random")
@click.option(
    "--zones",
    type=click.IntRange(2),
    default=4,
    show_default=True,
    metavar="Z",
    help="Number of zones, with --topology zones.",
)
@number_list_option("--interval", 0.001, 3600, "Seconds between rounds.", whole=False, metavar="SECONDS", default="1")
@runs_option(20)
@seed_option
@plot_option
@json_option
@click.pass_obj
def spread(
    settings: SharedOptions,
    strategy: list[str],
    nodes: list[int],
    loss: list[float],
    fanout: list[int],
    topology: list[str],
    selector: list[str],
    zones: int,
    interval: list[float],
    runs: int,
    seed: int,
    plot: Path | None,
) -> None:
    """Count the rounds until an update reaches all nodes.

    One node has the update at first. In each round, every node contacts --fanout partners: push sends the update, pull
    fetches it, and push-pull does both.

    The output shows means over all runs:
      rounds    until all nodes have the update
      theory    the predicted rounds, if there is a formula
      messages  exchanges started per node
      updates   transmissions of the update per node

    Topologies: all nodes reach each other (complete, zones), or have two neighbours (ring), four (grid, a torus;
    random-regular) or about four (small-world). hypercube needs complete or zones, and zone-aware needs zones.

    Separate several values with commas to run a series. The plot of a series over --nodes, --loss, --fanout or
    --interval shows rounds or seconds. Any other plot shows the share of informed nodes in each round.

    Examples:
      gossip-grpc simulate spread --nodes 1000000 --runs 1
      gossip-grpc simulate spread --strategy push,pull,push-pull --loss 0.25
      gossip-grpc simulate spread --topology zones --selector random,zone-aware
      gossip-grpc simulate spread --nodes 100,1000,10000 --plot rounds.svg
    """
    if is_option_given("zones") and "zones" not in topology:
        fail("--zones requires --topology zones", code=EXIT_USAGE)
    require_packages("numpy")
    series = list(product(strategy, loss, fanout, topology, selector, nodes))
    cases = _simulate_series(series, zones, interval, runs, seed)
    if plot is not None:
        plots.draw(plot, *_choose_plot(cases))
    if settings.json:
        documents = [case.as_json() for case in cases]
        show.as_json(documents if len(documents) > 1 else documents[0])
    else:
        _print_table(cases)


def _simulate_series(
    series: list[tuple[str, float, int, str, str, int]], zones: int, intervals: list[float], runs: int, seed: int
) -> list[_SpreadCase]:
    # Imports numpy, so check for it first
    for _, _, width, shape, kind, count in series:
        try:
            check_parameters(Topology(shape), PartnerKind(kind), count, width, zones)
        except InvalidTopologyError as error:
            fail(str(error), code=EXIT_USAGE)
    cases = []
    with progress_bar(len(series) * runs, "runs") as on_progress:
        for number, (way, lost, width, shape, kind, count) in enumerate(series):
            setting = SpreadSetup(Strategy(way), count, lost, width, Topology(shape), PartnerKind(kind), zones)
            outcome = simulate(setting, runs, seed, offset_progress(number * runs, on_progress))
            parameters: dict[str, Any] = {
                "strategy": way,
                "topology": shape,
                "selector": kind,
                "nodes": count,
                "loss": lost,
                "fanout": width,
                **({"zones": zones} if shape == "zones" else {"zones": None}),
            }
            cases += [
                _SpreadCase(parameters | {"interval": seconds, "runs": runs, "seed": seed}, setting, outcome)
                for seconds in intervals
            ]
    return cases


# --- tables ---


def _print_table(cases: list[_SpreadCase]) -> None:
    same, varying = split_parameters(case.parameters for case in cases)
    names = [name for name in same if same[name] is not None]
    click.echo(f"{format_label(same, names)}\n")
    varying = [name for name in varying if name != "zones"]
    columns = [*varying, "rounds", "theory", "messages", "updates", "seconds"]
    if any(case.parameters["topology"] == "zones" for case in cases):
        columns.append("between zones")
    rows = []
    for case in cases:
        theory = case.setting.predict_rounds()
        cells = {
            **{name: str(case.parameters[name]) for name in varying},
            "rounds": format_mean(case.outcome.rounds),
            "theory": "" if theory is None else f"{theory:.2f}",
            "messages": format_mean(case.outcome.messages),
            "updates": format_mean(case.outcome.updates),
            "seconds": f"{case.seconds:.4g}",
            "between zones": f"{case.outcome.between_zones.mean():.1%}"
            if case.parameters["topology"] == "zones"
            else "",
        }
        rows.append([cells[name] for name in columns])
    words = ("strategy", "topology", "selector")
    show.print_table(columns, rows, right=[name for name in columns if name not in words])
    if len(cases) == 1:
        click.echo()
        _print_shares(cases[0])


def _print_shares(case: _SpreadCase) -> None:
    """Print the share of informed nodes after each round, or after every few rounds."""
    informed, expected = case.outcome.informed, case.setting.predict_shares()
    step = -(-len(informed) // _MAX_SHARE_ROWS)
    rows = [
        [
            str(number),
            f"{100 * share:.4f} %",
            "" if expected is None else f"{100 * expected[min(number, len(expected) - 1)]:.4f} %",
        ]
        for number, share in enumerate(informed)
        if number % step == 0 or number == len(informed) - 1
    ]
    show.print_table(["round", "know", "theory"], rows, right=("round", "know", "theory"))


# --- plots ---


def _choose_plot(cases: list[_SpreadCase]) -> tuple[str, list[Panel]]:
    same, varying = split_parameters(case.parameters for case in cases)
    fixed = [name for name in same if name in ("strategy", "topology", "selector", "nodes", "fanout")]
    if same.get("loss"):
        fixed.append("loss")
    about = format_label(same, fixed)
    varying = [name for name in varying if name != "zones"]
    if "interval" in varying:
        return f"Speed against load: {about}", _plot_load(_group_cases(cases, varying, "interval"))
    for along, axis in _AXES.items():
        if along in varying:
            return f"Rounds until all know: {about}", _plot_rounds(_group_cases(cases, varying, along), along, axis)
    return f"Who knows: {about}", _plot_timeline(_group_cases(cases, varying, ""))


def _group_cases(cases: list[_SpreadCase], varying: list[str], along: str) -> dict[str, list[_SpreadCase]]:
    """The cases that differ only in the x-axis, grouped by their other parameters."""
    groups: dict[str, list[_SpreadCase]] = {}
    for case in cases:
        groups.setdefault(format_label(case.parameters, [name for name in varying if name != along]), []).append(case)
    return groups


def _plot_rounds(groups: dict[str, list[_SpreadCase]], along: str, axis: str) -> list[Panel]:
    most = max(case.rounds for group in groups.values() for case in group)
    least = min(case.rounds for group in groups.values() for case in group)
    lines: list[Series] = []
    for number, (name, group) in enumerate(groups.items()):
        errors = [standard_error(case.outcome.rounds) or 0.0 for case in group]
        lines += _series_with_theory(
            name, group, lambda case: case.parameters[along], lambda rounds, _: rounds, errors, number
        )
    wide = most > 20 * least
    panel = Panel(axis, "rounds until all know", lines, x_log=along == "nodes", y_log=wide, y_min=None if wide else 0)
    return [panel]


def _plot_load(groups: dict[str, list[_SpreadCase]]) -> list[Panel]:
    lines: list[Series] = []
    for number, (name, group) in enumerate(groups.items()):
        lines += _series_with_theory(
            name, group, lambda case: case.load, lambda rounds, case: rounds * case.parameters["interval"], [], number
        )
    return [Panel("exchanges by node and second", "seconds until all know", lines, x_log=True, y_log=True)]


def _series_with_theory(
    name: str,
    group: list[_SpreadCase],
    place: Callable[[_SpreadCase], float],
    value: Callable[[float, _SpreadCase], float],
    errors: Iterable[float],
    colour: int,
) -> list[Series]:
    measured = Series(
        name,
        [place(case) for case in group],
        [value(case.rounds, case) for case in group],
        list(errors),
        colour=colour,
    )
    known = [(case, rounds) for case in group if (rounds := case.setting.predict_rounds()) is not None]
    if not known:
        return [measured]
    x, y = [place(case) for case, _ in known], [value(rounds, case) for case, rounds in known]
    return [measured, Series("theory", x, y, colour=colour, theory=True)]


def _plot_timeline(groups: dict[str, list[_SpreadCase]]) -> list[Panel]:
    """Plot the share of informed nodes, and the share of uninformed ones on a logarithmic scale."""
    know: list[Series] = []
    know_not: list[Series] = []
    for number, (name, (case,)) in enumerate(groups.items()):
        informed, expected = case.outcome.informed, case.setting.predict_shares()
        know.append(Series(name, range(len(informed)), informed, colour=number))
        know_not.append(Series(name, range(len(informed)), [1 - share for share in informed], colour=number))
        if expected is not None:
            rounds = range(len(expected))
            know.append(Series("theory", rounds, expected, colour=number, theory=True))
            know_not.append(Series("theory", rounds, [1 - share for share in expected], colour=number, theory=True))
    return [
        Panel("round", "share that knows", know, percent=True, y_min=0),
        Panel("round", "share that does not know yet", know_not, y_log=True),
    ]
