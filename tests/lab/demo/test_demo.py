"""`gossip-grpc demo`: its parser, its checks (which must detect bad data), its views, and runs with real processes."""

import asyncio
import dataclasses
import io
import os
import pty
import random
import re
import signal
import subprocess
import sys
import termios
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from rich.console import Console

from gossip_grpc.client import Entry, GossipCounters, KeyNotFoundError, Origin, Status
from gossip_grpc.client.results import Dot, Session
from gossip_grpc.errors import UnavailableError
from gossip_grpc.lab.commands import demo, demo_suggestions
from gossip_grpc.lab.commands.demo_live import LiveView
from gossip_grpc.lab.demo import checks, nodes, services, story
from gossip_grpc.lab.demo.agreement import ConvergenceTracker, ReplicaState, majority_state
from gossip_grpc.lab.demo.board import Board, NodeRow, NodeState, StepState, StoryStep, format_duration
from gossip_grpc.lab.demo.checks import ExpectedData, ObservedData
from gossip_grpc.lab.demo.nodes import NodeProcessError, NodeProcesses
from gossip_grpc.lab.demo.services import ListedService, ServiceList
from gossip_grpc.lab.demo.story import DemoClient, Story
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.process.config import Config
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE

# --- the parser ---


def parsed(text: str | bytes) -> ServiceList:
    return services.parse_services(text if isinstance(text, str) else text.decode(errors="surrogateescape"), "a test")


def test_a_line_has_a_name_a_port_a_protocol_and_aliases() -> None:
    found = parsed("http\t\t80/tcp\t\twww  www-http\t# WorldWideWeb HTTP\n")
    assert found.items == (ListedService("http", 80, "tcp", frozenset({"www", "www-http"})),)
    assert (found.odd, found.repeated) == (0, 0)
    assert found.items[0].key == "services/http/tcp"
    assert found.items[0].alias_key == "aliases/http/tcp"


def test_comments_and_empty_lines_are_ignored() -> None:
    found = parsed("# all\n\n   \n\t# of it\r\nssh 22/tcp # and the rest\r\n  dns 53/udp\n")
    assert [service.name for service in found.items] == ["ssh", "dns"]
    assert found.odd == 0


def test_one_name_has_a_port_for_each_protocol_and_the_first_of_repeated_lines_counts() -> None:
    found = parsed("dns 53/udp\ndns 53/tcp\ndns 54/udp other\n")
    assert [(service.key, service.port) for service in found.items] == [
        ("services/dns/udp", 53),
        ("services/dns/tcp", 53),
    ]
    assert found.repeated == 1
    assert not found.items[0].aliases


def test_a_name_may_hold_a_slash() -> None:
    assert parsed("914c/g 211/tcp 914c-g\n").items[0].key == "services/914c/g/tcp"


def test_a_byte_order_mark_is_no_part_of_a_name(tmp_path: Path) -> None:
    file = tmp_path / "services"
    file.write_bytes(b"\xef\xbb\xbfssh 22/tcp\nlatin\xe4 80/tcp\n")
    found = services.load_services(file)
    assert ([service.name for service in found.items], found.odd) == (["ssh"], 1)


@pytest.mark.parametrize(
    "line",
    [
        b"lonely",
        b"noport /tcp",
        b"noprotocol 80",
        b"noprotocol 80/",
        b"words eighty/tcp",
        b"range 80-90/tcp",
        b"high 65536/tcp",
        b"higher 999999/tcp",
        b"negative -1/tcp",
        b"80/tcp",
        b"latin\xe4 80/tcp",
        b"bell\x07 80/tcp",
        "arabic ٨٠/tcp".encode(),
        b"x" * 600 + b" 80/tcp",
    ],
)
def test_a_malformed_line_is_skipped_and_counted(line: bytes) -> None:
    found = parsed(b"before 1/tcp\n" + line + b"\nafter 65535/udp\n")
    assert [service.name for service in found.items] == ["before", "after"]
    assert found.odd == 1


def test_the_bundled_list_has_no_malformed_line() -> None:
    found = services.bundled_services()
    assert len(found.items) > 50
    assert (found.odd, found.repeated) == (0, 0)
    assert any(service.aliases for service in found.items)


