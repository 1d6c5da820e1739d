"""The exit codes of the commands, and their errors and warnings on stderr."""

import os
import sys
from pathlib import Path
from typing import NoReturn

import click

from gossip_grpc.common import parsing

PROGRAM = "gossip-grpc"

EXIT_NOT_FOUND, EXIT_USAGE, EXIT_UNAVAILABLE, EXIT_FAILURE, EXIT_RATE_LIMITED = 1, 2, 3, 4, 5
EXIT_INCOMPLETE, EXIT_CONDITION_FAILED, EXIT_LOCK_LOST = 6, 7, 8
INTERRUPTED, EXIT_BROKEN_PIPE = 128 + 2, 128 + 13
"""The exit codes that shells report for a process killed by SIGINT and by SIGPIPE."""


def fail(*messages: str, code: int = EXIT_FAILURE) -> NoReturn:
    """Print each message as one error line, and exit."""
    for message in messages:
        line = " ".join(part.strip(" ") for part in message.strip().split("\n"))  # other spaces may be in a quoted name
        click.echo(f"Error: {parsing.escape_controls(line)}", err=True)
    raise click.exceptions.Exit(code)


def warn(message: str) -> None:
    """Print a warning on stderr. The command continues."""
    click.echo(f"Warning: {parsing.escape_controls(message)}", err=True)


def warn_about_sync(problem: str) -> None:
    """Warn that the node has not synced with its cluster since it started."""
    warn(f"the node {problem}, so the result may lack the cluster's data")


def is_stdout_target(file: Path) -> bool:
    """Return whether an output FILE is `-`. Exit if stdout is a terminal, because the output is binary."""
    if file != Path("-"):
        return False
    if sys.stdout.isatty():
        fail(
            "cannot write binary data to a terminal. Redirect standard output with | or >, or name a file",
            code=EXIT_USAGE,
        )
    return True


def discard_output() -> None:
    """Discard buffered output, which Python would otherwise flush at exit and report a second error."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, (sys.__stdout__ or sys.stdout).fileno())
    os.close(nowhere)
