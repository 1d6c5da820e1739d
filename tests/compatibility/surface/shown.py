"""The part of the public API that needs a running cluster: JSON fields, exit codes, metrics, HTTP and DNS."""

import io
import json
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, redirect_stderr, redirect_stdout
from http.client import HTTPConnection
from logging import CRITICAL
from pathlib import Path
from typing import Any

import structlog
from dnslib import DNSRecord
from prometheus_client.parser import text_string_to_metric_families

from gossip_grpc import BlockingNode, Config
from gossip_grpc.cli.exits import INTERRUPTED
from gossip_grpc.cli.root import root
from gossip_grpc.core.sites.report import SiteStatus
from gossip_grpc.node.server.diagnostics import vitals
from tests.support.settling import is_settled

WAIT_TIMEOUT = 180.0
"""Timeout in seconds for every wait. It is generous, and never a measure of speed."""

SESSION = """
status:
members:
members --watch: | updated
members list:
members explain: B
members explain: C
members ping: B
members join: {seed}
query ask: version --node A
members tags: Team=shop
kv put: greeting hello --ttl 1h
kv touch: greeting --ttl 2h
kv load: {entries}
kv create: login ann
kv apply: --if-absent nothing --put login bob
wait-for-copies: --timeout 3m
locks:
kv get: greeting
kv list:
kv dump:
kv watch: | put
kv delete: greeting
kv history: greeting
kv restore: greeting
counter add: hits
counter get: hits
counter list:
counter watch: | changed
counter reset: hits
counter limit: rate 5
counter delete: hits
set add: colours red
set get: colours
set contains: colours red
set list:
set watch: | added
set remove: colours red
set clear: colours
event publish: deploys v1
event subscribe: * | event
service register: web 8080 --host 10.0.0.7 --tag v2 --ttl 1h
service register: ill 1 --host 127.0.0.1 --check tcp:// --ttl 1h
service register: job 1 --host 10.0.0.7 --permanent --heartbeat 1h --id one --metadata name=value
service heartbeat: job 1 --host 10.0.0.7
service maintenance start: other 80 --host 10.0.0.7 --reason why
service maintenance start: other 81 --host 10.0.0.7 --reason why
service maintenance list:
service maintenance end: other 81 --host 10.0.0.7
service check register: disk --heartbeat 1h
service check list:
service check deregister: disk
service list:
service overview:
service resolve: web
service watch: | web
xds --print-bootstrap: --zone east --xds-tls-ca ca.crt --xds-tls-cert client.crt --xds-tls-key client.key
ring owners: greeting
ring shares:
health:
top: | A
clients:
debug: {folder}/debug.tar.gz
backup: {folder}/backup
restore: {folder}/backup --data-dir {folder}/restored
inspect: {folder}/backup
inspect --records: {folder}/backup
token list: --access-file {folder}/access.toml
config check:
config print:
simulate rumor: --nodes 10 --runs 2
simulate spread: --nodes 10 --runs 2
simulate trees: --nodes 10
simulate cluster: --nodes 5
simulate cluster --list:
simulate detection: --nodes 5 --crashes 1
simulate check: --seeds 0..0
"""
"""The commands whose JSON is recorded, in order. A streaming command is stopped once it prints the word after `|`."""

LAST = """
members forget: C
service deregister: web 8080 --host 10.0.0.7
counter compact: hits
leave:
"""

ANYTHING = {"above", "content", "coverage_above", "repairs", "slot"}
"""Fields whose content varies with the cluster's history or with the record."""

FAILURES = {
    "kv get nothing": "not found",
    "kv get": "wrong usage",
    "status --address 127.0.0.1:1": "unreachable",
    "query ask nothing": "incomplete query",
    "lock report --wait 0 -- true": "a taken lock",
    "members forget A": "any other failure",
}

QUESTIONS = """
web.service.gossip A
web.service.gossip SRV
v2.web.service.gossip A
_web._tcp.service.gossip SRV
A.node.gossip A
node.gossip A
0a000007.addr.gossip A
"""


