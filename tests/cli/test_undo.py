"""An undo at its edges: pasted times, absent nodes, and tokens for a part of the prefix."""

import asyncio
import re
import signal
import socket
import sqlite3
import threading
import time
from contextlib import closing
from dataclasses import replace

import pytest

from gossip_grpc import InvalidArgumentError, Node
from gossip_grpc.cli import history_coverage, undo
from gossip_grpc.cli.history_coverage import find_uncovered
from gossip_grpc.cli.times import PastTimeType, format_time
from gossip_grpc.client import Dot, History, HistoryGap, HistorySource, Item, Origin, Version, VersionState
from gossip_grpc.core.model import records
from gossip_grpc.node.storage.journal import Journal
from gossip_grpc.process.security.access import Role
from tests.cli.test_bulk import command
from tests.cli.test_history import read_all, restore
from tests.process.security.test_access import TOKENS, access, of_role
from tests.support import processes
from tests.support.networks import eventually
from tests.support.nodes import agree, cluster, config
from tests.support.ports import closed_port
from tests.support.samples import member
from tests.support.timing import mark_time

MOMENT = 1_700_000_000


@pytest.mark.skipif(not hasattr(time, "tzset"), reason="the time zone cannot be changed")
@pytest.mark.parametrize("zone", ["EST5", "UTC0", "NPT-5:45"])
def test_a_printed_time_means_the_same_in_another_zone(zone, monkeypatch):
    others = "2023-11-14 22:13:20 UTC.", "2023-11-14 17:13:20 -0500", "2023-11-14T22:13:20.000Z", f"{MOMENT}000ms"
    try:
        monkeypatch.setenv("TZ", zone)
        time.tzset()
        printed = format_time(MOMENT)
        monkeypatch.setenv("TZ", "JST-9")
        time.tzset()
        assert {PastTimeType()(text) for text in (printed, *others)} == {MOMENT}
    finally:
        monkeypatch.undo()
        time.tzset()


async def test_a_number_is_silently_a_duration_only_if_it_looks_like_one():
    rejected = "20230102", "02012023", "202301021030", f"{MOMENT}000", f"{MOMENT}000000"
    expected = dict.fromkeys(rejected, (2, True)) | dict.fromkeys(("2023", "230102", "0900", "600000"), (0, True))
    expected |= dict.fromkeys(("600", "3600", "86400", "20230102s", str(MOMENT)), (0, False))
    async with Node(config(history_prefixes="*")) as node:
        for text, outcome in expected.items():
            done = await command(node, "restore", "--prefix=u/", "--since", text)
            assert (done.exit_code, bool(done.stderr)) == outcome, text


@pytest.mark.real
async def test_a_founder_that_has_waited_for_its_seeds_has_the_whole_history(tmp_path):
    settings = config(
        join=(closed_port(),), bootstrap_window=1, bootstrap_alone="on", history_prefixes="*", data_dir=str(tmp_path)
    )
    async with Node(settings) as node:
        await node.wait_ready()
        assert (await node.kv.changes(since=time.time() - 3600)).is_complete


async def test_a_period_may_precede_the_cluster_but_not_its_journals():
    async with Node(config("a", history_prefixes="*")) as a:
        await a.kv.put("u/1", "x")
        await a.kv.delete("u/1")
        async with Node(config("b", a, history_prefixes="*")) as b:
            await agree(a, b)
            assert not (await b.kv.changes("u/", since=time.time() - 3600)).is_complete
            assert await restore(b, "1h", "--dry-run") == (0, {"u/1": "restored"})
            await a.stop()
            assert (await restore(b, "1h"))[0] == 6


@pytest.mark.long
@pytest.mark.parametrize("has_crashed", [False, True])
async def test_nothing_is_written_while_an_unreachable_member_may_be_running(has_crashed):
    async with cluster(2, history_prefixes="*") as (node, _):
        await node.kv.put("u/1", "x")
        await node.kv.delete("u/1")
        with socket.create_server(("127.0.0.1", 0)) as silent:
            address = closed_port() if has_crashed else f"127.0.0.1:{silent.getsockname()[1]}"
            record = member(origin := records.Origin("z", 1), address=address)
            node.driver.step(lambda now: node.engine.on_push(origin, address, [record], None, now))
            if not has_crashed:
                assert await restore(node, "1h", "--timeout=1m", "--unchecked") == (6, {"u/1": "unsynced"})
                assert await read_all(node) == {}
            options = ["--allow-unsynced"] * (not has_crashed)
            assert await restore(node, "1h", "--timeout=1m", "--unchecked", *options) == (6, {"u/1": "restored"})
            single = await command(node, "restore", "u/1", "--timeout=1m")  # an ordinary put
            assert (single.exit_code, "Warning: z " in single.stderr) == (0, True)


