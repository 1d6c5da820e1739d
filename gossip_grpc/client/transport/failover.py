"""Failover and retries: chooses the address for each attempt of a call. No IO: `dispatch/` carries out the steps.

A client sticks to one node while that works, so its session rarely has to wait. After a failure it moves to the first
other address that works. It avoids a failed address for 1 s, doubling up to 30 s, so that a dead node does not slow
down every call. If every address is being avoided, it tries them anyway, starting with the one whose period ends first.

An address that has not responded yet, or not since its last failure, gets a health check first. A health check that
times out leaves no write in doubt. With a single address there is no alternative, and so a health check only after a
handshake has timed out: the next handshake may outlast the call.

A call tries all addresses, backs off exponentially with jitter, and tries them again until its deadline. With a single
address, a refused connection fails the call immediately, unless that node has responded before and is probably
restarting. A call that goes through the circuit breaker tries each address once, and never backs off, unless
it waits for a restart.
"""

import math
import random
import time
from collections.abc import Callable, Iterable, Sequence
from copy import copy
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import NamedTuple

from google.protobuf.message import Message

from gossip_grpc.client.arguments import invalid_argument
from gossip_grpc.client.transport.backoff import add_jitter
from gossip_grpc.client.transport.breaker import CircuitBreaker
from gossip_grpc.client.transport.failures import Failure, Obstacle, unreachable_failure
from gossip_grpc.client.transport.retries import (
    ENDS_CALLS,
    ENDS_STREAMS,
    FailureClass,
    is_idempotent,
    is_node_local,
    is_write,
)
from gossip_grpc.client.transport.throttle import Throttle
from gossip_grpc.common.backoff import Backoff
from gossip_grpc.errors import Attempt, GossipError, Reason, UnavailableError

AVOID_BACKOFF = Backoff(1.0, 30.0)
"""How long a failed address is avoided."""

RETRY_BACKOFF = Backoff(0.05, 1.0)
"""The backoff after each pass through all addresses."""

RESTART_BACKOFF = Backoff(0.05, 0.1)
"""The same for a call that waits for a restart. A request of the application is waiting too, so it stays short."""

REJECTED_BACKOFF = 10.0
"""Maximum backoff in seconds after a node rejects an established stream. Nodes do not reload their files faster."""

PROBE_TIMEOUT = 2.0
"""Seconds within which an address must accept a connection and respond to the health check."""

SLOW_PROBE_TIMEOUT = 20.0
"""The same for a single address whose handshakes are slow. It exceeds the pool's longest connect timeout."""

LOOKUP_POLL_INTERVAL = 0.01
"""Seconds between checks whether an SRV name has been resolved for the first time."""

MIN_ATTEMPT_SHARE = 0.02
"""The smallest fraction of a call's timeout that is worth another attempt.

A shorter attempt would only time out, and hide why the others failed.
"""

_MAX_PROBLEM_LENGTH = 300
"""Maximum characters that one attempt's error adds to the final message."""


@dataclass(slots=True, eq=False)
class Target:
    """One address, and the history of the attempts there. The node's own state belongs to a connection.

    Attributes:
        address: the address as configured.
        trusted: whether the node has responded since its last failure.
        known: whether the node has ever responded.
        avoided_until: when the client stops avoiding the address, on the clock of `Targets`.
        resolved: its IP addresses as a gRPC target, if only the system resolver knows the name; otherwise empty.
        closes_connections: whether the address closed new connections unread at `probed_at`, on the monotonic clock.
        is_last_resort: whether the client has left the address for a fault that its node still has.
        slow_handshakes: the handshakes that have timed out since the node last responded.
        rank: the priority and the weight of its SRV record; empty if the address is configured.
        is_removed: whether its SRV record is gone, so that its connection can be closed.
    """

    address: str
    trusted: bool = False
    known: bool = False
    failures: int = 0
    avoided_until: float = -math.inf
    resolved: str = ""
    closes_connections: bool = False
    probed_at: float = -math.inf
    is_last_resort: bool = False
    slow_handshakes: int = 0
    rank: tuple[int, ...] = ()
    is_removed: bool = False


