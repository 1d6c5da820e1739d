"""Checks of arguments that the clients share with the limiter, which must not import protobuf."""

from datetime import timedelta
from math import ceil, inf

from gossip_grpc.errors import InvalidArgumentError, Reason

MAX_DURATION_SECONDS = 2**53
"""Longest duration that a request can encode. The node applies its own limits."""

MAX_WAIT_SECONDS = 10**9
"""Longest timeout, about 31 years. Longer ones would overflow in gRPC or in a lock, and expire immediately."""


def invalid_argument(field: str, problem: str) -> InvalidArgumentError:
    """Return the error for an argument, as a node would raise it."""
    return InvalidArgumentError(f"{field} {problem}", reason=Reason.INVALID_ARGUMENT, fields={field: problem})


def check_text(field: str, given: object) -> str:
    """Check that an argument is a string that UTF-8 can encode."""
    if type(given) is str and given.isascii():
        return given
    if not isinstance(given, str):
        raise invalid_argument(field, f"must be str, not {type(given).__name__}")
    try:
        given.encode()
    except UnicodeEncodeError as error:
        raise invalid_argument(field, "must be text that UTF-8 can encode, without lone surrogates") from error
    return given


def check_integer(field: str, given: object, bits: int) -> int:
    """Check that an argument is a signed integer of at most `bits` bits."""
    if type(given) is int and given.bit_length() < bits:
        return given
    # A bool is an int in Python, but passing one here is a bug.
    if not isinstance(given, int) or isinstance(given, bool):
        raise invalid_argument(field, f"must be int, not {type(given).__name__}")
    if not -(2 ** (bits - 1)) <= given < 2 ** (bits - 1):
        raise invalid_argument(field, f"must be between -2^{bits - 1} and 2^{bits - 1} - 1, not {given}")
    return given


def check_flag(field: str, given: object) -> bool:
    """Check that an argument is True or False."""
    if not isinstance(given, bool):
        raise invalid_argument(field, f"must be True or False, not {type(given).__name__}")
    return given


def check_timeout(given: object) -> float | None:
    """Check a call's timeout in seconds. None selects the client's default."""
    if given is None:
        return None
    if not isinstance(given, int | float) or isinstance(given, bool) or not 0 < given < float("inf"):
        raise invalid_argument("timeout", f"must be a number of seconds above 0, not {given!r}")
    return min(given, MAX_WAIT_SECONDS)


def to_milliseconds(field: str, given: object) -> int:
    """Convert seconds or a timedelta, rounding up."""
    seconds = given.total_seconds() if isinstance(given, timedelta) else given
    if not isinstance(seconds, int | float) or isinstance(seconds, bool) or not -inf < seconds < inf:
        raise invalid_argument(field, f"must be a number of seconds or a timedelta, not {given!r}")
    if not 0 <= seconds < MAX_DURATION_SECONDS:
        raise invalid_argument(field, f"is {seconds} seconds, which is {'negative' if seconds < 0 else 'too long'}")
    milliseconds = ceil(round(seconds * 1000, 6))  # 1.1 * 1000 is slightly above 1100
    return max(milliseconds, 1) if seconds else 0  # 0 would mean forever
