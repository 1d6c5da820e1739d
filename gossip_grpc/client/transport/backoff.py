"""Exponential backoff with jitter, for everything that a client retries. This module does not import gRPC."""

from __future__ import annotations

import random
from dataclasses import dataclass

_MAX_DOUBLINGS = 30
"""Keeps the power finite for a stream that has been failing for days."""

_random = random.SystemRandom()  # has no state that forked workers would share


@dataclass(frozen=True, slots=True)
class Backoff:
    """A delay that doubles with each retry. The caller counts the retries, so threads can share an instance.

    Attributes:
        initial: seconds before the first retry.
        maximum: the upper bound in seconds.
        jitter: the largest fraction by which a delay is shortened at random, so that clients spread out.
    """

    initial: float
    maximum: float
    jitter: float = 0.5

    def delay(self, retries: int = 0) -> float:
        """Return the seconds to wait, given the number of earlier retries."""
        return add_jitter(min(self.initial * 2.0 ** min(retries, _MAX_DOUBLINGS), self.maximum), self.jitter)


def add_jitter(seconds: float, jitter: float = 0.5) -> float:
    """Shorten a delay by a random fraction of at most `jitter`."""
    return seconds * _random.uniform(1 - jitter, 1)
