"""Backoff after failed TLS handshakes, for the calls and the links of one node. No IO.

A rejected key stays rejected until an operator replaces a file, and each attempt costs about 5 kB. At the usual rate of
redials, that is a gigabyte a day on the metered link of a branch.
"""

from collections.abc import Callable
from dataclasses import dataclass

from gossip_grpc.common.backoff import Backoff
from gossip_grpc.process.security.tls import explain_tls_failure

HANDSHAKE_BACKOFF = Backoff(4.0, 300.0, factor=10.0)
"""Seconds between attempts at one address. The first is short, because a peer that stops can fail a handshake too."""

BACKOFF_PER_ADDRESS = 75.0
"""The backoff grows to this many seconds for each failing address, so that more seeds do not cost more."""


@dataclass(slots=True)
class _Failure:
    error: str
    backoff: float
    retry_at: float
    retries: int = 0
    is_retrying: bool = False


class HandshakeBackoff:
    """The addresses whose last handshake has failed. Until an address is due, its calls fail with the same error.

    Args:
        is_metered: tells whether the backoff applies to an address.
    """

    def __init__(self, is_metered: Callable[[str], bool] = lambda _: False) -> None:
        self._is_metered = is_metered
        self._failures: dict[str, _Failure] = {}

    def check_attempt(self, address: str, now: float) -> str:
        """Return the error with which an attempt fails at once, or an empty string if the caller may connect."""
        failure = self._failures.get(address)
        if failure is None:
            return ""
        if now < failure.retry_at:
            return failure.error
        failure.retry_at, failure.is_retrying = now + failure.backoff, True
        return ""

    def record_failure(self, address: str, error: str, now: float) -> bool:
        """Record why a connection has failed, and return whether the address is now in backoff."""
        failure = self._failures.get(address)
        if not explain_tls_failure(error):
            self.clear_address(address)
            return False
        if failure is None:
            if not self._is_metered(address):
                return False
            recent = now - HANDSHAKE_BACKOFF.maximum  # the other addresses are no longer dialled
            self._failures = {key: one for key, one in self._failures.items() if one.retry_at > recent}
            self._failures[address] = _Failure(error, HANDSHAKE_BACKOFF.initial, now + HANDSHAKE_BACKOFF.initial)
        elif failure.is_retrying:  # concurrent calls that fail together count once
            retries = failure.retries + 1
            backoff = min(HANDSHAKE_BACKOFF.delay(retries), BACKOFF_PER_ADDRESS * len(self._failures))
            self._failures[address] = _Failure(error, backoff, now + backoff, retries)
        return True

    def clear_address(self, address: str) -> None:
        """End the backoff of an address, because its peer has accepted this node or fails for another reason."""
        self._failures.pop(address, None)

    def clear_all(self) -> None:
        """End every backoff, because this node has new credentials."""
        self._failures.clear()
