"""HTTPS checks cannot monopolize a node's event loop."""

import socket
import ssl

import pytest

from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import check_plans, checks, probes


def plan(target: str, port: int = 1) -> check_plans.CheckPlan:
    return check_plans.plan_basic_check(discovery_pb2.Check(target=target), "127.0.0.1", port, is_local=True)


async def test_an_https_check_loads_no_ca_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", lambda *_: pytest.fail("the CA bundle was loaded"))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(probes.CheckFailed, match="no connection"):
            await plan("https:///health", closed.getsockname()[1]).probe("")


@pytest.mark.parametrize(("target", "per_second"), [("http:///health", 500), ("https:///health", 100)])
def test_the_rate_of_checks_depends_on_their_cost(target: str, per_second: int) -> None:
    limiter, weight = checks.CheckRateLimiter(), plan(target).weight
    waits = [limiter.reserve_slot(weight) for _ in range(per_second * 20)]
    assert 15 < waits[-1] <= 20.001
