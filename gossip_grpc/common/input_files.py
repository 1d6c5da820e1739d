"""Reads the UTF-8 text and TOML files that users write, with size limits and clear errors."""

import io
import os
import re
import unicodedata
from pathlib import Path
from typing import IO, Any
lazy import tomllib

from gossip_grpc.errors import ConfigError

MAX_FILE_BYTES = 16 << 20
"""Maximum size of a file, or of one line of a streamed file.

The largest value fits into a line even if fully escaped.
"""

_MAX_SIZE_TEXT = f"{MAX_FILE_BYTES >> 20} MiB"
_ADVICE = "fix it or use another file"

_MAX_TOML_DEPTH = 40
"""Levels of tables and arrays. Code that shows or converts a value is recursive."""

_DEEP_TOML_KEY = r"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){40}"""
"""More dotted parts than any setting or host name has. tomllib needs quadratic time and memory for such a key."""


def read_text(path: str | Path, errors: str = "strict") -> str:
    """Read a text file, and normalize its line endings.

    Args:
        path: the file.
        errors: how to handle invalid UTF-8, as in `bytes.decode`.

    Raises:
        ConfigError: the file is unreadable, too large, or not UTF-8.
    """
    try:
        with Path(path).open("rb") as file:
            raw = read_bytes(file, str(path))
    except (OSError, ValueError) as error:  # ValueError: a path with a null byte
        reason = getattr(error, "strerror", None) or str(error)
        raise ConfigError(f"{path}: cannot be read ({reason}); check the path and its permissions") from None
    try:
        found = raw.decode("utf-8-sig", errors)
    except UnicodeDecodeError as error:
        raise _encoding_error(path, error.object[: error.start]) from None
    if "\0" in found:  # valid UTF-8, but no text has it, and UTF-16 is full of it
        raise _encoding_error(path, raw.partition(b"\0")[0])
    return re.sub("\r\n?", "\n", found)


def read_bytes(file: IO[bytes], name: str) -> bytes:
    """Read an open file completely. Raises ConfigError, without reading further, if it is too large."""
    found = file.read(MAX_FILE_BYTES + 1)
    if len(found) > MAX_FILE_BYTES:
        raise ConfigError(f"{name}: is larger than the maximum of {_MAX_SIZE_TEXT}")
    return found


def append_text(path: str | Path, added: str) -> None:
    """Append text to a file. A missing file is created."""
    with Path(path).open("ab") as file:
        file.write(added.encode())


def shorten_text(path: str | Path, text: str) -> None:
    """Replace a file's text with a shorter one, in place, so that its owner, links and bind mounts stay valid."""
    data = text.encode()
    with Path(path).open("r+b") as file:
        file.write(data.ljust(os.fstat(file.fileno()).st_size, b"\n"))  # valid before and after the truncation
        file.truncate(len(data))


def read_toml(path: str | Path) -> dict[str, Any]:
    """Read a TOML file.

    Raises:
        ConfigError: the file is unreadable or invalid. The one-line message has the path, line and column.
    """
    return parse_toml(str(path), read_text(path))


def parse_toml(path: str, text: str) -> dict[str, Any]:
    """Parse TOML text. `path` is used in errors."""
    too_deep = ConfigError(f"{path}: is nested too deeply for a table of settings; {_ADVICE}")
    if re.search(_DEEP_TOML_KEY, text):
        raise too_deep
    try:
        found = tomllib.loads(text)
    except RecursionError:
        raise too_deep from None
    except tomllib.TOMLDecodeError as error:
        problem = error.msg + describe_character(error.doc, error.pos)
        is_escape = "\\" in problem or "hex value" in problem
        advice = "put a path with backslashes in single quotes" if is_escape else _ADVICE
        raise ConfigError(
            f"{path}, line {error.lineno}, column {error.colno}: is not valid TOML ({problem}); {advice}"
        ) from None
    except ValueError as error:  # an integer has too many digits
        raise ConfigError(f"{path}: is not valid TOML ({error}); {_ADVICE}") from None
    if _measure_depth(found) > _MAX_TOML_DEPTH:  # dotted keys in inline tables multiply it, without any recursion
        raise too_deep
    return found


def _measure_depth(table: dict[str, Any]) -> int:
    depth = 0
    level: list[Any] = [table]
    while level := [one for one in level if isinstance(one, dict | list)]:
        depth += 1
        level = [item for one in level for item in (one.values() if isinstance(one, dict) else one)]
    return depth


def describe_character(text: str, index: int) -> str:
    """Return a suffix for a syntax error that names the character at `index`, or "" if that is ASCII.

    Text from a web page or a word processor has spaces, quotes and dashes that look like the ASCII ones.
    """
    character = text[index : index + 1]
    if character.isascii():
        return ""
    return f": found U+{ord(character):04X} {unicodedata.name(character, '')}".rstrip()


def _encoding_error(path: str | Path, before: bytes) -> ConfigError:
    """Return the error for a file that is not text. `before` is the readable part, which gives the line number."""
    line = before.count(b"\n") + 1
    return ConfigError(f"{path}: is not UTF-8 (line {line}); save it as UTF-8, or use another file")


def rewind_stream(start: bytes, rest: IO[bytes]) -> IO[bytes]:
    """Return a pipe, preceded by the bytes that were already read from it. `peek` may return too few of them."""
    return io.BufferedReader(_RewoundStream(start, rest))


class _RewoundStream(io.RawIOBase):
    def __init__(self, start: bytes, rest: IO[bytes]) -> None:
        self._start = io.BytesIO(start)
        self._read_available = getattr(rest, "read1", rest.read)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]  # BufferedReader passes a memoryview
        data = self._start.read(len(buffer)) or self._read_available(len(buffer))
        buffer[: len(data)] = data
        return len(data)
