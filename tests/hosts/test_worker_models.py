"""Which clients and nodes work under each application server, process pool and green thread library."""

import json
from pathlib import Path

import pytest

from gossip_grpc import Node
from tests.hosts.guest import KINDS
from tests.hosts.programs import output

pytestmark = pytest.mark.long

ALL_WORK = dict.fromkeys(KINDS, "works")


async def outcomes(node: Node, host: str, *parents: str, **variables: str) -> dict[str, str]:
    """What works in the worker of a host. A refusal has to name the ways out."""
    command = ("-m", "tests.hosts.guest", host, *parents)
    goes_on = host in ("gunicorn", "uvicorn", "celery")
    found = json.loads(await output(node, *command, until="{" if goes_on else None, **variables))
    return {kind: "refuses" if "`spawn`" in text and "Client" in text else text for kind, text in found.items()}


@pytest.mark.parametrize("parent", KINDS)
@pytest.mark.parametrize("host", ["fork", "fork_after_the_end", "gunicorn", "celery"])
async def test_in_a_forked_worker_each_kind_works_or_refuses_at_once(node: Node, host: str, parent: str) -> None:
    others = "works" if parent == "Client" else "refuses"
    inherited = {} if host == "fork_after_the_end" else {f"inherited {parent}": others}
    assert await outcomes(node, host, parent) == {**inherited, **dict.fromkeys(KINDS, others), "Client": "works"}


@pytest.mark.parametrize("host", ["spawn", "uvicorn", "threads"])
async def test_without_a_fork_all_kinds_work_whatever_the_parent_has_used(node: Node, host: str) -> None:
    assert set((await outcomes(node, host, *KINDS)).values()) == {"works"}


@pytest.mark.parametrize("host", ["fork", "opentelemetry", "sentry"])
async def test_all_kinds_work_under_instrumentation(node: Node, host: str, tmp_path: Path) -> None:
    assert await outcomes(node, host, PROMETHEUS_MULTIPROC_DIR=str(tmp_path / "missing")) == ALL_WORK


async def test_with_gevent_a_client_works_and_the_others_refuse(node: Node) -> None:
    found = json.loads(await output(node, "-m", "gevent.monkey", "--module", "tests.hosts.guest", "gevent"))
    assert found.pop("Client") == "works"
    assert all("cannot work with gevent" in text for text in found.values())


GEVENT = "import gevent.monkey; gevent.monkey.patch_all()"
EVENTLET = """
import sys, types
sys.modules["eventlet.patcher"] = types.SimpleNamespace(is_monkey_patched={"thread"}.__contains__)
"""
STREAMS = """
from gossip_grpc import GossipError
from tests.hosts.guest import make, outcome

client = make("Client")
client.kv.put("k", "v")
for use in (
    client.kv.mirror,
    lambda: client.register("web", 80),
    lambda: next(client.watch()),
    lambda: client.kv.put_many({"k": "v"}),
    lambda: client.channel("web"),
):
    try:
        use()
    except GossipError as error:
        print(error)
print(outcome("BlockingNode"))
"""


@pytest.mark.parametrize(
    ("host", "way_out"), [(GEVENT, "init_gevent()"), (EVENTLET, "thread=False")], ids=["gevent", "eventlet"]
)
async def test_with_green_threads_a_call_that_would_hang_raises_with_a_fix(node: Node, host: str, way_out: str) -> None:
    *refusals, of_a_node = (await output(node, "-c", host + STREAMS)).splitlines()
    assert [way_out in refusal for refusal in refusals] == [True] * 5
    assert "cannot work with" in of_a_node
