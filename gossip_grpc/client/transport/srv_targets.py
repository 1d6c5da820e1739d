"""The addresses of a client that was given SRV names.

Lookups run in short-lived threads, which start when a call or the monitor asks for the addresses and the last result is
old. So no call waits for DNS once an address is known, and nothing needs to be stopped, or restarted after a fork.
"""

import logging
import math
from collections.abc import Sequence
from threading import Thread

from gossip_grpc.client.transport.failover import Target, Targets
from gossip_grpc.common.srv_names import is_srv_name
from gossip_grpc.process.runtime.process import Process, current_process
lazy from gossip_grpc.process.runtime.srv_lookup import import_resolver, look_up_srv_ranks

SRV_REFRESH_INTERVAL, SRV_RETRY_INTERVAL = 5.0, 1.0
"""Minimum seconds between lookups: while the current node works, and while it does not."""

ZERO_WEIGHT = 0.01
"""Stands for a weight of 0, which RFC 2782 gives a very small chance."""

_log = logging.getLogger("gossip_grpc.client")


class SrvTargets(Targets):
    """Fixed addresses, and those to which SRV names resolve. If a lookup fails, its previous result stays."""

    def __init__(self, addresses: Sequence[str], *, shuffle: bool) -> None:
        super().__init__(addresses, shuffle=shuffle)
        import_resolver()
        self._sources = {one.address: [] if is_srv_name(one.address) else [one] for one in self._targets}
        self._targets = []
        self._shuffle = shuffle
        self._looked_up_at = -math.inf
        self._running: dict[Process, object] = {}  # by process, because a fork leaves the thread behind
        self._failing: set[str] = set()
        self._publish_targets()

    def __len__(self) -> int:
        """Return at least 2, because a name may lead to another node at any time."""
        return max(2, len(self._targets))

    def in_preferred_order(self) -> list[Target]:
        """Return the known addresses, and start a lookup if one is due."""
        self._refresh_if_due()
        return super().in_preferred_order()

    def before_current(self) -> list[Target]:
        """Return the earlier addresses, and start a lookup if one is due."""
        self._refresh_if_due()
        return super().before_current()

    def _refresh_if_due(self) -> None:
        interval = SRV_REFRESH_INTERVAL if self.current.trusted else SRV_RETRY_INTERVAL
        if self.clock() >= self._looked_up_at + interval:
            self._start_lookup()

    def _start_lookup(self) -> None:
        claim = object()
        if self._running.setdefault(current_process(), claim) is claim:  # a client takes no lock
            self.lookup_problem = ""
            try:
                Thread(target=self._look_up_names, name="gossip-grpc SRV lookup", daemon=True).start()
            except RuntimeError:  # the interpreter is shutting down, or has too many threads
                self._running.clear()

    def _look_up_names(self) -> None:
        try:
            problems = [self._look_up_name(name) for name in self._sources if is_srv_name(name)]
            self.lookup_problem = "; ".join(filter(None, problems))
        finally:
            self._looked_up_at = self.clock()
            self._running.clear()

    def _look_up_name(self, name: str) -> str:
        """Update the addresses of one name, and return the problem if that fails."""
        try:
            ranks = look_up_srv_ranks(name)
        except OSError as error:
            if self._targets and name not in self._failing:  # without any address, the calls report it
                _log.warning("keeping the known addresses, because %s", error)
                self._failing.add(name)
            return str(error)
        self._failing.discard(name)
        known = {one.address: one for one in self._targets}
        ranked = sorted(ranks, key=lambda address: (ranks[address].priority, self._draw_lot(ranks[address].weight)))
        self._sources[name] = [known.get(address) or Target(address) for address in ranked]
        for target in self._sources[name]:
            target.rank = ranks[target.address].priority, ranks[target.address].weight
        self._publish_targets()
        return ""

    def _draw_lot(self, weight: int) -> float:
        """Return a sort key that puts a record first with a probability proportional to its weight (RFC 2782)."""
        return self._random.expovariate(weight or ZERO_WEIGHT) if self._shuffle else 0.0

    def _publish_targets(self) -> None:
        targets = list(dict.fromkeys(one for source in self._sources.values() for one in source))
        if targets and (current := self._current) not in targets:
            if current.trusted:  # some DNS servers return a different sample of the records each time
                targets.append(current)
            else:
                self._current = targets[0]
        previous, self._targets = self._targets, targets
        for target in {*previous, *targets}:
            target.is_removed = target not in targets
