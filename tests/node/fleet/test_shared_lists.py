"""New watchers of a service share its encoded list."""

from contextlib import AsyncExitStack, aclosing

from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.fleet import service_lists

WATCH = "/gossip.v1.DiscoveryService/Watch"


async def test_new_watchers_share_a_list_until_it_changes_or_its_sync_state_is_old(node, monkeypatch):
    monkeypatch.setattr(service_lists, "SHARED_LIST_SECONDS", 1e12)
    methods = node._servers.client_methods  # noqa: SLF001  a client would get copies
    async with AsyncExitStack() as stack:

        async def watch():
            request = discovery_pb2.DiscoveryServiceWatchRequest(service="web", allow_deltas=True)
            caller = type("Caller", (), {"peer": str, "invocation_metadata": tuple, "time_remaining": lambda: None})
            return await anext(await stack.enter_async_context(aclosing(methods.handle_stream(WATCH, request, caller))))

        await stack.enter_async_context(node.register("web", 80))
        assert await watch() is await watch()
        await stack.enter_async_context(node.register("web", 81))
        assert len((changed := await watch()).instances) == 2
        monkeypatch.setattr(service_lists, "SHARED_LIST_SECONDS", 1e-9)
        assert await watch() is not changed
