"""The file that `gossip-grpc template` writes: its atomic replacement, and the commands before and after."""

import errno
import os
import secrets
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from gossip_grpc.cli.exits import warn
from gossip_grpc.cli.template_rendering import TemplateError
from gossip_grpc.common import paths
from gossip_grpc.common.platforms.children import split_command
from gossip_grpc.common.platforms.file_limit import inherited_file_limit
from gossip_grpc.common.platforms.files import open_descriptor, sync_descriptor
from gossip_grpc.common.platforms.permissions import copy_permissions
from gossip_grpc.process.runtime.commands import CommandError, CommandRun

COMMAND_TIMEOUT = 300.0
"""Seconds that a command may run. By default systemd allows a service 180 s to restart."""


class OutputFile:
    """The rendered file.

    Args:
        check: a command that must accept the new content; None for no check.
        command: a command to run after each change; None for no command.
        raise_if_stopped: called while a command runs. Its exception stops the command.
    """

    def __init__(
        self, path: Path, check: str | None, command: str | None, raise_if_stopped: Callable[[], None] = lambda: None
    ) -> None:
        self._raise_if_stopped = raise_if_stopped
        self._path = path
        self._check = check
        self._command = command

    def has_content(self, text: str) -> bool:
        """Whether the file is readable and has this content, or does not exist and is about to get it."""
        try:
            return not paths.exists(self._path) or self._path.read_bytes() == text.encode()
        except OSError:
            return False

    def write(self, text: str) -> None:
        """Replace the file if its content differs.

        Raises:
            TemplateError: the file was not replaced, or the command failed.
        """
        content = text.encode()
        try:
            path = Path(os.path.realpath(self._path))  # keeps a symlink intact
            # This marker exists from before a change until the command succeeds, so a crash cannot skip the command.
            pending = path.with_name(f".{path.name}.pending")
            if not paths.exists(path) or path.read_bytes() != content:
                self._replace_file(path, content, pending)
        except OSError as error:
            raise TemplateError(f"{self._path}: {error.strerror}; keeping the old file") from None
        if self._command and os.path.lexists(pending):
            self._run_command(self._command, "")
            try:
                pending.unlink(missing_ok=True)
            except OSError as error:  # a TemplateError would rerun the command every second
                warn(f"{pending} cannot be removed: {error.strerror}")

    def _replace_file(self, path: Path, content: bytes, pending: Path) -> None:
        name = str(path.with_name(f".{path.name}.{secrets.token_hex(4)}"))
        # A new file gets the usual permissions from the umask or the directory's default ACL.
        number = open_descriptor(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if paths.exists(path) else 0o666)
        try:
            with os.fdopen(number, "wb") as file:
                file.write(content)
                file.flush()
                sync_descriptor(number)
                if paths.exists(path):
                    copy_permissions(path, number)
            if self._check:
                self._run_command(self._check, name)
            if self._command:
                with suppress(FileExistsError):
                    pending.touch(exist_ok=False)
            try:
                Path(name).replace(path)
            except OSError as error:
                if error.errno != errno.EBUSY:
                    raise
                path.write_bytes(content)  # the file is a bind mount, like /etc/hosts in a container
        finally:
            Path(name).unlink(missing_ok=True)

    @inherited_file_limit()
    def _run_command(self, command: str, path: str) -> None:
        words = [word.replace("{}", path) if path else word for word in split_command(command)]
        stays = "; keeping the old file" if path else ""
        try:
            CommandRun(words, is_silent=False).check_result(repr(command), COMMAND_TIMEOUT, self._raise_if_stopped)
        except CommandError as error:
            raise TemplateError(f"{error}{stays}") from None
