"""A `data_dir` that several users, or containers with different host names, share."""

import os
import socket

import pytest

from gossip_grpc.client.limiter.host.directory import HostDirectory
from gossip_grpc.client.limiter.host.settings import build_config
from gossip_grpc.process.runtime.directories import prepare_slots_directory

USER = 54321

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="it changes the owners of files")


def test_a_new_host_takes_over_only_an_unused_directory_of_its_cluster(tmp_path, monkeypatch):
    def start(name, cluster="shop"):
        monkeypatch.setattr(socket, "gethostname", lambda: name)
        directory = HostDirectory(build_config("127.0.0.1:1", {"data_dir": str(tmp_path), "cluster": cluster}))
        (directory.prepare() / "table" / name).mkdir(parents=True)
        return directory

    start("x", cluster="blog").release()
    running = start("a")
    for name in "bcd":
        start(name).release()
    running.release()
    hosts = ["".join(sorted(path.name for path in table.iterdir())) for table in tmp_path.glob("*/table")]
    assert sorted(hosts) == ["a", "bcd", "x"]


@needs_root
def test_root_leaves_the_directory_of_another_user_alone(tmp_path):
    theirs = prepare_slots_directory(str(tmp_path), "shop")
    os.chown(theirs, USER, USER)
    own = prepare_slots_directory(str(tmp_path), "shop")
    theirs.rmdir()
    assert prepare_slots_directory(str(tmp_path), "shop") == own != theirs


@needs_root
def test_a_user_gets_a_directory_after_root_has_created_the_data_dir(tmp_path, monkeypatch):
    os.chown(tmp_path, USER, USER)
    monkeypatch.chdir(tmp_path)
    directories = [prepare_slots_directory("var/limits", "shop")]
    os.setresuid(USER, USER, 0)
    try:
        directories.append(prepare_slots_directory("var/limits", "shop"))
    finally:
        os.setresuid(0, 0, 0)
    assert [(path.stat().st_uid, path.stat().st_mode & 0o777) for path in directories] == [(0, 0o700), (USER, 0o700)]
