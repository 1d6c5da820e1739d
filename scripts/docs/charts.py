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
            "a killed process, s": "killed process",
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


def read_cell(name: str, row: str, column: str) -> str:
    """One figure of a benchmark's table, as text."""
    table = read_table(name)
    return table[row][table[""].index(column)]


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


def draw_hit_cost(path: Path) -> None:
    """Draw the CPU time of a hit over the request rate. A line ends at the highest rate that its system reached."""
    table = read_table("site-rates")
    rows = {_parse_number(label.split()[0]): cells for label, cells in table.items() if label[:1].isdigit()}
    rows[100] = [read_cell("site", "CPU time per hit, µs", column) for column in table[""]]
    rows = dict(sorted(rows.items()))
    figure = Figure(figsize=(8, 3.2), layout="constrained")
    axes = figure.subplots()
    for column, (name, colour) in enumerate(zip(table[""], ("#999999", "#0072b2", "#009e73"), strict=True)):
        highest = _parse_number(table["highest rate reached, hits/s"][column])
        costs = [_parse_number(cells[column]) for cells in rows.values()]
        label = f"gossip+embedded://, {name}" if column else name
        axes.loglog([min(rate, highest) for rate in rows], costs, "o-", color=colour, label=label)
    axes.set_title("CPU time per rate limit hit, all processes (lower is better)", fontsize=11)
    axes.set(
        xlabel="requests a second, over eight workers", ylabel="µs", xticks=list(rows), yticks=[30, 100, 300, 1000]
    )
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_formatter("{x:,.0f}")
    axes.minorticks_off()
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    _save_figure(figure, "hits", path)


def _parse_number(cell: str) -> float:
    return float(cell.replace(",", ""))


def _save_figure(figure: Figure, name: str, path: Path) -> None:
    with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": name}):
        figure.savefig(path, metadata={"Date": None})


if __name__ == "__main__":
    draw_hit_cost(DOCS / "images" / "hits.svg")
    for benchmark in CHARTS:
        draw_chart(benchmark, DOCS / "images" / f"{benchmark}.svg")
