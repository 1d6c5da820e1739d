"""Allowances let limiters admit hits without a call, and still keep a limit exact at one node. No IO.

The node sets aside a small part of each limit as a *pool*, and divides it among the busy limiters. An allowance is the
number of unreported hits that its limiter may have for each key, including keys that the node has never seen. So this
invariant holds for every key:

    the key's total + the allowances that apply to the key <= the limit

A key whose total comes within the pool's size of the limit is *recalled*: allowances no longer apply to it. The node
gives out the last hits only after each limiter has confirmed the recall, or its lease has ended.
"""

import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from gossip_grpc.common.rate_limit import LEASE_GRACE, LEASE_PERIOD, RateLimit, check_rate_limit
from gossip_grpc.core.crdt.counter.share_tables import ShareTable
from gossip_grpc.core.replica.store import Store

IDLE_RETENTION = 60.0
"""Seconds for which an unused pool, and the last sequence of a silent limiter, are kept."""

POOL_DIVISOR, MIN_POOL, MAX_POOL = 8, 8, 100_000
"""A pool is this fraction of its limit, within these bounds, and at most half of the limit."""

MAX_POOLS, MAX_LIMITERS = 256, 10_000
"""Further limits and limiters get no allowance."""

_BYTES_PER_LEASE = 700

MAX_RECALLED_BYTES = 16 << 20
"""The memory for all recalled keys. A pool that would exceed it grants nothing for the rest of its window."""

RECALLED_KEY_OVERHEAD = 120

MAX_RECALLED_PER_GRANT = 2_000
"""A limiter that lacks more recalled keys gets them in parts, and no allowance until the last."""


class PoolId(NamedTuple):
    """One window of a limit on the keys with a prefix and a suffix."""

    prefix: str
    suffix: str
    rule: RateLimit
    number: int

    def covers(self, key: str) -> bool:
        return key.startswith(self.prefix) and key.endswith(self.suffix)


class Grant(NamedTuple):
    """The fields of `Allowance` in counter.proto that come from a pool."""

    hits: int = 0
    recalled_keys: Sequence[str] = ()
    cursor: int = 0


class _Holding(NamedTuple):
    """One limiter's part of a pool.

    Attributes:
        reserved: the hits that it may be using. A reduced allowance takes effect only with its next report.
        confirmed: how many of the pool's recalled keys it no longer admits.
    """

    granted: int
    reserved: int
    confirmed: int


@dataclass(slots=True, eq=False)
class LimiterLease:
    """A limiter that has reported recently. `wake` asks for its next report, if it has a stream open."""

    sequence: int = 0
    expires_at: float = 0.0
    is_busy: bool = False  # even without an allowance, a busy limiter counts rejected hits by itself
    pools: set[PoolId] = field(default_factory=set)
    wake: Callable[[], object] | None = None


@dataclass(slots=True)
class _Pool:
    size: int
    first_cursor: int  # random, so that a cursor from another node is not mistaken for a confirmation
    used_at: float = 0.0
    recalled: dict[str, int] = field(default_factory=dict)  # with their positions
    recalled_bytes: int = 0
    is_closed: bool = False
    holdings: dict[LimiterLease, _Holding] = field(default_factory=dict)


