"""Gives the same input to whichever version of the package is importable, and prints how it was read, as JSON.

Rejected input is left out. test_releases.py compares the results of the releases with today's, so a case that is added
here is checked against all of them. Use only names that 0.1.0 has. Run it in an empty directory.
"""

from __future__ import annotations

import json
import logging
import shlex
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import structlog
from click.testing import CliRunner

from gossip_grpc import BlockingNode, Config, KeyNotFoundError
from gossip_grpc.cli.root import root
from gossip_grpc.config import load
from gossip_grpc.config.node_settings import SETTINGS
from gossip_grpc.discovery import definitions
from gossip_grpc.errors import ConfigError

Results = Iterator[tuple[str, Any]]

DURATIONS = [
    *("600", "+600", "0600", "600.", "600.5", "600.500", "6e2", "6E2", "600.500s", "600 s", " 600 ", "10m", "10.000m"),
    *("600000ms", "600.000e0", "1.000h", "1d", "10 min", "1h30m", "'600'"),
]

TEXTS = [
    *DURATIONS,
    *("0", "1", "1.000", "1.500", ".5", "2_000", "64KiB", "on", "off", "true", "INFO", "json", "wan", "random"),
    *(
        "a",
        "a b",
        "a,b",
        "a;b",
        "a-b.c_d",
        "\u00e9",
        "it's",
        'a"b"',
        "~/a",
        "./$a",
        "a$b",
        "/a b/c",
        "$HOME/old",
        '"old"',
    ),
    *("127.0.0.1:1", "LOCALHOST:1", "[::1]:1", "a:1,b:2", "a:1, b:2,", "a:1 b:2", "http://a:1/", "unix:/a b/c"),
    *("https://a.example", "https://a.example,http://b.example:8080"),
    *("a=b", "a=", "a==", "a=b,c=d", "a=b, c=d,", "a=b c=d", "a=b;c=d", "dsn=host=db port=5432", 'etag="abc"'),
    *("a='b'", "a b=c d", "url=http://a/?b=c&d=e", 'a={"b": 1}', '"a=b"', "a = b", "a= b"),
]
"""Each is tried for every setting, as a flag, as an environment variable and in a file."""

TOML_VALUES = ["0", "1", "600", "600.500", "true", "[]", '["a:1", "b:2"]', '["a=b"]', "{}", "{a = ' \"b\", c=d '}"]

COMMANDS = """
config check --client-tls --node-id a
config check --node-id a --client-tls
config check --client-tls off --node-id a
config check --insecure --node-id a
config check --node-id=a --tag=a=b --tag c=d --join a:1,b:2 --join c:3
config check --node-id a --zone -1
kv list zz*
kv list zz* --output json
kv dump zz*
kv delete --prefix zz* --yes
counter list zz*
counter reset --prefix zz* --yes
set list zz*
set clear --prefix zz* --yes
kv put key -5
kv put key -- --value
kv put key value --timeout 60.000
kv put key value --ephemeral
--output json kv get key
kv get key --address 'unix:{folder}/a b'
kv get key --address 'unix:{folder}/a b, unix:{folder}/a b'
counter add hits -1
members --tag 'dsn=host=db port=5432'
members tags 'dsn=host=db port=5432' selector=app=web,tier=db
service register web 80 --host 127.0.0.1 --tag team=web --ttl 600.500
service resolve web --tag team=web
ring shares --grace 30.000
token new --role read --prefix a* --kv b*
simulate detection --nodes 3 --crashes 1 --rest 1.000 --latency 0.010
"""

ENTRIES: list[dict[str, Any]] = [
    *({"ttl": ttl} for ttl in [0, 600, 600.5, None, "", *DURATIONS]),
    *({"expires_at": at} for at in [0, "0", 1, 86_400.5, 1e9, None]),
    {"node_bound": True},
    {"clock": 5, "dot": {"origin": "a", "sequence": 1}},
]
"""Fields that are added to a line of `kv load`."""

REQUESTS: list[dict[str, Any]] = [
    *({"ttl": ttl} for ttl in ["600s", "600.500s", "600.000000001s", "10m", 600, None]),
    *({"session": session} for session in json.loads('[{}, [], "", null]')),
    *({"durability": durability} for durability in ["DURABILITY_MEMORY", "memory", 1, "1", 1.0, None]),
    {"node_bound": True},
    {"nodeBound": None},
    {"value": {"binary": "YQ=="}},
    {"comment": "an extra field"},
    {"clock": "5", "dot": {}},
]
"""Fields that are added to a Put request over HTTP."""

AMOUNTS = [5, -5, 5.0, "5", "-5", "+5", "5.0", "5e0", 2**53 + 1]

CHECKS = ["failures = 0", "successes = 0", "failures = 2.0", 'failures = "2"', 'interval = "1.500"', "timeout = 1.500"]


