"""Extends click's commands and groups: lazy loading, suggestions, and one error line for each failure."""

import os
import re
import sys
from collections import deque
from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from inspect import cleandoc
from typing import Any

import click

from gossip_grpc.cli.exits import (
    EXIT_BROKEN_PIPE,
    EXIT_CONDITION_FAILED,
    EXIT_FAILURE,
    EXIT_LOCK_LOST,
    EXIT_NOT_FOUND,
    EXIT_UNAVAILABLE,
    EXIT_USAGE,
    INTERRUPTED,
    PROGRAM,
    discard_output,
    fail,
)
from gossip_grpc.cli.parameter_types import EMPTY_ARGUMENT
from gossip_grpc.common import parsing
from gossip_grpc.common.platforms.terminal import is_broken_pipe
from gossip_grpc.errors import (
    ConditionFailedError,
    ConfigError,
    DeadlineError,
    GossipError,
    InvalidArgumentError,
    KeyNotFoundError,
    LockHeldError,
    LockLostError,
    MemberNotFoundError,
    SessionLostError,
    UnavailableError,
)
lazy from gossip_grpc.cli import hints

_EXIT_CODES: dict[type[GossipError], int] = {
    KeyNotFoundError: EXIT_NOT_FOUND,
    MemberNotFoundError: EXIT_NOT_FOUND,
    InvalidArgumentError: EXIT_USAGE,
    UnavailableError: EXIT_UNAVAILABLE,
    DeadlineError: EXIT_UNAVAILABLE,
    ConditionFailedError: EXIT_CONDITION_FAILED,
    LockHeldError: EXIT_CONDITION_FAILED,
    LockLostError: EXIT_LOCK_LOST,
}
_ADVICE: dict[type[GossipError], str] = {
    UnavailableError: " start one with `gossip-grpc node`, or pass another --address",
    DeadlineError: " (--address, --timeout)",
}
"""Hints for errors that did not come from a node."""

_MAY_BE_EMPTY = frozenset({"value", "payload", "elements", "zone_of_members"})
"""The parameters for which an empty text is data, or selects something other than everything."""

_NEGATIVE_NUMBER = re.compile(r"-\.?\d")


def _keep_examples(text: str | None) -> str:
    """Mark paragraphs with indented lines as preformatted, because click would otherwise rewrap them."""
    return re.sub(r"(?m)(?:\A|(?<=\n\n))(?=\S.*\n +\S)", "\b\n", cleandoc(text or ""))


class Command(click.Command):
    """A command that accepts negative numbers as arguments.

    An unknown option is still an error, which suggests `--` if the user may have meant an argument.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.help = _keep_examples(self.help)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Move the arguments after the options, so that click mistakes none of them for an option."""
        with_value = {
            name: option
            for option in self.get_params(ctx)
            if isinstance(option, click.Option) and not option.is_flag and not option.count
            for name in option.opts
        }
        options: list[str] = []
        arguments: list[str] = []
        rest = deque(args)
        while rest:
            arg = rest.popleft()
            if arg == "--":
                arguments.extend(rest)
                break
            if len(arg) > 1 and arg.startswith("-") and not _NEGATIVE_NUMBER.match(arg):
                options.append(arg)
                if arg not in with_value:
                    continue
                if with_value[arg].flag_value == "on" and (not rest or rest[0].startswith("-")):
                    options.append("on")  # a boolean flag whose value is optional
                elif len(rest) >= with_value[arg].nargs:
                    options += [rest.popleft() for _ in range(with_value[arg].nargs)]
                else:
                    return super().parse_args(ctx, options)  # which reports the error
            else:
                arguments.append(arg)
        try:
            _reject_empty_arguments(ctx, [*options, "--", *arguments])
            return super().parse_args(ctx, [*options, "--", *arguments])
        except click.NoSuchOption as error:
            raise _explain_option(ctx, error.option_name, options) from None


