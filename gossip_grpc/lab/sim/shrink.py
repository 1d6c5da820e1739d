"""Shrinks a failing schedule to a short one that fails in the same way.

It uses delta debugging (Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", IEEE TSE 28(2),
2002) on the timed lines, then on the cluster's size and settings, and repeats until nothing more can be removed.
"""

import re
from collections.abc import Callable, Iterable, Iterator

from gossip_grpc.lab.sim.check import run

MAX_RUNS = 2_000
"""Maximum number of runs. When it is reached, the shortest schedule so far is the result."""

_HEADER_PREFIXES = ("cluster ", "network ", "path ")


def shrink(text: str, seed: int, kinds: set[str], progress: Callable[[int, int], None] | None = None) -> str:
    """The shortest schedule found in which one of the same checks fails.

    Args:
        text: a failing schedule.
        seed: the seed with which it fails.
        kinds: the names of the checks; see `CheckedSchedule.kinds`.
        progress: called with the number of runs, and the number of timed lines in the shortest schedule so far.
    """
    return _Shrinker(seed, kinds, progress).shrink(text)


def timed_lines(lines: Iterable[str]) -> int:
    """The number of timed lines."""
    return sum(line.startswith(("at ", "every ")) for line in lines)


class _Shrinker:
    def __init__(self, seed: int, kinds: set[str], progress: Callable[[int, int], None] | None) -> None:
        self._seed = seed
        self._kinds = kinds
        self._progress = progress
        self._runs = 0
        self._left = 0

    def shrink(self, text: str) -> str:
        lines = [line for line in text.splitlines() if line and not line.startswith("#")]
        self._left = timed_lines(lines)
        while True:
            before = list(lines)
            lines = self._fewer_lines(lines)
            lines = self._simpler_lines(lines)
            if lines == before or self._runs >= MAX_RUNS:
                return "\n".join(lines) + "\n"

    def _still_fails(self, lines: list[str]) -> bool:
        if self._runs >= MAX_RUNS:
            return False
        self._runs += 1
        if self._progress is not None:
            self._progress(self._runs, self._left)
        try:
            outcome = run("\n".join(lines) + "\n", self._seed)
        except ValueError:  # a line names a node that no longer exists
            return False
        if not outcome.kinds & self._kinds:
            return False
        self._left = timed_lines(lines)
        return True

    def _fewer_lines(self, lines: list[str]) -> list[str]:
        """Try to remove half of the timed lines, then a quarter, down to single lines."""
        size = len(lines)
        while size >= 1:
            start = 0
            while start < len(lines):
                part = lines[start : start + size]
                before, after = lines[:start], lines[start + size :]
                rest = [*before, *(line for line in part if _is_required(line, before, after)), *after]
                if len(rest) < len(lines) and self._still_fails(rest):
                    lines = rest
                else:
                    start += size
            size //= 2
        return lines

    def _simpler_lines(self, lines: list[str]) -> list[str]:
        """Try to remove settings one by one, and nodes that no line names."""
        for index, line in enumerate(lines):
            for simpler in _simpler_variants(line):
                changed = [*lines[:index], simpler, *lines[index + 1 :]]
                if self._still_fails(changed):
                    lines = changed
                    break
        return lines


_REPAIRS = {
    r"heal$": r"(cut|link) ",
    r"up (\w+ \w+)$": r"down {0}$",
    r"resume (\w+)$": r"pause {0}$",
    r"(?:restart|restore) (\w+)( unmarked)?$": r"crash {0}( disk)?$",
    r"slow (\w+) 0ms$": r"slow {0} (?!0ms)",
    r"link (\w+) loss=0%$": r"link {0} loss=(?!0%)",
}
"""Each repair action, with the fault that it ends. An unrepaired fault alone would make a schedule fail."""


def _is_required(line: str, before: list[str], after: list[str]) -> bool:
    """Whether a line must be kept, given the lines before and after it."""
    if not line.startswith("at "):
        return line.startswith(("cluster ", "site ", "path ", "end "))
    verb = _action_of(line)
    if verb.startswith("agree "):
        return True
    for repair, fault in _REPAIRS.items():
        if found := re.match(repair, verb):
            lasts = any(re.match(fault.format(*found.groups()), _action_of(other)) for other in before)
            return lasts and all(_action_of(other) != verb for other in after)
    return False


def _action_of(line: str) -> str:
    """The action of a line, without its time."""
    return line.split(maxsplit=2)[-1] if line.startswith("at ") else ""


def _simpler_variants(line: str) -> Iterator[str]:
    """Simpler variants of a line, simplest first."""
    if not line.startswith(_HEADER_PREFIXES):
        return
    if found := re.match(r"cluster (?:[A-Z] )?(\d+)", line):
        count = int(found.group(1))
        for smaller in range(2, count):
            yield line[: found.start(1)] + str(smaller) + line[found.end(1) :]
    settings = [word for word in line.split() if "=" in word and not word.startswith("profile=")]
    for setting in settings:
        rest = line.replace(f" {setting}", "", 1)
        if "=" in rest or line.startswith("cluster "):
            yield rest
