"""Describes the failures of SQLite and of the file system, each with its remedy."""

import sqlite3
from pathlib import Path

from gossip_grpc.errors import ConfigError, NotNowError


class UnusableDatabaseError(ConfigError):
    """A file is damaged, or is not a database of gossip-grpc.

    Attributes:
        problem: the message without its advice, which suits only a node's own database.
    """

    problem = ""

    @classmethod
    def create(cls, problem: str, advice: str) -> UnusableDatabaseError:
        """Build the error from the two parts of its message."""
        error = cls(f"{problem}; it was left unchanged: {advice}")
        error.problem = problem
        return error


def unreadable_error(name: str, path: Path, error: object) -> ConfigError:
    """Build the error for an unreadable database. It counts as damaged unless SQLite blames the disk or a lock."""
    cause = getattr(error, "sqlite_errorname", "SQLITE_ERROR")  # Python's text decoding errors have no name
    if isinstance(error, sqlite3.OperationalError) and cause != "SQLITE_ERROR":
        return NotNowError(f"{name}: {describe_path_error(path, error)}")
    detail = " ".join(str(error).split())
    return UnusableDatabaseError.create(
        f"{name}: {path} is damaged ({detail})",
        "restore a backup, or move it away so that the node syncs its state from its peers",
    )


def describe_path_error(path: Path, error: OSError | sqlite3.Error) -> str:
    """Describe why a path cannot be read or written."""
    if isinstance(error, sqlite3.Error):
        return f"{path} cannot be used: {describe_error(error)}"
    if isinstance(error, FileExistsError | NotADirectoryError):
        return f"{path} is a file, or is below one; choose a directory"
    detail = (error.strerror or str(error)).lower()
    if isinstance(error, FileNotFoundError):
        return f"{path} cannot be opened: {detail}; check the path"
    return f"{path} cannot be written to: {detail}; choose a directory with free space that this user can write to"


def describe_error(error: Exception) -> str:
    """Describe an SQLite or OS error for the user. An unexpected exception is shown as its repr."""
    if not isinstance(error, sqlite3.Error | OSError):
        return repr(error)
    name = getattr(error, "sqlite_errorname", "")
    if name == "SQLITE_FULL":
        return "the disk is full; free up space"
    if name.startswith("SQLITE_READONLY") or name == "SQLITE_CANTOPEN":
        return f"it cannot be written to ({error}); mount it writable, or fix its permissions"
    if name.startswith("SQLITE_IOERR"):
        return f"the disk is failing ({name}: {error}); free up space, or check the system log"
    return f"{error}" + (f" ({name})" if name else "")