class Allowances:
    """The pools and limiters of one node.

    Attributes:
        is_active: whether a limiter may hold an allowance.
    """

    def __init__(self, store: Store, rng: random.Random) -> None:
        self.is_active = False
        self._store = store
        self._rng = rng
        self._pools: dict[PoolId, _Pool] = {}
        self._leases: dict[tuple[str, str], LimiterLease] = {}  # by prefix and ID
        self._recalled_bytes = 0
        self._next_cleanup = 0.0
        store.windows.listeners.append(self._on_shares)

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory of the leases and the recalled keys."""
        return self._recalled_bytes + len(self._leases) * _BYTES_PER_LEASE

    def find_lease(self, prefix: str, limiter_id: str) -> LimiterLease | None:
        return self._leases.get((prefix, limiter_id))

    def list_busy_leases(self, key: str) -> list[LimiterLease]:
        """Return the limiters that may have unreported hits of a key."""
        return [lease for (prefix, _), lease in self._leases.items() if lease.is_busy and key.startswith(prefix)]

    def open_lease(self, prefix: str, limiter_id: str, now: float) -> LimiterLease | None:
        """Return a limiter's lease, which is created if needed. None if there are too many limiters."""
        self.expire_leases(now)
        if len(self._leases) < MAX_LIMITERS:
            self._leases.setdefault((prefix, limiter_id), LimiterLease())
        return self.find_lease(prefix, limiter_id)

    def renew_lease(
        self, lease: LimiterLease, sequence: int, cursors: dict[PoolId, int], nodes: int, now: float
    ) -> dict[PoolId, Grant]:
        """Replace a limiter's allowances, after its reported hits were counted.

        Args:
            cursors: the pools from which it wants an allowance, with its cursor in each.
            nodes: the size of the cluster. Allowances shrink with it, since other nodes do not see unreported hits.
        """
        is_retry, lease.sequence = sequence == lease.sequence, sequence
        lease.expires_at = now + LEASE_PERIOD + LEASE_GRACE
        lease.is_busy = bool(cursors)
        self._release_pools(lease, lease.pools - cursors.keys())
        grants = {}
        for name, cursor in cursors.items():
            # The limiter may still be using an allowance of a window that has just ended, so that one is kept.
            is_current = name.number == self._store.unix_milliseconds(now) // name.rule.length
            if is_current and (pool := self._open_pool(name, now)) is not None:
                grants[name] = _grant_allowance(pool, lease, cursor, nodes, is_retry=is_retry)
                lease.pools.add(name)
                self.is_active = True
        return grants

    def recall_if_needed(self, key: str, rule: RateLimit, amount: int, now: float) -> bool:
        """Whether a request must wait, because unreported hits could change its outcome. If so, ask for them."""
        self.expire_leases(now)
        windows, unix = self._store.windows, self._store.unix_milliseconds(now)
        number, elapsed = divmod(unix, rule.length)
        holdings = [
            (pool, lease, holding.reserved, max(name.rule.limit - rule.limit, 0))
            for name, pool in self._pools.items()
            if name.rule.length == rule.length and 0 <= number - name.number <= rule.sliding and name.covers(key)
            for lease, holding in pool.holdings.items()
            if holding.reserved
            and now < lease.expires_at
            and pool.recalled.get(key, holding.confirmed) >= holding.confirmed
        ]
        current, previous = (windows.total(key, rule.length, number - ago, unix) for ago in (0, 1))
        decision = check_rate_limit(rule, amount, current=current, previous=previous, time_left=rule.length - elapsed)
        # Unreported hits under a wider limit count as coming after this request, so they need only fit their own limit.
        at_risk = [
            margin
            for margin in {margin for *_, margin in holdings}
            if decision.remaining + margin < sum(reserved for *_, reserved, other in holdings if other <= margin)
        ]
        if not (decision.allowed and at_risk):
            return False
        for pool, lease, _, margin in holdings:
            if margin > max(at_risk):
                continue
            self._recall_key(pool, key)
            if lease.wake is not None:
                lease.wake()
        return True

    def expire_leases(self, now: float) -> None:
        """Free what silent limiters hold. Calls are cheap, because this works only once in each lease period."""
        if now < self._next_cleanup:
            return
        self._next_cleanup = now + LEASE_PERIOD
        for limiter, lease in list(self._leases.items()):
            if now >= lease.expires_at:
                self._release_pools(lease, set(lease.pools))
            if now >= lease.expires_at + IDLE_RETENTION:
                del self._leases[limiter]
        unix = self._store.unix_milliseconds(now)
        for name, pool in list(self._pools.items()):
            if not pool.holdings and (name.number != unix // name.rule.length or now >= pool.used_at + IDLE_RETENTION):
                self._recalled_bytes -= self._pools.pop(name).recalled_bytes
        self.is_active = any(pool.holdings for pool in self._pools.values())

    def _release_pools(self, lease: LimiterLease, names: set[PoolId]) -> None:
        lease.pools -= names
        for name in names:
            del self._pools[name].holdings[lease]

    def _open_pool(self, name: PoolId, now: float) -> _Pool | None:
        pool, rule = self._pools.get(name), name.rule
        if pool is None:
            # A sliding limit also counts the previous window, whose allowances may not have been returned yet.
            windows = 2 if rule.sliding else 1
            size = min(max(rule.limit // POOL_DIVISOR, MIN_POOL), rule.limit // (2 * windows), MAX_POOL)
            if not size or len(self._pools) >= MAX_POOLS:
                return None
            pool = self._pools[name] = _Pool(size, self._rng.getrandbits(52) + 1)
            least = rule.limit // windows - size  # a key that is near its limit has more in at least one window
            for ago in range(windows):
                totals = self._store.windows.table(rule.length, name.number - ago).totals
                self._recall_near_limit(name, pool, [key for key, total in totals.items() if total > least], now)
        pool.used_at = now
        return pool

    def _on_shares(self, table: ShareTable, keys: Sequence[str]) -> None:
        self.expire_leases(self._store.now)
        for name, pool in self._pools.items():
            if name.rule.length == table.length and 0 <= name.number - table.number <= name.rule.sliding:
                self._recall_near_limit(name, pool, keys, self._store.now)

    def _recall_near_limit(self, name: PoolId, pool: _Pool, keys: Iterable[str], now: float) -> None:
        rule, windows = name.rule, self._store.windows
        most, current = rule.limit - (pool.size << rule.sliding), windows.table(rule.length, name.number).totals.get
        if rule.sliding:
            weight = name.number + 1 - self._store.unix_milliseconds(now) / rule.length  # it only falls from now on
            previous = windows.table(rule.length, name.number - 1).totals.get
            near = [key for key in keys if current(key, 0) + max(previous(key, 0) * weight, 0) > most]
        else:
            near = [key for key in keys if current(key, 0) > most]
        for key in filter(name.covers, near):
            self._recall_key(pool, key)

    def _recall_key(self, pool: _Pool, key: str) -> None:
        if key in pool.recalled or pool.is_closed:
            return
        size = len(key) + RECALLED_KEY_OVERHEAD
        pool.recalled[key] = len(pool.recalled)
        pool.recalled_bytes += size
        self._recalled_bytes += size
        pool.is_closed = self._recalled_bytes > MAX_RECALLED_BYTES


def _grant_allowance(pool: _Pool, lease: LimiterLease, cursor: int, nodes: int, *, is_retry: bool) -> Grant:
    count, known = len(pool.recalled), cursor - pool.first_cursor
    known = known if 0 <= known <= count else 0
    news = list(islice(reversed(pool.recalled), count - known))[::-1][:MAX_RECALLED_PER_GRANT]
    before = pool.holdings.pop(lease, _Holding(0, 0, 0))
    in_use = before.reserved if is_retry else before.granted
    free = pool.size - sum(holding.reserved for holding in pool.holdings.values())
    # Half of the pool stays free for limiters that start later.
    hits = min(max(pool.size // (2 * (len(pool.holdings) + 1) * nodes), 1), free)
    if pool.is_closed or known + len(news) < count:
        hits = 0
    # A limiter without an allowance has nothing to confirm, because it gets the recalled keys with its first one.
    pool.holdings[lease] = _Holding(hits, max(hits, in_use), known if in_use else count)
    return Grant(hits, news, pool.first_cursor + known + len(news))