def _reject_empty_arguments(ctx: click.Context, args: list[str]) -> None:
    """Reject an empty name or selector. It usually comes from an unset shell variable, and must never mean "all".

    This concerns the commands that read a cluster's data. The flags of a node have the rules of its settings.
    """
    if "" not in args and not any(arg.endswith("=") for arg in args):
        return
    if not any(parameter.name == "address" for parameter in ctx.command.params) and ctx.command.name != "inspect":
        return
    given, _, _ = ctx.command.make_parser(ctx).parse_args(list(args))
    for parameter in ctx.command.params:
        name = str(parameter.name)
        if not parameter.expose_value or name in _MAY_BE_EMPTY:
            continue
        words = found if isinstance(found := given.get(name), list | tuple) else [found]
        if "" in (words[:1] if name == "command" else words):  # the arguments of a user's command are its own
            raise click.BadParameter(EMPTY_ARGUMENT, ctx, parameter)


def _name_command(ctx: click.Context) -> str:
    """Return the words of the running command without the program, such as "kv get"."""
    return f"{_name_command(ctx.parent)} {ctx.info_name}".lstrip() if ctx.parent else ""


def _explain_option(ctx: click.Context, name: str, args: list[str]) -> click.NoSuchOption:
    """Build the error for an unknown option. Of `-format`, click reports only the first unknown letter."""
    parameters = ctx.command.get_params(ctx)
    options = [option for one in parameters if isinstance(one, click.Option) for option in one.opts]
    given = (arg.partition("=")[0] for arg in args if arg not in options)
    name = next((arg for arg in given if re.match(r"-\w", arg) and name[1:] in arg), name)
    arguments = [one.name for one in parameters if isinstance(one, click.Argument) and one.name]
    if suggestions := hints.suggest_options(_name_command(ctx), name, options):
        hint = f"; {hints.format_question(suggestions)}"
    else:
        hint = f"; to pass it as {arguments[-1].upper()}, write: -- {name}" if arguments else ""
    return click.NoSuchOption(name, f"No such option {name!r} (see CHANGELOG.md for removed ones){hint}", ctx=ctx)


class CommandGroup(click.Group):
    """A group whose subcommands are `Command`s, and that suggests a similar name for an unknown one.

    Args:
        elsewhere: name -> module, for the commands that are imported only when they are used or listed.
    """

    command_class = Command

    def __init__(self, *args: Any, elsewhere: Mapping[str, str] | None = None, **options: Any) -> None:
        super().__init__(*args, **options)
        self.help = _keep_examples(self.help)
        self._elsewhere = elsewhere or {}

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted({*super().list_commands(ctx), *self._elsewhere})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in self._elsewhere:
            self.add_command(getattr(import_module(self._elsewhere[cmd_name]), cmd_name.replace("-", "_")))
        return super().get_command(ctx, cmd_name)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            _reject_empty_arguments(ctx, args)
            return super().parse_args(ctx, list(args))
        except click.NoSuchOption as error:
            raise _explain_option(ctx, error.option_name, args) from None

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find a subcommand, treat `help X` as `X --help`, and suggest a name for an unknown command."""
        name = args[0]
        if name == "help" and self.get_command(ctx, name) is None:
            if len(args) == 1:
                click.echo(ctx.get_help())
                ctx.exit()
            return self.resolve_command(ctx, [*args[1:], "--help"])
        if self.get_command(ctx, name) is None and not name.startswith("-") and not ctx.resilient_parsing:
            group, names = _name_command(ctx), self.list_commands(ctx)
            near = hints.translate_command(group, name) or self.suggest(ctx, name) or hints.suggest_names(name, names)
            hint = hints.format_question(near) if near else f"the commands are {', '.join(names)}"
            if other := hints.OTHER_USES.get(group):
                hint += f"{'' if near else '.'} {other}"
            ctx.fail(f"No such command {name!r}; {hint}")
        return super().resolve_command(ctx, args)

    def suggest(self, ctx: click.Context, name: str) -> list[str]:  # noqa: ARG002 - subclasses use it
        """Return the commands that an unknown name may mean, the most likely first."""
        return []

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands without truncating their summaries."""
        commands = [(name, self.get_command(ctx, name)) for name in self.list_commands(ctx)]
        with formatter.section("Commands"):
            formatter.write_dl(
                [(name, command.get_short_help_str(limit=1_000)) for name, command in commands if command]
            )


