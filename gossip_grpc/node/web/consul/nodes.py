"""The endpoints that describe the node and its members. None of them blocks."""

from gossip_grpc.gen.gossip.v1 import cluster_pb2
from gossip_grpc.gen.gossip.v1.cluster_pb2 import Member
from gossip_grpc.node.discovery.consul_definitions import unsupported_error
from gossip_grpc.node.discovery.voter_service import list_voter_instances
from gossip_grpc.node.server.diagnostics.conditions import has_linearizable_conditions
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.web.consul import documents
from gossip_grpc.node.web.consul.queries import Query
from gossip_grpc.node.web.consul.requests import ConsulRequest
from gossip_grpc.node.web.consul.results import Result, build_list_result
from gossip_grpc.node.wire.members import encode_member
from gossip_grpc.process.config import addresses

_SERF_STATUSES = {
    cluster_pb2.MEMBER_STATUS_ALIVE: 1,
    cluster_pb2.MEMBER_STATUS_SUSPECT: 1,
    cluster_pb2.MEMBER_STATUS_DEAD: 4,
}
"""The members that are listed. Consul too shows a suspect as alive."""


async def list_members(request: ConsulRequest) -> list[Member]:
    asked = cluster_pb2.ClusterServiceListMembersRequest(statuses=_SERF_STATUSES)
    return [one for page in await request.list_pages("ClusterService/ListMembers", asked) for one in page.members]


def query_members(request: ConsulRequest) -> Query:
    """Consul's WAN pool has the servers, named with their datacenter. Its exporter reports a failure without it."""
    is_wan = request.read_flag("wan")
    if request.read_parameter("segment") not in ("", "_all"):
        raise unsupported_error("a network segment")

    def describe(member: Member) -> documents.Document:
        host, port = addresses.parse(member.peer_address)
        tags = {"role": "node", "dc": request.datacenter}
        return {
            "Name": f"{member.node_id}.{request.datacenter}" if is_wan else member.node_id,
            "Addr": host,
            "Port": port,
            "Tags": tags,
            "Status": _SERF_STATUSES[member.status],
        }

    async def read() -> Result:
        members, voters = await list_members(request), _name_voters(request.node)
        return build_list_result(request, [describe(one) for one in members if not is_wan or one.node_id in voters])

    return Query(read)


def find_member(request: ConsulRequest, name: str) -> Member:
    """Return a member. It has only its name if the node has no record of it."""
    return _find_member(request.node, name)


def _find_member(node: RunningNode, name: str) -> Member:
    record = node.engine.store.members().get(name)
    return Member(node_id=name) if record is None else encode_member(node.engine, record, node.driver.now())


def query_self(request: ConsulRequest) -> Query:
    config = request.node.config
    node = documents.describe_member(config.node_id, request.node.peer_address, config.zone, request.datacenter)
    document = {
        "Config": {"Datacenter": request.datacenter, "NodeName": config.node_id},
        "Member": {"Name": config.node_id, "Addr": node["Address"]},
        "Meta": node["Meta"],
    }
    return _query_constant(request, document)


def query_leader(request: ConsulRequest) -> Query:
    return _query_constant(request, find_leader(request.node))


def query_peers(request: ConsulRequest) -> Query:
    return _query_constant(request, list_peers(request.node))


def query_raft_configuration(request: ConsulRequest) -> Query:
    """List the voters, as `consul operator raft list-peers` shows its servers."""
    node, leader = request.node, find_leader(request.node)
    members = [_find_member(node, name) for name in _name_voters(node)]
    servers = [
        {
            "ID": one.node_id,
            "Node": one.node_id,
            "Address": one.peer_address,
            "Leader": bool(leader) and one.peer_address == leader,
            "Voter": True,
        }
        for one in members
    ]
    return _query_constant(request, {"Servers": servers})


def list_peers(node: RunningNode) -> list[str]:
    return [_find_member(node, name).peer_address for name in _name_voters(node)]


def _name_voters(node: RunningNode) -> list[str]:
    """Without voters, a node that has a majority stands in for them."""
    voters = [one.node_id for one in list_voter_instances(node.engine)]
    return voters or [node.config.node_id] * node.sync_state.has_majority


def find_leader(node: RunningNode) -> str:
    """The leader is the deciding member, or the node itself if its site has no voters. A minority has none."""
    address = ""
    if node.sync_state.has_majority:
        has_voters = has_linearizable_conditions(node.engine)
        name = node.engine.conditions.order.select_member() if has_voters else node.config.node_id
        address = _find_member(node, name).peer_address
    return address


def query_datacenters(request: ConsulRequest) -> Query:
    return _query_constant(request, [request.datacenter])


def _query_constant(request: ConsulRequest, document: object) -> Query:
    async def read() -> Result:
        return build_list_result(request, document)

    return Query(read)
