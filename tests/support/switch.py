"""A user-space switch: reads packets from TUN devices, and forwards each as its path and its line allow.

It is a thread rather than a process, so it and its devices end with the tests even if they are killed, and it needs no
protocol. It rarely contends for the GIL, because the tests mostly wait and only delayed packets pass through it.
"""

import heapq
import itertools
import os
import random
import select
import socket
import struct
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path

TUN = Path("/dev/net/tun")
_SET_DEVICE, _TUN_WITHOUT_HEADER = 0x400454CA, 0x1001  # TUNSETIFF; IFF_TUN | IFF_NO_PI

_READ_BATCH = 64
"""Packets to read from one device before serving the others."""


_TCP, _SYN, _ACK = 6, 0x02, 0x10


@dataclass(slots=True)
class Line:
    """One direction between two sites, which all their hosts share. Its attributes may be changed at any time.

    Attributes:
        seconds: the delay of a packet.
        bandwidth: bytes per second.
        queue: the most seconds that a packet waits for the line. Later packets are dropped.
        loss: the share of packets that are dropped at random; 1 while the line is down.
        can_dial: whether connections may be opened in this direction. A NAT allows only one direction.
        connections: the table of the NAT or firewall, shared with the opposite line. Other TCP packets are dropped.
        carried: the bytes that the line has carried, with IP headers.
        blocked: the bytes that the NAT or firewall has dropped. A metered link charges their sender for them too.
    """

    seconds: float = 0.04
    bandwidth: float = 12_500_000
    queue: float = 0.25
    loss: float = 0.0
    can_dial: bool = True
    connections: set[frozenset[bytes]] = field(default_factory=set)
    carried: int = 0
    blocked: int = 0
    free_at: float = 0.0

    def send(self, packet: memoryview, now: float) -> float | None:
        """The arrival time of an IPv4 packet; None if it is dropped."""
        if random.random() < self.loss or self.free_at - now > self.queue:
            return None
        if not self._is_admitted(packet):
            self.blocked += len(packet)
            return None
        self.carried += len(packet)
        self.free_at = max(self.free_at, now) + len(packet) / self.bandwidth
        return self.free_at + self.seconds

    def _is_admitted(self, packet: memoryview) -> bool:
        if packet[9] != _TCP:
            return True
        tcp = packet[4 * (packet[0] & 0x0F) :]
        connection = frozenset((b"".join((packet[12:16], tcp[:2])), b"".join((packet[16:20], tcp[2:4]))))
        if self.can_dial and tcp[13] & (_SYN | _ACK) == _SYN:
            self.connections.add(connection)
        return connection in self.connections


@dataclass(slots=True)
class _Path:
    """One direction between two hosts.

    Attributes:
        seconds: the delay of a packet.
        jitter: the maximum extra delay in seconds.
        last: arrival time of the latest packet, which keeps packets in order.
        line: the line that the packets cross first, if the hosts are at different sites.
    """

    seconds: float = 0.0
    jitter: float = 0.0
    last: float = 0.0
    line: Line | None = None


class Switch:
    """Delays packets between TUN devices, one for each address, until it is closed."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        """Protects all attributes below, except the epoll object."""
        self._devices: dict[bytes, int] = {}
        self._addresses: dict[int, bytes] = {}
        self._paths: dict[tuple[bytes, bytes], _Path] = {}
        self._due: list[tuple[float, int, bytes, bytes]] = []
        """A heap of packets in flight: due time, tie-breaker, target address and packet."""
        self._order = itertools.count()
        self._epoll = select.epoll()
        self._end = os.eventfd(0)
        self._epoll.register(self._end, select.EPOLLIN)
        self._thread = threading.Thread(target=self._forward, name="switch", daemon=True)
        self._thread.start()

    def attach(self, address: str, name: str) -> None:
        """Create a TUN device with this name in the caller's namespace. It exists until it is detached.

        Raises:
            OSError: the system does not support or permit it.
        """
        device = os.open(TUN, os.O_RDWR | os.O_NONBLOCK)
        try:
            import fcntl  # noqa: PLC0415  the tests on Windows import this module

            fcntl.ioctl(device, _SET_DEVICE, struct.pack("16sH22x", name.encode(), _TUN_WITHOUT_HEADER))
        except OSError:
            os.close(device)
            raise
        packed = socket.inet_aton(address)
        with self._lock:
            self._devices[packed] = device
            self._addresses[device] = packed
            self._epoll.register(device, select.EPOLLIN)

    def detach(self, address: str) -> None:
        """Remove the device of an address, if it has one. Packets in flight to it are lost."""
        with self._lock:
            device = self._devices.pop(socket.inet_aton(address), None)
            if device is not None:
                del self._addresses[device]
                self._epoll.unregister(device)
                os.close(device)

    def delay(self, source: str, target: str, seconds: float, jitter: float) -> None:
        """Delay future packets. Packets in flight keep their arrival times."""
        with self._lock:
            self._paths[socket.inet_aton(source), socket.inet_aton(target)] = _Path(seconds, jitter)

    def route(self, source: str, target: str, line: Line) -> None:
        """Send future packets over a line."""
        with self._lock:
            self._paths[socket.inet_aton(source), socket.inet_aton(target)] = _Path(line=line)

    def under_way(self) -> int:
        """The number of packets in flight."""
        with self._lock:
            return len(self._due)

    def close(self) -> None:
        """Remove all devices, and drop the packets in flight."""
        os.eventfd_write(self._end, 1)
        self._thread.join()
        self._epoll.close()
        for descriptor in (self._end, *self._addresses):
            os.close(descriptor)

    def _forward(self) -> None:
        while True:
            with self._lock:
                wait = max(0.0, self._due[0][0] - time.monotonic()) if self._due else None
            ready = [descriptor for descriptor, _ in self._epoll.poll(wait)]
            if self._end in ready:
                return
            with self._lock:
                for device in ready:
                    self._read_packets(device)
                now = time.monotonic()
                while self._due and self._due[0][0] <= now:
                    _, _, target, packet = heapq.heappop(self._due)
                    if target in self._devices:
                        os.write(self._devices[target], packet)

    def _read_packets(self, device: int) -> None:
        source = self._addresses.get(device)
        if source is None:  # detached since
            return
        now = time.monotonic()
        for _ in range(_READ_BATCH):
            try:
                packet = os.read(device, 0xFFFF)
            except BlockingIOError:
                return
            target = packet[16:20]  # of an IPv4 header
            if packet[0] >> 4 == 4 and target in self._devices:
                path = self._paths.setdefault((source, target), _Path())
                sent_at = now if path.line is None else path.line.send(memoryview(packet), now)
                if sent_at is not None:
                    path.last = max(path.last, sent_at + path.seconds + path.jitter * random.random())
                    heapq.heappush(self._due, (path.last, next(self._order), target, packet))
