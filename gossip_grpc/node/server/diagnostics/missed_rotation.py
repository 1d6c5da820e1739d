"""Names the unreachable sites that may have missed a key rotation.

gRPC does not report the handshakes that a listener rejects, and a branch usually aborts them first, because it does not
trust the new certificate. So the head office can only compare the time of the rotation with that of the last contact.
"""

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.node.server.running_node import RunningNode

MAX_DETECTION_DELAY = 600.0
"""Seconds after a change of the key file in which a death counts as earlier. This node may have restarted meanwhile."""


def list_sites_with_old_key(node: RunningNode) -> list[str]:
    """The unreachable zones with a member that started before the key file changed, and was not reached since."""
    credentials, engine = node.certificates.peers, node.engine
    if credentials is None or not credentials.current.key_ids:
        return []
    offline = {site.zone for site in engine.view.sites.describe_sites() if not site.is_reached}
    changed_at, zones = credentials.modified_at, set()
    for name, record in engine.store.members().items():
        info = engine.view.membership.member_info(name)
        if info is not None and info.status is MemberState.DEAD and info.gone_at is not None:
            started_at, died_at = record.origin.generation / 1000, info.gone_at + engine.store.wall_offset
            if started_at < changed_at and died_at < changed_at + MAX_DETECTION_DELAY:
                zones.add(member_of(record).zone)
    return sorted(zones & offline)
