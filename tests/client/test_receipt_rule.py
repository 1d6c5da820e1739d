"""Every write in the schema whose response has a session counts for a wait for copies.

A real node needs a valid request for each method. The server here answers any request, so a new method needs no case.
"""

import asyncio
import pkgutil
from contextlib import suppress
from importlib import import_module

import grpc.aio
import pytest
from google.protobuf.message_factory import GetMessageClass

from gossip_grpc import AsyncClient, GossipError, Session, SessionLostError
from gossip_grpc.client.calls import ClientCall, RequestStream
from gossip_grpc.gen.gossip import v1
from gossip_grpc.gen.gossip.v1 import cluster_pb2, common_pb2

WRITES = {
    f"/{service.full_name}/{method.name}": method
    for module in pkgutil.iter_modules(v1.__path__)
    if module.name.endswith("_pb2") and module.name != "peer_pb2"
    for service in import_module(f"{v1.__name__}.{module.name}").DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if method.GetOptions().Extensions[common_pb2.rule].retry != common_pb2.RETRY_READ_ONLY
    and "session" in method.output_type.fields_by_name
    and not method.server_streaming
}
SESSION = common_pb2.Session(dots=[{"origin": {"node_id": "a", "generation": 1}, "sequence": 7}])


class Server(grpc.GenericRpcHandler):
    """Gives each write the same session, and keeps the sessions of the waits."""

    def __init__(self):
        self.awaited, self.outcome, self.has_write = [], "success", asyncio.Event()

    def service(self, handler_call_details):
        async def wait(request, _):
            self.awaited.append(cluster_pb2.ClusterServiceWaitForCopiesRequest.FromString(request).session)
            return b""

        async def write(_, context):
            self.has_write.set()
            if self.outcome == "reset":
                await context.abort(grpc.StatusCode.INTERNAL, "the stream was reset")
            elif self.outcome == "rejected":
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "not executed")
            elif self.outcome == "cancelled":
                await asyncio.Event().wait()
            return GetMessageClass(method.output_type)(session=SESSION).SerializeToString()

        if (method := WRITES.get(handler_call_details.method)) is None:
            is_wait = handler_call_details.method.endswith("/WaitForCopies")
            return grpc.unary_unary_rpc_method_handler(wait) if is_wait else None
        is_upload = method.client_streaming
        return (grpc.stream_unary_rpc_method_handler if is_upload else grpc.unary_unary_rpc_method_handler)(write)


@pytest.fixture
async def server():
    handler = Server()
    server = grpc.aio.server(handlers=[handler])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    async with AsyncClient(address, retries=False, prefer_in_sync=False) as handler.client:
        yield handler
    await server.stop(None)


def build_call(name):
    """The call says nothing about its token, so only the schema can make it count."""
    method = WRITES[name]
    request = GetMessageClass(method.input_type)()

    def select(stubs):
        (stub,) = (one for one in vars(stubs).values() if type(one).__name__ == f"{method.containing_service.name}Stub")
        return getattr(stub, method.name)

    return ClientCall(select, RequestStream([request]) if method.client_streaming else request, lambda _: None)


def test_the_schema_has_such_writes():
    assert {"Put", "PutMany", "AddWindow", "Limit", "Publish"} <= {method.name for method in WRITES.values()}


@pytest.mark.real
@pytest.mark.parametrize("name", WRITES)
async def test_a_receipt_a_client_and_a_view_wait_for_the_session_of_a_write(server, name):
    request = server.client.with_receipt()
    await request.run(build_call(name))
    await request.wait_for_copies()
    await server.client.wait_for_copies()
    await server.client.with_copies().kv.run(build_call(name))
    assert [session.dots for session in server.awaited] == [SESSION.dots] * 3


@pytest.mark.real
@pytest.mark.parametrize("outcome", ["reset", "cancelled", "rejected"])
@pytest.mark.parametrize("name", WRITES)
async def test_only_a_write_with_an_unknown_outcome_makes_all_later_waits_fail(server, name, outcome):
    request, other, server.outcome = server.client.with_receipt(), server.client.with_receipt(), outcome
    writing = asyncio.create_task(request.run(build_call(name)))
    await server.has_write.wait()
    if outcome == "cancelled":
        writing.cancel()
    with suppress(GossipError, asyncio.CancelledError):
        await writing
    server.outcome = "success"
    for caller in (request, server.client):
        await caller.run(build_call(name))
        if outcome == "rejected":
            await caller.wait_for_copies()
        else:
            with pytest.raises(SessionLostError, match=r"unknown outcome.*with_copies.*with_receipt"):
                await caller.wait_for_copies()
    await other.run(build_call(name))
    await other.wait_for_copies()
    assert Session.parse(str(server.client.session)).is_partial == (outcome != "rejected")
