"""Read-modify-write of one key, which repeats after a conflict. No IO: both kinds of client carry out the steps."""

import json
import random
import time
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from datetime import timedelta
from typing import Any

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import ClientCall
from gossip_grpc.client.operations.conditional import replace_entry
from gossip_grpc.client.operations.fields import read_value
from gossip_grpc.client.results import Entry, Item
from gossip_grpc.errors import ConditionFailedError, Reason

DEFAULT_RETRY_SECONDS = 60.0
"""For how long `update` repeats after conflicts."""

IMMEDIATE_ATTEMPTS = 3
"""Attempts between two backoffs. The first after a backoff usually fails, because its entry has become stale."""

BACKOFF_PER_CONFLICT, MAX_BACKOFF = 0.003, 0.25
"""The longest backoff in seconds grows with the conflicts, which indicate how many writers compete."""

_random = random.SystemRandom()  # has no state that forked workers would share


class Update:
    """The attempts of one call of `update`.

    Attributes:
        deadline: the monotonic time after which a conflict is not retried.
    """

    def __init__(
        self,
        key: str,
        function: Callable[[Any], object],
        *,
        default: object,
        ttl: float | timedelta | None,
        durability: str | None,
        retry_for: float,
        timeout: float | None,
    ) -> None:
        if not callable(function):
            raise checked.invalid_argument("function", f"must be callable, not {type(function).__name__}")
        checked.encode_durability(durability)
        self._key = key
        self._default = default
        self._ttl = ttl
        self._durability = durability
        self._timeout = timeout
        self.deadline = time.monotonic() + checked.check_seconds("retry_for", retry_for)
        self._conflicts = 0
        self._keeps_expiry = False

    def read_value(self, entry: Entry | None) -> Any:
        """Return the function's argument, which has the type of the default on every call."""
        if isinstance(self._default, str | bytes | None):
            return self._default if entry is None else entry.value
        try:
            return deepcopy(self._default) if entry is None else entry.json()
        except ValueError as error:
            problem = f"is a {type(self._default).__name__}, but the value of {self._key!r} is not JSON: {error}"
            raise checked.invalid_argument("default", problem) from None

    def build_call(self, read: Entry | None, value: object) -> ClientCall[tuple[bool, Entry | None]]:
        """Return the call that writes the function's result, unless the entry has changed since it was read."""
        if value is None:  # a forgotten `return` must not delete the key
            raise checked.invalid_argument("function", "must return the new value; to delete a key, use `apply`")
        if isinstance(value, int | float) and not isinstance(self._default, str | bytes | None):
            value = json.dumps(value)
        item = Item(self._key, read_value(checked.encode_content("the result of function", value)), self._ttl)
        self._keeps_expiry = self._ttl is None and read is not None and read.expires_at is not None
        return replace_entry(item, read, durability=self._durability, timeout=self._timeout)

    def complete_entry(self, written: Entry) -> Entry:
        """Add the expiry time, by the caller's clock."""
        ttl = self._ttl.total_seconds() if isinstance(self._ttl, timedelta) else self._ttl
        return replace(written, expires_at=time.time() + ttl) if ttl else written

    def on_conflict(self, found: Entry | None) -> float:
        """Return the seconds before the next attempt, which starts from this entry.

        Raises:
            ConditionFailedError: the time for attempts is over, or the next one would lose the key's expiry time.
        """
        if found is None and self._keeps_expiry:
            raise ConditionFailedError(
                f"{self._key!r} has expired or was deleted during the update, and nothing was written; pass ttl to "
                "create it again",
                reason=Reason.CONDITION_FAILED,
                metadata={"key": self._key},
            )
        self._conflicts += 1
        if time.monotonic() >= self.deadline:
            raise ConditionFailedError(
                f"other clients changed {self._key!r} before each of {self._conflicts} attempts, and nothing was "
                "written; increase retry_for, or use a counter or a set for a value with many writers",
                reason=Reason.CONDITION_FAILED,
                metadata={"key": self._key},
            )
        if self._conflicts % IMMEDIATE_ATTEMPTS:
            return 0.0
        return _random.uniform(0, min(self._conflicts * BACKOFF_PER_CONFLICT, MAX_BACKOFF))
