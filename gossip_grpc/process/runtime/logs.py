"""Structured logging: one line per event on stderr, as JSON or as console text.

Values may come from a peer, so none is trusted. Each is converted to text without raising, truncated, and escaped so
that it cannot end the line or control a terminal. Records from the standard library's logging (grpc, asyncio) take the
same path. gRPC's C core would write to stderr directly, so it is silenced unless GRPC_VERBOSITY is set. Logging never
blocks (see log_writer.py).
"""

import errno
import json
import logging
import math
import os
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Mapping, MutableMapping
from datetime import UTC, datetime
from functools import cache, partialmethod
from sys import modules
from typing import Any, cast

lazy import structlog
lazy from structlog.typing import FilteringBoundLogger

from gossip_grpc.common.parsing import escape_controls, has_controls
from gossip_grpc.process.runtime.log_writer import LogWriter
lazy from gossip_grpc.process.config.node_settings import LogFormat, LogLevel

MAX_VALUE_LENGTH = 500
"""Maximum characters of one value."""

MAX_TRACEBACK = 8000
"""Maximum characters of a traceback. Its end, which names the error, is kept."""

MAX_RECENT_EVENTS = 500
"""Number of recent events kept for bug reports."""

SHORTAGE_LOG_PERIOD, MAX_LOGGED_SHORTAGES = 30.0, 100
"""Rate limit for asyncio's resource shortage errors: the period in seconds, and distinct errors per period.

Without free file descriptors, asyncio reports every failed accept, hundreds of times per second.
"""

_SHORTAGES = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)

_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
_COLOURS = {"debug": "\x1b[2m", "warning": "\x1b[33m", "error": "\x1b[31m", "critical": "\x1b[31;1m"}
_RESET = "\x1b[0m"

Plain = str | int | float | bool | None
"""The value types that both formats can represent."""


def configure(format: LogFormat, level: LogLevel) -> None:  # noqa: A002 - named after the setting log_format
    """Set up logging for the process. Later calls also reconfigure existing loggers.

    Args:
        format: auto selects console if stderr is a terminal, and json otherwise.
        level: the minimum level to log, also for the standard library's loggers.
    """
    if _is_json(format):
        _LineSink.render = staticmethod(_render_json)
    else:
        _LineSink.render = staticmethod(
            _render_coloured if _is_terminal() and not os.environ.get("NO_COLOR") else _render_console
        )
    structlog.configure(
        processors=[structlog.processors.add_log_level, _to_line],
        wrapper_class=_logger_class(),
        context_class=dict,
        logger_factory=_LineSink,
        cache_logger_on_first_use=True,
    )
    for name, method in vars(structlog.make_filtering_bound_logger(_LEVELS[level])).items():
        if not name.startswith("_"):
            setattr(_logger_class(), name, method)
    root = logging.getLogger()
    for handler in [handler for handler in root.handlers if isinstance(handler, _StdlibHandler)]:
        root.removeHandler(handler)
    root.addHandler(_StdlibHandler())
    root.setLevel(_LEVELS[level])
    logging.getLogger("grpc._cython.cygrpc").addFilter(_is_no_hangup)
    logging.getLogger("asyncio").addFilter(_is_no_known_shortage)


def _is_terminal() -> bool:
    return sys.stderr is not None and sys.stderr.isatty()  # pythonw and some daemons have no stderr


def _is_json(form: str) -> bool:
    return form == "json" or (form == "auto" and not _is_terminal())


def format_start_error(error: str, form: str) -> str:
    """Format an error that prevents the node from starting, in the given log format. It is never truncated."""
    if not _is_json(form):
        return f"Error: {error}"
    event = {"level": "error", "event": "the node cannot start"}
    return _render_json({**_plain_event(event, datetime.now(UTC)), "error": error})


def take_over_stderr() -> None:
    """Route Python warnings and uncaught thread and finalizer errors to the log. Only for a standalone node."""

    def uncaught(failure: Any) -> None:
        get_logger().error("uncaught exception", exc_info=failure.exc_value)

    logging.captureWarnings(capture=True)
    sys.unraisablehook = threading.excepthook = uncaught


def _is_no_hangup(record: logging.LogRecord) -> bool:
    """Filter out the spurious error that grpcio logs when a caller disconnects before the response."""
    return "ExecuteBatchError" not in record.getMessage()


