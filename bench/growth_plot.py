"""Plots quantities that should stay level over time, one panel for each."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from gossip_grpc.lab.epidemics.plots import Panel, Series, draw


def plot_growth(
    path: Path, x_label: str, xs: Sequence[float], panels: Mapping[str, Mapping[str, Sequence[float]]], title: str = ""
) -> None:
    """Write an SVG or PNG file. `panels` maps the label of each y-axis to its series by name."""
    drawn = [
        Panel(
            x_label,
            y_label,
            [Series(name, xs, ys, colour=number) for number, (name, ys) in enumerate(series.items())],
            y_min=0,
        )
        for y_label, series in panels.items()
    ]
    path.parent.mkdir(parents=True, exist_ok=True)
    draw(path, title, drawn, rows=2 if len(drawn) % 2 == 0 else 1)
