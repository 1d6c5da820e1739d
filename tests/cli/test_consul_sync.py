"""`consul sync` without Consul: its input, and its rules between two separate nodes.

tests/consul/sync.py runs the command at real Consul.
"""

import asyncio
import socket
import threading
from contextlib import closing
from urllib.parse import parse_qs, urlsplit

import pytest
from click.testing import CliRunner

from gossip_grpc import Node
from gossip_grpc.cli.consul.api import Access, Api, OutageError
from gossip_grpc.cli.consul.key_copies import KeyCopies
from gossip_grpc.cli.consul.service_copies import ServiceCopies
from gossip_grpc.cli.consul.sync import copy_once, plan_flows
from gossip_grpc.cli.consul.sync_report import Report
from gossip_grpc.cli.root import root
from tests.node.web.consul.calls import get, put, register
from tests.support.nodes import config
from tests.support.ports import closed_port
from tests.support.releases import ROOT


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--keys-from-consul a/ --keys-to-consul a/", "only one direction"),
        ("--keys-from-consul=", "it is empty"),
        ("--keys-to-consul /a/", "no prefix of keys"),
        ("--keys-to-consul a/*", "no prefix of keys"),
        ("--remove --keys-to-consul a/", "deletes no keys"),
        ("--only nodes", "needs --remove"),
        ("--name a/b", "expected letters"),
        ("--metrics-listen 80x", "HOST:PORT"),
        ("--consul ftp://localhost", "must be like"),
        ("--node http://ann:secret@localhost:1", "must be like"),
        ("--node localhost:1/v1", "must be like"),
        ("--node node.invalid:7948", "would travel in plaintext"),
        ("--token-file missing", "cannot read the token"),
        ("--tls-ca missing", "cannot load the TLS files"),
    ],
)
def test_bad_input_is_rejected_before_any_request(options, message):
    arguments = ["consul", "sync", "--once", "--consul", closed_port(), "--node", closed_port(), *options.split()]
    done = CliRunner().invoke(root, arguments, env={"GOSSIP_TOKEN": "secret"})
    assert (done.exit_code, message in done.output, "secret" in done.output) == (2, True, False), done.output


def test_the_unit_runs_the_command_with_the_options_of_the_guides_file():
    unit = (ROOT / "deploy/systemd/gossip-grpc-consul-sync.service").read_text()
    assert (
        "EnvironmentFile=/etc/gossip-grpc/consul-sync.env\nExecStart=/usr/bin/gossip-grpc consul sync $OPTIONS" in unit
    )
    assert "# /etc/gossip-grpc/consul-sync.env\nOPTIONS=" in (ROOT / "docs/leaving-consul.md").read_text("utf-8")


@pytest.mark.real
@pytest.mark.parametrize(
    "response",
    [
        b"200 OK\r\nContent-Length: 10\r\n\r\n[]",
        b"200 OK\r\nContent-Length: 0\r\n\r\n",
        b"200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n[]\r\n",
        b"502 Bad Gateway\r\nContent-Length: 2\r\n\r\n[]",
    ],
)
def test_a_broken_response_is_no_empty_list(response):
    def serve():
        with listener.accept()[0] as connection:
            for answer in (b"405 Method Not Allowed\r\nContent-Length: 0\r\n\r\n", response):
                connection.recv(65_536)
                connection.sendall(b"HTTP/1.1 " + answer)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        access = Access(f"127.0.0.1:{listener.getsockname()[1]}")
        with closing(Api("Consul", access, is_node=False)) as api, pytest.raises(OutageError):
            api.get("kv/?recurse")


@pytest.mark.real
@pytest.mark.parametrize(("method", "path"), [("GET", "kv/?recurse"), ("GET", "health/service/web"), ("PUT", "txn")])
def test_consul_must_confirm_that_what_it_reads_is_current(method, path):
    def serve():
        with listener.accept()[0] as connection:
            for status in (b"405 Method Not Allowed", b"200 OK"):
                targets.append(connection.recv(65_536).split()[1].decode())
                connection.sendall(b"HTTP/1.1 %b\r\nContent-Length: 2\r\n\r\n[]" % status)

    targets = []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        with closing(Api("Consul", Access(f"127.0.0.1:{listener.getsockname()[1]}"), is_node=False)) as api:
            api.send(method, path)
    assert "consistent" in parse_qs(urlsplit(targets[-1]).query, keep_blank_values=True)


@pytest.mark.real
async def test_instances_and_keys_follow_their_originals_and_are_not_copied_back():
    def copy():
        changes = []
        report = Report(lambda change: changes.append(str(change)), lambda message, _: changes.append(message))
        systems = tuple(Api(name, Access(one.http_address), is_node=True) for name, one in (("old", old), ("new", new)))
        with closing(systems[0]), closing(systems[1]):
            copiers = ServiceCopies(systems, "dc1", report), KeyCopies(systems[1], "dc1", report)
            copy_once(*copiers, plan_flows(*systems, [""], []), report)
        return changes

    async with Node(config("old")) as old, Node(config("new")) as new:
        await register(old, "web", Check={"TTL": "1h"})
        await register(new, "db")
        await put(old, "kv/a", b"1")
        assert await asyncio.to_thread(copy) == [
            "old: put instance db of db on new-copy, passing",
            "new: put instance web of web on old-copy, critical",
            "new: put key a",
        ]
        assert await asyncio.to_thread(copy) == []
        await put(old, "agent/service/deregister/web")
        await old.kv.delete("a")
        assert await asyncio.to_thread(copy) == ["new: delete instance web of web on old-copy", "new: delete key a"]
        assert (await get(new, "kv/?keys")).document == []
