"""Helpers for parameter sweeps: options that take several values, and means with their standard errors."""

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import click
lazy import numpy as np
lazy from numpy.typing import NDArray

from gossip_grpc.cli.parameter_types import CaseInsensitiveChoice
from gossip_grpc.common import parsing
from gossip_grpc.lab.commands.simulate import FiniteFloatRange


def _list_parser(one: click.ParamType[Any]) -> Callable[[click.Context, click.Parameter, str], list[Any]]:
    """A callback that parses a list of values. Each is simulated once, in the given order."""

    def convert(ctx: click.Context, parameter: click.Parameter, value: str) -> list[Any]:
        return list(dict.fromkeys(one.convert(part, parameter, ctx) for part in parsing.split_list(value)))

    return convert


def choice_list_option[F: Callable[..., Any]](
    name: str, choices: Iterable[str], text: str, **more: Any
) -> Callable[[F], F]:
    """Add an option that takes one or more of `choices`."""
    names = [str(choice) for choice in choices]
    return click.option(
        name,
        callback=_list_parser(CaseInsensitiveChoice(names)),
        metavar=f"[{'|'.join(names)}]",
        show_default=True,
        help=text,
        **more,
    )


def number_list_option[F: Callable[..., Any]](
    name: str, least: float, most: float, text: str, *, whole: bool = True, metavar: str, default: str, **more: Any
) -> Callable[[F], F]:
    """Add an option that takes one or more numbers from `least` to `most`."""
    one = click.IntRange(int(least), int(most)) if whole else FiniteFloatRange(least, most)
    return click.option(
        name, callback=_list_parser(one), metavar=metavar, default=default, show_default=True, help=text, **more
    )


def offset_progress(done: float, on_progress: Callable[[float], None]) -> Callable[[float], None]:
    """Wrap a progress callback so that it adds the work that is already `done`."""
    return lambda more: on_progress(done + more)


def runs_option[F: Callable[..., Any]](default: int) -> Callable[[F], F]:
    """Add `--runs` as the parameter `runs`."""
    return click.option(
        "--runs",
        type=click.IntRange(1, 1_000_000),
        metavar="R",
        default=default,
        show_default=True,
        help="Runs per case. Results are means with their standard errors.",
    )


def standard_error(values: NDArray[np.float64]) -> float | None:
    """The standard error of the mean; None for a single value."""
    if len(values) < 2:
        return None
    # Equal values would otherwise show rounding noise.
    return 0.0 if values.min() == values.max() else float(values.std(ddof=1)) / math.sqrt(len(values))


def format_mean(values: NDArray[np.float64]) -> str:
    """Format the mean and its standard error. The error has two digits, and the mean the same decimal places."""
    mean, error = float(values.mean()), standard_error(values)
    if not error:
        return f"{mean:.4g}"
    places = max(0, 1 - math.floor(math.log10(error)))
    return f"{mean:.{places}f} ±{error:.{places}f}"


def split_parameters(cases: Iterable[dict[str, Any]]) -> tuple[dict[str, Any], list[str]]:
    """The parameters that are the same in all cases, and the names of the others."""
    first, *others = cases
    same = {name: value for name, value in first.items() if all(case[name] == value for case in others)}
    return same, [name for name in first if name not in same]


def format_label(case: dict[str, Any], names: Sequence[str]) -> str:
    """A label that distinguishes a case by the given parameters."""
    return ", ".join(str(case[name]) if isinstance(case[name], str) else f"{name} {case[name]:,}" for name in names)
