"""The owners that name health checks of this node (owners.py). Only a check's node knows its state, so it ends them.

1. An owner that names a check also ends with that node, which could otherwise leave its keys held forever.
2. The node follows an owner from before it asks for it, so that it misses no failure.
3. A failure is final. The node repeats the release until a quorum has confirmed it, even if the check has recovered.
4. The node finds its owners in its store after a restart, and ends those whose checks have failed since its start.

Ending an owner is an ordinary release, so a late or lost one can delay a failover, but never gives a key two owners.
"""

from collections.abc import Callable, Mapping, Set


class CheckedOwners:
    """The state of one node.

    Args:
        is_failing: whether a check is critical or gone. One without a first result is not.

    Attributes:
        failed: the names of the owners to release. Remove each once that is confirmed.
    """

    def __init__(self, is_failing: Callable[[str], bool]) -> None:
        self.failed: set[str] = set()
        self._is_failing = is_failing
        self._stored: dict[str, set[str]] = {}  # names by check
        self._new: dict[str, set[str]] = {}  # those that the store may still lack

    @property
    def is_empty(self) -> bool:
        """Whether no owner is followed."""
        return not (self._stored or self._new)

    def add(self, name: str, checks: tuple[str, ...]) -> None:
        """Follow an owner that is about to be created."""
        for check in checks:
            self._new.setdefault(check, set()).add(name)

    def replace_stored(self, stored: Mapping[str, tuple[str, ...]], missed: Set[str] = frozenset()) -> None:
        """Follow the store's owners, and those that were added since the last call. All others have ended.

        Args:
            stored: the checks of each owner.
            missed: the checks that have failed before the first call. An added owner may be younger than that failure.
        """
        added = {name for names in self._new.values() for name in names}
        self.failed |= {name for name, checks in stored.items() if not missed.isdisjoint(checks)} - added
        self._stored, self._new = self._new, {}
        for name, checks in stored.items():
            for check in checks:
                self._stored.setdefault(check, set()).add(name)
        self.review_checks()

    def review_checks(self) -> None:
        """Call this after each change of a check."""
        for names in (self._stored, self._new):
            for check in list(filter(self._is_failing, names)):
                self.failed |= names.pop(check)
