"""Clients back off after a rejection even if the application does not, and tell the node who they are."""

import asyncio
import socket
from itertools import pairwise

import grpc
import pytest

from gossip_grpc import AsyncClient, Client, GossipError, Node, ResourceExhaustedError, __version__
from gossip_grpc.client.transport.failover import Attempts, Targets
from gossip_grpc.client.transport.failures import Failure
from gossip_grpc.client.transport.retries import FailureClass
from gossip_grpc.gen.gossip.v1 import kv_pb2
from tests.client.fake_node import Fault, serving_async
from tests.support.nodes import config
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT

GET = kv_pb2.KeyValueServiceGetRequest


def reject(reason, effect, retry_after=None):
    return Failure(GossipError("no", reason=reason), effect, "no", retry_after)


def run_retry_loops(count, answer, seconds=10.0, timeout=5.0):
    """Simulate callers that call again as soon as a call ends. Returns the attempts, and the result of each call."""
    now, sent, results = 0.0, [], []
    targets = Targets("ab", clock=lambda: now)
    callers = [[0.0, None] for _ in range(count)]
    while (caller := min(callers, key=lambda one: one[0]))[0] < seconds:
        now = caller[0]
        attempts = caller[1] = caller[1] or Attempts(targets, GET(), timeout=timeout)
        caller[0] += 0.001
        try:
            if (step := attempts.next_step()).target is None:
                caller[0] = now + step.timeout + 1e-9
                continue
            sent.append((now, step.target.address))
            if (failure := answer(now)) is not None:
                attempts.on_failure(step.target, failure)
                continue
            attempts.on_success(step.target)
            results.append((now, None))
        except GossipError as error:
            results.append((now, error.reason))
        caller[1] = None
    return sent, results


@pytest.mark.parametrize("timeout", [0.2, 5.0])
def test_all_calls_wait_for_the_retry_delay_of_a_full_queue_and_stay_with_their_node(timeout):
    sent, results = run_retry_loops(20, lambda _: reject("QUEUE_LIMIT", FailureClass.LATER, 1.0), timeout=timeout)
    assert {address for _, address in sent} == {"a"}
    assert len(sent) >= 7
    assert all(1 <= later - earlier <= 1.51 for (earlier, _), (later, _) in pairwise(sent))
    assert {reason for _, reason in results} == {"QUEUE_LIMIT"}
    assert len(results) <= 20 * 11 / timeout


def test_rejected_credentials_are_probed_by_one_call_at_a_time_until_they_work():
    refusal = reject("UNAUTHENTICATED", FailureClass.NOT_YET)
    sent, results = run_retry_loops(20, lambda now: refusal if now < 9 else None, seconds=9.8)
    assert len([now for now, _ in sent if now < 9]) < 30
    assert len([now for now, reason in results if reason]) < 20 * 30  # the callers do not spin either
    assert {reason for now, reason in results if now < 9} == {"UNAUTHENTICATED"}
    assert {reason for now, reason in results if now > 9.5} == {None}


async def test_a_call_after_a_full_queue_is_not_sent_before_the_retry_delay():
    async with serving_async() as node, AsyncClient(node.address, retries=False, timeout=CALL_TIMEOUT) as client:
        node.answers[GET] = Fault(grpc.StatusCode.RESOURCE_EXHAUSTED, "full", "QUEUE_LIMIT", retry_after=3000)
        for timeout in (DEADLINE, 0.05):
            with pytest.raises(ResourceExhaustedError, match=r"^full$") as raised:
                await client.kv.get("key", timeout=timeout)
            assert raised.value.reason == "QUEUE_LIMIT"
        assert len(node.requests) == 1


async def test_a_node_learns_the_name_and_the_library_of_each_client(monkeypatch):
    monkeypatch.setattr("sys.argv", ["/srv/shop/__main__.py"])
    async with Node(config()) as node, AsyncClient(node.client_address, client_name="caisse é") as named:
        # The second address makes the client check the node's health first.
        with Client([node.client_address, "localhost:1"], shuffle=False) as plain:
            await asyncio.to_thread(plain.status)
        listed = {(one.name, one.library) for one in (await named.clients()).clients}
    library = f"gossip-grpc-python/{__version__}"
    assert listed == {("caisse é", library), (f"shop@{socket.gethostname()}", library)}
