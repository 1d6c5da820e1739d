"""Lasting work of a node: it begins again after any error, and the error is told."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from types import SimpleNamespace
from typing import Any

import pytest

from gossip_grpc.common.backoff import Backoff
from gossip_grpc.process.runtime import tasks
from gossip_grpc.process.runtime.tasks import TaskSupervisor
from tests.support.processes import DEADLINE
from tests.support.timing import shorten


@pytest.fixture(autouse=True)
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten(monkeypatch, tasks, "RESTART_BACKOFF", Backoff(0.001, 10.0))


def failing(*outcomes: BaseException | None) -> tuple[Callable[[], Coroutine[Any, Any, None]], asyncio.Event]:
    """Work that ends like this, one after the other, and then goes on for ever; and an event for that."""
    left, lasts = list(outcomes), asyncio.Event()

    async def work() -> None:
        await asyncio.sleep(0)
        if not left:
            lasts.set()
            await asyncio.Event().wait()
        if (error := left.pop(0)) is not None:
            raise error

    return work, lasts


async def soon_over(awaited: Awaitable[object]) -> None:
    async with asyncio.timeout(DEADLINE):
        await awaited


@pytest.mark.parametrize("error", [KeyError("secret"), asyncio.CancelledError(), None], ids=repr)
async def test_a_task_restarts_however_it_has_ended(error: BaseException | None) -> None:
    made = TaskSupervisor("n")
    work, lasts = failing(error, error)
    made.run("testing", work)
    await soon_over(lasts.wait())
    assert made.failures["testing"].count == 2
    assert "in test_tasks.py, line" in made.failures["testing"].error or error is None
    assert "secret" not in made.failures["testing"].error
    await soon_over(made.stop())


async def test_a_task_that_may_finish_restarts_only_after_an_error() -> None:
    made = TaskSupervisor("n")
    work, _ = failing(KeyError(), None)
    await soon_over(made.run("testing", work, ends=True))
    assert made.failures["testing"].count == 1


async def test_a_cancelled_task_is_not_a_failure() -> None:
    made = TaskSupervisor("n")
    work, lasts = failing()
    task = made.run("testing", work)
    await soon_over(lasts.wait())
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert made.failures["testing"].count == 0


async def test_backoff_grows_and_the_same_error_is_logged_once(monkeypatch: pytest.MonkeyPatch) -> None:
    logged: list[dict[str, Any]] = []
    log = SimpleNamespace(error=lambda _, **facts: logged.append(facts))
    monkeypatch.setattr(tasks, "get_logger", lambda **_: log)
    made = TaskSupervisor("n")
    pauses: list[float] = []
    asleep = asyncio.sleep

    async def sleep(seconds: float) -> None:
        if seconds:
            pauses.append(seconds)
        await asleep(0)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(tasks, "RESTART_BACKOFF", Backoff(1.0, 10.0))
    work, lasts = failing(*[KeyError("k")] * 6)
    made.run("testing", work, service="web")
    await soon_over(lasts.wait())
    await made.stop()
    assert pauses == [1, 2, 4, 8, 10, 10]
    [line] = logged
    assert isinstance(line.pop("exc_info"), KeyError)
    assert line == {"work": "testing", "service": "web", "error": "KeyError('k')"}
