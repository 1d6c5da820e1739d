"""A Consul agent's folder as the services file."""

import json
import sys
from pathlib import Path

import pytest

from gossip_grpc import Node
from gossip_grpc.common import consul_files
from gossip_grpc.errors import ConfigError
from gossip_grpc.node.discovery import definitions
from gossip_grpc.node.discovery.folding import PASSING
from gossip_grpc.process.security.access import Role, format_entry, new_token
from tests.node.web.consul.calls import get, put, send, wait_for_health
from tests.support.nodes import config, until

WEB = """
service {
  name    = "web"
  id      = "web-1"
  port    = 8080
  tags    = ["v2"]
  token   = "unused"
  meta    = { team = "shop" }
  weights { passing = 5 }
  check { tcp = ":8080" interval = "5s" }
  checks = [{ http = "http://localhost:8080/up" interval = "10s" header { X-Key = ["a"] } }]
}
"""

WEB_AS_JSON = {
    "Service": {
        "ID": "web-1",
        "Name": "web",
        "Port": 8080.0,
        "Tags": ["v2"],
        "Meta": {"team": "shop"},
        "Weights": {"Passing": 5},
        "Connect": {},
        "Check": {"TCP": ":8080", "Interval": "5s"},
        "Checks": [{"HTTP": "http://localhost:8080/up", "Interval": "10s", "Header": {"X-Key": ["a"]}}],
    }
}


def write(folder: Path, **files: str) -> str:
    """The last underscore of a name stands for its dot."""
    folder.mkdir(exist_ok=True)
    for name, text in files.items():
        (folder / ".".join(name.rsplit("_", 1))).write_text(text, encoding="utf-8")
    return str(folder)


def parse(path: str):
    return definitions.parse_services(path, definitions.read_texts(path), "10.0.0.1")


def script(code: int) -> str:
    return f'args = {json.dumps([sys.executable, "-S", "-c", f"raise SystemExit({code})"])} interval = "1h"'


def test_a_block_does_not_replace_one_that_is_spelled_differently(tmp_path: Path) -> None:
    text = 'service { name = "a" } Service { name = "b" check { ttl = "1s" } Check { ttl = "2s" } }'
    [_, *found], _ = parse(write(tmp_path, a_hcl=text))
    assert [(one.stored.instance.service, len(one.checks)) for one in found] == [("a", 0), ("b", 2)]


def test_a_service_gets_consuls_defaults_in_either_syntax(tmp_path: Path) -> None:
    [_, web], _ = parse(write(tmp_path / "a", web_hcl=WEB))
    [_, same], _ = parse(write(tmp_path / "b", web_json=json.dumps(WEB_AS_JSON)) + "/web.json")
    assert (web.stored.instance, web.checks) == (same.stored.instance, same.checks)
    assert (web.stored.instance.address, web.stored.instance.weight, web.stored.warning_weight) == (
        "10.0.0.1",
        500,
        100,
    )
    http, tcp = (one.check for one in web.checks)
    assert (http.id, tcp.id, tcp.target) == ("service:web-1:1", "service:web-1:2", "tcp://localhost:8080")
    assert (http.failures, http.timeout.seconds, http.follows_redirects, http.has_warnings) == (1, 10, True, True)


def test_files_apply_by_name_and_others_are_skipped(tmp_path: Path) -> None:
    (tmp_path / "old.hcl").mkdir()
    found, ignored = parse(
        write(
            tmp_path,
            a_hcl='check { name = "alive" service_id = "db" ttl = "1m" } check { id = "disk" ttl = "1m" }',
            b_hcl='service { name = "db" port = 1 check { id = "kept" ttl = "1m" } }',
            c_json='{"services": [{"name": "db", "port": 2}], "encrypt": "secret"}',
            empty_json="\n",
            web_bak=WEB,
        )
    )
    assert [(one.id, one.stored.instance.port, [each.check.id for each in one.checks]) for one in found] == [
        ("", 0, ["disk"]),
        ("db", 2, ["kept", "alive"]),
    ]
    assert [part.replace(str(tmp_path), "")[1:] for part in ignored] == [
        "c.json: the agent's settings encrypt",
        f"b.hcl: the service db, which {Path('/c.json')} defines again",
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('\nservice { name = "a" connect { sidecar_service {} } }', ", line 2: the field 'connect' is not supported"),
        ('service {\nname = "a"\ncheck { tcp = "a:1" interval = 10 }\n}', ", line 3: a check of a: interval must be a"),
        ('service {\nname = "a"\ncheck { udp = "a:1" interval = "1s" }\n}', ", line 3: .*'udp' is not supported"),
        ('service { name = "a" check { args = ["x"] docker_container_id = "c" } }', ", line 1: .*inside a container"),
        ('service { name = "a" port = "80" }', ", line 1: Port must be an integer"),
        ('service { name = "a" tags = ["x"] prot = 80 }', ", line 1: the field 'prot'"),
        ('check { name = "a" ttl = "1s" service_id = "b" }', ", line 1: service_id is 'b'"),
        ('check { ttl = "1s" }', ", line 1: .*needs an id or a name"),
        ('servce { name = "a" }', ": 'servce' is unknown; did you mean service"),
        ('name = "a"', ": name is at the top level"),
        ('service = "a"', ": service must be an object"),
        ('{"service": {"name": "a", "tags": ["\\ud800"]}}', ", line 1: "),
        ("".join(f'check {{ id = "c{number}" ttl = "1s" }}\n' for number in range(65)), ", line 65: .*64 checks"),
    ],
    ids=lambda value: value[-25:],
)
def test_an_error_names_its_file(tmp_path: Path, text: str, expected: str) -> None:
    with pytest.raises(ConfigError, match=rf"bad\.hcl{expected}"):
        parse(write(tmp_path, web_hcl=WEB, bad_hcl=text))