def _is_no_known_shortage(record: logging.LogRecord) -> bool:
    """Filter out repeats of asyncio's resource shortage errors. Only the first line counts; the rest names objects."""
    error = record.exc_info[1] if record.exc_info else None
    if not isinstance(error, OSError) or error.errno not in _SHORTAGES:
        return True
    return _shortages.should_log((error.errno, str(record.msg).partition("\n")[0]))


def get_logger(**bound: object) -> FilteringBoundLogger:
    """Return a logger that adds these fields, such as `node_id`, to every event.

    If `configure` has not been called, as in an application with an embedded node, events go as text to the standard
    library's logger `gossip_grpc`. That avoids importing structlog, which also imports rich.
    """
    is_configured = getattr(modules.get("structlog"), "is_configured", None)  # another thread may be importing it
    if is_configured is not None and is_configured():
        return cast("FilteringBoundLogger", modules["structlog"].get_logger(**bound).bind())
    return cast("FilteringBoundLogger", _StdlibLogger(bound))


class LogRateLimiter:
    """Limits log events that remote parties can trigger: each distinct event once per period, up to a maximum.

    Args:
        again: the period in seconds.
        most: the maximum number of distinct events per period.
        log: receives a warning with the number of events suppressed in a period; None for no warning.
    """

    def __init__(self, *, again: float, most: int, log: FilteringBoundLogger | None = None) -> None:
        self._log = log
        self._period = again
        self._max_events = most
        self._seen: set[object] = set()
        self._suppressed = 0
        self._period_start = float("-inf")

    def should_log(self, event: object) -> bool:
        """Count an event, and return whether to log it."""
        now = time.monotonic()
        if now - self._period_start >= self._period:
            if self._suppressed and self._log is not None:
                self._log.warning("similar log events were suppressed", count=self._suppressed)
            self._seen, self._suppressed, self._period_start = set(), 0, now
        if event in self._seen or len(self._seen) >= self._max_events:
            self._suppressed += 1
            return False
        self._seen.add(event)
        return True


_shortages = LogRateLimiter(again=SHORTAGE_LOG_PERIOD, most=MAX_LOGGED_SHORTAGES)


@cache
def _logger_class() -> type[Any]:
    """Return the class of all loggers. `configure` replaces its methods, with no-ops for levels below the minimum."""
    return type("Logger", (modules["structlog"].BoundLoggerBase,), {})


class _StdlibLogger:
    """Forwards events as text to the standard library's logger, which adds the time and level."""

    def __init__(self, bound: Mapping[str, object]) -> None:
        self._bound = bound

    def _log(self, level: int, event: str, *, exc_info: Any = None, **fields: object) -> None:
        logger = logging.getLogger("gossip_grpc")
        if logger.isEnabledFor(level):
            plain = _plain_event({**self._bound, **fields, "event": event}, datetime.now(UTC))
            logger.log(level, _render_fields(plain), exc_info=exc_info, stacklevel=2)

    debug = partialmethod(_log, logging.DEBUG)
    info = partialmethod(_log, logging.INFO)
    warning = partialmethod(_log, logging.WARNING)
    error = partialmethod(_log, logging.ERROR)


class _LineSink:
    """Receives finished lines, and holds the current renderer. In structlog's terms, this is the wrapped logger."""

    render: Callable[[Mapping[str, Plain]], str]

    def __init__(self, *_: object) -> None:
        pass

    def msg(self, line: str) -> None:
        """Queue one line. An unread log must not block the node."""
        _writer.put(sys.stderr, line)

    debug = info = warning = error = critical = exception = fatal = log = msg


class _StdlibHandler(logging.Handler):
    """Formats the records of the standard library's logging like the node's own events."""

    def emit(self, record: logging.LogRecord) -> None:
        """Write one record."""
        try:
            text = record.getMessage()
        except Exception:  # noqa: BLE001 - arguments that do not match the format can raise anything
            text = f"{_plain_value(record.msg)} {_plain_value(record.args)}"
        event = {"level": record.levelname.lower(), "event": text, "logger": record.name, "exc_info": record.exc_info}
        when = datetime.fromtimestamp(record.created, UTC)
        _LineSink().msg(_record_event(_plain_event(event, when)))


def write(text: str) -> None:
    """Queue a raw line for stderr, after all earlier log lines. Does not block."""
    _writer.put(sys.stderr, text)


def render_recent_events(redact: Callable[[Mapping[str, Plain]], Mapping[str, Plain]]) -> list[str]:
    """Return the lines of the most recent events, whether or not they were written, as `redact` changes them."""
    return [_LineSink.render(redact(event)) for event in list(_recent_events)]


