"""Exponential backoff, for everything that a node or a client retries. It has no clock and no randomness."""

from dataclasses import dataclass

_MAX_EXPONENT = 30
"""Keeps the power finite for an operation that has been failing for days."""


@dataclass(frozen=True, slots=True)
class Backoff:
    """A delay that grows with each retry. The caller counts the retries, so threads can share an instance.

    Attributes:
        initial: seconds before the first retry.
        maximum: the upper bound in seconds.
        factor: the ratio of each delay to the one before.
    """

    initial: float
    maximum: float
    factor: float = 2.0

    def delay(self, retries: int = 0) -> float:
        """Return the seconds to wait, given the number of earlier retries."""
        return min(self.initial * self.factor ** min(retries, _MAX_EXPONENT), self.maximum)
