"""Keeps a subchannel for each instance of the nearest zone, and picks the next connected one, by weight.

An instance also leaves the list while its node restarts, although it keeps running. If the watch reports that cause,
the instance stays on *standby* for a while, and gets the calls for which no listed instance is connected. After that,
only a call that would otherwise wait may use the connection, and only until that connection ends.

The subchannel of a removed instance is dropped and not closed, which lets its calls finish.
"""

import math
import random
import threading
import time
from collections import Counter
from collections.abc import Callable
from weakref import WeakSet, WeakValueDictionary

from grpc import ChannelConnectivity

from gossip_grpc.client.operations.instance_lists import (
    current_list,
    is_under_hold,
    seconds_until_expiry,
    vanished_instances,
    withdrawn_instances,
)
from gossip_grpc.client.results import Instance, InstanceList, SyncStatus
from gossip_grpc.client.streaming.balancing.service_config import ServiceConfig
from gossip_grpc.client.streaming.balancing.subchannels import Subchannel
from gossip_grpc.client.streaming.balancing.weights import WeightedTurns
from gossip_grpc.process.runtime.process import ProcessLocal
from gossip_grpc.process.security.tls import Options

STANDBY_PERIOD = 15.0
"""Seconds for which an instance that has vanished with its node may still be called. Its address may then be reused."""

MAX_LANE_CONNECTIONS = 128
"""The connections of a pool's lanes, if they cannot share those of the pool."""

_READY, _CONNECTING = ChannelConnectivity.READY, ChannelConnectivity.CONNECTING


