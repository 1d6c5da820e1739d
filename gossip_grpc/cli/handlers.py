"""`members handle` and `event handle`, which run a command for each event, and what they share with `query respond`."""

import json
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from functools import partial
from itertools import chain
from typing import Any

import click

from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.exits import warn
from gossip_grpc.cli.long_running import handle_signal, system_service
from gossip_grpc.cli.options import SharedOptions, combine_options, node_options
from gossip_grpc.cli.parameter_types import EMPTY_ARGUMENT, WAIT_DURATION, CaseInsensitiveChoice
from gossip_grpc.common.platforms.file_limit import inherited_file_limit
from gossip_grpc.common.platforms.signals import TERMINATE_SIGNALS
from gossip_grpc.errors import DeadlineError, GossipError, UnavailableError
from gossip_grpc.process.runtime.commands import CommandError, CommandRun, command_environment, stop_commands
lazy from gossip_grpc.client import MemberEvent, SubscriptionEvent
lazy from gossip_grpc.client.membership import MemberTransitions
lazy from gossip_grpc.process.config.rules import Tags

RETRY_INTERVAL = 0.5
"""Seconds between attempts to reach the node at the start."""


def parse_tag_pairs(ctx: click.Context, parameter: click.Parameter, given: tuple[str, ...]) -> dict[str, str]:
    """Parse NAME=VALUE arguments."""
    if not given:
        return {}
    if not all(map(str.strip, given)):
        raise click.BadParameter(EMPTY_ARGUMENT, ctx, parameter)
    try:
        return Tags().from_flags(given)
    except ValueError as error:
        raise click.BadParameter(str(error), ctx, parameter) from None


def tag_option[F: Callable[..., Any]](text: str) -> Callable[[F], F]:
    """Add a repeatable `--tag NAME=VALUE` with this help text."""
    return click.option("--tag", "tags", metavar="NAME=VALUE", multiple=True, callback=parse_tag_pairs, help=text)


command_argument = click.argument("command", nargs=-1, required=True, metavar="-- COMMAND...")

retry_option = click.option("--retry", is_flag=True, help="Keep retrying if no node responds at the start.")

_handler_options = combine_options(
    click.option(
        "--command-timeout",
        type=WAIT_DURATION,
        default="30s",
        show_default=True,
        help="Send SIGTERM to a command and its children after this time, and SIGKILL 5 s later.",
    ),
    click.option("--gaps", is_flag=True, help="Also run the command, with GOSSIP_EVENT=gap, if events may be lost."),
    retry_option,
    command_argument,
    node_options(),
)


def _encode_variable(text: str) -> str:
    """Make a command receive a text as UTF-8, like its payload, whatever this process's locale can encode."""
    return os.fsdecode(text.replace("\0", "\\0").encode())


class HandlerCommand:
    """A user's command. Data reaches it only through its standard input and its environment."""

    def __init__(self, arguments: Sequence[str], notify_supervisor: Callable[[], None]) -> None:
        self._arguments = arguments
        self._notify_supervisor = notify_supervisor
        self._environ = command_environment()
        self._running: set[CommandRun] = set()
        self._is_stopping = False

    def report_ready(self, message: str) -> None:
        """Tell the user and the supervisor that nothing is missed from now on."""
        click.echo(message, err=True)
        self._notify_supervisor()

    def run(self, data: str | bytes, variables: Mapping[str, str], seconds: float, max_output: int = 0) -> str | bytes:
        """Run the command, and return its output if `max_output` is set. Raises CommandError if it fails."""
        run = CommandRun(
            self._arguments,
            is_silent=False,
            environ=self._environ | {name: _encode_variable(text) for name, text in variables.items()},
            stdin=data.encode() if isinstance(data, str) else data,
            max_output=max_output,
        )
        self._running.add(run)
        try:
            if self._is_stopping:  # a responder's thread can get here after `stop_running`
                run.terminate()
            return run.check_result(self._arguments[0], seconds)
        except SystemExit, KeyboardInterrupt:
            self._report_interruption()
            raise
        finally:
            if max_output and run.is_alive():
                run.join()  # a daemon may have inherited the pipe, and must keep counting as a running handler
            self._running.discard(run)

    def run_for_event(self, kind: str, data: str | bytes, variables: Mapping[str, str], seconds: float) -> None:
        """Run the command. A failure is only a warning, and is not retried."""
        try:
            self.run(data, {"GOSSIP_EVENT": kind, **variables}, seconds)
        except CommandError as error:
            warn(f"{kind} {next(iter(variables.values()), 'report')}: {error}")

    def report_gap(self, cause: str, seconds: float, *, runs_command: bool) -> None:
        """Report that events may have been lost."""
        warn(f"there is a gap in the stream, so events may have been lost: {cause}")
        if runs_command:
            self.run_for_event("gap", "", {}, seconds)

    def stop_running(self) -> None:
        """Stop the running commands, because nothing would enforce their timeouts after this process exits."""
        self._is_stopping = True
        if runs := self._running.copy():
            self._report_interruption()
            stop_commands(runs)

    def _report_interruption(self) -> None:
        warn(f"{self._arguments[0]} was interrupted, because this process is stopping")


