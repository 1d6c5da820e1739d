"""The fair queue, with a clock that only the steps of these tests advance."""

import asyncio
import itertools
from collections import Counter
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from gossip_grpc.node.server.fairness import fair_queue
from gossip_grpc.node.server.fairness.clients import ClientTable
from gossip_grpc.node.server.fairness.fair_queue import MAX_CHARGE, SLICE, FairQueue, Flow
from tests.support.callers import Caller

LOOP_METHODS = ("call_soon", "call_later", "create_future", "is_closed")


class Bench:
    """Runs calls whose steps take a given time, and records the order of the steps."""

    def __init__(self):
        self.now, self.steps, self.tasks = 0.0, [], []
        self.queue, self.loop = FairQueue(), asyncio.get_running_loop()

    def add_client(self):
        return Flow(self.queue.root)

    def start(self, lane, name, seconds, steps=1, **options):
        async def work():
            for step in range(steps):
                if step:
                    await asyncio.sleep(0)
                self.now += seconds
                self.steps.append((name, seconds))

        async def call():
            await self.queue.run(lane, work(), **options)

        self.tasks.append(asyncio.create_task(call()))
        return self.tasks[-1]

    async def measure_shares(self, seconds):
        """Return each name's share of the next `seconds` of steps."""
        first, end, used = len(self.steps), self.now + seconds, Counter()
        while self.now < end:  # noqa: ASYNC110  it counts iterations
            await asyncio.sleep(0)
        for name, spent in self.steps[first:]:
            used[name] += spent
        return {name: spent / used.total() for name, spent in used.items()}


@pytest.fixture
async def bench(monkeypatch):
    monkeypatch.setattr(fair_queue, "create_work_clock", lambda: lambda: bench.now)
    bench = Bench()
    yield bench
    for task in bench.tasks:
        task.cancel()
    await asyncio.gather(*bench.tasks, return_exceptions=True)


async def test_an_iteration_runs_three_slices_at_most_however_many_clients_call(bench):
    for number in range(300):
        bench.start(Flow(bench.add_client()), number, SLICE / 3)
    while len(bench.steps) < 300:
        before = len(bench.steps)
        await asyncio.sleep(0)
        assert len(bench.steps) - before <= 11


async def test_a_lone_client_gets_longer_slices_until_another_one_calls(bench):
    async def count_largest_slice():
        counts = []
        for _ in range(20):
            before = len(bench.steps)
            await asyncio.sleep(0)
            counts.append(len(bench.steps) - before)
        return max(counts)

    lane = Flow(bench.add_client())
    for _ in range(1200):
        bench.start(lane, "bulk", SLICE / 2)
    await bench.measure_shares(2 * fair_queue.LONE_AFTER)
    assert await count_largest_slice() >= 9
    await bench.start(Flow(bench.add_client()), "heartbeat", 0, is_stream=True)
    assert await count_largest_slice() >= 9
    await bench.start(Flow(bench.add_client()), "other", 0)
    await bench.measure_shares(fair_queue.LONE_SLICE)
    assert await count_largest_slice() <= 3


@pytest.mark.parametrize("overlaps", [False, True])
async def test_a_client_keeps_its_longer_slices_across_lanes_that_do_not_overlap(bench, overlaps):
    async def work(seconds):
        bench.now += seconds
        return table.queue.should_yield

    table = ClientTable()
    bench.now += 2 * fair_queue.LONE_AFTER
    with ExitStack() as stack:
        call = stack.enter_context(table.accept_call(Caller(), "Put"))
        await call.run(work(0))
        await call.run(work(2 * fair_queue.LONE_AFTER))
        await call.run(work(0))
        if not overlaps:
            stack.close()
        with table.accept_call(Caller(), "Add") as later:
            assert await later.run(work(2 * SLICE)) == overlaps


