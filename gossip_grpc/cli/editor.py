"""Lets the user change a value in an editor, for `kv edit`. The temporary file is either removed or named."""

import os
import shutil
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from gossip_grpc.cli.termination import on_termination
from gossip_grpc.common.platforms.children import DEFAULT_EDITOR, quote_argument, run_interactive
from gossip_grpc.errors import GossipError, Reason


@contextmanager
def edit_value(key: str, before: str | bytes, *, is_exact: bool) -> Iterator[str | bytes]:
    """Yield the edited value, which has the type of `before`. Unless the block succeeds, a changed file stays.

    Args:
        is_exact: whether to keep a final newline that the value did not have.
    """
    original = before.encode() if isinstance(before, str) else before
    folder = Path(tempfile.mkdtemp(prefix="gossip-grpc-edit-"))  # private, because the value may be a secret
    path = folder / f"value{_find_suffix(key)}"

    def abandon() -> None:
        with suppress(OSError):
            if _remove_added_newline(path.read_bytes(), original) != original:
                click.echo(f"Your version is in {path}", err=True)
                return
        shutil.rmtree(folder, ignore_errors=True)

    edited = original
    with on_termination(abandon):
        try:
            path.write_bytes(original)
            edited = _run_editor(path)
            edited = edited if is_exact else _remove_added_newline(edited, original)
            yield edited if isinstance(before, bytes) else _decode(edited, before)
        except BaseException as error:
            abandon()
            if isinstance(error, GossipError) and error.reason == Reason.NO_VOTERS:
                path.write_bytes(edited)
                source = ("--file", "-", "--", key) if isinstance(before, bytes) else ("--", key, "-")
                command = f"gossip-grpc kv put {' '.join(map(quote_argument, source))} < {quote_argument(str(path))}"
                click.echo(
                    f"To write it without the check, and without an expiry time, run this for the same node: {command}",
                    err=True,
                )
            raise
        shutil.rmtree(folder)


def _find_suffix(key: str) -> str:
    """Return the key's file extension, by which editors choose their syntax."""
    _, dot, suffix = key.rpartition(".")
    return f".{suffix}" if dot and suffix.isascii() and suffix.isalnum() and len(suffix) <= 10 else ""


def _run_editor(path: Path) -> bytes:
    # The variable is a command line, such as `code --wait`, as it is for git.
    editor = os.environ.get("VISUAL") or os.environ.get("EDITOR") or DEFAULT_EDITOR
    code = run_interactive(f"{editor} {quote_argument(str(path))}")
    if code in (-signal.SIGINT, 128 + signal.SIGINT):
        raise KeyboardInterrupt
    if code:
        raise click.UsageError(f"The editor {editor!r} has exited with {code}, so nothing was written. Check $EDITOR.")
    try:
        return path.read_bytes()
    except OSError as error:
        raise click.UsageError(f"The edited file cannot be read, so nothing was written: {error.strerror}.") from error


def _remove_added_newline(edited: bytes, original: bytes) -> bytes:
    """Most editors end the last line, which would silently break a password."""
    if original.endswith(b"\n"):
        return edited
    is_crlf = edited.endswith(b"\r\n") and not original.endswith(b"\r")
    return edited.removesuffix(b"\r\n" if is_crlf else b"\n")


def _decode(edited: bytes, before: str) -> str:
    try:
        return edited.decode("utf-8" if before.startswith("\ufeff") else "utf-8-sig")
    except UnicodeDecodeError as error:
        raise GossipError("the file is not UTF-8, so nothing was written") from error
