"""One service instance at one node: the claims of its holders, its health check and its timers. It never writes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, cast

from gossip_grpc.discovery import checks, instances, merge
from gossip_grpc.discovery.checks import CheckPlan, CheckRateLimiter, CheckState
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.runtime.tasks import TaskSupervisor

TTL_CLAIM, RECONNECT_CLAIM = "time to live", "reconnect"
"""Holders that are not calls: an instance's TTL, and the grace period in which its client reconnects."""


class InstanceClaim(NamedTuple):
    """One holder's definition of an instance.

    Attributes:
        instance: the instance to register. Its health field only says whether it is draining.
        check: the health check; None for no check.
        check_spec: the check as the holder specified it, compared to detect a changed check.
        caller: the ID of the client process, if known.
        holder_ids: the holders for which the claim stands in the instance's record.
        is_in_process: whether the holder is part of the node's process.
    """

    instance: discovery_pb2.Instance
    check: CheckPlan | None
    check_spec: object
    caller: str = ""
    holder_ids: frozenset[int] = frozenset([merge.UNNAMED_HOLDER])
    is_in_process: bool = True


class LocalInstance:
    """One instance that is registered at this node.

    Attributes:
        instance: the merged definition of all holders.
        claims: the claim of each holder, oldest first. The instance is deregistered with the last one.
        first_caller: the non-draining client that has held the instance longest with a call; empty if there is none.
        changed: set and replaced when the instance or `first_caller` changes, or the instance is deregistered.
        has_moved: whether it was deregistered because this machine lost its address.
        is_failing: whether it was last logged as unhealthy.
        is_local: whether its address belonged to this machine when it was registered.
        is_checked: whether it has a check, or had one before the node restarted.
        is_unattended: whether it was restored from the disk, and no holder has registered it since.
        is_yielding: whether another node has taken over a claim.
        claimed_clock: the value of the node's clock at the last registration or renewal.
    """

    def __init__(
        self, key: str, instance: discovery_pb2.Instance, verdict: CheckState | None, *, is_local: bool
    ) -> None:
        self.key = key
        self.instance = instance
        self.claims: dict[object, InstanceClaim] = {}
        self.first_caller = ""
        self.changed = asyncio.Event()
        self.is_deregistered = self.has_moved = self.is_failing = self.is_checked = False
        self.is_unattended = self.is_yielding = False
        self.is_local = is_local
        self.claimed_clock = 0
        self._check_state = verdict or CheckState()
        self._checking: tuple[object, asyncio.Task[None]] | None = None
        self._expiries: dict[object, asyncio.TimerHandle] = {}

    def current_instance(self) -> discovery_pb2.Instance:
        """Return the instance to replicate, with its current health."""
        current = discovery_pb2.Instance()
        current.CopyFrom(self.instance)
        if current.health != instances.DRAINING:
            current.health = instances.HEALTHY if self._check_state.healthy else instances.UNHEALTHY
            current.cause = self._check_state.cause
        return current

    def encode_record(self) -> bytes:
        """Return the value of the instance's record."""
        stored, claims = self.current_instance(), self.claims.values()
        serving = [claim for claim in claims if claim.instance.health != instances.DRAINING]
        stored.stored_holders.extend(
            merge.list_holders({one for claim in serving or claims for one in claim.holder_ids})
        )
        stored.stored_is_local, stored.stored_is_checked = self.is_local, self.is_checked
        stored.stored_is_unattended = self.is_unattended
        stored.stored_is_in_process = all(claim.is_in_process for claim in claims)
        if (timed := self.claims.get(TTL_CLAIM)) and timed.check_spec:  # no client resends this check after a restart
            stored.stored_check.CopyFrom(cast("discovery_pb2.Check", timed.check_spec))
        return instances.encode_instance(stored)

    def merge_claims(self, changed: Callable[[], None], limiter: CheckRateLimiter, background: TaskSupervisor) -> None:
        """Adopt the newest claim that is not draining, or the newest claim if all are draining."""
        ranked = sorted(self.claims.values(), key=lambda claim: claim.instance.health != instances.DRAINING)
        before, self.instance = self.instance, ranked[-1].instance
        if before.health == instances.DRAINING != self.instance.health:
            self._reset_check()
        check = next((claim for claim in reversed(ranked) if claim.check is not None), ranked[-1])
        self._set_check(check.check, check.check_spec, changed, limiter, background)
        calls = (claim for holder, claim in self.claims.items() if holder not in (TTL_CLAIM, RECONNECT_CLAIM))
        first = next((claim.caller for claim in calls if claim.instance.health != instances.DRAINING), "")
        if first != self.first_caller:
            self.first_caller = first
            self.notify_waiters()

    def _set_check(
        self,
        check: CheckPlan | None,
        name: object,
        changed: Callable[[], None],
        limiter: CheckRateLimiter,
        background: TaskSupervisor,
    ) -> None:
        """Start, replace or stop the health check. An unchanged check keeps running."""
        if check is not None and self._checking is not None and self._checking[0] == name:
            return
        self._stop_checking()
        self.is_checked = check is not None
        if check is None:
            self._check_state = CheckState(healthy=True, cause="")
            return
        before = self._check_state
        self._check_state = CheckState(check.failures, check.successes, healthy=before.healthy, cause=before.cause)
        service = self.instance.service
        failed = partial(background.report_failure, "checking services", service=service)
        checking = partial(checks.run_checks, check, self._check_state, changed, limiter, failed)
        self._checking = (name, background.run("checking services", checking, service=service))

    def _reset_check(self) -> None:
        """Discard the check results, because they describe a drained process that a new one has replaced."""
        self._stop_checking()
        self._check_state = CheckState()

    def _stop_checking(self) -> None:
        if self._checking is not None:
            self._checking[1].cancel()
            self._checking = None

    def set_expiry(
        self, holder: object, seconds: float, expired: Callable[[], None], *, may_extend: bool = True
    ) -> None:
        """Call `expired` after `seconds`, replacing the holder's earlier timer."""
        loop = asyncio.get_running_loop()
        if (earlier := self._expiries.get(holder)) is not None:
            if not may_extend and earlier.when() <= loop.time() + seconds:
                return
            earlier.cancel()
        # unsupervised: `Registry._write_with_retry` never raises
        self._expiries[holder] = loop.call_later(seconds, expired)

    def notify_waiters(self) -> None:
        """Wake the tasks that wait on `changed`."""
        changed, self.changed = self.changed, asyncio.Event()
        changed.set()

    def close(self) -> None:
        self.is_deregistered = True
        self._stop_checking()
        while self._expiries:
            self._expiries.popitem()[1].cancel()
        self.notify_waiters()
