"""How clients share a node: quotas, permits and log rate limits."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from gossip_grpc.core.model.limits import FAIR_SHARE_FACTOR, FairQuota
from gossip_grpc.errors import LimitError, Reason
from gossip_grpc.node.server.access import admission
from gossip_grpc.node.server.access.admission import (
    MAX_LONG_LIVED_STREAMS,
    MAX_PERMITS,
    MAX_REQUEST_STREAMS,
    SMALL_MESSAGE_BYTES,
    AdmissionControl,
)
from gossip_grpc.process.runtime.logs import LogRateLimiter, get_logger
from tests.support.processes import DEADLINE
from tests.support.timing import shorten

# Quotas


def test_one_client_cannot_take_the_whole_quota() -> None:
    places = FairQuota(90)
    taken = {client: sum(places.try_acquire(client) for _ in range(100)) for client in ("greedy", "second", "third")}
    assert taken == {"greedy": 90 * FAIR_SHARE_FACTOR // (FAIR_SHARE_FACTOR + 1), "second": 9, "third": 1}
    assert places.used == 90
    places.release("greedy")
    assert places.try_acquire("fourth")
    assert not places.try_acquire("greedy")


def test_one_client_may_take_all_of_a_very_small_quota() -> None:
    places = FairQuota(2)
    assert [places.try_acquire("a") for _ in range(3)] == [True, True, False]
    for _ in range(2):
        places.release("a")
    assert places.used == 0
    assert places.try_acquire("b")


# Permits


async def read(size: int) -> bytes:
    return bytes(size)


async def test_concurrent_large_requests_are_limited_per_client() -> None:
    turns = AdmissionControl()
    large = [await turns.acquire_permit("a") for _ in range(MAX_PERMITS)]
    for turn in large:
        await turn.read_request(read(SMALL_MESSAGE_BYTES + 1))
    waiting = [asyncio.ensure_future(turns.acquire_permit("a")) for _ in range(3)]
    await asyncio.sleep(0)
    assert not any(one.done() for one in waiting)
    assert len(await (await turns.acquire_permit("b")).read_request(read(9))) == 9
    waiting[0].cancel()
    with large[0]:
        pass  # leaving the block releases the permit
    large[1].release()
    large[1].release()  # does nothing
    assert len(await asyncio.gather(*waiting[1:])) == 2


async def test_a_small_request_releases_its_permit_once_it_is_read() -> None:
    turns = AdmissionControl()
    for _ in range(2 * MAX_PERMITS):
        await (await turns.acquire_permit("a")).read_request(read(SMALL_MESSAGE_BYTES))


async def test_the_permit_of_a_cancelled_waiter_goes_to_the_next() -> None:
    turns = AdmissionControl()
    first = [await turns.acquire_permit("a") for _ in range(MAX_PERMITS)]
    late, patient = (asyncio.ensure_future(turns.acquire_permit("a")) for _ in range(2))
    await asyncio.sleep(0)
    first[0].release()
    late.cancel()  # it has the permit, but has not run yet
    await patient


async def test_reading_a_request_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten(monkeypatch, admission, "REQUEST_READ_TIMEOUT", 0.01)

    async def never() -> bytes:
        await asyncio.Event().wait()
        return b""

    with pytest.raises(LimitError, match="has not arrived"), await AdmissionControl().acquire_permit("a") as turn:
        await turn.read_request(never())


async def test_long_lived_streams_are_limited_per_client_and_leave_room_for_uploads() -> None:
    turns = AdmissionControl()
    async with AsyncExitStack() as pipelines, AsyncExitStack() as uploads:
        for _ in range(MAX_LONG_LIVED_STREAMS):
            await pipelines.enter_async_context(turns.admit_stream("a", lasts=True))
        with pytest.raises(LimitError) as caught:
            await pipelines.enter_async_context(turns.admit_stream("a", lasts=True))
        assert caught.value.reason is Reason.WATCH_LIMIT
        await pipelines.enter_async_context(turns.admit_stream("b", lasts=True))
        for _ in range(MAX_REQUEST_STREAMS - MAX_LONG_LIVED_STREAMS):
            await uploads.enter_async_context(turns.admit_stream("a", lasts=False))
        waiting = [
            asyncio.create_task(uploads.enter_async_context(turns.admit_stream("a", lasts=False))) for _ in range(2)
        ]
        await asyncio.sleep(0.01)
        assert not any(one.done() for one in waiting)
        await pipelines.aclose()
        async with asyncio.timeout(DEADLINE):
            await asyncio.gather(*waiting)


# Log rate limiting


def test_log_events_are_deduplicated_and_capped_per_period(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    now = 100.0
    monkeypatch.setattr("time.monotonic", lambda: now)
    told = LogRateLimiter(again=10, most=3, log=get_logger())
    assert [told.should_log(event) for event in "aabcd"] == [True, False, True, True, False]
    now += 10
    assert told.should_log("a")
    assert "count=2" in caplog.text
