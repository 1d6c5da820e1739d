"""Real nodes keep the guarantees of docs/guarantees.md under faults, and the checkers detect violations."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.field.builds import Build
from tests.field.faults import KINDS, Fault, acts
from tests.field.history import (
    BATCH_KEYS,
    Addition,
    BatchView,
    Burst,
    Change,
    ConfirmedWrite,
    Content,
    Death,
    DeletedCounter,
    Element,
    History,
    Instance,
    Lease,
    Listing,
    Loss,
    MirrorSample,
    Outcome,
    Probe,
    Publication,
    Read,
    Sighting,
    Subscription,
    TimedCall,
    Told,
    Trouble,
    Update,
    WindowIncrement,
    Write,
)
from tests.field.promises import PROMISES, STALENESS, Promise
from tests.field.run import run

ROOT = Path(__file__).parents[2]
NAMES = [promise.__name__ for promise in PROMISES]

SHORT = [
    [
        Fault("split", ("n1",), 10.0, 2.0),
        Fault("keep_deletion", ("n3",), 10.0, 0.0),  # with this seed, clients write to n3 early
        Fault("wipe", ("n2",), 10.0, 0.0),
        Fault("fill", ("n0",), 10.0, 2.0),
    ],
    [
        Fault("deafen", ("n1",), 0.0, 8.0),
        Fault("pause", ("n2",), 0.0, 8.0),
        Fault("slow", ("n3",), 0.0, 8.0, 0.15),
    ],
    [],  # on a slow machine, all calls of the other acts may have met a fault, which leaves a guarantee untried
]


@pytest.mark.long
async def test_real_nodes_keep_every_promise_through_kills_cuts_and_full_disks(networks_possible: None) -> None:
    report = await run(1, schedule=SHORT, tell=print)
    assert report.broken == {}
    assert [name for name in NAMES if not report.tried[name]] == []


@pytest.mark.long
@pytest.mark.parametrize(
    "planted",
    [(), pytest.param(("staleness", "gaps"), marks=pytest.mark.soak)],
    ids=["correct nodes", "planted faults"],
)
async def test_a_long_partition_breaks_staleness_and_gaps_only_if_faults_are_planted(
    networks_possible: None, planted: tuple[str, ...]
) -> None:
    short_event_retention = 3
    partition = [[Fault("split", ("n1", "n2"), 1.0, 2 * STALENESS + 2)]]
    # Without `strict`, a loaded machine would excuse the planted faults.
    report = await run(short_event_retention, schedule=partition, plant=",".join(planted), strict=planted, tell=print)
    assert set(report.broken) == set(planted)


SHORT_LIVED = ("windows", "limits", "counter_deletes", "expiry", "clocks")


@pytest.mark.long
@pytest.mark.parametrize(
    "planted", [(), pytest.param(SHORT_LIVED, marks=pytest.mark.soak)], ids=["correct", "planted faults"]
)
async def test_a_wrong_clock_breaks_short_lived_data_only_if_faults_are_planted(
    networks_possible: None, planted: tuple[str, ...]
) -> None:
    short_tombstone_retention = 1
    day_ahead = [[Fault("misdate", ("n1",), 5.0, 15.0, 86_400.0)]]
    report = await run(
        short_tombstone_retention,
        schedule=day_ahead,
        plant=",".join(planted),
        strict=SHORT_LIVED,  # or a loaded machine would excuse the planted faults
        tell=print,
    )
    assert set(report.broken) == set(planted), report.broken


def done(at: float, node: str = "a", *, durable: bool = True) -> dict[str, Any]:
    return {"node": node, "begun": at - 0.1, "ended": at, "outcome": Outcome.DONE, "durable": durable}


def honest() -> History:
    """A history without violations: nodes a and b have disks and c has none; a and c are killed at 110."""
    history = History("abc")
    history.losses = [Loss("a", 110.0, 105.0), Loss("c", 110.0, 0.0, 0.0)]
    history.troubles = [Trouble(node, "killed", True, 110.0, 111.0) for node in "ac"]

    def write(key: str, value: str | None, at: float, *seen: Write, node: str = "a") -> Write:
        made = Write(
            key=key, value=value, seen=frozenset(seen), dot=f"{node}:{at}", **done(at, node, durable=node != "c")
        )
        history.writes[key].append(made)
        return made

    first = write("kept", "1", 101.0)
    second = write("kept", "2", 102.0, first)
    gone = write("gone", "3", 101.0, node="b")
    write("gone", None, 102.0, gone, node="b")
    write("spread", "5", 101.0, node="c")
    write("refused", "6", 101.0, node="b").outcome = Outcome.NOTHING
    history.reads = [Read("b", "kept", second, frozenset({first, second}), 103.0)]
    history.additions = [Addition(key="n", digit=digit, **done(101.0)) for digit in range(3)]
    history.additions[1].outcome = Outcome.UNKNOWN
    history.elements = [Element(key="s", name=name, **done(101.0)) for name in ("in", "out")]
    history.elements[1].removed = Change(**done(102.0))
    history.leases = [
        Lease(key=key, ttl=ttl, node_bound=bound, **done(101.0, node))
        for key, ttl, bound, node in [("over", 5.0, False, "b"), ("long", 600.0, False, "b"), ("bound", 0.0, True, "c")]
    ]
    history.window_increments = [WindowIncrement(key="w", digit=0, windows=range(7, 8), **done(101.0))]
    history.bursts = [Burst(("a", "b"), 101.0, 102.0, (True, True, True, False, False))]
    history.deleted_counters = [DeletedCounter("d", Change(**done(101.0)), Change(**done(102.0)))]
    history.timed_calls = [TimedCall("a", 0.0, 90.0, 101.0, False), TimedCall("b", 60.0, 130.0, 150.0, True)]
    history.instances = [
        Instance(port=port, ttl=0.0, gone=gone, **done(101.0)) for port, gone in ((1, 103.0), (2, 300.0))
    ]
    history.listings = [Listing("b", "dns", 130.0, 130.1, frozenset({2}))]
    history.updates = [Update(key="ledger", word=word, **done(at)) for word, at in (("early", 109.0), ("late", 150.0))]
    history.confirmed_writes = [
        ConfirmedWrite("copied", "a", True, 109.0, 109.1),
        ConfirmedWrite("volatile", "c", False, 109.0, 109.1),
    ]
    history.batch_views = [BatchView("b", ()), BatchView("b", (1,) * BATCH_KEYS)]
    history.trespasses = [""]
    history.publications = [Publication(payload=text, **done(at)) for text, at in (("x", 120.0), ("y", 121.0))]
    history.told = {"walter": [Told("x", "a", 1, 120.1), Told("y", "a", 2, 121.1)]}
    history.beats = [Publication(payload=text, **done(at)) for text, at in (("lost", 109.0), ("a-2", 120.0))]
    history.subscriptions = {"walter": Subscription(100.0, {"a-2"}, last_gap=112.0)}
    fresh = MirrorSample({"a": 2}, has_problem=False)
    history.samples = [
        (at, {"a": fresh, "b": fresh, "c": MirrorSample({"a": 1}, has_problem=at > 130.0)})
        for at in (120.0, 130.0, 140.0)
    ]
    history.probes = [Probe("b", 101.0, 101.1, ""), Probe("a", 110.5, 110.6, "it is down")]
    history.sightings = [Sighting("b", "a", "dead", 112.0), Sighting("b", "c", "alive", 190.0)]
    history.deaths = [Death("a", 4.0)]
    history.agreed_after = 1.0
    history.looked_at = 200.0
    history.former = Content({"old": "0"}, {"m": 7}, {"t": {"e"}})
    for node in "abc":
        registers = {"old": "0", "kept": "2", "spread": "5"}
        history.contents[node] = Content(
            registers, {"m": 7, "n": 17}, {"t": {"e"}, "s": {"in"}}, {"long"}, {("w", 7): 1}, {"d": 4}
        )
        history.contents[node].records = {"ledger": "late", "copied": "x"}
    history.contents["b"].journal = {"3"}
    history.mirrors = {"walter": history.content.copy()}
    history.watched = 1
    return history


def everywhere(change: Callable[[Content], object]) -> Callable[[History], None]:
    """Falsify the data of all nodes in the same way."""

    def lie(history: History) -> None:
        for content in history.contents.values():
            change(content)

    return lie


def routine(change: Callable[[History], object]) -> Callable[[History], None]:
    """Pretend that the nodes were restarted gracefully, and falsify something."""

    def lie(history: History) -> None:
        history.has_faults, history.begun = False, 100.0
        change(history)

    return lie


def twice(history: History) -> None:
    history.told["walter"].append(history.told["walter"][0])


def hide_problem(history: History) -> None:
    history.samples[-1][1]["c"] = MirrorSample({"a": 1}, has_problem=False)


LIES: list[tuple[str, str, Callable[[History], object]]] = [
    ("disk", "an older value is back", everywhere(lambda content: content.registers.update(kept="1"))),
    ("disk", "a value is gone", everywhere(lambda content: content.registers.pop("kept"))),
    ("disk", "an addition is gone", everywhere(lambda content: content.counters.update(n=16))),
    ("disk", "a node without its directory says DISK", lambda history: history.diskless.append(("a", 90.0, 110.0))),
    ("survival", "what others had is gone", everywhere(lambda content: content.registers.pop("spread"))),
    ("survival", "what was there is gone", everywhere(lambda content: content.registers.pop("old"))),
    ("deletions", "a deleted value is back", everywhere(lambda content: content.registers.update(gone="3"))),
    ("deletions", "one of long ago is back", everywhere(lambda content: content.registers.update(ancient="8"))),
    ("newest", "an older value is back", everywhere(lambda content: content.registers.update(kept="1"))),
    ("newest", "an old value has changed", everywhere(lambda content: content.registers.update(old="9"))),
    ("sessions", "a client reads what it has overwritten", lambda history: stale(history, history.writes["kept"][0])),
    ("sessions", "a client does not find its write", lambda history: stale(history, None)),
    ("names", "two writes have one name", lambda history: setattr(history.writes["kept"][0], "dot", "a:102.0")),
    ("errors", "a refused write shows", everywhere(lambda content: content.registers.update(refused="6"))),
    ("errors", "a refused addition counts", lambda history: setattr(history.additions[0], "outcome", Outcome.NOTHING)),
    ("conditions", "an update is lost", everywhere(lambda content: content.records.update(ledger="early"))),
    (
        "conditions",
        "an update is applied twice",
        everywhere(lambda content: content.records.update(ledger="early early late")),
    ),
    (
        "conditions",
        "a rejected update is applied",
        lambda history: setattr(history.updates[1], "outcome", Outcome.NOTHING),
    ),
    ("conditions", "a rolling restart loses an update", routine(lambda history: history.sightings.clear())),
    ("copies", "a confirmed write is lost", everywhere(lambda content: content.records.pop("copied"))),
    ("copies", "a node confirms too early", lambda history: setattr(history.confirmed_writes[0], "was_missing", True)),
    ("batches", "two batches are mixed", lambda history: history.batch_views.append(BatchView("b", (2,) + (1,) * 9))),
    ("batches", "a batch lacks a key", lambda history: history.batch_views.append(BatchView("b", (1,) * 9))),
    ("journals", "a deleted value is forgotten", lambda history: history.contents["b"].journal.clear()),
    ("counters", "an addition counts twice", everywhere(lambda content: content.counters.update(n=18))),
    ("counters", "an addition is lost", everywhere(lambda content: content.counters.update(n=16))),
    ("counters", "an old counter has changed", everywhere(lambda content: content.counters.update(m=8))),
    ("sets", "an element is lost", everywhere(lambda content: content.sets["s"].discard("in"))),
    ("sets", "a removed element is there", everywhere(lambda content: content.sets["s"].add("out"))),
    ("sets", "an old set has changed", everywhere(lambda content: content.sets["t"].clear())),
    ("expiry", "a value outlives its time", everywhere(lambda content: content.leases.add("over"))),
    ("expiry", "a value ends too soon", everywhere(lambda content: content.leases.clear())),
    ("expiry", "a value outlives its node", everywhere(lambda content: content.leases.add("bound"))),
    ("windows", "an increment is lost", everywhere(lambda content: content.windows.clear())),
    (
        "windows",
        "an increment counts in two windows",
        everywhere(lambda content: content.windows.update({("w", 8): 1})),
    ),
    ("windows", "one is in a wrong window", lambda history: setattr(history.window_increments[0], "windows", range(6))),
    ("limits", "too many hits pass", lambda history: history.bursts.append(Burst(("a", "b"), 101, 102, (True,) * 4))),
    ("limits", "too few hits pass", lambda history: history.bursts.append(Burst(("a", "b"), 101, 102, (True, False)))),
    (
        "counter_deletes",
        "a deleted increment is back",
        everywhere(lambda content: content.deleted_counters.update(d=5)),
    ),
    ("counter_deletes", "a later increment is lost", everywhere(lambda content: content.deleted_counters.clear())),
    (
        "clocks",
        "a right clock is rejected",
        lambda history: history.timed_calls.append(TimedCall("a", 0, 90, 99, True)),
    ),
    ("clocks", "a wrong clock passes", lambda history: history.timed_calls.append(TimedCall("b", 60, 130, 150, False))),
    ("services", "a program is not found", lambda history: shown(history, 3)),
    ("services", "a program outlives itself", lambda history: shown(history, 1, 2)),
    ("access", "a former token opens a node", lambda history: history.trespasses.append("b let somebody in")),
    ("agreement", "they never agree", lambda history: setattr(history, "agreed_after", None)),
    ("agreement", "one shows something else", lambda history: history.contents["b"].registers.clear()),
    ("availability", "a node refuses", lambda history: history.probes.append(Probe("b", 101.0, 102.0, "no"))),
    ("availability", "a node ends by itself", lambda history: history.ended.append("b ended")),
    (
        "availability",
        "a call fails in a rolling restart",
        routine(lambda history: history.probes.append(Probe("", 110.2, 110.3, "no"))),
    ),
    ("healthy", "a node is dead in a rolling restart", routine(lambda history: None)),
    (
        "gaps",
        "a gap without a fault",
        routine(lambda history: setattr(history.subscriptions["walter"], "last_gap", 150.0)),
    ),
    ("healthy", "a healthy node is dead", lambda history: history.sightings.append(Sighting("b", "a", "dead", 190.0))),
    ("crashes", "a killed node stays alive", lambda history: history.deaths.append(Death("c", None))),
    ("watches", "a watcher missed a change", lambda history: history.mirrors["walter"].registers.clear()),
    ("watches", "an event does not fit", lambda history: history.misfits.append("walter knew better")),
    ("staleness", "a stale mirror reports no problem", hide_problem),
    ("gaps", "an event is missing after the last gap", lambda history: history.subscriptions["walter"].payloads.pop()),
    ("gaps", "a gap is not reported", lambda history: setattr(history.subscriptions["walter"], "last_gap", 0.0)),
    ("events", "an event never comes", lambda history: history.told["walter"].pop()),
    ("events_once", "an event comes twice", twice),
    ("events_in_order", "events are swapped", lambda history: history.told["walter"].reverse()),
]


def stale(history: History, found: Write | None) -> None:
    read = history.reads[0]
    history.reads.append(Read("c", read.key, found, read.seen, 104.0))


def shown(history: History, *ports: int) -> None:
    history.listings.append(Listing("b", "grpc", 130.0, 130.1, frozenset(ports)))


def judged(history: History) -> set[str]:
    """The names of the promises that a history breaks."""
    return {promise.__name__ for promise in PROMISES if any(promise(history))}


def test_a_correct_history_exercises_and_passes_every_check() -> None:
    history = honest()
    assert judged(history) == set()
    assert [promise.__name__ for promise in PROMISES if not list(promise(history))] == []


@pytest.mark.parametrize(("name", "lie"), [(name, lie) for name, _, lie in LIES], ids=[what for _, what, _ in LIES])
def test_a_falsified_history_fails_its_check(name: str, lie: Callable[[History], object]) -> None:
    history = honest()
    lie(history)
    assert name in judged(history)


def test_every_guarantee_has_a_falsified_history() -> None:
    assert {name for name, _, _ in LIES} == set(NAMES)


def test_writes_may_be_lost_only_with_a_disk_or_just_before_a_kill() -> None:
    history = honest()
    write = history.writes["kept"][1]
    assert history.is_kept(write)
    write.durable, write.ended = False, 109.0
    assert not history.is_kept(write)
    write.sights.append(("b", 109.5))
    assert history.is_kept(write)


def test_a_seed_makes_one_schedule_and_ten_acts_have_every_fault() -> None:
    nodes = ("n0", "n1", "n2", "n3", "n4")
    first, again = acts(3, nodes), acts(3, nodes)
    ten = [next(first) for _ in range(10)]
    assert ten == [next(again) for _ in range(10)]
    assert {fault.kind for act in ten for fault in act} == set(KINDS) - {"disconnect"}  # only an event has it
    assert ten != [next(other) for other in [acts(4, nodes)] for _ in range(10)]


@pytest.mark.parametrize("promise", PROMISES, ids=NAMES)
def test_the_manual_lists_each_guarantee_with_its_tests(promise: Promise) -> None:
    page = (ROOT / "tests" / "field" / "README.md").read_text()
    [section] = re.findall(rf"^\| `{promise.__name__}` .*", page, re.MULTILINE)
    tests = re.findall(r"`(tests/[\w/]+\.py)::(\w+)`", section)
    assert tests, "no test in the simulator is named"
    for file, test in tests:
        assert f"def {test}(" in (ROOT / file).read_text(), f"{file} has no {test}"


def test_the_manual_lists_no_untested_guarantee() -> None:
    assert Build(ROOT).guarantees == set(NAMES)
