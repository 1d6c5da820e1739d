"""Generated request IDs, which tell nodes for how long the client may retry: `~SECONDS~RANDOM`.

The time is part of the ID, so that it reaches every replica and disk, also through nodes that do not know this format.
"""

import math
import re

_MAX_RETRY_PERIOD = 9_999
_GENERATED_ID = re.compile(r"~([0-9]{1,4})~.{16,}")


def format_request_id(unique: str, timeout: float) -> str:
    """Return the ID of a call that is retried for at most `timeout` seconds. `unique` has at least 16 characters."""
    return f"~{math.ceil(min(timeout, _MAX_RETRY_PERIOD))}~{unique}"


def retry_period_of(request_id: str) -> int | None:
    """Return the seconds for which a generated ID may be retried, or None for any other ID."""
    found = _GENERATED_ID.fullmatch(request_id)
    return None if found is None else int(found[1])
