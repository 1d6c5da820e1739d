"""Parses the values of options and arguments, with the same syntax as the configuration."""

import sys
from typing import Any

import click

from gossip_grpc.cli.exits import warn
from gossip_grpc.common import parsing

EMPTY_ARGUMENT = "it is empty. Give it a value, or omit it"


class DurationType(click.ParamType[float]):
    """A duration in seconds or with a unit, within bounds. Without bounds, any positive duration."""

    name = "time"

    def __init__(self, low: float | None = None, high: float = sys.float_info.max) -> None:
        self._low = low
        self._high = high

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Parse a duration with the same syntax as the configuration."""
        reason = "expected a duration such as 500ms, 30s, 5m, 12h, 7d or 1h30m, or seconds "
        reason += "above 0" if self._low is None else f"from {self._low:g} to {self._high:g}"
        try:
            found = parsing.parse_duration(value) if isinstance(value, str) else float(value)
        except ValueError as error:
            found, reason = -1.0, str(error) or reason
        if not (self._low or 0) <= found <= self._high or (found == 0 and self._low is None):
            self.fail(f"{value!r}: {reason}", param, ctx)
        if isinstance(value, str) and (warning := parsing.duration_warning(value, self._high)):
            warn(f"{param.opts[0]} {warning}" if param else warning)
        return found


class WaitDurationType(DurationType):
    """A time to wait. Beyond about 31 years it is shortened, because gRPC and `time.sleep` would overflow."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        return min(super().convert(value, param, ctx), 1e9)


DURATION = DurationType()
WAIT_DURATION = WaitDurationType()


class CaseInsensitiveChoice(click.Choice[str]):
    """One of a fixed set of values, in upper or lower case."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Match a choice by the same rules as the configuration."""
        return super().convert(parsing.match_choice(str(value), self.choices) or value, param, ctx)


def split_list_option(_: click.Context, __: click.Parameter, given: tuple[str, ...]) -> tuple[str, ...]:
    """Flatten a repeatable option whose values may be comma-separated lists."""
    lists = [parsing.split_list(text) for text in given]
    if not all(lists):
        raise click.BadParameter(EMPTY_ARGUMENT)
    return tuple(item for items in lists for item in items)
