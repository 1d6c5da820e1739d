"""The shop as its team runs it on Consul: with ACLs, encrypted gossip, consul.d, NGINX, DNS and Prometheus.

server-1   Prometheus
server-2   web
server-3   web, and a check of the machine's disk
app-1      NGINX, whose upstreams and banner come from consul-template
app-2      web, and the only instance of stock, which web finds through DNS for each order
"""

import json
import sys
from base64 import b64encode
from os import urandom
from pathlib import Path
from uuid import uuid4

from tests.consul.agents import wait_until
from tests.consul.leaving.machines import Machine
from tests.consul.tools import fetch
from tests.support.networks import Network

NAMES = ("server-1", "server-2", "server-3", "app-1", "app-2")

_READ, _WRITE = '{ policy = "read" }', '{ policy = "write" }'
_POLICIES = {
    "agent": f'node_prefix "" {_WRITE} service_prefix "" {_READ}',
    "lookups": f'node_prefix "" {_READ} service_prefix "" {_READ} agent_prefix "" {_READ}',
    "services": f'service "web" {_WRITE} service "stock" {_WRITE}',
    "edge": f'node_prefix "" {_READ} service "web" {_READ} key_prefix "shop/" {_READ}',
    "editor": f'key_prefix "shop/" {_WRITE}',
}

_WEB = """{"service": {"name": "web", "port": 8080, "tags": ["metrics"], "token": "%(services)s",
  "check": {"http": "http://localhost:8080/health", "interval": "2s"}}}
"""

_STOCK = """service {
  name  = "stock"
  port  = 8081
  tags  = ["metrics", "primary"]
  token = "%(services)s"
  checks = [
    { tcp = "localhost:8081", interval = "2s" },
    { args = ["test", "-d", "/"], interval = "5s" },
  ]
}
"""

_DISK = 'check { name = "disk", args = ["df", "/"], interval = "10s" }\n'

_NGINX = """daemon off;
user root;
pid /var/log/nginx.pid;
events {}
http {
  access_log off;
  upstream web {
    {{range service "web"}}server {{.Address}}:{{.Port}} max_fails=0;
    {{end}}
  }
  server {
    listen 80;
    location = /banner { return 200 '{{key "shop/banner"}}'; }
    location / { proxy_pass http://web; proxy_next_upstream off; }
  }
}
"""
"""NGINX tries no second instance, which would hide a wrong list."""


