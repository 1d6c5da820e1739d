"""The endpoints that describe the node itself. Any authenticated client may call them, and none of them blocks."""

from gossip_grpc.gen.gossip.v1.cluster_pb2 import Member
from gossip_grpc.node.server.diagnostics.conditions import has_linearizable_conditions
from gossip_grpc.node.web.consul import documents
from gossip_grpc.node.web.consul.queries import Query
from gossip_grpc.node.web.consul.requests import ConsulRequest
from gossip_grpc.node.web.consul.results import Result, build_list_result
from gossip_grpc.node.wire.members import encode_member


def find_member(request: ConsulRequest, name: str) -> Member:
    """Return a member. It has only its name if the node has no record of it."""
    engine = request.node.engine
    record = engine.store.members().get(name)
    return Member(node_id=name) if record is None else encode_member(engine, record, request.node.driver.now())


def query_self(request: ConsulRequest) -> Query:
    config = request.node.config
    own = Member(node_id=config.node_id, peer_address=request.node.peer_address, zone=config.zone)
    node = documents.describe_node(own, request.datacenter)
    document = {
        "Config": {"Datacenter": request.datacenter, "NodeName": own.node_id},
        "Member": {"Name": own.node_id, "Addr": node["Address"]},
        "Meta": node["Meta"],
    }
    return _query_constant(request, document)


def query_leader(request: ConsulRequest) -> Query:
    """The leader is the deciding member, or the node itself if its site has no voters. A minority has none."""
    node, address = request.node, ""
    if node.sync_state.has_majority:
        has_voters = has_linearizable_conditions(node.engine)
        name = node.engine.conditions.order.select_member() if has_voters else node.config.node_id
        address = find_member(request, name).peer_address
    return _query_constant(request, address)


def query_datacenters(request: ConsulRequest) -> Query:
    return _query_constant(request, [request.datacenter])


def _query_constant(request: ConsulRequest, document: object) -> Query:
    async def read() -> Result:
        return build_list_result(request, document)

    return Query(read)
