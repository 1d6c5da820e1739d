"""Draws the README's charts from the tables of docs/benchmarks/."""

from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

DOCS = Path(__file__).parents[2] / "docs"

OUR_COLUMNS = {"gossip-grpc": "gossip-grpc"}

OMITTED_COLUMNS = ("", "simulated", "previous", "mixed")

CHARTS = {
    "failures": (
        "Seconds until all survivors of 18 hosts detect a failure (lower is better)",
        {
            "a silent host, s": "silent host",
            "a hung process, s": "hung process",
            "a third of the hosts silent, s": "a third silent",
            "half of the hosts silent, s": "half silent",
        },
    ),
    "wan-regions": (
        "One cluster in three regions (lower is better)",
        {
            "a write is everywhere, ms": "a write is everywhere (ms)",
            "idle traffic, kB/s": "idle traffic (kB/s)",
            "steady writes, copies": "copies of a write",
        },
    ),
    "peers": (
        "20 nodes on one machine (lower is better)",
        {
            "one write until all of 20 nodes have it, ms": "a write reaches all (ms)",
            "memory of an empty node (PSS), MB": "memory of a node (MB)",
        },
    ),
}
"""For each benchmark, the chart's title, and the title of the panel for each row."""


def read_table(name: str) -> dict[str, list[str]]:
    """The rows of a benchmark's table by their first cell. The header's key is empty."""
    text = "".join(page.read_text(encoding="utf-8") for page in (DOCS / "benchmarks").glob("*.md"))
    lines = text.partition(f"<!-- bench: {name} -->\n")[2].partition("<!-- end -->")[0].splitlines()
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines]
    rows[0][0] = ""  # the release
    return {
        row[0]: [cell for column, cell in zip(rows[0], row, strict=True) if column not in OMITTED_COLUMNS]
        for row in rows
    }


def draw_chart(name: str, path: Path) -> None:
    """Draw one panel for each selected row, with a bar for each system."""
    (title, panels), table = CHARTS[name], read_table(name)
    labels = [OUR_COLUMNS.get(column, column) for column in table[""]]
    colours = ["#0072b2" if column in OUR_COLUMNS else "#999999" for column in table[""]]
    figure = Figure(figsize=(8, 0.8 + 0.28 * len(labels)), layout="constrained")
    figure.suptitle(title, fontsize=11)
    for axes, row in zip(figure.subplots(1, len(panels), sharey=True, squeeze=False).flat, panels, strict=True):
        bars = axes.barh(labels, [float(cell.replace(",", "")) for cell in table[row]], color=colours)
        axes.bar_label(bars, table[row], padding=3)
        axes.set_title(panels[row], fontsize=10, loc="left")
        axes.set(xticks=[], xmargin=0.35, ylim=(len(labels) - 0.5, -0.5), frame_on=False)
        axes.tick_params(left=False)
    _save_figure(figure, name, path)


def _save_figure(figure: Figure, name: str, path: Path) -> None:
    with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": name}):
        figure.savefig(path, metadata={"Date": None})


if __name__ == "__main__":
    for benchmark in CHARTS:
        draw_chart(benchmark, DOCS / "images" / f"{benchmark}.svg")
