"""Passwords, sizes and spellings in registrations, and a services file that is being written."""

import pytest

from gossip_grpc import Node
from gossip_grpc.errors import ConfigError, InvalidArgumentError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import definitions, instances, services_file
from tests.support.nodes import config, until
from tests.support.timing import shorten


@pytest.mark.parametrize(
    "target",
    [
        "http://monitor:hunter2@/health",
        "https://monitor:hunter2@127.0.0.1/health",
        "http://hunter2@/",
        "grpc://monitor:hunter2@",
        "http://monitor:hunter2/x@127.0.0.1/health",
        "monitor:hunter2@127.0.0.1/health",
        "ftp://monitor:hunter2@127.0.0.1",
        "http://127.0.0.1:99999/health?token=hunter2",
        "ftp://127.0.0.1/health?token=@hunter2",
    ],
)
async def test_a_check_with_a_password_is_rejected_without_quoting_it(node, tmp_path, target):
    with pytest.raises(InvalidArgumentError, match=r"check\.target") as rejected:
        await node.renew("web", 80, address="127.0.0.1", check=target)
    (path := tmp_path / "services.toml").write_text(f'[[service]]\nname = "web"\nport = 80\ncheck = "{target}"\n')
    with pytest.raises(ConfigError, match=r"check\.target") as refused:
        definitions.read_services(str(path), "127.0.0.1")
    assert "hunter2" not in f"{rejected.value} {refused.value}"


async def test_a_check_has_a_size_limit(node):
    await node.renew("web", 1, check="http:///@" + "a" * 2_000)
    with pytest.raises(InvalidArgumentError, match="at most 2,048"):
        await node.renew("web", 1, check="http:///" + "a" * 2_100)


@pytest.mark.parametrize("mapped", ["::ffff:127.0.0.3", "::ffff:7f00:3"])
async def test_a_mapped_address_means_its_ipv4_address(node, mapped):
    assert str(await node.renew("web", 1, address=mapped, check=f"tcp://[{mapped}]")) == "127.0.0.3:1"
    assert await node.deregister("web", 1, address=mapped)
    with pytest.raises(InvalidArgumentError):
        await node.renew("web", 1, address="::ffff:0.0.0.0")


@pytest.mark.parametrize("mapped", ["::ffff:127.0.0.3", "::ffff:7f00:3"])
async def test_a_stored_instance_is_restored_without_its_mapped_address_and_password(tmp_path, mapped):
    stored = discovery_pb2.Instance(
        service="web", address=mapped, port=1, health=instances.HEALTHY, ttl={"seconds": 99}
    )
    stored.stored_check.target = "http://monitor:hunter2@/health"
    node = Node(config("a", data_dir=str(tmp_path)))
    async with node:
        await node.wait_ready()
        key, value = instances.key_of(stored, "a"), stored.SerializeToString()
        node.driver.step(lambda now: node.engine.writes.put(key, value, now, node_bound=True))
        assert [str(one) for one in await node.resolve("web")] == ["127.0.0.3:1"]
    async with node:
        await node.wait_ready()
        store = node.engine.store
        [key] = store.registers.keys.after(instances.PREFIX)
        assert instances.parse_instance(store.registers.get(key).lease.value).stored_check.target == "http:///health"
        assert await node.deregister("web", 1, address="127.0.0.3")


async def test_an_empty_services_file_deregisters_nothing(monkeypatch, tmp_path):
    shorten(monkeypatch, services_file, "FILE_POLL_INTERVAL", 0.02)
    (path := tmp_path / "services.toml").write_text('[[service]]\nname = "web"\nport = 80\n')
    async with Node(config(services_file=str(path))) as node:
        await until(lambda: len(node.registry))
        path.write_text("\n")
        await until(lambda: "service = []" in node.driver.background.rejected_files.get(str(path), ""))
        assert await node.resolve("web")
        path.write_text("service = []\n")
        await until(lambda: not len(node.registry))


async def test_a_node_does_not_start_with_an_empty_services_file(tmp_path):
    (path := tmp_path / "services.toml").touch()
    with pytest.raises(ConfigError, match="is empty"):
        async with Node(config(services_file=str(path))):
            pass


def test_a_file_with_only_comments_must_say_that_it_has_no_services(tmp_path):
    (path := tmp_path / "services.toml").write_text("# Generated; do not edit.\n")
    with pytest.raises(ConfigError, match="has only comments"):
        definitions.read_services(str(path), "127.0.0.1")
    path.write_text("# Generated; do not edit.\nservice = []\n")
    assert definitions.read_services(str(path), "127.0.0.1") == []
