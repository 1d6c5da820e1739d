"""The shared table of a host: exact limits, faults of its files, and its exchange with other hosts."""

import os
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from unittest import mock

import pytest

from gossip_grpc import BlockingNode, Config, ConfigError, ResourceExhaustedError, UnavailableError
from gossip_grpc.client.limiter.engine import LimiterEngine
from gossip_grpc.client.limiter.host import backend, database, holder, node_process, other_hosts, table
from gossip_grpc.client.limiter.host.settings import build_config, identify_cluster
from gossip_grpc.common.rate_limit import RateLimit
from gossip_grpc.node.embedding.worker_slots import WorkerSlot
from gossip_grpc.node.host_node import node
from gossip_grpc.node.host_node.replication import TableReplicator
from gossip_grpc.process.runtime.directories import prepare_slots_directory
from tests.client.limiter.host_nodes import run_nodes_in_threads
from tests.integrations.app_servers import eventually
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE

YEAR = 366 * 86_400
THREE, WIDE = RateLimit(3, 1000 * YEAR), RateLimit(10_000, 1000 * YEAR, counts_rejected=True)


class Host(LimiterEngine):
    def __init__(self, config, policy, timeout):
        super().__init__(backend.HostTableSource(config), "k", policy, timeout)
        self.close = self.backend.close

    def add(self, key, rule, amount):
        return rule.limit - self.hit(key, "", rule, amount).remaining

    def read_total(self, key, rule):
        return self.read_totals(key, "", rule)[0]


@pytest.fixture
def seed():
    return closed_port()