class Shop:
    def __init__(self, network: Network, folder: Path) -> None:
        self.machines = [Machine(name, number, network.add(), folder) for number, name in enumerate(NAMES, 1)]
        self.tokens = {name: str(uuid4()) for name in ("management", *_POLICIES)}
        self._first, self._edge = self.machines[0], self.machines[3]

    def open(self) -> None:
        self._start_consul()
        self._start_applications()
        self._start_nginx()
        job = {"job_name": "shop", "scrape_interval": "3s"}
        job["consul_sd_configs"] = [{"token": self.tokens["lookups"], "tags": ["metrics"], "refresh_interval": "3s"}]
        self._first.write("/etc/prometheus/prometheus.yml", json.dumps({"scrape_configs": [job]}))
        files = "--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/var/lib/prometheus"
        self._first.start("prometheus", ["prometheus", *files])

    def fetch(self, path: str) -> tuple[int, str]:
        return fetch(f"{self._edge.host.address}:80", path)

    def set_banner(self, machine: Machine, text: str) -> None:
        machine.run(f"consul kv put -token={self.tokens['editor']} shop/banner {text}")

    def read_files(self) -> dict[Path, bytes]:
        """Return the files of the applications and of their tools."""
        folders = (one.path(f"/etc/{name}") for one in self.machines for name in ("consul.d", "shop", "prometheus"))
        return {path: path.read_bytes() for folder in folders for path in folder.glob("*")}

    def list_upstreams(self) -> list[str]:
        lines = self._edge.path("/var/lib/nginx.conf").read_text().splitlines()
        return sorted(line.split()[1] for line in lines if "max_fails" in line)

    def list_scraped(self) -> set[str]:
        status, text = fetch(f"{self._first.host.address}:9090", "/api/v1/targets?state=active")
        targets = json.loads(text)["data"]["activeTargets"] if status == 200 else []
        return {one["labels"]["instance"] for one in targets if one["health"] == "up"}

    def _start_consul(self) -> None:
        key, tokens = b64encode(urandom(32)).decode(), self.tokens
        for machine in self.machines:
            is_server = machine.name.startswith("server")
            own = {"master": tokens["management"]} if is_server else {}
            settings = {
                "node_name": machine.name,
                "datacenter": "east",
                "data_dir": "/var/lib/consul",
                "bind_addr": machine.address,
                "retry_join": [one.address for one in self.machines[:3]],
                "retry_interval": "1s",
                "encrypt": key,
                "enable_local_script_checks": True,
                "disable_update_check": True,
                "acl": {
                    "enabled": True,
                    "default_policy": "deny",
                    "tokens": {"agent": tokens["agent"], "default": tokens["lookups"], **own},
                },
                **({"server": True, "bootstrap_expect": 3} if is_server else {}),
            }
            machine.write("/etc/consul.d/consul.json", json.dumps(settings, indent=2))
            machine.exported["CONSUL_HTTP_TOKEN"] = tokens["management"]
        for name, text, numbers in (
            ("web.json", _WEB, (1, 2, 4)),
            ("stock.hcl", _STOCK, (4,)),
            ("disk.hcl", _DISK, (2,)),
        ):
            for number in numbers:
                self.machines[number].write(f"/etc/consul.d/{name}", text % tokens)
        for machine in self.machines[:3]:
            machine.control("enable", "--now", "consul")
        self._first.run("until consul acl policy list; do sleep 1; done")
        for name, rules in _POLICIES.items():
            self._first.run(f"consul acl policy create -name {name} -rules '{rules}'")
            self._first.run(f"consul acl token create -policy-name {name} -secret {tokens[name]}")
        for machine in self.machines[:3]:  # they have cached that their tokens are unknown
            machine.control("restart", "consul")
        for machine in self.machines[3:]:
            machine.control("enable", "--now", "consul")
        self._first.run(f"until consul kv put -token={tokens['editor']} shop/banner open; do sleep 1; done")

    def _start_applications(self) -> None:
        program = sys.executable, str(Path(__file__).with_name("application.py"))
        for machine in self.machines:
            machine.write("/etc/resolv.conf", "nameserver 127.0.0.1\n")
            machine.write("/etc/shop/dnsmasq.conf", "no-resolv\nno-hosts\nserver=/consul/127.0.0.1#8600\n")
            flags = "--keep-in-foreground", "--pid-file=", "--user=root", "--conf-file=/etc/shop/dnsmasq.conf"
            machine.start("dnsmasq", ["dnsmasq", *flags])
            if machine.path("/etc/consul.d/web.json").exists():
                machine.start("web", [*program, "8080", "http://primary.stock.service.east.consul:8081/order"])
            if machine.path("/etc/consul.d/stock.hcl").exists():
                machine.start("stock", [*program, "8081"])

    def _start_nginx(self) -> None:
        edge, nginx = self._edge, "nginx -e stderr -c /var/lib/nginx.conf"
        edge.write("/etc/shop/nginx.conf.tpl", _NGINX)
        edge.write(
            "/etc/shop/consul-template.hcl",
            f'consul {{ token = "{self.tokens["edge"]}" }}\n'
            'template {\n  source = "/etc/shop/nginx.conf.tpl"\n  destination = "/var/lib/nginx.conf"\n'
            f'  command = "test ! -e /var/log/nginx.pid || {nginx} -s reload"\n}}\n',
        )
        self.template = edge.start("consul-template", ["consul-template", "-config=/etc/shop/consul-template.hcl"])
        rendered = edge.path("/var/lib/nginx.conf")
        wait_until(lambda: rendered.exists() and len(self.list_upstreams()) == 3, "Consul to list all of web", 180)
        edge.run("until consul watch -type=service -service=stock -passingonly=true | grep 8081; do sleep 1; done")
        edge.start("nginx", nginx.split())
