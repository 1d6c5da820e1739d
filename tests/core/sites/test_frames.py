"""The window of a bridge, the bounds of relayed probes, and rounds that bypass the gateways."""

import random
from types import SimpleNamespace

from gossip_grpc.core.members.membership import Peer
from gossip_grpc.core.members.sites import BRIDGE_WINDOW_BYTES
from gossip_grpc.core.messages import (
    MAX_ROUTE_LENGTH,
    Checkpoint,
    Outbox,
    ProbeReply,
    ProbeRequest,
    Records,
    RelayedProbe,
    SyncOffer,
)
from gossip_grpc.core.model.records import Kind, Origin, Record
from gossip_grpc.core.sites import probe_relay
from gossip_grpc.core.sites.bridge_links import BridgeLinks
from gossip_grpc.core.sites.probe_relay import ProbeRelay
from gossip_grpc.core.sites.site_sync import SiteSync
from tests.core.virtual import VirtualCluster

PROBE = ProbeRequest(Origin("target", 1))


def value(writer, size):
    return Record(Kind.REGISTER, "key", Origin(writer, 1), 1, 1, bytes(size))


def test_the_window_holds_back_one_writer_and_opens_only_for_a_checkpoint_that_was_sent():
    outbox = Outbox()
    links, bulk, flag = BridgeLinks(outbox), value("bulk", BRIDGE_WINDOW_BYTES - 100), value("flag", 100)
    assert links.send_records("b", Records([bulk]), 0.0)
    _, checkpoint = (send.message for send in outbox.take())
    links.on_checkpoint("b", Checkpoint(10**9, is_acknowledgement=True), 0.1)
    assert not links.send_records("b", Records([bulk, flag]), 0.1)
    assert [send.message.records for send in outbox.take()] == [[flag]]
    links.on_checkpoint("b", Checkpoint(checkpoint.position, is_acknowledgement=True), 0.25)
    assert links.open["b"].round_trip == 0.25
    assert links.send_records("b", Records([value("bulk", BRIDGE_WINDOW_BYTES // 2)]), 0.3)


def test_the_window_follows_the_measured_throughput():
    links, now = BridgeLinks(Outbox()), 0.0

    def transfer(size, bytes_per_second):
        nonlocal now
        is_sent = links.send_records("b", Records([value("writer", size)]), now)
        now += 0.08 + is_sent * size / bytes_per_second
        links.on_checkpoint("b", Checkpoint(links.open["b"].checkpoint, is_acknowledgement=True), now)
        return is_sent

    links.record_frame("b", now)
    links.on_checkpoint("b", Checkpoint(0, is_acknowledgement=True), now := 0.08)
    assert [transfer(size, 125_000) for size in (100_000, 100_000, 200_000)] == [True, True, False]
    sizes = (100_000, 20_000, 600_000, 1 << 20, 2 << 20)
    assert [transfer(size, 12_500_000) for size in sizes] == [True, True, True, True, False]
    assert [transfer(size, 125_000) for size in (600_000, 200_000, 100_000)] == [True, False, True]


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


def test_a_response_after_the_timeout_is_ignored():
    outbox, results = Outbox(), []
    relay = ProbeRelay(SimpleNamespace(node_id="caller"), ["target"], outbox, random.Random(1), respond=None, timeout=1)
    relay.send_probe(PROBE, lambda reply, _: results.append(reply), 0.0)
    (sent,) = outbox.take()
    relay.tick(relay.deadline)
    relay.on_message(RelayedProbe(sent.message.id, (), ProbeReply(reached=True)), 2.0)
    assert results == [None]


def test_a_member_bypasses_the_gateways_only_for_a_site_that_keeps_responding_while_it_is_cut_off():
    rounds = []
    scheduler = SimpleNamespace(start_round=lambda _, now, **__: rounds.append(now))
    sync, sites = SiteSync(None, scheduler, (), Outbox()), SimpleNamespace(site_of=lambda _: "b", connected={"a"})
    for now in (0, 10, 100, 110, 120):
        sync.record_response(sites, Peer("b1:1", "b1"), now)
    assert rounds == [120]


def test_offers_start_no_round_once_the_cluster_has_no_sites():
    cluster = VirtualCluster()
    engine, other = cluster.grow(2)
    cluster.pass_time(5)
    cluster.silence()
    rounds = engine.stats.rounds
    engine.on_message(other.store.origin, "n1:1", SyncOffer(), cluster.now)
    outbox = Outbox()
    sync = SiteSync(engine.membership, engine.scheduler, ["n1"], outbox)
    sync.offer_sync(["n1"], cluster.now)
    sync.tick(None, sync.deadline)
    cluster.pass_time(1)
    assert (engine.stats.rounds, outbox.take()) == (rounds, [])
