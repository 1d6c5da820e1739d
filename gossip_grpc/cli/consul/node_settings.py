"""Derives a node's settings from an agent's, and says what does not carry over.

A setting that cannot be converted never opens more than the agent did, and no note quotes a value that may be a secret.
"""

import re
import socket
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from gossip_grpc.cli.consul.agent_settings import AgentSettings
from gossip_grpc.errors import ConfigError
from gossip_grpc.process.config import addresses
from gossip_grpc.process.config.node_settings import SETTINGS

PEER_PORT = 7946
"""Not Consul's, so that a node can run beside an agent."""

_ANY, _LOOPBACK = "0.0.0.0", "127.0.0.1"  # noqa: S104  Consul's defaults
_LOG_LEVELS = {"trace": "debug", "warn": "warning", "err": "error"}
_TLS_NAMES = "tls.", "tls_", "ca_", "cert_file", "key_file", "verify_", "server_name", "auto_encrypt."
_INTERFACE = re.compile(r'\{\{-?\s*GetInterfaceIP\s+["`]([^"`]+)["`]\s*-?\}\}')
_SUBNET = re.compile(
    r'\{\{-?\s*Get(?:Private|All)Interfaces\s*\|\s*include\s+"network"\s+"([^"]+)"\s*\|\s*attr\s+"address"\s*-?\}\}'
)

_REMEDIES = {
    "connect": "there is no service mesh",
    "watches": "run each with `consul watch`, which works with a node",
    "recursors": "a node answers only its own names; let a resolver such as dnsmasq forward the domain to it",
    "dns_config.only_passing": "DNS also returns the instances that have a warning",
    "enable_script_checks": "scripts in files run, but a client cannot register one",
    "enable_agent_tls_for_checks": "HTTPS checks trust the system's CAs, and send no client certificate",
    "http_config.block_endpoints": "A NODE DOES NOT BLOCK THEM; restrict the tokens",
    "http_config.allow_write_http_from": "A NODE ACCEPTS WRITES FROM ANY ADDRESS; restrict the tokens",
    "telemetry": "Prometheus can read /metrics at http_listen",
    "ui": "the web UI is at http_listen",
    "ui_config.enabled": "the web UI is at http_listen",
    "retry_join_wan": "each datacenter becomes a cluster of its own",
    "start_join_wan": "each datacenter becomes a cluster of its own",
    "log_file": "a node logs to stderr",
}


class Choices(NamedTuple):
    """What the agent's files do not say."""

    voters: tuple[str, ...]
    config_dir: str
    data_dir: str
    has_no_acls: bool


