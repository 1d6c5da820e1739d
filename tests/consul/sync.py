"""`gossip-grpc consul sync` between real Consul and a node, both with access control."""

import base64
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import quote
from uuid import uuid4

import pytest
from click.testing import CliRunner, Result

from bench.peers import programs
from gossip_grpc.cli.consul.api import Api
from gossip_grpc.cli.root import root
from gossip_grpc.process.security.access import token_hash
from tests.consul.agents import wait_until
from tests.consul.tools import fetch
from tests.support.ports import closed_port, free_ports

ADMIN = "6f0c2d4e-7a41-4b7e-9d53-0b1f6c8a2e97"
"""The token of the tests at both systems."""

ALL_RIGHTS = 'node_prefix "" {policy="write"} service_prefix "" {policy="write"} key_prefix "" {policy="write"}'

TIMEOUT = 60


class System:
    """The one agent of Consul, or the one node."""

    def __init__(self, address: str, command: list[str], folder: Path) -> None:
        self.address, self.folder, self._command = address, folder, command
        self.token = ADMIN
        """The token of the sync."""

    def start(self) -> None:
        with (self.folder / "log").open("ab") as log:
            self.process = subprocess.Popen(self._command, stdout=log, stderr=log, env=_clean_environment())
        path = "/v1/health/service/consul"
        wait_until(lambda: '"Node"' in fetch(self.address, path, **{"X-Consul-Token": ADMIN})[1], "a start")

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    def call(self, method: str, path: str, body: object = None) -> Any:
        data = body if isinstance(body, bytes | None) else json.dumps(body)
        with closing(HTTPConnection(self.address, timeout=TIMEOUT)) as connection:
            connection.request(method, f"/v1/{path}", data, {"X-Consul-Token": ADMIN})
            response = connection.getresponse()
            content = response.read()
        assert response.status in (200, 404), content
        return json.loads(content or "null")

    def register(self, name: str, **fields: object) -> None:
        self.call("PUT", "agent/service/register", {"Name": name, "Port": 80, **fields})

    def register_external(self, machine: str, name: str, **fields: object) -> None:
        body = {"Node": machine, "Address": "127.0.0.9", "Service": {"Service": name, "Port": 80}, **fields}
        self.call("PUT", "catalog/register", body)

    def list_health(self, service: str) -> dict[str, str]:
        """Return the worst status of each instance, by its machine."""
        order = ("passing", "warning", "critical").index
        return {
            one["Node"]["Node"]: max((check["Status"] for check in one["Checks"]), key=order, default="passing")
            for one in self.call("GET", f"health/service/{service}")
        }

    def put(self, key: str, value: bytes = b"", flags: int = 0) -> None:
        step = {"Verb": "set", "Key": key, "Value": base64.b64encode(value).decode(), "Flags": flags}
        self.call("PUT", "txn", [{"KV": step}])

    def read_keys(self, prefix: str = "app/") -> dict[str, bytes]:
        found = self.call("GET", f"kv/{prefix}?recurse") or ()
        return {one["Key"]: base64.b64decode(one["Value"] or "") for one in found}

    def list_machines(self) -> set[str]:
        return {one["Node"] for one in self.call("GET", "catalog/nodes")}

    def clear(self) -> None:
        self.token = ADMIN
        for service in self.call("GET", "agent/services"):
            self.call("PUT", f"agent/service/deregister/{quote(service)}")
        for machine in self.list_machines() - {"old", "new"}:
            self.call("PUT", "catalog/deregister", {"Node": machine})
        self.call("DELETE", "kv/?recurse")


