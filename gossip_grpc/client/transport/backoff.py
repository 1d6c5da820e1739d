"""Jitter, which spreads the retries of many clients. This module does not import gRPC."""

import random

_random = random.SystemRandom()  # has no state that forked workers would share


def add_jitter(seconds: float, jitter: float = 0.5) -> float:
    """Shorten a delay by a random fraction of at most `jitter`."""
    return seconds * _random.uniform(1 - jitter, 1)