@contextmanager
def handler_process(arguments: Sequence[str]) -> Iterator[HandlerCommand]:
    """Set up a process that runs a user's command until it is stopped."""
    if shutil.which(arguments[0]) is None:
        raise click.UsageError(
            f"{arguments[0]!r} is not an executable. COMMAND runs without a shell; to use one, write: -- sh -c '...'"
        )
    with system_service() as notify_supervisor, inherited_file_limit(), ExitStack() as stack:
        handler = HandlerCommand(arguments, notify_supervisor)
        stack.callback(handler.stop_running)
        for number in TERMINATE_SIGNALS:
            handle_signal(stack, number, lambda _: sys.exit())
        yield handler


def connect_to_node[T](connect: Callable[[], T], *, retry: bool) -> T:
    """Return the result of `connect`. With `retry`, call it until a node responds."""
    has_warned = False
    while True:
        try:
            return connect()
        except (UnavailableError, DeadlineError) as error:
            if not retry:
                raise
            if not has_warned:
                warn(f"retrying until a node responds: {error}")
            has_warned = True
        time.sleep(RETRY_INTERVAL)


def _open_stream[T](create_stream: Callable[[], Iterator[T]], *, retry: bool) -> Iterator[T]:
    """Wait for the first event of a stream, after which it reconnects by itself. Return all its events."""

    def connect() -> Iterator[T]:
        events = create_stream()
        return chain([next(events)], events)

    return connect_to_node(connect, retry=retry)


def _report_state(handler: HandlerCommand, event: MemberEvent | SubscriptionEvent) -> None:
    if event.sync is not None and event.sync.problem:
        warn(f"the node {event.sync.problem}")
    if event.kind == "current":
        handler.report_ready("waiting for events")


@click.command("handle", cls=Command)
@click.option(
    "--kind",
    "kinds",
    type=CaseInsensitiveChoice(["join", "leave", "dead", "update"]),
    multiple=True,
    help="Only events of this kind; repeatable.",
)
@tag_option("Only members that have this tag, or had it before an update; repeatable.")
@_handler_options
@click.pass_obj
def handle_members(
    settings: SharedOptions,
    kinds: tuple[str, ...],
    tags: dict[str, str],
    command_timeout: float,
    gaps: bool,
    retry: bool,
    command: tuple[str, ...],
) -> None:
    """Run COMMAND when a member joins, leaves, dies or is updated, until Ctrl-C.

    Commands run one at a time, in order, and without a shell. Each receives the member as JSON on standard input, and
    the variables GOSSIP_EVENT (join, leave, dead or update), GOSSIP_MEMBER and GOSSIP_MEMBER_ADDRESS. An update is a
    change of the member's tags, addresses, zone or version.

    After a gap in the stream, such as a failover, COMMAND runs for each difference in the member list.

    Examples:
      gossip-grpc members handle -- sh -c 'echo "$GOSSIP_MEMBER: $GOSSIP_EVENT"'
      gossip-grpc members handle --kind dead --tag role=db -- ./page-on-call
    """
    transitions = MemberTransitions(tags)
    with handler_process(command) as handler, settings.client() as client:
        for event in _open_stream(partial(client.watch, report_sync=True), retry=retry):
            _report_state(handler, event)
            if event.kind == "reset":
                handler.report_gap(event.cause, command_timeout, runs_command=gaps)
            for kind, member in transitions.on_event(event):
                if not kinds or kind in kinds:
                    variables = {"GOSSIP_MEMBER": member.node_id, "GOSSIP_MEMBER_ADDRESS": member.peer_address}
                    handler.run_for_event(kind, json.dumps(asdict(member)) + "\n", variables, command_timeout)


@click.command("handle", cls=Command)
@click.option(
    "--topic", "topics", metavar="TOPIC", multiple=True, required=True, help="A topic, or a prefix and *; repeatable."
)
@tag_option("Only events that were published on a member with this tag; repeatable.")
@_handler_options
@click.pass_obj
def handle_events(
    settings: SharedOptions,
    topics: tuple[str, ...],
    tags: dict[str, str],
    command_timeout: float,
    gaps: bool,
    retry: bool,
    command: tuple[str, ...],
) -> None:
    """Run COMMAND for each published event, until Ctrl-C.

    Commands run one at a time, in order, and without a shell. Each receives the payload on standard input, and the
    variables GOSSIP_EVENT (event), GOSSIP_TOPIC and GOSSIP_MEMBER, the node on which the event was published.

    Examples:
      gossip-grpc event handle --topic deploys/web -- ./deploy
      gossip-grpc event handle --topic 'cache/*' --gaps -- ./flush-cache
    """
    with handler_process(command) as handler, settings.client() as client:
        for received in _open_stream(partial(client.event.subscribe, *topics, report_sync=True), retry=retry):
            _report_state(handler, received)
            if received.reset_cause == "events_may_be_lost":
                handler.report_gap(received.cause, command_timeout, runs_command=gaps)
            if (event := received.event) is None:
                continue
            publisher = event.dot.origin.node_id
            try:
                is_wanted = not tags or tags.items() <= client.explain(publisher).member.tags.items()
            except GossipError as error:
                handler.report_gap(f"the tags of {publisher} are unknown ({error})", command_timeout, runs_command=gaps)
                continue
            if is_wanted:
                variables = {"GOSSIP_TOPIC": event.topic, "GOSSIP_MEMBER": publisher}
                handler.run_for_event("event", event.payload, variables, command_timeout)
