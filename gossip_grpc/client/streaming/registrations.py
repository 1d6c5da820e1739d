"""Keeps a service instance registered through a long-lived call (see background_stream.py).

If the node is lost, the instance is registered at another one. There is no TTL to renew, so an unchanged registration
causes no gossip. Deregistering the instance from elsewhere also ends the registration.
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING
from uuid import uuid4

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import Stream
from gossip_grpc.client.operations.registrations import hold_instance
from gossip_grpc.client.results import Instance, Session
from gossip_grpc.client.runners import AsyncStreamRunner, StreamRunner
from gossip_grpc.client.streaming.background_stream import (
    NOT_STARTED,
    AsyncBackgroundStream,
    BackgroundStream,
    BaseBackgroundStream,
)
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.process.runtime.process import current_process

DRAIN_SECONDS = 5.0
"""Default seconds for clients to notice that an instance is draining."""

DEREGISTERED = "the instance was deregistered"
"""The `problem` of a registration that has ended permanently."""

INHERITED = "this registration belongs to the parent process; register in each worker, after the fork"
"""The `problem` of a registration in a forked child, which receives no more updates about it."""

type _HoldEvent = tuple[Instance, Session, bool]


class _BaseRegistration(BaseBackgroundStream[_HoldEvent]):
    instance: Instance
    """The instance as the node last reported it, including its address and health."""
    standby = False
    """Whether another process registered the same instance first, such as another worker on the same port."""
    _next_node_id = ""
    """The node that also holds the instance while the registration moves there."""

    @property
    def problem(self) -> str | None:
        """Why the registration is not working, as readable text. None while it works."""
        return super().problem if self._process.is_current() else INHERITED

    def _init_request(self, request: discovery_pb2.Registration, learn: Callable[[Session], None]) -> str:
        """Store the registration request. Return a description for log messages."""
        self._request = request
        self._request.holder = uuid4().hex
        self._add_to_session = learn
        self._process = current_process()
        return f"the registration of {request.service} at port {request.port}"

    def _new_stream(self) -> Stream[_HoldEvent]:
        return replace(hold_instance(self._request, self._waiting), on_overlap=self._on_overlap)

    def _on_overlap(self, node_id: str) -> None:
        self._next_node_id = node_id

    def _apply_event(self, event: _HoldEvent) -> bool:
        self.instance, session, self.standby = event
        self._next_node_id = ""
        self._add_to_session(session)
        self._waiting.on_recovery()
        return True

    def _start_draining(self, seconds: float) -> bool:
        """Return whether there is an instance to drain. Re-registering an ended one would bring it back."""
        checked.check_seconds("seconds", seconds)
        if self._is_closed or self.problem in (DEREGISTERED, INHERITED, NOT_STARTED):
            return False
        self._request.draining = True
        return True

    def _on_end(self) -> None:
        self._waiting.on_end(DEREGISTERED)
        self._on_stopped()

    def _on_stopped(self) -> None:
        self._request.holder = uuid4().hex  # another `start` makes a new registration


class AsyncRegistration(_BaseRegistration, AsyncBackgroundStream[_HoldEvent]):
    """A service instance that stays registered inside `async with`. Create it with `client.register()`.

    If its node fails, the instance is registered at another one, and `problem` is set in the meantime.
    """

    def __init__(
        self,
        client: AsyncStreamRunner,
        asked: discovery_pb2.Registration,
        learn: Callable[[Session], None],
        *,
        max_wait: float | None = None,
    ) -> None:
        super().__init__(client, self._init_request(asked, learn))
        self._allow_offline_start(max_wait)

    if not TYPE_CHECKING:  # or a type checker would accept every name

        def __getattr__(self, name: str) -> object:
            if name == "instance":
                raise AttributeError(f"{self._description} has no instance yet: {self.problem}")
            return object.__getattribute__(self, name)

    async def drain(self, seconds: float = DRAIN_SECONDS) -> None:
        """Hide the instance from lookups, and wait for clients to notice. Call this before a graceful shutdown.

        If no node is reachable, the instance is marked as draining after reconnecting. Does nothing after `close` or a
        deregistration.

        Args:
            seconds: how long to wait. Finish open requests afterwards.
        """
        self._warn_if_unstarted()
        if self._start_draining(seconds):
            await self.start()
            await asyncio.sleep(min(seconds, checked.MAX_WAIT_SECONDS))


class Registration(_BaseRegistration, BackgroundStream[_HoldEvent]):
    """A service instance that stays registered until `close` or the end of a `with` block.

    Create it with `client.register()`. A background thread holds the registration. If its node fails, the instance is
    registered at another one, and `problem` is set in the meantime.

    Args:
        wait: whether to wait for the first registration. If False, `instance` is unset until that has succeeded.
        max_wait: seconds after which that wait ends without an error; None to raise one if the registration fails.

    Raises:
        GossipError: `wait` is set, and the first registration failed.
    """

    def __init__(
        self,
        client: StreamRunner,
        asked: discovery_pb2.Registration,
        learn: Callable[[Session], None],
        *,
        wait: bool = True,
        max_wait: float | None = None,
    ) -> None:
        super().__init__(client, self._init_request(asked, learn))
        self._allow_offline_start(max_wait)
        if wait:
            self._start_first()
        else:
            self._start(wait=False)

    def drain(self, seconds: float = DRAIN_SECONDS) -> None:
        """Hide the instance from lookups, and wait for clients to notice. Call this before a graceful shutdown.

        If no node is reachable, the instance is marked as draining after reconnecting. Does nothing after `close` or a
        deregistration.

        Args:
            seconds: how long to wait. Finish open requests afterwards.
        """
        if self._start_draining(seconds):
            self._start()
            time.sleep(min(seconds, checked.MAX_WAIT_SECONDS))