async def test_clients_get_equal_time_regardless_of_their_steps_calls_and_connections(bench):
    heavy, many, serial = (bench.add_client() for _ in range(3))
    lane = Flow(heavy)
    for _ in range(20):
        bench.start(lane, "heavy", SLICE, steps=1000)
    for _ in range(100):
        bench.start(Flow(many), "many", SLICE / 10, steps=1000)
    bench.start(Flow(serial), "serial", 2 * SLICE, steps=1000)
    for _ in range(3):
        shares = await bench.measure_shares(300 * SLICE)
        assert shares == pytest.approx(dict.fromkeys(("heavy", "many", "serial"), 1 / 3), abs=0.02)


async def test_the_lanes_of_one_client_get_equal_time(bench):
    client = bench.add_client()
    for name, calls, seconds in ("flood", 200, SLICE), ("other", 20, SLICE / 4):
        lane = Flow(client)
        for _ in range(calls):
            bench.start(lane, name, seconds, steps=100)
    assert (await bench.measure_shares(100 * SLICE))["other"] == pytest.approx(0.5, abs=0.1)


async def test_neither_earlier_use_nor_idleness_counts_in_a_contest(bench):
    old, new = Flow(bench.add_client()), Flow(bench.add_client())
    await bench.start(old, "old", SLICE / 2, steps=1000)
    for _ in range(10):
        bench.start(old, "old", SLICE / 2, steps=100), bench.start(new, "new", SLICE / 2, steps=100)
    assert (await bench.measure_shares(100 * SLICE))["old"] == pytest.approx(0.5, abs=0.1)


@pytest.mark.parametrize("is_same_client", [False, True])
async def test_a_lane_that_was_idle_during_a_contest_earns_no_credit(bench, is_same_client):
    client = bench.add_client()
    busy, idle = Flow(client), Flow(client if is_same_client else bench.add_client())
    for _ in range(10):
        bench.start(busy, "busy", SLICE, steps=100)
    await bench.measure_shares(200 * SLICE)
    for _ in range(10):  # these use up the time for steps that skip the queue
        bench.start(Flow(bench.add_client()), "burst", SLICE)
    for _ in range(10):
        bench.start(idle, "idle", SLICE, steps=100)
    assert (await bench.measure_shares(100 * SLICE))["idle"] == pytest.approx(0.45, abs=0.1)


async def test_a_light_client_waits_for_a_few_steps_of_a_flood(bench):
    lane = Flow(bench.add_client())
    for _ in range(500):
        bench.start(lane, "flood", SLICE)
    await bench.measure_shares(10 * SLICE)
    before = len(bench.steps)
    await bench.start(Flow(bench.add_client()), "light", SLICE / 100, steps=3)
    assert len(bench.steps) - before < 10


async def test_a_call_that_needs_many_iterations_waits_for_few_slices(bench):
    lane = Flow(bench.add_client())
    for _ in range(100):
        bench.start(lane, "flood", SLICE)
    await bench.measure_shares(10 * SLICE)
    before = len(bench.steps)
    for _ in range(30):  # about as many as gRPC needs for a unary call
        await asyncio.sleep(0)
    assert 0 < len(bench.steps) - before <= 5


async def test_the_stream_that_reads_a_lone_clients_calls_does_not_shorten_their_slice(bench):
    async def should_yield():
        bench.now += 2 * SLICE
        return bench.queue.should_yield

    client = bench.add_client()
    calls, reading = Flow(client), Flow(client)
    await bench.start(calls, "calls", SLICE, steps=100)
    await bench.start(reading, "reading", 0, is_stream=True)
    assert not await bench.queue.run(calls, should_yield())


@pytest.mark.parametrize("is_stream", [False, True])
async def test_old_calls_finish_first_but_streams_take_turns(bench, is_stream):
    lane = Flow(bench.add_client())
    calls = [bench.start(lane, number, SLICE, steps=10, is_stream=is_stream) for number in range(50)]
    await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
    assert (len({name for name, _ in bench.steps}) == 50) == is_stream


