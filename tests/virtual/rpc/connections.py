"""A connection between a channel and a server, and the messages of its calls."""

import asyncio
import contextvars
from collections import deque
from contextlib import suppress
from math import inf

from grpc import StatusCode

from tests.virtual.network import network
from tests.virtual.scheduler import scheduler
from tests.virtual.sockets import resolve

WINDOW_BYTES = 4 << 20
"""A writer waits while this much of a call is unread."""

DEFAULT_MAX_MESSAGE_BYTES = 4 << 20


def parse_target(target):
    """Return the IP address and the port of a target. Raises OSError for an unknown name."""
    if target.startswith("unix"):
        return target, None
    host, _, port = target.removeprefix("dns:///").removeprefix("ipv4:").removeprefix("ipv6:").rpartition(":")
    return resolve(host.strip("[]")), int(port)


def call_in_loop(loop, function, *args):
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(function, *args, context=contextvars.Context())


class Changes:
    """Wakes the coroutines that wait for a condition. Threads need no wakeup, because the scheduler polls theirs."""

    def __init__(self):
        self._waiters = []

    def notify(self):
        while self._waiters:
            call_in_loop(*self._waiters.pop(0))

    async def wait(self, condition):
        """Always yields to the loop, as each operation of grpcio does."""
        if condition():
            await asyncio.sleep(0)
        while not condition():
            self._waiters.append((asyncio.get_running_loop(), (changed := asyncio.Event()).set))
            await changed.wait()


class Stream(Changes):
    """The messages of one direction of a call."""

    def __init__(self):
        super().__init__()
        self.messages, self.unread_bytes, self.is_closed = deque(), 0, False

    def put(self, message):
        if not self.is_closed:
            self.messages.append(message)
            self.notify()

    def take(self):
        self.unread_bytes -= len(self.messages[0])
        self.notify()
        return self.messages.popleft()

    def close(self):
        self.is_closed = True
        self.notify()

    def is_readable(self):
        return self.is_closed or bool(self.messages)

    def is_writable(self):
        return self.is_closed or self.unread_bytes < WINDOW_BYTES


class End:
    """The channel's or the server's end of a connection.

    Attributes:
        calls: the open calls or their contexts. Each has `incoming`, a `path` and `fail`.
        other: the opposite end.
        tunnel: this end's socket, if the connection passes through a proxy.
    """

    def __init__(self, connection, owner, tunnel):
        self.host, self.calls, self.is_open, self.other, self.tunnel = owner.host, [], True, None, tunnel
        self._connection, self._options, self._ack_count = connection, owner.options, 0
        self._in_flight, self._last_arrival, self._held_count, self._heard_at = deque(), 0.0, 0, scheduler.now
        if tunnel:
            tunnel.on_data, tunnel.on_close = lambda marks: self._receive(len(marks)), self.close
        self._ping_if_idle()

    def deliver(self, action, *args):
        """Run an action at this end, after a delay and after all earlier ones."""
        self._in_flight.append((action, args))
        self._schedule_arrival()

    def deliver_message(self, call, message):
        limit = self._options.get("grpc.max_receive_message_length", DEFAULT_MAX_MESSAGE_BYTES)
        network.record_message(f"{self._connection.source} {call.path} {type(call).__name__}")
        if 0 <= limit < len(message):
            details = f"Received message larger than max ({len(message)} vs. {limit})"
            self.deliver(call.fail, StatusCode.RESOURCE_EXHAUSTED, details)
        else:
            call.incoming.unread_bytes += len(message)
            self.deliver(call.incoming.put, message)

    def run_after_arrivals(self, action):
        scheduler.call_at(self._last_arrival, action)

    def close(self, details="Socket closed"):
        if not self.is_open:
            return
        self.is_open = False
        self.other.deliver(self.other.close)
        if self.tunnel:
            self.other.run_after_arrivals(self.tunnel.close)
        if not self.other.is_open and self._connection in network.connections:
            network.connections.remove(self._connection)
        for call in list(self.calls):
            call.fail(StatusCode.UNAVAILABLE, details)

    def on_network_change(self):
        if self.host.is_crashed:
            self.close()
        for _ in range(self._held_count):  # TCP retransmits
            self._schedule_arrival()
        self._held_count = 0

    def _schedule_arrival(self):
        self._last_arrival = max(self._last_arrival, scheduler.now + network.draw_delay())
        scheduler.call_at(self._last_arrival, self._arrive)

    def _arrive(self):
        if network.is_cut(self.other.host, self.host):
            self._held_count += 1
        elif self.tunnel:
            self.other.tunnel.send()
        else:
            self._receive(1)

    def _receive(self, count):
        self._heard_at = scheduler.now
        for _ in range(count):
            action, args = self._in_flight.popleft()
            if self.is_open:
                action(*args)

    def _ping_if_idle(self):
        """The pings come from gRPC's own threads, so a stalled host still answers them."""
        interval = self._options.get("grpc.keepalive_time_ms", inf) / 1000
        if not self.is_open:
            return
        if scheduler.now < self._heard_at + interval:
            scheduler.call_at(self._heard_at + interval, self._ping_if_idle)
            return
        self.other.deliver(self.deliver, self._receive_ping_ack)
        timeout = self._options.get("grpc.http2.ping_timeout_ms", 60_000) / 1000
        scheduler.call_later(timeout, self._close_without_ack, self._ack_count)

    def _receive_ping_ack(self):
        self._ack_count += 1
        self._ping_if_idle()

    def _close_without_ack(self, earlier_count):
        """Other messages do not count, because they may have been sent before the connection died."""
        if self._ack_count == earlier_count:
            self.close("ping timeout")


class Connection:
    """A TCP connection. It `is_draining` once the channel has received GOAWAY."""

    def __init__(self, channel, server, server_tunnel=None, client_tunnel=None):
        self.server, self.source, self.is_draining = server, f"ipv4:127.0.0.1:{network.allocate_port()}", False
        self.client_end, self.server_end = End(self, channel, client_tunnel), End(self, server, server_tunnel)
        self.client_end.other, self.server_end.other = self.server_end, self.client_end
        network.connections.append(self)

    def send_goaway(self):
        self.client_end.deliver(setattr, self, "is_draining", True)

    def on_network_change(self):
        self.client_end.on_network_change()
        self.server_end.on_network_change()
