"""What a holder of a lock does, without IO. locks.py runs these steps in a thread, or in a task.

The generators yield a call, and receive its result or its error. Or they yield the seconds to sleep.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Generator
from datetime import timedelta
from math import inf
from typing import Any

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import ClientCall
from gossip_grpc.client.logs import log_visibly
from gossip_grpc.client.operations import locks
from gossip_grpc.client.results import LockInfo
from gossip_grpc.client.transport.connections import ClosedError
from gossip_grpc.common.platforms.clocks import seconds_since_boot
from gossip_grpc.errors import (
    DeadlineError,
    GossipError,
    LockHeldError,
    LockLostError,
    Reason,
    ResourceExhaustedError,
    UnavailableError,
)
from gossip_grpc.gen.gossip.v1 import lock_pb2
from gossip_grpc.process.runtime.process import current_process

DEFAULT_TTL = 15.0

TRUSTED_SHARE, RENEWAL_SHARE = 0.99, 1 / 3
"""The shares of the TTL for which a hold is valid despite clocks that drift, and after which it is renewed."""

RETRY_DELAY, MAX_POLL_SECONDS = 0.1, 10.0
"""Seconds after a failed call, and the longest wait in one call."""

MIN_CALL_TIMEOUT = 0.05

type Steps = Generator[ClientCall[Any] | float, Any]


class HoldState:
    """One attempt to hold a lock, from its acquisition to its release or loss.

    Attributes:
        token: the fencing token; 0 until the lock is acquired.
        deadline: until when the hold is valid, on the clock `seconds_since_boot`, which also counts a suspend.
        is_released: whether the holder has given the lock up.
        problem: the error of the last renewal, if that has failed.
    """

    def __init__(self, name: str, ttl: float | timedelta, value: str, wait: float | None, timeout: float) -> None:
        self.name = checked.check_text("name", name)
        self.token = 0
        self.ttl = (duration := checked.encode_duration("ttl", ttl)).ToTimedelta().total_seconds()
        self.deadline = -inf
        self.is_released = False
        self.problem: GossipError | None = None
        self._request = lock_pb2.LockServiceLockRequest(
            name=name, holder=secrets.token_hex(16), ttl=duration, value=checked.check_text("value", value)
        )
        self._wait = inf if wait is None else checked.check_seconds("wait", wait)
        self._timeout = timeout
        self._process = current_process()
        self._may_hold = False  # a request may have been granted, and no release has been confirmed

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a fork of the holder."""
        return not self._process.is_current()

    @property
    def seconds_left(self) -> float:
        """For how long the hold is certainly valid. Once this is 0, it stays 0."""
        return 0.0 if self.is_released or self.is_inherited else max(self.deadline - seconds_since_boot(), 0.0)

    def acquire(self) -> Steps:
        """Acquire the lock. While `wait` lasts, wait for its holder, and through an outage."""
        give_up_at, has_warned = seconds_since_boot() + self._wait, False
        while not self.seconds_left > self.ttl * RENEWAL_SHARE:  # a slow grant is repeated, which renews it
            try:
                yield from self._try_acquire(give_up_at)
            except GossipError as error:
                if not is_transient(error) or seconds_since_boot() >= give_up_at:
                    raise
                if not has_warned:
                    log_visibly(logging.WARNING, "still trying to acquire the lock %r: %s", self.name, error)
                has_warned = True
                yield RETRY_DELAY

    def _try_acquire(self, give_up_at: float) -> Steps:
        sent_at, was_in_doubt = seconds_since_boot(), self._may_hold
        self._may_hold = True  # a cancellation ends these steps without an error
        try:
            held: LockInfo = yield locks.acquire_lock(self._request, self._timeout)
        except GossipError as error:
            self._may_hold = was_in_doubt or error.may_have_taken_effect
            if not isinstance(error, LockHeldError) or (left := give_up_at - seconds_since_boot()) <= 0:
                raise
            token, asked_at = int(error.metadata["token"]), seconds_since_boot()
            seen = yield locks.wait_for_change(self.name, token, min(left, MAX_POLL_SECONDS), self._timeout)
            if seen is None and self.problem is not None and seconds_since_boot() < asked_at + RETRY_DELAY:
                yield RETRY_DELAY  # this node and the deciding member disagree on the end of the hold
            self.problem = error
        else:
            self.token, self.deadline, self.problem = held.token, sent_at + TRUSTED_SHARE * self.ttl, None
            if self.seconds_left <= self.ttl * RENEWAL_SHARE and seconds_since_boot() >= give_up_at + self._timeout:
                raise DeadlineError(f"the site grants the lock {self.name!r} too slowly for its TTL; raise `ttl`")

    def renew(self) -> Steps:
        """Renew the hold until it is released or lost. Any error is retried until the deadline."""
        request = lock_pb2.LockServiceLockRequest(name=self.name, token=self.token)
        while left := self.seconds_left:
            if (pause := left - (TRUSTED_SHARE - RENEWAL_SHARE) * self.ttl) > 0:
                yield max(pause, 0.001)
                continue
            sent_at = seconds_since_boot()
            try:
                yield locks.acquire_lock(request, max(min(left / 2, self._timeout), MIN_CALL_TIMEOUT))
            except LockLostError as error:
                self.deadline, self.problem = -inf, error
            except GossipError as error:
                self.problem = error
                yield min(RETRY_DELAY, left)
            else:
                if self.seconds_left:  # a loss is final, because the holder may have seen it
                    self.deadline, self.problem = sent_at + TRUSTED_SHARE * self.ttl, None

    @property
    def needs_release(self) -> bool:
        """Whether the site may have a hold that this process should end."""
        return self._may_hold and not self.is_inherited

    def release(self) -> Steps:
        """Try once to end the hold. The lock is free after its TTL anyway, so a failure is only logged."""
        if error := (yield from self._try_release()):
            log_visibly(logging.WARNING, "the lock %r may stay held until its TTL ends: %s", self.name, error)

    def keep_releasing(self) -> Steps:
        """Repeat a release that has failed, for as long as the hold could last."""
        give_up_at = seconds_since_boot() + self.ttl
        while self.needs_release and seconds_since_boot() < give_up_at:
            yield RETRY_DELAY
            yield from self._try_release()

    def _try_release(self) -> Generator[ClientCall[Any], Any, GossipError | None]:
        holder, timeout = self._request.holder, min(self._timeout, self.ttl)
        try:
            yield locks.release_lock(self.name, 0, holder=holder, timeout=timeout)  # a repeated grant has a new token
        except GossipError as error:
            self._may_hold &= is_transient(error)
            return error
        self._may_hold = False
        return None

    def explain_loss(self) -> LockLostError:
        """Return the error for a hold that has ended while its holder was working."""
        cause = self.problem or "this process was paused, or too busy to renew it"
        error = LockLostError(f"the lock {self.name!r} was lost: {cause}", reason=Reason.LOCK_LOST)
        error.may_have_taken_effect = True  # it stands for the block's writes, even one that the loss has cancelled
        return error


def is_transient(error: GossipError) -> bool:
    """Whether a later call may succeed although nobody changes the request or a setting."""
    if isinstance(error, ClosedError):
        return False
    is_outage = isinstance(error, UnavailableError | DeadlineError | ResourceExhaustedError)
    return is_outage or error.reason == Reason.OUTCOME_UNKNOWN
