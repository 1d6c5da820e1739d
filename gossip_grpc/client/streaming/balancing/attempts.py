"""Decides when and where a call is sent, and whether it is sent again. It never waits, so all call forms share it."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, TypeAlias

from grpc import ChannelConnectivity, StatusCode

from gossip_grpc.client.streaming.balancing.balancer import Balancer
from gossip_grpc.client.streaming.balancing.requests import Requests, Serializer
from gossip_grpc.client.streaming.balancing.subchannels import Subchannel

Metadata: TypeAlias = Iterable[tuple[str, Any]] | None


@dataclass(frozen=True, slots=True)
class Status:
    """The end of a call that no instance has answered."""

    code: StatusCode
    details: str


@dataclass(frozen=True, slots=True)
class Wait:
    """Ask again once the channel's state differs from `state`, or at the monotonic time `until`.

    `state` is None during a backoff, which only closing the channel cuts short.
    """

    state: ChannelConnectivity | None
    until: float

    def is_over(self, state: ChannelConnectivity) -> bool:
        """Whether this state of the channel ends the wait."""
        return state is ChannelConnectivity.SHUTDOWN or (self.state is not None and state is not self.state)


CANCELLED = Status(StatusCode.CANCELLED, "Locally cancelled by application!")
CHANNEL_CLOSED = Status(StatusCode.CANCELLED, "Channel closed!")
_DEADLINE_EXCEEDED = Status(StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")

_CALLABLE_STATES = ChannelConnectivity.READY, ChannelConnectivity.IDLE


class Method:
    """A method of a service, with the arguments of `grpc.Channel.unary_unary` or its equivalent `kind`."""

    def __init__(
        self,
        balancer: Balancer[Subchannel],
        kind: str,
        /,
        method: str,
        request_serializer: Serializer = None,
        response_deserializer: Any = None,
        _registered_method: bool | None = False,
    ) -> None:
        self.balancer = balancer
        self.kind = kind
        self.has_request_stream = kind.startswith("stream")
        self.serializer = request_serializer
        self.config = balancer.config.find_method(method)
        self._path = method
        self._options = {"response_deserializer": response_deserializer}
        if _registered_method:
            self._options["_registered_method"] = True

    def bind(self, subchannel: Subchannel, serializer: Serializer) -> Any:
        """Return gRPC's callable for this method at an instance."""
        return getattr(subchannel.channel, self.kind)(self._path, request_serializer=serializer, **self._options)

    def keep_request(self, request: Any) -> Requests:
        """Return the requests of a call without a request stream."""
        requests = Requests(self.serializer)
        requests.add(request)
        return requests