class Targets:
    """The addresses of one client. Threads share it without a lock: at worst, an address is avoided for longer.

    Args:
        addresses: at least one address, without duplicates.
        shuffle: whether to start with a random address, so that clients with the same list spread across it.

    Attributes:
        lookup_problem: why the last lookup of SRV names has failed; empty while one is running.
        throttle: holds back calls after rejections that concern the client, and not an address.
    """

    def __init__(
        self, addresses: Iterable[str], *, shuffle: bool = False, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._targets = [Target(address) for address in addresses]
        self._random = random.SystemRandom()  # has no state that forked workers would share
        if shuffle:
            self._random.shuffle(self._targets)
        self._current = self._targets[0]
        self.lookup_problem = ""
        self._last_slot = -math.inf
        self.clock = clock
        self.throttle = Throttle(clock)

    def __len__(self) -> int:
        return len(self._targets)

    @property
    def current(self) -> Target:
        """The address that currently receives calls."""
        return self._current

    def in_preferred_order(self) -> list[Target]:
        """Return all addresses, starting with the current one. The last resorts come last."""
        targets, current = self._targets, self._current  # an SRV lookup may replace both
        return sorted(targets, key=lambda target: (target.is_last_resort, target is not current))

    def before_current(self) -> list[Target]:
        """Return the addresses that a new client would try before the current one."""
        return list(takewhile(lambda target: target is not self._current, self._targets))

    def pick_equal_address(self) -> Target | None:
        """Return a random address to rebalance to. The only address may itself lead to another node."""
        current, now = self._current, self.clock()
        others = [one for one in self._targets if one is not current] or [current]
        equal = [one for one in others if one.rank == current.rank and one.avoided_until <= now]
        return self._random.choice(equal) if equal else None

    def move_to(self, target: Target) -> None:
        """Make an address the current one, because it has passed a health check."""
        self.report_success(target)
        self._current = target

    def report_success(self, target: Target) -> None:
        """Record that an address has served a call. It becomes the current one, unless that one works too."""
        target.slow_handshakes = 0
        if target.trusted and target is self._current:
            return  # the common case
        target.trusted = target.known = True
        target.failures = 0
        target.avoided_until = float("-inf")
        if not target.is_last_resort and (self.current.avoided_until > self.clock() or not self.current.trusted):
            self._current = target

    def report_failure(self, target: Target, min_period: float = 0.0) -> None:
        """Record a failure, and avoid the address with exponential backoff, for at least `min_period` seconds."""
        target.trusted = False
        if target.avoided_until > self.clock() and not min_period:
            return  # if many calls failed together, only the first one counts
        target.avoided_until = self.clock() + max(min_period, add_jitter(AVOID_BACKOFF.delay(target.failures), 0.25))
        target.failures += 1

    def require_probe(self, target: Target) -> None:
        """Require a health check before the next call to an address, because its node may be gone."""
        target.trusted = False

    def reserve_slot(self, spacing: float) -> float:
        """Return the seconds to wait, so that successive callers proceed `spacing` seconds apart."""
        now = self.clock()
        slot = self._last_slot = max(self._last_slot + spacing, now)
        return slot - now


class NextStep(NamedTuple):
    """The next step of a call: a backoff, or an attempt at an address.

    Attributes:
        target: the address; None for a backoff.
        timeout: the duration of the backoff, or the timeout of the attempt, in seconds.
        probe: the timeout of a health check before the attempt; 0 for no check.
        must_serve: whether the health check must report SERVING. Otherwise any response is enough.
        needs_disk: whether a node that must serve is skipped if its disk fails, because another one may take the write.
    """

    target: Target | None
    timeout: float
    probe: float = 0.0
    must_serve: bool = False
    needs_disk: bool = False


class Attempts:
    """The retry state of one call.

    Args:
        request: the request, or the first message of a request stream.
        timeout: seconds for all attempts together.
        retries: whether more than one attempt is allowed.
        patient: whether this is a stream that has worked, or soon may. It is retried after every failure except
            `ENDS_STREAMS`, even if a single address refuses connections.
        idempotent: whether the caller allows a retry even if a node may have applied the write.
        breaker: the circuit breaker, if the call must fail fast.
        waits_for_restart: whether to back off until the deadline before opening the breaker, if a node has served
            since the breaker last opened.
        is_stream: whether this is a stream, which never fails because of another call's rejection.

    Raises:
        InvalidArgumentError: the call targets one specific node, but the client has several addresses.
    """

    # These defaults are in the class, because most calls never change them.
    _seen_refusals = math.inf  # when the call began to wait for the throttle
    _started_at: float | None = None
    _tried: frozenset[Target] = frozenset()  # in the current pass
    _excluded: frozenset[Target] = frozenset()
    _rounds = 0

    def __init__(
        self,
        targets: Targets,
        request: Message,
        *,
        timeout: float,
        retries: bool = True,
        patient: bool = False,
        idempotent: bool = False,
        breaker: CircuitBreaker | None = None,
        waits_for_restart: bool = False,
        is_stream: bool = False,
    ) -> None:
        self._is_stream = is_stream or patient
        self._breaker = breaker
        self._may_back_off = breaker is None or (waits_for_restart and breaker.has_served)
        self._targets = targets
        self._timeout = timeout
        self._retries = retries
        self._patient = patient
        self._request = request
        self._idempotent = idempotent
        self._retry_not_before: dict[Target, float] = {}  # when each node's retry delay ends
        self._failures: list[tuple[Target, Failure]] = []
        if len(targets) > 1 and is_node_local(request):
            raise invalid_argument(
                "address", "must be a single address, because this call acts on one node; create a client for that node"
            )

    def next_step(self) -> NextStep:
        """Return the next attempt or backoff.

        Raises:
            GossipError: no attempt is left. The error lists the failed ones.
        """
        if self._breaker is not None and self._breaker.is_open(for_write=is_write(self._request)):
            if self._failures:
                raise self.final_error()
            if wait := self._breaker.admit_call():
                return NextStep(None, wait)
        now = self._targets.clock()
        if (cause := self._targets.throttle.cause) is not None and (wait := self._await_turn(cause, now)):
            return NextStep(None, wait)
        if self._started_at is None:
            self._started_at = now
            current = self._targets.current
            if len(self._targets) == 1 or (current.trusted and not self.can_retry()):
                return _step_without_alternative(current, self._timeout)
        elapsed = now - self._started_at
        left = self._timeout - elapsed
        # Never true if the timeout is infinite.
        if self._failures and elapsed >= self._timeout * (1 - MIN_ATTEMPT_SHARE):
            raise self.final_error()
        if not (known := self._targets.in_preferred_order()):
            return self._wait_for_lookup(left)
        untried = [node for node in known if node not in self._tried and node not in self._excluded]
        ready = [node for node in untried if self._retry_not_before.get(node, now) <= now]
        if not ready:
            backoff = self._next_backoff(now) if self._may_back_off else None
            if backoff is None or backoff >= left:
                raise self.final_error()
            self._tried = frozenset()
            self._rounds += 1
            return NextStep(None, backoff)
        fresh = [node for node in ready if node.avoided_until <= now]
        target = fresh[0] if fresh else min(ready, key=lambda node: node.avoided_until)
        others = len(fresh) - 1 if fresh else len(ready) - 1
        share = left / 2 if others > 0 and self.can_retry() and self._retries else left
        if len(self._targets) == 1:
            return _step_without_alternative(target, share)
        if target.trusted:
            return NextStep(target, share)
        probe, needs_disk = min(PROBE_TIMEOUT, left / (others + 2)), others > 0 and is_write(self._request)
        return NextStep(target, share, probe, must_serve=not self._rounds, needs_disk=needs_disk)

    def _await_turn(self, cause: Failure, now: float) -> float:
        """Return the seconds for which the throttle holds this call back, or raise the rejection behind it."""
        throttle = self._targets.throttle
        if not (wait := throttle.take_turn(needs_probe=not self._is_stream)):
            return 0.0
        if self._started_at is None:
            self._started_at = now
        left = self._timeout * (1 - MIN_ATTEMPT_SHARE) - (now - self._started_at)
        if left <= 0 or not self._may_back_off or throttle.refusals > self._seen_refusals:
            if not self._failures:
                self._failures.append((self._targets.current, replace(cause, error=copy(cause.error))))
            raise self.final_error()
        self._seen_refusals = math.inf if self._is_stream else throttle.refusals
        return min(wait, left)

    def _wait_for_lookup(self, left: float) -> NextStep:
        """Return a short backoff while the client has only unresolved SRV names, or raise if the lookup has failed."""
        name, problem = self._targets.current, self._targets.lookup_problem
        if not problem and left > 2 * LOOKUP_POLL_INTERVAL:
            return NextStep(None, LOOKUP_POLL_INTERVAL)
        self._failures.append((name, unreachable_failure(name.address, problem or "the DNS lookup timed out")))
        raise self.final_error()

    def on_failure(self, target: Target, failure: Failure) -> None:
        """Record a failed attempt.

        Raises:
            GossipError: the call must not be retried.
        """
        self._failures.append((target, failure))
        if self._patient:  # bound the history, since a stream may retry for days
            del self._failures[: -2 * len(self._targets)]
        failure_class = failure.effect
        self._targets.throttle.on_failure(failure)
        if failure_class in (ENDS_STREAMS if self._patient else ENDS_CALLS):
            self._record_response(target)
            raise self.final_error()
        if failure.error.reason == Reason.QUEUE_LIMIT and self._retries:
            return  # the throttle delays the retry. Another address would only get the same flood
        if not failure.is_overload:
            self._targets.report_failure(target, failure.retry_after or 0.0)
        if not self._retries or (failure_class is FailureClass.UNKNOWN and not self.can_retry()):
            raise self.final_error()
        self._tried |= {target}
        if failure_class is FailureClass.ELSEWHERE and not self._patient:
            self._excluded |= {target}
        if failure.retry_after:
            # A full node gives all its clients the same delay, and they must not return together.
            delay = add_jitter(2 * failure.retry_after) if failure.is_overload else failure.retry_after
            self._retry_not_before[target] = self._targets.clock() + delay

    def time_left(self) -> float:
        """Return the seconds until the deadline. The result is always positive, as gRPC requires."""
        passed = 0.0 if self._started_at is None else self._targets.clock() - self._started_at
        return max(self._timeout - passed, 0.001)

    def on_success(self, target: Target) -> None:
        self._targets.throttle.on_success()
        self._record_response(target)

    def _record_response(self, target: Target) -> None:
        self._targets.report_success(target)
        if self._breaker is not None:
            self._breaker.on_call_served()

    def final_error(self) -> GossipError:
        """Return the call's final error, which summarizes all failures. It opens the breaker if no node has served."""
        last = self.main_failure()
        error = last.error
        error.attempts = tuple(Attempt(target.address, failure.problem) for target, failure in self._failures)
        error.may_have_taken_effect = is_write(self._request) and any(
            failure.effect in (FailureClass.UNKNOWN, FailureClass.STANDS) for _, failure in self._failures
        )
        if isinstance(error, UnavailableError):
            error.was_refused = any(failure.obstacle is Obstacle.REFUSED for _, failure in self._failures)
        effect = "; the write may have taken effect" if error.may_have_taken_effect else ""
        if len(self._failures) > 1:
            if is_write(self._request) and not effect:
                effect = "; nothing was written"
            error.args = (f"all attempts failed: {_describe_attempts(error.attempts)}{effect}",)
        elif effect and last.effect is FailureClass.UNKNOWN and not last.is_timeout:  # a timeout's message has it
            error.args = (f"{error}{effect}",)
        if self._breaker is not None and all(_is_outage(failure) for _, failure in self._failures):
            self._breaker.on_call_failed(error, is_write=is_write(self._request))
        return error

    def main_failure(self) -> Failure:
        """Return the last failure that a node has explained, or else the last one: a connection error says less."""
        explained = [failure for _, failure in self._failures if failure.error.reason is not None]
        return explained[-1] if explained else self._failures[-1][1]

    def has_found_no_node(self) -> bool:
        """Whether attempts have failed, and none has reached a node, not even one that is still starting."""
        return bool(self._failures) and all(
            one.effect is FailureClass.UNREACHABLE and one.obstacle is not Obstacle.NOT_SERVING
            for _, one in self._failures
        )

    def can_retry(self) -> bool:
        """Whether the call may be sent again even if a node has executed it."""
        return self._idempotent or is_idempotent(self._request)

    def _next_backoff(self, now: float) -> float | None:
        """Return the seconds until the next pass through the addresses; None if there will be none."""
        usable = [node for node in self._targets.in_preferred_order() if node not in self._excluded]
        if not usable:
            return None
        if len(self._targets) == 1 and not (self._patient or self._targets.current.known):
            last = self._failures[-1][1]
            if last.effect in (FailureClass.UNREACHABLE, FailureClass.LATER) and last.retry_after is None:
                return None
        backoff = RETRY_BACKOFF if self._breaker is None else RESTART_BACKOFF
        if self._failures[-1][1].effect in ENDS_CALLS:
            backoff = replace(backoff, maximum=min(REJECTED_BACKOFF, self._timeout / 10))
        delay = add_jitter(backoff.delay(self._rounds))
        return max(delay, min(self._retry_not_before.get(node, now) for node in usable) - now)


def _step_without_alternative(target: Target, timeout: float) -> NextStep:
    return NextStep(target, timeout, min(timeout, SLOW_PROBE_TIMEOUT) if target.slow_handshakes else 0.0)


def _is_outage(failure: Failure) -> bool:
    """Whether a failure concerns every call to its address, and a health check can tell when it is over."""
    if failure.error.reason is not None:
        return failure.error.reason in (Reason.NOT_READY, Reason.STOPPING)
    return failure.effect in (FailureClass.UNREACHABLE, FailureClass.UNKNOWN, FailureClass.LATER)


def _describe_attempts(attempts: Sequence[Attempt]) -> str:
    """Summarize attempts: each distinct problem once, with its addresses and its count."""
    found: dict[str, list[str]] = {}
    for address, problem in attempts:
        found.setdefault(problem[:_MAX_PROBLEM_LENGTH], []).append(address)
    parts = []
    for problem, addresses in found.items():
        often = f" ({len(addresses)} times)" if len(addresses) > 1 else ""
        parts.append(f"{', '.join(dict.fromkeys(addresses))}: {problem}{often}")
    return "; ".join(parts)
