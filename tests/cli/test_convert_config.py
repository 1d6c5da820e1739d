"""`consul convert-config` on the files of agents."""

import json
import tomllib
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from click.testing import CliRunner

from gossip_grpc.cli.root import root
from gossip_grpc.process.config import Config

SERVER = """
node_name        = "s1"
datacenter       = "Berlin"
data_dir         = "/opt/consul"
server           = true
bootstrap_expect = 3
bind_addr        = "10.0.0.1"
client_addr      = "0.0.0.0"
retry_join       = ["10.0.0.2:8301", "[2001:db8::3]:8301", "2001:db8::4"]
encrypt          = "SECRET"
log_level        = "WARN"
domain           = "corp."
ports { dns = 53 }
acl { enabled = true  tokens { agent = "SECRET" default = "SECRET" } }
tls { defaults { ca_file = "ca.pem" cert_file = "s1.pem" key_file = "s1.key" verify_incoming = true } }
"""


class Converted(NamedTuple):
    values: dict[str, Any]
    warnings: str


def run(folder: Path, *options: str, **files: str):
    for name, text in files.items():
        (folder / f"{name}.{'json' if text.startswith('{') else 'hcl'}").write_text(text, encoding="utf-8")
    return CliRunner().invoke(root, ["consul", "convert-config", str(folder), *options], catch_exceptions=False)


def convert(folder: Path, *options: str, **files: str) -> Converted:
    done = run(folder, *options, **files)
    assert done.exit_code == 0, done.stderr
    assert "SECRET" not in done.output
    comments = " ".join(line.removeprefix("# ") for line in done.stdout.splitlines() if line.startswith("#"))
    assert all(line.removeprefix("Warning: ") in comments for line in done.stderr.splitlines())
    Config(**(values := tomllib.loads(done.stdout)))
    return Converted(values, done.stderr)


def test_a_server_becomes_a_voter_with_its_name_addresses_and_ports(tmp_path: Path) -> None:
    more = json.dumps({"retry_join": ["s5.corp"], "ports": {"http": 8501}, "service": {"name": "web"}})
    assert convert(tmp_path, "--voters", "s1,s2,s3", a=SERVER, b=more).values == {
        "node_id": "s1",
        "datacenter": "berlin",
        "peer_listen": "10.0.0.1:7946",
        "join": ["10.0.0.2:7946", "[2001:db8::3]:7946", "[2001:db8::4]:7946", "s5.corp:7946"],
        "voter": True,
        "initial_voters": ["s1", "s2", "s3"],
        "dns_listen": "0.0.0.0:53",
        "dns_domain": "corp",
        "http_listen": "0.0.0.0:8501",
        "cluster_key_file": "/etc/gossip-grpc/cluster.key",
        "access_file": "/etc/gossip-grpc/access.toml",
        "consul_access": "token",
        "data_dir": "/var/lib/gossip-grpc",
        "services_file": str(tmp_path),
        "log_level": "warning",
    }


def test_each_setting_without_an_equivalent_is_named(tmp_path: Path) -> None:
    more = 'recursors = ["a"] connect { enabled = true } performance { raft_multiplier = 1 } "new\\nline" = "SECRET"'
    warnings = convert(tmp_path, a=SERVER, b=more).warnings
    security = "encrypt", "tls.defaults.ca_file", "tls.defaults.verify_incoming", "acl.tokens.agent", "--agent-config"
    for name in (*security, "recursors", "connect", "performance.raft_multiplier", "new\\", "--voters"):
        assert name in warnings


@pytest.mark.parametrize(
    ("text", "expected", "warning"),
    [
        ('bind_addr = "{{ GetInterfaceIP \\"eth1\\" }}"', {"advertise": "interface:eth1"}, "all interfaces"),
        ('advertise_addr = "{{ GetPublicIP }}"', {"advertise": None}, "not evaluated"),
        ('client_addr = "127.0.0.1 172.17.0.1"', {"http_listen": "127.0.0.1:8500"}, "several addresses"),
        ('client_addr = "{{ GetPrivateIP }}"', {"dns_listen": "127.0.0.1:8600"}, "a template"),
        ('addresses { http = "unix:///run/c.sock" }', {"http_listen": "127.0.0.1:8500"}, "a socket"),
        ('retry_join = ["provider=aws secret_access_key=SECRET"]', {"join": None}, "cloud provider"),
        ('node_name = "a b"', {"node_id": None}, "node_name is not converted"),
        ("ports { http = 0 dns = -1 }", {"http_listen": None, "dns_listen": None, "voter": False}, "no servers"),
        ('node_name = "a" server = true bootstrap = true', {"initial_voters": ["a"]}, "requires tokens"),
        ('node_meta { Rack = "r1" }', {"tags": {"Rack": "r1"}}, "node_meta"),
        ('service { name = "a" kind = "mesh-gateway" }', {}, "will not start"),
    ],
)
def test_a_setting_that_differs_opens_nothing_and_is_explained(
    tmp_path: Path, text: str, expected: dict[str, object], warning: str
) -> None:
    values, warnings = convert(tmp_path, a=text)
    assert {name: values.get(name) for name in expected} == expected
    assert warning in warnings


def test_https_keeps_its_certificate_and_stays_required(tmp_path: Path) -> None:
    values, _ = convert(
        tmp_path, a=SERVER, b="ports { http = -1 https = 8501 } tls { https { verify_incoming = false } }"
    )
    names = "http_listen", "consul_access", "client_tls_cert", "client_tls_key"
    assert [values[name] for name in names] == ["0.0.0.0:8501", "tls", "s1.pem", "s1.key"]


def test_a_port_that_required_client_certificates_is_closed_to_other_machines(tmp_path: Path) -> None:
    values, warnings = convert(tmp_path, a=SERVER, b="ports { http = -1 https = 8501 }")
    assert values["http_listen"] == "127.0.0.1:8501"
    assert "does not verify client certificates" in warnings
    assert "set it to 0.0.0.0:8501 once" in warnings


def test_a_null_in_a_later_file_leaves_a_setting_as_it_is(tmp_path: Path) -> None:
    done = run(tmp_path, "--no-acls", a="acl { enabled = true }", b='{"acl": {"enabled": null}}')
    assert (done.exit_code, "requires ACLs" in done.stderr) == (2, True)


def test_only_the_option_opens_the_api(tmp_path: Path) -> None:
    assert convert(tmp_path, a='encrypt = "SECRET"').values["consul_access"] == "token"
    values, warnings = convert(tmp_path, "--no-acls")
    assert (values["consul_access"], "access_file" in values, "cluster_key_file" in values) == ("open", False, True)
    assert "anyone who reaches" in warnings


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("acl { enabled = true }", "requires ACLs"),
        ('acl_datacenter = "dc1"', "requires ACLs"),
        ("ports { https = 8501 } verify_incoming_https = true", "requires client certificates"),
        ('ports { http = "80" }', "a.hcl: ports.http must be an integer"),
        ("\nserver = yes", "a.hcl, line 2"),
    ],
)
def test_a_contradiction_or_an_invalid_file_prints_no_configuration(tmp_path: Path, text: str, expected: str) -> None:
    done = run(tmp_path, "--no-acls", a=text)
    assert (done.exit_code, done.stdout, expected in done.stderr) == (2, "", True)
