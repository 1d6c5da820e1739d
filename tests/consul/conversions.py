"""Real Consul and a node get the same files and the same tokens. The node's configuration comes from the converters."""

import json
import os
import random
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from typing import Any

import dns.message
import dns.query
import pytest

from bench.peers import programs
from gossip_grpc.process.security.cluster_key import new_key
from tests.consul.agents import Cluster, Request, wait_until
from tests.support.ports import closed_port, free_ports

AGENT = """
node_name = "n0"
datacenter = "berlin"
data_dir = "{folder}/consul"
server = true
bootstrap = true
bind_addr = "127.0.0.1"
encrypt = "MDEyMzQ1Njc4OWFiY2RlZg=="
enable_local_script_checks = true
disable_update_check = true
performance {{ raft_multiplier = 1 }}
ports {{ http = {} dns = {} serf_lan = {} server = {} serf_wan = -1 }}
"""

SERVICES = r"""
services {
  name = "Web_App"
  id = "web-1"
  port = 0x50
  tags = ["a", "caf\u00e9 ${x("y")}", "back\\slash"]
  meta { Team = "a \"b\"" }
  weights { passing = 3 }
  check { args = ["sh", "-c", "exit 1"] interval = "1s" }
  checks = [{ ttl = "1h" status = "passing" notes = <<-END
    one
      two
    END
    },
    { id = "own" name = "Own" ttl = "1h" status = "passing" }]
}
services { name = "db" port = 1 check { id = "kept" ttl = "1h" } }
services { name = "api" address = "127.0.0.9" check { http = "http://HTTP/v1//status/leader" interval = "1s" } }
services { name = "down" port = 2 port = 3 tags = ["x"] tags = ["y"]
  check { args = ["sh", "-c", "exit 2"] interval = "1s" } }
check { name = "disk" args = ["true"] interval = "1s" }
"""

LATER = {
    "Service": {"Name": "db", "Port": 5432.0, "enable_tag_override": True, "token": "unused"},
    "checks": [{"name": "port", "ServiceID": "api", "tcp": ":PORT", "interval": "1s"}],
}

MANAGEMENT = "root"


def write_agent(folder: Path, more: str = "") -> tuple[Path, str, str]:
    """Return the agent's folder, and its addresses for HTTP and DNS."""
    (files := folder / "consul.d").mkdir()
    ports = free_ports(4)
    (files / "agent.hcl").write_text(AGENT.format(*(one.rpartition(":")[2] for one in ports), folder=folder) + more)
    return files, ports[0], ports[1]


def run_command(*arguments: object, **variables: str) -> str:
    command = [sys.executable, "-m", "gossip_grpc", *map(str, arguments)]
    return subprocess.run(command, env=os.environ | variables, check=True, stdout=subprocess.PIPE, text=True).stdout


class OneMember(Cluster):
    """Its requests may need a token, so the caller waits until it is ready."""

    def _wait_until_ready(self) -> None:
        def is_ready() -> bool:
            assert self._processes["n0"].poll() is None, (self.folder / "n0.log").read_text()
            return self.call("n0", "GET", f"kv/none?token={MANAGEMENT}").status == 404

        wait_until(is_ready, "the start")


@contextmanager
def run_agent(files: Path, address: str) -> Iterator[Cluster]:
    with OneMember(
        files.parent, {"n0": address}, {"n0": [programs.consul(), "agent", f"-config-dir={files}"]}
    ).run() as one:
        yield one


@contextmanager
def run_node(files: Path, address: str, *options: str) -> Iterator[Cluster]:
    """The node takes over the ports of the agent."""
    folder = files.parent
    (folder / "cluster.key").touch(0o600)
    (folder / "cluster.key").write_text(new_key())
    places = f"--config-dir={folder}", f"--data-dir={folder / 'node'}"
    (folder / "node.toml").write_text(run_command("consul", "convert-config", files, *places, *options))
    command = [sys.executable, "-m", "gossip_grpc", "node", f"--config={folder / 'node.toml'}"]
    command += [f"--peer-listen={closed_port()}", f"--client-listen={closed_port()}"]
    with OneMember(folder, {"n0": address}, {"n0": command}).run() as one:
        yield one


def observe(cluster: Cluster, dns_address: str) -> dict[str, Any]:
    def read(path: str, fields: str) -> Any:
        found = cluster.call("n0", "GET", path).body
        return {name: {field: one[field] for field in fields.split()} for name, one in found.items()}

    def resolve(name: str) -> list[str]:
        query = dns.message.make_query(f"{name}.consul", "A")
        answers = dns.query.udp(query, "127.0.0.1", 10, int(dns_address.rpartition(":")[2])).answer
        return [str(record) for answer in answers for record in answer]

    def has_results() -> bool:
        passing = cluster.call("n0", "GET", "health/state/passing").body
        names = {one["CheckID"] for one in passing} if isinstance(passing, list) else set()
        return {"disk", "port", "service:api"} <= names and bool(resolve("web_app.service"))

    wait_until(has_results, "the results of the checks")
    names = "a.web_app.service", "b.web_app.service", "api.service.berlin", "db.service", "down.service", "n0.node"
    return {
        "services": read("agent/services", "Service Tags Meta Port Address Weights EnableTagOverride"),
        "checks": read("agent/checks", "Name Status Notes ServiceID"),
        "names": {name: resolve(name) for name in names},
    }


