"""The rule for feature flags, for any framework. It reads them from a mapping, such as a mirror."""

import zlib
from collections.abc import Mapping

from gossip_grpc.common import parsing

__all__ = ["is_enabled"]


def is_enabled(
    flags: Mapping[str, str | bytes], name: str, user: object = None, *, prefix: str = "flags/", default: bool = False
) -> bool:
    """Whether a flag is on. Its value is `on`, `off`, `true`, `false`, or a percentage of users from 0 to 100.

    Args:
        flags: the values by their full keys.
        name: the flag's key without the prefix.
        user: a stable ID. Without one, a percentage below 100 means off.
        prefix: begins the key of every flag.
        default: the result if the flag is missing or invalid.
    """
    stored = flags.get(prefix + name, "")
    value = (stored.decode(errors="replace") if isinstance(stored, bytes) else stored).strip()
    try:
        percentage = int(value.removesuffix("%"))
    except ValueError:
        switch = parsing.match_choice(value, ("on", "off"))
        return default if switch is None else switch == "on"
    if not 0 <= percentage <= 100:
        return default
    if user is None:
        return percentage >= 100
    return zlib.crc32(f"{name}/{user}".encode()) % 100 < percentage
