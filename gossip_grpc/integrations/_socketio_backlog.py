"""Socket.IO messages that wait for a node, so that a short outage neither loses them nor delays `emit`. No IO."""

import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

MAX_BACKLOG_BYTES = 16 << 20

MESSAGE_OVERHEAD_BYTES = 200


class OutgoingMessage(NamedTuple):
    """A message for the other servers.

    Attributes:
        request_id: the same in all attempts, so that the message is published once.
        deadline: when a failure becomes final, on the monotonic clock.
    """

    payload: str | bytes
    request_id: str
    deadline: float

    @property
    def size(self) -> int:
        """Bytes of memory."""
        return sys.getsizeof(self.payload) + MESSAGE_OVERHEAD_BYTES


class MessageBacklog:
    """A thread-safe queue with one sender, which runs from the first `add` until `next_message` returns None.

    Args:
        on_loss: called with the cause, for each message that is dropped.

    Attributes:
        has_sender: whether the sender is running. New messages must then be added, to stay in order.
    """

    def __init__(self, on_loss: Callable[[object], None]) -> None:
        self.has_sender = False
        self._on_loss = on_loss
        self._messages: deque[OutgoingMessage] = deque()
        self._bytes = 0
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return len(self._messages)

    def add(self, message: OutgoingMessage) -> bool:
        """Queue a message, or drop it if the backlog is full. Returns whether the caller must start the sender."""
        with self._lock:
            if self._bytes + message.size <= MAX_BACKLOG_BYTES:
                self._messages.append(message)
                self._bytes += message.size
                had_sender, self.has_sender = self.has_sender, True
                return not had_sender
        self._on_loss(f"{MAX_BACKLOG_BYTES >> 20} MiB of messages are already waiting for a node")
        return False

    def next_message(self) -> OutgoingMessage | None:
        """Return the oldest message without removing it; None if the sender must end."""
        with self._lock:
            self.has_sender = bool(self._messages)
            return self._messages[0] if self._messages else None

    def remove_oldest(self) -> None:
        with self._lock:
            self._bytes -= self._messages.popleft().size

    def drop_expired(self, cause: object) -> None:
        """Drop the messages whose deadline has passed."""
        while self._messages and self._messages[0].deadline <= time.monotonic():
            self.remove_oldest()
            self._on_loss(cause)

    def drop_all(self, cause: object) -> None:
        """Drop all messages, because the sender has been stopped."""
        while self.next_message() is not None:
            self.remove_oldest()
            self._on_loss(cause)
