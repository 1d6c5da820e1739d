"""Unary calls to a member: directly, over links, and what their failures say about the outcome."""

import asyncio
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from google.rpc import error_details_pb2, status_pb2

from gossip_grpc import AsyncClient, ConditionFailedError, GossipError
from gossip_grpc.core import conditional_call
from gossip_grpc.errors import Reason
from gossip_grpc.gen.gossip.v1 import common_pb2, kv_pb2, kv_pb2_grpc, peer_pb2
from gossip_grpc.node.conditions.forwarding import ConditionalWrites
from gossip_grpc.node.peers import member_calls
from gossip_grpc.node.peers.channels import Channels
from gossip_grpc.node.peers.member_calls import NotSentError, RejectedError
from gossip_grpc.node.server.transport import relayed_calls
from tests.sites.offices import open_offices
from tests.support.nodes import agree, cluster, until, wait_for_links
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT


async def forbid_dialing(monkeypatch, *nodes):
    """Let the nodes' calls find no connection, while their links stay open."""
    await agree(*nodes)
    await wait_for_links(*nodes)
    monkeypatch.setattr(Channels, "try_connect", AsyncMock(return_value=False))


@pytest.fixture
def held_calls(monkeypatch):
    """The forwarded calls that have arrived, and the event for which they wait."""
    arrived, release, decide = [], asyncio.Event(), ConditionalWrites.decide_for_peer

    async def hold_call(self, request, context):
        arrived.append(request)
        await release.wait()
        return await decide(self, request, context)

    monkeypatch.setattr(ConditionalWrites, "decide_for_peer", hold_call)
    return arrived, release


async def test_calls_travel_over_links_if_no_connection_opens(monkeypatch):
    async with cluster(3, has_voters=True, history_prefixes=("k",)) as (deciding, caller, _):
        await forbid_dialing(monkeypatch, deciding, caller)
        large = "x" * 200_000
        created = await caller.kv.create("k", large, timeout=CALL_TIMEOUT)
        assert created.dot.origin.node_id == "n0"
        with pytest.raises(ConditionFailedError):
            await caller.kv.create("k", "second", timeout=CALL_TIMEOUT)
        assert [version.value for version in await caller.kv.history("k", node_id="n0")] == [large]


async def test_only_the_listed_methods_can_be_called_over_links(monkeypatch):
    async with cluster(2) as (callee, caller):
        await forbid_dialing(monkeypatch, callee, caller)
        method, deadline = "/gossip.v1.PeerService/Pull", asyncio.get_running_loop().time() + DEADLINE
        with pytest.raises(RejectedError, match="cannot be called over links"):
            await caller.driver.members.call("n0", method, peer_pb2.PullRequest(), peer_pb2.PullResponse, deadline)
        with pytest.raises(NotSentError, match="was removed"):
            await callee.driver.members.call("n9", method, peer_pb2.PullRequest(), peer_pb2.PullResponse, deadline)


async def test_a_relayed_call_without_a_response_has_an_unknown_outcome(monkeypatch, held_calls):
    timeouts = []

    def record_timeout(seconds):
        timeouts.append(asyncio.timeout(seconds))
        return timeouts[-1]

    monkeypatch.setattr("gossip_grpc.node.queries.relayed_calls.asyncio", Mock(wraps=asyncio, timeout=record_timeout))
    async with cluster(2, has_voters=True) as (deciding, caller):
        await forbid_dialing(monkeypatch, deciding, caller)
        call = asyncio.ensure_future(caller.kv.create("k", "v", timeout=CALL_TIMEOUT))
        await until(lambda: held_calls[0])
        timeouts[-1].reschedule(0)  # only now, because a call that expires on its way is never executed
        with pytest.raises(GossipError, match="no response has arrived over the links") as caught:
            await call
        assert (caught.value.may_have_taken_effect, len(held_calls[0])) == (True, 1)


