"""Feature flags, read from a mirror. Only the first read in a process waits for a node."""

from gossip_grpc.integrations import flags
from gossip_grpc.integrations.django.conf import get_state


def get_flag(name: str, default: str = "") -> str:
    """Return the text of a flag, or `default` if it is not set."""
    state = get_state()
    value = state.get_flags().get(state.options["FLAGS_PREFIX"] + name, default)
    return value.decode(errors="replace") if isinstance(value, bytes) else value


def is_enabled(name: str, user: object = None, *, default: bool = False) -> bool:
    """Whether a flag is on. Its value is `on`, `off`, `true`, `false`, or a percentage of users from 0 to 100.

    Args:
        name: the flag's key without the prefix.
        user: a user or a stable ID. Without one, or for an anonymous user, a percentage below 100 means off.
        default: the result if the flag is missing or invalid.
    """
    state = get_state()
    user_id, prefix = getattr(user, "pk", user), state.options["FLAGS_PREFIX"]
    return flags.is_enabled(state.get_flags(), name, user_id, prefix=prefix, default=default)