def settings() -> Results:
    for old in ("$HOME/old", '"old"'):  # data directories of a node that was started without a shell
        Path(old).mkdir(parents=True)
    for name, setting in SETTINGS.items():
        cases: dict[str, dict[str, Any]] = {}
        for text in TEXTS:
            cases[f"variable {text}"] = {"environ": {f"GOSSIP_{name.upper()}": text}}
            if setting.flag:
                cases[f"flag {text}"] = {"flags": {name: (text,) if name in ("join", "tags") else text}}
        for value in [*map(json.dumps, TEXTS), *TOML_VALUES]:
            cases[f"file {value}"] = {"file": value}
        for case, source in cases.items():
            if "file" in source:
                Path("node.toml").unlink(missing_ok=True)  # ext4 flushes a file that is overwritten
                Path("node.toml").write_text(f"{name} = {source['file']}", encoding="utf-8")
                source["file"] = "node.toml"
            with suppress(ConfigError):
                loaded = load(flags=source.get("flags", {}), environ=source.get("environ", {}), file=source.get("file"))
                found = getattr(loaded.config, name)
                shown = json.dumps(dict(found) if isinstance(found, Mapping) else found)
                yield f"setting {name} {case}", shown.replace(str(Path.cwd()), ".")


def services() -> Results:
    service = '[[service]]\nname = "web"\nport = 80\n'
    files = {check: f'{service}check = {{target = "tcp://", {check}}}' for check in CHECKS} | {"twice": service * 2}
    read_services = getattr(definitions, "read_services", None) or definitions.read  # its name up to 0.2.0
    for case, text in files.items():
        Path("services.toml").write_text(text, encoding="utf-8")
        with suppress(ConfigError):
            last = read_services("services.toml", "127.0.0.1")[-1]
            yield f"services file {case}", last.check and last.check[1:5]


def calls(node: BlockingNode) -> Results:
    def run(*args: str, stdin: str = "") -> bool:
        return not CliRunner().invoke(root, args, stdin, env={"GOSSIP_ADDRESS": node.client_address}).exit_code

    def request(path: str, body: object = None) -> bool:
        with closing(HTTPConnection(node.http_address, timeout=180)) as connection:
            method, content = ("GET", None) if body is None else ("POST", json.dumps(body))
            connection.request(method, path, content, {"content-type": "application/json"})
            return connection.getresponse().status == 200

    def stored(started: float) -> object:
        """The key as it was written. The TTL is rounded to 5 minutes, so that a slow machine changes nothing."""
        time.sleep(0.005)  # a key that is loaded with a past expiry time lives for one millisecond
        try:
            entry = node.kv.get("key")
        except KeyNotFoundError:
            return "expired"
        return repr(entry.value), entry.node_bound, entry.expires_at and (entry.expires_at - started + 10) // 300

    for line in COMMANDS.strip().splitlines():
        if run(*shlex.split(line.format(folder=Path.cwd()))):
            yield f"command {line}", "accepted"
    for ttl in DURATIONS:
        if (started := time.time()) and run("kv", "put", "key", "value", "--ttl", ttl):
            yield f"kv put --ttl {ttl}", stored(started)
    for fields in ENTRIES:
        node.kv.delete("key")  # an expired entry is skipped, and would leave the key of the previous case
        line = json.dumps({"key": "key", "value": "value"} | fields)
        if (started := time.time()) and run("kv", "load", "-", stdin=line):
            yield f"kv load {fields}", stored(started)
    for fields in REQUESTS:
        body = {"key": "key", "value": {"text": "value"}} | fields
        if (started := time.time()) and request("/gossip.v1.KeyValueService/Put", body):
            yield f"HTTP Put {fields}", stored(started)
    for index, amount in enumerate(AMOUNTS):
        if request("/gossip.v1.CounterService/Add", {"key": f"counter/{index}", "amount": amount}):
            yield f"HTTP Add {amount!r}", node.counter.add(f"counter/{index}", 1)
    for query in ("service=web", "service=", "tag=team%3Dweb", "service=web&_=1700000000"):
        if request(f"/sd/prometheus?{query}"):
            yield f"HTTP /sd/prometheus?{query}", "accepted"


def main() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    here, socket = "127.0.0.1:0", f"unix:{Path.cwd()}/a b"
    with (
        BlockingNode(Config(node_id="a", peer_listen=here, client_listen=here, http_listen=here)) as node,
        BlockingNode(Config(node_id="b", peer_listen=here, client_listen=socket)) as other,
    ):
        node.wait_ready()
        other.wait_ready()
        other.kv.put("key", "value")
        results = dict([*calls(node), *settings(), *services()])
    json.dump(results, sys.stdout)


if __name__ == "__main__":
    main()
