"""The problems that a node reports about itself."""

import time
from collections.abc import Mapping
from types import MappingProxyType, SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from gossip_grpc import Node
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.node.peers.pings import PingResult
from gossip_grpc.node.server.diagnostics import problems as module
from gossip_grpc.node.server.diagnostics import vitals
from gossip_grpc.node.server.diagnostics.problems import list_problems
from tests.support.nodes import config, until
from tests.support.ports import closed_port
from tests.support.timing import outlast, shorten


@pytest.fixture
async def node() -> Any:
    async with Node(config(max_records=10)) as node:
        yield node


def told(node: Node, *lateness: float, clocks: Mapping[str, float] = MappingProxyType({})) -> list[str]:
    for seconds in lateness:
        node.engine.record_loop_lag(seconds, node.running.driver.now())
        node.running.vitals.record_loop_lag(seconds)
    node.running.vitals.note_clocks(clocks)
    return list(list_problems(node.running))


async def test_a_healthy_node_has_no_problems(node: Node) -> None:
    assert told(node, 0.0, 0.1, clocks={"b": 0.2, "c": -0.1}) == []


async def test_a_node_without_its_cluster_says_what_it_waits_for() -> None:
    async with Node(config(join=(closed_port(),), bootstrap_window=3600)) as node:
        waits, *complaints = told(node)
        assert (
            waits == "This node rejects writes: it waits for its cluster: no ready node has answered"
            " (start a seed, or set bootstrap_alone to begin without one)."
        )
        assert all("UNAVAILABLE" in complaint for complaint in complaints)  # once it has tried


@pytest.mark.parametrize(
    ("clocks", "said"),
    [
        ({"b": 30.0, "c": 29.9, "d": 30.1}, "The clock of a is 30 s behind"),
        ({"b": -5.0, "c": -5.0}, "The clock of a is 5 s ahead"),
        ({"b": 0.0, "c": 2.5}, "The clock of c is 2 s ahead"),
        ({"b": -2.5}, "The clock of b is 2 s behind"),
    ],
)
async def test_the_clock_that_differs_from_all_others_is_reported_as_wrong(
    node: Node, clocks: dict[str, float], said: str
) -> None:
    [problem] = told(node, clocks=clocks)
    assert problem.startswith(said)
    assert (await node.status()).orders_by_time != ("30 s" in said), "only a clock that is far off is no longer used"


async def test_a_lamport_clock_that_was_pulled_ahead_is_reported(node: Node) -> None:
    node.engine.store.clock.witness(int((time.time() + 86_400) * 1e6))
    [problem] = told(node)
    assert problem.startswith("The later of two concurrent writes may lose, because the Lamport clock is 86,")
    assert not (await node.status()).orders_by_time
    metrics = dict(line.split() for line in node.running.metrics().splitlines() if line.count(" ") == 1)
    assert float(metrics["gossip_lamport_clock_ahead_seconds"]) == pytest.approx(86_400, abs=600)
    assert metrics["gossip_orders_by_time"] == "0.0"


async def test_a_partition_and_a_full_store_are_reported(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(9):
        await node.kv.put(f"k{number}", "v")
    assert told(node) == ["90% of max_records are in use. At the limit this node rejects new keys."]
    states = {"a": MemberState.ALIVE, "b": MemberState.DEAD, "c": MemberState.DEAD}
    records = dict.fromkeys(states, *node.engine.store.members().values())
    with monkeypatch.context() as patch:  # the node needs its real members to leave
        patch.setattr(node.engine.store, "members", lambda: records)
        patch.setattr(node.engine.membership, "status", states.__getitem__)
        assert "2 members appear dead: b, c. If they are running" in told(node)[0]


async def test_a_failed_task_is_reported_without_the_exception_message(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(2):
        node.background.report_failure("checking services", KeyError("secret"))
    assert told(node) == [
        "An unexpected error has interrupted checking services 2 times: KeyError. The log has the traceback."
    ]
    failures = (await node.status()).failures
    assert failures["checking services"].count == 2
    assert "secret" not in repr(failures)
    assert "housekeeping" not in failures, "it has not failed"
    await outlast(monkeypatch, module, "FAILURE_DISPLAY_SECONDS")
    assert told(node) == []


async def test_an_expired_certificate_is_named(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    ends = {"peer": time.time() - 1, "client": time.time() + 7200, "other": time.time() + 1e6}
    monkeypatch.setattr(node.running.certificates, "expiry_times", lambda: ends)
    assert told(node) == [
        "The certificate for peers has expired: no peer can connect any more.",
        "The certificate for clients expires in 2 hours.",
    ]


async def test_repeated_event_loop_lag_is_logged_once(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    assert told(node, *[0.0] * 15, 30.0) == [], "a single pause is over"
    told(node, *[0.4] * 15)
    [said] = (await node.status()).problems
    assert said == "This node is slow, 0.40 s late on average: it has too little CPU time."
    assert told(node, *[0.0] * 15) == []
    assert caplog.text.count("this node is slow") == 1


@pytest.mark.parametrize(("echo", "wrong"), [(PingResult(0.0, -30.0), {"a": 30.0}), (PingResult(3.0, -1.4), {})])
async def test_a_clock_jump_triggers_a_comparison_and_a_slow_response_is_not_skew(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, echo: PingResult, wrong: dict[str, float]
) -> None:
    shorten(monkeypatch, vitals, "CLOCK_POLL_INTERVAL", 0.02)
    for interval in ("PING_INTERVAL", "RARE_PING_INTERVAL", "RECHECK_INTERVAL"):
        monkeypatch.setattr(vitals, interval, float("inf"))
    monkeypatch.setattr(vitals, "ping", AsyncMock(return_value=PingResult(0.0, 0.0)))
    async with Node(config(http_listen="")) as a, Node(config("b", a)), Node(config("c", a)):
        await until(lambda: len(a.running.vitals.clocks) == 2)
        before = a.running.vitals.clocks
        monkeypatch.setattr(vitals, "ping", AsyncMock(return_value=echo))
        monkeypatch.setattr(vitals, "time", SimpleNamespace(time=lambda: time.time() + 30))
        await until(lambda: a.running.vitals.clocks is not before)
        assert a.running.vitals.wrong_clocks() == wrong
    assert ("a clock is wrong" in caplog.text) == bool(wrong)


async def test_a_rejected_file_is_reported_without_its_contents(node: Node) -> None:
    node.background.rejected_files["access.toml"] = "token_sha256 is ['secret']"
    [said] = (await node.status()).problems
    assert said.startswith("A change to access.toml was rejected")
    assert "secret" not in said


async def test_a_failing_history_is_a_problem(tmp_path):
    (tmp_path / "history.db").mkdir()
    async with Node(config(data_dir=str(tmp_path), history_prefixes="*")) as node:
        await until(lambda: node.running.journal.is_failing)
        assert "The history is failing" in " ".join((await node.status()).problems)
