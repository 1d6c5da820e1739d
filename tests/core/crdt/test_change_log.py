"""The change log: each reader gets every change once and in order, and nothing is retained without readers."""

from typing import Any
from weakref import WeakSet

import pytest

from gossip_grpc.core.model.changes import ChangeLog, ChangeReader
from tests.support.samples import A, B, C


def test_each_reader_resumes_from_its_own_cursor() -> None:
    log = ChangeLog()
    log.register_reader(ChangeReader.DISK)
    log.add(A)
    log.register_reader(ChangeReader.MEMBERSHIP)
    log.extend([B, C])
    assert log.read(ChangeReader.MEMBERSHIP) == [B, C]
    log.add(A)
    assert log.read(ChangeReader.DISK) == [A, B, C, A]
    assert log.read(ChangeReader.DISK) == []
    assert log.read(ChangeReader.MEMBERSHIP) == [A]


def test_the_change_log_keeps_only_unread_changes() -> None:
    class Change:
        """Is garbage collected as soon as the log drops it."""

    log, kept = ChangeLog(), WeakSet[Change]()

    def change() -> Any:
        kept.add(made := Change())
        return made

    log.add(change())
    assert (log.end, len(kept)) == (1, 0)
    log.register_reader(ChangeReader.DISK)
    log.register_reader(ChangeReader.WATCHERS)
    log.extend([change(), change()])
    log.read(ChangeReader.DISK)
    assert len(kept) == 2
    log.unregister_reader(ChangeReader.WATCHERS)
    assert (log.end, len(kept)) == (3, 0)


def test_an_unregistered_reader_cannot_read() -> None:
    log = ChangeLog()
    with pytest.raises(KeyError):
        log.read(ChangeReader.DISK)


def test_the_log_is_watched_only_while_watchers_are_registered() -> None:
    log = ChangeLog()
    seen = [log.is_watched]
    log.register_reader(ChangeReader.WATCHERS)
    seen.append(log.is_watched)
    log.unregister_reader(ChangeReader.WATCHERS)
    assert [*seen, log.is_watched] == [False, True, False]
