"""Streams keep up although every handover between threads waits for the GIL."""

from dataclasses import replace

from gossip_grpc import BlockingNode, Client
from gossip_grpc.client.operations.kv_watches import watch_entries
from gossip_grpc.client.streaming import pacing
from gossip_grpc.node.embedding.blocking import MAX_EVENTS_PER_HANDOVER
from gossip_grpc.node.watch import key_log
from tests.support.nodes import config, wait_until
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT


def test_a_blocking_node_reads_a_bounded_number_of_events_ahead():
    watch, produced = watch_entries(), []
    keys = [f"{number:03}" for number in range(200)]
    with BlockingNode(config()) as node:
        node.wait_ready()
        node.kv.put_many(dict.fromkeys(keys, "x"))
        events = node.stream(replace(watch, read=lambda response: produced.append(response) or watch.read(response)))
        first = next(events)
        wait_until(lambda: len(produced) >= MAX_EVENTS_PER_HANDOVER)
        node.status()
        assert len(produced) == MAX_EVENTS_PER_HANDOVER
        assert [first.key, *(next(events).key for _ in keys[1:])] == keys
        events.close()


def test_a_watch_changes_its_pace_without_a_visible_event(monkeypatch):
    intervals, create_batcher = [], key_log.ResponseBatcher

    def toggle_pace(pacer, _):
        pacer.interval = 0.0 if pacer.interval else 0.01
        return pacer.interval != intervals[-1] and len(intervals) < 3

    monkeypatch.setattr(pacing.ReadPacer, "on_message", toggle_pace)
    monkeypatch.setattr(key_log, "ResponseBatcher", lambda *args: intervals.append(args[-1]) or create_batcher(*args))
    with BlockingNode(config()) as node, Client(node.client_address, timeout=CALL_TIMEOUT) as client:
        watch = client.kv.watch()
        assert watch.read(DEADLINE).kind == "current"
        for key in "abcde":
            node.kv.put(key, "x")
            assert watch.read(DEADLINE).key == key
        assert intervals == [0.0, 0.01, 0.0]


def test_pacing_lasts_while_other_threads_hold_the_gil(monkeypatch):
    class Clock:
        now, gil_wait = 0.0, 0.0

        def monotonic(self):
            return self.now

        process_time = perf_counter = monotonic

        def thread_time(self):
            return 0.0

        def sleep(self, _):
            self.now += self.gil_wait

    monkeypatch.setattr(pacing, "time", clock := Clock())
    pacer = pacing.ReadPacer()

    def is_paced_after(*, reading, handling=0.0, gil_wait):
        clock.gil_wait = gil_wait
        for _ in range(pacing.SAMPLES_TO_STOP):
            clock.now += reading + handling
            pacer.on_message(reading)
        return pacer.interval > 0

    assert not is_paced_after(reading=0.1, gil_wait=0.0)
    assert not is_paced_after(reading=5.0, gil_wait=0.02)
    assert not is_paced_after(reading=0.1, handling=1.0, gil_wait=0.02)
    assert is_paced_after(reading=0.1, gil_wait=0.02)
    assert not is_paced_after(reading=0.25, gil_wait=0.0)
