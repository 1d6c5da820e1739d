"""Streams, status, health, metrics, DNS, Prometheus discovery and templates all report a node's sync state."""

import asyncio
import json
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from dnslib import RCODE, DNSRecord
from structlog.testing import capture_logs

from gossip_grpc.client import AsyncClient, SyncStatus, UnavailableError
from gossip_grpc.common import instance_lists
from gossip_grpc.node.discovery.dns_zone import DnsZone
from gossip_grpc.node.embedding.node import Node
from tests.cli.test_template import WEB, rendered, running, until_written
from tests.support.nodes import cluster, config, take, until
from tests.support.processes import DEADLINE, NodeProcess
from tests.support.timing import outlast

STREAMS: dict[str, Callable[..., Any]] = {
    "keys": lambda client, **options: client.kv.watch("", **options),
    "counters": lambda client, **options: client.counter.watch("", **options),
    "sets": lambda client, **options: client.set.watch("", **options),
    "members": lambda client, **options: client.watch(**options),
    "events": lambda client, **options: client.event.subscribe("t", retained=True, **options),
}


@asynccontextmanager
async def without_seed(**settings: Any) -> AsyncIterator[tuple[Node, Node]]:
    """A running node, and its seed, which has not started yet."""
    with socket.create_server(("127.0.0.1", 0)) as placeholder:
        address = f"127.0.0.1:{placeholder.getsockname()[1]}"
    seed = Node(config("seed", peer_listen=address, gossip_interval=0.05))
    async with Node(config("a", join=(address,), gossip_interval=0.05, **settings)) as node:
        try:
            yield node, seed
        finally:
            await seed.stop()


async def read_until(stream: Any, condition: Callable[[Any], object]) -> list[Any]:
    found = await take(stream, 1)
    while not condition(found[-1]):
        found += await take(stream, 1)
    return found


async def get(node: Node, path: str) -> tuple[int, str]:
    def request() -> tuple[int, str]:
        try:
            response = urllib.request.urlopen(f"http://{node.http_address}{path}", timeout=DEADLINE)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.read().decode()

    return await asyncio.to_thread(request)


async def command(node: Node, *words: str) -> str:
    whole = [sys.executable, "-m", "gossip_grpc", *words, "--address", node.client_address]
    return await asyncio.to_thread(subprocess.check_output, whole, text=True, timeout=DEADLINE)


@pytest.mark.parametrize("name", STREAMS)
async def test_the_current_marker_waits_for_the_first_sync(name: str) -> None:
    async with (
        without_seed(bootstrap_window=600) as (node, seed),
        aclosing(STREAMS[name](node)) as plain,
        aclosing(STREAMS[name](node, report_sync=True)) as reporting,
    ):
        reading = asyncio.create_task(read_until(plain, lambda event: event.kind == "current"))
        [first] = await take(reporting, 1)
        assert (first.kind, first.sync.status, first.token) == ("sync", SyncStatus.SYNCING, "")
        await until(lambda: node.watchers.count == 2)
        assert not reading.done()
        await seed.start()
        assert (await reading)[-1].sync.status is SyncStatus.IN_SYNC


async def test_a_watch_of_a_syncing_node_ends_when_the_node_stops() -> None:
    async with without_seed(bootstrap_window=600) as (node, _), aclosing(node.kv.watch("", report_sync=True)) as stream:
        await take(stream, 1)
        reading = asyncio.create_task(take(stream, 1))
        await node.stop()
        with pytest.raises(UnavailableError, match="the node is stopping"):
            await reading


