"""Concurrent linearizable reads share calls to the deciding member, and each still gets its own, current result."""

import asyncio

import pytest

from gossip_grpc.node.conditions import messages
from gossip_grpc.node.conditions.forwarding import ConditionalWrites
from tests.support.nodes import agree, cluster, until
from tests.support.timing import CALL_TIMEOUT


@pytest.fixture
def forwarded(monkeypatch):
    """The keys of each forwarded read that has been decided, and the event for which the responses wait."""
    decided, may_respond, decide = [], asyncio.Event(), ConditionalWrites.decide_for_peer

    async def record_call(self, request, context):
        response = await decide(self, request, context)
        decided.append(list(request.reads))
        await may_respond.wait()
        return response

    may_respond.set()
    monkeypatch.setattr(ConditionalWrites, "decide_for_peer", record_call)
    return decided, may_respond


async def read(node, *keys):
    found = await node.kv.get_many(keys, linearizable=True, timeout=CALL_TIMEOUT)
    return {key: entry and entry.value for key, entry in found.items()}


async def test_concurrent_reads_share_calls_and_get_only_their_own_keys(forwarded):
    values = {f"k{number}": str(number) for number in range(240)}
    async with cluster(2, has_voters=True) as (deciding, caller):
        await deciding.kv.put_many(values)
        await agree(deciding, caller)
        wanted = [(*list(values)[first : first + 30], "absent") for first in range(0, 240, 30)]
        found = await asyncio.gather(*(read(caller, *keys) for keys in wanted))
    assert found == [{key: values.get(key) for key in keys} for keys in wanted]
    assert len(forwarded[0]) < len(wanted)


async def test_a_read_never_joins_a_call_that_was_sent_before_it_began(forwarded):
    decided, may_respond = forwarded
    async with cluster(2, has_voters=True) as (deciding, caller):
        await deciding.kv.create("k", "old")
        may_respond.clear()
        first = asyncio.ensure_future(read(caller, "k"))
        await until(lambda: decided)
        await deciding.kv.update("k", lambda _: "new")
        second = asyncio.ensure_future(read(caller, "k"))
        await until(lambda: len(decided) > 1)
        may_respond.set()
        assert (await second, await first) in [({"k": "new"}, {"k": value}) for value in ("old", "new")]


async def test_reads_that_are_too_large_together_succeed_alone(forwarded, monkeypatch):
    monkeypatch.setattr(messages, "MAX_READ_BYTES", 150)
    values = {"a": "a" * 100, "b": "b" * 100}
    async with cluster(2, has_voters=True) as (deciding, caller):
        await deciding.kv.put_many(values)
        assert await asyncio.gather(read(caller, "a"), read(caller, "b")) == [{"a": values["a"]}, {"b": values["b"]}]
    assert sorted(forwarded[0]) == [["a"], ["b"]]
