"""Logs the holds that expire, and their successors, so that an operator can later see that a lock changed hands."""

from collections import OrderedDict
from math import inf

from gossip_grpc.core.conditions.locks import Hold
from gossip_grpc.core.messages import Outbox

MAX_LINES, LINE_PERIOD = 100, 60.0
"""The most expiries that are logged within some seconds. One client that dies can have 100,000 holds."""

MAX_AWAITED_SUCCESSORS = 1_000


class LockLog:
    """The log lines of one deciding member. It reports only what a quorum has chosen."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._proposed: list[tuple[str, Hold, bool]] = []  # whether each hold has expired, or has been granted
        self._expired: OrderedDict[tuple[str, int], int] = OrderedDict()  # the tokens, by name and place
        self._period_end, self._lines, self._omitted = -inf, 0, 0

    def record_change(self, name: str, hold: Hold, *, has_expired: bool) -> None:
        """Remember an expiry or a grant of the next group."""
        self._proposed.append((name, hold, has_expired))

    def settle_changes(self, now: float, *, is_chosen: bool) -> None:
        """Log or drop the changes of the last group."""
        changes, self._proposed = self._proposed, []
        for name, hold, has_expired in changes if is_chosen else ():
            if has_expired:
                self._log_expiry(name, hold, now)
            elif previous := self._expired.pop((name, hold.place), 0):
                self._outbox.notice(
                    "a lock whose hold expired has a new holder",
                    "info",
                    lock=name,
                    token=hold.token,
                    client=hold.client,
                    expired_token=previous,
                )

    def _log_expiry(self, name: str, hold: Hold, now: float) -> None:
        if now >= self._period_end:
            self._period_end, self._lines = now + LINE_PERIOD, 0
        if self._lines >= MAX_LINES:
            self._omitted += 1
            return
        self._outbox.notice(
            "a hold has expired, because its holder did not renew it",
            "warning",
            lock=name,
            token=hold.token,
            client=hold.client,
            omitted_before=self._omitted,
        )
        self._lines, self._omitted, self._expired[name, hold.place] = self._lines + 1, 0, hold.token
        if len(self._expired) > MAX_AWAITED_SUCCESSORS:
            self._expired.popitem(last=False)