async def test_the_current_marker_reports_a_failed_join_and_a_later_sync_event_follows_the_data() -> None:
    async with (
        Node(config("holder", gossip_interval=0.05)) as holder,
        without_seed(bootstrap_window=0.1, bootstrap_alone="on") as (node, seed),
        aclosing(node.kv.watch("flag/", report_sync=True)) as stream,
    ):
        await holder.kv.put_many({f"flag/{number}": "on" for number in range(500)})
        current = (await read_until(stream, lambda event: event.kind == "current"))[-1]
        assert (current.sync.status, current.sync.has_synced) == (SyncStatus.GAVE_UP, False)
        assert "no seed responded" in current.cause
        async with Node(config("seed", holder, peer_listen=seed.config.peer_listen, gossip_interval=0.05)):
            found = await read_until(stream, lambda event: event.sync and event.sync.has_synced)
    assert sum(event.kind == "put" for event in found) == 500


@pytest.mark.real
async def test_every_stream_reports_isolation_only_to_clients_that_ask() -> None:
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(Node(config("a")))
        peer = await NodeProcess.start("--node-id", "b", "--join", node.peer_address)
        stack.push_async_callback(peer.close)
        await until(lambda: node.engine.sync_state.reachable == 2)
        client = await stack.enter_async_context(AsyncClient(node.client_address))
        streams = [open_stream(client, report_sync=True) for open_stream in STREAMS.values()]
        plain, services = client.kv.watch(""), client.watch_service("web", report_sync=True)
        for stream in (*streams, plain, services):
            await stack.enter_async_context(aclosing(stream))
            await read_until(stream, lambda event: event.sync and event.sync.status is SyncStatus.IN_SYNC)
        peer.kill()
        for stream in (*streams, services):
            sync = (await read_until(stream, lambda event: event.sync))[-1].sync
            assert (sync.status, sync.isolated, sync.reachable, sync.members) == (SyncStatus.ISOLATED, True, 1, 2)
        await client.kv.put("still", "writable")
        assert [event.kind for event in await take(plain, 1)] == ["put"]


async def test_a_rolling_restart_reports_no_problem_and_no_gap_at_the_other_nodes() -> None:
    async with cluster(3, gossip_interval=0.05) as nodes, AsyncExitStack() as stack:
        await until(lambda: all(node.engine.sync_state.reachable == 3 for node in nodes))
        for number, node in enumerate(nodes):
            other = nodes[number - 1]
            async with aclosing(other.event.subscribe("t", report_sync=True)) as stream:
                await take(stream, 1)
                await node.stop()
                restarted = Node(config(f"n{number}", other, gossip_interval=0.05))
                nodes[number] = await stack.enter_async_context(restarted)
                await restarted.wait_ready()
                await restarted.event.publish("t", "back")
                assert [event.kind for event in await take(stream, 1)] == ["event"]


@pytest.mark.long
async def test_status_health_and_metrics_name_the_problem_while_the_node_stays_ready() -> None:
    async with without_seed(bootstrap_window=0.1, bootstrap_alone="on") as (node, seed):
        await node.wait_ready()
        status, as_json, health = await asyncio.gather(
            command(node, "status"), command(node, "status", "--output", "json"), command(node, "health")
        )
        assert "OUT OF SYNC" in status
        assert json.loads(as_json)["sync"]["status"] == "gave_up"
        assert health.startswith("ready, but the node started alone")
        code, text = await get(node, "/readyz")
        assert (code, "no seed responded" in text) == (200, True)
        metrics = (await get(node, "/metrics"))[1]
        assert 'gossip_sync_status{status="gave_up"} 1.0' in metrics
        assert "gossip_out_of_sync_seconds 0.0\n" not in metrics
        await seed.start()
        await until(lambda: node.engine.sync_state.is_in_sync)
        assert await command(node, "health") == "ready\n"
        assert "gossip_out_of_sync_seconds 0.0\n" in (await get(node, "/metrics"))[1]


