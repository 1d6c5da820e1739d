"""The `gossip-grpc simulate` group, and code that its commands share: options, the `sim` extra and progress bars.

Each command has its own module, which is imported on first use. A command is unavailable if its module is missing.
"""

import math
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from time import monotonic
from typing import Any

import click
lazy from rich.console import Console
lazy from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

from gossip_grpc.cli.command_classes import LazyGroup
from gossip_grpc.cli.exits import EXIT_USAGE, fail
from gossip_grpc.cli.options import SharedOptions, output_option
from gossip_grpc.common import paths
from gossip_grpc.errors import without_extra

COMMANDS = {
    "rumor": ("gossip_grpc.lab.commands.simulate_rumor:rumor", "Simulate rumor mongering, as in Demers et al."),
    "spread": (
        "gossip_grpc.lab.commands.simulate_spread:spread",
        "Count the rounds until an update reaches all nodes.",
    ),
    "trees": ("gossip_grpc.lab.commands.simulate_trees:trees", "Measure the cost of writes on broadcast trees."),
    "cluster": ("gossip_grpc.lab.commands.simulate_cluster:cluster", "Run a cluster of real engines in virtual time."),
    "detection": (
        "gossip_grpc.lab.commands.simulate_detection:detection",
        "Crash nodes, and measure failure detection.",
    ),
    "check": (
        "gossip_grpc.lab.commands.simulate_check:check",
        "Check invariants under random faults.",
    ),
}

EXTRA_PACKAGES = ("numpy", "matplotlib")
"""The packages of the `sim` extra."""

PLOT_SUFFIXES = (".png", ".svg")
"""The supported plot formats."""

_PROGRESS_DELAY = 0.5
"""Seconds of work before a progress bar appears."""


class FiniteFloatRange(click.FloatRange):
    """A range of floats that rejects `nan` and `inf`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse a finite number."""
        number = click.FLOAT.convert(value, param, ctx)
        if not math.isfinite(number):
            self.fail(f"{value!r} is not a finite number.", param, ctx)
        return super().convert(number, param, ctx)


@click.group(cls=LazyGroup, lazy=COMMANDS)
def simulate() -> None:
    """Watch gossip spread, without a cluster.

    Simulations are deterministic: the same command with the same --seed prints the same output, except that `check`
    also prints its running time.

    Examples:
      gossip-grpc simulate rumor --mode push -k 2
      gossip-grpc simulate spread --nodes 1000000
    """


def require_packages(*modules: str) -> None:
    """Exit with a one-line error if a package of the `sim` extra is missing."""
    for module in modules:
        if find_spec(module) is None:
            fail(without_extra(module, "sim"), code=EXIT_USAGE)


def json_option[F: Callable[..., Any]](function: F) -> F:
    """Add `--json`, short for `--output json`. The command reads `SharedOptions.json`."""

    def remember(ctx: click.Context, parameter: click.Parameter, value: bool) -> None:  # noqa: ARG001 - click's signature
        if value:
            ctx.ensure_object(SharedOptions).output = "json"

    flag = click.option(
        "--json", is_flag=True, expose_value=False, callback=remember, help="Print JSON instead of tables."
    )
    return flag(output_option(hidden=True)(function))


def seed_option[F: Callable[..., Any]](function: F) -> F:
    """Add `--seed` as the parameter `seed`."""
    return click.option(
        "--seed",
        type=click.IntRange(min=0),
        metavar="S",
        default=0,
        show_default=True,
        help="Random seed. The same seed gives the same output.",
    )(function)


def check_parent_directory(ctx: click.Context, parameter: click.Parameter, value: Path | None) -> Path | None:  # noqa: ARG001 - click's signature
    """Reject a path whose directory does not exist, before any work is done."""
    if value is not None and not paths.is_dir(value.parent):
        raise click.BadParameter(f"Directory {str(value.parent)!r} does not exist.")
    return value


def plot_option[F: Callable[..., Any]](function: F) -> F:
    """Add `--plot` as the parameter `plot`: the path of a PNG or SVG file, or None."""

    def check(ctx: click.Context, parameter: click.Parameter, value: Path | None) -> Path | None:
        if value is not None and value.suffix.lower() not in PLOT_SUFFIXES:
            raise click.BadParameter(f"{str(value)!r} must end in .png or .svg, which selects the format.")
        check_parent_directory(ctx, parameter, value)
        if value is not None:
            require_packages(*EXTRA_PACKAGES)
        return value

    return click.option(
        "--plot",
        type=click.Path(dir_okay=False, writable=True, path_type=Path),
        callback=check,
        metavar="FILE",
        help="Also save a plot to FILE (.png or .svg).",
    )(function)


@contextmanager
def progress_bar(total: float, label: str) -> Iterator[Callable[[float], None]]:
    """Show a progress bar on stderr, but only on a terminal and for slow work.

    Yields:
        A function to call with the completed part of `total`.
    """
    if not sys.stderr.isatty():
        yield lambda _: None
        return
    columns = (TextColumn(label), BarColumn(), TextColumn("{task.percentage:3.0f} %"), TimeRemainingColumn())
    bar = Progress(*columns, console=Console(stderr=True), transient=True)
    task = bar.add_task(label, total=total)
    begun = monotonic()

    def on_progress(done: float) -> None:
        if monotonic() - begun > _PROGRESS_DELAY:
            bar.start()  # a no-op once the bar has started
        bar.update(task, completed=done)

    try:
        yield on_progress
    finally:
        bar.stop()
