"""Runs a user's command without a shell, for health checks, templates, handlers and responders."""

import errno
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import IO

from gossip_grpc.common.platforms import children
from gossip_grpc.common.platforms.environment import received_environment

MIN_PIPE_BYTES = 512
"""Input up to this size fits into every system's pipe, so writing it cannot block."""

STOP_GRACE = 5.0
"""Seconds between SIGTERM and SIGKILL. Docker and supervisord give this process itself 10 s."""

STOP_POLL_INTERVAL = 0.05
"""Seconds between checks whether a command and its children have exited."""

_SYSTEMD_VARIABLES = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "LISTEN_FDS", "LISTEN_FDNAMES", "LISTEN_PID")


def command_environment() -> dict[str, str]:
    """Return the environment without systemd's variables, so that a command cannot notify in this process's name."""
    return {name: value for name, value in received_environment().items() if name not in _SYSTEMD_VARIABLES}


class CommandError(Exception):
    """A command could not be run, or has failed. `output` is its captured output."""

    def __init__(self, message: str, output: str | bytes = "") -> None:
        super().__init__(message)
        self.output = output


# unsupervised: the caller awaits the result
class CommandRun(threading.Thread):
    """One run of a command. It uses a thread, because a hung disk can block both spawning and waiting indefinitely.

    The run begins with `start` or `check_result`, so that its owner can stop it from the first moment.

    Args:
        is_silent: whether to discard output that is not captured.
        environ: the environment; None for the one that this process has received.
        stdin: the command's input.
        max_output: capture standard output, and fail if it exceeds this many bytes. 0 captures nothing.
        captures_errors: whether to capture standard error with it.

    Attributes:
        code: resolves to the exit code.
        output: what was captured, once `code` has resolved.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        *,
        is_silent: bool = True,
        environ: Mapping[str, str] | None = None,
        stdin: bytes = b"",
        max_output: int = 0,
        captures_errors: bool = False,
    ) -> None:
        super().__init__(daemon=True)
        self.code: Future[int] = Future()
        self.code.set_running_or_notify_cancel()
        self._arguments = arguments
        self._environ = environ
        self._input = stdin
        self._max_output = max_output
        self._output_target = subprocess.PIPE if max_output else subprocess.DEVNULL if is_silent else None
        self._error_target = subprocess.STDOUT if captures_errors else None
        self.output = b""
        self._process: subprocess.Popen[bytes] | None = None
        self._has_begun = self._is_killed = self._is_terminated = False
        self._termination = threading.Lock()  # taken for good by the thread that sends SIGTERM

    def run(self) -> None:
        """The thread's body."""
        self._has_begun = True  # first, so that either a stop sees the run or the run sees the stop
        if self._must_stop():
            self.code.set_exception(OSError(errno.ECANCELED, "it was stopped before its start"))
            return
        try:
            stdin = subprocess.PIPE if self._input else subprocess.DEVNULL
            process = children.start_in_group(
                self._arguments, stdin=stdin, stdout=self._output_target, stderr=self._error_target, env=self._environ
            )
            self._process = process
            if self._is_killed:
                self.kill()
            elif self._is_terminated:
                self.terminate()
            if len(self._input) > MIN_PIPE_BYTES:
                # unsupervised: it ends with the command
                threading.Thread(target=self._write_input, args=[process.stdin], daemon=True).start()
            elif process.stdin is not None:
                self._write_input(process.stdin)
            if process.stdout is not None:
                with process.stdout as output:
                    self.output = output.read(self._max_output + 1)
                    while output.read(self._max_output):  # a closed pipe would abort the command halfway
                        pass
            self.code.set_result(children.wait_for_exit(process))
        except Exception as error:  # noqa: BLE001 - re-raised by the future
            self.code.set_exception(error)

    def _write_input(self, pipe: IO[bytes]) -> None:
        with suppress(OSError), pipe:  # a command need not read its input
            pipe.write(self._input)

    def check_result(
        self, name: str, seconds: float, raise_if_stopped: Callable[[], None] = lambda: None
    ) -> str | bytes:
        """Run the command, and return its captured output, as text if it is UTF-8. `name` appears in errors.

        `raise_if_stopped` is called during the wait, and its exception stops the command.

        Raises:
            CommandError: the command has failed, or was stopped after `seconds` (see `stop_commands`).
        """
        end = time.monotonic() + seconds
        try:
            if self.ident is None:
                self.start()
            while not self.code.done():
                raise_if_stopped()
                if (left := end - time.monotonic()) <= 0:
                    raise CommandError(f"{name} did not exit within {round(seconds, 2):g} s, and was killed")
                self.join(min(left, STOP_POLL_INTERVAL))  # also handles a signal that another thread received
            code = self.code.result()
        except OSError as error:
            hint = "; a script needs a first line such as #!/bin/sh" if error.errno == errno.ENOEXEC else ""
            raise CommandError(f"{self._arguments[0]} cannot be run: {error.strerror}{hint}") from None
        finally:
            if not self.code.done():
                stop_commands([self])
        if len(self.output) > self._max_output:
            raise CommandError(f"{name} printed more than {self._max_output:,} bytes, and exited with code {code}")
        output: str | bytes = self.output
        with suppress(UnicodeDecodeError):
            output = self.output.decode()
        if code:
            raise CommandError(f"{name} exited with code {code}", output)
        return output

    def terminate(self) -> None:
        """Ask the command and its children to exit. Only once, because a second signal would abort their cleanup."""
        self._is_terminated = True
        if self._process is not None and self._termination.acquire(blocking=False):
            children.terminate_group(self._process)

    def kill(self) -> None:
        """Kill the command and its children, now or as soon as it has started."""
        self._is_killed = True
        if self._process is not None:
            children.kill_group(self._process)

    def _must_stop(self) -> bool:
        return self._is_killed or self._is_terminated

    def is_running(self) -> bool:
        """Return whether the command is still running. After `terminate` or `kill`, surviving children count too."""
        if not self._must_stop():
            return not self.code.done()
        if self.code.done() and self._process is not None:
            return children.is_group_running(self._process)
        return self._has_begun and not self.code.done()


def stop_commands(runs: Collection[CommandRun]) -> None:
    """Send SIGTERM to commands and their children, and SIGKILL after `STOP_GRACE` or if the wait is interrupted."""
    end = time.monotonic() + STOP_GRACE
    try:
        for run in runs:
            run.terminate()
        while any(run.is_running() for run in runs) and time.monotonic() < end:
            time.sleep(STOP_POLL_INTERVAL)
    finally:
        for run in runs:
            run.kill()