@pytest.fixture
def open_host(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(database, "FILE_CHECK_INTERVAL", 0)
    run_nodes_in_threads(monkeypatch)
    with ExitStack() as stack:

        def create(name="a", policy="raise", timeout=DEADLINE, **options):
            config = build_config(seed, {"data_dir": str(tmp_path / name), **options})
            return stack.enter_context(closing(Host(config, policy, timeout)))

        yield create


@pytest.fixture
def no_node(monkeypatch):
    monkeypatch.setattr(holder.NodeHolder, "_stand_by", lambda *_: None)
    monkeypatch.setattr(table, "NODE_SILENCE_TIMEOUT", 3_600)


@pytest.fixture
def observer(seed):
    with BlockingNode(
        Config(node_id="observer", cluster="limits", peer_listen=seed, client_listen="127.0.0.1:0")
    ) as one:
        yield one


@pytest.fixture
def start_program(seed, tmp_path):
    with ExitStack() as stack:

        def start(steps, before="", name="a"):
            program = f"""{before}
import os, sys
from gossip_grpc.integrations.limits import EmbeddedGossipStorage
from gossip_grpc.client.limiter.host.holder import NodeHolder
NodeHolder.stop.__defaults__ = ({DEADLINE},)  # under Wine, a busy machine needs over 10 s to start and stop the node
uri = "gossip+embedded://{seed}?timeout={DEADLINE}&bootstrap_window={DEADLINE}"
storage = EmbeddedGossipStorage(uri, data_dir=(data_dir := {str(tmp_path / name)!r}))
def hit(): return storage.incr("k", {YEAR})
{steps}"""
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            process = stack.enter_context(subprocess.Popen([sys.executable, "-uc", program], text=True, **pipes))
            stack.callback(process.kill)
            return process

        yield start


def admit(host, count, key="k", rule=THREE):
    return sum(host.hit(key, "", rule, 1).allowed for _ in range(count))


@contextmanager
def hold_lock(tmp_path, statement="BEGIN IMMEDIATE"):
    with closing(sqlite3.connect(next(tmp_path.rglob("hits-*.db")), isolation_level=None)) as other:
        other.executescript(statement)
        yield


# One host


@pytest.mark.real
def test_forked_processes_that_end_abruptly_get_distinct_totals_without_loading_grpc(open_host, start_program):
    host = open_host()
    assert host.backend.is_healthy()
    process = start_program("""
print(hit())
for _ in range(4):
    if not os.fork():
        os.write(1, "".join(f"{hit()} " for _ in range(200)).encode())
        os._exit(0)
assert "grpc" not in sys.modules
""")
    assert sorted(map(int, process.communicate(timeout=DEADLINE)[0].split())) == list(range(1, 802))
    assert (process.returncode, host.read_total("limits/hits/k", WIDE)) == (0, 801)


@pytest.mark.parametrize(("policy", "admitted", "total"), [("local", 2, 3), ("allow", 5, 1), ("reject", 0, 1)])
def test_the_policy_applies_while_a_writer_keeps_the_lock(no_node, open_host, tmp_path, policy, admitted, total):
    admit(open_host(), 1)
    host = open_host(policy=policy, timeout=0.05)
    with hold_lock(tmp_path):
        assert (host.backend.try_hit("k", "", THREE, 1), admit(host, 5)) == (None, admitted)
        assert "resume or kill" in host.problem
    admit(host, 1, "other")
    assert (host.problem, open_host().read_total("k", THREE)) == (None, total)


def test_a_stopped_reader_cannot_make_the_log_grow_without_bound(no_node, open_host, tmp_path, monkeypatch):
    monkeypatch.setattr(database, "MAX_LOG_BYTES", 50_000)
    host = open_host(timeout=0.05)
    admit(host, 1)
    with hold_lock(tmp_path, "BEGIN; SELECT * FROM hits"), pytest.raises(UnavailableError, match="locked"):
        admit(host, 100, rule=WIDE)
    assert admit(host, 100, rule=WIDE) == 100


@pytest.mark.parametrize("pattern", ["hits-*", "*.db", "*-wal", "*-shm"])
def test_deleted_files_are_replaced(no_node, open_host, tmp_path, pattern):
    host = open_host()
    admit(host, 1)
    for path in list(tmp_path.rglob(pattern)):
        path.unlink()
    assert admit(host, 5) == 3
    assert "deleted" in host.problem
    assert [path.stat().st_mode & 0o777 for path in tmp_path.rglob("hits-*")] == [0o600] * 3


def test_a_truncated_index_loses_nothing(no_node, open_host, tmp_path):
    host = open_host()
    admit(host, 1)
    os.truncate(next(tmp_path.rglob("*-shm")), 0)
    assert admit(host, 5) == 2


def test_a_corrupt_file_never_causes_an_error(no_node, open_host, tmp_path):
    host, rng = open_host(), random.Random(1)
    for _ in range(15):
        for number in range(60):
            host.add(f"key{number}", WIDE, 1)
        host.close()
        [path] = tmp_path.rglob("hits-*.db")
        with path.open("r+b") as file:
            file.seek(rng.randrange(path.stat().st_size))
            file.write(rng.randbytes(700))
    path.write_bytes(b"damaged" * 1_000)
    assert admit(host, 5) == 3
    assert "corrupt" in host.problem


@pytest.mark.parametrize("error", [MemoryError(), sqlite3.OperationalError("interrupted")], ids=repr)
def test_an_error_that_is_no_corruption_keeps_the_counts(no_node, open_host, error):
    host = open_host()
    admit(host, 2)
    with mock.patch.object(table, "write_rows", side_effect=error), pytest.raises(UnavailableError, match="has failed"):
        admit(host, 1)
    assert (admit(host, 5), host.problem) == (1, None)


def test_a_damaged_schema_is_replaced_although_sqlite_reports_no_corruption(no_node, open_host, tmp_path):
    host = open_host()
    admit(host, 1)
    host.close()
    [path] = tmp_path.rglob("hits-*.db")
    path.write_bytes(path.read_bytes().replace(b"unsent", b"unsenz"))
    assert admit(host, 5) == 3


def test_an_old_sqlite_counts_without_upsert_or_is_rejected_at_once(no_node, open_host, monkeypatch):
    monkeypatch.setattr(table, "HAS_UPSERT", False)
    monkeypatch.setattr(table, "_ADD", "a syntax error")
    assert open_host().add("k", WIDE, 2) == 2
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 14, 2))
    with pytest.raises(ConfigError, match=r"needs SQLite 3\.15"):
        open_host()


