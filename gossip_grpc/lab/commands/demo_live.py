"""The demo's terminal view: a checklist of steps above a table of the nodes, redrawn continuously.

Green marks a state that matches the majority, yellow one that does not yet, and red a failure. Colour is never the only
indicator. This module imports rich, so import it only when there is a terminal.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from rich import box
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from gossip_grpc.lab.demo.agreement import ReplicaState
from gossip_grpc.lab.demo.board import Board, NodeRow, NodeState, StepState, StoryStep, format_duration

FRAME_INTERVAL = 0.1
"""Seconds between two frames."""

STEP_DISPLAY_TIME = 0.5
"""Seconds for which a finished step is shown before the next one starts."""

WIDE_TERMINAL_COLUMNS = 100
"""Terminal width from which all columns fit."""

_STEP_MARKS = {
    StepState.WAITING: ("·", "dim"),
    StepState.DONE: ("✓", "bold green"),
    StepState.FAILED: ("✗", "bold red"),
}
_NODE_STYLES = {
    NodeState.STARTING: "yellow",
    NodeState.UP: "green",
    NodeState.CATCHING_UP: "yellow",
    NodeState.KILLED: "bold red",
    NodeState.ENDED: "bold red",
}


class LiveView:
    """Draws the demo on a terminal."""

    def __init__(self, headline: str, console: Console | None = None) -> None:
        self._console = console or Console(highlight=False)
        self._headline = headline
        self._spinner = Spinner("dots", style="cyan")

    @asynccontextmanager
    async def display_board(self, board: Board, *, steps: bool = True) -> AsyncIterator[None]:
        """Redraw the board until the block exits. The last frame stays on screen."""
        with Live(console=self._console, auto_refresh=False) as live:
            painter = asyncio.create_task(self._redraw_forever(live, board, steps))
            try:
                yield
            finally:
                painter.cancel()
                await asyncio.gather(painter, return_exceptions=True)
                live.update(self._render_frame(board, steps, whole=True), refresh=True)

    async def report_step(self, step: StoryStep) -> None:  # noqa: ARG002 - the frame shows it
        """Pause so that the user can see the finished step."""
        await asyncio.sleep(STEP_DISPLAY_TIME)

    def print_summary(self, board: Board) -> None:
        """Print the convergence times, the totals and the verdict."""
        steps = board.timed_steps()
        times = _new_table()
        times.add_column("converged after")
        for step in steps:
            times.add_column(step.name, justify="right")
        for node in board.rows:
            cells = (format_duration(step.agreed[node]) if node in step.agreed else "-" for step in steps)
            times.add_row(node, *cells)
        totals = Table.grid(padding=(0, 2))
        for name, text in board.format_totals().items():
            totals.add_row(Text(name, style="dim"), text)
        problems = board.list_problems()
        mark, style = _STEP_MARKS[StepState.FAILED if problems else StepState.DONE]
        self._console.print()
        self._console.print(times)
        self._console.print()
        self._console.print(totals)
        self._console.print()
        self._console.print(Text(f"{mark} {board.format_verdict()}", style=style))

    async def _redraw_forever(self, live: Live, board: Board, steps: bool) -> None:
        while True:
            live.update(self._render_frame(board, steps), refresh=True)
            await asyncio.sleep(FRAME_INTERVAL)

    def _render_frame(self, board: Board, steps: bool, *, whole: bool = False) -> RenderableType:
        parts: list[RenderableType] = []
        if steps:
            parts += [Text(self._headline, style="bold"), "", self._render_steps(board), ""]
        above = len(board.steps) + 4 + len(self._headline) // self._console.width if steps else 0
        room = len(board.rows) if whole else max(3, self._console.height - above - 3)
        current = [step for step in board.steps if step.progress is not StepState.WAITING][-1:] if steps else []
        parts.append(self._render_nodes(board, current, room))
        return Group(*parts)

    def _render_steps(self, board: Board) -> Table:
        grid = Table.grid(padding=(0, 2, 0, 0))
        grid.add_column(width=1)
        grid.add_column(no_wrap=True)
        # Wide enough for all later values, so that the layout does not shift.
        grid.add_column(min_width=min(45, self._console.width - 36))
        grid.add_column(justify="right", no_wrap=True, min_width=6)
        for step in board.steps:
            if step.progress is StepState.RUNNING:
                grid.add_row(self._spinner, Text(step.title, style="bold"), _render_progress(step), "")
                continue
            mark, style = _STEP_MARKS[step.progress]
            title = Text(step.title, style="dim" if step.progress is StepState.WAITING else "")
            took = format_duration(step.seconds) if step.seconds else ""
            grid.add_row(
                Text(mark, style=style),
                title,
                Text(step.outcome, style="red" if step.problems else ""),
                Text(took, style="dim"),
            )
        return grid

    def _render_nodes(self, board: Board, current: list[StoryStep], room: int) -> Table:
        wide = self._console.width >= WIDE_TERMINAL_COLUMNS
        table = _new_table()
        table.add_column("node")
        table.add_column("status", min_width=13)
        if wide:
            table.add_column("client address", min_width=15)
        table.add_column("records", justify="right")
        table.add_column("fingerprint", min_width=16 if wide else 8)
        table.add_column("counter", justify="right")
        table.add_column("last round", min_width=13)
        table.add_column("in sync", justify="right", min_width=8)
        leading = board.majority_state()
        rows = list(board.rows.values())
        shown = rows if len(rows) <= room else rows[: room - 1]
        agreed = current[0].agreed if current else {}
        for row in shown:
            table.add_row(*_render_cells(row, leading, agreed, wide=wide))
        if len(shown) < len(rows):
            table.add_row("...", Text(f"{len(rows) - len(shown)} more", style="dim"))
        return table


def _new_table() -> Table:
    return Table(box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0), show_edge=False, pad_edge=False, header_style="bold")


def _render_progress(step: StoryStep) -> RenderableType:
    if step.detail or not step.total:
        return Text(step.detail, style="yellow")
    bar = Table.grid(padding=(0, 1, 0, 0))
    bar.add_row(ProgressBar(step.total, step.done, width=20), Text(f"{step.done:,} of {step.total:,}", style="dim"))
    return bar


def _render_cells(row: NodeRow, leading: ReplicaState | None, agreed: Mapping[str, float], *, wide: bool) -> list[Text]:
    status = row.status
    agrees = status is not None and ReplicaState.from_status(status) == leading
    style = "green" if agrees else "yellow"
    address = [Text(row.address, style="dim")] if wide else []
    life = Text(f"● {row.life}", style=_NODE_STYLES[row.life])
    if status is None:
        return [Text(row.node, style="bold"), life, *address, *(Text("-", style="dim") for _ in range(5))]
    last = "none yet"
    if status.last_round_age_seconds is not None:
        last = f"{status.last_round_age_seconds:.1f} s, {status.last_round_peer}"
    since = format_duration(agreed[row.node]) if row.node in agreed else "yes"
    return [
        Text(row.node, style="bold"),
        life,
        *address,
        Text(f"{status.records:,}", style=style),
        Text(status.fingerprint if wide else status.fingerprint[:8], style=style),
        Text(f"{row.counter:,}", style=style),
        Text(last, style="dim"),
        Text(since if agrees else "...", style=style),
    ]