@pytest.mark.long
@pytest.mark.real
@pytest.mark.parametrize(("fault", "outcome"), [("SIGKILL", "restored"), ("SIGSTOP", "unsynced")])
async def test_an_isolated_node_restores_keys_only_if_its_peer_has_crashed(fault, outcome):
    async with processes.cluster(1) as [peer], Node(config(join=(peer.peer_address,), history_prefixes="*")) as node:
        await node.wait_ready()
        await node.kv.put("u/1", "x")
        await node.kv.delete("u/1")
        peer.process.send_signal(signal.Signals[fault])

        async def is_isolated():
            return (await node.status()).sync.isolated

        await eventually(is_isolated, lambda: "the node has not noticed the fault")
        assert await restore(node, "1h", "--timeout=1m", "--unchecked") == (6, {"u/1": outcome})


@pytest.mark.parametrize("opens_late", [False, True])
async def test_a_delete_at_a_node_without_a_history_is_lost_if_the_others_were_away(tmp_path, monkeypatch, opens_late):
    has_synced, open_file = threading.Event(), Journal._open_file  # noqa: SLF001  as a slow disk would
    async with Node(config("a")) as a:
        settings = config("b", a, history_prefixes="*", data_dir=str(tmp_path))
        async with Node(settings) as b:
            await agree(a, b)
        await a.kv.put("u/1", "x")
        since = await mark_time()
        await a.kv.delete("u/1")
        if opens_late:
            monkeypatch.setattr(Journal, "_open_file", lambda self: has_synced.wait() and open_file(self))
        async with Node(settings) as b:
            await agree(a, b)
            has_synced.set()
            assert await restore(b, str(since)) == (6, {"u/1": "lost"})


@pytest.mark.parametrize("allowed", [["u/a/"], ["u/a/", "u/b/"]])
async def test_a_token_for_a_part_of_the_prefix_is_told_so(allowed, tmp_path, monkeypatch):
    file = access(tmp_path / "access.toml", of_role(Role.WRITE, kv=allowed), of_role(Role.READ))
    async with Node(config(history_prefixes="*", access_file=file)) as node:
        keys = [f"u/{part}/{number}" for part in "ac" for number in range(120)]
        await node.kv.put_many(dict.fromkeys(keys, "x"))
        for key in keys:
            await node.kv.delete(key)
        monkeypatch.setenv("GOSSIP_TOKEN", TOKENS[Role.READ])
        assert "would fail" in (await command(node, "restore", "--prefix=u/", "--since=1h", "--dry-run")).stderr
        monkeypatch.setenv("GOSSIP_TOKEN", TOKENS[Role.WRITE])
        planned = await command(node, "restore", "--prefix=u/a/", "--since=1h", "--dry-run")
        assert (planned.exit_code, planned.stderr) == (0, "")
        done = await command(node, "restore", "--prefix=u/", "--since=1h")
        assert (done.exit_code, "only a part of 'u/': 'u/a/'" in done.stderr) == (6, True)


@pytest.mark.parametrize("was_deleted", [False, True])
async def test_one_key_does_not_get_an_older_value_in_place_of_a_lost_one(was_deleted):
    async with Node(config(history_prefixes="*", history_max_bytes=1 << 20)) as node:
        await node.kv.put("k", "older")
        if was_deleted:
            await node.kv.delete("k")
        for value in bytes(600_000), "wrong":
            await node.kv.put("k", value)
        failed = await command(node, "restore", "k")
        assert (failed.exit_code, await read_all(node)) == (6, {"k": "wrong"})
        await command(node, "restore", "k", re.findall(r"version, (\w+)", failed.stderr)[0])
        assert await read_all(node) == {"k": "older"}