class Conversion:
    """The settings of the equivalent node.

    Attributes:
        values: by the node's names.
        notes: what differs from the agent, each as one sentence.

    Raises:
        ConfigError: a setting has the wrong type, or contradicts the choices.
    """

    def __init__(self, agent: AgentSettings, choices: Choices) -> None:
        self.values: dict[str, Any] = {}
        self.notes: list[str] = []
        self._agent = agent
        self._choices = choices
        self._convert_identity()
        self._convert_peers()
        self._convert_voters()
        self._convert_dns()
        self._convert_security(has_https=self._convert_http())
        self._convert_rest()
        for name in agent.list_untaken():
            self.notes.append(f"{name} has no equivalent" + (f": {_REMEDIES[name]}" if name in _REMEDIES else ""))

    def _set(self, name: str, value: object, source: str = "") -> None:
        """Set what the agent has set, if a node accepts it."""
        if value is None:
            return
        try:
            SETTINGS[name].rule.check(value)
        except ValueError:
            self.notes.append(
                f"{source or name} is not converted, because {name} must be {SETTINGS[name].rule.allowed}"
            )
        else:
            self.values[name] = value

    def _convert_identity(self) -> None:
        take = self._agent.take
        self._set("node_id", take(str, "node_name"), "node_name")
        self._set("datacenter", (take(str, "datacenter") or "dc1").lower())
        self._set("zone", take(str, "locality.zone"), "locality.zone")
        if (take(str, "primary_datacenter") or "").lower() not in ("", self.values.get("datacenter")):
            self.notes.append("primary_datacenter has no equivalent: each datacenter becomes a cluster of its own")
        if meta := take(list, "node_meta"):
            tags = {name: value for part in meta if isinstance(part, dict) for name, value in part.items()}
            self._set("tags", tags, "node_meta")
            self.notes.append("node_meta becomes tags, which `members` shows; Consul's API does not show them")

    def _convert_peers(self) -> None:
        take = self._agent.take
        bind = take(str, "serf_lan", "bind_addr") or _ANY
        advertise = take(str, "advertise_addr") or (bind if _is_template(bind) else "")
        if _is_template(bind):
            self.notes.append("bind_addr is a template, so the peer port listens on all interfaces")
        self._set("peer_listen", _join(_ANY if _is_template(bind) else bind, PEER_PORT), "bind_addr")
        if selector := _INTERFACE.fullmatch(advertise.strip()):
            self._set("advertise", f"interface:{selector[1]}")
        elif selector := _SUBNET.fullmatch(advertise.strip()):
            self._set("advertise", selector[1])
        elif _is_template(advertise):
            self.notes.append("the template of the agent's address is not evaluated; the node uses its route to a seed")
        elif advertise:
            self._set("advertise", _join(advertise, PEER_PORT), "advertise_addr")
        self._agent.take_all("ports.serf_lan", "ports.server")
        seeds = [str(one) for name in ("retry_join", "start_join") for one in take(list, name) or ()]
        plain = [one for one in seeds if "=" not in one and not _is_template(one)]
        if plain != seeds:
            self.notes.append("retry_join has a cloud provider or a template; add the servers, or a DNS name, to join")
        elif not seeds and not self._is_only_server():
            self.notes.append("the files name no servers to join, so the node would run alone; add them to join")
        if plain:
            self._set("join", list(dict.fromkeys(_join(_strip_port(one), PEER_PORT) for one in plain)), "retry_join")

    def _is_only_server(self) -> bool:
        take = self._agent.take
        expected, bootstraps = take(int, "bootstrap_expect"), take(bool, "bootstrap")
        return bool(take(bool, "server") and (expected == 1 or bootstraps))

    def _convert_voters(self) -> None:
        name, voters = self.values.get("node_id") or socket.gethostname(), self._choices.voters
        is_server, is_alone = bool(self._agent.take(bool, "server")), self._is_only_server()
        self.values["voter"] = is_server or name in voters
        if voters or is_alone:
            self._set("initial_voters", list(voters or [name]), "--voters")
        elif is_server:
            self.notes.append("the files do not name the servers, and keys need voters; give their names with --voters")
        if is_server and voters and name not in voters:
            self.notes.append(f"this agent is a server, but its name {name} is not among --voters")

    def _find_port(self, service: str, default: int) -> int:
        """Return an agent's port; 0 if it is off."""
        port = self._agent.take(int, f"ports.{service}")
        return default if port is None else max(port, 0)

    def _find_host(self, service: str) -> str:
        """Return where an agent serves HTTP, HTTPS or DNS. A node has one address, which must not be a wider one."""
        text = self._agent.take(str, f"addresses.{service}", "client_addr") or _LOOPBACK
        given = re.sub(r"\{\{.*?\}\}", "{{}}", text).split()
        hosts = [one for one in given if addresses.is_ip(one.strip("[]"))] or [_LOOPBACK]
        host = next((one for one in hosts if addresses.is_wildcard(one.strip("[]"))), hosts[0])
        if given != [host]:
            self.notes.append(
                f"the agent serves {service.upper()} at several addresses, a template or a socket, and the node only "
                f"at {host}; 0.0.0.0 would cover all interfaces"
            )
        return host

    def _convert_dns(self) -> None:
        take = self._agent.take
        domains = [(take(str, name) or "consul").lower().strip(".") for name in ("domain", "alt_domain")]
        if not (port := self._find_port("dns", 8600)):
            take(str, "addresses.dns")
            return
        self._set("dns_listen", _join(self._find_host("dns"), port), "ports.dns")
        own = [domain for domain in domains if domain != "consul"]  # a node serves that one anyway
        self._set("dns_domain", own[0] if own else "consul", "domain")
        if len(set(own)) > 1:
            self.notes.append("alt_domain has no equivalent: a node serves one domain besides consul")

    def _convert_http(self) -> bool:
        """Convert the HTTP port, or else the HTTPS one. Return whether the agent serves HTTPS."""
        take = self._agent.take
        plain, secure = self._find_port("http", 8500), self._find_port("https", 0)
        if plain > 0 or secure > 0:
            host = self._find_host("http" if plain > 0 else "https")
            self._set("http_listen", _join(host, plain if plain > 0 else secure), "ports.http")
        if plain > 0 and secure > 0:
            self.notes.append(
                f"a node has one port for HTTP and HTTPS; point the clients of port {secure} at http_listen, and make "
                "sure that they reach its address"
            )
        take(str, "addresses.http", "addresses.https", "client_addr")
        return secure > 0

    def _convert_security(self, *, has_https: bool) -> None:
        agent, folder = self._agent, PurePosixPath(self._choices.config_dir)
        self.values["cluster_key_file"] = str(folder / "cluster.key")
        replacement = "the cluster key, which encrypts and authenticates all traffic between nodes"
        if names := agent.take_all("encrypt"):
            self.notes.append(f"gossip encryption ({', '.join(names)}) is replaced by {replacement}")
        has_acls = bool(agent.take(bool, "acl.enabled") or agent.take(str, "acl_datacenter"))
        incoming = "tls.https.verify_incoming", "tls.defaults.verify_incoming"
        needs_certificates = has_https and bool(
            agent.take(bool, *incoming)
            or agent.take(bool, "verify_incoming_https")
            or agent.take(bool, "verify_incoming")
        )
        if self._choices.has_no_acls and (has_acls or needs_certificates):
            guard = "ACLs" if has_acls else "client certificates"
            raise ConfigError(f"the agent requires {guard}, which --no-acls would drop; omit that option")
        if has_https:
            self._convert_certificate()
        if has_https or not self._choices.has_no_acls:
            self.values["access_file"] = str(folder / "access.toml")
        if "http_listen" in self.values:
            has_http = self._find_port("http", 8500) > 0
            self.values["consul_access"] = "open" if self._choices.has_no_acls else "token" if has_http else "tls"
            if needs_certificates and not has_http:
                self._close_http_port()
        self._explain_access(has_acls=has_acls, has_https=has_https, needs_certificates=needs_certificates)
        if names := agent.take_all(*_TLS_NAMES):
            self.notes.append(f"TLS between agents ({', '.join(names)}) is replaced by {replacement}")

    def _close_http_port(self) -> None:
        """Only client certificates have kept strangers from the rights that Consul gives to callers without a token."""
        address = addresses.parse(self.values["http_listen"])
        if not address.is_loopback:
            self.values["http_listen"] = _join(_LOOPBACK, address.port)
            self.notes.append(
                f"http_listen is on loopback, because a node would not ask callers for a certificate; set it to "
                f"{address} once the access file has no entry with anyone = true"
            )

    def _convert_certificate(self) -> None:
        cert, key = (
            self._agent.take(str, f"tls.https.{name}", f"tls.defaults.{name}", name)
            for name in ("cert_file", "key_file")
        )
        if cert and key:
            self.values |= {"client_tls_cert": cert, "client_tls_key": key}
        else:
            self.notes.append(
                "HTTPS uses a certificate from the cluster key, which the agent's clients do not trust; set "
                "client_tls_cert and client_tls_key"
            )

    def _explain_access(self, *, has_acls: bool, has_https: bool, needs_certificates: bool) -> None:
        agent, file = self._agent, self.values.get("access_file")
        has_default = agent.take(str, "acl.tokens.default", "acl_token") is not None
        names = agent.take_all("acl.", "acl_")
        if has_acls:
            option = (
                " --agent-config PATH, which gives callers without a token the default token's rights" * has_default
            )
            replaced = ", ".join(["acl.enabled", *names])
            self.notes.append(f"ACLs ({replaced}) are replaced by {file}; create it with `consul convert-acls`{option}")
        elif self._choices.has_no_acls:
            self.notes.append("anyone who reaches http_listen can read and write all keys and services, without TLS")
        else:
            self.notes.append(
                f"the files do not enable ACLs, but the node requires tokens. If the servers have ACLs, create {file} "
                "with `consul convert-acls`; if Consul has none, say so with --no-acls"
            )
        if self._choices.has_no_acls and has_https:
            self.notes.append(f"your certificate needs {file}; create it with `gossip-grpc token new --role admin`")
        if needs_certificates:
            self.notes.append("HTTPS does not verify client certificates (verify_incoming); give each client a token")
        if not self._choices.has_no_acls and "dns_listen" in self.values:
            self.notes.append("no ACL applies to DNS: whoever reaches dns_listen can look up all services and nodes")

    def _convert_rest(self) -> None:
        take = self._agent.take
        take(str, "data_dir")
        take(bool, "enable_local_script_checks")
        self.values["data_dir"] = self._choices.data_dir
        if found := self._agent.service_paths:
            self.values["services_file"] = str(Path(found[0]).absolute())
        if found[1:]:
            self.notes.append(f"a node reads one folder; move or link the services of {', '.join(found[1:])} into it")
        if level := (take(str, "log_level") or "").lower():
            self._set("log_level", _LOG_LEVELS.get(level, level))
        self._set("log_format", "json" if take(bool, "log_json") else None)
        self._set("reap_after", take(str, "reconnect_timeout"), "reconnect_timeout")
        self._set("max_value_bytes", take(int, "limits.kv_max_value_size"), "limits.kv_max_value_size")


def _is_template(text: str) -> bool:
    return "{{" in text


def _join(host: str, port: int) -> str:
    return addresses.join(host.strip().strip("[]"), port)


def _strip_port(address: str) -> str:
    return address if addresses.is_ip(address) else re.sub(r":\d+$", "", address)
