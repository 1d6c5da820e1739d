"""Reads the value or payload of a write from the command line."""

import sys
from typing import IO

import click

from gossip_grpc.common import input_files


def read_content(given: str | None, file: IO[bytes] | None, name: str) -> str | bytes:
    """Read the data to send from a file, from the argument called `name`, or from stdin if that argument is `-`."""
    if (given is None) == (file is None):
        raise click.UsageError(f"Give either {name} or --file PATH.")
    if file is not None:
        return input_files.read_bytes(file, name)
    if given != "-":
        return str(given)
    try:
        return input_files.read_bytes(sys.stdin.buffer, name).decode()
    except UnicodeDecodeError as error:
        raise click.UsageError("Standard input is not UTF-8; write it as bytes with `--file -`.") from error


def count_bytes(value: str | bytes) -> int:
    """Return the size of a value as a node's limits count it."""
    return len(value.encode() if isinstance(value, str) else value)


def decode_if_text(content: bytes) -> str | bytes:
    """Choose the type of a value from a source that has only bytes: text if it is valid UTF-8."""
    try:
        return content.decode()
    except UnicodeDecodeError:
        return content