class Attempts:
    """The attempts of one call. The arguments after `requests` are gRPC's."""

    def __init__(
        self,
        method: Method,
        requests: Requests,
        /,
        timeout: float | None = None,
        metadata: Metadata = None,
        credentials: Any = None,
        wait_for_ready: bool | None = None,
        compression: Any = None,
    ) -> None:
        self.requests = requests
        self._method = method
        self._balancer = method.balancer
        self._policy = method.config.retry_policy
        self._deadline = time.monotonic() + min(math.inf if timeout is None else timeout, method.config.timeout)
        self._waits_for_ready = method.config.wait_for_ready if wait_for_ready is None else wait_for_ready
        self._waits_for_ready = self._waits_for_ready and self._balancer.config.is_valid
        metadata = tuple(metadata) if isinstance(metadata, list) else metadata  # the caller may reuse the list
        self._options = {"metadata": metadata, "credentials": credentials, "compression": compression}
        self._subchannel: Subchannel | None = None
        self._retry_subchannel: Subchannel | None = None
        self._was_connected = self._should_number_attempt = False
        self._failures = self._backoffs = 0
        self._retry_at = -math.inf

    def time_remaining(self) -> float | None:
        """Return the seconds until the call's deadline, or None if it has none."""
        return None if self._deadline == math.inf else max(self._deadline - time.monotonic(), 0)

    def next_step(self) -> Subchannel | Wait | Status:
        """Return the subchannel for the next attempt, the condition to wait for, or the end of the call."""
        now = time.monotonic()
        if self._balancer.is_closed:
            return CHANNEL_CLOSED
        if now >= self._deadline:
            return _DEADLINE_EXCEEDED
        if now < self._retry_at:
            return Wait(None, min(self._retry_at, self._deadline))
        subchannel, state = self._balancer.pick(self._subchannel)
        if state is ChannelConnectivity.SHUTDOWN:
            return CHANNEL_CLOSED
        if subchannel is None and self._waits_for_ready and (subchannel := self._balancer.pick_unlisted()):
            state = ChannelConnectivity.READY
        self._was_connected = state in _CALLABLE_STATES
        if state is ChannelConnectivity.CONNECTING or (self._waits_for_ready and not self._was_connected):
            return Wait(state, self._deadline)
        if subchannel is not None:  # if no instance is connected, the attempt fails with gRPC's account of the cause
            return subchannel
        if self._schedule_retry(StatusCode.UNAVAILABLE, None):
            return Wait(None, min(self._retry_at, self._deadline))
        return Status(StatusCode.UNAVAILABLE, f"there is no healthy instance of {self._balancer.service}")

    def start(self, subchannel: Subchannel, form: str = "__call__") -> Any:
        """Make an attempt with this method of gRPC's callable. It fails instead of waiting for a broken connection."""
        self._subchannel = subchannel  # also keeps a dropped subchannel open
        self._retry_subchannel, options = None, self._options
        if self._should_number_attempt and self._was_connected:
            subchannel = self._retry_subchannel = self._balancer.open_retry_subchannel(subchannel)
            number = "grpc-previous-rpc-attempts", str(self._failures)
            options = options | {"metadata": (*(options["metadata"] or ()), number)}
        request, serializer = self.requests.open_feed()
        send = getattr(self._method.bind(subchannel, serializer), form)
        return send(request, timeout=self.time_remaining(), **options)

    def may_retry(self, code: StatusCode) -> bool:
        """Whether `on_failure` must examine an attempt with this code."""
        return code is not StatusCode.OK and (code is StatusCode.UNAVAILABLE or code in self._policy.codes)

    def on_failure(self, code: StatusCode, details: str | None, headers: Metadata, trailers: Metadata) -> bool:
        """Return whether the call gets another attempt."""
        details = details or ""
        if self._retry_subchannel is not None:
            was_refused = code is StatusCode.UNAVAILABLE and "GOAWAY received" in details and not headers
            if was_refused or self._retry_subchannel.is_unsent(code, details):
                self._should_number_attempt = False  # on an ordinary subchannel, gRPC resends a refused call itself
                return self.requests.rewind()
        elif self._subchannel is not None and self._subchannel.is_unsent(code, details):
            has_prospects = self._was_connected or self._balancer.read_state() in _CALLABLE_STATES
            if has_prospects:
                return self.requests.rewind()
        pushback = next((value for key, value in trailers or () if key == "grpc-retry-pushback-ms"), None)
        return self._schedule_retry(code, pushback) and not headers and self.requests.rewind()

    def on_end(self, code: StatusCode | None) -> None:
        """Release the call's subchannel and requests, because the application may keep a finished call."""
        self._subchannel = self._retry_subchannel = None
        self.requests.commit()
        if code is StatusCode.OK and (throttle := self._balancer.config.throttle) is not None:
            throttle.on_success()

    def _schedule_retry(self, code: StatusCode, pushback_ms: str | None) -> bool:
        """Apply the retry policy, and return whether it allows another attempt."""
        if code not in self._policy.codes:
            return False
        self._failures += 1
        throttle = self._balancer.config.throttle
        if (throttle is not None and not throttle.on_failure()) or self._failures >= self._policy.max_attempts:
            return False
        if pushback_ms is None:
            delay, self._backoffs = self._policy.draw_backoff(self._backoffs), self._backoffs + 1
        elif pushback_ms.isdecimal():
            delay, self._backoffs = int(pushback_ms) / 1000, 0
        else:  # the server forbids a retry
            return False
        self._retry_at, self._should_number_attempt = time.monotonic() + delay, True
        return True