@pytest.mark.parametrize("content", [None, b"# nothing\n"], ids=["missing", "empty"])
def test_a_machine_without_services_takes_the_bundled_list(
    content: bytes | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "services"
    if content is not None:
        file.write_bytes(content)
    monkeypatch.setattr(services, "DEFAULT_FILE", file)
    assert services.load_services(None) == services.bundled_services()


def test_the_machines_own_services_come_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own, given = tmp_path / "own", tmp_path / "given"
    own.write_text("own 1/tcp\n")
    given.write_text("given 2/tcp\n")
    monkeypatch.setattr(services, "DEFAULT_FILE", own)
    assert (services.load_services(None).items[0].name, services.load_services(None).source) == ("own", str(own))
    assert services.load_services(given).items[0].name == "given"


# --- agreement ---

ORIGIN = Origin("n1", 1)


def state(fingerprint: str = "aa", sequence: int = 1, members: int = 2) -> ReplicaState:
    return ReplicaState(fingerprint, frozenset({(ORIGIN, sequence)}), frozenset(), members)


def test_nodes_must_have_equal_record_counts_but_that_wait_is_not_timed():
    agreement = ConvergenceTracker(["n1", "n2"], members=2)
    ended, in_grace = (ReplicaState("f", frozenset(), frozenset(), 2, records) for records in (350, 351))
    assert not agreement.observe({"n1": ended, "n2": in_grace}, 0.1)
    assert agreement.list_problems() == ["n2 has 351 records, n1 has 350"]
    assert agreement.observe({"n1": ended, "n2": ended}, 1.0)
    assert agreement.convergence_times() == {"n1": 0.1, "n2": 0.1}


def test_convergence_time_is_the_first_observation_of_the_common_state() -> None:
    agreement = ConvergenceTracker(["n1", "n2"], members=2)
    assert not agreement.observe({"n1": state(sequence=5), "n2": state(sequence=3)}, 0.1)
    assert not agreement.observe({"n1": state(sequence=5), "n2": state(sequence=4)}, 0.2)
    assert agreement.observe({"n1": state(sequence=5), "n2": state(sequence=5)}, 0.3)
    assert agreement.convergence_times() == {"n1": 0.1, "n2": 0.3}


def test_convergence_time_restarts_when_a_node_leaves_the_common_state() -> None:
    agreement = ConvergenceTracker(["n1", "n2"], members=2)
    for at, fingerprint in ((0.1, "aa"), (0.2, "bb")):
        assert not agreement.observe({"n1": state(fingerprint), "n2": state("cc")}, at)
    assert agreement.observe({"n1": state("aa"), "n2": state("aa")}, 0.3)
    assert agreement.convergence_times() == {"n1": 0.3, "n2": 0.3}


def test_changed_is_the_time_of_the_last_state_change() -> None:
    agreement = ConvergenceTracker(["n1", "n2"], members=2)
    for at, sequence in ((0.1, 1), (0.2, 2), (0.3, 2)):
        agreement.observe({"n1": state("aa"), "n2": state("bb", sequence)}, at)
    assert agreement.changed == 0.2


@pytest.mark.parametrize(
    ("states", "problem"),
    [
        ({"n1": state(), "n2": state()}, "n3 does not respond"),
        ({"n1": state(), "n2": state(), "n3": state("bb")}, "n3 has fingerprint bb, n1 has aa"),
        (
            {"n1": state(), "n2": state(), "n3": state(sequence=2)},
            "n3 and n1 have equal fingerprints, but different version vectors",
        ),
        ({"n1": state(), "n2": state(), "n3": state(members=1)}, "n3 knows 1 members, not 2"),
        ({}, "n1 does not respond"),
    ],
)
def test_nodes_that_do_not_agree_are_named(states: dict[str, ReplicaState], problem: str) -> None:
    agreement = ConvergenceTracker(["n1", "n2", "n3"], members=2)
    assert not agreement.observe(states, 0.0)
    assert any(line.startswith(problem) for line in agreement.list_problems())


def test_a_majority_is_more_than_half_of_several_nodes() -> None:
    assert majority_state([state("aa"), state("aa"), state("bb")]) == state("aa")
    assert majority_state([state("aa"), state("aa"), state("bb"), state("cc")]) is None
    assert majority_state([state("aa")]) is None
    assert majority_state([]) is None


# --- the verdict ---


def expectation() -> ExpectedData:
    expected = ExpectedData(sets={"aliases/http/tcp": frozenset({"www"})}, counter=1000)
    for key, value in (("services/http/tcp", "80"), ("services/ssh/tcp", "22"), ("services/gone/tcp", "1")):
        expected.put(key, value)
    expected.delete("services/gone/tcp")
    return expected


def sighting(**changes: Any) -> ObservedData:
    right = ObservedData(
        "n2",
        {"services/http/tcp": "80", "services/ssh/tcp": "22"},
        {"aliases/http/tcp": frozenset({"www"})},
        counter=1000,
    )
    return dataclasses.replace(right, **changes)


def test_a_node_with_the_expected_data_has_no_problem() -> None:
    assert checks.find_problems(expectation(), [sighting(), sighting(node="n3")]) == []


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"values": {"services/http/tcp": "80"}}, "n2: services/ssh/tcp is missing, expected '22'"),
        (
            {"values": {"services/http/tcp": "81", "services/ssh/tcp": "22"}},
            "n2: services/http/tcp is '81', expected '80'",
        ),
        (
            {"values": {"services/http/tcp": b"80", "services/ssh/tcp": "22"}},
            "n2: services/http/tcp is b'80', expected '80'",
        ),
        ({"counter": 999}, "n2: the counter is 999, expected 1,000"),
        ({"answered": frozenset({"services/gone/tcp"})}, "n2: services/gone/tcp was deleted and is readable again"),
        (
            {"values": {"services/http/tcp": "80", "services/ssh/tcp": "22", "services/gone/tcp": "1"}},
            "n2: services/gone/tcp was deleted and is readable again",
        ),
        (
            {"values": {"services/http/tcp": "80", "services/ssh/tcp": "22", "stray": "1"}},
            "n2: stray exists, but was never written",
        ),
        ({"sets": {}}, "n2: aliases/http/tcp holds nothing, expected 'www'"),
        (
            {"sets": {"aliases/http/tcp": frozenset({"www"}), "back": frozenset({"a"})}},
            "n2: back holds 'a', expected nothing",
        ),
    ],
)
def test_several_wrong_values_at_a_node_are_one_problem(changes: dict[str, Any], problem: str) -> None:
    assert checks.find_problems(expectation(), [sighting(node="n1"), sighting(**changes)]) == [problem]