async def test_one_key_gets_its_expiry_time_back_and_never_becomes_permanent():
    async with Node(config(history_prefixes="*")) as node:
        await node.kv.put("k", "right", ttl=600)
        before = await node.kv.get("k")
        await node.kv.put("k", "wrong")
        await command(node, "restore", "k")
        assert ((entry := await node.kv.get("k")).value, entry.expires_at) == (
            "right",
            pytest.approx(before.expires_at, abs=1),
        )
        await node.kv.put("k", "wrong")
        await node.kv.restore((await node.kv.history("k"))[1])
        assert (await node.kv.get("k")).expires_at == pytest.approx(before.expires_at, abs=5)

        await node.kv.put("k", "bound", node_bound=True)
        await node.kv.put("k", "wrong")
        assert "bound to its node" in (await command(node, "restore", "k")).stderr
        await node.kv.put("k", "brief", ttl=0.01)
        await node.kv.put("k", "live")
        await asyncio.sleep(0.02)  # beyond the TTL
        failed = await command(node, "restore", "k")
        for version in await node.kv.history("k"):
            if version.value in ("brief", "bound"):
                with pytest.raises(InvalidArgumentError, match="a lifetime of your choice"):
                    await node.kv.restore(version)
        assert (failed.exit_code, await read_all(node)) == (1, {"k": "live"})


async def test_an_undo_reports_a_value_that_no_journal_has_seen(tmp_path, monkeypatch):
    monkeypatch.setattr(undo, "MAX_ARRIVAL_DELAY", 0)
    async with Node(config("a")) as a:
        settings = config("b", a, history_prefixes="*", data_dir=str(tmp_path))
        async with Node(settings) as b:
            await a.kv.put("u/1", "stale")
            await agree(a, b)
        await a.kv.put("u/1", "right")
        since = await mark_time()
        await a.kv.put_many({"u/1": "wrong", "u/new": "x"})
        await asyncio.sleep(0.01)  # so that the journal restarts in a later millisecond
        async with Node(settings) as b:
            await agree(a, b)
            single = await command(b, "restore", "u/1")
            assert (single.exit_code, (await read_all(b))["u/1"]) == (6, "wrong")
            done = await command(b, "restore", "--prefix=u/", f"--since={since}", "--overwrite", "--unchecked")
            assert (done.exit_code, "1 key, such as 'u/1'" in done.stderr) == (6, True)


async def test_a_cluster_without_voters_restores_one_key_and_with_unchecked_a_prefix():
    async with cluster(2, history_prefixes="*") as (node, _):
        await node.kv.put_many([Item("u/1", "one", ttl=600), Item("u/2", "two", ttl=600), ("u/3", "three")])
        since = await mark_time()
        for key in ("u/1", "u/2", "u/3"):
            await node.kv.delete(key)
        assert (await command(node, "restore", "u/1")).exit_code == 0
        refused = await command(node, "restore", "--prefix=u/", f"--since={since}")
        assert ("--unchecked" in refused.stderr, await read_all(node)) == (True, {"u/1": "one"})
        await command(node, "restore", "--prefix=u/", f"--since={since}", "--unchecked")
        assert await read_all(node) == {"u/1": "one", "u/2": "two", "u/3": "three"}
        assert [entry.expires_at is not None async for entry in node.kv.list()] == [True, True, False]


@pytest.mark.parametrize(("before", "code"), [("flags/", 6), ("u/1", 6), ("u/", 0), ("*", 0)])
@pytest.mark.parametrize("after", ["u/", "*"])
async def test_the_history_of_a_prefix_begins_when_it_is_added(before, after, code, tmp_path, monkeypatch):
    monkeypatch.setattr(history_coverage, "REPLICATION_MARGIN", 0)
    async with Node(config(history_prefixes=before, data_dir=str(tmp_path))) as node:
        await node.kv.put("u/2", "x")
        await node.kv.delete("u/2")
        await asyncio.sleep(1.1)  # a write counts as missed up to a second before a gap
        until = time.time()
        await asyncio.sleep(0.01)  # so that the restart's gap begins in a later millisecond
    for _ in range(2):
        async with Node(config(history_prefixes=after, data_dir=str(tmp_path))) as node:
            assert (await restore(node, "1h", f"--until={until}", "--dry-run"))[0] == code


@pytest.mark.parametrize(
    ("before", "is_killed", "code"), [("flags/", False, 6), ("flags/", True, 6), ("u/1", False, 6), ("u/", False, 0)]
)
async def test_a_prefix_may_be_added_by_the_upgrade_from_0_9(before, is_killed, code, tmp_path, monkeypatch):
    monkeypatch.setattr(history_coverage, "REPLICATION_MARGIN", 0)
    async with Node(config(history_prefixes=before, data_dir=str(tmp_path))) as node:
        await node.kv.put("u/2", "x")
        await node.kv.delete("u/2")
        await asyncio.sleep(1.1)  # a write counts as missed up to a second before a gap
        until = time.time()
        await asyncio.sleep(0.01)  # so that the restart's gap begins in a later millisecond
    with closing(sqlite3.connect(tmp_path / "history.db")) as database, database:
        database.execute("UPDATE state SET json = json_remove(json, '$.prefixes', '$.checksum')")
        database.execute("UPDATE state SET json = json_set(json, '$.position', '') WHERE ?", (is_killed,))
    async with Node(config(history_prefixes="flags/,u/", data_dir=str(tmp_path))) as node:
        assert (await restore(node, "1h", f"--until={until}", "--dry-run"))[0] == code