class Balancer[S: Subchannel]:
    """The subchannels of a service. Threads may pick while another one updates the instances.

    Args:
        connect: creates the subchannel to an address, with gRPC's options.
        on_change: called with the lock, after the subchannels have changed or the balancer has closed.

    Attributes:
        has_had_instances: whether any list so far had an instance.
    """

    def __init__(
        self,
        service: str,
        config: ServiceConfig,
        connect: Callable[[str, Options], S],
        on_change: Callable[[], None],
    ) -> None:
        self.service = service
        self.config = config
        self.lock = ProcessLocal(threading.RLock)
        self.has_had_instances = False
        self.is_closed = False
        self.connect = connect
        self._on_change = on_change
        self._instances = InstanceList()
        self._listed: list[S] = []
        self._weighted: WeightedTurns[S] | None = None  # None while all instances have the same weight
        self._standby: dict[S, float] = {}  # with the monotonic time of expiry; replaced, but never modified
        self._unlisted: list[S] = []  # neither withdrawn nor on standby, and kept only while nothing is listed
        self._vanished: set[str] = set()  # still listed, because the node that reported them is out of sync
        self._under_hold: set[str] = set()  # these may have a successor once a list lacks them, whatever the cause
        self._opened: WeakSet[S] = WeakSet()
        self._without_retries: WeakValueDictionary[str, S] = WeakValueDictionary()
        self._empty: S | None = None
        self._turn = 0

    def update(self, instances: InstanceList) -> None:
        """Send new calls to the nearest instances of a list from the service's watch."""
        with self.lock.get():
            self._expire()
            self._replace(instances)
            self._under_hold = {str(one) for one in instances if is_under_hold(instances, one)}

    def _expire(self) -> None:
        if self.seconds_until_expiry() > 0:
            return
        with self.lock.get():
            self._replace(current_list(self._instances))

    def _replace(self, instances: InstanceList) -> None:
        if self.is_closed:
            return
        withdrawn = set(map(str, withdrawn_instances(instances))) | self._under_hold.difference(map(str, instances))
        vanished = self._vanished.union(map(str, vanished_instances(instances)))
        if (
            not _nearest_zone(instances)
            and instances.sync is not None
            and instances.sync.status is not SyncStatus.IN_SYNC
        ):
            # A node that is out of sync may have lost sight of instances that this process still reaches.
            instances = InstanceList(one for one in self._instances if str(one) not in withdrawn)
        now = time.monotonic()
        previous = self._standby | {
            one: now + STANDBY_PERIOD if vanished.issuperset(one.address.split(",")) else now
            for one in dict.fromkeys(self._listed)
        }
        reusable = {subchannel.address: subchannel for subchannel in previous}
        accounted_for = withdrawn.union(map(str, instances))
        turns = self._assign_turns(_nearest_zone(instances))
        addresses = [address for address, _ in turns]
        current = {address: reusable.get(address) or self._open(address) for address in dict.fromkeys(addresses)}
        listed = [current[address] for address in addresses]
        missing = [one for one in (*previous, *self._unlisted) if accounted_for.isdisjoint(one.address.split(","))]
        self._standby = {one: previous[one] for one in missing if previous.get(one, now) > now}
        self._unlisted = [] if listed else [one for one in missing if one not in self._standby]
        weights: Counter[S] = Counter()
        for address, weight in sorted(turns):
            weights[current[address]] += weight
        self._weighted = WeightedTurns(weights) if len({weight for _, weight in turns}) > 1 else None
        self._listed, self._instances = listed, instances
        self._vanished = vanished.intersection(map(str, instances))
        self.has_had_instances |= bool(listed)
        self._on_change()

    def _assign_turns(self, instances: list[Instance]) -> list[tuple[str, int]]:
        """Return the subchannel and the weight of each turn. gRPC treats a pool's instances alike, so they have one."""
        has_weights = not (self.config.is_sticky or self.config.has_grpc_policy)
        by_weight: dict[int, list[str]] = {}
        for instance in instances:
            by_weight.setdefault(instance.weight if has_weights else 1, []).append(str(instance))
        return [(one, weight) for weight, group in by_weight.items() for one in self.config.assign_subchannels(group)]

    def _open(self, address: str, overrides: Options = ()) -> S:
        self._require_open()
        self._opened.add(subchannel := self.connect(address, (*overrides, *self.config.list_options(address))))
        subchannel.read_state()  # starts to connect
        return subchannel

    def _require_open(self) -> None:
        if self.is_closed:
            raise ValueError("Cannot invoke RPC on closed channel!")

    def open_empty(self) -> S:
        """Return the subchannel without an address. Raise ValueError if the balancer is closed."""
        with self.lock.get():
            self._require_open()
            if self._empty is None:
                self._empty = self._open("")
            return self._empty

    def open_without_retries(self, address: str) -> S:
        """Return a subchannel on which gRPC applies no retry policy. It lasts as long as its calls."""
        with self.lock.get():
            if (subchannel := self._without_retries.get(address)) is None:
                subchannel = self._without_retries[address] = self._open(address, (("grpc.enable_retries", 0),))
            return subchannel

    def open_for_request_streams(self, pool: Subchannel) -> Subchannel:
        """Return a pool's twin, which has no retry policy. A failed twin is replaced, so that it has no backoff."""
        with self.lock.get():
            if pool.twin is None or pool.twin.read_state() is ChannelConnectivity.TRANSIENT_FAILURE:
                pool.twin = self._open(pool.address, self.config.omit_retry_policies())
            return pool.twin

    def borrow_lane(self, pool: Subchannel) -> Subchannel | None:
        """Return a lane of a pool, which the caller must give back; None if all are in use."""
        with self.lock.get():
            while pool.free_lanes:
                if (lane := pool.free_lanes.pop()) is not None or not pool.is_shared:
                    return lane or pool
            limit = pool.max_lane_addresses if self.config.shares_connections else MAX_LANE_CONNECTIONS
            if pool.lane_count >= limit // len(pool.address.split(",")) or pool not in self._listed:
                return None
            pool.lane_count += 1
            return self._open(pool.address)

    def seconds_until_expiry(self) -> float:
        """Return the time until the subchannels change without an update. The next use applies that change."""
        standby = min(self._standby.values()) - time.monotonic() if self._standby else math.inf
        return min(seconds_until_expiry(self._instances), standby)

    def list_instances(self) -> list[Instance]:
        """Return the listed instances that get calls."""
        self._expire()
        return _nearest_zone(self._instances)

    def list_subchannels(self) -> list[S]:
        """Return the subchannels that may get new calls."""
        return [*dict.fromkeys(self._listed), *self._standby]

    def pick(self) -> tuple[S | None, ChannelConnectivity]:
        """Return the next connected subchannel or else any listed one, and the state of the whole channel."""
        start = self._turn
        self._turn += not self.config.is_sticky
        subchannel, state, skipped = self._search(start)
        self._turn += skipped  # otherwise this instance would also get the turns of the skipped ones
        return subchannel, state

    def pick_unlisted(self) -> S | None:
        """Return the open connection to an instance that is no longer listed, although nobody has withdrawn it.

        A new connection could reach another program that has taken over the address, so a closed one is dropped.
        """
        with self.lock.get():
            self._unlisted = [one for one in self._unlisted if one.read_state() is _READY]
            return self._unlisted[self._turn % len(self._unlisted)] if self._unlisted else None

    def read_state(self) -> ChannelConnectivity:
        """Return READY if any instance is connected, or else CONNECTING if any has not failed to connect yet.

        IDLE means that the next call will connect, because a policy such as ring hash does not connect earlier.
        """
        return self._search(self._turn)[1]

    def _search(self, start: int) -> tuple[S | None, ChannelConnectivity, int]:
        self._expire()
        if self.is_closed:
            return None, ChannelConnectivity.SHUTDOWN, 0
        if (weighted := self._weighted) is not None:
            if (due := weighted.select(start)).read_state() is _READY:
                return due, _READY, 0
            # The next one in the list would get the whole share, even if it is a canary.
            if ready := {one: weight for one, weight in weighted.weights.items() if one.read_state() is _READY}:
                return random.choices(list(ready), list(ready.values()))[0], _READY, 0  # noqa: S311  no secret
        listed, standby = self._listed, self._standby
        best_state = ChannelConnectivity.TRANSIENT_FAILURE
        for skipped in range(len(listed)):
            subchannel = listed[(start + skipped) % len(listed)]
            state = subchannel.read_state()
            if state is _READY or (state is ChannelConnectivity.IDLE and self.config.has_grpc_policy):
                return subchannel, state, skipped
            if state in (ChannelConnectivity.IDLE, _CONNECTING):
                best_state = _CONNECTING
        if connected := [subchannel for subchannel in standby if subchannel.read_state() is _READY]:
            return connected[start % len(connected)], _READY, 0
        return (listed[start % len(listed)] if listed else None), best_state, 0

    def close(self) -> list[S]:
        """Stop picking. Return the subchannels to close, including dropped ones that still have calls."""
        with self.lock.get():
            opened = list(self._opened)
            self.is_closed = True
            self._listed, self._weighted, self._standby, self._unlisted = [], None, {}, []
            self._on_change()
            return opened


def _nearest_zone(instances: list[Instance]) -> list[Instance]:
    """Return the instances that get calls. One without a port cannot, so it does not decide the zone either."""
    with_port = [instance for instance in instances if instance.port]
    return [instance for instance in with_port if instance.zone == with_port[0].zone]
