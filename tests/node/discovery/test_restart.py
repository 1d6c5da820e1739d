"""The instances on a node's disk are unverified after a restart or a restore."""

import asyncio
import time
from contextlib import aclosing
from pathlib import Path

import pytest

from gossip_grpc import Node, UnavailableError, testing
from gossip_grpc.common.instance_lists import UNCHECKED, UNCONFIRMED
from gossip_grpc.node.discovery import instances, registry
from gossip_grpc.node.storage import backups
from tests.support.nodes import agree, config, until
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE


async def listed(node: Node) -> dict[str, tuple[str, str]]:
    return {one.service: (one.health, one.cause) async for one in node.instances()}


async def test_a_checked_instance_is_never_healthy_before_its_first_check(tmp_path: Path) -> None:
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    (tmp_path / "services.toml").write_text(f'[[service]]\nname = "web"\nport = {port}\ncheck = "tcp://"\n')
    async with Node(config("b")) as b, asyncio.timeout(DEADLINE):
        a = Node(config("a", b, data_dir=str(tmp_path / "a"), services_file=str(tmp_path / "services.toml")))
        async with server, a:
            await until(lambda: [one.health for _, one in b.registry.catalog.iter_instances()] == [instances.HEALTHY])
        await until(lambda: not list(b.registry.catalog.iter_instances()))
        async with aclosing(b.watch_service("web", include_unhealthy=True)) as watch:
            assert not await anext(watch)
            async with a:
                async for found in watch:
                    assert [one.health for one in found] == ["unhealthy"]
                    if found[0].cause != UNCHECKED:
                        break


async def test_an_instance_whose_ttl_ran_out_while_its_node_was_down_waits_for_a_renewal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(config(data_dir=str(tmp_path)))
    async with node:
        await node.renew("short", 1, ttl=60)
        await node.renew("long", 1, ttl=3600)
    unix_time = time.time
    monkeypatch.setattr(time, "time", lambda: unix_time() + 120)
    async with node:
        assert await listed(node) == {"long": ("healthy", ""), "short": ("unhealthy", UNCONFIRMED)}
        await node.renew("short", 1, ttl=60)
        assert (await listed(node))["short"] == ("healthy", "")


async def test_an_instance_at_an_address_that_the_machine_has_lost_is_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(config(data_dir=str(tmp_path)))
    lost = {"127.0.0.3"}
    monkeypatch.setattr(
        registry, "is_address_gone", lost.__contains__
    )  # a test cannot take an address from its machine
    async with node:
        for service, address in (("kept", "127.0.0.1"), ("moved", "127.0.0.2"), ("remote", "127.0.0.3")):
            await node.renew(service, 1, address=address, ttl=3600)
    lost.add("127.0.0.2")
    async with node:
        assert list(await listed(node)) == ["kept", "remote"]


async def test_a_restart_does_not_hide_an_instance_that_has_moved_to_another_node(tmp_path: Path) -> None:
    async with Node(config("b")) as b:
        a = Node(config("a", b, data_dir=str(tmp_path)))
        async with a:
            await a.wait_ready()
            await a.renew("web", 1, ttl=3600)
        await b.renew("web", 1, ttl=3600)
        async with a:
            await a.wait_ready()
            await agree(a, b)
            assert [one.node_id for one in await b.resolve("web")] == ["b"]
            assert not len(a.registry)


async def test_a_joining_node_serves_no_instances_from_its_disk(tmp_path: Path) -> None:
    async with Node(config(data_dir=str(tmp_path))) as node:
        await node.renew("web", 1, ttl=3600)
    async with Node(config(data_dir=str(tmp_path), join=(closed_port(),), bootstrap_window=3600)) as node:
        with pytest.raises(UnavailableError, match="has not synced"):
            await node.resolve("web")


@pytest.mark.parametrize("has_peer", [False, True])
async def test_a_restore_keeps_the_instances_with_a_ttl(tmp_path: Path, has_peer: bool) -> None:
    async with Node(config("b")) as b:
        seeds = [b] if has_peer else []
        async with Node(config("a", *seeds, data_dir=str(tmp_path / "old"))) as a:
            await a.wait_ready()
            await a.renew("web", 1, ttl=3600)
            (tmp_path / "backup").write_bytes(b"".join([data async for data in a.backup()]))
        await until(lambda: not list(b.registry.catalog.iter_instances()))
        backups.restore(tmp_path / "backup", tmp_path / "new")
        async with Node(config("a", *seeds, data_dir=str(tmp_path / "new"))) as a:
            await a.wait_ready()
            await agree(a, *seeds)
            for node in (a, *seeds):
                assert await listed(node) == {"web": ("healthy", "")}


async def test_a_full_node_takes_over_the_instances_of_its_backup(tmp_path: Path) -> None:
    async with Node(config("a", data_dir=str(tmp_path / "old"))) as a:
        await a.renew("web", 1, ttl=3600)
        (tmp_path / "backup").write_bytes(b"".join([data async for data in a.backup()]))
    backups.restore(tmp_path / "backup", tmp_path / "new")
    async with Node(config("a", data_dir=str(tmp_path / "new"), max_data_bytes=1_000)) as a:
        await a.wait_ready()
        store = a.engine.store
        assert len(store.leases.bound_to(store.origin, store.now)) == 1  # the backup's record is soon hidden


def test_a_node_with_a_node_bound_set_element_restarts_without_an_error(tmp_path, caplog):
    with testing.cluster(1, data_dir=str(tmp_path)) as (node,):
        node.set.add("online", "ann", node_bound=True)
    with testing.cluster(1, data_dir=str(tmp_path)) as (node,):
        assert node.set.get("online") == {"ann"}
    assert "background task failed" not in caplog.text
