"""`gossip-grpc simulate rumor`: the rumor mongering models of Demers et al., with the paper's metrics."""

from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.options import SharedOptions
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
lazy from gossip_grpc.lab.epidemics import plots, theory
lazy from gossip_grpc.lab.epidemics.plots import Panel, Series
lazy from gossip_grpc.lab.epidemics.rumor import Rules, RumorResult, simulate

# The annotation of a field is evaluated, which would resolve a lazy import. An alias is not.
type _Result = RumorResult

MEASURES = ("residue", "traffic", "t_ave", "t_last")
MAX_NODES = 10_000_000


@dataclass(frozen=True, slots=True)
class _RumorCase:
    """One set of parameters and its result."""

    parameters: dict[str, Any]
    outcome: _Result

    def predict_residue(self) -> tuple[str, float] | None:
        """The formula for the residue, and its value. Only push has one."""
        if self.parameters["mode"] != "push":
            return None
        if self.parameters["interest"] == "blind":
            return "s = e^-k(1-s)", theory.residue_blind(self.parameters["k"])
        if self.parameters["until"] == "coin":
            return "s = e^-(k+1)(1-s)", theory.residue_feedback_coin(self.parameters["k"])
        return "s = e^-m", theory.residue_of_traffic(float(self.outcome.traffic.mean()))

    def as_json(self) -> dict[str, Any]:
        """Means and their standard errors. A value is null if it needs more than one run, or has no formula."""
        measured = {name: getattr(self.outcome, name) for name in MEASURES}
        law = self.predict_residue()
        return {
            "parameters": self.parameters,
            **{name: float(values.mean()) for name, values in measured.items()},
            "standard_errors": {name: standard_error(values) for name, values in measured.items()},
            "law": law and {"formula": law[0], "residue": law[1]},
        }


@click.command(cls=Command)
@choice_list_option("--mode", Strategy, "Direction in which a contact sends the update.", default="push")
@click.option("--feedback", is_flag=True, help="Count only contacts that already knew the rumor.  [default]")
@click.option("--blind", is_flag=True, help="Count every contact.")
@click.option("--counter", is_flag=True, help="Stop spreading after k counted contacts in a row.  [default]")
@click.option("--coin", is_flag=True, help="Stop spreading with probability 1/k after each counted contact.")
@number_list_option("-k", 1, 1000, "The parameter of --counter and --coin.", metavar="K", default="1")
@number_list_option("--nodes", 2, MAX_NODES, f"Number of nodes, up to {MAX_NODES:,}.", metavar="N", default="1000")
@runs_option(1000)
@seed_option
@plot_option
@json_option
@click.pass_obj
def rumor(
    settings: SharedOptions,
    mode: list[str],
    feedback: bool,
    blind: bool,
    counter: bool,
    coin: bool,
    k: list[int],
    nodes: list[int],
    runs: int,
    seed: int,
    plot: Path | None,
) -> None:
    """Simulate rumor mongering, as in Demers et al.

    A node that learns the rumor spreads it, with one contact per cycle, until it loses interest. Some nodes never learn
    it.

    The output shows means over all runs:
      residue  share of nodes that never learn the rumor
      traffic  updates sent per node
      t_ave    cycle in which a node learns it, on average
      t_last   cycle in which the last one does
      law      residue by theory

    To run a series, separate several values with commas, or pass both flags of a pair. The plot of a single case shows
    the epidemic over time. The plot of a series shows residue against traffic.

    Examples:
      gossip-grpc simulate rumor -k 2
      gossip-grpc simulate rumor --blind --coin -k 1,2,3,4,5
      gossip-grpc simulate rumor --mode push,pull -k 1,2,3 --plot residue.svg
    """
    require_packages("numpy")
    interests = [name for name, given in (("feedback", feedback), ("blind", blind)) if given] or ["feedback"]
    untils = [name for name, given in (("counter", counter), ("coin", coin)) if given] or ["counter"]
    cases: list[_RumorCase] = []
    series = list(product(mode, interests, untils, nodes, k))
    with progress_bar(len(series) * runs, "rumors") as on_progress:
        for way, interest, until, count, limit in series:
            rules = Rules(Strategy(way), feedback=interest == "feedback", counter=until == "counter", k=limit)
            outcome = simulate(rules, count, runs, seed, offset_progress(len(cases) * runs, on_progress))
            parameters = {"mode": way, "interest": interest, "until": until, "nodes": count, "k": limit}
            cases.append(_RumorCase(parameters | {"runs": runs, "seed": seed}, outcome))
    if plot is not None:
        plots.draw(plot, *(_plot_timeline(cases[0]) if len(cases) == 1 else _plot_residue(cases)))
    if settings.json:
        documents = [case.as_json() for case in cases]
        show.as_json(documents if len(documents) > 1 else documents[0])
        return
    same, varying = split_parameters(case.parameters for case in cases)
    click.echo(f"{format_label(same, list(same))}\n")
    rows = [
        [
            *(str(case.parameters[name]) for name in varying),
            *(format_mean(getattr(case.outcome, name)) for name in MEASURES),
            "" if (law := case.predict_residue()) is None else f"{law[1]:.3g}",
            "" if law is None else law[0],
        ]
        for case in cases
    ]
    show.print_table([*varying, *MEASURES, "law", "formula"], rows, right=(*MEASURES, "law", "k", "nodes"))


def _plot_timeline(case: _RumorCase) -> tuple[str, list[Panel]]:
    """Plot the shares of susceptible, infective and removed nodes over time."""
    susceptible, infective = case.outcome.susceptible, case.outcome.infective
    cycles = range(len(susceptible))
    removed = [1 - s - i for s, i in zip(susceptible, infective, strict=True)]
    shares = (
        ("susceptible: do not know", susceptible),
        ("infective: spread it", infective),
        ("removed: lost interest", removed),
    )
    lines = [Series(name, cycles, share, colour=number) for number, (name, share) in enumerate(shares)]
    shown = {name: value for name, value in case.parameters.items() if name not in ("runs", "seed")}
    return f"A rumor's course: {format_label(shown, list(shown))}", [
        Panel("cycle", "share of nodes", lines, percent=True, y_min=0)
    ]


def _plot_residue(cases: list[_RumorCase]) -> tuple[str, list[Panel]]:
    """Plot residue against traffic, with each point labelled by k."""
    same, varying = split_parameters(case.parameters for case in cases)
    apart = [name for name in varying if name != "k"]
    groups: dict[str, list[_RumorCase]] = {}
    for case in cases:
        groups.setdefault(format_label(case.parameters, apart), []).append(case)
    lines = [
        Series(
            name,
            [float(case.outcome.traffic.mean()) for case in group],
            [float(case.outcome.residue.mean()) for case in group],
            [standard_error(case.outcome.residue) or 0.0 for case in group],
            [f"k={case.parameters['k']}" for case in group],
            colour=number,
        )
        for number, (name, group) in enumerate(groups.items())
    ]
    if any(case.parameters["mode"] == "push" for case in cases):
        most = max(float(case.outcome.traffic.mean()) for case in cases if case.parameters["mode"] == "push")
        traffic = [most * step / 50 for step in range(51)]
        residue = [theory.residue_of_traffic(m) for m in traffic]
        lines.append(Series("push: s = e^-m", traffic, residue, colour=6, theory=True))
    fixed = [name for name in same if name in ("mode", "interest", "until", "nodes")]
    title = f"Residue against traffic: {format_label(same, fixed)}"
    return title, [Panel("traffic m (updates sent, by node)", "residue s (never learn)", lines, y_log=True)]
