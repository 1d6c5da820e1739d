"""A commit waits briefly for concurrent writers, and never for a lone one."""

import asyncio
import math
from pathlib import Path

import pytest

from gossip_grpc.core.model.records import Kind
from gossip_grpc.node.storage import group_commit
from gossip_grpc.node.storage.group_commit import GROUP_SIZE_TTL, MAX_GROUP_DELAY, MAX_WRITER_GAP, GroupCommit
from tests.node.storage.test_storage import Followed, followed
from tests.support.processes import DEADLINE


def after_commit_of(writers: int) -> GroupCommit:
    group = GroupCommit()
    for _ in range(writers):
        group.record_writer(1, 0.0)
    group.start_commit(1)
    group.end_commit(1, 0.0)
    return group


def add_writer(group, ticket, now=0.0):
    """Return the seconds until the next commit."""
    group.record_writer(ticket, now)
    return group.deadline - now


@pytest.mark.parametrize("writers", [0, 1, 2])
def test_one_or_two_callers_are_never_delayed(writers: int) -> None:
    assert add_writer(after_commit_of(writers), 2) == 0


def test_a_commit_starts_when_all_but_one_of_the_last_writers_are_back() -> None:
    group = after_commit_of(4)
    assert [add_writer(group, ticket) for ticket in (2, 3, 4)] == [MAX_WRITER_GAP, MAX_WRITER_GAP, 0]


def test_each_writer_extends_the_wait_up_to_a_limit():
    group = after_commit_of(32)
    delays = [add_writer(group, 2 + number, number * MAX_GROUP_DELAY / 5) for number in range(5)]
    assert delays[:4] == pytest.approx([MAX_WRITER_GAP] * 4)
    assert group.deadline == MAX_GROUP_DELAY


def test_each_call_of_a_batch_counts_as_a_writer():
    group = after_commit_of(32)
    group.record_writer(2, 0.0, 16)
    assert group.deadline > 0
    group.record_writer(3, 0.0, 16)
    assert group.deadline == 0


def test_a_lone_write_after_a_burst_is_not_delayed() -> None:
    assert add_writer(after_commit_of(32), 2, GROUP_SIZE_TTL) == 0


def test_writers_that_arrive_during_a_commit_enlarge_the_next_group() -> None:
    group = GroupCommit()
    group.record_writer(1, 0.0)
    group.start_commit(1)
    assert add_writer(group, 1) == math.inf  # this commit has its change
    group.record_writer(2, 0.0)
    group.record_writer(3, 0.0)
    group.end_commit(1, 0.0)
    group.start_commit(3)
    assert add_writer(group, 4) == MAX_WRITER_GAP


def test_two_callers_are_not_delayed_by_the_writers_of_their_earlier_commits():
    group = GroupCommit()
    for ticket in range(1, 5):
        assert [add_writer(group, ticket), add_writer(group, ticket)] == [0, 0]
        group.start_commit(ticket)
        group.end_commit(ticket, 0.0)


def test_a_writer_of_any_change_in_the_running_commit_needs_no_further_commit():
    group = GroupCommit()
    group.start_commit(2)
    assert add_writer(group, 1) == math.inf


async def write_and_wait(node: Followed, key: str) -> None:
    node.store.write(Kind.REGISTER, key, "v", 0)
    await node.save()


async def test_writers_that_return_one_by_one_share_a_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with followed(tmp_path / "d") as node:
        node.store.write(Kind.REGISTER, "first", "v", 0)
        monkeypatch.setattr(group_commit, "MAX_GROUP_DELAY", DEADLINE)
        monkeypatch.setattr(group_commit, "MAX_WRITER_GAP", DEADLINE)
        monkeypatch.setattr(group_commit, "GROUP_SIZE_TTL", DEADLINE)
        monkeypatch.setattr("gossip_grpc.node.storage.writer.COMMIT_DELAY", DEADLINE)
        ticket = node.submit()
        await asyncio.gather(*(node.storage.wait_saved(ticket) for _ in range(4)))
        before, writers = node.storage.commits, []
        for key in "abc":
            writers.append(asyncio.create_task(write_and_wait(node, key)))
            await asyncio.wait(writers, timeout=0.03)  # long enough for a commit that does not wait
            node.storage.flush_paced()  # as for each push to a peer
        await asyncio.gather(*writers)
        assert node.storage.commits == before + 1


def test_the_writers_of_a_burst_are_forgotten_after_one_smaller_commit():
    group = after_commit_of(32)
    group.record_writer(2, 0.0)
    group.start_commit(2)
    assert add_writer(group, 1) == math.inf  # an earlier commit has its change
    group.end_commit(2, 0.0)
    assert add_writer(group, 3) == 0


async def test_a_commit_saves_each_of_its_writes_and_no_later_one(tmp_path):
    async with followed(tmp_path / "d") as node:
        records = [node.store.write(Kind.REGISTER, key, "v", 0) for key in "ab"]
        await node.save()
        records.append(node.store.write(Kind.REGISTER, "c", "v", 0))
        assert list(map(node.storage.has_saved, records)) == [True, True, False]
