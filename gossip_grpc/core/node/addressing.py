"""Which node a call is meant for. Addresses are reused, and two clusters that have exchanged data never part again.

| the caller dials | the call has | any other node refuses it, unless it |
| --- | --- | --- |
| a member, or an address that its disk remembers | that member's node ID | |
| a seed, and has started from a disk with other members | a few origins of that disk | knows one of them, or is empty |
| a seed, otherwise | nothing | |

The receiver decides, because it would take an accepted caller for a peer, and call back. Generations are not compared,
so that a member which has lost its state is found again, also if it is a seed that the disk has at that address.

The second row keeps the disk of a former member from connecting its old cluster with the cluster of a new seed. Every
node of a cluster knows all of its origins forever (model/archive.py), so a small sample is enough.
"""

from collections.abc import Collection, Mapping, Sequence
from heapq import nsmallest
from typing import NamedTuple

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.members.contacts import Peer
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import Reason, RemoteError

MAX_KNOWN_ORIGINS = 8
"""The most origins that a call names from the disk, and the most that it names from `members join`."""


class Recipient(NamedTuple):
    """The node that a call is meant for. Without either field, it is meant for any node.

    Attributes:
        node_id: the ID of that node.
        known_origins: that node is empty, or has a write of one of these origins. Generation 0 names the node itself.
    """

    node_id: str = ""
    known_origins: Sequence[Origin] = ()


def list_remembered_members(store: Store) -> dict[str, str]:
    """Return the addresses of the other members that have not retired, by node ID, newest last."""
    records = sorted(store.members().values(), key=lambda record: (record.origin.generation, record.origin))
    others = (record for record in records if record.origin.node_id != store.origin.node_id)
    return {one.origin.node_id: member_of(one).peer_address for one in others if not member_of(one).is_retired}


class Addressing:
    """Names the recipients of one node's calls, and checks those of its peers. Create it before the first call."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._names: dict[str, str] = {}
        # These names outlast the members, since a partition may outlast `reap_after`.
        self._seed_names = {address: name for name, address in list_remembered_members(store).items()}
        self._joined: list[Origin] = []
        # The oldest members are the most likely to be known. The others may not have heard of a recent one.
        origins = (record.origin for record in store.members().values())
        oldest = nsmallest(MAX_KNOWN_ORIGINS, origins, key=lambda origin: (origin.generation, origin))
        self._stored = oldest if self._has_other_members() else []

    def set_seeds(self, configured: Collection[str], remembered: Mapping[str, str]) -> None:
        """Set the addresses of the configured seeds, and those of the further seeds by node ID."""
        self._names = {address: name for name, address in remembered.items() if address not in configured}

    def accept_cluster(self, origin: Origin) -> None:
        """An operator has asked this node to join the cluster of a member."""
        self._joined = [*self._joined, origin][-MAX_KNOWN_ORIGINS:]

    def find_recipient(self, peer: Peer) -> Recipient:
        """Return the recipient for a call or a link."""
        if name := peer.node_id or self._names.get(peer.address):
            return Recipient(name)
        # A seed that has lost its state while this node was down is still the same member.
        seed = [Origin(self._seed_names[peer.address], 0)] if peer.address in self._seed_names else []
        return Recipient(known_origins=self._stored and seed + self._stored + self._joined)

    def check_recipient(self, recipient: Recipient) -> None:
        """Raise RemoteError if an incoming call is meant for another node."""
        store = self._store
        check_node_id(recipient, store.origin.node_id)
        known, own = recipient.known_origins, Origin(store.origin.node_id, 0)
        is_unrelated = known and own not in known and not any(map(store.coverage.highest_sequence, known))
        if is_unrelated and (store.live_count or self._has_other_members()):
            raise RemoteError(
                f"the seed {store.origin.node_id} and the caller's data directory belong to different clusters; "
                "correct --join, or start with an empty directory. To merge both clusters permanently, run "
                "`gossip-grpc members join` at the caller",
                reason=Reason.FOREIGN_CLUSTER,
            )

    def _has_other_members(self) -> bool:
        return any(name != self._store.origin.node_id for name in self._store.members())


def check_node_id(recipient: Recipient, node_id: str) -> None:
    """Raise RemoteError if a call has reached a node with another ID than the one that it names."""
    if recipient.node_id not in ("", node_id):
        raise RemoteError(
            f"the call is for {recipient.node_id[:128]!r}, but {node_id} has that address now; to add {node_id} to the "
            "caller's cluster, start it with --join",
            reason=Reason.FOREIGN_CLUSTER,
        )
