"""Plots of simulations. The same data always produces the same file.

This module knows nothing about epidemics. It uses the colour-blind-safe palette of Okabe and Ito, and a different
marker for each series. matplotlib is imported only when a plot is drawn, and only its `Figure` API is used: no window,
no global state, and no user settings.
"""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any

lazy import matplotlib as mpl
lazy from matplotlib.axes import Axes
lazy from matplotlib.figure import Figure
lazy from matplotlib.lines import Line2D
lazy from matplotlib.ticker import FuncFormatter, MaxNLocator

__all__ = ["Panel", "Series", "digest", "draw"]

_COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
_MARKERS = ("o", "s", "^", "D", "v", "P", "X")
# Any, because old versions of matplotlib type these keys as str, and new ones as literals.
_STYLE: Any = {
    "axes.grid": True,
    "axes.spines.right": False,
    "axes.xmargin": 0.06,
    "axes.spines.top": False,
    "axes.titlesize": 10,
    "font.size": 9,
    # matplotlib ships the first font. The second has the same letter widths.
    "font.sans-serif": ["DejaVu Sans", "Verdana"],
    "grid.color": "#dddddd",
    "grid.linewidth": 0.6,
    "legend.frameon": False,
    "lines.linewidth": 1.6,
    "lines.markersize": 4.5,
    "savefig.dpi": 150,
    # The same data must give the same bytes, so element ids must not be random.
    "svg.hashsalt": "gossip-grpc",
    # Keep text as text. It is smaller, and can be read aloud, searched and copied.
    "svg.fonttype": "none",
}
_FIGURE_WIDTH, _FIGURE_HEIGHT = 6.0, 3.9
_DASH_PATTERN = (0, (4, 2))
_TICK_STEPS = [1, 2, 5, 10]
"""Positions of ticks between powers of ten."""
_NOTE_MERGE_PIXELS = 15
"""Distance in pixels within which equal notes are merged."""
_MAX_MARKED_POINTS = 40
"""Series with more points than this are drawn without markers."""


@dataclass(frozen=True, slots=True)
class Series:
    """A series of points.

    Attributes:
        label: its name in the legend; empty for none. Formulae may share one.
        x: the x-values.
        y: the y-values.
        errors: the standard errors of y, or empty.
        notes: words beside the points, or empty.
        colour: the number of its colour and marker, from 0. After the last one it begins again.
        theory: whether it is a formula, which is drawn dashed, thin and without markers.
    """

    label: str
    x: Sequence[float]
    y: Sequence[float]
    errors: Sequence[float] = ()
    notes: Sequence[str] = ()
    colour: int = 0
    theory: bool = False


@dataclass(frozen=True, slots=True)
class Panel:
    """A pair of axes with series.

    Attributes:
        x: the title of the x-axis, with its unit.
        y: the title of the y-axis, with its unit.
        series: the series.
        x_log: whether the x-axis is logarithmic. Points at 0 and below are then left out.
        y_log: the same for the y-axis.
        percent: whether y is a share, shown as a percentage.
        y_min: the lower end of the y-axis, if it is not that of the data.
    """

    x: str
    y: str
    series: list[Series] = field(default_factory=list)
    x_log: bool = False
    y_log: bool = False
    percent: bool = False
    y_min: float | None = None


def digest(title: str, panels: Sequence[Panel]) -> str:
    """A short hash of the data, independent of the matplotlib version. Numbers are rounded to six digits."""
    plain = json.loads(
        json.dumps([title, [asdict(panel) for panel in panels]], default=list), parse_float=lambda x: f"{float(x):.6g}"
    )
    return sha256(json.dumps(plain).encode()).hexdigest()[:16]


def draw(path: Path, title: str, panels: Sequence[Panel], *, rows: int = 1) -> None:
    """Draw panels side by side, in rows of equal length, into a .png or .svg file.

    Raises:
        OSError: the file cannot be written.
    """
    kind = path.suffix.lower().lstrip(".")
    metadata = {"svg": {"Date": None, "Description": f"data {digest(title, panels)}"}, "png": {"Software": None}}[kind]
    with mpl.rc_context():
        mpl.rcdefaults()
        mpl.rcParams.update(_STYLE)
        columns = len(panels) // rows
        size = _FIGURE_WIDTH + (columns - 1) * 3.2, _FIGURE_HEIGHT + (rows - 1) * 2
        figure = Figure(figsize=size, layout="constrained")
        figure.suptitle(title, fontsize=10.5)
        for axes, panel in zip(figure.subplots(rows, columns, squeeze=False).flat, panels, strict=True):
            _draw_panel(axes, panel)
        figure.savefig(path, format=kind, metadata=metadata)


