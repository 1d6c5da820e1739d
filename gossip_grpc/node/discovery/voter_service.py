"""The service `consul`, under which Consul's API and the DNS domain `consul` show the voters."""

from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Instance
from gossip_grpc.node.discovery import instances
from gossip_grpc.process.config import addresses

VOTER_SERVICE = "consul"


def list_voter_instances(engine: Engine) -> list[Instance]:
    """Return the voters of the node's site, each at its peer address."""
    found, store = [], engine.store
    for name in sorted(engine.conditions.rules.voters.list_names()):
        if (record := store.members().get(name)) is not None:
            host, port = addresses.parse(member_of(record).peer_address)
            health = instances.UNHEALTHY if name in store.leases.down else instances.HEALTHY
            zone = member_of(record).zone
            found.append(
                Instance(
                    service=VOTER_SERVICE,
                    address=host,
                    port=port,
                    node_id=name,
                    health=health,
                    zone=zone,
                    weight=DEFAULT_WEIGHT,
                )
            )
    return found
