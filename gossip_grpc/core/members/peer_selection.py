"""Peer selection for gossip rounds: uniformly at random, or round-robin."""

import random
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from enum import StrEnum

MAX_DRAWS_PER_PICK = 4
"""Random draws for each name that `sample_peers` needs, before it falls back to scanning all names."""

MAX_STOPPED_ATTEMPTS = 2
"""The calls that a whole site makes in each interval to members that have left."""

TYPICAL_RESTART = 60.0
"""Seconds. A member that has left this long ago is called half as often as one that has just left."""


class SelectorKind(StrEnum):
    """How the peer of a gossip round is selected."""

    RANDOM = "random"
    """Uniformly at random: the classic, robust choice, which spreads an update in O(log n) rounds."""
    ROUND_ROBIN = "round-robin"
    """In the order of a list that is reshuffled after each pass, so every peer is selected within 2n rounds."""


class RoundRobin:
    """Selects peers in turn. New peers are inserted at a random position, as in SWIM (Das et al., DSN 2002, 4.3)."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._peers: tuple[str, ...] = ()
        self._waiting: list[str] = []

    def select(self, peers: tuple[str, ...]) -> str:
        """The peer for the next round. `peers` must be the same tuple object until the list changes."""
        if peers is not self._peers:
            self._update_peers(peers)
        if not self._waiting:
            self._waiting = list(peers)
            self._rng.shuffle(self._waiting)
        return self._waiting.pop()

    def _update_peers(self, peers: tuple[str, ...]) -> None:
        present, known = set(peers), set(self._peers)
        self._waiting = [name for name in self._waiting if name in present]
        for name in peers if known else ():
            if name not in known:
                self._waiting.insert(self._rng.randint(0, len(self._waiting)), name)
        self._peers = peers


def select_unreachable_peer(unreachable: Sequence[str], reachable: int, rng: random.Random) -> str | None:
    """Select an unreachable peer for an extra round, with probability unreachable / (reachable + 1), or else None.

    The probability keeps the whole cluster at about one attempt for each unreachable member in each interval.
    """
    if unreachable and rng.random() < len(unreachable) / (reachable + 1):
        return rng.choice(unreachable)
    return None


def select_stopped_peer(absences: Mapping[str, float], reachable: int, rng: random.Random) -> str | None:
    """Select a member that has left this many seconds ago for an extra round, or else None.

    Most of them never return, so they share `MAX_STOPPED_ATTEMPTS`, of which the most recent ones get the most.
    """
    if absences and rng.random() < min(len(absences), MAX_STOPPED_ATTEMPTS) / (reachable + 1):
        return rng.choices(list(absences), [1 / (TYPICAL_RESTART + seconds) for seconds in absences.values()])[0]
    return None


def sample_peers(names: Sequence[str], count: int, rng: random.Random, *, avoid: AbstractSet[str | None]) -> list[str]:
    """Sample up to `count` distinct names uniformly, excluding `avoid`. `names` must not be empty.

    Tries rejection sampling first, so that a long list is not scanned.
    """
    picked: list[str] = []
    for _ in range(MAX_DRAWS_PER_PICK * count):
        name = names[int(rng.random() * len(names))]
        if name not in avoid and name not in picked:
            picked.append(name)
            if len(picked) == count:
                break
    if len(picked) < count:
        rest = [name for name in names if name not in avoid and name not in picked]
        picked += rng.sample(rest, min(count - len(picked), len(rest)))
    return picked
