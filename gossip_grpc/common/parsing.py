"""Parses the values that users write in files, flags, variables and requests: numbers, sizes, durations and lists.

All inputs go through this module, so a spelling means the same everywhere. Ambiguous text is rejected with both
readings, unless a release has accepted it: then it keeps its meaning, and the caller warns. Each ValueError has a
clause that explains the problem, or no message if the expected syntax is explanation enough.
"""

import re
from collections.abc import Iterable
from datetime import datetime
from math import inf
lazy from difflib import get_close_matches
lazy from ipaddress import ip_address

_QUOTES = {'"': '"', "'": "'", "“": "”"}

CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters, line separators, bidirectional overrides, and lone surrogates, which UTF-8 cannot encode.

`str.isprintable` would also reject spaces and joiners that ordinary text needs, and depends on Python's version.
"""

_UNITS = {
    word: parse_duration
    for parse_duration, words in {
        0.001: "ms msec millisecond milliseconds",
        1: "s sec secs second seconds",
        60: "m min mins minute minutes",
        3_600: "h hr hrs hour hours",
        86_400: "d day days",
        604_800: "w week weeks",
    }.items()
    for word in words.split()
}

DURATION_SYNTAX = "seconds, optionally with a unit, such as 500ms, 30s, 5m, 12h, 7d or 1h30m"
"""The syntax of durations, for help and error messages."""

TIMESTAMP_SYNTAX = "a date such as 2027-01-31T00:00:00Z, or Unix time in seconds"

_SIZES = {"": 1, "b": 1, "bytes": 1, "kib": 1 << 10, "mib": 1 << 20, "gib": 1 << 30}

_SWITCH = {"true": "on", "yes": "on", "y": "on", "1": "on", "false": "off", "no": "off", "n": "off", "0": "off"}

MIN_LIKELY_TIMESTAMP, _MAX_TIMESTAMP = 1e9, 1e11
"""Unix times from 2001 to 5138. Smaller numbers are probably meant as a duration, and larger ones are milliseconds."""


def unquote(text: str) -> str:
    """Strip surrounding spaces and quotes. `docker run --env-file` passes on the quotes in its file."""
    text = text.strip()
    is_quoted = len(text) > 1 and _QUOTES.get(text[0]) == text[-1] and text[0] not in text[1:-1]
    return text[1:-1].strip() if is_quoted else text


def split_list(text: str) -> list[str]:
    """Split a list at commas, semicolons, spaces and newlines."""
    return [item for each in re.split(r"[,;\s]+", unquote(text)) if (item := unquote(each))]


def split_addresses(text: str) -> list[str]:
    """Split a list of addresses like `split_list`, except that a Unix socket path may contain spaces and semicolons."""
    found: list[str] = []
    for part in map(unquote, unquote(text).split(",")):
        is_socket = part.startswith("unix:")
        found += map(unquote, re.split(r"[;\s]+(?=[^\s;/]*:|$)", part)) if is_socket else split_list(part)
    return [normalize_address(item) for item in found if item]


def check_number(text: str, unit: str = "") -> str:
    """Return a decimal number's text, ready for Python to parse.

    Raises ValueError if it is malformed or has a comma, which may be a decimal mark or a thousands separator.
    """
    text = text.strip()
    if "," in text and (readings := _ambiguous_values(text)):
        raise ValueError(f"it can mean {readings[0]}{unit} or {readings[1]}{unit}; write the one that you mean")
    if not re.fullmatch(r"[+-]?([0-9]+(_[0-9]+)*\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?", text):
        raise ValueError
    return text


def _ambiguous_values(text: str) -> tuple[str, str] | None:
    """Return both readings of a number whose comma or point may be a decimal mark or a thousands separator."""
    found = re.fullmatch(r"([+-]?)0*([0-9]+)([.,])([0-9]+)", text)
    if found is None:
        return None
    sign, whole, mark, rest = found.groups()
    if mark == "." and (len(rest) != 3 or len(whole) > 3 or whole == "0"):
        return None
    return sign + f"{whole}.{rest}".rstrip("0").rstrip("."), sign + ((whole + rest).lstrip("0") or "0")


def parse_integer(text: str) -> int:
    """Parse an integer."""
    digits = check_number(unquote(text))
    if readings := _ambiguous_values(digits):
        raise ValueError(f"it can mean {readings[0]} or {readings[1]}; write the one that you mean")
    if len(digits) > 30 or not re.fullmatch(r"[+-]?[0-9_]+", digits):
        raise ValueError
    return int(digits)


def json_integer(digits: str) -> float:
    """The `parse_int` of JSON parsers. A huge integer becomes a float, which the range check of its field rejects."""
    return int(digits) if len(digits) <= 30 else float(digits)


def parse_size(text: str) -> int:
    """Parse a size in bytes, with an optional binary unit such as KiB."""
    text = unquote(text)
    digits = text.rstrip("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ")
    unit = text[len(digits) :].lower()
    count = parse_integer(digits)
    if unit in ("k", "kb", "m", "mb", "g", "gb"):
        power = "kmg".index(unit[0]) + 1
        raise ValueError(
            f"it can mean {count * 1000**power} or {count * 1024**power} bytes; write one of these numbers"
        )
    if unit not in _SIZES:
        raise ValueError
    return count * _SIZES[unit]


def parse_duration(text: str) -> float:
    """Parse a duration into seconds: a bare number, or numbers with units in descending order."""
    # An e may begin an exponent.
    *pairs, rest = re.split(r"((?![eE][+-]?[0-9])[a-zA-Z]+)", unquote(text))
    if not pairs:
        return float(check_number(rest, "s"))
    if rest.strip():
        raise ValueError
    total, before = 0.0, float("inf")
    for digits, unit in zip(pairs[::2], pairs[1::2], strict=True):
        if unit == "M" and (count := check_number(digits)):
            raise ValueError(f"it can mean {count} minutes or {count} months; write {count}m or {float(count) * 30:g}d")
        length = _UNITS.get(unit.lower(), before)
        if length >= before or (total and not digits.strip()[:1].isdigit()):
            raise ValueError
        total += float(check_number(digits, unit)) * length
        before = length
    return total


def duration_warning(text: str, most: float = inf) -> str:
    """Return a warning if the point in a duration such as 604.800 may be a thousands separator; otherwise empty.

    `most` is the longest duration that the user can have meant, in seconds.
    """
    readings = _ambiguous_values(unquote(text))
    if readings is None or float(readings[1]) > most:
        return ""
    small, large = readings
    return f"{unquote(text)} is read as {small} seconds, not {large}. Write {small}s or {large}s to avoid this warning"


def parse_timestamp(text: str) -> float:
    """Parse an ISO 8601 date with a time zone, or a number of seconds, into Unix time."""
    text = unquote(text)
    try:
        at = float(text)
    except ValueError:
        at = _parse_date(text)
    if not 0 <= at < _MAX_TIMESTAMP:
        raise ValueError
    return at


def _parse_date(text: str) -> float:
    if re.fullmatch(r"[0-9.]{10,}\s?m?s", text) and (at := parse_duration(text)) >= MIN_LIKELY_TIMESTAMP:
        return at  # Unix time with a unit
    try:
        date = datetime.fromisoformat(text)
    except ValueError:
        raise ValueError from None
    if date.tzinfo is None:
        raise ValueError(f"it has no time zone; write {date.isoformat()}Z for UTC") from None
    return date.timestamp()


def match_choice(text: str, words: Iterable[str]) -> str | None:
    """Return the word that matches, ignoring case and separators; None if none does. Booleans match `on` and `off`."""
    known = {_fold_name(word): word for word in words}
    given = _fold_name(unquote(text))
    return known.get(_SWITCH.get(given, given) if known.keys() == {"on", "off"} else given)


def normalize_address(text: str) -> str:
    """Strip the URL scheme and trailing slash that are often pasted with an address. A scheme that means TLS stays."""
    text = unquote(text)
    if text[:5].lower() == "unix:":
        return f"unix:{text[5:]}"
    return re.sub(r"^(http|grpc|tcp)://|/$", "", text, flags=re.IGNORECASE)


def strip_tls_scheme(address: str) -> str:
    """Return an address without `https://` or `grpcs://`."""
    return re.sub(r"^(https|grpcs)://", "", address, flags=re.IGNORECASE)


def is_loopback(host: str) -> bool:
    """Whether a host is `localhost` or a loopback address. No name is resolved, because its records may change."""
    try:
        return host.lower() == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False


def nearest_name(name: str, known: Iterable[str]) -> str:
    """Return the most similar known name; empty if none is close."""
    by_fold = {_fold_name(each): each for each in known}
    return next((by_fold[each] for each in get_close_matches(_fold_name(name), by_fold, 1)), "")


def find_misspelled(name: str, known: Iterable[str]) -> str:
    """Like `nearest_name`, but allow only one typo: an added, missing or wrong letter, or two swapped ones."""
    given = _fold_name(name)

    def is_typo(meant: str) -> bool:
        start = next((at for at, (a, b) in enumerate(zip(given, meant, strict=False)) if a != b), None)
        if start is None:
            return abs(len(given) - len(meant)) <= 1
        a, b = given[start:], meant[start:]
        return a[1:] in (b, b[1:]) or a == b[1:] or (a[:2] == b[1::-1] and a[2:] == b[2:])

    return nearest_name(name, [each for each in known if is_typo(_fold_name(each))])


def unknown_name_message(name: str, known: Iterable[str]) -> str:
    """Return an error clause for an unknown name, with the closest known name or else all of them."""
    known = sorted(known)
    near = nearest_name(name, known)
    if near:
        return f"there is no {name[:80]!r}; the nearest is {near!r}"
    return f"unknown name {name[:80]!r}; expected one of {', '.join(known)}"


def has_controls(text: str) -> bool:
    """Whether a text has one of the `CONTROLS`."""
    return CONTROLS.search(text) is not None


def escape_controls(text: str) -> str:
    """Escape control characters as `printf %b` reads them, so that a terminal does not interpret them."""
    if text.isascii() and text.isprintable():  # several times faster than the search
        return text

    def escape(found: re.Match[str]) -> str:
        return found[0].encode("unicode_escape").decode() if found[0].isascii() else _escape_for_json(found)

    return CONTROLS.sub(escape, text)


def escape_json_controls(document: str) -> str:
    """Escape the control characters that JSON of one line may have, which some readers take for the end of a line."""
    if document.isascii() and "\x7f" not in document:  # JSON has no other control character of ASCII
        return document
    return CONTROLS.sub(_escape_for_json, document)


def _escape_for_json(found: re.Match[str]) -> str:
    return f"\\u{ord(found[0]):04x}"


def _fold_name(word: str) -> str:
    return re.sub(r"[\s_-]", "", word).casefold()
