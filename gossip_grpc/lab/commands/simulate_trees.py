"""`gossip-grpc simulate trees`: measures the cost and latency of a write on the broadcast trees."""

from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.options import SharedOptions
from gossip_grpc.lab.commands.simulate import FiniteFloatRange, json_option, plot_option, progress_bar, seed_option
from gossip_grpc.lab.commands.simulate_series import number_list_option
lazy from gossip_grpc.lab.epidemics import plots
lazy from gossip_grpc.lab.epidemics.plots import Panel, Series
lazy from gossip_grpc.lab.sim.trees import digest_bytes, simulate

MAX_NODES = 100_000
LATENCY_JITTER = 0.1
"""Latencies are uniform within this fraction of the mean."""


@click.command(cls=Command)
@number_list_option("--nodes", 2, MAX_NODES, f"Number of nodes, up to {MAX_NODES:,}.", metavar="N", default="100")
@click.option(
    "--writers", type=click.IntRange(1), default=10, show_default=True, metavar="W", help="Number of writing nodes."
)
@click.option("--writes", type=click.IntRange(1), default=50, show_default=True, metavar="W", help="Writes to measure.")
@click.option(
    "--rate",
    type=FiniteFloatRange(0.001, 1e6),
    default=10.0,
    show_default=True,
    metavar="R",
    help="Writes per second.",
)
@click.option(
    "--latency",
    type=FiniteFloatRange(0, 60),
    default=0.002,
    show_default=True,
    metavar="SECONDS",
    help="Mean one-way latency. Each message varies by up to 10%.",
)
@click.option(
    "--collect",
    type=FiniteFloatRange(0, 10),
    default=0.005,
    show_default=True,
    metavar="SECONDS",
    help="How long a node batches new writes under load.",
)
@click.option(
    "--loss",
    type=FiniteFloatRange(0, 0.9),
    default=0.0,
    show_default=True,
    metavar="P",
    help="Fraction of messages lost.",
)
@seed_option
@plot_option
@json_option
@click.pass_obj
def trees(
    settings: SharedOptions,
    nodes: list[int],
    writers: int,
    writes: int,
    rate: float,
    latency: float,
    collect: float,
    loss: float,
    seed: int,
    plot: Path | None,
) -> None:
    """Measure the cost of writes on broadcast trees.

    The first write of each writer builds its tree, and is not measured.
    The output shows:
      links     links per node
      copies    copies sent per write; the minimum is nodes - 1
      messages  messages of all types per write
      median    seconds until all nodes have a write
      slowest   the same for the slowest write
      missed    writes that did not reach all nodes; anti-entropy would repair them
      digest    bytes of a digest, which a node sends if hashes differ

    Separate several values of --nodes with commas to run a series.

    Examples:
      gossip-grpc simulate trees --nodes 10,100,1000
      gossip-grpc simulate trees --nodes 20 --loss 0.1
      gossip-grpc simulate trees --nodes 25 --latency 0.1 --rate 50
    """
    cases: list[dict[str, Any]] = []
    with progress_bar(len(nodes), "clusters") as on_progress:
        for count in nodes:
            about = (latency * (1 - LATENCY_JITTER), latency * (1 + LATENCY_JITTER))
            result = simulate(
                count,
                writes=writes,
                writers=writers,
                rate=rate,
                latency=about,
                interval=collect,
                loss=loss,
                seed=seed,
            )
            cases.append({"nodes": count, **asdict(result), "digest": digest_bytes(count)})
            on_progress(len(cases))
    if plot is not None:
        plots.draw(plot, "Writes on trees of links", _plot_panels(cases))
    if settings.json:
        show.as_json(cases if len(cases) > 1 else cases[0])
        return
    columns = ["nodes", "links", "copies", "messages", "median", "slowest", "missed", "digest"]
    rows = [
        [
            f"{case['nodes']:,}",
            f"{case['links']:.1f}",
            f"{case['copies']:,.1f}",
            f"{case['messages']:,.1f}",
            f"{case['median']:.4f}",
            f"{case['slowest']:.4f}",
            str(case["missed"]),
            f"{case['digest']:,}",
        ]
        for case in cases
    ]
    show.print_table(columns, rows, right=columns)


def _plot_panels(cases: list[dict[str, Any]]) -> list[Panel]:
    nodes = [case["nodes"] for case in cases]
    times = [
        Series(name, nodes, [case[name] for case in cases], colour=i) for i, name in enumerate(("median", "slowest"))
    ]
    costs = [
        Series(name, nodes, [case[name] for case in cases], colour=i) for i, name in enumerate(("copies", "messages"))
    ]
    return [
        Panel("nodes", "seconds until all have a write", times, x_log=True, y_min=0),
        Panel("nodes", "sent for a write", costs, x_log=True, y_log=True),
    ]
