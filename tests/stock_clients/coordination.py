"""The libraries' contract for locks and transactions. `make clients` runs this file."""

import asyncio
import contextlib
import itertools
import os
import re
import signal
import subprocess
import time
from collections import Counter

import pytest

from gossip_grpc import Node
from gossip_grpc.client.lock_waiters import BUSY_CALLS, MAX_CALLS_PER_LOCK, MAX_FIRST_TRIES, MAX_WAITING_CALLS
from gossip_grpc.client.operations.locks import release_lock, wait_for_change
from gossip_grpc.core.conditional_call import unknown_outcome_error
from gossip_grpc.errors import LocalError, NotReadyError, Reason
from gossip_grpc.node.conditions.forwarding import ConditionalWrites
from tests.stock_clients.contract_programs import LANGUAGES, build_program
from tests.stock_clients.operations import expect_last, open_streams
from tests.stock_clients.shops import ROOT
from tests.support.networks import eventually
from tests.support.nodes import config, until
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE, NodeProcess, settle
from tests.support.releases import unpack

TTL = 3
CROWD = 1_100
"""More calls than a connection carries."""

SIGNAL_DELAY = 0.5
"""Seconds in which a program on a busy machine reports the loss of its hold."""

_gates = itertools.count()


class Task:
    """A stream of a program that awaits its gate."""

    def __init__(self, program, verb, *words):
        self.program, self.gate = program, f"gate-{next(_gates)}"
        self.responses = program.send(verb, self.gate, *words)

    def __repr__(self):
        return f"{self.program}: {[one.words for one in self.responses]}"

    @property
    def events(self):
        """The first word of each item, or the reason of an error."""
        return [one.words[0] for one in self.responses]

    @property
    def token(self):
        return int(self.responses[0].words[1])

    @property
    def place(self):
        return int(self.responses[0].words[2])

    async def expect(self, *events):
        await until(lambda: len(self.responses) >= len(events) or self.events != list(events[: len(self.events)]))
        assert self.events == list(events), self
        return self

    async def finish(self, event):
        before = self.events
        await self.program.call("proceed", self.gate)
        await self.expect(*before, event)


def request_lock(program, name=None, *, ttl=TTL, wait="-", value="''", limit=1):
    """By default, each program has a lock of its own."""
    return Task(program, "hold", program if name is None else name, ttl, wait, value, limit)


async def acquire_each(programs, **options):
    return await asyncio.gather(*(request_lock(program, **options).expect("held") for program in programs))


@pytest.fixture
async def voters(start_node, tmp_path):
    """Three voters, of which the first decides."""
    nodes = {}
    for name in "abc":
        seeds = [f"--join={one.peer_address}" for one in nodes.values()]
        nodes[name] = await start_node(name, "--initial-voters=a,b,c", "--data-dir", tmp_path / name, *seeds)
    await settle(list(nodes.values()))
    async with nodes["a"].client() as client:
        await client.kv.create("ready", "", timeout=60)
        return [nodes.pop((await client.status()).deciding_member), *nodes.values()]


@pytest.fixture
def calls(monkeypatch):
    """Counts the conditional calls at the nodes of this process, by their kind."""
    counts, decide = Counter(), ConditionalWrites.decide

    async def count(self, request, context):
        counts.update(field.name for field, _ in request.ListFields())
        counts["acquisition"] += bool(request.lock.holder)
        return await decide(self, request, context)

    monkeypatch.setattr(ConditionalWrites, "decide", count)
    return counts


async def wait_for_waiters(node, name, count):
    async def has_count():
        return [hold.waiters for hold in await node.locks(name)][:1] == [count]

    await eventually(has_count, lambda: f"{name} has not got {count} waiters")


async def test_waiters_take_over_in_the_order_of_their_arrival_without_polling(node, connect, calls):
    programs, waiting, tokens, begun_at = await connect(node.client_address), [], [], time.monotonic()
    async with node.lock("job", ttl=60):
        for program in programs * 3:
            waiting.append(request_lock(program, "job", ttl=60))
            await wait_for_waiters(node, "job", len(waiting))
    while waiting:
        holder = await waiting.pop(0).expect("held")
        assert ((await node.get_lock("job")).token, [task for task in waiting if task.responses]) == (holder.token, [])
        tokens.append(holder.token)
        await holder.finish("released")
        assert await holder.program.call("holds", holder.gate) == ["false"]
    assert tokens == sorted(set(tokens))
    assert calls["lock"] <= (len(tokens) + 1) * (1 + (time.monotonic() - begun_at) / 10), "the waiters poll"


