"""Regenerates the plots, command outputs and tables of the pages on simulations.

python -m scripts.docs.simulations [PAGE.md]  rewrites them; all pages take a few minutes
python -m scripts.docs.simulations --check    regenerates them in a temporary directory, and fails if they differ

Plots are compared by the hash of their data, which they embed, because other versions of matplotlib produce different
bytes. A console block that contains only its command gets no output.
"""

import re
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

from gossip_grpc.core.replica.digests import Strategy
from gossip_grpc.lab.epidemics import rumor, spread

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / f"docs/{name}.md" for name in ("learn/spread", "learn/rumors", "faults")]

BLOCK = re.compile(r"```console\n\$ (gossip-grpc simulate .*)\n((?:.*\n)*?)```\n")
_TABLE = re.compile(r"(<!-- table: (.*) -->\n)(?:.*\n)*?(<!-- end -->\n)")
_DATA = re.compile(r"data ([0-9a-f]{16})")

PAPER: dict[str, list[tuple[float, float, float]]] = {
    "push, feedback, counter": [
        (0.18, 1.7, 16.8),
        (0.037, 3.3, 16.9),
        (0.011, 4.5, 17.4),
        (0.0036, 5.6, 17.5),
        (0.0012, 6.7, 17.7),
    ],
    "push, blind, coin": [(0.96, 0.04, 38), (0.20, 1.6, 33), (0.060, 2.8, 32), (0.021, 3.9, 32), (0.008, 4.9, 32)],
    "pull, feedback, counter": [(3.1e-2, 2.7, 17.63), (5.8e-4, 4.5, 15.39), (4.0e-6, 6.1, 14.00)],
}
"""The results that Demers et al. publish for n = 1000: s, m and t_last, from k = 1."""


def commands(page: str) -> list[str]:
    """The commands of the page's console blocks."""
    return [match[1] for match in BLOCK.finditer(page)]


def data_of(plot: Path) -> str:
    """The hash of the data that a plot embeds."""
    found = _DATA.search(plot.read_text(encoding="utf-8"))
    return found[1] if found else ""


def run(command: str, plots: Path) -> str:
    """Run a command with its plot redirected to `plots`, and return its output."""
    words = [str(plots / Path(word).name) if word.endswith(".svg") else word for word in shlex.split(command)]
    done = subprocess.run(
        [sys.executable, "-m", "gossip_grpc", *words[1:]], cwd=ROOT, check=True, capture_output=True, text=True
    )
    return done.stdout


def make(page: str, plots: Path) -> str:
    """Draw all plots, and return the page with regenerated outputs and tables."""

    def block(match: re.Match[str]) -> str:
        printed = run(match[1], plots)
        return f"```console\n$ {match[1]}\n{printed if match[2] else ''}```\n"

    def table(match: re.Match[str]) -> str:
        lines = {"rounds": _differences, "paper": _paper}[match[2]]()
        return match[1] + "".join(f"{line}\n" for line in ["", *lines, ""]) + match[3]

    return _TABLE.sub(table, BLOCK.sub(block, page))


def _paper() -> list[str]:
    lines = ["| rules | k | s | m | t_last |", "| --- | --- | --- | --- | --- |"]
    for name, rows in PAPER.items():
        for k, published in enumerate(rows, 1):
            rules = rumor.Rules(Strategy(name[:4]), feedback="feedback" in name, counter="counter" in name, k=k)
            outcome = rumor.simulate(rules, 1000, 10_000, seed=k)
            found = (outcome.residue, outcome.traffic, outcome.t_last)
            cells = [f"{ours.mean():#.3g} ({theirs:g})" for ours, theirs in zip(found, published, strict=True)]
            lines.append(f"| {name if k == 1 else ''} | {k} | {' | '.join(cells)} |")
    return lines


def _differences() -> list[str]:
    lines = ["| nodes | loss | push | pull | push-pull |", "| --- | --- | --- | --- | --- |"]
    for nodes, runs in ((1000, 2000), (1_000_000, 20)):
        for loss in (0.0, 0.25, 0.5):
            cells = []
            for strategy in Strategy:
                setting = spread.SpreadSetup(strategy, nodes, loss)
                rounds = spread.simulate(setting, runs, seed=0).rounds.mean()
                theory = setting.predict_rounds()
                assert theory is not None  # noqa: S101 - there is one for the complete graph
                cells.append(f"{rounds:.1f} ({rounds - theory:+.1f})")
            lines.append(f"| {nodes:,} | {loss:.0%} | {' | '.join(cells)} |")
    return lines


def main() -> int:
    """Rewrite the pages, or compare them with `--check`."""
    wrong: list[str] = []
    for page in [Path(word) for word in sys.argv[1:] if word != "--check"] or PAGES:
        text = page.read_text(encoding="utf-8")
        plots = ROOT / "docs" / "images" / page.stem
        if "--check" in sys.argv:
            wrong += _find_stale(page, text, plots)
        else:
            plots.mkdir(parents=True, exist_ok=True)
            page.write_text(make(text, plots), encoding="utf-8")
    sys.stdout.write("".join(f"{line}\n" for line in wrong))
    return 1 if wrong else 0


def _find_stale(page: Path, text: str, plots: Path) -> list[str]:
    with tempfile.TemporaryDirectory() as directory:
        aside = Path(directory)
        same = make(text, aside) == text
        made = {plot.name: data_of(plot) for plot in aside.glob("*.svg")}
    there = {plot.name: data_of(plot) for plot in plots.glob("*.svg")}
    wrong = [] if same else [f"{page.name}: an output or a table is not what its command prints"]
    wrong += [f"{name}: not what its command draws" for name in made.keys() & there.keys() if made[name] != there[name]]
    return wrong + [f"{name}: only in one of page and directory" for name in made.keys() ^ there.keys()]


if __name__ == "__main__":
    sys.exit(main())
