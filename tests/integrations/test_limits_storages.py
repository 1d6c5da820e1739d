"""The storages for `limits`, with real nodes in this process."""

import asyncio
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from flask import Flask
from flask_limiter import Limiter, commands
from limits import RateLimitItemPerDay, RateLimitItemPerSecond, aio, parse, strategies
from limits.errors import ConfigurationError, StorageError
from limits.storage import storage_from_string

from gossip_grpc import BlockingNode, ClusterKeyFile, Config, GossipError, UnavailableError
from gossip_grpc.client.limiter.host import holder
from gossip_grpc.integrations.limits import counters, storages
from gossip_grpc.testing import cluster
from tests.client.limiter.host_nodes import run_nodes_in_threads
from tests.integrations.app_servers import DAY, avoid_midnight, eventually
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE
from tests.support.timing import shorten

OpenStorage = Callable[..., Any]
THREE_A_DAY = parse("3/day")


@pytest.fixture(autouse=True)
def open_storage(monkeypatch: pytest.MonkeyPatch) -> Iterator[OpenStorage]:
    avoid_midnight()
    shorten(monkeypatch, holder, "SUPERVISION_INTERVAL", 0.05)
    run_nodes_in_threads(monkeypatch)
    with ExitStack() as stack:

        def create(uri: str, **options: Any) -> Any:
            storage: Any = storage_from_string(uri, **{"timeout": DEADLINE} | options)
            return stack.enter_context(closing(storage))

        yield create


@pytest.fixture
def daemon() -> Iterator[BlockingNode]:
    with cluster(1) as (node,):
        yield node


@pytest.fixture(params=["daemon", "embedded"])
def storage(request: pytest.FixtureRequest, open_storage: OpenStorage, tmp_path: Path) -> Any:
    if request.param == "embedded":
        return open_storage(f"gossip+embedded://{closed_port()}", data_dir=str(tmp_path))
    return open_storage(f"gossip://{request.getfixturevalue('daemon').client_address}")


# Strategies


@pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])
def test_a_limit_admits_its_amount_reports_the_rest_and_can_be_cleared(storage: Any, strategy: str) -> None:
    limiter = strategies.STRATEGIES[strategy](storage)
    assert limiter.hit(THREE_A_DAY, "ann", cost=2)
    reset_time, remaining = limiter.get_window_stats(THREE_A_DAY, "ann")
    assert reset_time == pytest.approx((time.time() // DAY + 1) * DAY, abs=1)
    assert remaining == 1
    assert not limiter.test(THREE_A_DAY, "ann", cost=2)
    assert [limiter.hit(THREE_A_DAY, name) for name in ("ann", "ann", "bob")] == [True, False, True]

    limiter.clear(THREE_A_DAY, "ann")

    assert [limiter.get_window_stats(THREE_A_DAY, name).remaining for name in ("ann", "bob")] == [3, 2]


@pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])
def test_the_async_storage_works_in_one_event_loop_after_another(daemon: BlockingNode, strategy: str) -> None:
    storage: Any = storage_from_string(f"async+gossip://{daemon.client_address}", timeout=DEADLINE)
    strategy_type: Any = aio.strategies.STRATEGIES[strategy]
    limiter = strategy_type(storage)

    async def continue_counting() -> None:
        assert [await limiter.hit(THREE_A_DAY) for _ in range(3)] == [True, True, False]
        await limiter.clear(THREE_A_DAY)
        assert await limiter.hit(THREE_A_DAY)
        assert (await limiter.get_window_stats(THREE_A_DAY)).remaining == 2
        assert (await storage.check(), await storage.reset()) == (True, 1)
        await storage.aclose()

    assert asyncio.run(limiter.hit(THREE_A_DAY))
    asyncio.run(continue_counting())


def test_a_sliding_window_admits_the_hits_that_it_reports_as_remaining(
    daemon: BlockingNode, open_storage: OpenStorage
) -> None:
    limiter = strategies.SlidingWindowCounterRateLimiter(open_storage(f"gossip://{daemon.client_address}"))
    limit = RateLimitItemPerSecond(1)
    assert limiter.hit(limit)
    time.sleep(1.01 - time.time() % 1)  # into the next window, where the hit weighs less than one
    assert limiter.get_window_stats(limit).remaining == 1
    assert limiter.hit(limit)


@pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])
def test_a_cost_that_overflows_the_counter_is_rejected_without_an_error(storage: Any, strategy: str) -> None:
    limiter = strategies.STRATEGIES[strategy](storage)
    assert not limiter.hit(THREE_A_DAY, "ann", cost=2**64)
    assert not limiter.hit(THREE_A_DAY, "bob", cost=2**63 - 1)
    # As in other storages, only a fixed window counts rejected hits.
    assert limiter.hit(THREE_A_DAY, "bob") == (strategy != "fixed-window")


@pytest.mark.parametrize("skew", [-3.5, 3.5])
def test_the_reset_time_follows_the_clock_of_the_node(
    daemon: BlockingNode, open_storage: OpenStorage, monkeypatch: pytest.MonkeyPatch, skew: float
) -> None:
    monkeypatch.setattr(counters, "time", SimpleNamespace(time=lambda: time.time() + skew, monotonic=time.monotonic))
    monkeypatch.setattr("gossip_grpc.client.limiter.node.reporter.time", counters.time)
    storage, key = open_storage(f"gossip://{daemon.client_address}"), THREE_A_DAY.key_for()
    storage.incr(key, DAY)
    seconds_left = DAY - time.time() % DAY
    assert storage.get_expiry(key) - counters.time.time() == pytest.approx(seconds_left, abs=2)
    assert storage.get_sliding_window(key, DAY)[3] == pytest.approx(seconds_left + DAY, abs=2)


def test_a_hit_at_the_end_of_a_window_is_not_told_to_wait_for_the_next_one(
    daemon: BlockingNode, open_storage: OpenStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    limiter = strategies.FixedWindowRateLimiter(open_storage(f"gossip://{daemon.client_address}"))
    limit = RateLimitItemPerSecond(1, 2)
    assert not limiter.hit(limit, cost=2)
    time.sleep(2.01 - time.time() % 2)  # until the next window begins; only the node's wall clock switches windows
    just_after = time.time() // 2 * 2 + 0.01  # frozen, because a busy machine may oversleep
    monkeypatch.setattr(counters, "time", SimpleNamespace(time=lambda: just_after, monotonic=time.monotonic))
    assert limiter.get_window_stats(limit).reset_time <= just_after


def test_the_moving_window_is_reported_as_unsupported(storage: Any) -> None:
    with pytest.raises(NotImplementedError, match="MovingWindow"):
        strategies.MovingWindowRateLimiter(storage)


def test_keys_of_any_length_and_content_are_limited_separately(storage: Any) -> None:
    limiter, limit = strategies.FixedWindowRateLimiter(storage), parse("1/day")
    names = ["x" * 5_000, "x" * 5_001, "\udc80", "\0", "é" * 300]
    assert [limiter.hit(limit, name) for name in names] == [True] * 5
    assert [limiter.test(limit, name) for name in names] == [False] * 5


def test_keys_that_do_not_state_their_window_can_be_read_and_cleared(storage: Any) -> None:
    storage.incr("other", 7)
    for key in ("custom", "misleading/1/1/second"):
        storage.incr(key, DAY, amount=4)
        assert (storage.get(key), storage.get_expiry(key) % DAY) == (4, 0)
        storage.clear(key)
        assert storage.get(key) == 0


def test_reset_clears_the_limits_of_other_processes_but_not_of_other_prefixes(
    daemon: BlockingNode, open_storage: OpenStorage
) -> None:
    uri = f"gossip://{daemon.client_address}"
    writer, other_app = open_storage(uri), open_storage(f"{uri}?key_prefix=shop")
    limits = [RateLimitItemPerDay(5, days) for days in (1, 2)]
    for limit in limits:
        writer.incr(limit.key_for(), limit.get_expiry())
        other_app.incr(limit.key_for(), limit.get_expiry())

    assert open_storage(uri).reset() == 2

    assert [(writer.get(limit.key_for()), other_app.get(limit.key_for())) for limit in limits] == [(0, 1)] * 2


def test_hits_leave_no_record_each(daemon: BlockingNode, open_storage: OpenStorage) -> None:
    storage = open_storage(f"gossip://{daemon.client_address}")
    for _ in range(20):
        storage.incr("fixed", DAY)
        storage.acquire_sliding_window_entry("sliding", 100, DAY)
    assert daemon.status().limits["max_receipts"].used == 0
    assert daemon.status().records == 2


@pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])
@pytest.mark.usefixtures("batch_early")
def test_a_busy_limit_is_exact_and_can_be_cleared(storage, strategy):
    limiter, limit = strategies.STRATEGIES[strategy](storage), parse("200/day")
    for _ in range(2):
        assert sum(limiter.hit(limit, "ann") for _ in range(300)) == 200
        assert limiter.get_window_stats(limit, "ann").remaining == 0
        limiter.clear(limit, "ann")


@pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])
def test_a_period_of_several_years_is_counted_in_the_longest_window(storage, strategy):
    limiter, limit = strategies.STRATEGIES[strategy](storage), parse("1 per 2 years")
    assert [limiter.hit(limit) for _ in range(2)] == [True, False]
    assert limiter.get_window_stats(limit).remaining == 0
    assert storage.reset() == 1


@pytest.mark.parametrize("amount", [1, 50, 10_000])
@pytest.mark.usefixtures("batch_early")
def test_a_reset_clears_the_unreported_hits_of_another_worker(daemon, open_storage, amount):
    worker, admin = (open_storage(f"gossip://{daemon.client_address}") for _ in range(2))
    limiter, limit = strategies.FixedWindowRateLimiter(worker), RateLimitItemPerDay(amount)
    for _ in range(3):
        assert sum(limiter.hit(limit) for _ in range(100)) == min(amount, 100)
        admin.reset()
    worker.close()
    assert admin.get(limit.key_for()) == 0


def test_the_commands_of_flask_limiter_work(daemon):
    app = Flask(__name__)
    app.add_url_rule("/", "index", lambda: "")
    limiter = Limiter(lambda: "ann", app=app, default_limits=["2/day"], storage_uri=f"gossip://{daemon.client_address}")

    def run(*arguments):
        return app.test_cli_runner().invoke(commands.cli, arguments, catch_exceptions=False).output

    with closing(limiter.storage):
        app.test_client().get("/")
        assert "GossipStorage" in run("config")
        assert "1 out of 2" in run("limits", "--key", "ann")
        run("clear", "--key", "ann", "-y")
        assert "2 out of 2" in run("limits", "--key", "ann")


# Failures and options


@pytest.mark.parametrize(("text", "value"), [("false", False), ("0", False), ("OFF", False), ("true", True)])
def test_a_boolean_option_is_parsed(text, value, open_storage, monkeypatch):
    given = {}
    connect = storages.open_limiter_transport
    monkeypatch.setattr(
        storages, "open_limiter_transport", lambda **options: given.update(options) or connect(**options)
    )
    open_storage(f"gossip://{closed_port()}?tracing={text}")
    assert given["tracing"] is value


@pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])
@pytest.mark.parametrize(
    ("policy", "statuses"), [("local", [200, 200, 429]), ("allow", [200] * 3), ("reject", [429] * 3)]
)
def test_an_application_follows_its_outage_policy_and_is_told(policy, statuses, strategy):
    app = Flask(__name__)
    app.add_url_rule("/", "index", lambda: "")
    uri = f"gossip://{closed_port()}?on_outage={policy}"
    options = {"default_limits": ["2/day"], "headers_enabled": True, "strategy": strategy}
    with closing(Limiter(lambda: "ann", app=app, storage_uri=uri, **options).storage) as storage:
        assert [app.test_client().get("/").status_code for _ in range(3)] == statuses
        assert "refused" in storage.problem


def test_a_node_that_does_not_respond_causes_a_storage_error(open_storage: OpenStorage) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        for address in (closed_port(), f"127.0.0.1:{silent.getsockname()[1]},{closed_port()}"):
            storage = open_storage(f"gossip://{address}", timeout=0.2)
            with pytest.raises(StorageError):
                storage.incr("key", 60)
            assert not storage.check()
    with pytest.raises(UnavailableError):
        open_storage(f"gossip://{closed_port()}", wrap_exceptions=False).get("key/1/1/day")


def test_calls_fail_without_waiting_during_an_outage_and_recover_after_it(open_storage: OpenStorage) -> None:
    address = closed_port()
    storage = open_storage(f"gossip://{address}", timeout=0.5, wrap_exceptions=False)
    attempts = []
    for _ in range(4):
        with pytest.raises(UnavailableError, match="refused") as caught:
            storage.incr("key", DAY)
        attempts.append(bool(caught.value.attempts))
    assert attempts == [True, False, False, False]

    with cluster(1, client_listen=address):
        deadline, total = time.monotonic() + DEADLINE, 0
        while not total and time.monotonic() < deadline:
            time.sleep(0.05)  # no event marks the end of the circuit breaker's backoff
            with suppress(GossipError):
                total = storage.incr("key", DAY)
        assert storage.incr("key", DAY) == total + 1