def test_a_key_that_is_written_again_after_its_deletion_is_expected() -> None:
    expected = expectation()
    expected.put("services/gone/tcp", "2")
    assert checks.find_problems(expected, [sighting(values={**expected.values})]) == []


def test_many_problems_of_a_kind_are_counted() -> None:
    expected = ExpectedData(values={f"key/{number:02}": "x" for number in range(20)})
    lines = checks.find_problems(expected, [ObservedData("n1", {}, {}, 0)])
    assert len(lines) == checks.MAX_LINES + 1
    assert lines[-1] == "n1: and 15 more like this"


def test_a_board_is_without_problems_only_if_every_step_was_done() -> None:
    board = Board(
        {}, [StoryStep("start", "Start", StepState.DONE), StoryStep("count", "Count"), StoryStep("kill", "Kill")]
    )
    assert board.list_problems() == ["not reached: count, kill"]
    board.steps[1].progress = board.steps[2].progress = StepState.DONE
    assert board.list_problems() == []
    board.steps[1].problems = ["n1: wrong", "n2: wrong"]
    assert board.list_problems() == ["count: n1: wrong", "count: n2: wrong"]
    assert board.steps[1].outcome == "n1: wrong (and 1 more)"
    assert board.format_verdict() == "Some checks failed."


def test_durations_are_short() -> None:
    assert [format_duration(seconds) for seconds in (0.0004, 0.0123, 0.9994, 0.9996, 12.34)] == [
        "0 ms",
        "12 ms",
        "999 ms",
        "1.0 s",
        "12.3 s",
    ]


# --- the story, with nodes in this process: correct ones, and some that return wrong data ---

Lie = Callable[[Node], object]


class NodesHere:
    """A cluster of embedded nodes; `lies` makes a client that lies out of a node."""

    def __init__(self, lies: dict[str, Lie] | None = None) -> None:
        self.names = ("n1", "n2", "n3")
        self.nodes: dict[str, Node] = {}
        self.dead: dict[str, int] = {}
        self.lies = lies or {}
        # `crash` closes links cleanly, so peers briefly vouch for the node, and a restart elsewhere would conflict.
        self._addresses = dict(zip(self.names, free_ports(3), strict=True))

    async def start(self, node: str) -> str:
        config = Config(
            node_id=node,
            cluster="demo-test",
            peer_listen=self._addresses[node],
            client_listen="127.0.0.1:0",
            join=tuple(other.peer_address for other in self.nodes.values()),
            gossip_interval=0.2,
        )
        started = Node(config)
        await started.start()
        self.nodes[node] = started
        return started.client_address

    async def kill(self, node: str) -> None:
        await crash(self.nodes.pop(node))

    def client(self, node: str) -> DemoClient:
        real = self.nodes[node]
        return cast("DemoClient", self.lies[node](real) if node in self.lies else real)

    def page(self, node: str) -> str:
        return f"http://{node}/"

    def exit_code(self, node: str) -> int | None:
        return self.dead.get(node)


async def crash(node: Node) -> None:
    """Stop without a word to anybody."""
    await node.driver.stop()
    await node._servers.stop(None)  # noqa: SLF001  only a kill stops a node so


@asynccontextmanager
async def running_story(monkeypatch: pytest.MonkeyPatch, cluster: NodesHere) -> AsyncIterator[Story]:
    """The story of a small world, to be run."""
    monkeypatch.setattr(story, "TOTAL_INCREMENTS", 60)
    monkeypatch.setattr(story, "OUTAGE_INCREMENTS", 5)
    small = ServiceList(services.bundled_services().items[:30], "a test")

    async def tell(step: StoryStep) -> None:
        assert step.progress in (StepState.DONE, StepState.FAILED)

    try:
        yield Story(cluster, small, random.Random(1), tell)
    finally:
        await asyncio.gather(*(crash(node) for node in cluster.nodes.values()))