async def test_a_gap_after_the_period_leaves_an_undo_complete(monkeypatch):
    monkeypatch.setattr(history_coverage, "REPLICATION_MARGIN", 0)
    async with Node(config(history_prefixes="*", history_max_bytes=1 << 20)) as node:
        await node.kv.put("u/1", "x")
        await node.kv.delete("u/1")
        await asyncio.sleep(1.1)  # a write counts as missed up to a second before a gap
        until = time.time()
        await asyncio.sleep(0.01)  # so that the gap begins in a later millisecond
        for value in bytes(600_000), "small":
            await node.kv.put("too large for the journal", value)
        assert (await restore(node, "1h", "--dry-run"))[0] == 6
        assert await restore(node, "1h", f"--until={until}") == (0, {"u/1": "restored"})


def version(second, value, state="current", replaced_by=None, ended=None):
    """A write of node a, whose times count from MOMENT, and whose time is also its ID."""
    dot, successor = (None if at is None else Dot(Origin("a", 1), 1000 + at) for at in (second, replaced_by))
    clock = (MOMENT + second) * 10**6
    return Version(
        "k", value, value is None, dot, clock, None, VersionState(state), successor, ended and MOMENT + ended
    )


def source(name, *gaps):
    return HistorySource(name, "", False, 1, tuple(HistoryGap(MOMENT + at, MOMENT + at + 1, "") for at in gaps))


@pytest.mark.parametrize(
    ("versions", "expected"),
    [
        ([version(-90, "x", "deleted", None, 5)], [("undated", False)]),
        ([version(-90, "x", "deleted", -50, 5)], []),
        ([version(9, "y"), version(-90, "x", "deleted", None, 5)], [("created", False)]),
        ([version(5, None), version(-90, "x", "deleted", 5, 70)], [("restored", False)]),
        ([version(20, None), version(-90, "x", "deleted", 20, 20)], [("restored", False)]),
        ([version(20, None), version(-90, "x", "deleted", 20, 70)], [("restored", True)]),
        ([version(20, None)], [("lost", True)]),
        ([version(20, "y")], [("created", True)]),
        ([version(20, "y"), version(-90, "x", "replaced", 20, 20)], [("restored", False)]),
        ([version(20, "x"), version(-90, "x", "replaced", 20, 70)], [("lost", True)]),
        (
            [version(80, None), version(20, "y", "deleted", 80, 80), version(-90, "x", "replaced", 20, 70)],
            [("restored", True)],
        ),
    ],
)
def test_a_node_that_was_away_neither_revives_an_old_delete_nor_fills_a_gap(versions, expected):
    steps = undo.plan_steps(History(tuple(versions), (source("a", 20), source("b"))), since=MOMENT, overwrite=True)
    assert [(step.outcome, step.is_doubtful) for step in steps] == expected


@pytest.mark.parametrize("own", [(), (HistorySource("a", "keeps no history", True, None, ()),)], ids=["gone", "off"])
@pytest.mark.parametrize(("arrival", "is_doubtful"), [(20, False), (70, True)])
def test_a_late_delete_from_a_node_without_a_journal_may_hide_a_value(own, arrival, is_doubtful):
    changes = History((version(20, None), version(-90, "x", "deleted", 20, arrival)), (*own, source("b")))
    assert [step.is_doubtful for step in undo.plan_steps(changes, since=MOMENT)] == [is_doubtful]


@pytest.mark.parametrize(("kept", "is_partial"), [(("u/1",), True), (("u/",), False), ((), False)])
def test_a_node_that_names_no_prefixes_does_not_vouch_for_the_whole_prefix(kept, is_partial):
    changes = History((), (source("old"), replace(source("new"), prefixes=kept)))
    missing = history_coverage.describe_missing(changes, "u/", MOMENT, MOMENT + 1)
    assert any("only a part" in reason for reason in missing) == is_partial


def test_journals_cover_each_others_gaps_unless_those_may_be_of_one_write():
    assert find_uncovered([source("a", 100), source("b", 900)], MOMENT) is None
    assert find_uncovered([source("a", -9)], MOMENT) is None
    assert find_uncovered([source("a", 100), source("b", 103)], MOMENT) is not None
