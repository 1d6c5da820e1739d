"""Limiters and buffered counters, with real nodes."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import grpc
import pytest

from gossip_grpc import (
    AsyncClient,
    Client,
    Config,
    ConfigError,
    GossipError,
    InvalidArgumentError,
    Node,
    UnavailableError,
)
from gossip_grpc.client.limiter.node import ledger, reporter
from gossip_grpc.core.model.records import Kind
from gossip_grpc.gen.gossip.v1 import counter_pb2, counter_pb2_grpc
from gossip_grpc.node.server import allowances
from gossip_grpc.node.server.servicers import limiters
from gossip_grpc.node.storage.backups import inspect
from gossip_grpc.testing import cluster
from tests.integrations.app_servers import eventually
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT, lengthen, shorten

YEAR = 366 * 86_400


@pytest.fixture
def node(monkeypatch):
    for module in (allowances, limiters):  # a stalled test machine must not look like a hung limiter
        lengthen(monkeypatch, module, "LEASE_PERIOD")
    with cluster(1) as (one,):
        yield one


def open_limiter(address, **options):
    return Client(address).counter.limiter(timeout=CALL_TIMEOUT, **options)


def hit_busily(limiter, count):
    """Return whether all hits were admitted. On a slow network, one thread stays below the rate of a busy process."""
    with ThreadPoolExecutor(4) as pool:
        return all(pool.map(lambda _: limiter.hit("k", 10**6, YEAR), range(count)))


def count_writes(node):
    return max(node.status().coverage.values())


@pytest.mark.parametrize("sliding", [False, True])
@pytest.mark.usefixtures("batch_early")
def test_limiters_plain_calls_and_the_node_itself_share_an_exact_limit(node, sliding):
    with ExitStack() as stack, ThreadPoolExecutor(8) as pool:
        callers = [stack.enter_context(open_limiter(node.client_address)).hit for _ in range(3)] * 2
        callers += [
            stack.enter_context(Client(node.client_address, timeout=CALL_TIMEOUT)).counter.limit,
            node.counter.limit,
        ]
        admitted = pool.map(lambda hit: sum(bool(hit("k", 500, YEAR, 1, sliding)) for _ in range(120)), callers)
        assert sum(admitted) == 500
    assert node.counter.get("k", window=YEAR) == 500


def test_a_busy_limiter_batches_its_hits_and_reports_the_last_ones_at_close(node):
    with open_limiter(node.client_address, prefix="ip/") as limiter:
        assert hit_busily(limiter, 5_000)
    assert node.counter.get("ip/k", window=YEAR) == 5_000
    assert count_writes(node) < 2_500
    with pytest.raises(GossipError, match="closed"):
        limiter.hit("k", 10**6, YEAR)


@pytest.mark.real
@pytest.mark.parametrize(("batch_after", "is_batched"), [("", False), ("900", False), ("0", True), ('"50"\r', True)])
def test_a_new_process_batches_only_after_the_configured_number_of_calls(node, monkeypatch, batch_after, is_batched):
    monkeypatch.setenv("GOSSIP_BATCH_AFTER", batch_after)
    program = f"""
from gossip_grpc import Client
limiter = Client({node.client_address!r}).counter.limiter(timeout={DEADLINE})
for _ in range(900):
    limiter.hit("k", 10**6, {YEAR})
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=3 * DEADLINE)
    assert node.counter.get("k", window=YEAR) == 900
    assert (count_writes(node) < 900) == is_batched


@pytest.mark.parametrize("batch_after", ["-1", "1s", "1.5", "off"])
def test_a_malformed_batching_threshold_is_rejected(monkeypatch, batch_after):
    monkeypatch.setenv("GOSSIP_BATCH_AFTER", batch_after)
    with pytest.raises(ConfigError, match="GOSSIP_BATCH_AFTER must be a number of calls"):
        open_limiter("127.0.0.1:1")