async def test_hits_that_are_cleared_during_an_outage_are_not_reported_after_it(open_storage: OpenStorage) -> None:
    address = closed_port()
    limiter = strategies.FixedWindowRateLimiter(open_storage(f"gossip://{address}?on_outage=local"))
    limiter.hit(THREE_A_DAY, "bob")
    limiter.clear(THREE_A_DAY, "nobody")  # sends a report, which later hits wait for
    limiter.hit(THREE_A_DAY, "ann", cost=3)
    limiter.clear(THREE_A_DAY, "ann")
    limiter.hit(THREE_A_DAY, "ann")
    with cluster(1, client_listen=address) as (node,):
        await eventually(lambda: len(list(node.counter.list(window=DAY))) == 2)
        assert [one.value for one in node.counter.list(window=DAY)] == [1, 1]


def test_a_hung_seed_delays_only_the_first_request_and_fails_none(
    open_storage: OpenStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten(monkeypatch, "gossip_grpc.node.host_node.node.LAST_SYNC_TIMEOUT", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        uri = f"gossip+embedded://127.0.0.1:{silent.getsockname()[1]}?bootstrap_window=600&data_dir={tmp_path}"
        started = time.monotonic()
        storage = open_storage(uri, timeout=1)
        assert [storage.incr("key", DAY) for _ in range(500)] == list(range(1, 501))
        storage.close()
        assert time.monotonic() - started < DEADLINE


def test_flask_limiter_falls_back_to_memory_without_a_node() -> None:
    app = Flask(__name__)
    app.add_url_rule("/", "index", lambda: "")
    uri = f"gossip://{closed_port()}?timeout=0.2"
    limiter: Any = Limiter(
        lambda: "ann", app=app, default_limits=["2/day"], storage_uri=uri, in_memory_fallback_enabled=True
    )
    with closing(limiter.storage):
        assert [app.test_client().get("/").status_code for _ in range(3)] == [200, 200, 429]


@pytest.mark.real
def test_the_cluster_key_comes_from_the_uri_an_option_or_the_environment(
    open_storage: OpenStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = tmp_path / "cluster.key"
    key.touch(mode=0o600)
    key.write_bytes(subprocess.check_output([sys.executable, "-m", "gossip_grpc", "key", "new"]))
    with cluster(1, cluster_key_file=str(key), cluster="limits") as (node,):
        uri = f"gossip://{node.client_address}"
        assert not open_storage(uri, timeout=0.5).check()
        assert open_storage(f"{uri}?cluster_key_file={key}").incr("key", DAY) == 1
        assert open_storage(uri, security=ClusterKeyFile(str(key))).incr("key", DAY) == 2
        monkeypatch.setenv("GOSSIP_CLUSTER_KEY_FILE", str(key))
        assert open_storage(uri).incr("key", DAY) == 3
        embedded = f"gossip+embedded://{node.peer_address}?data_dir={tmp_path}&bootstrap_window={DEADLINE}"
        assert open_storage(embedded).check()
        assert open_storage(embedded).incr("key", DAY) == 4


@pytest.mark.parametrize(
    ("uri", "message"),
    [
        ("gossip://127.0.0.1:port", "127.0.0.1:port"),
        ("gossip://127.0.0.1:1/0", "without a user or a path"),
        ("gossip://127.0.0.1:1?timeout=soon", "timeout must be a positive number"),
        ("gossip://127.0.0.1:1?key_prefix=", "key_prefix must be"),
        ("async+gossip://127.0.0.1:1?timout=1", "unknown option 'timout'"),
        ("gossip://127.0.0.1:1?on_outage=ignore", "must be local, allow, reject or raise"),
        ("gossip://127.0.0.1:1?tracing=maybe", "tracing must be true or false"),
        ("gossip+embedded://", "at least one seed"),
        ("gossip+embedded://127.0.0.1:0", "invalid seeds '127.0.0.1:0'; expected HOST:PORT"),
        ("gossip+embedded://127.0.0.1:1?node_id=a", "unknown option 'node_id'"),
        ("gossip+embedded://127.0.0.1:1?reap_after=never", "reap_after"),
        ("gossip+embedded://127.0.0.1:1?cluster_key_file=/missing", "cannot read the cluster key"),
        ("gossip+embedded://app.invalid:7946", "need a cluster key"),
    ],
)
def test_an_invalid_uri_is_rejected_at_once(uri: str, message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        storage_from_string(uri)


@pytest.mark.real
@pytest.mark.parametrize("extra", ["limits", "socketio"])
def test_an_integration_names_its_missing_extra(extra: str) -> None:
    program = f"""
import sys
class Hider:
    def find_spec(self, name, *_):
        if name == {extra!r}:
            raise ModuleNotFoundError(name=name)
sys.meta_path.insert(0, Hider())
import gossip_grpc.integrations.{extra}
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert f"[{extra}]" in done.stderr.splitlines()[-1]


# Embedded nodes. Storages with different directories are different hosts.


@pytest.fixture
def seed() -> str:
    return closed_port()


@pytest.fixture
def start_worker(open_storage: OpenStorage, seed: str, tmp_path: Path) -> OpenStorage:
    def start(name: str, machine: str = "a") -> Any:
        worker = open_storage(f"gossip+embedded://{seed}", data_dir=str(tmp_path / machine), tags={"worker": name})
        worker.incr("key", DAY)
        assert worker.check()
        return worker

    return start


def is_listening(address: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", int(address.rpartition(":")[2]))) == 0


@pytest.mark.real
def test_a_node_starts_at_the_first_call(open_storage: OpenStorage, seed: str, tmp_path: Path) -> None:
    storage = open_storage(f"gossip+embedded://{seed}", data_dir=str(tmp_path))
    assert not is_listening(seed)
    assert storage.check()
    assert is_listening(seed)


async def test_a_worker_takes_over_a_free_seed_address_so_that_new_machines_can_join(
    start_worker: OpenStorage, seed: str
) -> None:
    holder, survivor = start_worker("holder"), start_worker("survivor", machine="c")
    await eventually(lambda: holder.get("key") == survivor.get("key") == 2)
    holder.close()
    await eventually(lambda: is_listening(seed))
    newcomer = start_worker("newcomer", machine="b")
    await eventually(lambda: newcomer.get("key") == survivor.get("key") == 3)


async def test_workers_of_one_machine_find_each_other_without_a_seed(start_worker: OpenStorage, seed: str) -> None:
    config = Config(node_id="stranger", cluster="other", peer_listen=seed, client_listen="127.0.0.1:0")
    with BlockingNode(config):
        workers = [start_worker("first"), start_worker("second")]
        await eventually(lambda: [worker.get("key") for worker in workers] == [2, 2])


@pytest.mark.real
async def test_recycled_workers_add_no_origins_or_records(start_worker: OpenStorage, seed: str) -> None:
    config = Config(node_id="observer", cluster="limits", peer_listen=seed, client_listen="127.0.0.1:0")
    with BlockingNode(config) as observer:
        for number in range(5):
            start_worker(str(number)).close()
        await eventually(lambda: observer.counter.get("limits/hits/key", window=DAY) == 5)
        status = observer.status()
    assert (len(status.coverage), status.records) == (2, 1)


def test_a_damaged_slot_is_replaced(start_worker: OpenStorage, tmp_path: Path) -> None:
    start_worker("first").close()
    [database] = tmp_path.rglob("state.db")
    database.write_bytes(b"damaged" * 1_000)
    assert start_worker("second").get("key") == 2


async def test_a_worker_recovers_when_its_directory_is_deleted(start_worker: OpenStorage, tmp_path: Path) -> None:
    worker = start_worker("first")
    (tmp_path / "a").rename(tmp_path / "deleted")
    shutil.rmtree(tmp_path / "deleted", ignore_errors=True)
    await eventually(lambda: list(tmp_path.glob("a/*/*/data/state.db")))
    assert worker.acquire_sliding_window_entry("other", 1, DAY)


async def test_a_node_that_cannot_start_causes_a_storage_error_until_it_can(
    open_storage: OpenStorage, seed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    shared = tmp_path / f"gossip-grpc-{os.getuid()}"
    shared.mkdir()
    shared.chmod(0o777)
    storage = open_storage(f"gossip+embedded://{seed}")
    with pytest.raises(StorageError) as caught:
        storage.incr("key", DAY)
    assert "not a private directory" in str(caught.value.storage_error)
    shared.chmod(0o700)
    await eventually(storage.check)
