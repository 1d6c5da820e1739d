"""Starting and stopping child processes, and the syntax of their command lines."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from gossip_grpc.common.platforms.environment import received_environment
from gossip_grpc.common.platforms.signals import variables_for

DEFAULT_EDITOR = "notepad" if sys.platform == "win32" else "vi"


def split_command(line: str) -> list[str]:
    """Split a command line at spaces outside quotes. On Windows a backslash is part of a path, and escapes nothing.

    Raises:
        ValueError: a quote is not closed.
    """
    lexer = shlex.shlex(line, posix=True)
    lexer.whitespace_split, lexer.commenters = True, ""
    if sys.platform == "win32":
        lexer.escape = ""
    return list(lexer)


def quote_argument(word: str) -> str:
    """Quote a word of a command that is suggested to the user. This is not safe for untrusted text on Windows."""
    if sys.platform == "win32":
        return word if re.fullmatch(r"[\w./:\\-]+", word) else '"' + word.replace('"', r"\"") + '"'
    return shlex.quote(word)


def run_interactive(line: str) -> int:
    """Run a shell command that takes over the terminal, and return its exit code.

    The terminal sends SIGINT and SIGQUIT to this process and to the shell too. Both leave them to the command, as git
    does for its editor. They catch the signals, because the command would inherit an ignored one.
    """
    numbers = [signal.SIGINT]
    if sys.platform != "win32":
        numbers.append(signal.SIGQUIT)
        line = f"trap : INT QUIT; {line}"
    with ExitStack() as stack:
        for number in numbers:
            if threading.current_thread() is threading.main_thread() and signal.getsignal(number) is not signal.SIG_IGN:
                stack.callback(signal.signal, number, signal.signal(number, lambda *_: None))
        return subprocess.run(line, shell=True, check=False, env=received_environment()).returncode  # noqa: S602  the user's own command


def start_in_group(arguments: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
    """Start a command in a new process group, which Ctrl-C does not reach. The options are those of `Popen`."""
    if options.get("env") is None:
        options["env"] = received_environment()
    if sys.platform == "win32":
        arguments = [shutil.which(arguments[0]) or arguments[0], *arguments[1:]]  # finds npm.cmd for npm
        return subprocess.Popen(arguments, creationflags=subprocess.CREATE_NEW_PROCESS_GROUP, **options)
    return subprocess.Popen(arguments, start_new_session=True, **options)


def start_wrapped(command: Sequence[str]) -> subprocess.Popen[bytes]:
    """Start a command in a new process group, with this process's terminal, files and systemd sockets."""
    if sys.platform == "win32":
        return start_in_group(command)
    if (names := variables_for(os.getpid())) and shutil.which(command[0]) and shutil.which("/bin/sh"):
        # These variables must hold the command's PID, which only the child knows before exec.
        command = ("/bin/sh", "-c", f'{" ".join(f"{name}=$$" for name in names)} exec "$@"', "sh", *command)
    return subprocess.Popen(command, process_group=0, close_fds=False, env=received_environment())


def start_reaper(group: int) -> subprocess.Popen[bytes] | None:
    """Start a process that kills a process group when this process exits for any reason. Return None without /bin/sh.

    PR_SET_PDEATHSIG is not enough, because it misses a server's workers and servers that change their user.
    """
    if sys.platform != "win32":
        with suppress(OSError):
            return start_in_group(  # a supervisor may kill the whole group of this process
                ("/bin/sh", "-c", f"read _; kill -KILL -{group}"),
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
    return None


def wait_for_exit(process: subprocess.Popen[bytes]) -> int:
    """Wait for a child, and return its exit code.

    Raises:
        ChildProcessError: something else has reaped the child. `Popen.wait` would report 0.
    """
    if sys.platform == "win32":
        return process.wait()
    process.returncode = os.waitstatus_to_exitcode(os.waitpid(process.pid, 0)[1])
    return process.returncode


def request_stop(process: subprocess.Popen[bytes]) -> None:
    """Ask the leader of a group to stop, unless it has exited: with SIGTERM, or on Windows with Ctrl-Break."""
    if sys.platform != "win32":
        process.terminate()
    elif process.poll() is None:
        try:
            process.send_signal(signal.CTRL_BREAK_EVENT)
        except OSError:  # there is no console
            kill_group(process)


def terminate_group(process: subprocess.Popen[bytes]) -> None:
    """Like `request_stop`, for the whole group. A shell runs its traps only after its current child has exited."""
    if sys.platform == "win32":
        request_stop(process)
    else:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGTERM)


def forward_signal(process: subprocess.Popen[bytes], number: int) -> None:
    """Pass a signal on to a child. Windows has only stop signals and cannot send them, so the child is killed."""
    if sys.platform == "win32":
        kill_group(process)
    else:
        process.send_signal(number)


def kill_group(process: subprocess.Popen[bytes]) -> None:
    """Kill the leader of a group and its descendants. Windows finds only those whose parents still run."""
    if sys.platform == "win32":
        import psutil

        descendants = []
        with suppress(psutil.Error):
            descendants = psutil.Process(process.pid).children(recursive=True)
        for member in (process, *descendants):
            with suppress(psutil.Error, OSError):
                member.kill()
    else:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)


def is_group_running(process: subprocess.Popen[bytes]) -> bool:
    """Whether any process of a leader's group still runs. Zombies do not count. Windows knows only the leader."""
    if sys.platform == "win32":
        return process.poll() is None
    if sys.platform == "linux":
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if os.getpgid(int(path.name)) == process.pid and b"State:\tZ" not in (path / "status").read_bytes():
                    return True
        return False
    import psutil

    for pid in psutil.pids():
        with suppress(OSError, psutil.Error):
            if os.getpgid(pid) == process.pid and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
                return True
    return False