async def test_a_call_that_was_never_sent_is_reported_as_safe_to_retry(monkeypatch):
    monkeypatch.setattr(relayed_calls, "MAX_RUNNING_CALLS", 0)
    monkeypatch.setattr(
        conditional_call, "MIN_ATTEMPT_SECONDS", DEADLINE - 2
    )  # the last attempt is far from the deadline
    request = kv_pb2.KeyValueServiceApplyRequest(puts=[{"key": "k", "value": common_pb2.Value(text="v")}])
    async with (
        cluster(2, has_voters=True) as (deciding, caller),
        grpc.aio.insecure_channel(caller.client_address) as channel,
    ):
        await forbid_dialing(monkeypatch, deciding, caller)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await kv_pb2_grpc.KeyValueServiceStub(channel).Apply(request, timeout=DEADLINE)
        assert deciding.engine.store.registers.get("k") is None
    status = status_pb2.Status.FromString(caught.value.trailing_metadata()["grpc-status-details-bin"])
    info, retry = error_details_pb2.ErrorInfo(), error_details_pb2.RetryInfo()
    assert [any(detail.Unpack(message) for detail in status.details) for message in (info, retry)] == [True, True]
    assert (info.reason, retry.retry_delay.seconds) == (Reason.MEMBER_UNREACHABLE, 1)


async def test_unary_calls_beyond_the_limit_wait_at_the_caller(monkeypatch, held_calls):
    monkeypatch.setattr(member_calls, "MAX_STREAMED_BYTES", 0)
    monkeypatch.setattr(member_calls, "MAX_CALLS_IN_FLIGHT", 3)
    monkeypatch.setattr("gossip_grpc.node.conditions.admission.MIN_CALLS", 100)
    arrived, release = held_calls
    async with (
        cluster(2, has_voters=True) as (deciding, caller),
        AsyncClient(caller.client_address, retries=False) as client,
    ):
        await agree(deciding, caller)
        calls = asyncio.gather(*(caller.kv.create(f"k{number}", "v", timeout=CALL_TIMEOUT) for number in range(10)))
        await until(lambda: len(arrived) >= 3)
        # Only the node is in a hurry, so that its error cannot lose against the client's deadline.
        monkeypatch.setattr(caller.running.sessions, "find_timeout", lambda _: 0.5)
        with pytest.raises(GossipError, match="3 earlier calls are still waiting") as caught:
            await client.kv.create("hurried", "v", timeout=CALL_TIMEOUT)
        assert (caught.value.may_have_taken_effect, len(arrived)) == (False, 3)
        release.set()
        assert len(await calls) == 10


@pytest.mark.long
async def test_a_head_office_reads_the_history_of_a_branch_behind_nat(network):
    async with open_offices(network, ("a1", "b1")) as offices:
        offices.put_behind_nat("b")
        await offices.start(("a1", "b1"), env={"GOSSIP_HISTORY_PREFIXES": "users/"})
        await offices.nodes.wait_converged()
        await offices.nodes.client("b1").kv.put("users/7", "ann")
        office = offices.nodes.client("a1")
        async with asyncio.timeout(DEADLINE):  # the nodes can converge before the branch has opened its link
            while not (history := await office.kv.history("users/7", all_nodes=True)).is_complete:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        assert [version.value for version in history] == ["ann"]
        assert [source.node_id for source in history.sources] == ["a1", "b1"]


async def test_a_call_with_the_longest_deadline_is_forwarded(monkeypatch):
    context = Mock(time_remaining=lambda: 99_999_999 * 3600.0)  # valid in gRPC, but grpcio's client cannot send it
    async with cluster(2, has_voters=True) as (deciding, caller):
        await agree(deciding, caller)
        find_timeout = caller.running.sessions.find_timeout
        monkeypatch.setattr(caller.running.sessions, "find_timeout", lambda _: find_timeout(context))
        created = await caller.kv.create("k", "v", timeout=CALL_TIMEOUT)
        assert created.dot.origin.node_id == "n0"
