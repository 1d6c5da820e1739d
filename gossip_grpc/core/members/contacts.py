"""What this node learns about peers from its own calls and theirs. None of it is gossiped."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from gossip_grpc.core.model.records import Origin, Record

UNREACHABLE_AFTER_FAILURES = 2
"""Consecutive failed calls after which a peer is unreachable. A single failure may be a lost packet."""

DROP_CONTACT_AFTER_FAILURES = 10
"""Consecutive failed calls after which a node without a member record is no longer a peer."""

MAX_UNKNOWN_NODES = 10_000
"""Maximum number of contacts, and of accusations, for nodes without a member record. Bounds their memory."""


class Peer(NamedTuple):
    """The target of a call: an address, and the node id expected there. The id is None for a seed."""

    address: str
    node_id: str | None = None


@dataclass(slots=True)
class Contact:
    """What this node knows about a peer from direct calls, rather than from its member record.

    Attributes:
        origin: the generation last heard from.
        address: the address that the peer advertised in a call. Used until its member record arrives.
        failures: number of consecutive failed calls.
    """

    origin: Origin
    address: str
    failures: int = 0


class Contacts:
    """The nodes that have called without a current member record, and those whose calls fail.

    Args:
        records: a live view of the member records.
        on_address_change: called with a node whose `newer_address` may have changed.
        on_reachability_change: called when a node becomes reachable or unreachable.

    Attributes:
        unreachable: the nodes whose last `UNREACHABLE_AFTER_FAILURES` calls failed.
    """

    def __init__(
        self,
        records: Mapping[str, Record],
        on_address_change: Callable[[str], None],
        on_reachability_change: Callable[[], None],
    ) -> None:
        self.unreachable: set[str] = set()
        self._records = records
        self._contacts: dict[str, Contact] = {}
        self._on_address_change = on_address_change
        self._on_reachability_change = on_reachability_change

    def __iter__(self) -> Iterator[str]:
        """Iterate over the node ids."""
        return iter(self._contacts)

    def record_contact(self, origin: Origin, address: str) -> None:
        """Record a message from another node."""
        name = origin.node_id
        record = self._records.get(name)
        contact = self._contacts.get(name)
        known = record is not None and record.origin.generation >= origin.generation
        if known and contact is None and name not in self.unreachable:
            return  # fast path, since this runs for every message
        if contact is not None and contact.origin.generation > origin.generation:
            return
        if name in self.unreachable:
            self.unreachable.remove(name)
            self._on_reachability_change()
        if known:
            self._contacts.pop(name, None)  # the member record is sufficient
        elif contact is not None and contact.origin == origin and contact.address == address:
            contact.failures = 0
        elif contact is not None or record is not None or len(self._contacts) < MAX_UNKNOWN_NODES:
            self._contacts[name] = Contact(origin, address)
            self._on_address_change(name)

    def record_failure(self, peer: Peer) -> None:
        """Record a call that got no response."""
        name = peer.node_id
        if name is None:
            return
        contact, record = self._contacts.get(name), self._records.get(name)
        if contact is None:
            if record is None:
                return  # reaped since the call started
            contact = self._contacts[name] = Contact(record.origin, peer.address)
        contact.failures += 1
        if record is None and contact.failures >= DROP_CONTACT_AFTER_FAILURES:
            self.remove_node(name)
            return
        if contact.failures == UNREACHABLE_AFTER_FAILURES:
            self.unreachable.add(name)
            self._on_reachability_change()

    def remove_node(self, name: str) -> None:
        """Drop everything that is known about a node."""
        self._contacts.pop(name, None)
        self.unreachable.discard(name)
        self._on_address_change(name)

    def newer_address(self, name: str) -> str | None:
        """The address of a generation that has called, if the node's member record is older or absent."""
        record, contact = self._records.get(name), self._contacts.get(name)
        if contact is not None and (record is None or record.origin.generation < contact.origin.generation):
            return contact.address
        return None