class Pair:
    def __init__(self, consul: System, node: System, folder: Path, stack: ExitStack) -> None:
        self.consul, self.node, self.log, self._stack = consul, node, folder / "sync.log", stack

    def run(self, *arguments: str, code: int = 0) -> Result:
        done = CliRunner().invoke(root, self._list_arguments(arguments), env=self._list_tokens())
        assert done.exit_code == code, done.output or done.exception
        return done

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "gossip_grpc", *self._list_arguments(arguments)]
        with self.log.open("ab") as log:
            process = subprocess.Popen(command, stderr=log, env=_clean_environment() | self._list_tokens())
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    def limit_consul(self, rules: str) -> Callable[[str], None]:
        """Give the sync a token with some rules, and return a function that replaces those."""
        name = uuid4().hex
        policy = self.consul.call("PUT", "acl/policy", {"Name": name, "Rules": rules})["ID"]
        self.consul.token = self.consul.call("PUT", "acl/token", {"Policies": [{"ID": policy}]})["SecretID"]
        return lambda rules: self.consul.call("PUT", f"acl/policy/{policy}", {"Name": name, "Rules": rules})

    def _list_arguments(self, arguments: tuple[str, ...]) -> list[str]:
        return ["consul", "sync", "--consul", self.consul.address, "--node", self.node.address, *arguments]

    def _list_tokens(self) -> dict[str, str]:
        return {"CONSUL_HTTP_TOKEN": self.consul.token, "GOSSIP_TOKEN": self.node.token}


def _clean_environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith(("CONSUL_", "GOSSIP_"))}


def plan_consul(folder: Path) -> System:
    http, gossip, server = free_ports(3)
    ports = {"http": http, "serf_lan": gossip, "server": server}
    settings = {
        "node_name": "old",
        "data_dir": str(folder / "data"),
        "server": True,
        "bootstrap": True,
        "bind_addr": "127.0.0.1",
        "ports": {name: int(one.rpartition(":")[2]) for name, one in ports.items()} | {"dns": -1, "serf_wan": -1},
        "disable_update_check": True,
        "performance": {"raft_multiplier": 1},
        "acl": {"enabled": True, "default_policy": "deny", "tokens": {"master": ADMIN, "agent": ADMIN}},
    }
    (folder / "agent.json").write_text(json.dumps(settings))
    return System(http, [programs.consul(), "agent", "-config-file", str(folder / "agent.json")], folder)


def plan_node(folder: Path) -> System:
    http, peer, client = free_ports(3)
    (folder / "access.toml").write_text(
        f'[[client]]\nname = "admin"\ntoken_sha256 = "{token_hash(ADMIN)}"\nrole = "admin"\n'
        f'[[client]]\nname = "limited"\ntoken_sha256 = "{token_hash("limited")}"\nrole = "write"\n'
        'service = ["web", "gossip-grpc-sync"]\nkv = ["app/open", "_consul-sync/"]\n'
    )
    command = [
        *(sys.executable, "-m", "gossip_grpc", "node", "--node-id=new", "--insecure"),
        *(f"--peer-listen={peer}", f"--client-listen={client}", f"--http-listen={http}", "--initial-voters=new"),
        *(f"--data-dir={folder / 'data'}", f"--access-file={folder / 'access.toml'}"),
    ]
    return System(http, command, folder)


@pytest.fixture(scope="module")
def systems(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[System, System]]:
    both = plan_consul(tmp_path_factory.mktemp("consul")), plan_node(tmp_path_factory.mktemp("node"))
    with ExitStack() as stack:
        for system in both:
            stack.callback(system.stop)
            system.start()
        yield both


@pytest.fixture
def pair(systems: tuple[System, System], tmp_path: Path) -> Iterator[Pair]:
    with ExitStack() as stack:
        for system in systems:
            stack.callback(system.clear)
        yield Pair(*systems, tmp_path, stack)


@pytest.fixture(params=["from Consul", "to Consul"])
def way(request: pytest.FixtureRequest, pair: Pair) -> tuple[System, System, str, str]:
    """The source, the target, the name of the source's machine there, and the option for keys."""
    if request.param == "from Consul":
        return pair.consul, pair.node, "old-copy", "--keys-from-consul"
    return pair.node, pair.consul, "new-copy", "--keys-to-consul"


def expect(read: Callable[[], object], wanted: object) -> None:
    wait_until(lambda: read() == wanted, f"{wanted!r}", TIMEOUT)