@pytest.mark.usefixtures("batch_early")
def test_a_hit_that_interrupts_another_one_counts_too(node, monkeypatch):
    """As a signal handler or a finalizer would."""
    check, nested = ledger.check_rate_limit, []

    def interrupt(*args, **kwargs):
        monkeypatch.setattr(ledger, "check_rate_limit", check)
        nested.append(limiter.hit("k", 10**6, YEAR))
        return check(*args, **kwargs)

    monkeypatch.setattr(ledger, "check_rate_limit", interrupt)
    with open_limiter(node.client_address) as limiter:
        assert hit_busily(limiter, 2_000)
    assert (len(nested), node.counter.get("k", window=YEAR)) == (1, 2_001)


@pytest.mark.usefixtures("batch_early")
async def test_a_reset_reaches_a_limiter_that_rejects_by_itself(node):
    with AsyncClient(node.client_address).counter.limiter(timeout=CALL_TIMEOUT) as limiter:
        assert sum([bool(await limiter.hit_async("k", 3, YEAR)) for _ in range(300)]) == 3
        node.counter.reset("k", window=YEAR)
        await eventually(lambda: any(limiter.hit("k", 3, YEAR) for _ in range(50)))


@pytest.mark.real
def test_a_process_and_its_forked_child_each_report_their_own_hits_at_exit(node, monkeypatch):
    monkeypatch.setenv("GOSSIP_BATCH_AFTER", "0")
    program = f"""
import multiprocessing
from gossip_grpc import Client
limiter = Client({node.client_address!r}).counter.limiter(timeout={DEADLINE})
def work():
    for _ in range(1_000):
        limiter.hit("k", 10**6, {YEAR})
work()
child = multiprocessing.get_context("fork").Process(target=work)
child.start()
child.join()
work()
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=3 * DEADLINE)
    assert node.counter.get("k", window=YEAR) == 3_000


@pytest.mark.usefixtures("batch_early")
async def test_hits_during_an_outage_are_limited_locally_and_counted_afterwards():
    address = closed_port()
    with open_limiter(address) as limiter:
        assert [limiter.hit("k", 2, YEAR).allowed for _ in range(3)] == [True, True, False]
        assert "refused" in limiter.problem
        with cluster(1, client_listen=address) as (node,):
            await eventually(lambda: node.counter.get("k", window=YEAR) == 2)
            assert (limiter.hit("k", 2, YEAR).allowed, limiter.problem) == (False, None)


@pytest.mark.usefixtures("batch_early")
def test_a_full_node_causes_one_warning_although_known_keys_succeed(caplog):
    with cluster(1, max_records=2) as (node,), open_limiter(node.client_address) as limiter:
        assert all(limiter.hit(key, 100, YEAR) for number in range(5) for key in (f"k{number}", "k0"))
        assert limiter.problem
    assert caplog.text.count("the shared rate limit has failed") == 1


@pytest.mark.usefixtures("batch_early")
async def test_reports_resume_after_a_thread_could_not_be_started(monkeypatch):
    def refuse(_):
        raise RuntimeError("can't start new thread")

    address = closed_port()
    with open_limiter(address) as limiter:
        start = threading.Thread.start
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", lambda one: (refuse if "limiter" in one.name else start)(one))
            limiter.hit("k", 9, YEAR)
        limiter.hit("k", 9, YEAR)
        with cluster(1, client_listen=address) as (node,):
            await eventually(lambda: node.counter.get("k", window=YEAR) == 2)


@pytest.mark.usefixtures("batch_early")
def test_closing_reports_the_hits_of_an_outage_or_logs_their_loss(caplog, monkeypatch):
    address = closed_port()
    early, late = open_limiter(address), open_limiter(address)
    assert (early.hit("k", 9, YEAR, 3).allowed, late.hit("k", 9, YEAR, 2).allowed) == (True, True)
    shorten(monkeypatch, reporter, "LAST_RETRY_PERIOD", 0.2)
    early.close()
    lengthen(monkeypatch, reporter, "LAST_RETRY_PERIOD")
    lengthen(monkeypatch, "gossip_grpc.client.limiter.node.backends.EXIT_TIMEOUT")
    with cluster(1, client_listen=address) as (node,):
        late.close()
        assert node.counter.get("k", window=YEAR) == 2
    assert [line[:17] for line in caplog.messages if "may be lost" in line] == ["3 rate limit hits"]


def test_the_policy_raise_passes_the_error_on():
    with open_limiter(closed_port(), on_outage="raise") as limiter, pytest.raises(UnavailableError):
        limiter.hit("k", 1)


@pytest.mark.parametrize(
    "arguments",
    [("", 1), ("k" * 600, 1), (7, 1), ("k", -1), ("k", []), ("k", 1, 0), ("k", 1, 2 * YEAR), ("k", 1, 60, -1)],
)
def test_an_invalid_hit_is_rejected_even_during_an_outage(arguments):
    with open_limiter(closed_port(), on_outage="allow") as limiter, pytest.raises(InvalidArgumentError):
        limiter.hit(*arguments)


def test_a_batch_is_checked_in_order_and_an_invalid_entry_counts_nothing():
    def check(*keys):
        entries = [{"key": key, "limit": 2, "window": {"seconds": YEAR}} for key in keys]
        response = stub.LimitBatch(counter_pb2.CounterServiceLimitBatchRequest(entries=entries), timeout=DEADLINE)
        return ["full" if one.node_full else one.allowed for one in response.outcomes]

    with cluster(1, max_records=2) as (node,), grpc.insecure_channel(node.client_address) as channel:
        stub = counter_pb2_grpc.CounterServiceStub(channel)
        with pytest.raises(grpc.RpcError, match=r"entries\[1\].key"):
            check("a", "")
        assert check("a", "a", "a", "b", "c", "b") == [True, True, False, True, "full", True]


# Embedded nodes


def test_threads_of_an_embedded_node_get_distinct_values_and_an_exact_limit(node):
    def work(_):
        return [
            (node.counter.add("n"), node.counter.add("w", window=YEAR), node.counter.limit("k", 5_000, YEAR).allowed)
            for _ in range(2_000)
        ]

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-4)
    try:
        with ThreadPoolExecutor(4) as pool:
            values, totals, decisions = zip(*(row for rows in pool.map(work, range(4)) for row in rows), strict=True)
    finally:
        sys.setswitchinterval(interval)
    assert sorted(values) == sorted(totals) == list(range(1, 8_001))
    with Client(node.client_address) as client:
        assert (sum(decisions), node.counter.get("n"), client.counter.get("w", window=YEAR)) == (5_000, 8_000, 8_000)


def test_buffered_hits_survive_a_graceful_restart(tmp_path):
    for run in (1, 2):
        with cluster(1, data_dir=str(tmp_path)) as (node,), node.counter.limiter(timeout=CALL_TIMEOUT) as limiter:
            assert sum(one.value for one in node.counter.list(window=YEAR)) == (run - 1) * 6_000
            assert all(limiter.hit(f"k{number % 300}", 1_000, YEAR) for number in range(6_000))
        assert inspect(tmp_path).counts[Kind.COUNTER_SHARE] == 300


async def test_the_limiter_of_an_asyncio_node_works_from_its_loop_and_from_threads():
    async with Node(Config(node_id="a", peer_listen="127.0.0.1:0", client_listen="127.0.0.1:0")) as node:
        await node.wait_ready()
        limiter = node.counter.limiter(timeout=CALL_TIMEOUT)
        with pytest.raises(InvalidArgumentError, match="hit_async"):
            limiter.hit("k", 100, YEAR)
        assert (await asyncio.to_thread(limiter.hit, "k", 100, YEAR)).remaining == 99
        assert sum([bool(await limiter.hit_async("k", 100, YEAR)) for _ in range(200)]) == 99
