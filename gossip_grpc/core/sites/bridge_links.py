"""Flow control for the links between sites, and their round-trip times.

A bridge is one ordered stream, so a new write waits for all records before it. Only a window of them may be
unacknowledged: as much as the link has been seen to deliver with a short delay. The rest is left to anti-entropy, whose
transfers use another connection, and later writes overtake it.

An idle bridge accepts twice its window. Otherwise a larger write could never show that the link is fast enough for it.
"""

from dataclasses import dataclass
from math import inf

from gossip_grpc.core.members.sites import BRIDGE_WINDOW_BYTES, RECORD_OVERHEAD_BYTES, SMALL_BATCH_BYTES
from gossip_grpc.core.messages import Checkpoint, Outbox, Records, Send
from gossip_grpc.core.model.records import SYSTEM_KINDS, value_bytes_of

CHECKPOINT_BYTES = BRIDGE_WINDOW_BYTES // 4
"""Bytes of records after which the sender asks for an acknowledgement."""

MAX_WINDOW_BYTES = 768 << 10
"""The largest window, with which an idle bridge accepts a value of 1 MiB. The smallest is `BRIDGE_WINDOW_BYTES`."""

MAX_QUEUE_DELAY = 0.5
"""Seconds for which a full window may delay a later write or a heartbeat."""

MAX_WINDOW_GROWTH = 4
"""The window is at most this multiple of a measured transfer, because a shaper lets a short burst pass."""

ROUND_TRIP_TTL = 60.0
"""Seconds after which the round-trip time of an idle bridge is measured again."""


@dataclass(slots=True)
class BridgeLink:
    """The sending side of one link. Positions count the estimated bytes of records.

    Attributes:
        heard_at: when the last frame arrived.
        checkpoint: the position of the last checkpoint, which was sent at `checkpoint_at`.
        in_flight: the bytes that were unacknowledged when that checkpoint was sent.
        round_trip: seconds; 0 until it has been measured.
        min_round_trip: the shortest one, which includes no queueing.
        window: the bytes that may be unacknowledged.
    """

    heard_at: float
    sent: int = 0
    acknowledged: int = 0
    checkpoint: int = 0
    checkpoint_at: float = -inf
    in_flight: int = 0
    round_trip: float = 0.0
    min_round_trip: float = inf
    window: float = BRIDGE_WINDOW_BYTES

    def has_room(self, size: int) -> bool:
        """Whether a writer's batch of this size may be sent."""
        backlog = self.sent - self.acknowledged
        is_idle = backlog < CHECKPOINT_BYTES  # for fewer bytes, no acknowledgement is requested
        return backlog + size <= self.window * (2 if is_idle or size <= SMALL_BATCH_BYTES else 1)

    def record_round_trip(self, seconds: float) -> None:
        """Adjust the window to the time that the bytes before the last checkpoint took."""
        self.round_trip, self.min_round_trip = seconds, min(seconds, self.min_round_trip)
        allowed = self.min_round_trip + MAX_QUEUE_DELAY
        if seconds > allowed:
            self.window = max(min(self.in_flight * allowed / seconds, self.window), BRIDGE_WINDOW_BYTES)
        else:  # the link may carry more than it was given, so the window does not shrink
            growth = allowed / max(seconds, allowed / MAX_WINDOW_GROWTH)
            self.window = min(max(self.in_flight * growth, self.window), MAX_WINDOW_BYTES)


class BridgeLinks:
    """The open bridges of one node.

    Attributes:
        open: by the node ID of the other end.
    """

    def __init__(self, outbox: Outbox) -> None:
        self.open: dict[str, BridgeLink] = {}
        self._outbox = outbox
        self._measured: tuple[Records | None, list[tuple[str, int]]] = None, []  # a hub sends one message to all

    def record_frame(self, name: str, now: float) -> None:
        """A frame has arrived on a bridge."""
        link = self.open.setdefault(name, BridgeLink(now))
        link.heard_at = now
        if now >= link.checkpoint_at + ROUND_TRIP_TTL:
            self._send_checkpoint(name, link, now)

    def on_checkpoint(self, name: str, message: Checkpoint, now: float) -> None:
        """Acknowledge a checkpoint, or move the window past an acknowledged one."""
        link = self.open.get(name)
        if not message.is_acknowledgement:
            self._outbox.add(Send(name, Checkpoint(message.position, is_acknowledgement=True)))
        elif link is not None and link.acknowledged <= message.position <= link.checkpoint:
            link.acknowledged = message.position
            if message.position == link.checkpoint:
                link.record_round_trip(now - link.checkpoint_at)

    def send_records(self, name: str, message: Records, now: float) -> bool:
        """Send the batches of those writers that fit into the window, and all membership records.

        Returns whether all records were sent.
        """
        link = self.open.setdefault(name, BridgeLink(now))
        if self._measured[0] is not message:
            self._measured = message, _measure_batches(message)
        skipped = set()
        for writer, size in self._measured[1]:
            if link.has_room(size):
                link.sent += size
            else:
                skipped.add(writer)
        if skipped:  # otherwise all bridges get the same object, which is encoded once
            message = Records(
                [one for one in message.records if one.kind in SYSTEM_KINDS or one.origin.node_id not in skipped]
            )
        if message.records:
            self._outbox.add(Send(name, message))
        if link.sent - link.checkpoint >= CHECKPOINT_BYTES:
            self._send_checkpoint(name, link, now)
        return not skipped

    def _send_checkpoint(self, name: str, link: BridgeLink, now: float) -> None:
        link.checkpoint, link.checkpoint_at, link.in_flight = link.sent, now, link.sent - link.acknowledged
        self._outbox.add(Send(name, Checkpoint(link.sent)))


def _measure_batches(message: Records) -> list[tuple[str, int]]:
    """The estimated bytes of each writer's records, the fewest first. Membership records do not count."""
    sizes: dict[str, int] = {}
    for record in message.records:
        if record.kind not in SYSTEM_KINDS:
            size = RECORD_OVERHEAD_BYTES + value_bytes_of(record.kind, record.slot, record.content)
            sizes[record.origin.node_id] = sizes.get(record.origin.node_id, 0) + size
    return sorted(sizes.items(), key=lambda item: item[1])