def test_a_node_makes_of_an_agents_folder_what_the_agent_does(tmp_path: Path) -> None:
    files, address, dns_address = write_agent(tmp_path)
    (files / "services.hcl").write_text(SERVICES.replace("HTTP", address))
    (files / "z.json").write_text(json.dumps(LATER).replace("PORT", address.rpartition(":")[2]))
    with run_agent(files, address) as agent:
        expected = observe(agent, dns_address)
    with run_node(files, address, "--no-acls") as node:
        assert observe(node, dns_address) == expected


def draw_policy(generator: random.Random) -> str:
    rules = {
        (generator.choice(["key_prefix", "service", "service_prefix"]), generator.choice(["", "a", "ab", "b", "ba"]))
        for _ in range(generator.randrange(1, 5))
    }
    levels = ["read", "write", "write", "deny"]
    return "".join(f'{kind} "{name}" {{ policy = "{generator.choice(levels)}" }}\n' for kind, name in sorted(rules))


def list_successes(cluster: Cluster, secrets: list[str]) -> set[tuple[str, str, str]]:
    """Consul hides what a token may not read, so a read counts only if it returns something."""
    names = "a", "ac", "ab", "abc", "b", "bac", "c"

    def build_writes(name: str, secret: str) -> dict[str, Request]:
        body = json.dumps({"Name": name, "Port": 1})
        return {
            "write key": Request("PUT", f"kv/{name}.k?token={secret}", "v"),
            "write service": Request("PUT", f"agent/service/register?token={secret}", body),
        }

    def is_listed(name: str, secret: str) -> bool:
        response = cluster.call("n0", "GET", f"health/service/{name}?token={secret}")
        return response.status == 200 and bool(response.body)

    for name in names:
        assert {one.status for one in cluster.send("n0", build_writes(name, MANAGEMENT).values())} == {200}
    wait_until(lambda: all(is_listed(name, MANAGEMENT) for name in names), "the registrations")
    found = {(secret, "read service", name) for secret, name in product(secrets, names) if is_listed(name, secret)}
    for secret, name in product(secrets, names):
        asked = {"read key": Request("GET", f"kv/{name}.k?token={secret}"), **build_writes(name, secret)}
        responses = zip(asked, cluster.send("n0", asked.values()), strict=True)
        found |= {(secret, action, name) for action, response in responses if response.status == 200}
    return found


@pytest.mark.parametrize("default", ["deny", "allow"])
def test_each_token_may_do_at_a_node_what_it_may_do_at_consul(tmp_path: Path, default: str) -> None:
    acl = f'acl {{ enabled = true default_policy = "{default}" tokens {{ master = "{MANAGEMENT}" }} }}'
    acl += ' primary_datacenter = "berlin"'
    (files, address, _), generator = write_agent(tmp_path, acl), random.Random(default)
    with run_agent(files, address) as agent:

        def create(kind: str, **fields: object) -> Any:
            response = agent.call("n0", "PUT", f"acl/{kind}?token={MANAGEMENT}", fields)
            assert response.status == 200, response.body
            return response.body

        def link_policies(count: int) -> list[dict[str, str]]:
            rules = [draw_policy(generator) for _ in range(count)]
            return [{"ID": create("policy", Name=f"p{generator.getrandbits(64)}", Rules=one)["ID"]} for one in rules]

        wait_until(lambda: agent.call("n0", "GET", f"acl/policies?token={MANAGEMENT}").status == 200, "the ACLs")
        nodes = {"ID": create("policy", Name="nodes", Rules='node_prefix "" { policy = "read" }')["ID"]}
        role = {"ID": create("role", Name="role", Policies=[nodes, *link_policies(1)])["ID"]}
        tokens = [create("token", Policies=[nodes, *link_policies(2)]) for _ in range(12)]
        tokens += [create("token", Roles=[role]), create("token", ServiceIdentities=[{"ServiceName": "ab"}])]
        secrets = ["", "unknown", *(one["SecretID"] for one in tokens)]
        secrets.append(create("create", Type="client", Rules='key "a" { policy = "write" }')["ID"])
        wait_until(
            lambda: all(one["AccessorID"] for one in agent.call("n0", "GET", f"acl/tokens?token={MANAGEMENT}").body),
            "the upgrade of the legacy token",
        )
        expected = list_successes(agent, secrets)
        converted = run_command("consul", "convert-acls", CONSUL_HTTP_ADDR=address, CONSUL_HTTP_TOKEN=MANAGEMENT)
    assert not [secret for secret in secrets[2:] if secret in converted]
    (tmp_path / "access.toml").write_text(converted)
    with run_node(files, address) as node:
        assert list_successes(node, secrets) == expected
    assert 50 < len(expected) < 28 * len(secrets) - 50
