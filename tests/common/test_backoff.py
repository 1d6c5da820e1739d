"""The one exponential backoff of nodes and clients."""

from gossip_grpc.common.backoff import Backoff


def test_the_delay_grows_by_its_factor_up_to_the_maximum() -> None:
    assert [Backoff(0.5, 3.0).delay(retries) for retries in range(5)] == [0.5, 1.0, 2.0, 3.0, 3.0]
    assert [Backoff(4.0, 300.0, factor=10.0).delay(retries) for retries in range(3)] == [4.0, 40.0, 300.0]


def test_the_delay_does_not_overflow_after_days_of_retries() -> None:
    assert Backoff(0.05, 1.0).delay(1_000_000) == 1.0