def _draw_panel(axes: Axes, panel: Panel) -> None:
    axes.set_xlabel(panel.x)
    axes.set_ylabel(panel.y)
    if panel.x_log:
        axes.set_xscale("log")
    else:
        axes.xaxis.set_major_locator(
            MaxNLocator(10, steps=_TICK_STEPS, integer=all(float(x).is_integer() for x in _all_x(panel)))
        )
    if panel.y_log:
        axes.set_yscale("log")
    else:
        axes.yaxis.set_major_locator(MaxNLocator(8, steps=_TICK_STEPS))
    for series in panel.series:
        _draw_series(axes, panel, series)
    _draw_notes(axes, panel)
    if panel.y_min is not None:
        if panel.y_min == 0 and axes.get_ylim()[0] > axes.get_ylim()[1] / 2:  # a level line would touch the top
            axes.set_ylim(top=1.15 * axes.get_ylim()[1])
        axes.set_ylim(bottom=panel.y_min)
    if panel.percent:
        axes.yaxis.set_major_formatter(FuncFormatter(lambda share, _: f"{100 * share:.4g} %"))
    _draw_legend(axes, panel)


def _draw_legend(axes: Axes, panel: Panel) -> None:
    """Draw the legend. A label that several series share is listed once, in grey."""
    found = dict(zip(*reversed(axes.get_legend_handles_labels()), strict=True))
    names = [series.label for series in panel.series if series.label]
    for name in names:
        if names.count(name) > 1:
            found[name] = Line2D([], [], color="#777777", linestyle=_DASH_PATTERN, linewidth=1)
    if found:
        shown = sorted(found, key=lambda name: (names.count(name) > 1, names.index(name)))
        axes.legend([found[name] for name in shown], shown, fontsize=8)


def _all_x(panel: Panel) -> list[float]:
    return [x for series in panel.series for x in series.x]


def _draw_series(axes: Axes, panel: Panel, series: Series) -> None:
    errors = series.errors or [0.0] * len(series.x)
    points = [
        (x, y, error)
        for x, y, error in zip(series.x, series.y, errors, strict=True)
        if (x > 0 or not panel.x_log) and (y > 0 or not panel.y_log)
    ]
    if not points:
        return
    xs, ys, spread = zip(*points, strict=True)
    colour = _COLOURS[series.colour % len(_COLOURS)]
    label = series.label or None
    if series.theory:
        axes.plot(xs, ys, color=colour, linestyle=_DASH_PATTERN, linewidth=1, label=label, zorder=1.5)
        return
    marker = _MARKERS[series.colour % len(_MARKERS)] if len(xs) <= _MAX_MARKED_POINTS else None
    if any(spread):
        # clip the lower bar to stay positive on a logarithmic axis
        low = [min(error, 0.9 * y) if panel.y_log else error for y, error in zip(ys, spread, strict=True)]
        axes.errorbar(xs, ys, yerr=[low, spread], color=colour, marker=marker, capsize=2, elinewidth=1, label=label)
    else:
        axes.plot(xs, ys, color=colour, marker=marker, label=label)


def _draw_notes(axes: Axes, panel: Panel) -> None:
    """Draw the notes: above the points for the first two colours, otherwise below. Nearby duplicates are skipped."""
    written: list[tuple[str, float, float]] = []
    for series in panel.series:
        for x, y, note in zip(series.x, series.y, series.notes, strict=False):
            if panel.y_log and y <= 0:
                continue
            right, up = axes.transData.transform((x, y))
            if any(note == word and abs(right - x0) + abs(up - y0) < _NOTE_MERGE_PIXELS for word, x0, y0 in written):
                continue
            written.append((note, right, up))
            axes.annotate(
                note,
                (x, y),
                textcoords="offset points",
                xytext=(5, 3) if series.colour < 2 else (-5, -3),
                horizontalalignment="left" if series.colour < 2 else "right",
                verticalalignment="bottom" if series.colour < 2 else "top",
                fontsize=7,
                color=_COLOURS[series.colour % len(_COLOURS)],
            )