async def test_more_waiters_than_a_connection_carries_keep_out_no_renewal_and_no_release(node, connect):
    for program in await connect(node.client_address):
        holder = await request_lock(program).expect("held")
        waiting = [request_lock(program) for _ in range(CROWD)]
        await wait_for_waiters(node, program.name, MAX_CALLS_PER_LOCK)
        await asyncio.sleep(TTL + 1)
        for _ in range(2 * MAX_CALLS_PER_LOCK):
            await holder.finish("released")
            await until(lambda: any(task.responses for task in waiting))  # noqa: B023
            [holder] = [task for task in waiting if task.responses]
            waiting.remove(holder)


async def test_long_lines_for_some_locks_do_not_make_the_waiter_of_another_lock_poll(node, connect):
    names = [f"busy/{number}" for number in range(MAX_WAITING_CALLS // MAX_CALLS_PER_LOCK + 1)]
    async with contextlib.AsyncExitStack() as others:
        for name in [*names, "last"]:
            await others.enter_async_context(node.lock(name))
        for program in await connect(node.client_address):
            for name in names:
                for _ in range(MAX_CALLS_PER_LOCK):
                    request_lock(program, name)
            await until(lambda: all(node.engine.conditions.count_waiters(names).values()))
            request_lock(program, "last")
            await wait_for_waiters(node, "last", 1)
            await program.call("close", "client")
            await wait_for_waiters(node, "last", 0)


async def test_a_client_that_waits_for_very_many_locks_keeps_its_hold_and_gets_the_last_of_them(start_node, connect):
    node, names = await start_node("a"), [f"shard/{number}" for number in range(CROWD)]
    async with node.client() as client, contextlib.AsyncExitStack() as others:
        for name in names:
            await others.enter_async_context(client.lock(name, ttl=60))
        for program in await connect(node.client_address):
            async with client.lock("last"):
                *_, last = [request_lock(program, name, wait=10 * TTL) for name in [*names, "last"]]
                await wait_for_waiters(client, names[0], 1)
                holder = await request_lock(program, ttl=2 * TTL).expect("held")
                await asyncio.sleep(2 * TTL + 1)
                await holder.finish("released")
            await (await last.expect("held")).finish("released")
            await program.call("close", "client")


async def test_a_burst_of_acquisitions_reaches_the_site_a_few_at_a_time_and_sheds_the_late(node, connect, monkeypatch):
    decide, is_open, arrived = ConditionalWrites.decide, asyncio.Event(), []

    async def hold_back(self, request, context):
        if request.HasField("lock") and not request.lock.token:
            arrived.append(request.lock.name)
            await is_open.wait()
        return await decide(self, request, context)

    monkeypatch.setattr(ConditionalWrites, "decide", hold_back)
    for program in await connect(node.client_address):
        is_open.clear()
        arrived.clear()
        burst = [request_lock(program, f"{program.name}/{number}", ttl=60) for number in range(2 * BUSY_CALLS)]
        await until(lambda: len(set(arrived)) >= BUSY_CALLS + MAX_FIRST_TRIES)
        await request_lock(program, "late", wait=1.5).expect("DECISION_LIMIT")
        assert len(set(arrived)) == BUSY_CALLS + MAX_FIRST_TRIES, program
        is_open.set()
        for task in burst:
            await task.expect("held")


async def test_a_grant_after_a_wait_longer_than_the_ttl_is_valid_at_once(node, connect, calls):
    programs = await connect(node.client_address)
    async with contextlib.AsyncExitStack() as others:
        for program in programs:
            await others.enter_async_context(node.lock(program.name, ttl=60))
        waiters = [request_lock(program) for program in programs]
        for program in programs:
            await wait_for_waiters(node, program.name, 1)
        await asyncio.sleep(TTL)
        calls.clear()
    await asyncio.gather(*(waiter.expect("held") for waiter in waiters))
    assert calls["acquisition"] == 0


async def test_a_waiter_whose_call_is_repeated_says_for_how_long_it_has_waited(node, connect, monkeypatch):
    decide, ages = ConditionalWrites.decide, {}

    async def fail_first_attempt(self, request, context):
        if request.HasField("lock") and not request.lock.token:
            ages.setdefault(request.lock.name, []).append(request.lock.age.ToTimedelta().total_seconds())
            if len(ages[request.lock.name]) == 1:
                await asyncio.sleep(1)
                raise NotReadyError("the deciding member has failed", reason=Reason.MEMBER_UNREACHABLE, retry_after=0.1)
        return await decide(self, request, context)

    monkeypatch.setattr(ConditionalWrites, "decide", fail_first_attempt)
    await acquire_each(await connect(node.client_address), ttl=60)
    assert all(second - first >= 1 for first, second in ages.values()), ages


async def test_a_semaphore_gives_each_holder_a_place_and_an_exclusive_waiter_is_alone(node, connect):
    programs = await connect(node.client_address)
    limit = 2 * len(programs)
    readers = await acquire_each(programs * 2, name="pool", ttl=60, limit=limit)
    assert sorted(reader.place for reader in readers) == list(range(limit))
    for program in programs:
        await request_lock(program, "pool", wait=0, limit=limit).expect("LOCK_HELD")
    writer = request_lock(programs[0], "pool", ttl=60)
    await wait_for_waiters(node, "pool", 1)
    for reader in readers:
        assert writer.events == []
        await reader.program.call("fenced", reader.gate, "key", "value")
        await reader.finish("released")
    assert (await writer.expect("held")).place == 0


async def test_one_call_renews_all_holds_and_the_loss_of_one_spares_the_others(node, connect, calls):
    programs, ttl = await connect(node.client_address), 6
    holds = [request_lock(program, f"{program}/{number}", ttl=ttl) for program in programs for number in range(20)]
    await asyncio.gather(*(hold.expect("held") for hold in holds))
    ended = holds[::20]
    for hold in ended:
        await node.run(release_lock(f"{hold.program}/0", hold.token))
    calls.clear()
    await asyncio.sleep(1.5 * ttl)
    assert calls["lock"] <= 12 * len(programs)
    assert [hold.events for hold in holds] == [["held", "lost"] if hold in ended else ["held"] for hold in holds]


@pytest.mark.parametrize("fault", [signal.SIGSTOP, signal.SIGKILL], ids=["hung", "killed"])
async def test_a_wait_is_kept_to_within_a_second_in_an_outage(start_node, connect, fault):
    node, wait = await start_node("a"), 2
    programs = await connect(node.client_address)
    node.process.send_signal(fault)
    asked_at, tasks = time.monotonic(), [request_lock(program, wait=wait) for program in programs]
    await until(lambda: all(task.responses for task in tasks))
    for task in tasks:
        assert task.responses[0].kind == "error", task
        assert wait <= task.responses[0].arrived_at - asked_at < wait + 1 + SIGNAL_DELAY, task


async def test_locks_work_at_a_node_of_release_0_12_which_lists_no_instance_under_a_hold(connect, stack, tmp_path):
    unpack("bd8739e7", tmp_path, "gossip_grpc")
    node = await NodeProcess.start("--node-id", "a", "--in-memory", command=("env", "--chdir", str(tmp_path)))
    stack.push_async_callback(node.close)
    programs = await connect(node.client_address)
    holds = await acquire_each(programs)
    others = await asyncio.gather(*(request_lock(program, f"other/{program}").expect("held") for program in programs))
    waiters = [request_lock(program) for program in programs]
    await asyncio.sleep(2 * TTL)
    for hold, other, waiter in zip(holds, others, waiters, strict=True):
        assert (hold.events, other.events, waiter.events) == (["held"], ["held"], [])
        await hold.finish("released")
        await waiter.expect("held")
        refused = await hold.program.attempt("lead", waiter.gate, "db")
        assert (refused.words[:1], await hold.program.call("resolve", "db")) == (["INCOMPATIBLE_PROTOCOL"], [])


async def test_an_instance_is_listed_only_while_its_hold_lasts(node, connect):
    for hold in await acquire_each(await connect(node.client_address), ttl=60):
        await hold.program.call("lead", hold.gate, "db")
        assert await hold.program.call("resolve", "db") == ["192.0.2.7:1"]
        await hold.finish("released")
        assert await hold.program.call("resolve", "db") == []


async def test_a_watch_keeps_no_former_primary_through_a_restart_of_all_nodes(connect):
    node = Node(config(client_listen=closed_port()))
    async with node:
        await node.wait_ready()
        programs = await connect(node.client_address)
        hold = await request_lock(programs[0], ttl=60).expect("held")
        await hold.program.call("lead", hold.gate, "db")
        await node.renew("db", 2, address="192.0.2.7")
        watches = open_streams(programs, "watch", "db")
        await expect_last(watches, "192.0.2.7:1", "192.0.2.7:2")
    async with node:
        await expect_last(watches, "192.0.2.7:2")


async def test_a_hold_is_renewed_past_its_ttl_and_a_limited_wait_ends(node, connect, calls):
    programs = await connect(node.client_address)
    holds = await acquire_each(programs)
    await asyncio.sleep(2 * TTL)
    assert calls["lock"] <= 8 * len(programs), "a hold needs three renewals in each TTL"
    for program, hold in zip(programs, [*holds[1:], holds[0]], strict=True):
        for wait in (0, 1):
            asked_at = time.monotonic()
            refused = await request_lock(program, hold.program, wait=wait).expect("LOCK_HELD")
            assert wait <= refused.responses[0].arrived_at - asked_at < wait + 0.9, refused
    for hold in holds:
        assert (await node.get_lock(hold.program.name)).token == hold.token
        await hold.finish("released")
    assert await node.locks() == []


async def test_a_waiter_takes_over_from_a_paused_holder_whose_write_is_then_fenced(node, connect):
    programs, standbys = await connect(node.client_address), await connect(node.client_address)
    holds = await acquire_each(programs)
    for hold in holds:
        await hold.program.call("fenced", hold.gate, hold.program, "early")
    successors = [request_lock(program) for program in standbys]
    for program in programs:
        program.send_signal(signal.SIGSTOP)
    for hold, successor in zip(holds, successors, strict=True):
        assert (await successor.expect("held")).token > hold.token
        first_look = hold.program.send("holds", hold.gate)
        hold.program.send_signal(signal.SIGCONT)
        await hold.expect("held", "lost")
        await until(lambda first_look=first_look: first_look)
        assert first_look[0].words == ["false"], hold
        assert (await hold.program.attempt("fenced", hold.gate, hold.program, "late")).words[:2] == ["LOCK_LOST", "no"]
        assert (await node.kv.get(hold.program.name)).value == "early"
        await hold.finish("LOCK_LOST")
        assert (await node.get_lock(hold.program.name)).token == successor.token


@pytest.mark.parametrize("fault", [signal.SIGSTOP, signal.SIGKILL], ids=["hung", "killed"])
async def test_a_holder_without_a_node_loses_its_lock_in_time_and_for_good(start_node, connect, fault):
    node = await start_node("a")
    holds = await acquire_each(await connect(node.client_address))
    node.process.send_signal(fault)
    failed_at = time.monotonic()
    for hold in holds:
        held, lost = (await hold.expect("held", "lost")).responses
        assert held.arrived_at + TTL * 2 / 3 < lost.arrived_at < failed_at + TTL + SIGNAL_DELAY, hold
    if fault == signal.SIGSTOP:
        node.process.send_signal(signal.SIGCONT)
        await acquire_each([hold.program for hold in holds])
    for hold in holds:
        assert await hold.program.call("holds", hold.gate) == ["false"]
    await asyncio.gather(*(hold.finish("LOCK_LOST") for hold in holds))


async def test_the_deadline_counts_from_the_request_and_not_from_its_response(node, connect, monkeypatch):
    ttl, decide, decided_at = 6, ConditionalWrites.decide, {}

    async def respond_late(self, request, context):
        """Each hold gets its grant and one renewal."""
        times = decided_at.setdefault(request.lock.name, [])
        if len(times) == 2:
            await asyncio.Event().wait()
        times.append(time.monotonic())
        response = await decide(self, request, context)
        await asyncio.sleep(2 * SIGNAL_DELAY)
        return response

    monkeypatch.setattr(ConditionalWrites, "decide", respond_late)
    for hold in await acquire_each(await connect(node.client_address), ttl=ttl):
        lost = (await hold.expect("held", "lost")).responses[-1]
        granted, renewed = decided_at[hold.program.name]
        assert renewed - granted < ttl / 3 + SIGNAL_DELAY, hold
        assert abs(lost.arrived_at - renewed - ttl) < SIGNAL_DELAY, hold


@pytest.fixture
def unanswered_grants(monkeypatch):
    """The names of the locks that were granted, and whose responses never arrive."""
    names, decide = set(), ConditionalWrites.decide

    async def withhold_grant(self, request, context):
        response = await decide(self, request, context)
        if request.HasField("lock"):
            names.add(request.lock.name)
            await asyncio.Event().wait()
        return response

    monkeypatch.setattr(ConditionalWrites, "decide", withhold_grant)
    return names


async def expect_no_locks(node):
    """Waits for much less than the longest TTL."""
    async with asyncio.timeout(20):
        for hold in await node.locks():
            await node.run(wait_for_change(hold.name, hold.token, 60, DEADLINE))
    assert await node.locks() == []


async def test_a_cancelled_acquisition_leaves_the_lock_free(node, connect, unanswered_grants):
    tasks = [Task(program, "abandon", program) for program in await connect(node.client_address)]
    await until(lambda: len(unanswered_grants) == len(tasks))
    await asyncio.gather(*(task.finish("cancelled") for task in tasks))
    await expect_no_locks(node)


async def test_an_acquisition_that_times_out_leaves_the_lock_free(node, connect, unanswered_grants):
    tasks = [request_lock(program, ttl=60, wait=0) for program in await connect(node.client_address)]
    await until(lambda: all(task.responses for task in tasks))
    assert ({task.responses[0].kind for task in tasks}, len(unanswered_grants)) == ({"error"}, len(tasks))
    await expect_no_locks(node)


async def test_a_cancelled_acquisition_returns_soon_although_its_node_hangs(start_node, connect):
    node = await start_node("a")
    programs = await connect(node.client_address)
    node.process.send_signal(signal.SIGSTOP)
    tasks = [Task(program, "abandon", program) for program in programs]
    await asyncio.sleep(1)  # a stopped node cannot report that the calls have been sent
    async with asyncio.timeout(5):
        await asyncio.gather(*(task.finish("cancelled") for task in tasks))


async def test_a_release_that_has_failed_is_repeated(node, connect, monkeypatch):
    decide, failed = ConditionalWrites.decide, set()

    async def fail_first_release(self, request, context):
        if request.HasField("unlock") and request.unlock.name not in failed:
            failed.add(request.unlock.name)
            raise unknown_outcome_error("the deciding member has failed")
        return await decide(self, request, context)

    monkeypatch.setattr(ConditionalWrites, "decide", fail_first_release)
    for hold in await acquire_each(await connect(node.client_address), ttl=60):
        await hold.finish("released")
    await expect_no_locks(node)


async def test_a_hold_that_an_admin_has_ended_is_lost_at_its_next_renewal(node, connect):
    holds = await acquire_each(await connect(node.client_address), ttl=9)
    for hold in holds:
        await node.run(release_lock(hold.program.name, hold.token))
    for hold in holds:
        held, lost = (await hold.expect("held", "lost")).responses
        assert lost.arrived_at - held.arrived_at < 6, hold
    assert await node.locks() == []


@pytest.mark.parametrize("fault", [signal.SIGSTOP, signal.SIGKILL], ids=["hung", "killed"])
async def test_holders_waiters_and_followers_survive_a_failover(voters, connect, fault):
    programs, ttl = await connect(*(node.client_address for node in voters)), 15
    holds = await acquire_each(programs, ttl=ttl, value="first")
    waiters = [request_lock(program, ttl=60, value="second") for program in programs]
    leaders = [open_streams([program], "leader", program) for program in programs]
    for hold, leader in zip(holds, leaders, strict=True):
        await expect_last(leader, str(hold.token), "first")
    await asyncio.sleep(ttl / 3 - 1)  # the fault then meets a renewal
    voters[0].process.send_signal(fault)
    await asyncio.sleep(ttl)
    for hold, waiter, leader in zip(holds, waiters, leaders, strict=True):
        assert (hold.events, waiter.events) == (["held"], []), (hold, waiter)
        await hold.program.call("fenced", hold.gate, hold.program, "still")
        await hold.finish("released")
        await expect_last(leader, str((await waiter.expect("held")).token), "second")


async def test_each_call_outlasts_a_change_of_the_deciding_member(node, connect, monkeypatch):
    decide, is_refused = ConditionalWrites.decide, itertools.cycle([True, False])

    async def refuse_every_other(self, request, context):
        if next(is_refused):
            raise NotReadyError("the deciding member has failed", reason=Reason.MEMBER_UNREACHABLE, retry_after=1)
        return await decide(self, request, context)

    monkeypatch.setattr(ConditionalWrites, "decide", refuse_every_other)
    for program in await connect(node.client_address):
        await (await request_lock(program, ttl=60, wait=0).expect("held")).finish("released")
        assert await program.call("read", "linearizable", "key") == ["key="]
    assert await node.locks() == []


async def test_a_follower_sees_each_leader_and_the_time_without_one(node, connect):
    programs = await connect(node.client_address)
    leaders, expected = open_streams(programs, "leader", "leader"), [[]]
    for program in programs:
        await expect_last(leaders)
        hold = await request_lock(program, "leader", value=program.name).expect("held")
        expected += [[str(hold.token), program.name], []]
        await expect_last(leaders, *expected[-2])
        await asyncio.sleep(TTL / 2)  # a renewal is no change
        await hold.finish("released")
    await expect_last(leaders)
    assert {one: [item.words for item in items] for one, items in leaders.items()} == dict.fromkeys(programs, expected)


async def test_bad_input_fails_at_once_although_the_wait_has_no_limit(node, connect):
    cases = [
        ({"name": "''"}, "name"),
        ({"name": "n" * 501}, "name"),
        ({"value": "v" * 1025}, "value"),
        ({"wait": -1}, "wait"),
        *(({"limit": limit}, "limit") for limit in (0, -1, 1001)),
        *(({"ttl": ttl}, "ttl") for ttl in (0, -1, 0.5, 61)),
    ]
    for program in await connect(node.client_address):
        for options, field in cases:
            task = request_lock(program, **options)
            await until(lambda task=task: task.responses)
            assert (task.responses[0].kind, field in " ".join(task.responses[0].words)) == ("error", True), task
        for words in (("leader", "''"), ("read", "local"), ("read", "local", *range(101)), ("confirm", "''")):
            assert (await program.attempt(*words)).words[0] == "INVALID_ARGUMENT", (program, words)
    assert await node.locks() == []


async def test_a_node_without_locks_is_called_too_old(node, connect, monkeypatch):
    async def reject(self, request, context):
        problem = "version 0.1.0 has no method 'gossip.v1.LockService/Lock'"
        words = f"this port is for clients, and peers call node.test:7946; {problem} there"
        raise LocalError(words, reason=Reason.NOT_IMPLEMENTED)

    monkeypatch.setattr(ConditionalWrites, "decide", reject)
    for program in await connect(node.client_address):
        message = " ".join((await request_lock(program).expect("NOT_IMPLEMENTED")).responses[0].words)
        assert re.search(f"{node.client_address}.* too old for this call: version 0.1.0 .*; upgrade all", message)


async def test_a_site_without_voters_is_asked_once_and_still_serves_local_reads(node, stack, connect, calls):
    await stack.enter_async_context(Node(config(node_id="second", join=(node.peer_address,))))

    async def has_joined():
        return len(await node.members()) == 2

    await eventually(has_joined, lambda: "the second node has not joined")
    for program in await connect(node.client_address):
        calls.clear()
        refused = await request_lock(program).expect("NO_VOTERS")
        assert "--initial-voters" in " ".join(refused.responses[0].words)
        assert calls["lock"] == 1, program
        for words in (("confirm", "key"), ("read", "linearizable", "key"), ("claim", "key", "value")):
            assert (await program.attempt(*words)).words[:2] == ["NO_VOTERS", "no"], (program, words)
        assert await program.call("read", "local", "key") == ["key="]


async def test_create_returns_its_entry_and_a_taken_key_is_an_error(node, connect):
    for program in await connect(node.client_address):
        assert await program.call("confirm", program) == []
        assert await program.call("claim", program, "first") == ["first"]
        assert (await program.attempt("claim", program, "second")).words[:2] == ["CONDITION_FAILED", "no"], program
        assert await program.call("confirm", program) == ["first!"]
        assert (await node.kv.get(program.name)).expires_at == pytest.approx(time.time() + 600, abs=60)


async def test_a_transaction_changes_all_keys_unless_one_that_it_has_read_has_changed(node, connect):
    for program in await connect(node.client_address):
        for changed, outcome, keys in (
            ("old", "CONDITION_FAILED", ["old=2", "new="]),
            ("new", "CONDITION_FAILED", ["old=1", "new=2"]),
            ("other", "written", ["old=", "new=1"]),
        ):
            await node.kv.apply(put={"old": "1"}, delete=["new"])
            task = await Task(program, "rename", "old", "new").expect("read")
            await node.kv.apply(put={changed: "2"})
            await task.finish(outcome)
            for mode in ("local", "linearizable"):
                assert await program.call("read", mode, "old", "new") == keys, program


async def test_an_update_never_recreates_an_expired_key_without_a_ttl(node, connect):
    programs = await connect(node.client_address)
    keys = {f"{program}/{ttl}": (program, ttl) for program in programs for ttl in ("-", 600)}
    for key in keys:
        await node.kv.put(key, "old", ttl=TTL)
    tasks = {key: await Task(program, "linger", key, ttl).expect("read") for key, (program, ttl) in keys.items()}

    async def have_expired():
        return not any((await node.kv.get_many(keys)).values())

    await eventually(have_expired, lambda: "the keys do not expire")
    for key, (_, ttl) in keys.items():
        await tasks[key].finish("CONDITION_FAILED" if ttl == "-" else "written")
        entry = await node.kv.get(key, default=None)
        assert entry is None if ttl == "-" else (entry.value, entry.expires_at is None) == ("+", False), key

    for program in programs:  # a key without a TTL has none to lose
        await node.kv.put("plain", "old")
        task = await Task(program, "linger", "plain", "-").expect("read")
        await node.kv.apply(delete=["plain"])
        await task.finish("written")


@pytest.mark.parametrize("language", LANGUAGES)
async def test_the_program_of_the_guide_runs_its_job_once_after_unknown_outcomes(node, language, tmp_path, monkeypatch):
    guide = (ROOT / f"docs/{language}.md").read_text().split("\n## Locks and transactions\n")[1]
    source = re.search(rf"```{language}\n(.*?)```", guide, re.DOTALL)[1]
    path = (
        tmp_path
        / "source"
        / {"go": "go/main.go", "java": "Bank.java", "python": "program.py"}.get(language, "program.ts")
    )
    path.parent.mkdir(parents=True)
    path.write_text(source.replace("127.0.0.1:7947", node.client_address))
    command = await asyncio.to_thread(build_program, language, tmp_path, tmp_path / "source", "Bank")
    decide, lost = ConditionalWrites.decide, []

    async def lose_first_responses(self, request, context):
        response = await decide(self, request, context)
        if len(lost) < 3 and b"nightly/" in request.SerializeToString() and not response.response.HasField("conflict"):
            lost.append(response)
            raise NotReadyError("the response was lost", reason=Reason.OUTCOME_UNKNOWN)
        return response

    monkeypatch.setattr(ConditionalWrites, "decide", lose_first_responses)
    options = {"env": os.environ | {"GOSSIP_ADDRESS": node.client_address}, "text": True, "timeout": DEADLINE}
    outputs = await asyncio.gather(*(asyncio.to_thread(subprocess.check_output, command, **options) for _ in range(3)))
    assert (sorted(outputs), len(lost)) == (["", "", "running tonight's job\n"], 3)
    entries = await node.kv.get_many(["accounts/ann", "accounts/bob", "reports/latest"])
    assert [entry.value for entry in entries.values()] == ["-30", "30", "done"]
    assert await node.locks() == []