class LazyGroup(CommandGroup):
    """A group that imports a command only when it is used.

    Args:
        lazy: name -> (module:attribute, one line of help). A command does not exist if its module is missing.
        sections: heading -> the commands that the help lists under it.
    """

    def __init__(
        self,
        *args: Any,
        lazy: Mapping[str, tuple[str, str]],
        sections: Mapping[str, tuple[str, ...]] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(*args, **options)
        self._lazy = lazy
        self._sections = sections or {}

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 - click's signature
        """The names in the order of the table."""
        return [name for name, (place, _) in self._lazy.items() if find_spec(place.partition(":")[0])]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002 - click's signature
        """Imports the command; None if it does not exist."""
        # Not `list_commands`, which imports the parent package of every command.
        if cmd_name not in self._lazy or not find_spec(self._lazy[cmd_name][0].partition(":")[0]):
            return None
        module, _, attribute = self._lazy[cmd_name][0].partition(":")
        command = getattr(import_module(module), attribute)
        assert isinstance(command, click.Command)  # noqa: S101 - the table is ours
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the commands from the table, without importing any."""
        available = self.list_commands(ctx)
        width = max(map(len, available), default=0)  # aligns the summaries of all sections
        others = tuple(name for name in available if not any(name in names for names in self._sections.values()))
        sections = {**self._sections, "Other commands" if self._sections else "Commands": others}
        for heading, names in sections.items():
            if rows := [(name.ljust(width), self._lazy[name][1]) for name in names if name in available]:
                with formatter.section(heading):
                    formatter.write_dl(rows)


class RootGroup(LazyGroup):
    """The top-level group. It turns every failure into one error line and an exit code.

    Args:
        first_steps: command line -> purpose. The help ends with them, because its start scrolls off the screen.
    """

    def __init__(self, *args: Any, first_steps: Mapping[str, str], **options: Any) -> None:
        super().__init__(*args, **options)
        self._first_steps = first_steps

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_epilog(ctx, formatter)
        with formatter.section("Getting started"):
            formatter.write_dl([(f"{PROGRAM} {line}", text) for line, text in self._first_steps.items()], col_max=40)

    def suggest(self, ctx: click.Context, name: str) -> list[str]:
        """Suggest subcommands of the same name, such as `kv get` for `get`."""
        groups = {each: self.get_command(ctx, each) for each in self.list_commands(ctx)}
        found = [
            each
            for each, group in groups.items()
            if isinstance(group, click.Group) and name.lower() in group.list_commands(ctx)
        ]
        return [f"{group} {name.lower()}" for group in found]

    def main(self, *args: Any, **extra: Any) -> Any:
        # GOSSIP_DATA_DIR keeps its quotes, because they may be part of the name of an existing directory.
        for name in [each for each in os.environ if each.startswith("GOSSIP_") and each != "GOSSIP_DATA_DIR"]:
            os.environ[name] = parsing.unquote(os.environ[name])
        try:
            return super().main(*args, **extra)
        except OSError as error:
            problem = f"{error.filename or 'output'}: {(error.strerror or str(error)).lower()}"
            click.echo(f"Error: {parsing.escape_controls(problem)}", err=True)
            discard_output()
            sys.exit(EXIT_FAILURE)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except SessionLostError as error:  # the client's advice does not apply: the session ends with the command
            if error.may_have_taken_effect:  # the wait of --copies
                fail(str(error))
            lost = error.metadata.get("lost", "")[:200]
            fail(f"writes of the session were lost with their node ({lost}); nothing was done. Retry without --session")
        except GossipError as error:
            advice = _ADVICE.get(type(error), "") if error.reason is None else ""
            if isinstance(error, UnavailableError) and not error.was_refused:  # starting a node would not help
                advice = ""
            mark = ";" if isinstance(error, UnavailableError) and advice and not str(error).endswith("?") else ""
            fail(f"{error}{mark}{advice}", code=_EXIT_CODES.get(type(error), EXIT_FAILURE))
        except ConfigError as error:
            fail(str(error), code=EXIT_USAGE)
        except KeyboardInterrupt:
            ctx.exit(INTERRUPTED)
        except OSError as error:
            if not is_broken_pipe(error):
                raise
            discard_output()
            ctx.exit(EXIT_BROKEN_PIPE)
