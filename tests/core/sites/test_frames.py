"""The window of a bridge, and the bounds of relayed probes."""

import random
from types import SimpleNamespace

from gossip_grpc.core.members.sites import BRIDGE_WINDOW_BYTES
from gossip_grpc.core.messages import MAX_ROUTE_LENGTH, Checkpoint, Outbox, ProbeRequest, RelayedProbe
from gossip_grpc.core.model.records import Kind, Origin, Record
from gossip_grpc.core.sites import probe_relay
from gossip_grpc.core.sites.bridge_links import BridgeLinks
from gossip_grpc.core.sites.probe_relay import ProbeRelay

PROBE = ProbeRequest(Origin("target", 1))


def value(writer, size):
    return Record(Kind.REGISTER, "key", Origin(writer, 1), 1, 1, bytes(size))


def test_the_window_holds_back_one_writer_and_opens_only_for_a_checkpoint_that_was_sent():
    outbox = Outbox()
    links, bulk, flag = BridgeLinks(outbox), value("bulk", BRIDGE_WINDOW_BYTES - 100), value("flag", 100)
    assert links.send_records("b", [bulk], 0.0)
    _, checkpoint = (send.message for send in outbox.take())
    links.on_checkpoint("b", Checkpoint(10**9, is_acknowledgement=True), 0.1)
    assert not links.send_records("b", [bulk, flag], 0.1)
    assert [send.message.records for send in outbox.take()] == [[flag]]
    links.on_checkpoint("b", Checkpoint(checkpoint.position, is_acknowledgement=True), 0.25)
    assert links.open["b"].round_trip == 0.25
    assert links.send_records("b", [value("bulk", BRIDGE_WINDOW_BYTES // 2)], 0.3)


def test_a_relay_forwards_a_request_once_within_a_bounded_route_and_memory(monkeypatch):
    monkeypatch.setattr(probe_relay, "MAX_SEEN_PROBES", 4)
    outbox, membership = Outbox(), SimpleNamespace(node_id="relay", sites=None)
    relay = ProbeRelay(membership, ["caller", "next"], outbox, random.Random(1), respond=None, timeout=1.0)

    def forward(number, route=("caller",)):
        relay.on_message(RelayedProbe(number, route, PROBE), 0.0)
        return [send.node_id for send in outbox.take()]

    assert [forward(1), forward(1), forward(2, ("caller",) * MAX_ROUTE_LENGTH)] == [["next"], [], []]
    for number in range(3, 7):
        forward(number)
    assert [forward(6), forward(1)] == [[], ["next"]]
