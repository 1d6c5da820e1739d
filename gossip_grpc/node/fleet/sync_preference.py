"""Sends clients away from a partitioned node, if they have asked for that with the metadata `gossip-prefer-in-sync`.

Such a client only reconnects whenever a stream ends, and a load balancer picks its next node. A partitioned node cannot
know whether a better one exists. So it refuses a client for a few seconds, and serves it if the client still returns.
After that, the node ends the client's streams periodically, in case another node has recovered.
"""

import random
from collections import OrderedDict
from functools import partial
from typing import NamedTuple, Protocol

from gossip_grpc.common.partitions import PARTITION_CONFIRMATION, PARTITIONED_STATUSES
from gossip_grpc.common.responses import PREFER_IN_SYNC
from gossip_grpc.errors import NotReadyError, Reason
from gossip_grpc.node.calls.caller import Caller
from gossip_grpc.node.calls.stream_checks import StreamCheck
from gossip_grpc.node.peers.driver import Driver

REFUSAL_PERIOD = 3.0
"""Seconds in which a client's new streams are refused, so that it tries several connections."""

MIN_STAY, MAX_STAY = 15.0, 30.0
"""Seconds for which a stream is served if its client has found no better node."""

REFUSED_RETENTION, SERVED_RETENTION = 12.0, 300.0
"""Seconds after which a client that has not returned counts as new, because it has probably found a better node."""

MAX_REMEMBERED_CLIENTS = 20_000

_LASTING_METHODS = ("/Watch", "/WatchMembers", "/WatchNode", "/Subscribe", "/Hold", "/Respond")


class _Method(Protocol):
    @property
    def name(self) -> str:
        """The gRPC path."""


class _Visit(NamedTuple):
    refused_until: float
    expires_at: float


class SyncPreference:
    """Decides when the streams of those clients end."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._visits: OrderedDict[int, _Visit] = OrderedDict()  # by client, least recent first
        driver.on_sync_change(lambda _, new: self._visits.clear() if new.is_in_sync else None)

    def is_sent_away(self, caller: Caller | None) -> bool:
        """Whether a caller's streams may be ending only because the node has asked it to reconnect."""
        return caller is not None and self._is_partitioned() and _identify_client(caller) is not None

    def admit_stream(self, method: _Method, _: object, caller: Caller) -> StreamCheck | None:
        """Return the check for a new stream, or None if it needs none.

        Raises:
            NotReadyError: the client should try other nodes first.
        """
        if not method.name.endswith(_LASTING_METHODS) or (client := _identify_client(caller)) is None:
            return None
        now = self._driver.now()
        if not self._is_partitioned():
            return partial(self._check_stream, now)
        if now < self._record_visit(client, now):
            raise self._out_of_sync_error()
        return partial(self._check_stream, now + random.uniform(MIN_STAY, MAX_STAY))  # noqa: S311  not a secret

    def _record_visit(self, client: int, now: float) -> float:
        """Return until when a client is refused."""
        visit = self._visits.pop(client, None)
        refused_until = visit.refused_until if visit and now < visit.expires_at else now + REFUSAL_PERIOD
        retention = REFUSED_RETENTION if now < refused_until else SERVED_RETENTION
        self._visits[client] = _Visit(refused_until, now + retention)
        if len(self._visits) > MAX_REMEMBERED_CLIENTS:
            self._visits.popitem(last=False)
        return refused_until

    def _check_stream(self, stays_until: float) -> None:
        if self._is_partitioned() and self._driver.now() >= stays_until:
            raise self._out_of_sync_error()

    def _is_partitioned(self) -> bool:
        state = self._driver.engine.sync_state
        return (
            state.status.lower() in PARTITIONED_STATUSES and self._driver.now() - state.since >= PARTITION_CONFIRMATION
        )

    def _out_of_sync_error(self) -> NotReadyError:
        return NotReadyError(
            f"the node {self._driver.engine.sync_state.problem}; open a new connection, which may reach another node",
            reason=Reason.OUT_OF_SYNC,
        )


def _identify_client(caller: Caller) -> int | None:
    """Return a hash that identifies a client across its connections; None if the client has no preference."""
    name = dict(caller.invocation_metadata() or ()).get(PREFER_IN_SYNC)
    return None if name is None else hash(name)