def test_a_hit_on_an_event_loop_never_waits_for_the_lock(no_node, open_host, tmp_path):
    host, shared = open_host(), database.SharedDatabase
    admit(host, 1, "other")
    with closing(sqlite3.connect(next(tmp_path.rglob("hits-*.db")), isolation_level=None)) as other:
        other.execute("UPDATE node SET has_peers = 1, port = ?", [int(closed_port().rpartition(":")[2])])
        with mock.patch.object(shared, "run", autospec=True, side_effect=shared.run) as run:
            assert host.backend.try_hit("k", "", THREE, 1).allowed
        assert [call.args[1] for call in run.call_args_list] == [0]
        assert other.execute("SELECT key FROM urgent").fetchall() == [("k",)]


@pytest.mark.real
def test_the_log_and_the_failure_of_the_node_process_reach_the_holder(seed, tmp_path, caplog):
    (tmp_path / "0/data").mkdir(parents=True)
    (tmp_path / "0/data/state.db").touch()
    (tmp_path / "key").write_text("no key")
    config = build_config(seed, {"cluster_key_file": str(tmp_path / "key")})
    with pytest.raises(ChildProcessError, match="key"):
        node_process.run_node_process(config, tmp_path, threading.Event(), lambda: None)
    assert "discarding the saved state" in caplog.text


def test_without_a_directory_each_process_limits_by_itself_in_bounded_memory(no_node, open_host, tmp_path, monkeypatch):
    monkeypatch.setattr(backend, "MAX_BACKLOG_KEYS", 10)
    (tmp_path / "a").touch()
    host = open_host(policy="local")
    assert [admit(host, 5), sum(admit(host, 1, f"key{n}") for n in range(50)), admit(host, 1)] == [3, 50, 0]
    assert "data_dir" in host.problem
    (tmp_path / "a").unlink()
    host.close()
    assert 3 < sum(host.read_total(key, THREE) for key in ["k", *(f"key{n}" for n in range(50))]) <= 12


