"""Rejects peers that run a release before 0.7.0, for which this node no longer has the rules.

Releases 0.4.0 to 0.8.0 all announce protocol 7, so the version of a message does not tell them apart. A sender of that
protocol is judged by other evidence, and a sender of a later protocol needs none:

| evidence about the sender's generation                             | verdict                                         |
| ------------------------------------------------------------------ | ----------------------------------------------- |
| it has none yet, and compares digests without naming its zone      | rejected, before it has fetched any data        |
| its newest member record, held or just received, names a release   | by that release; the message is not merged      |
| it joins and names its zone, as all releases since 0.7.0 do        | accepted, until it has replaced its old record  |
"""

from __future__ import annotations

from collections.abc import Iterable

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.model.records import Kind, Origin, Record
from gossip_grpc.core.replica.compatibility import OLDEST_PEER_RELEASE, is_too_old, release_of
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import Reason, RemoteError

MAX_REMEMBERED_PEERS = 1_000
"""Rejected peers, and upgraded ones, that are remembered. A forgotten peer is judged again by its next records."""

UPGRADE_PATH = (
    f"this release needs peers of {OLDEST_PEER_RELEASE} or later. Upgrade one minor version at a time, and finish each "
    "step on all nodes before the next; see docs/upgrades.md"
)


class OldPeerGuard:
    """Checks the senders that announce no protocol after 7. Both methods raise `RemoteError` to reject one."""

    def __init__(self, store: Store) -> None:
        self._members = store.members()
        self._rejected: dict[Origin, Record] = {}  # member records that were not merged
        self._upgraded: dict[Origin, None] = {}  # may still send the member record of the release that they ran before

    def check_comparison(self, sender: Origin, *, names_zone: bool) -> None:
        """Judge the first request of a round."""
        if names_zone:
            self._upgraded[sender] = None
            _drop_oldest(self._upgraded)
        elif not sender.generation:
            raise _build_rejection(sender, f"a release before {OLDEST_PEER_RELEASE}")

    def check_records(self, sender: Origin, received: Iterable[Record] = ()) -> None:
        """Judge a sender by its member record, before the records of its message are merged."""
        known = (self._members.get(sender.node_id), self._rejected.get(sender), *received)
        own = (one for one in known if one is not None and one.kind is Kind.MEMBER and one.origin == sender)
        if (newest := max(own, key=lambda one: one.sequence, default=None)) is None:
            return
        if not is_too_old(member_of(newest)):
            self._upgraded.pop(sender, None)
        elif sender not in self._upgraded:
            self._rejected[sender] = newest
            _drop_oldest(self._rejected)
            raise _build_rejection(sender, f"release {release_of(member_of(newest))[:40]}")


def _drop_oldest(table: dict[Origin, Record] | dict[Origin, None]) -> None:
    if len(table) > MAX_REMEMBERED_PEERS:
        del table[next(iter(table))]


def _build_rejection(sender: Origin, release: str) -> RemoteError:
    message = f"{sender.node_id} runs {release}, and {UPGRADE_PATH}"
    return RemoteError(message, reason=Reason.INCOMPATIBLE_PROTOCOL, field="sender.protocol")