@pytest.mark.long
async def test_the_story_of_real_nodes_has_no_problems(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_story(monkeypatch, NodesHere()) as demo_story:
        await demo_story.run()
    board = demo_story.board
    assert board.list_problems() == []
    assert {step.progress for step in board.steps} == {StepState.DONE}
    assert demo_story.expected.counter == board.counter == 60 + 2 * 5
    assert len(demo_story.expected.deleted) == 3 + 3
    assert board.tally.kills == 1
    assert board.tally.writes >= 30 + 60 + 10
    assert board.tally.bytes > 0
    assert [step.name for step in board.timed_steps()] == ["start", "register", "count", "delete", "kill", "rejoin"]
    assert all(set(step.agreed) == {"n1", "n2", "n3"} for step in board.timed_steps() if step.name != "kill")


def lying(node: Node, **changes: object) -> object:
    """A client of the node, but for some verbs, such as `kv_get`."""
    groups: dict[str, Any] = {}
    for group in ("kv", "counter", "set"):
        real = getattr(node, group)
        verbs = {
            verb: getattr(real, verb)
            for verb in ("get", "put", "delete", "add", "remove", "list")
            if hasattr(real, verb)
        }
        groups[group] = SimpleNamespace(**verbs)
    result = SimpleNamespace(**groups, status=node.status, renew=node.renew, query=node.query)
    for name, verb in changes.items():
        group, _, method = name.partition("_")
        setattr(getattr(result, group) if method else result, method or group, verb)
    return result


def forgets(node: Node) -> object:
    async def get(key: str) -> Entry:
        if key == "services/http/tcp":
            raise KeyNotFoundError("no")
        return await node.kv.get(key)

    return lying(node, kv_get=get)


def garbles(node: Node) -> object:
    async def get(key: str) -> Entry:
        return dataclasses.replace(await node.kv.get(key), value="0")

    return lying(node, kv_get=get)


def takes_no_write(node: Node) -> object:
    async def put(key: str, value: str) -> Session:
        return Session(1, ())

    return lying(node, kv_put=put)


def loses_aliases(node: Node) -> object:
    async def get(key: str) -> set[str]:
        return set()

    return lying(node, set_get=get)


def miscounts(node: Node) -> object:
    async def get(key: str) -> int:
        return await node.counter.get(key) - 1

    return lying(node, counter_get=get)


def keeps_the_deleted(node: Node) -> object:
    async def get(key: str) -> Entry:
        try:
            return await node.kv.get(key)
        except KeyNotFoundError:
            return Entry(key, "back", Dot(ORIGIN, 1), 1)

    return lying(node, kv_get=get)


def deletes_nothing(node: Node) -> object:
    async def delete(key: str) -> None:
        return None

    return lying(node, kv_delete=delete)


def diverges(node: Node) -> object:
    async def status() -> Status:
        return dataclasses.replace(await node.status(), fingerprint="0123456789abcdef")

    return lying(node, status=status)


@pytest.mark.parametrize(
    ("lie", "step", "problem"),
    [
        (forgets, "read back", "services/http/tcp is missing"),
        (garbles, "read back", "is '0', expected"),
        (takes_no_write, "read back", "is missing"),
        (loses_aliases, "read back", "holds nothing, expected"),
        (miscounts, "count", "n2: the counter is 59, expected 60"),
        (keeps_the_deleted, "delete", "was deleted and is readable again"),
        (deletes_nothing, "delete", "was deleted and is readable again"),
        (diverges, "start", "not converged, and no change for 0 s: n2 has fingerprint 0123456789abcdef"),
    ],
)
@pytest.mark.long
async def test_a_node_that_is_wrong_fails_the_story(
    lie: Lie, step: str, problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    observe = ConvergenceTracker.observe

    def lose_patience_at_the_lie(agreement: ConvergenceTracker, *seen: Any) -> bool:
        agreed = observe(agreement, *seen)
        if any("n2 has fingerprint 0123456789abcdef" in line for line in agreement.list_problems()):
            monkeypatch.setattr(story, "AGREE_TIMEOUT", 0)
        return agreed

    monkeypatch.setattr(story, "AGREE_TIMEOUT", DEADLINE)
    monkeypatch.setattr(ConvergenceTracker, "observe", lose_patience_at_the_lie)
    async with running_story(monkeypatch, NodesHere({"n2": lie})) as demo_story:
        await demo_story.run()
    failed = next(each for each in demo_story.board.steps if each.name == step)
    assert failed.progress is StepState.FAILED
    assert any(problem in line for line in failed.problems), failed.problems
    assert demo_story.board.format_verdict() == "Some checks failed."


@pytest.mark.long
async def test_each_service_is_read_on_another_node_than_it_was_written_on(monkeypatch: pytest.MonkeyPatch) -> None:
    told_only_to_itself: dict[str, str] = {}

    def echoes(node: Node) -> object:
        async def put(key: str, value: str) -> Session:
            told_only_to_itself[key] = value
            return Session(1, ())

        async def get(key: str) -> Entry:
            if key in told_only_to_itself:
                return Entry(key, told_only_to_itself[key], Dot(ORIGIN, 1), 1)
            return await node.kv.get(key)

        return lying(node, kv_put=put, kv_get=get)

    async with running_story(monkeypatch, NodesHere({"n2": echoes})) as demo_story:
        await demo_story.run()
    found = [line for line in demo_story.board.list_problems() if line.startswith("read back")]
    assert len(found) == 10
    assert not any("n2:" in line for line in found)


@pytest.mark.long
async def test_a_deleted_key_that_returns_with_a_node_fails_the_demo(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = NodesHere()
    async with running_story(monkeypatch, cluster) as demo_story:
        rejoin = demo_story._start_node  # noqa: SLF001  to plant the fault

        async def resurrecting(step: StoryStep, node: str, life: NodeState = NodeState.UP) -> None:
            await rejoin(step, node, life)
            if step.name == "rejoin":
                other = next(name for name in cluster.names if name != node)
                await cluster.nodes[other].kv.put(min(demo_story.expected.deleted), "1")

        monkeypatch.setattr(demo_story, "_start_node", resurrecting)
        await demo_story.run()
    assert [line.partition(": ")[0] for line in demo_story.board.list_problems()] == ["rejoin"] * 3
    assert all("was deleted and is readable again" in line for line in demo_story.board.list_problems())


@pytest.mark.long
async def test_a_node_that_resets_its_connections_a_moment_before_it_ends_is_named(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = NodesHere()

    def dies(node: Node) -> object:
        async def put(key: str, value: object) -> Dot:
            asyncio.get_running_loop().call_later(0.05, cluster.dead.update, {"n2": -9})
            raise UnavailableError("Connection reset by peer")

        return lying(node, kv_put=put)

    cluster.lies = {"n2": dies}
    async with running_story(monkeypatch, cluster) as demo_story:
        await demo_story.run()
    assert demo_story.board.list_problems()[:2] == [
        "register: Connection reset by peer",
        "register: n2 exited unexpectedly with code -9",
    ]


@pytest.mark.long
async def test_an_unexpected_exit_ends_the_story(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = NodesHere({"n3": diverges})
    cluster.dead = {"n3": -9}
    async with running_story(monkeypatch, cluster) as demo_story:
        await demo_story.run()
        demo_story.board.rows["n1"].life = demo_story.board.rows["n2"].life = NodeState.ENDED
        await asyncio.wait_for(demo_story.refresh_board(), DEADLINE)  # nobody is left to be watched
    assert demo_story.board.list_problems()[0] == "start: n3 exited unexpectedly with code -9"
    assert demo_story.board.list_problems()[1].startswith("not reached: register, read back")
    assert demo_story.board.rows["n3"].life is NodeState.ENDED


@pytest.mark.long
async def test_a_node_that_refuses_a_write_ends_the_story(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuses(node: Node) -> object:
        async def add(key: str, amount: int) -> int:
            raise KeyNotFoundError("refused by a test")

        return lying(node, counter_add=add)

    async with running_story(monkeypatch, NodesHere({"n2": refuses})) as demo_story:
        await demo_story.run()
    assert demo_story.board.list_problems() == ["count: refused by a test", "not reached: delete, kill, rejoin"]


# --- the view of a terminal ---


def status_of(node: str, fingerprint: str = "0123456789abcdef") -> Status:
    return Status(
        node_id=node,
        generation=1,
        cluster="demo-test",
        ready=True,
        clock=1,
        fingerprint=fingerprint,
        records=1234,
        tombstones=0,
        coverage={ORIGIN: 1},
        coverage_above={},
        uptime_seconds=1.0,
        version="1",
        strategy="push-pull",
        selector="random",
        peer_address="127.0.0.1:1",
        client_address="127.0.0.1:2",
        members=3,
        gossip=cast("Any", GossipCounters)(*[1] * 17),
        last_round_age_seconds=None if node == "n1" else 0.4,
        last_round_peer="n1",
    )


def board_of(count: int) -> Board:
    rows = {
        f"n{number}": NodeRow(f"n{number}", NodeState.UP, "127.0.0.1:2", status_of(f"n{number}"))
        for number in range(1, count + 1)
    }
    steps = [
        StoryStep("start", "Start", StepState.DONE, detail="each knows all", seconds=1.5),
        StoryStep("register", "Register", StepState.FAILED, seconds=0.2, problems=["n1: services/http/tcp is missing"]),
        StoryStep("count", "Count", StepState.RUNNING, done=612, total=1000, agreed={"n2": 0.012}),
        StoryStep("delete", "Delete 31 keys"),
    ]
    return Board(rows, steps)


async def frames(board: Board, width: int = 110, height: int = 40, *, steps: bool = True) -> str:
    """What a terminal was sent, without its escape codes."""
    console = Console(file=io.StringIO(), force_terminal=True, width=width, height=height, highlight=False)
    view = LiveView("the headline", console)
    async with view.display_board(board, steps=steps):
        await asyncio.sleep(0)
    view.print_summary(board)
    return re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", cast("io.StringIO", console.file).getvalue())


async def test_a_frame_shows_steps_with_ticks_and_nodes_with_their_state() -> None:
    board = board_of(3)
    board.rows["n3"].life, board.rows["n3"].status = NodeState.KILLED, None
    shown = await frames(board)
    assert re.search(r"✓ +Start +each knows all +1\.5 s", shown)
    assert re.search(r"✗ +Register +n1: services/http/tcp is missing +200 ms", shown)
    assert re.search(r"Count +━\S*━ 612 of 1,000", shown)
    assert re.search(r"· +Delete 31 keys", shown)
    assert re.search(r"n1 +● up +127\.0\.0\.1:2 +1,234 +0123456789abcdef +0 +none yet +yes", shown)
    assert re.search(r"n2 +● up .* 0\.4 s, n1 +12 ms", shown)
    assert re.search(r"n3 +● killed +127\.0\.0\.1:2 +-", shown)
    assert "✗ Some checks failed." in shown


async def test_a_node_that_differs_from_most_is_not_shown_as_agreed() -> None:
    board = board_of(3)
    board.rows["n2"].status = status_of("n2", "f" * 16)
    shown = await frames(board, steps=False)
    assert "the headline" not in shown
    assert re.search(r"n2 .* f{16} .* \.\.\.", shown)
    assert re.search(r"n3 .* yes", shown)


@pytest.mark.parametrize("width", [80, 100, 132])
async def test_no_line_is_wider_than_the_terminal_and_none_is_cut(width: int) -> None:
    board = board_of(3)
    board.rows["n1"].life = NodeState.CATCHING_UP
    board.steps[2].detail = "waiting for convergence"
    lines = (await frames(board, width)).splitlines()
    assert max(map(len, lines)) <= width
    assert any(line.rstrip().endswith("in sync") and line.startswith("node") for line in lines)
    assert any("● catching up" in line and line.rstrip().endswith("yes") for line in lines)


async def test_nodes_that_do_not_fit_are_counted_while_it_runs_and_shown_at_the_end() -> None:
    shown = await frames(board_of(20), height=20)
    first, _, rest = shown.partition("more")
    assert "n8" in first
    assert "n9" not in first
    assert "n20" in rest


async def test_the_end_of_a_step_is_held_for_a_moment() -> None:
    start = time.monotonic()
    await LiveView("x", Console(file=io.StringIO())).report_step(StoryStep("start", "Start"))
    assert time.monotonic() - start > 0.2


# --- processes ---


async def test_a_startup_failure_includes_the_end_of_the_log() -> None:
    async with NodeProcesses(3) as cluster:
        cluster.cluster = "not a name"
        with pytest.raises(NodeProcessError, match=r"n1 exited with code 2; the end of its log:\n  .*cluster"):
            await cluster.start("n1")
    assert not cluster.logs.exists()


async def test_a_startup_timeout_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "START_TIMEOUT", 0.02)
    async with NodeProcesses(3) as cluster:
        with pytest.raises(NodeProcessError, match="n1 did not listen within"):
            await cluster.start("n1")


async def test_the_second_signal_kills_the_nodes_at_once() -> None:
    killed = []
    interruption = demo.SignalHandler(cast("NodeProcesses", SimpleNamespace(kill_all=lambda: killed.append(True))))
    interruption.held = asyncio.Event()
    interruption.on_signal(signal.SIGINT)
    assert (interruption.held.is_set(), interruption.number, killed) == (True, None, [])
    interruption.on_signal(signal.SIGINT)
    assert killed == [True]


def test_suggestions_name_the_program_as_it_is_called(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = cast("NodeProcesses", SimpleNamespace(cluster="demo-1", peer_address=lambda node: f"{node}:1", page=str))

    def suggested(argument: str, *found: str) -> list[str]:
        monkeypatch.setattr(sys, "argv", [argument])
        monkeypatch.setattr("shutil.which", lambda name: name if name in found else None)
        return demo_suggestions.suggest_commands(cluster, {"n1": "127.0.0.1:1"}, ExpectedData(values={"a b": "1"}))

    assert "  gossip-grpc members --address 127.0.0.1:1" in suggested("x", "gossip-grpc", "grpcurl")
    assert "  bin/gossip-grpc kv get 'a b' --address 127.0.0.1:1" in suggested("bin/gossip-grpc")
    assert any(line.endswith("-m gossip_grpc status --address 127.0.0.1:1") for line in suggested("__main__.py"))
    assert any("https://github.com/fullstorydev/grpcurl" in line for line in suggested("x"))
    assert not any("https:" in line for line in suggested("x", "grpcurl"))
    assert demo_suggestions.suggest_commands(cluster, {}, ExpectedData()) == ["No node is responding."]


@pytest.fixture
def started(tmp_path: Path) -> Iterator[Callable[..., subprocess.Popen[str]]]:
    """Starts demos as a foreground shell does, with temporary files in tmp_path and a setting meant for others."""
    processes: list[subprocess.Popen[str]] = []
    before = signal.signal(signal.SIGINT, signal.default_int_handler)

    def start(*arguments: str, prefix: tuple[str, ...] = (), **options: Any) -> subprocess.Popen[str]:
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True, **options}
        processes.append(
            subprocess.Popen(
                [sys.executable, *prefix, "-m", "gossip_grpc", "demo", *arguments],
                env={
                    **os.environ,
                    "TMPDIR": str(tmp_path),
                    "GOSSIP_LOG_LEVEL": "wrong",
                    "TERM": "xterm-256color",
                },
                **options,
            )
        )
        return processes[-1]

    yield start
    signal.signal(signal.SIGINT, before)
    for process in processes:
        process.terminate()  # not SIGKILL, after which its nodes would stay
        process.wait(DEADLINE)
        for stream in (process.stdout, process.stderr):
            if stream is not None:
                stream.close()


@pytest.fixture
def few_services(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A file of ten services, for runs whose registry is not what is looked at."""
    path = tmp_path_factory.mktemp("few") / "services"
    path.write_text("".join(f"service-{number} {number}/tcp also-{number}\n" for number in range(1, 11)))
    return str(path)


def nodes_of(cluster: str) -> dict[str, int]:
    """The node processes of a demo that run: node -> process id."""
    lines = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):  # a small system has no `ps`
        with suppress(OSError):
            lines.append(f"{path.parent.name} {path.read_text(errors='replace')}".replace("\0", " "))
    rows = [line.split() for line in lines if f"--cluster {cluster} " in line and "gossip_grpc" in line]
    return {words[words.index("--node-id") + 1]: int(words[0]) for words in rows}


def cluster_in(text: str) -> str:
    found = re.search(r"demo-[0-9a-f]{6}", text)
    assert found, text
    return found[0]


def read_until(process: subprocess.Popen[str], text: str) -> str:
    """The output up to the line that holds the text."""
    assert process.stdout is not None
    lines = []
    for line in process.stdout:
        lines.append(line)
        if text in line:
            return "".join(lines)
    raise AssertionError(f"no {text!r} in {lines} {process.communicate()}")


@pytest.mark.long
def test_a_run_without_a_terminal_prints_plain_lines_and_leaves_nothing_behind(
    started: Callable[..., subprocess.Popen[str]], tmp_path: Path
) -> None:
    process = started("--nodes", "3", "--seed", "7")
    output, errors = process.communicate(timeout=DEADLINE)
    assert (process.returncode, errors) == (0, ""), output
    assert "\x1b" not in output
    assert "\r" not in output
    lines = output.splitlines()
    assert re.fullmatch(r"gossip-grpc demo: 3 nodes \(demo-\w{6}\), [\d,]+ services from .*, seed 7", lines[0])
    assert [line.split()[0] for line in lines[1:8]] == ["ok"] * 7
    assert re.search(
        r"ok +Increment 3 x 333 times: 999 on each node \(.*\); converged after: n1 .*, n2 .*, n3 ", output
    )
    assert re.search(
        r"NODE +STATUS +RECORDS +FINGERPRINT +COUNTER +START +REGISTER +COUNT +DELETE +KILL +REJOIN", output
    )
    rows = [line.split() for line in lines if re.match(r"n[123] ", line)]
    assert len(rows) == 3
    assert len({tuple(row[1:5]) for row in rows}) == 1
    assert rows[0][4] == "1,099"
    assert lines[-1] == "All 3 nodes converged on the expected data."
    assert nodes_of(cluster_in(output)) == {}
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_in_the_middle_ends_every_node(
    number: signal.Signals, started: Callable[..., subprocess.Popen[str]], tmp_path: Path, few_services: str
) -> None:
    process = started("--nodes", "3", "--services", few_services)
    cluster = cluster_in(read_until(process, "ok      Write"))
    running = nodes_of(cluster)
    assert set(running) == {"n1", "n2", "n3"}
    assert all(os.getsid(pid) == pid for pid in running.values()), "Ctrl-C would reach the nodes too"
    process.send_signal(number)
    _, errors = process.communicate(timeout=DEADLINE)
    assert process.returncode == 128 + number
    assert errors == f"{number.name}: stopped the demo and all its nodes\n"
    assert nodes_of(cluster) == {}
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_a_signal_while_the_nodes_start_ends_them_too(started: Callable[..., subprocess.Popen[str]]) -> None:
    process = started("--nodes", "3")
    cluster = cluster_in(read_until(process, "gossip-grpc demo"))
    end = time.monotonic() + DEADLINE
    while "n2" not in nodes_of(cluster):
        assert time.monotonic() < end
    process.send_signal(signal.SIGINT)
    process.send_signal(signal.SIGINT)  # impatient: kills them at once
    process.communicate(timeout=DEADLINE)
    assert process.returncode == 128 + signal.SIGINT
    assert nodes_of(cluster) == {}


@pytest.mark.long
def test_an_externally_killed_node_fails_the_demo_and_keeps_the_logs(
    started: Callable[..., subprocess.Popen[str]], tmp_path: Path
) -> None:
    process = started("--nodes", "3")
    output = read_until(process, "ok      Start")
    os.kill(nodes_of(cluster_in(output))["n2"], signal.SIGKILL)
    output, _ = process.communicate(timeout=DEADLINE)
    assert process.returncode == 1
    assert "n2 exited unexpectedly with code -9" in output
    assert "FAILED" in output
    assert "Some checks failed." in output
    logs = next(tmp_path.iterdir())
    assert f"The logs of the nodes are kept in {logs}" in output
    assert '"node started"' in (logs / "n2.log").read_text()


@pytest.mark.long
@pytest.mark.usefixtures("grpcurl")
def test_keep_holds_the_cluster_and_the_suggested_commands_work(
    started: Callable[..., subprocess.Popen[str]], few_services: str
) -> None:
    process = started("--nodes", "3", "--keep", "--services", few_services)
    output = read_until(process, "gossip.v1.PeerService/Pull")
    cluster = cluster_in(output)
    commands = [line.strip() for line in output.splitlines() if line.startswith("  ")]

    def run(words: str) -> str:
        command = next(line for line in commands if words in line)
        return subprocess.run(command, shell=True, check=True, capture_output=True, text=True).stdout  # noqa: S602

    listed, got, status, pulled = (run(line) for line in commands if line.startswith("grpcurl"))
    assert "gossip.v1.KeyValueService" in listed
    key = re.findall(r'"key": "(.*)"', got)[0]  # the suggested key depends on the random deletions
    assert '"text": "' in got
    assert '"fingerprint"' in status
    assert f'"{key}"' in pulled
    assert "n3" in run(" members --address")
    assert run("kv put greeting hello") == ""
    assert run("counter list") == "KEY             VALUE\ndemo/additions   1099\n"
    assert run("leave --address")
    end = time.monotonic() + DEADLINE
    while set(nodes_of(cluster)) != {"n1", "n2"}:
        assert time.monotonic() < end
    process.send_signal(signal.SIGINT)
    _, errors = process.communicate(timeout=DEADLINE)
    assert (process.returncode, errors) == (0, "")
    assert nodes_of(cluster) == {}


_ON_TERMINAL = """
import fcntl, os, sys, termios
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
"""
"""Makes standard input the controlling terminal, then becomes the program."""


def in_terminal(started: Callable[..., subprocess.Popen[str]], *arguments: str) -> tuple[subprocess.Popen[str], int]:
    """A demo on a terminal of its own of 110 columns, and the terminal's other end."""
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (35, 110))
    streams = {"stdin": theirs, "stdout": theirs, "stderr": theirs}
    process = started(*arguments, prefix=("-c", _ON_TERMINAL), start_new_session=True, **streams)
    os.close(theirs)
    return process, ours


def read_terminal(terminal: int, text: str = "") -> str:
    """What the terminal was sent: up to the text, or all of it."""
    shown = b""
    while not text or text.encode() not in shown:
        try:
            part = os.read(terminal, 65536)
        except OSError:  # the other end is closed
            part = b""
        if not part:
            assert not text, shown
            break
        shown += part
    return shown.decode(errors="replace")


@pytest.mark.long
def test_a_run_on_a_terminal_is_drawn(started: Callable[..., subprocess.Popen[str]], tmp_path: Path) -> None:
    (tmp_path / "few").mkdir()
    few = tmp_path / "few" / "services"
    few.write_text("http 80/tcp www\nodd\nssh 22/tcp\n")
    process, terminal = in_terminal(started, "--nodes", "3", "--services", str(few))
    shown = read_terminal(terminal)
    os.close(terminal)
    assert process.wait(DEADLINE) == 0
    assert "\x1b[" in shown
    text = " ".join(re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", shown).split())
    assert "2 services from" in text
    assert "(1 malformed line skipped)" in text
    assert "✓ All 3 nodes converged on the expected data." in shown
    assert text.endswith("web UI open, run: gossip-grpc demo --keep")


@pytest.mark.long
def test_closing_the_terminal_stops_the_nodes(started: Callable[..., subprocess.Popen[str]], tmp_path: Path) -> None:
    process, terminal = in_terminal(started, "--nodes", "3")
    cluster = cluster_in(read_terminal(terminal, "in a browser"))
    assert set(nodes_of(cluster)) == {"n1", "n2", "n3"}
    os.close(terminal)
    assert process.wait(DEADLINE) == 128 + signal.SIGHUP
    assert nodes_of(cluster) == {}
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_a_closed_pipe_stops_the_nodes(started: Callable[..., subprocess.Popen[str]]) -> None:
    process = started("--nodes", "3")
    assert process.stdout is not None
    cluster = cluster_in(process.stdout.readline())
    process.stdout.close()
    assert process.wait(DEADLINE) == 128 + signal.SIGPIPE
    assert nodes_of(cluster) == {}


def test_a_file_without_services_is_refused(started: Callable[..., subprocess.Popen[str]], tmp_path: Path) -> None:
    (tmp_path / "none").write_text("# nothing\n")
    process = started("--services", str(tmp_path / "none"))
    output, errors = process.communicate(timeout=DEADLINE)
    assert (process.returncode, output) == (1, "")
    assert errors.startswith(f"Error: {tmp_path / 'none'}: no services found")


def test_help_needs_neither_grpc_nor_rich() -> None:
    code = (
        "import sys; from gossip_grpc.cli.root import root; root.main(['demo', '--help'], standalone_mode=False);"
        "sys.exit(any(name in sys.modules for name in ('grpc', 'rich')))"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False, capture_output=True).returncode == 0