def test_an_instance_is_copied_whole_and_only_once(pair, way):
    source, target, copy, _ = way
    fields = {"ID": "Web 1", "Address": "127.0.0.5", "Tags": ["a b", "ü"], "Meta": {"k": "v"}}
    source.register("Web_App", **fields, Weights={"Passing": 3, "Warning": 0})
    expect(lambda: len(source.list_health("web_app")), 1)

    assert f"put instance Web 1 of Web_App on {copy}, passing" in pair.run("--dry-run").stdout
    assert not target.list_health("web_app")
    pair.run("--once")

    [original], [copied] = (one.call("GET", "health/service/web_app") for one in (source, target))
    for name in (*fields, "Service", "Port", "Weights", "TaggedAddresses"):
        assert copied["Service"][name] == original["Service"][name]
    assert (copied["Node"]["Node"], copied["Node"]["Address"]) == (copy, "127.0.0.1")
    assert not pair.run("--once").stdout
    assert len(source.list_health("web_app")) == len(target.list_health("consul")) == 1


def test_changes_of_health_and_definitions_follow(pair, way):
    source, target, copy, _ = way
    pair.start()
    source.register("web", Check={"TTL": "10m"})
    expect(lambda: target.list_health("web"), {copy: "critical"})
    for verb, status in ("pass", "passing"), ("warn", "warning"), ("fail", "critical"), ("pass", "passing"):
        source.call("PUT", f"agent/check/{verb}/service:web")
        expect(lambda: target.list_health("web"), {copy: status})
    source.register("plain")
    expect(lambda: target.list_health("plain"), {copy: "passing"})
    source.call("PUT", "agent/maintenance?enable=true&reason=new%20disk")
    for service in ("web", "plain"):
        expect(lambda: target.list_health(service), {copy: "critical"})  # noqa: B023 - it is called at once
    assert "new disk" in target.call("GET", "health/checks/web")[0]["Output"]
    source.call("PUT", "agent/maintenance?enable=false")
    source.register("plain", Meta={"release": "2"})
    expect(lambda: target.call("GET", "catalog/service/plain")[0]["ServiceMeta"], {"release": "2"})
    target.call("PUT", "catalog/deregister", {"Node": copy, "ServiceID": "plain"})
    expect(lambda: target.list_health("plain"), {copy: "passing"})
    source.call("PUT", "agent/service/deregister/web")
    expect(lambda: target.list_health("web"), {})


def test_a_machine_that_is_gone_takes_its_copy_along(pair, way):
    source, target, *_ = way
    source.register_external("db", "postgres")
    pair.start()
    expect(lambda: target.list_health("postgres"), {"db-copy": "passing"})
    source.call("PUT", "catalog/deregister", {"Node": "db"})
    expect(lambda: "db-copy" in target.list_machines(), False)


def test_machines_of_others_are_neither_changed_nor_removed(pair, way):
    source, target, copy, _ = way
    source.register("web")
    expect(lambda: len(source.list_health("web")), 1)
    target.register_external(copy, "mail")
    target.register_external("far-copy", "mail", NodeMeta={"gossip-grpc-copy": "dc2"})

    assert "is no copy of the sync 'dc1'" in pair.run("--once", code=6).stderr
    assert source.list_health("mail").keys() == {f"{copy}-copy"}
    pair.run("--remove")

    assert (target.list_health("mail").keys(), target.list_health("web")) == ({copy, "far-copy"}, {})
    assert not source.list_health("mail")


def test_an_instance_that_a_node_rejects_does_not_stop_the_others(pair):
    pair.consul.register_external("db", "no good")
    pair.consul.register_external("db", "postgres")
    assert "cannot copy no good of no good on db-copy" in pair.run("--once", code=6).stderr
    assert pair.node.list_health("postgres")


def test_keys_follow_with_their_bytes_flags_and_deletes(pair, way):
    source, target, _, option = way
    odd = {"app/": b"", "app/a?b#c %2F ü": b"\xff\x00", "app//../x": b"1", "app/large": b"x" * 300_000}
    for key, value in (odd | {f"app/n/{number}": b"n" for number in range(150)} | {"other": b"1"}).items():
        source.put(key, value, flags=2**64 - 1)
    assert "put key app/large" in pair.run(option, "app/", "--dry-run").stdout
    assert not target.read_keys("")
    assert not pair.node.read_keys("_consul-sync/")

    pair.start(option, "app/")
    expect(target.read_keys, source.read_keys())
    assert {one["Flags"] for one in target.call("GET", "kv/app/?recurse")} == {2**64 - 1}
    assert not target.read_keys("other")
    source.call("DELETE", "kv/app/n/?recurse")
    expect(target.read_keys, odd)
    target.put("app/large", b"changed at the wrong end")
    expect(target.read_keys, odd)
    source.call("DELETE", "kv/app/?recurse")
    expect(target.read_keys, {})
    expect(lambda: pair.node.read_keys("_consul-sync/"), {})


