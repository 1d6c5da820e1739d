"""The keys of the `limits` library: their counters, and the limits that they state."""

import hashlib
from functools import lru_cache

from limits.limits import TIME_TYPES

from gossip_grpc.common.parsing import has_controls
from gossip_grpc.integrations._long_windows import cap_window

MAX_PLAIN_KEY_BYTES = 384
"""Longer keys are hashed. They often contain request data, and a node rejects keys above 512 bytes."""

MAX_PREFIX_BYTES = 100

MAX_COUNTER_VALUE = 2**63 - 1


def name_counter(prefix: str, key: str) -> str:
    """Return the key of the windowed counter."""
    if has_controls(key) or len(key if key.isascii() else key.encode()) > MAX_PLAIN_KEY_BYTES:
        key = hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()
    return prefix + key


def suffix_of(key: str) -> str:
    """The last three parts of a key such as `LIMITER/ann/100/5/minute`."""
    return key[len(key.rsplit("/", 3)[0]) :][-MAX_PREFIX_BYTES:]


@lru_cache(1024)
def parse_suffix(suffix: str) -> tuple[int, int]:
    """The limit, and the window in seconds, that a suffix states; zeros for a custom key."""
    limit, multiple, unit = f"//{suffix}".split("/")[-3:]
    if unit not in TIME_TYPES or not (limit.isdecimal() and multiple.isdecimal()):
        return 0, 0
    return int(limit), cap_window(int(multiple) * TIME_TYPES[unit].seconds)