class _Output(io.StringIO):
    """Captures a command's output, and simulates Ctrl-C once a given word appears."""

    def __init__(self, last: str) -> None:
        super().__init__()
        self._last = f'"{last}"' if last else ""

    def write(self, text: str) -> int:
        """Capture text."""
        size = super().write(text)
        if self._last and self._last in text:
            raise KeyboardInterrupt
        return size


def shown(folder: Path) -> Iterator[str]:
    """All facts that need a running cluster. `folder` is an empty directory for its files."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(CRITICAL))  # else logs mix with the JSON
    key, entries = folder / "cluster.key", folder / "entries"
    key.write_text(_run("key new")[0])
    key.chmod(0o600)
    _run(f"token new --role read --kv flags/ --access-file {folder}/access.toml")
    entries.write_text('{"key": "loaded", "value": "1"}\n')
    with _cluster(folder, key) as node:
        os.environ |= {"GOSSIP_ADDRESS": node.client_address, "GOSSIP_CLUSTER_KEY_FILE": str(key)}
        node.lock("report", value="here")  # ends with the node
        with node.query.respond("version", lambda _: "1"):
            yield from _json(SESSION, folder=folder, entries=entries, seed=node.peer_address)
        yield from (f"exit code {_run(line)[1]} of a command: {what}" for line, what in FAILURES.items())
        yield from _http(node.http_address, _run("key token")[0].strip())
        yield from _dns(node.dns_address)
        yield from _json(LAST)


# The cluster


@contextmanager
def _cluster(folder: Path, key: Path) -> Iterator[BlockingNode]:
    """Run node A, which is queried; B, which receives continuous writes; and C, which has crashed."""
    vitals.LAG_SAMPLE_INTERVAL = vitals.PING_INTERVAL = 0.2

    here = "127.0.0.1:0"

    def run(name: str, **more: Any) -> BlockingNode:
        more |= {"peer_listen": here, "client_listen": here, "cluster_key_file": str(key), "initial_voters": ("A",)}
        return BlockingNode(Config(node_id=name, profile="local", **more))

    done = threading.Event()
    disk = str(folder / "data")
    ports = {"http_listen": here, "dns_listen": here}
    with run("A", data_dir=disk, zone="Here", tags={"Team": "web"}, history_prefixes="greeting", **ports) as node:
        node.wait_ready()
        inner = node._node  # noqa: SLF001  nothing is broken here, and some metrics appear only then
        inner.engine.stats.repairs["missing"] = 0
        inner.background.rejected_files["a file"] = "it would have a mistake"
        inner.engine.sites.report.describe_sites = lambda: [SiteStatus("There", True, "Hub", "A", 0.1, 1, 1, 1)]
        with run("B", join=(node.peer_address,)) as other, ExitStack() as stack:
            _wait(lambda: is_settled([node.status(), other.status()]))
            stack.enter_context(_crashed("C", node, key))
            writing = threading.Thread(target=_write, args=(other, done))
            writing.start()
            try:
                yield node
            finally:
                done.set()
                writing.join()


@contextmanager
def _crashed(name: str, node: BlockingNode, key: Path) -> Iterator[None]:
    command = [
        sys.executable,
        "-m",
        "gossip_grpc",
        "node",
        "--in-memory",
        "--node-id",
        name,
        "--join",
        node.peer_address,
    ]
    command += ["--peer-listen", "127.0.0.1:0", "--client-listen", "127.0.0.1:0", "--cluster-key-file", str(key)]
    with subprocess.Popen([*command, "--profile", "local"], stderr=subprocess.DEVNULL) as process:
        try:
            _wait(lambda: {"B", name} <= set(node.status().voters))
        finally:
            process.kill()
    _wait(lambda: node.members(statuses=["dead"]))
    _wait(lambda: any(one.view and one.view.heartbeat_age_seconds is not None for one in node.explain("B").monitors))
    yield


def _write(node: BlockingNode, done: threading.Event) -> None:
    """Keep changing data of each type, so that every watcher receives events."""
    number = 0
    while not done.wait(0.05):
        number += 1
        node.set_tags({"Number": str(number)})
        node.kv.put("busy", str(number))
        node.counter.add("busy", 1)
        node.set.add("busy", str(number))
        node.event.publish("busy", str(number))


def _wait(condition: Callable[[], object]) -> None:
    end = time.monotonic() + WAIT_TIMEOUT
    while not condition():
        assert time.monotonic() < end, "timed out waiting for the cluster"
        time.sleep(0.05)


# The command line


def _run(line: str, last: str = "") -> tuple[str, int]:
    """Run a command, and return its output and exit code."""
    output = _Output(last)
    with redirect_stdout(output), redirect_stderr(io.StringIO()):
        try:
            root.main(["--output", "json", *line.split()], prog_name="gossip-grpc")
        except SystemExit as ended:
            return output.getvalue(), int(ended.code or 0)
    raise AssertionError(line)


def _json(session: str, **places: Path) -> Iterator[str]:
    printed: dict[str, str] = {}
    for line in session.strip().splitlines():
        name, _, arguments = line.format(**places).partition(":")
        arguments, _, last = arguments.partition(" | ")
        text, code = _run(f"{name} {arguments}", last)
        assert code in ((0, INTERRUPTED) if last else (0,)), f"{line} ends with {code}: {text}"
        printed[name] = printed.get(name, "") + text
    for name, text in printed.items():
        for fact in _fields(f"json {name} ", text):
            if " .sync" in fact and re.search("watch|subscribe", name):
                yield f"json {name} .sync"  # timing decides whether a stream reports it; `status` has its fields
                continue
            yield re.sub(r"^(json config print) \.\w+", r"\1 .*", fact)  # all settings are shown in the same way


def _fields(name: str, printed: str) -> Iterator[str]:
    """The fields of all documents in a text, with their types."""
    found: dict[str, set[str]] = {}

    def look(path: str, value: Any) -> None:
        kinds = found.setdefault(path, set())
        if path.rpartition(".")[2] in ANYTHING:
            return
        if isinstance(value, dict):
            for key, inner in value.items():
                look(f"{path}.{key if re.fullmatch('[a-z][A-Za-z_]*', key) else '*'}", inner)
        elif isinstance(value, list):
            for inner in value:
                look(f"{path}[]", inner)
        elif value is not None:
            kinds.add({str: "text", bool: "bool"}.get(type(value), "number"))

    text = printed.strip()
    while text:
        document, end = json.JSONDecoder().raw_decode(text)
        look("", document)
        text = text[end:].lstrip()
    for path, kinds in found.items():
        if kinds or not any(other.startswith((f"{path}.", f"{path}[")) for other in found):
            yield from (f"{name}{path}{kind}" for kind in [f": {kind}" for kind in kinds] or [""])


# HTTP and DNS


def _http(address: str, token: str) -> Iterator[str]:
    def ask(path: str, body: str | None = None) -> tuple[str, str]:
        with closing(HTTPConnection(address, timeout=WAIT_TIMEOUT)) as connection:
            headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
            connection.request("GET" if body is None else "POST", path, body, headers)
            answer = connection.getresponse()
            return f"{answer.status} {answer.headers.get_content_type()}", answer.read().decode()

    paths = ask("/nothing")[1].partition("see ")[2].strip().split(", ")
    yield from (f"http GET {path}: {ask(path)[0]}" for path in (*paths, "/sd/prometheus"))
    yield from _fields("json GET /sd/prometheus ", ask("/sd/prometheus")[1])
    for path in ("/v1/agent/self", "/v1/catalog/datacenters", "/v1/session/list"):
        yield f"http GET {path}: {ask(path)[0]}"
    yield from _fields("json POST, an error ", ask("/gossip.v1.KeyValueService/Get", '{"key": "nothing"}')[1])

    def metrics() -> list[Any]:
        return [one for one in text_string_to_metric_families(ask("/metrics")[1]) if one.name.startswith("gossip_")]

    _wait(lambda: all(one.samples for one in metrics()))
    for family in metrics():
        for sample in family.samples:
            yield f"metric {sample.name}: {family.type}"
            yield from (f"metric {sample.name}{{{label}}}" for label in sample.labels)


def _dns(address: str) -> Iterator[str]:
    host, _, port = address.rpartition(":")
    for question in QUESTIONS.strip().splitlines():
        answer = DNSRecord.parse(DNSRecord.question(*question.split()).send(host, int(port), timeout=WAIT_TIMEOUT))
        yield from {f"dns {question}" for _ in answer.rr}
