"""A daemon keeps its data on disk, unless it is told not to."""

import socket
from pathlib import Path

import pytest

from gossip_grpc import Config
from gossip_grpc.errors import ConfigError
from gossip_grpc.node.daemon.start import start
from gossip_grpc.node.storage.data_directory import Directory
from gossip_grpc.process.config import load
from gossip_grpc.process.config.loading import check_default_directory
from tests.support.processes import NodeProcess


@pytest.mark.real
@pytest.mark.parametrize(("flags", "expected"), [((), "on"), (("--in-memory",), None)], ids=["default", "in memory"])
async def test_a_daemon_keeps_its_data_in_the_working_directory(tmp_path, monkeypatch, flags, expected):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DEFAULT_GOSSIP_IN_MEMORY")
    for value in (None, expected):
        node = await NodeProcess.start("--node-id", "a", *flags)
        try:
            async with node.client() as client:
                found = await client.kv.get("flag", default=None)
                assert (found and found.value) == value
                await client.kv.put("flag", "on")
        finally:
            await node.close()
    assert [path.parent.name for path in tmp_path.glob("gossip-data/*/state.db")] == ["a"] * bool(expected)


def test_an_embedded_node_stays_in_memory():
    assert Config().data_dir == load(flags={}, environ={}, file=None).config.data_dir == ""


@pytest.mark.parametrize(
    ("environ", "flags", "expected"),
    [
        ({"DEFAULT_GOSSIP_DATA_DIR": "image"}, {}, "image"),
        ({"DEFAULT_GOSSIP_DATA_DIR": "image"}, {"in_memory": "on"}, ""),
        ({"DEFAULT_GOSSIP_DATA_DIR": "image", "DEFAULT_GOSSIP_IN_MEMORY": "on"}, {}, ""),
        ({"DEFAULT_GOSSIP_IN_MEMORY": "on"}, {"data_dir": "mine"}, "mine"),
    ],
)
def test_a_users_choice_overrides_the_default_of_a_deployment(environ, flags, expected):
    assert load(flags=flags, environ=environ, file=None, is_daemon=True).config.data_dir == (
        expected and str(Path.cwd() / expected)
    )


def test_a_directory_and_memory_exclude_each_other():
    with pytest.raises(ConfigError, match=r"flag --in-memory.*environment GOSSIP_DATA_DIR"):
        load(flags={"in_memory": "on"}, environ={"GOSSIP_DATA_DIR": "data"}, file=None, is_daemon=True)


def test_a_directory_that_cannot_be_made_names_both_flags(tmp_path):
    (tmp_path / "gossip-data").touch()
    with pytest.raises(ConfigError, match=r"--data-dir.*--in-memory"):
        Directory(tmp_path / "gossip-data" / "a").lock()


def test_the_default_directory_is_never_outside_its_folder():
    with pytest.raises(ConfigError, match="cannot name a directory"):
        load(flags={"node_id": ".."}, environ={}, file=None, is_daemon=True)


def test_a_renamed_host_does_not_start_empty_beside_its_data(tmp_path, monkeypatch, capsys):
    def check(host, **flags):
        monkeypatch.setattr(socket, "gethostname", lambda: host)
        check_default_directory(load(flags=flags, environ={}, file=None, is_daemon=True))

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DEFAULT_GOSSIP_IN_MEMORY")
    check("old")
    (directory := Directory(tmp_path / "gossip-data" / "old")).lock()
    directory.open("default", "old", 1).close()
    directory.unlock()
    check("old")
    for flags in {"node_id": "old"}, {"node_id": "new"}, {"data_dir": "gossip-data/new"}, {"in_memory": "on"}:
        check("new", **flags)
    with pytest.raises(ConfigError, match=r"has the data of .*old.*--node-id"):
        check("new")
    monkeypatch.setattr("gossip_grpc.node.daemon.start.run", lambda *_: pytest.fail("the node has started"))
    assert start() == 2
    assert "--node-id new" in capsys.readouterr().err