@pytest.mark.parametrize(("limit", "expected"), [("MAX_FILES", "has 2 files"), ("MAX_FOLDER_CHARACTERS", "maximum")])
def test_a_folder_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str, expected: str) -> None:
    monkeypatch.setattr(consul_files, limit, 1)
    with pytest.raises(ConfigError, match=expected):
        parse(write(tmp_path, a_hcl=WEB, b_hcl=WEB))


@pytest.mark.real
async def test_scripts_and_checks_of_the_machine_decide_as_in_consul(tmp_path: Path) -> None:
    services = "".join(f'service {{ name = "web" id = "w{n}" port = 1{n} check {{ {script(n)} }} }}' for n in range(3))
    async with Node(config(services_file=write(tmp_path, web_hcl=services))) as node:
        checks = node.registry.state.table.checks
        await until(lambda: sum(one.has_result for one in checks.values()) == 3)  # until then, listings get 500
        await wait_for_health(node, {"w0": "passing", "w1": "warning", "w2": "critical"})
        assert sorted(one.port for one in await node.resolve("web")) == [10, 11]
        write(tmp_path, disk_hcl=f'check {{ name = "disk" {script(2)} }}')
        await put(node, "agent/reload")
        await until(lambda: checks["disk"].has_result)
        await wait_for_health(node, dict.fromkeys(("w0", "w1", "w2"), "critical"))


async def test_a_reload_applies_all_files_or_none(tmp_path: Path) -> None:
    folder = write(tmp_path, a_hcl='service { name = "a" check { ttl = "1h" } }', b_hcl='service { name = "b" }')
    async with Node(config(services_file=folder)) as node:
        await until(lambda: len(node.registry) == 2)
        await put(node, "agent/check/pass/service:a")
        (tmp_path / "b.hcl").unlink()
        write(tmp_path, c_hcl='service { name = "c" }', d_json='{"service":\n{"name": "d",}}')
        rejected = await send(node, "PUT", "agent/reload")
        assert (rejected.status, b"d.json, line 2" in rejected.body) == (400, True)
        assert list((await get(node, "agent/services")).document) == ["a", "b"]
        write(tmp_path, d_json='{"service": {"name": "d"}}')
        await until(lambda: set(node.registry.state.table.rows) == {"a", "c", "d"})
        assert (await get(node, "agent/checks")).document["service:a"]["Status"] == "passing"


async def test_a_ttl_check_starts_with_its_status_until_it_expires(tmp_path: Path) -> None:
    text = 'service { name = "web" check { ttl = "3s" status = "passing" } }'
    async with Node(config(services_file=write(tmp_path, web_hcl=text))) as node:
        await until(lambda: len(node.registry))
        assert node.registry.state.table.rows["web"].describe_checks()[0].status == PASSING
        await wait_for_health(node, {"web": "critical"})


async def test_an_emptied_file_deregisters_its_service_only_on_request(tmp_path: Path) -> None:
    async with Node(config(services_file=write(tmp_path, a_hcl='service { name = "a" }'))) as node:
        await until(lambda: len(node.registry))
        write(tmp_path, a_hcl="")
        await until(lambda: node.background.rejected_files or not len(node.registry))
        assert "a.hcl: has become empty" in node.background.rejected_files[str(tmp_path)]
        await put(node, "agent/reload")
        assert (await get(node, "agent/services")).document == {}


async def test_a_reload_needs_the_right_to_register_every_service(tmp_path: Path) -> None:
    tokens = {name: new_token() for name in ("web", "*")}
    entries = (format_entry(name, token, Role.WRITE, {"service": [name]}) for name, token in tokens.items())
    (access := tmp_path / "access.toml").write_text("".join(entries))
    async with Node(config(access_file=str(access))) as node:
        await node.wait_ready()
        found = [(await send(node, "PUT", "agent/reload", x_consul_token=one)).status for one in tokens.values()]
        assert found == [403, 200]
