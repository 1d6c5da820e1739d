"""The policy by which a client chooses its node, against the cases that the Go client passes too."""

import inspect
import json
import re
from pathlib import Path

import pytest

from gossip_grpc.client.transport import node_choice, node_state
from gossip_grpc.client.transport.node_choice import Cause, Dial, Move, Search, Situation, Wait
from gossip_grpc.client.transport.node_state import NodeState, Report

CASES = json.loads((Path(__file__).parents[2] / "go/gossip/internal/choice/testdata/choice.json").read_bytes())
NOW = 100


def each_case(table):
    return pytest.mark.parametrize("case", CASES[table], ids=lambda case: case["name"])


def read_node(given):
    changes = {"like": given} if isinstance(given, str) else dict(given)
    base = CASES["nodes"][changes.pop("like")] if "like" in changes else {}
    report = Report(**{"is_ready": False} | base.get("report", {}) | changes.get("report", {}))
    return NodeState(**{"address": "a"} | base | changes | {"report": report})


def read_search(cause="none", candidates=(), **history):
    return Search(Cause(cause), [read_node(one) for one in candidates], **history)


def describe(action):
    match action:
        case Dial(address):
            return f"dial {address}"
        case Move(candidate):
            return f"move {candidate}"
        case Wait(until):
            return f"wait {until - NOW:.4g}"
    return "give up"


@each_case("actions")
def test_the_next_action(case):
    given = {name: value for name, value in case.items() if name not in ("name", "expect")}
    given |= {"node": read_node(case["node"]), "search": read_search(**case.get("search", {}))}
    cause, action = node_choice.choose_action(Situation(**given), NOW)
    assert f"{cause}: {describe(action)}" == case["expect"]


@each_case("patience")
def test_when_a_node_counts_as_silent(case):
    node = NodeState("a")
    node.on_dial(0, 20)
    for now in case["heartbeats"]:
        node.on_report(now, Report(is_ready=True, node_id="n1", timeout=3))
    assert node.silent_at == case["silent_at"]


@each_case("overloads")
def test_whether_a_failed_search_indicates_an_overload(case):
    search = read_search(candidates=case["candidates"], failures=1, overloads=1)
    search.give_up(NOW, 0.5)
    assert search == Search(failures=2, overloads=case["overloads"], ended_at=NOW, jitter=0.5)


def test_the_policy_has_no_access_to_a_clock_or_a_connection():
    allowed = {"collections.abc", "dataclasses", "enum", "math", "typing"}
    allowed |= {node_state.__name__, "gossip_grpc.common.partitions"}
    for module in (node_choice, node_state):
        assert (
            set(re.findall(r"^\s*(?:from|import) ([\w.]+)(?: import|$)", inspect.getsource(module), re.MULTILINE))
            <= allowed
        )
