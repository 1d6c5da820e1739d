"""The demo's plain view: one line per finished step, and a table at the end. No colours and no redrawing."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import click

from gossip_grpc.cli import show
from gossip_grpc.lab.demo.board import Board, StoryStep, format_duration


class PlainView:
    """Prints the demo as lines, for logs and pipes."""

    def __init__(self, headline: str) -> None:
        click.echo(headline)

    @asynccontextmanager
    async def display_board(self, board: Board, *, steps: bool = True) -> AsyncIterator[None]:  # noqa: ARG002 - as LiveView
        """Do nothing, since lines are printed as steps finish."""
        yield

    async def report_step(self, step: StoryStep) -> None:
        """Print one line with the step, its result, and each node's convergence time."""
        line = f"{step.progress:7} {step.title}"
        line += f": {step.outcome}" if step.outcome else ""
        line += f" ({format_duration(step.seconds)})"
        if step.agreed:
            line += (
                f"; converged after: {', '.join(f'{node} {format_duration(at)}' for node, at in step.agreed.items())}"
            )
        click.echo(line)

    def print_summary(self, board: Board) -> None:
        """Print the table of the nodes, the totals and the verdict."""
        steps = board.timed_steps()
        rows = (
            (
                row.node,
                row.life,
                f"{row.status.records:,}" if row.status else "",
                row.status.fingerprint if row.status else "",
                f"{row.counter:,}",
                *(format_duration(step.agreed[row.node]) if row.node in step.agreed else "" for step in steps),
            )
            for row in board.rows.values()
        )
        names = [step.name for step in steps]
        click.echo()
        show.print_table(
            ["node", "status", "records", "fingerprint", "counter", *names], rows, right=["records", "counter", *names]
        )
        click.echo()
        click.echo(", ".join(f"{name} {text}" for name, text in board.format_totals().items()))
        click.echo(board.format_verdict())