@pytest.mark.parametrize(("idle_seconds", "skips_queue"), [(1, True), (0.001, False)])
async def test_only_a_mostly_idle_stream_overtakes_the_backlog_of_its_client(
    bench, monkeypatch, idle_seconds, skips_queue
):
    async def send_messages():
        for _ in range(20):
            bench.now += SLICE / 10
            await asyncio.sleep(0)  # ends the step

    # Each step reads the clock before and after, so the stream is idle for one increment between steps.
    times = itertools.count(step=idle_seconds)
    loop = SimpleNamespace(time=times.__next__, **{name: getattr(bench.loop, name) for name in LOOP_METHODS})
    monkeypatch.setattr(bench.queue, "_loop", loop)
    client = bench.add_client()
    lane = Flow(client)
    for _ in range(100):
        bench.start(lane, "flood", SLICE)
    await bench.queue.run(Flow(client), send_messages(), is_stream=True)
    assert (len(bench.steps) < 8) == skips_queue


async def test_a_cancelled_call_is_dropped_without_a_turn(bench):
    client = bench.add_client()
    lane = Flow(client)
    calls = [bench.start(lane, number, SLICE) for number in range(20)]
    await asyncio.sleep(0)
    for call in calls[10:19]:
        call.cancel()
    await calls[-1]
    assert [name for name, _ in bench.steps] == [*range(10), 19]
    assert not client.waiting


@pytest.mark.parametrize("jump", [3600, -3600])
async def test_a_frozen_process_or_a_set_clock_is_not_held_against_a_client(bench, jump):
    client = bench.add_client()
    await bench.start(Flow(client), "a", jump)
    assert 0 <= client.used <= MAX_CHARGE


@pytest.fixture
def timers(monkeypatch, bench):
    """Records the queue's timers, and fires each at once, as they seem to in a process that is short of CPU."""
    loop, delays = bench.loop, []
    monkeypatch.setattr(loop, "call_later", lambda delay, *call: delays.append(delay) or loop.call_soon(*call))
    return delays


@pytest.mark.parametrize(("seconds", "pauses"), [(SLICE, 0), (5 * SLICE, 5)])
async def test_the_queue_pauses_only_after_long_steps(bench, timers, seconds, pauses):
    lane = Flow(bench.add_client())
    await asyncio.gather(*(bench.start(lane, number, seconds) for number in range(5)))
    for _ in range(fair_queue.FREE_ITERATIONS):  # the last pause follows them
        await asyncio.sleep(0)
    assert len(timers) == pauses


@pytest.mark.usefixtures("timers")
@pytest.mark.parametrize(("seconds", "steps"), [(0.01, 1), (0.002, 5), (0.0008, 12)])
async def test_a_flood_that_grpc_delivers_call_by_call_is_taken_in_long_before_it_is_served(bench, seconds, steps):
    lane = Flow(bench.add_client())
    for _ in range(200):
        bench.queue.new_calls += 1
        bench.start(lane, "flood", seconds, steps=steps)
        for _ in range(3):
            await asyncio.sleep(0)
    assert len(bench.steps) < 20 * steps


async def test_endless_new_calls_do_not_starve_the_queue(bench):
    lane = Flow(bench.add_client())
    calls = [bench.start(lane, number, SLICE) for number in range(3)]
    while not calls[-1].done():
        bench.queue.new_calls += 1
        await asyncio.sleep(0)
    assert len(bench.steps) == 3


async def test_a_new_stream_queues_like_a_call_and_an_established_one_does_not(bench):
    client = bench.add_client()
    stream = bench.start(Flow(client), "snapshot", SLICE / 10, steps=100, is_stream=True)
    queued_at = []
    while not stream.done():
        await asyncio.sleep(0)
        if client.waiting:
            queued_at.append(bench.now)
    assert queued_at
    assert queued_at[0] < fair_queue.MAX_DIRECT_WORK
    assert queued_at[-1] <= fair_queue.STREAM_START_WORK