def _record_event(event: Mapping[str, Plain]) -> str:
    """Keep an event for bug reports, and return its line."""
    _recent_events.append(event)
    return _LineSink.render(event)


def flush(timeout: float) -> bool:
    """Wait up to `timeout` seconds for all lines to be written, and return whether they were."""
    return _writer.flush(timeout)


def _format_gap(count: int) -> str:
    event = {
        "level": "warning",
        "event": "lines of the log are missing here: stderr did not accept them",
        "count": count,
    }
    return _LineSink.render(_plain_event(event, datetime.now(UTC)))


_writer = LogWriter(_format_gap)
_recent_events: deque[Mapping[str, Plain]] = deque(maxlen=MAX_RECENT_EVENTS)


def _to_line(_: object, __: str, event: MutableMapping[str, Any]) -> str:
    """Render an event. This is the last structlog processor."""
    return _record_event(_plain_event(event, datetime.now(UTC)))


def _plain_event(event: MutableMapping[str, Any], when: datetime) -> dict[str, Plain]:
    """Return the event's sanitized fields in output order: timestamp, level, event, and then the rest."""
    result: dict[str, Plain] = {
        "timestamp": when.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "level": event.pop("level", ""),
        "event": _plain_value(event.pop("event", "")),
    }
    error = event.pop("exc_info", None)
    for name, value in event.items():
        # A field must not overwrite one of the standard fields.
        key = _clip(name)
        result[f"{key}_" if key in result else key] = _plain_value(value)
    if error and (text := _format_traceback(error)):
        result["exception"] = text
    return result


def _plain_value(value: object) -> Plain:
    """Return a value as a JSON scalar, or as truncated text."""
    kind = type(value)
    if value is None or kind is bool:
        return cast("Plain", value)
    if kind is str:
        return _clip(cast("str", value))
    if kind is int:
        number = cast("int", value)
        return number if number.bit_length() <= 64 else _clip(hex(number))
    if kind is float:
        return cast("float", value) if math.isfinite(cast("float", value)) else str(value)
    try:
        if isinstance(value, bytes | bytearray):
            return _clip(repr(bytes(value[:MAX_VALUE_LENGTH])))
        return _clip(f"{kind.__name__}: {value}" if isinstance(value, BaseException) else str(value))
    except Exception:  # noqa: BLE001 - a broken __str__ can raise anything
        return f"<{kind.__name__}>"


def _clip(text: str) -> str:
    return text if len(text) <= MAX_VALUE_LENGTH else f"{text[:MAX_VALUE_LENGTH]}... ({len(text)} characters)"


def _format_traceback(error: object) -> str:
    """Format `exc_info`: an exception, a `sys.exc_info()` triple, or any true value for the current exception."""
    if isinstance(error, tuple) and len(error) == 3:
        error = error[1]
    elif not isinstance(error, BaseException):
        error = sys.exc_info()[1]
    if not isinstance(error, BaseException):
        return ""
    text = "".join(traceback.format_exception(error)).rstrip()
    return text if len(text) <= MAX_TRACEBACK else f"...{text[-MAX_TRACEBACK:]}"


def _render_json(event: Mapping[str, Plain]) -> str:
    """Render an event as ASCII JSON, without line breaks or control characters."""
    return json.dumps(event)


def _render_console(event: Mapping[str, Plain]) -> str:
    """Render an event as text. Unusual values are quoted or escaped, so that none can pose as another field."""
    timestamp, level, *_ = (str(value) for value in event.values())
    return f"{timestamp} {level:<8} {_render_fields(event)}"


def _render_fields(event: Mapping[str, Plain]) -> str:
    """Render an event's name and fields."""
    text = str(event["event"])
    fields = "".join(f" {_quote_value(name)}={_quote_value(value)}" for name, value in list(event.items())[3:])
    return f"{_quote_value(text) if '=' in text else escape_controls(text)}{fields}"


def _render_coloured(event: Mapping[str, Plain]) -> str:
    line = _render_console(event)
    colour = _COLOURS.get(str(event["level"]))
    return f"{colour}{line}{_RESET}" if colour else line


def _quote_value(value: Plain) -> str:
    text = value if isinstance(value, str) else json.dumps(value)
    if text and not has_controls(text) and not any(mark in text for mark in ' "='):
        return text
    inner = escape_controls(text.replace("\\", "\\\\").replace('"', '\\"'))
    return f'"{inner}"'