def test_a_key_that_is_no_copy_stays(pair, way):
    source, target, _, option = way
    source.put("app/copied")
    target.put("app/own", b"mine")
    pair.run(option, "*", "--once", code=6)
    source.call("DELETE", "kv/app/copied")
    assert "no copies" in pair.run(option, "*", "--once", code=6).stderr
    target.put("app/copied", b"mine now")
    pair.run(option, "*", "--once", code=6)
    assert target.read_keys() == {"app/own": b"mine", "app/copied": b"mine now"}


def test_the_keys_of_locks_are_left_alone(pair, way):
    source, target, _, option = way
    for key in ("app/there", "app/dropped"):
        source.put(key, b"free")
    pair.run(option, "app/", "--once")
    source.call("DELETE", "kv/app/dropped")
    source.put("app/semaphore/.lock", b"{}", flags=0xE0F69A2BAA414DE0)
    for system, key in (source, "app/here"), (target, "app/there"), (target, "app/dropped"):
        session = system.call("PUT", "session/create", {})["ID"]
        assert system.call("PUT", f"kv/{key}?acquire={session}", b"leader")
    pair.run(option, "app/", "--once")
    assert target.read_keys() == {"app/there": b"leader", "app/dropped": b"leader"}


def test_a_longer_prefix_flows_back_with_the_deletes_since_its_reversal(pair):
    for key in ("app/a", "app/moved/a", "app/moved/b"):
        pair.consul.put(key, b"old")
    pair.run("--keys-from-consul", "*", "--once")
    pair.node.call("DELETE", "kv/app/moved/a")
    pair.node.put("app/moved/b", b"new")
    pair.consul.put("app/a", b"new")

    pair.run("--keys-from-consul", "*", "--keys-to-consul", "app/moved/", "--once")

    assert pair.consul.read_keys("") == pair.node.read_keys() == {"app/a": b"new", "app/moved/b": b"new"}
    pair.run("--remove")
    assert pair.node.read_keys("") == pair.consul.read_keys("")


def test_a_key_that_could_not_be_copied_survives_a_reversal(pair):
    pair.node.put("app/large", b"x" * 600_000)
    assert "cannot write the key 'app/large'" in pair.run("--keys-to-consul", "app/", "--once", code=6).stderr
    pair.run("--keys-from-consul", "app/", "--once", code=6)
    assert pair.node.read_keys().keys() == {"app/large"}


def test_nodes_that_have_lost_their_data_delete_no_key_in_consul(pair):
    pair.node.put("app/a", b"1")
    pair.run("--keys-to-consul", "*", "--once")
    pair.node.call("DELETE", "kv/?recurse")
    pair.run("--keys-to-consul", "*", "--once", code=6)
    assert pair.consul.read_keys("") == {"app/a": b"1"}


@pytest.mark.parametrize("denied", ['service "db"', 'node "far"', 'key "app/secret"'])
@pytest.mark.parametrize("is_agent_lenient", [False, True])
def test_what_consul_hides_from_the_token_keeps_its_copy(pair, denied, is_agent_lenient, monkeypatch):
    if is_agent_lenient:  # like a client agent whose files lack the servers' default policy
        monkeypatch.setattr(Api, "may_read", lambda *_: True)
    pair.consul.register_external("far", "db")
    pair.consul.put("app/secret", b"1")
    change_rules = pair.limit_consul(ALL_RIGHTS)
    pair.run("--keys-from-consul", "app/", "--once")
    change_rules(f'{ALL_RIGHTS} {denied} {{policy="deny"}}')

    done = pair.run("--keys-from-consul", "app/", "--once", code=6)

    assert (done.stdout, "stays" in done.stderr) == ("", True)
    assert (pair.node.list_health("db"), pair.node.read_keys()) == ({"far-copy": "passing"}, {"app/secret": b"1"})


