"""Moves between healthy nodes, and to new credentials, do no harm."""

import asyncio
import gc
import logging
from contextlib import AsyncExitStack

import pytest

from gossip_grpc import AsyncClient, Client, ClusterKeyFile, Node
from gossip_grpc.client.transport import connector, node_choice, stream_moves
from gossip_grpc.node.fleet import heartbeats
from gossip_grpc.node.server.access import certificates
from gossip_grpc.process.security.access import Role, format_entry
from gossip_grpc.process.security.cluster_key import new_key
from tests.client.balancer import balance
from tests.client.facade import Facade
from tests.support.nodes import agree, cluster, config, read_into, until
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT, lengthen, shorten

OLD_TOKEN, NEW_TOKEN = "o" * 40, "n" * 40


@pytest.fixture(autouse=True)
def _hurry(monkeypatch):
    shorten(monkeypatch, node_choice, "CHECK_INTERVAL", 0.05)
    shorten(monkeypatch, stream_moves, "OVERLAP_PERIOD", 0.1)
    lengthen(monkeypatch, stream_moves, "TRIAL_TIMEOUT")
    shorten(monkeypatch, stream_moves, "RENEWAL_RETRY_INTERVAL", 0.05)
    shorten(monkeypatch, connector, "CREDENTIALS_POLL_INTERVAL", 0.0)
    shorten(monkeypatch, certificates, "CREDENTIALS_POLL_INTERVAL", 0.05)
    for name in ("MIN_TOLERATED_DELAY", "MAX_TOLERATED_DELAY"):  # a busy machine must not cause a move
        lengthen(monkeypatch, heartbeats, name)
    shorten(monkeypatch, heartbeats, "MIN_HEARTBEAT_INTERVAL", 0.05)
    monkeypatch.setattr(heartbeats, "MIN_REBALANCED_CLIENTS", 1)


def write_secret(path, *lines):
    (draft := path.with_suffix(".draft")).touch(0o600)
    draft.write_text("\n".join(lines))
    return str(draft.replace(path))


def grant(token, **prefixes):
    return format_entry(token[0], token, Role.WRITE, prefixes)


async def open_mirroring_client(stack, address, **options):
    client = await stack.enter_async_context(AsyncClient(address, timeout=CALL_TIMEOUT, **options))
    await stack.enter_async_context(client.kv.mirror("flags/"))
    return client


async def test_only_clients_without_state_at_their_node_rebalance(monkeypatch):
    monkeypatch.setattr(node_choice, "REBALANCE_RATIO", 100)  # every other node is better
    monkeypatch.setattr(heartbeats, "MAX_REBALANCED_SHARE", 1)
    async with cluster(2) as (old, new), balance(old) as service, AsyncExitStack() as stack:
        staying = [await open_mirroring_client(stack, service.address) for _ in range(5)]
        await staying[0].renew("web", 80, address="127.0.0.1", ttl=3600)
        await staying[1].kv.put("key", "value", node_bound=True)
        await staying[2].set.add("set", "element", node_bound=True)
        await staying[3].set_tags({"role": "worker"})
        await stack.enter_async_context(staying[4].query.respond("work", lambda _: "done"))
        free = await open_mirroring_client(stack, service.address)
        await free.kv.put("other", "value", ttl=60)
        await until(lambda: len(old.running.heartbeats) == 6)

        def ask_everybody():
            rounds.append(None)
            for listener in old.running.heartbeats._listeners:  # noqa: SLF001
                listener.should_rebalance = True

        rounds = []
        for node, ask in ((old, ask_everybody), (new, lambda: None)):
            monkeypatch.setattr(node.running.heartbeats, "_choose_rebalancers", ask)
        service.nodes = [new]
        await until(lambda: len(new.running.heartbeats) and len(old.running.heartbeats) < 6)
        rounds.clear()
        await until(lambda: len(rounds) > 10)
        assert [(await client.status()).node_id for client in (*staying, free)] == ["n0"] * 5 + ["n1"]


@pytest.mark.parametrize("limits", [{"kv": ["flags/"]}, {"service": ["web"]}], ids=["registration", "watch"])
async def test_a_move_is_abandoned_if_the_new_node_rejects_a_stream(limits, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(node_choice, "REBALANCE_RATIO", 100)
    caplog.set_level(logging.INFO, "gossip_grpc.client")
    generous = write_secret(tmp_path / "old", grant(OLD_TOKEN))
    strict = write_secret(tmp_path / "new", grant(OLD_TOKEN, **limits))
    async with (
        Node(config("old", access_file=generous)) as old,
        Node(config("new", old, access_file=strict)) as new,
        balance(old) as service,
        AsyncExitStack() as stack,
    ):
        await new.wait_ready()
        await agree(old, new)
        client = await open_mirroring_client(stack, service.address, token=OLD_TOKEN)
        me = await stack.enter_async_context(client.register("web", 80, address="127.0.0.1"))
        service.nodes = [new]
        await until(lambda: "has rejected a stream" in caplog.text or "moving" in caplog.text)
        assert ((await client.status()).node_id, me.instance.node_id, me.problem) == ("old", "old", None)
        assert "moving" not in caplog.text


@pytest.mark.real
@pytest.mark.parametrize(
    ("kind", "rotated", "options"),
    [(Client, "key", {}), (AsyncClient, "token", {}), (Client, "token", {"prefer_in_sync": False})],
)
async def test_an_instance_stays_listed_while_its_credentials_are_rotated(kind, rotated, options, tmp_path):
    mine, theirs, lists = tmp_path / "client", tmp_path / "node", []
    old, new = (new_key(), new_key()) if rotated == "key" else (OLD_TOKEN, NEW_TOKEN)
    accepted = {one: one if rotated == "key" else grant(one) for one in (old, new)}
    write_secret(mine, old)
    setting = {"cluster_key_file" if rotated == "key" else "access_file": write_secret(theirs, *accepted.values())}
    options = options | ({"security": ClusterKeyFile(mine)} if rotated == "key" else {"token": mine})
    async with (
        Node(config(**setting)) as node,
        balance(node) as service,
        Facade(kind(service.address, timeout=DEADLINE, **options), is_blocking=kind is Client) as client,
        await client.register("web", 80, address="127.0.0.1"),
        await client.query.respond("work", lambda _: "done"),
        await client.kv.mirror() as mirror,
        node.watch_service("web") as changes,
    ):
        reading = asyncio.create_task(read_into(lists, changes))
        before = set(service.open_connections)
        write_secret(mine, *([new, old] if rotated == "key" else [new]))
        async with asyncio.timeout(DEADLINE):
            while before & service.open_connections:  # until nothing is left that a revocation could end
                await asyncio.sleep(0.5)
                gc.collect()  # a cancelled blocking call refers to its channel in a cycle
        await node.kv.put("key", "value")
        await until(lambda: mirror.contents() == {"key": "value"})
        assert all(lists)
        assert len(await node.resolve("web")) == 1
        reading.cancel()
