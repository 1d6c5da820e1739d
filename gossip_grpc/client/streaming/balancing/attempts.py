"""Decides when and where a call is sent, and whether it starts over. It never waits, so all call forms share it."""

import math
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from grpc import ChannelConnectivity, StatusCode, aio

from gossip_grpc.client.streaming.balancing.balancer import Balancer
from gossip_grpc.client.streaming.balancing.requests import Requests, Serializer, WrittenRequests
from gossip_grpc.client.streaming.balancing.subchannels import Subchannel
from gossip_grpc.client.streaming.balancing.write_status import keep_status

type Metadata = Iterable[tuple[str, Any]] | None


@dataclass(frozen=True, slots=True)
class Wait:
    """Ask again once the channel's state differs from `state`, or at the monotonic time `until`."""

    state: ChannelConnectivity
    until: float = math.inf

    def is_over(self, state: ChannelConnectivity) -> bool:
        """Whether this state of the channel ends the wait."""
        return state is ChannelConnectivity.SHUTDOWN or state is not self.state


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

    def bind(self, subchannel: Subchannel, serializer: Serializer, kind: str | None = None) -> Any:
        """Return gRPC's callable for this method at an instance."""
        make_callable = getattr(subchannel.channel, kind or self.kind)
        method = make_callable(self._path, request_serializer=serializer, **self._options)
        if self.has_request_stream and isinstance(subchannel.channel, aio.Channel):
            keep_status(method)
        return method

    def keep_request(self, request: Any) -> Requests:
        """Return the requests of a call without a request stream."""
        requests = Requests(self.serializer)
        requests.add(request)
        return requests


class Attempts:
    """The attempts of one call. The arguments after `requests` are gRPC's.

    Attributes:
        explanation: replaces gRPC's message "empty address list" if the current attempt fails with UNAVAILABLE.
    """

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
        self.explanation: str | None = None
        self.method = method
        self._balancer = method.balancer
        self._deadline = time.monotonic() + min(math.inf if timeout is None else timeout, method.config.timeout)
        self._waits_for_ready = method.config.wait_for_ready if wait_for_ready is None else wait_for_ready
        self._waits_for_ready = self._waits_for_ready and self._balancer.config.is_valid
        metadata = tuple(metadata) if isinstance(metadata, list) else metadata  # the caller may reuse the list
        self._options = {"metadata": metadata, "credentials": credentials, "compression": compression}
        self._subchannel: Subchannel | None = None
        self._may_have_retried = False
        self._loans: list[tuple[Subchannel, Subchannel]] = []  # a pool and its lane; a list, because `pop` is atomic

    def time_remaining(self) -> float | None:
        """Return the seconds until the call's deadline, or None if it has none."""
        return None if self._deadline == math.inf else max(self._deadline - time.monotonic(), 0)

    def next_step(self) -> Subchannel | Wait:
        """Return the subchannel for the next attempt, or the condition to wait for.

        Raises:
            ValueError: the channel is closed.
        """
        subchannel, state = self._balancer.pick()
        if subchannel is None and self._waits_for_ready and (unlisted := self._balancer.pick_unlisted()):
            return unlisted
        if self._must_wait(state):
            return Wait(state, self._deadline)
        return subchannel or self._balancer.open_empty()  # without a connection, gRPC reports the cause

    def _must_wait(self, state: ChannelConnectivity) -> bool:
        is_failing = state is ChannelConnectivity.TRANSIENT_FAILURE
        return state is ChannelConnectivity.CONNECTING or (is_failing and self._waits_for_ready)

    def start(self, subchannel: Subchannel, form: str = "__call__") -> Any:
        """Make an attempt with this method of gRPC's callable. It fails instead of waiting for a broken connection."""
        self.return_lane()
        if self.method.has_request_stream and self.method.config.has_retry_policy and subchannel.address:
            subchannel = self._balancer.open_for_request_streams(subchannel)
        elif self._may_have_retried and subchannel.address:
            # This attempt replaces only the last of gRPC's, so that the instances never get more than `maxAttempts`.
            subchannel = self._balancer.open_without_retries(subchannel.address)
        elif "," in subchannel.address and not self._balancer.config.has_grpc_policy:
            subchannel = self._choose_lane(subchannel)
        self._subchannel = subchannel  # also keeps a dropped subchannel open
        self.explanation = None if subchannel.address else f"there is no healthy instance of {self._balancer.service}"
        request, serializer = self.requests.open_feed()
        try:
            send = getattr(self.method.bind(subchannel, serializer), form)
            return send(request, timeout=self.time_remaining(), **self._options)
        except BaseException:
            self.return_lane()
            raise

    def _choose_lane(self, pool: Subchannel) -> Subchannel:
        if self.method.config.has_retry_policy and (lane := self._balancer.borrow_lane(pool)):
            self._loans.append((pool, lane))
            return lane
        pool.is_shared = True
        return pool

    def return_lane(self) -> None:
        """Let another call use the lane of an attempt that has ended."""
        if self._loans:
            with suppress(IndexError):  # two threads may end a call
                pool, lane = self._loans.pop()
                pool.free_lanes.append(None if lane is pool else lane)  # a cycle would keep a dropped pool connected

    def start_placeholder(self, form: str = "__call__", kind: str | None = None, at: Subchannel | None = None) -> Any:
        """Make a call that waits on the empty subchannel, so that gRPC checks the arguments and ends the wait.

        The placeholder of a request stream takes no request from the application.

        Args:
            form: the method of gRPC's callable.
            kind: "unary_unary" for a blocking channel, where a request stream would cost a thread.
            at: another subchannel without an address.
        """
        self._subchannel = self.explanation = None
        request: bytes | None = b"" if kind else None
        serializer: Serializer = None
        if not self.method.has_request_stream and self.requests.unsent:
            request, serializer = self.requests.open_feed()
            self.requests.rewind()
        send = getattr(self.method.bind(at or self._balancer.open_empty(), serializer, kind), form)
        return send(request, timeout=self.time_remaining(), wait_for_ready=True, **self._options)

    def on_failure(self, code: StatusCode, details: str | None) -> bool:
        """Return whether the call starts over, because its attempt was not sent and another one could be."""
        if (subchannel := self._subchannel) is None or not subchannel.is_unsent(code, details or ""):
            return False
        if self.method.config.has_retry_policy and subchannel.address:
            if self._may_have_retried:
                return False
            self._may_have_retried = True
        state = self._balancer.read_state()
        return (state in _CALLABLE_STATES or self._must_wait(state)) and self.requests.rewind()

    def on_end(self) -> None:
        """Release the call's subchannel and requests, because the application may keep a finished call."""
        self.return_lane()
        self._subchannel = None
        self.requests.commit()
        self.requests = WrittenRequests(None)