async def test_dns_and_prometheus_discovery_report_no_absence_before_the_first_sync(monkeypatch) -> None:
    async with without_seed(bootstrap_window=0.1, bootstrap_alone="on") as (node, seed):
        await node.wait_ready()
        await node.renew("local", 80, ttl=3600)

        def codes() -> list[int]:
            zone = DnsZone(node.engine, node.registry.catalog, "", "gossip", "dc1")
            names = ("web.service", "v2.local.service", "other.node", "local.service", "a.node")
            questions = [bytes(DNSRecord.question(f"{name}.gossip").pack()) for name in names]
            return [DNSRecord.parse(zone.answer_query(question)).header.rcode for question in questions]

        await outlast(monkeypatch, instance_lists, "REREGISTRATION_PERIOD")
        assert codes() == [RCODE.SERVFAIL] * 3 + [RCODE.NOERROR] * 2
        assert (await get(node, "/sd/prometheus"))[0] == 503
        await seed.start()
        await until(lambda: node.engine.sync_state.has_synced)
        await outlast(monkeypatch, instance_lists, "REREGISTRATION_PERIOD")
        assert codes() == [RCODE.NXDOMAIN, RCODE.NOERROR, RCODE.NXDOMAIN, RCODE.NOERROR, RCODE.NOERROR]
        assert (await get(node, "/sd/prometheus"))[0] == 200


@pytest.mark.real
@pytest.mark.parametrize("template", [WEB, "{{ keys() | length }}", "{{ members() | length }}"])
async def test_a_template_keeps_its_file_until_the_node_has_synced(template: str, tmp_path: Path) -> None:
    out = tmp_path / "out"
    out.write_text("good")
    async with without_seed(bootstrap_window=0.1, bootstrap_alone="on") as (node, seed):
        await node.wait_ready()
        async with running(node, template, out) as process, asyncio.timeout(DEADLINE):
            assert process.stderr is not None
            assert b"is not replaced, because the node started alone" in await process.stderr.readline()
            assert out.read_text() == "good"
            await seed.start()
            await until_written(out, lambda text: text != "good")


@pytest.mark.long
async def test_a_template_writes_unsynced_data_only_to_a_new_file_or_on_request(tmp_path: Path) -> None:
    out = tmp_path / "out"
    async with without_seed(bootstrap_window=0.1, bootstrap_alone="on") as (node, _):
        await node.wait_ready()
        code, errors = await rendered(node, f"first{WEB}", out)
        assert (code, "may lack the cluster's data" in errors) == (0, True)
        code, errors = await rendered(node, f"second{WEB}", out)
        assert (code, "--allow-unsynced" in errors, out.read_text()) == (4, True, "first")
        assert await rendered(node, f"second{WEB}", out, "--allow-unsynced") == (0, "")
        assert out.read_text() == "second"


@pytest.mark.long
async def test_a_lost_majority_is_reported_everywhere_and_one_command_restores_it(caplog) -> None:
    async with Node(config("a", profile="local")) as node, Node(config("gone", node)) as gone:
        await until(lambda: node.engine.quorum.committed == {"a", "gone"})
        gone.failure = "crashed"  # so that it stops without leaving
        await gone.stop()
        with capture_logs() as logs:
            async with Node(config("new", node)) as new:
                await until(lambda: node.engine.membership.status("gone") == "DEAD")
                await until(lambda: any(line["event"] == "node has no majority" for line in logs))
                await until(lambda: node.engine.sync_state.is_in_sync)
                assert "without the absent members (gone)" in (await node.status()).majority_problem
                assert "members forget --absent" in await command(node, "health")
                assert "(gone)" in (await get(node, "/readyz"))[1]
                assert "gossip_has_majority 0.0" in (await get(node, "/metrics"))[1]
                assert await command(node, "members", "forget", "--absent") == "gone is forgotten\n"
                await until(lambda: all(one.engine.sync_state.has_majority for one in (node, new)))


async def test_a_non_voter_has_a_majority_only_while_a_voter_runs() -> None:
    async with Node(config("daemon")) as daemon, Node(config("worker", daemon, voter="off")) as worker:
        await worker.wait_ready()
        status = await worker.status()
        assert (status.voters, status.majority_problem) == (("daemon",), "")
        assert {member.version for member in await worker.members()} == {status.version}
        await daemon.stop()
        assert "no running member is counted" in (await worker.status()).majority_problem
