"""Divides the turns of a balancer among subchannels by their weights."""

import math
from bisect import bisect_right
from collections.abc import Mapping
from itertools import accumulate

_GOLDEN_RATIO = (math.sqrt(5) - 1) / 2


class WeightedTurns[S]:
    """Gives each item exactly its weight in turns out of every cycle, and interleaves them.

    The items divide a circle, around which the turns step by about the golden ratio. That spreads any run of
    consecutive turns evenly (the three-distance theorem), and needs no table as long as the cycle.
    """

    def __init__(self, weights: Mapping[S, int]) -> None:
        self.weights = weights
        self._items = list(weights)
        self._ends = list(accumulate(weights.values()))
        self._step = round(self._ends[-1] * _GOLDEN_RATIO)
        while math.gcd(self._step, self._ends[-1]) > 1:
            self._step += 1

    def select(self, turn: int) -> S:
        """Return the item whose turn it is."""
        return self._items[bisect_right(self._ends, turn * self._step % self._ends[-1])]
