"""The value syntax of scenarios: a parser and a formatter each for durations, sizes, percentages and latencies."""

import json
import re
from collections.abc import Callable
from decimal import Decimal
from enum import StrEnum

from gossip_grpc.lab.sim.links import Latency


class TokenError(ValueError):
    """An invalid token. The scenario parser adds its position."""


_DURATION = re.compile(r"(\d+(?:\.\d+)?)(us|ms|s|m|h)\Z")
_SIZE = re.compile(r"(\d+(?:\.\d+)?)(B|KB|MB|GB)?\Z")
_UNITS = {"us": Decimal("1e-6"), "ms": Decimal("1e-3"), "s": Decimal(1), "m": Decimal(60), "h": Decimal(3600)}
_SIZES = {"": 1, "B": 1, "KB": 1 << 10, "MB": 1 << 20, "GB": 1 << 30}
_PLAIN = re.compile(r'[^\s"#|>][^\s"]*\Z')


def read_duration(word: str, low: float = 0.0) -> float:
    """Parse a duration, such as 5ms, into seconds."""
    match = _DURATION.match(word)
    if match is None:
        raise TokenError("expected a duration, such as 5ms, 3s, 2m or 1h")
    seconds = float(Decimal(match[1]) * _UNITS[match[2]])
    if not low <= seconds <= 1e9:
        raise TokenError(f"expected at least {write_duration(low)}" if seconds < low else "the duration is too long")
    return seconds


def read_signed(word: str) -> float:
    """Parse a signed duration, such as -2m, into seconds."""
    if word[:1] not in ("+", "-"):
        raise TokenError("expected a signed duration, such as +30s or -2m")
    return read_duration(word[1:]) * (-1 if word[0] == "-" else 1)


def read_share(word: str, name: str = "a share") -> float:
    """Parse a percentage, such as 10%, into a fraction."""
    text = word.removesuffix("%")
    if text == word or not re.fullmatch(r"\d+(\.\d+)?", text):
        raise TokenError(f"{name} must be 0% to 100%")
    share = Decimal(text) / 100
    if share > 1:
        raise TokenError(f"{name} must be 0% to 100%")
    return float(share)


def read_label(word: str) -> str:
    """Parse the name of a service or a worker."""
    if not re.fullmatch(r"[a-z][a-z0-9]{0,19}", word):
        raise TokenError("expected a name of lowercase letters and digits, such as web")
    return word


def read_switch(word: str) -> bool:
    """Parse `on` or `off`."""
    if word not in ("on", "off"):
        raise TokenError("expected on or off")
    return word == "on"


def read_size(word: str) -> int:
    """Parse a size, such as 64KB, into bytes."""
    match = _SIZE.match(word)
    size = int(Decimal(match[1]) * _SIZES[match[2] or ""]) if match else 0
    if not 1 <= size <= 1 << 50:
        raise TokenError("expected a size of at least one byte, such as 4096, 64KB or 1MB")
    return size


def _read_count(word: str, low: int, high: int) -> int:
    if not re.fullmatch(r"\d{1,12}", word) or not low <= int(word) <= high:
        raise TokenError(f"expected a number from {low} to {high}")
    return int(word)


def read_amount(word: str) -> int:
    """Parse an integer with an optional sign."""
    if not re.fullmatch(r"[+-]?\d{1,19}", word):
        raise TokenError("expected an amount, such as 3 or -3")
    return int(word)


def read_threshold(word: str) -> float:
    """Parse a phi threshold."""
    try:
        threshold = float(word)
    except ValueError:
        threshold = 0.0
    if not 0.1 <= threshold <= 100:
        raise TokenError("expected a phi threshold from 0.1 to 100, such as 8")
    return threshold


def read_rate(word: str) -> float:
    """Parse the relative speed of a clock."""
    if not re.fullmatch(r"\d+(\.\d+)?", word) or not 0.1 <= float(word) <= 10:
        raise TokenError("expected a rate from 0.1 to 10, where 1 is an accurate clock")
    return float(word)


def read_latency(word: str) -> Latency:
    """Parse a latency, such as 1ms..5ms+10ms."""
    span, _, tail = word.partition("+")
    low, between, high = span.partition("..")
    try:
        first = read_duration(low)
        latency = Latency(first, read_duration(high) if between else first, read_duration(tail, 1e-6) if tail else 0.0)
    except TokenError:
        latency = Latency(1.0, 0.0)
    if latency.high < latency.low:
        raise TokenError("expected a latency such as 5ms, 1ms..5ms, or 1ms..5ms+10ms for a mean tail of 10ms")
    return latency


def read_bandwidth(word: str) -> float | None:
    """Parse a bandwidth into bytes per second; None for `unbounded`."""
    return None if word == "unbounded" else float(read_size(word))


def choice_reader(kind: type[StrEnum]) -> Callable[[str], StrEnum]:
    """A parser for the values of an enum."""

    def read(word: str) -> StrEnum:
        try:
            return kind(word)
        except ValueError:
            raise TokenError(f"expected one of {', '.join(kind)}") from None

    return read


def number_reader(low: int, high: int) -> Callable[[str], int]:
    """A parser for an integer from `low` to `high`."""
    return lambda word: _read_count(word, low, high)


def write_number(value: float) -> str:
    """Format a number without an exponent."""
    return _format_decimal(Decimal(repr(value)))


def _format_decimal(value: Decimal) -> str:
    return f"{value.normalize():f}"


def write_duration(seconds: float) -> str:
    """The inverse of `read_duration`."""
    exact = Decimal(repr(seconds))
    unit = "s"
    if seconds and seconds < 1:
        unit = "ms" if seconds >= 0.001 else "us"
    elif seconds >= 120 and seconds % 60 == 0:
        unit = "h" if seconds % 3600 == 0 else "m"
    return f"{_format_decimal(exact / _UNITS[unit])}{unit}"


def write_signed(seconds: float) -> str:
    """The inverse of `read_signed`."""
    return f"{'-' if seconds < 0 else '+'}{write_duration(abs(seconds))}"


def write_share(share: float) -> str:
    """The inverse of `read_share`."""
    return f"{_format_decimal(Decimal(repr(share)) * 100)}%"


def write_size(size: float) -> str:
    """The inverse of `read_size`."""
    for unit in ("GB", "MB", "KB"):
        if size >= _SIZES[unit] and size % _SIZES[unit] == 0:
            return f"{int(size) // _SIZES[unit]}{unit}"
    return f"{int(size)}B"


def write_latency(latency: Latency) -> str:
    """The inverse of `read_latency`."""
    text = write_duration(latency.low)
    if latency.high != latency.low:
        text += f"..{write_duration(latency.high)}"
    return f"{text}+{write_duration(latency.tail)}" if latency.tail else text


def write_bandwidth(bandwidth: float | None) -> str:
    """The inverse of `read_bandwidth`."""
    return "unbounded" if bandwidth is None else write_size(bandwidth)


def quote_word(word: str) -> str:
    """Quote a key or value if the scenario syntax requires it."""
    return word if _PLAIN.match(word) else json.dumps(word, ensure_ascii=False)


def write_switch(is_on: bool) -> str:
    """The inverse of `read_switch`."""
    return "on" if is_on else "off"