def test_without_a_token_nothing_of_consul_is_deleted(pair):
    pair.consul.register_external("far", "db")
    pair.consul.put("app/a", b"1")
    pair.run("--keys-from-consul", "app/", "--once")
    pair.consul.token = ""
    assert "lacks the right to read service_prefix" in pair.run("--keys-from-consul", "app/", "--once", code=6).stderr
    assert (pair.node.list_health("db"), pair.node.read_keys()) == ({"far-copy": "passing"}, {"app/a": b"1"})


@pytest.mark.parametrize(("token", "code"), [("limited", 6), ("", 4), ("wrong", 4)])
def test_what_a_node_hides_from_the_token_keeps_its_copy(pair, token, code):
    pair.node.register("db")
    pair.node.put("app/secret", b"1")
    pair.run("--keys-to-consul", "app/", "--once")
    pair.node.token = token
    assert not pair.run("--keys-to-consul", "app/", "--once", code=code).stdout
    assert (pair.consul.list_health("db"), pair.consul.read_keys()) == ({"new-copy": "passing"}, {"app/secret": b"1"})


def test_a_node_at_the_address_of_consul_is_refused(pair):
    pair.consul.register_external("far", "db")
    pair.run("--once")
    done = pair.run("--once", "--consul", pair.node.address, "--name", "dc1", code=3)
    assert "but found a gossip-grpc node there" in done.stderr
    assert pair.node.list_health("db")


def test_copies_outlast_an_outage_of_their_source_which_the_check_and_the_metrics_show(pair, way):
    source, target, copy, option = way
    source.register("web")
    source.put("app/a", b"1")
    pair.start(option, "app/", "--metrics-listen", metrics := closed_port())
    expect(lambda: list(target.list_health("gossip-grpc-sync").values()), ["passing"])
    expect(lambda: (target.list_health("web"), target.read_keys()), ({copy: "passing"}, {"app/a": b"1"}))
    assert "gossip_consul_sync_up 1.0" in fetch(metrics, "/metrics")[1]

    source.stop()
    try:
        expect(lambda: list(target.list_health("gossip-grpc-sync").values()), ["critical"])
        assert "gossip_consul_sync_up 0.0" in fetch(metrics, "/metrics")[1]
    finally:
        source.start()

    expect(lambda: list(target.list_health("gossip-grpc-sync").values()), ["passing"])
    source.put("app/b", b"2")
    expect(target.read_keys, {"app/a": b"1", "app/b": b"2"})
    assert " delete " not in pair.log.read_text()
    assert ADMIN not in pair.log.read_text()
    name = "Consul" if target is pair.consul else "gossip-grpc"
    expect(lambda: f'{{action="put",kind="key",system="{name}"}} 2.0' in fetch(metrics, "/metrics")[1], True)


def test_a_killed_sync_fails_only_its_own_check_and_the_next_one_catches_up(pair):
    both = pair.consul, pair.node
    for system in both:
        system.register("gone")
        system.register("web")
    process = pair.start()
    for system in both:
        expect(lambda: (len(system.list_health("gone")), len(system.list_health("web"))), (2, 2))  # noqa: B023 - called at once
    process.send_signal(signal.SIGKILL)
    for system in both:
        system.call("PUT", "agent/service/deregister/gone")
    for system in both:
        expect(lambda: list(system.list_health("gossip-grpc-sync").values()), ["critical"])  # noqa: B023 - as above
        assert list(system.list_health("web").values()) == ["passing", "passing"]
        assert len(system.list_health("gone")) == 1

    pair.run("--once")
    assert [system.list_health("gone") for system in both] == [{}, {}]
    assert "delete machine old-copy" in pair.run("--remove", "--dry-run").stdout
    pair.run("--remove")
    assert [system.list_machines() for system in both] == [{"old"}, {"new"}]
    assert [set(system.call("GET", "agent/services")) for system in both] == [{"web"}, {"web"}]


def test_the_nodes_are_cleaned_up_after_consul_is_off(pair):
    pair.consul.register_external("far", "db")
    pair.run("--once")
    assert "--name" in pair.run("--remove", "--consul", closed_port(), code=3).stderr
    pair.run("--remove", "--consul", closed_port(), "--only", "nodes", "--name", "dc1")
    assert pair.node.list_machines() == {"new"}
