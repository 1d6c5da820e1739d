"""Flow control for the links between sites, and their round-trip times.

A bridge is one ordered stream, so a new write waits for all records before it. Only `BRIDGE_WINDOW_BYTES` of them
may be unacknowledged. The rest is left to anti-entropy, whose transfers use another connection.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf

from gossip_grpc.core.members.sites import BRIDGE_WINDOW_BYTES, RECORD_OVERHEAD_BYTES
from gossip_grpc.core.messages import Checkpoint, Outbox, Records, Send
from gossip_grpc.core.model.records import SYSTEM_KINDS, Record, value_bytes_of

SMALL_BATCH_BYTES = 2 << 10
"""A writer's batch up to this size may use a second window, so that a flag overtakes a bulk load."""

CHECKPOINT_BYTES = BRIDGE_WINDOW_BYTES // 4
"""Bytes of records after which the sender asks for an acknowledgement."""

ROUND_TRIP_TTL = 60.0
"""Seconds after which the round-trip time of an idle bridge is measured again."""


@dataclass(slots=True)
class BridgeLink:
    """The sending side of one link. Positions count the estimated bytes of records.

    Attributes:
        heard_at: when the last frame arrived.
        checkpoint: the position of the last checkpoint, which was sent at `checkpoint_at`.
        round_trip: seconds; 0 until it has been measured.
    """

    heard_at: float
    sent: int = 0
    acknowledged: int = 0
    checkpoint: int = 0
    checkpoint_at: float = -inf
    round_trip: float = 0.0


class BridgeLinks:
    """The open bridges of one node.

    Attributes:
        open: by the node ID of the other end.
    """

    def __init__(self, outbox: Outbox) -> None:
        self.open: dict[str, BridgeLink] = {}
        self._outbox = outbox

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
                link.round_trip = now - link.checkpoint_at

    def send_records(self, name: str, records: Sequence[Record], now: float) -> bool:
        """Send the batches of those writers that fit into the window, and all membership records.

        Returns whether all records were sent.
        """
        link = self.open.setdefault(name, BridgeLink(now))
        sizes: dict[str, int] = {}
        for record in records:
            if record.kind not in SYSTEM_KINDS:
                size = RECORD_OVERHEAD_BYTES + value_bytes_of(record.kind, record.slot, record.content)
                sizes[record.origin.node_id] = sizes.get(record.origin.node_id, 0) + size
        skipped = set()
        for writer, size in sorted(sizes.items(), key=lambda item: item[1]):
            if link.sent - link.acknowledged + size <= BRIDGE_WINDOW_BYTES * (2 if size <= SMALL_BATCH_BYTES else 1):
                link.sent += size
            else:
                skipped.add(writer)
        if admitted := [one for one in records if one.kind in SYSTEM_KINDS or one.origin.node_id not in skipped]:
            self._outbox.add(Send(name, Records(admitted)))
        if link.sent - link.checkpoint >= CHECKPOINT_BYTES:
            self._send_checkpoint(name, link, now)
        return not skipped

    def _send_checkpoint(self, name: str, link: BridgeLink, now: float) -> None:
        link.checkpoint, link.checkpoint_at = link.sent, now
        self._outbox.add(Send(name, Checkpoint(link.sent)))
