"""A commit waits briefly for concurrent writers, and never for a lone one."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path

import pytest

from gossip_grpc.core.model.records import Kind
from gossip_grpc.storage import group_commit
from gossip_grpc.storage.group_commit import GROUP_SIZE_TTL, MAX_GROUP_DELAY, GroupCommit
from tests.processes import DEADLINE
from tests.storage.test_storage import Followed, followed


def after_commit_of(writers: int) -> GroupCommit:
    group = GroupCommit()
    for _ in range(writers):
        group.record_writer(1, 0.0)
    group.start_commit(1)
    group.end_commit(1, 0.0)
    return group


@pytest.mark.parametrize("writers", [0, 1, 2])
def test_one_or_two_callers_are_never_delayed(writers: int) -> None:
    assert after_commit_of(writers).record_writer(2, 0.0) == 0


def test_a_commit_starts_when_all_but_one_of_the_last_writers_are_back() -> None:
    group = after_commit_of(4)
    assert [group.record_writer(ticket, 0.0) for ticket in (2, 3, 4)] == [MAX_GROUP_DELAY, MAX_GROUP_DELAY, 0]


def test_a_lone_write_after_a_burst_is_not_delayed() -> None:
    assert after_commit_of(32).record_writer(2, GROUP_SIZE_TTL) == 0


def test_writers_that_arrive_during_a_commit_enlarge_the_next_group() -> None:
    group = GroupCommit()
    group.record_writer(1, 0.0)
    group.start_commit(1)
    assert group.record_writer(1, 0.0) == math.inf  # this commit has its change
    group.record_writer(2, 0.0)
    group.record_writer(3, 0.0)
    group.end_commit(1, 0.0)
    group.start_commit(3)
    assert group.record_writer(4, 0.0) == MAX_GROUP_DELAY


async def write_and_wait(node: Followed, key: str) -> None:
    node.store.write(Kind.REGISTER, key, "v", 0)
    await node.save()


async def test_writers_that_return_one_by_one_share_a_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with followed(tmp_path / "d") as node:
        node.store.write(Kind.REGISTER, "first", "v", 0)
        monkeypatch.setattr(group_commit, "MAX_GROUP_DELAY", DEADLINE)
        monkeypatch.setattr(group_commit, "GROUP_SIZE_TTL", DEADLINE)
        monkeypatch.setattr("gossip_grpc.storage.writer.COMMIT_DELAY", DEADLINE)
        ticket = node.submit()
        await asyncio.gather(*(node.storage.wait_saved(ticket) for _ in range(4)))
        before, writers = node.storage.commits, []
        for key in "abc":
            writers.append(asyncio.create_task(write_and_wait(node, key)))
            await asyncio.wait(writers, timeout=0.03)  # long enough for a commit that does not wait
        await asyncio.gather(*writers)
        assert node.storage.commits == before + 1
