"""The example applications share a limit between real workers, while nodes and workers are killed."""

import asyncio
import os
import re
import signal
from pathlib import Path

import pytest

from gossip_grpc import AsyncClient, Config, Node
from tests.integrations.app_servers import DAY, ROOT, avoid_midnight, eventually, serve
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE, cluster

FLASK_APP = "examples.integrations.flask_app:app"
SLOWAPI_APP = "examples.integrations.slowapi_app:app"


async def count_hits(reader: AsyncClient | Node) -> int:
    return sum([counter.value async for counter in reader.counter.list("limits/hits/", window=DAY)])


async def wait_for_hits(reader: AsyncClient | Node, hits: int) -> None:
    async def has_hits() -> bool:
        return await count_hits(reader) == hits

    await eventually(has_hits)


@pytest.mark.long
@pytest.mark.parametrize(
    ("server", "app", "flags"),
    [("gunicorn", FLASK_APP, ("--workers", "3", "--preload")), ("uvicorn", SLOWAPI_APP, ("--workers", "2"))],
    ids=["flask-limiter", "slowapi"],
)
async def test_workers_share_a_limit_through_daemons_while_one_is_killed(
    server: str, app: str, flags: tuple[str, ...]
) -> None:
    avoid_midnight()
    async with cluster(2) as (first, second), second.client() as survivor:
        uri = f"gossip://{first.client_address},{second.client_address}?timeout={DEADLINE}"
        async with serve(server, app, *flags, STORAGE_URI=uri, GOSSIP_BATCH_AFTER="0") as running:
            assert await running.count_admitted(60) == 60
            await wait_for_hits(survivor, 60)
            # A hit can replicate before its report is answered, and an unanswered report counts twice after a kill.
            # One more call lets the node send that response first.
            async with first.client() as victim:
                await wait_for_hits(victim, 60)
            first.kill()
            await first.wait()
            assert await running.count_admitted(60) == 40


@pytest.mark.long
async def test_embedded_workers_share_a_limit_while_they_are_recycled_and_the_seed_is_killed(tmp_path: Path) -> None:
    avoid_midnight()
    seed = closed_port()
    uri = f"gossip+embedded://{seed}?timeout={DEADLINE}&data_dir={tmp_path}"
    flags = ("--workers", "3", "--preload", "--max-requests", "12")
    config = Config(
        node_id="observer", cluster="limits", join=(seed,), peer_listen="127.0.0.1:0", client_listen="127.0.0.1:0"
    )
    async with serve("gunicorn", FLASK_APP, *flags, STORAGE_URI=uri) as running:
        seed_worker = int((await running.get())[1].split()[-1])  # the only worker that has started its node
        async with Node(config) as observer:
            await observer.wait_ready()
            await wait_for_hits(observer, 1)
            os.kill(seed_worker, signal.SIGKILL)
            await eventually(lambda: "SIGKILL" in running.read_log())

            workers = set()
            for _ in range(99):
                status, body = await running.get()
                assert status == 200, running.read_log()
                workers.add(body)

            await wait_for_hits(observer, 100)
            assert await running.count_admitted(15) == 0
            assert len(workers) >= 8
            origins = (await observer.status()).coverage
            assert len({origin.node_id for origin in origins}) == 1 + 1
            assert len(origins) <= 1 + 1 + 1  # the killed worker's successor may be a new generation

        running.process.terminate()
        assert await asyncio.wait_for(running.process.wait(), DEADLINE) == 0
        for noise in ("Traceback", "no peer has confirmed", "Failed to add port"):
            assert noise not in running.read_log()


@pytest.mark.parametrize(("page", "example"), [("flask-limiter", "flask_app"), ("socketio", "socketio_app")])
def test_the_pages_show_the_examples_that_are_tested(page: str, example: str) -> None:
    source = (ROOT / "examples" / "integrations" / f"{example}.py").read_text()
    assert re.sub(r"# noqa: \w+  ", "# ", source) in (ROOT / "docs" / f"{page}.md").read_text()