def test_a_flood_lifts_no_limit_and_its_room_is_reused(no_node, open_host, tmp_path, monkeypatch):
    now = [time.time_ns()]
    monkeypatch.setattr(time, "time_ns", lambda: now[0])
    host, second = open_host(max_records=1), WIDE._replace(length=1_000)
    assert (admit(host, 3), admit(host, 1, "known")) == (3, 1)
    with pytest.raises(ResourceExhaustedError, match="max_records"):
        list(map(host.add, (f"{number:0200}" for number in range(5_000)), [second] * 5_000, [1] * 5_000, strict=True))
    assert (admit(host, 1), admit(host, 5, "known")) == (0, 2)
    assert all(host.add(f"{number:0200}", second, 2**50) == 2**50 + 1 for number in range(100))
    fitted = sum(host.read_total(f"{number:0200}", second) > 0 for number in range(2_000))
    now[0] += 10**9
    assert all(host.add(f"{number:0200}", second, 1) == 1 for number in range(fitted * 9 // 10))
    host.close()
    assert sum(path.stat().st_size for path in tmp_path.rglob("hits-*")) <= 1.25 * table.MIN_TABLE_BYTES


def test_a_hit_that_interrupts_another_one_counts_too(no_node, open_host, monkeypatch):
    host, write = open_host(), table.write_rows
    with monkeypatch.context() as patch:
        patch.setattr(table, "write_rows", lambda *given: (patch.undo(), host.add("k", WIDE, 1), write(*given)))
        admit(host, 1)
    assert (host.add("k", WIDE, 1), host.problem) == (3, None)


async def test_the_node_frees_windows_that_have_ended(open_host):
    host = open_host()
    for rule in (RateLimit(5, 10), RateLimit(5, 20, sliding=True), THREE):
        admit(host, 1, rule=rule)
    await eventually(lambda: host.backend.list_lengths() == {THREE.length})


@pytest.mark.long
def test_a_frozen_clock_keeps_its_windows_and_finds_the_node_running(start_program):
    before = "import time; time.time, time.time_ns = lambda: now / 10**9, lambda: now; now = 10**18"
    steps = """
import glob, sqlite3
storage.incr("ended", 1)
now += 3 * 10**9
storage.incr("k", 60), storage.check()
table = sqlite3.connect(*glob.glob(f"{data_dir}/*/table/hits-*.db"))
while table.execute("SELECT 1 FROM hits WHERE length = 1000").fetchall():
    time.sleep(0.05)
time.sleep(0.2)  # for the rest of that sweep
print(storage.incr("k", 60), storage.problem)
"""
    assert start_program(steps, before).communicate(timeout=DEADLINE)[0] == "2 None\n"


# Several hosts


@pytest.mark.long
async def test_clones_of_a_host_keep_its_counts_and_form_a_cluster(start_program, tmp_path):
    assert start_program("storage.incr('built', 10**7), storage.check()").wait(DEADLINE) == 0
    steps = "hit()\nwhile input():\n    print(storage.get('k'), storage.get('built') > 0)"
    clones = []
    for name in "bc":
        shutil.copytree(tmp_path / "a", tmp_path / name)
        clones.append(start_program(steps, f"import socket; socket.gethostname = lambda: {name!r}", name))

    def read(clone):
        print("read", file=clone.stdin, flush=True)
        return clone.stdout.readline()

    await eventually(lambda: list(map(read, clones)) == ["2 True\n"] * 2)


def test_the_first_call_of_a_new_host_gets_the_hits_that_other_hosts_have_not_sent(open_host, monkeypatch):
    monkeypatch.setattr(node, "BATCH_INTERVAL", 3_600)
    for number, name in enumerate("abc"):
        host = open_host(name)
        assert host.add("k", WIDE, 5) == 5 * (number + 1)
        assert host.backend.is_healthy()


@pytest.mark.real
async def test_the_first_call_of_the_only_seed_finds_its_former_peers(open_host, monkeypatch, tmp_path):
    monkeypatch.setattr(table, "HANDOVER_PERIOD", 0)
    monkeypatch.setattr(node, "probe_port", lambda *_: 0)  # as on another machine, which cannot take the seed over
    first, second = open_host("a"), open_host("b")
    assert (first.backend.is_healthy(), second.backend.is_healthy()) == (True, True)
    await eventually(lambda: any(path.read_text() for path in tmp_path.glob("a/*/other-hosts")))
    first.close()
    second.add("k", WIDE, 5)
    assert first.read_total("k", WIDE) == 5


def test_neither_a_lone_host_nor_one_with_a_node_waits(open_host, seed, tmp_path):
    with mock.patch.object(holder.NodeHolder, "wait_for_node", side_effect=AssertionError):
        assert admit(open_host(), 1) == 1
    assert open_host().backend.is_healthy()
    assert other_hosts.find_other_host(build_config(seed, {}), next(tmp_path.glob("a/*"))) is None
    assert open_host("b").backend.is_healthy()
    with mock.patch.object(holder.NodeHolder, "wait_for_node", side_effect=AssertionError):
        assert admit(open_host("b"), 5) == 2


async def test_hits_near_a_limit_and_clears_do_not_wait_for_a_batch(observer, open_host, monkeypatch):
    monkeypatch.setattr(node, "BATCH_INTERVAL", 3_600)
    first, second = hosts = [open_host(name, bootstrap_window=DEADLINE) for name in "ab"]
    assert all(host.backend.is_healthy() for host in hosts)
    hundred = THREE._replace(limit=100)
    second.hit("k", "", hundred, 1)
    first.hit("k", "", hundred, 95)
    await eventually(lambda: [host.read_total("k", hundred) for host in hosts] == [96, 96])
    second.add("key that is never sent", WIDE, 1)
    first.backend.reset_all(())
    await eventually(lambda: not any(second.read_total(key, WIDE) for key in ("k", "key that is never sent")))
    assert admit(first, 5) == 3
    await eventually(lambda: second.read_total("k", THREE) == 3)


async def test_hits_count_once_if_the_node_loses_them_or_the_table_is_lost(observer, open_host, tmp_path, monkeypatch):
    host = open_host(bootstrap_window=DEADLINE)
    with monkeypatch.context() as patch:
        patch.setattr(TableReplicator, "_add_amounts", lambda *_: None)
        host.add("k", WIDE, 5)
        host.backend.is_healthy()
        host.close()
    host.add("other", WIDE, 1)
    await eventually(lambda: observer.counter.get("k", window=YEAR) == 5)
    host.close()
    shutil.rmtree(next(tmp_path.rglob("table")))
    assert host.add("k", WIDE, 2) == 7
    await eventually(lambda: observer.counter.get("k", window=YEAR) == 7)
    host.add("k", WIDE, -1)
    await eventually(lambda: observer.counter.get("k", window=YEAR) == host.read_total("k", WIDE) == 6)


async def test_the_first_hit_sees_the_windows_of_every_former_worker(open_host, seed, tmp_path):
    config = build_config(seed, {"data_dir": str(tmp_path / "a")})
    for slot in [
        WorkerSlot.acquire_first_free(prepare_slots_directory(config.data_dir, identify_cluster(config)))
        for _ in range(2)
    ]:
        with BlockingNode(replace(config, join=(), node_id=slot.load_node_id(), data_dir=str(slot.data_dir))) as former:
            former.wait_ready()
            former.counter.add("k", 10, window=YEAR)
        slot.release()
    assert open_host(bootstrap_window=DEADLINE).add("k", WIDE, 1) == 21
    assert len(list(tmp_path.rglob("state.db"))) == 1


@pytest.mark.long
@pytest.mark.parametrize("before", ["", "from gevent.monkey import patch_all; patch_all()"], ids=["native", "gevent"])
async def test_a_forked_child_takes_over_from_its_killed_parent(observer, start_program, before):
    steps = """
hit(), storage.check()
if child := os.fork():
    print(child), hit(), os.kill(os.getpid(), 9)
hit(), __import__("time").sleep(600)
"""
    child = int(start_program(steps, before).stdout.readline())
    try:
        await eventually(lambda: observer.counter.get("limits/hits/k", window=YEAR) == 3)
        assert len(observer.members()) == 2
    finally:
        with suppress(ProcessLookupError):
            os.kill(child, signal.SIGKILL)
    await eventually(lambda: any(member.status == "left" for member in observer.members()))


@pytest.mark.long
async def test_a_short_program_sends_its_hits_at_exit(observer, start_program):
    assert start_program("hit()").wait(DEADLINE) == 0
    await eventually(lambda: observer.counter.get("limits/hits/k", window=YEAR) == 1)


def test_the_next_hit_notices_a_deleted_table_and_logs_it(open_host, no_node, monkeypatch, tmp_path, caplog):
    monkeypatch.setattr(database, "FILE_CHECK_INTERVAL", DEADLINE)
    host = open_host()
    admit(host, 1)
    shutil.rmtree(tmp_path / "a")
    admit(host, 1)
    assert "was deleted or corrupt, and was replaced" in caplog.text


@pytest.mark.real
def test_a_hit_during_the_exit_does_not_restart_the_node(start_program):
    before = (
        "import atexit, threading; atexit.register(lambda: print(hit(), 'host node' in str(threading.enumerate())))"
    )
    assert start_program("hit()", before).communicate(timeout=DEADLINE)[0] == "2 False\n"


@pytest.mark.real
def test_a_thread_that_outlives_the_main_thread_can_import_the_middleware():
    program = """import threading, gossip_grpc.client.blocking
def serve():
    threading.main_thread().join()
    import gossip_grpc.integrations.asgi
    print("imported")
threading.Thread(target=serve).start()"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=DEADLINE) == "imported\n"
