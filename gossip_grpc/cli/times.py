"""Prints and reads moments, so that a printed one means the same when it is pasted in another time zone."""

import re
import time
from contextlib import suppress
from datetime import datetime
from typing import Any

import click

from gossip_grpc.cli.exits import warn
from gossip_grpc.cli.parameter_types import DURATION
from gossip_grpc.common import parsing

_COMPACT_DATE = re.compile(r"(19|20)\d\d(0[1-9]|1[0-2])[0-3]\d|([0-3][1-9]|[1-3]0){2}(19|20)\d\d")
"""Such as 20270131, 31012027 and 01312027."""

_MAX_CLOCK_LEAD = 86_400
"""Seconds by which a Unix time may be ahead of this machine's clock."""


def format_time(unix_time: float | None) -> str:
    """Format a moment in the local time zone. The offset adds no word, because scripts split rows at spaces."""
    if unix_time is None:
        return ""
    return datetime.fromtimestamp(unix_time).astimezone().isoformat(" ", "seconds").replace("+00:00", "Z")


class PastTimeType(click.ParamType[float]):
    """A moment as Unix time, from a duration before now, a date or a Unix time."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """A date without a time zone is local."""
        text, now = parsing.unquote(value), time.time()
        expected = f"expected a duration such as 10m or 3d, a date such as '{format_time(now)}', or Unix seconds"
        if (moment := _parse_date(text)) is not None:
            if moment > now:
                self.fail(f"{value!r} is in the future; the local time is {format_time(now)}", param, ctx)
            return max(moment, 0)
        try:
            seconds = DURATION.convert(value, param, ctx)
        except click.BadParameter:
            self.fail(f"{value!r}: {expected}", param, ctx)
        if parsing.MIN_LIKELY_TIMESTAMP <= seconds <= now + _MAX_CLOCK_LEAD:
            if seconds > now + 60:
                warn(f"{text} is {format_time(seconds)}, which is in the future")
            return seconds
        if not text[-1].isalpha():
            if seconds > now or _COMPACT_DATE.fullmatch(text):
                self.fail(f"{value!r} looks like a date without dashes, or like milliseconds; {expected}", param, ctx)
            # Whole quarters of an hour are meant as seconds. 2027, 0930, 270131 and 600000 may not be.
            if len(text) > 3 and (seconds % 900 or not seconds % 1000 or text.startswith("0")):
                warn(f"{text} has no unit, so it means {text} seconds ago: {format_time(now - seconds)}")
        return max(now - seconds, 0)


def _parse_date(text: str) -> float | None:
    if "-" in text[1:] or ":" in text:
        text = re.sub(r"\s*(UTC|GMT|Z)$", "Z", text.rstrip(".,;)"), flags=re.IGNORECASE)
        with suppress(ValueError, OverflowError):
            return datetime.fromisoformat(re.sub(r"\s+(?=[+-])", "", text)).timestamp()
    return None
