"""`gossip-grpc demo`: runs a cluster on this machine, displays it, and always stops it at the end."""

import asyncio
import random
import signal
import sys
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from pathlib import Path
from typing import Protocol

import click

from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.exits import fail
from gossip_grpc.cli.long_running import long_running
from gossip_grpc.common.platforms.signals import HANGUP_SIGNALS, STOP_SIGNALS, add_loop_handler, remove_loop_handler
from gossip_grpc.common.platforms.terminal import has_cursor_control
lazy from gossip_grpc.lab.commands.demo_live import LiveView
lazy from gossip_grpc.lab.commands.demo_plain import PlainView
lazy from gossip_grpc.lab.commands.demo_suggestions import suggest_commands
lazy from gossip_grpc.lab.demo.board import Board, StoryStep
lazy from gossip_grpc.lab.demo.nodes import NodeProcesses
lazy from gossip_grpc.lab.demo.services import ServiceList, load_services
lazy from gossip_grpc.lab.demo.story import Story

EXIT_DIVERGED = 1

_SIGNALS = (*STOP_SIGNALS, *HANGUP_SIGNALS)


@click.command(cls=Command)
@click.option("--nodes", type=click.IntRange(3, 20), default=5, show_default=True, help="Number of nodes.")
@click.option(
    "--services",
    type=click.Path(exists=True, dir_okay=False, readable=True, path_type=Path),
    metavar="FILE",
    help="Input data, in the format of services(5).  [default: /etc/services, or a bundled list]",
)
@click.option("--seed", type=int, help="Random seed for the writes and the killed node.  [default: random]")
@click.option("--keep", is_flag=True, help="Keep the cluster running at the end, until Ctrl-C.")
@long_running()
def demo(nodes: int, services: Path | None, seed: int | None, keep: bool) -> None:
    """Run a cluster on this machine and watch it.

    The demo starts each node as a separate process, and stores the entries of /etc/services as keys. It then increments
    a counter, deletes keys, and kills and restarts a node. After each step it checks that all nodes converge on the
    correct data.

    Exits with 0 if every check passed. Otherwise it lists the differences and exits with 1.

    Examples:
      gossip-grpc demo
      gossip-grpc demo --nodes 9 --keep
      gossip-grpc demo | cat
    """
    # Imported lazily, so that --help does not load gRPC.
    found = load_services(services)
    if not found.items:
        fail(f"{found.source}: no services found. Expected the format of services(5).", code=EXIT_DIVERGED)
    chosen = random.randrange(10_000) if seed is None else seed
    sys.exit(asyncio.run(_run_demo(nodes, found, chosen, keep)))


class _DemoView(Protocol):
    def display_board(self, board: Board, *, steps: bool = True) -> AbstractAsyncContextManager[None]: ...

    async def report_step(self, step: StoryStep) -> None: ...

    def print_summary(self, board: Board) -> None: ...


class SignalHandler:
    """Handles signals. The first stops the demo, or the cluster held by `--keep`. Later ones kill the nodes.

    Attributes:
        number: the signal that interrupted the demo.
        held: an event while `--keep` holds the cluster, else None. A signal is then a normal exit, and sets the event.
    """

    def __init__(self, cluster: NodeProcesses) -> None:
        self.number: signal.Signals | None = None
        self.held: asyncio.Event | None = None
        self._asked = False
        self._cluster = cluster
        self._task = asyncio.current_task()

    def on_signal(self, number: signal.Signals) -> None:
        """Handle one signal."""
        if self._asked:
            self._cluster.kill_all()
        elif self.held is not None:
            self.held.set()
        elif self._task is not None:
            self.number = number
            self._task.cancel()
        self._asked = True


@contextmanager
def _handle_signals(interruption: SignalHandler) -> Iterator[None]:
    loop = asyncio.get_running_loop()
    # A signal that was ignored at the start (nohup) stays ignored.
    taken = [number for number in _SIGNALS if signal.getsignal(number) != signal.SIG_IGN]
    for number in taken:
        add_loop_handler(loop, number, interruption.on_signal)
    try:
        yield
    finally:
        for number in taken:
            remove_loop_handler(loop, number)


async def _run_demo(nodes: int, services: ServiceList, seed: int, keep: bool) -> int:
    """Run the demo; returns the exit code."""
    cluster = NodeProcesses(nodes)
    interruption = SignalHandler(cluster)
    try:
        with _handle_signals(interruption):
            async with cluster:
                return await _run_story(cluster, services, seed, interruption if keep else None)
    except asyncio.CancelledError, OSError:
        # OSError: the terminal was closed, so output fails
        if interruption.number is None:
            raise
    with suppress(OSError):
        click.echo(f"{interruption.number.name}: stopped the demo and all its nodes", err=True)
    return 128 + interruption.number


async def _run_story(cluster: NodeProcesses, services: ServiceList, seed: int, keep: SignalHandler | None) -> int:
    view = _make_view(_format_headline(cluster, services, seed))
    story = Story(cluster, services, random.Random(seed), view.report_step)
    async with view.display_board(story.board):
        await story.run()
    view.print_summary(story.board)
    problems = story.board.list_problems()
    if problems:
        cluster.keep_logs = True
        click.echo("\n".join(f"  {line}" for problem in problems for line in problem.splitlines()))
        click.echo(f"The logs of the nodes are kept in {cluster.logs}")
    if keep:
        keep.held = asyncio.Event()
        running = {row.node: row.address for row in story.board.rows.values() if row.status is not None}
        for line in suggest_commands(cluster, running, story.expected):
            click.echo(line)
        await _hold_cluster(story, view, keep.held)
    elif sys.stdout.isatty():
        click.echo("To keep the cluster and its web UI open, run: gossip-grpc demo --keep")
    return EXIT_DIVERGED if problems else 0


async def _hold_cluster(story: Story, view: _DemoView, asked: asyncio.Event) -> None:
    """Keep the cluster running until the user stops it, or every node has left."""
    async with view.display_board(story.board, steps=False):
        tasks = [asyncio.create_task(story.refresh_board()), asyncio.create_task(asked.wait())]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


def _make_view(headline: str) -> _DemoView:
    """The live view if the terminal supports it, otherwise the plain view."""
    encoding = (getattr(sys.stdout, "encoding", None) or "").lower().replace("-", "")
    if has_cursor_control() and encoding == "utf8":
        return LiveView(headline)
    return PlainView(headline)


def _format_headline(cluster: NodeProcesses, services: ServiceList, seed: int) -> str:
    skipped = [f"{services.odd} malformed"] if services.odd else []
    skipped += [f"{services.repeated} duplicate"] if services.repeated else []
    count = services.odd + services.repeated
    note = f" ({' and '.join(skipped)} {'line' if count == 1 else 'lines'} skipped)" if skipped else ""
    items = f"{len(services.items):,} {'service' if len(services.items) == 1 else 'services'}"
    nodes = f"{len(cluster.names)} nodes ({cluster.cluster})"
    return f"gossip-grpc demo: {nodes}, {items} from {services.source}{note}, seed {seed}"
