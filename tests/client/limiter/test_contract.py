"""A daemon, an embedded node and the host table behave alike, behind `Limiter` and behind the adapter for `limits`."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from uuid import uuid4

import pytest

from gossip_grpc import Client, InvalidArgumentError, UnavailableError
from gossip_grpc.client import Limiter
from gossip_grpc.client.limiter.host import holder, table
from gossip_grpc.client.limiter.host.backend import HostTableSource
from gossip_grpc.client.limiter.host.settings import build_config
from gossip_grpc.integrations.limits.counters import WindowCounters
from gossip_grpc.testing import cluster
from tests.integrations.app_servers import eventually
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE
from tests.support.timing import lengthen

YEAR = 366 * 86_400
KEY = "ann/3/366/day"


class Backend:
    """Opens limiters that share their counts, and makes their calls fail."""

    def __init__(self, kind, node, directory, stack):
        self._kind, self._node, self._stack = kind, node, stack
        self._config = build_config(closed_port(), {"data_dir": str(directory)})
        self._prefix, self._is_down = uuid4().hex, False

    def open_limiter(self, policy="raise"):
        return self._stack.enter_context(Limiter(self._open_source(), self._prefix, policy, DEADLINE))

    def open_counters(self, policy="raise"):
        counters = WindowCounters(self._open_source(), self._prefix, policy, DEADLINE)
        self._stack.callback(counters.engine.backend.close)
        return counters

    @contextmanager
    def outage(self):
        def fail(*_):
            raise sqlite3.OperationalError("out of order")

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self, "_is_down", True)
            patch.setattr(table.HitTable, "add_hits", fail)
            patch.setattr(table.HitTable, "decide", fail)
            yield

    def _open_source(self):
        if self._kind == "host table":
            return HostTableSource(self._config)
        caller = Client(self._node.client_address) if self._kind == "daemon" else self._node
        transport = caller._open_limiter_transport(DEADLINE)  # noqa: SLF001

        def run(call):
            if self._is_down:
                raise UnavailableError("out of order")
            return transport.run(call)

        def try_hit(*hit):
            return None if self._is_down else transport.try_hit(*hit)

        return replace(transport, run=run, try_hit=transport.try_hit and try_hit)


@pytest.fixture(scope="module")
def shared_node():
    with cluster(1) as (node,):
        yield node


@pytest.fixture(params=["daemon", "embedded node", "host table"])
def backend(request, shared_node, tmp_path, monkeypatch, batch_early):
    monkeypatch.setattr(holder.NodeHolder, "_stand_by", lambda *_: None)
    monkeypatch.setattr(table, "NODE_SILENCE_TIMEOUT", 3_600)
    for module in ("allowances", "servicers.limiters"):  # a stalled test machine must not look like a hung limiter
        lengthen(monkeypatch, f"gossip_grpc.node.server.{module}.LEASE_PERIOD")
    with ExitStack() as stack:
        yield Backend(request.param, shared_node, tmp_path, stack)


@pytest.mark.parametrize("sliding", [False, True])
async def test_only_admitted_requests_count(backend, sliding):
    first, second = backend.open_limiter(), backend.open_limiter()
    results = [first.hit("k", 5, YEAR, amount, sliding) for amount in (3, 3, 0)]
    results += [await second.hit_async("k", 5, YEAR, amount, sliding) for amount in (2, 1)]
    assert [one.allowed for one in results] == [True, False, True, True, False]
    assert [one.remaining for one in results] == [2, 2, 2, 0, 0]
    assert 0 < results[0].reset_after <= YEAR
    assert first.problem is None


def test_concurrent_limiters_admit_exactly_the_limit(backend):
    limiters = [backend.open_limiter() for _ in range(2)] * 2
    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(lambda one: sum(one.hit("k", 100, YEAR).allowed for _ in range(40)), limiters)) == 100


def test_invalid_arguments_raise_under_any_policy(backend):
    limiter, counters = backend.open_limiter("allow"), backend.open_counters("allow")
    for hit in [(7, 1), ("k", -1), ("k", 1, 0), ("k", 1, 2 * YEAR), ("k", 1, 60, -1), ("k", 1, 60, True)]:
        with pytest.raises(InvalidArgumentError):
            limiter.hit(*hit)
    for window, cost in [(0, 1), ("60", 1), (60, 1.0), (60, "1")]:
        with pytest.raises(InvalidArgumentError):
            counters.increment("k", window, cost)
    with pytest.raises(InvalidArgumentError):
        counters.acquire_sliding("k", 3, 60, -1)
    with pytest.raises(InvalidArgumentError, match="on_outage"):
        backend.open_limiter("ignore")


def test_a_storage_takes_any_integer_as_a_cost(backend):
    counters = backend.open_counters()
    assert [counters.increment(KEY, YEAR, cost) for cost in (True, False, 4, -3)] == [1, 1, 5, 2]
    assert counters.increment(KEY, YEAR, 2**70) >= 2**63 - 1
    assert [counters.acquire_sliding("k", 1, YEAR, cost) for cost in (False, True, True)] == [True, True, False]


def test_another_storage_reads_and_resets_the_totals(backend):
    writer, reader = backend.open_counters(), backend.open_counters()
    keys = [KEY, "custom", "other"]
    for key in keys:
        writer.increment(key, YEAR, 2)
    assert reader.get_reset_time("custom") % YEAR == 0
    reader.clear_key("custom")
    assert [reader.get_total(key) for key in keys] == [2, 0, 2]
    assert reader.clear_all() == 2
    assert [writer.get_total(key) for key in keys] == [0, 0, 0]


@pytest.mark.parametrize(("policy", "admitted", "remaining"), [("local", 2, 0), ("allow", 4, 2), ("reject", 0, 2)])
async def test_the_policy_decides_during_an_outage(backend, policy, admitted, remaining, caplog):
    limiter, other = backend.open_limiter(policy), backend.open_limiter()
    limiter.hit("k", 3, YEAR)
    with backend.outage():
        results = [limiter.hit("k", 3, YEAR)] + [await limiter.hit_async("k", 3, YEAR) for _ in range(3)]
        assert sum(map(bool, results)) == admitted
        assert "out of order" in limiter.problem
    assert caplog.text.count("the shared rate limit has failed") == 1
    await eventually(lambda: limiter.hit("probe", 1, YEAR, 0) and limiter.problem is None)
    await eventually(lambda: other.hit("k", 3, YEAR, 0).remaining == remaining)


def test_a_storage_raises_or_counts_locally_during_an_outage(backend):
    strict, local = backend.open_counters(), backend.open_counters("local")
    with backend.outage():
        with pytest.raises(UnavailableError, match="out of order"):
            strict.increment(KEY, YEAR, 1)
        assert [local.increment(KEY, YEAR, 2), local.increment(KEY, YEAR, 2), local.get_total(KEY)] == [2, 4, 4]
    local.engine.backend.close()
    assert strict.get_total(KEY) == 4
