"""Traces: people can read what happened."""

import re
from typing import Any

import pytest

from gossip_grpc.core.model.records import Accusation, Kind, Member, Origin, Record
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse
from gossip_grpc.lab.sim.stats import KIND_PROBE, KIND_RUMOR
from gossip_grpc.lab.sim.trace import TraceEvent, TraceRecorder, describe_message, describe_record, format_event

SCENARIO = """\
# Small: two nodes and a cut.
cluster 2 interval=500ms timeout=1s
network latency=10ms
at 1s n1 put a "some text"
at 2s cut n1 | n2
at 3s n2 set-add s x
at 4s n2 add hits 3
at 5s heal
at 6s agree 3s
end 10s
"""


def trace_of(text: str, seed: int = 1) -> list[TraceEvent]:
    events: list[TraceEvent] = []
    Simulation(parse(text), seed, trace=TraceRecorder(events.append)).run()
    return events


def test_a_trace_lists_events_in_order() -> None:
    told = [(event.kind, event.source, event.target) for event in trace_of(SCENARIO)]
    starts = [event for event in told if event[0] != "member"]
    assert starts[:2] == [("start", "n1", ""), ("start", "n2", "")]
    kinds = {kind for kind, _, _ in told}
    expected = "start write action call answer frame failed notice agreed member"
    assert kinds == {"call lost", *expected.split()}
    put = next(index for index, event in enumerate(told) if event[0] == "write")
    assert told[put + 1] == ("frame", "n1", "n2")


def test_events_are_formatted_in_columns() -> None:
    lines = [re.sub(r"..\d B", "  9 B", format_event(event)) for event in trace_of(SCENARIO)]
    assert "    1.000000      n1          write                    put a some text: acknowledged 2" in lines
    assert "    1.000000      n1 > n2     frame               9 B  rumor: a=some text (10.000 ms)" in lines
    assert "    2.000000                  action                   cut n1 | n2" in lines
    assert any(" n2 > n1     call lost " in line and "  compare: hash " in line for line in lines)
    assert any(" n2   n1     failed " in line and line.endswith("compare: nobody answered in time") for line in lines)


def test_control_characters_are_escaped() -> None:
    assert format_event(TraceEvent(1.0, "write", "n1", what="put a x\ny\x1b[0m")).endswith(r"put a x\ny\x1b[0m")


def accusation(**said: Any) -> Record:
    return Record(Kind.ACCUSATION, ("n1", "n2"), Origin("n2", 1), 1, 1, Accusation(1, 1, 0.0, **said))


@pytest.mark.parametrize(
    ("record", "words"),
    [
        (Record(Kind.REGISTER, "a", Origin("n1", 1), 1, 1, "text"), "a=text"),
        (Record(Kind.REGISTER, "a", Origin("n1", 1), 1, 1, "a text that is too long"), "a=a text that is …"),
        (Record(Kind.REGISTER, "a", Origin("n1", 1), 1, 1, b"\x01\xff"), "a=01ff"),
        (Record(Kind.REGISTER, "a", Origin("n1", 1), 1, 1, None), "a deleted"),
        (Record(Kind.COUNTER_SHARE, ("c", Origin("n1", 1)), Origin("n1", 1), 1, 1, (3, 1)), "c@n1 +3-1"),
        (Record(Kind.COUNTER_RESET, ("c", Origin("n1", 1)), Origin("n2", 1), 1, 1, (3, 1)), "c@n1 reset to +3-1"),
        (Record(Kind.SET_ELEMENT, ("s", "x", Origin("n1", 1)), Origin("n1", 1), 1, 1, (1, False)), "s+x"),
        (Record(Kind.SET_ELEMENT, ("s", "x", Origin("n1", 1)), Origin("n2", 1), 1, 1, (1, True)), "s-x"),
        (Record(Kind.MEMBER, "n1", Origin("n1", 1), 1, 1, Member(1, "n1:1", left=True)), "member n1 left"),
        (accusation(), "n1 accused by n2"),
        (accusation(withdrawn=True), "n1 is heard again by n2"),
        (accusation(forget=True), "n1 is to be forgotten by n2"),
    ],
)
def test_each_kind_of_record_has_a_short_description(record: Record, words: str) -> None:
    assert describe_record(record) == words


@pytest.mark.parametrize(("kind", "words"), [(Kind.EVENT, "event of a"), (Kind.SHARE_BATCH, "window shares of a")])
def test_records_without_a_key_are_described_by_their_writer(kind, words):
    record = Record(kind=kind, slot=(1, 2), content=(), origin=Origin("a", 1), sequence=1, clock=1)
    assert describe_record(record) == words


def test_each_kind_of_message_has_a_description() -> None:
    text = (
        "cluster 3 chunk=64B retention=2s\ncluster big 8\nat 1s n1 fill k 9\nat 2s n1 delete k1\nat 3s cut n3 | n1 n2\n"
        "at 4s n1 fill later 5\nat 9s heal\nat 12s rot n2 k5\nat 13s join n4 via n1\nat 30s big1 put a 1\n"
        "at 30s link big1 loss=100%\nat 31s big1 put b 1\nat 50s heal\nend 60s"
    )
    told = "\n".join(event.what for event in trace_of(text))
    for words in (
        "compare: hash ",
        "compare: agreed",
        "compare: digest n1:",
        "digest of 8 origins",
        "fetch: what is lacking, by digest ",
        "fetch: everything, by digest ",
        "repair",
        "complete",
        "send: transfer 1 chunk 0, ",
        "heartbeat: incarnation 1, hash ",
        "probe: are you n3",
        "probe: reach n3",
        "probe: not reached",
        "n3 ALIVE > SUSPECT: accused by ",
        "n3 SUSPECT > DEAD: accused by ",
        "n3 DEAD > ALIVE: refuted the accusations",
        "fingerprints differ at equal coverage",
    ):
        assert words in told, words


def test_unreadable_bytes_are_shown_as_unreadable() -> None:
    assert describe_message(b"\xff\xff", KIND_RUMOR, push=True, request=True).startswith("unreadable: ")
    assert describe_message(b"\xff\xff", KIND_PROBE, push=False, request=True).startswith("unreadable: ")
