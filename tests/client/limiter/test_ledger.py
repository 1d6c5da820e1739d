"""A limiter's local counts."""

from gossip_grpc.client.limiter.node.ledger import Ledger
from gossip_grpc.common.rate_limit import RateLimit, RateLimitDecision
from gossip_grpc.gen.gossip.v1.counter_pb2 import CounterServiceReportHitsResponse


def test_a_limiter_that_has_reported_being_idle_repeats_no_rejection():
    """The node does not wait for such a limiter when it resets a key."""
    ledger, rule = Ledger(""), RateLimit(1, 60_000)
    response = CounterServiceReportHitsResponse(lease_milliseconds=1000)
    ledger.record_decision("k", "", rule, 1, RateLimitDecision(False, 0, 60_000), 0.0, 0, is_busy=True)
    assert ledger.next_request(0.0, 0).reports
    ledger.on_response(response, 0.0)
    assert not ledger.try_hit("k", "", rule, 1, 0.1, 100).allowed
    assert not ledger.next_request(0.7, 700).reports
    ledger.on_response(response, 0.7)
    assert ledger.try_hit("k", "", rule, 1, 0.8, 800) is None
