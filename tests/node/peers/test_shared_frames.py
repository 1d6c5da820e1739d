"""Writes of one key or counter travel in one frame, and watchers at the other node see each of them."""

from contextlib import aclosing

from tests.support.nodes import agree, cluster, take


async def test_a_watcher_sees_every_change_of_a_frame_in_order() -> None:
    async with cluster(2) as (writer, replica):
        await agree(writer, replica)
        writes, sent = writer.engine.writes, writer.running.driver.streams.sent

        def write(now: float) -> None:
            writes.put("k", "a", now)
            writes.delete("k", now)
            writes.put("k", b"b", now)
            writes.put("k", "c", now)
            for request_id in "xy":
                writes.add("n", 1, now, request_id=request_id)
            writes.reset("n", now)
            writes.add("n", 5, now)

        async with aclosing(replica.kv.watch("k")) as keys, aclosing(replica.counter.watch("n")) as counters:
            for watch in keys, counters:
                await take(watch, 1)  # the end of the empty snapshot
            before = sent["records"]
            writer.running.driver.step(write)
            assert [event.entry and event.entry.value for event in await take(keys, 4)] == ["a", None, b"b", "c"]
            assert [event.counter.value for event in await take(counters, 4)] == [1, 2, 0, 5]
        assert sent["records"] == before + 1
