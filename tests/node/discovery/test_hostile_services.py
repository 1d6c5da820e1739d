"""Malicious registrations and member writes cannot harm DNS, Prometheus discovery, templates or the web UI."""

import json
import re
import shlex
import string
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from gossip_grpc import Node
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import instances
from tests.cli.test_template import rendered
from tests.node.discovery.test_dns import ask as ask_dns
from tests.node.discovery.test_dns import data, query
from tests.node.web.conftest import browser
from tests.node.web.test_http import ask
from tests.node.web.test_page import MILLISECONDS
from tests.support.nodes import config

__all__ = ["browser"]  # a fixture

EVIL = '"; $(id) `id` <img src=x onerror=alert(1)> {{ 7*7 }} \\'
ODDEST_TAG = f"{string.ascii_letters}{string.digits}._:/@+=-"
"""All characters of a plain tag."""


def wrong() -> dict[str, discovery_pb2.Instance]:
    """Invalid instances that a compromised member could write, by key."""
    found = {}
    changes: tuple[dict[str, Any], ...] = (
        {"service": f"web{EVIL}"},
        {"service": "web/../api"},
        {"address": f"10.0.0.1{EVIL}"},
        {"address": "10.0.0.1;}"},
        {"port": 99_999},
        {"ip": EVIL},
        {"tags": ["two\nlines"]},
        {"health": 99},
        {"cause": "\x1b[2J\n"},
    )
    for number, change in enumerate(changes):
        good: dict[str, Any] = {"service": "web", "address": "10.0.0.66", "port": 1 + number, "health": 1}
        instance = discovery_pb2.Instance(**{**good, **change})
        found[instances.key_of(instance, "a")] = instance
    return found


def write(node: Node, key: str, instance: discovery_pb2.Instance) -> None:
    """Write an instance without validation, as a compromised member can."""
    value = instance.SerializeToString()
    node.driver.step(lambda now: node.engine.writes.put(key, value, now, node_bound=True))


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    """A node with all invalid instances, one with the oddest valid tag, and one with a malicious failure cause."""
    async with Node(config(dns_listen="127.0.0.1:0")) as node:
        await node.wait_ready()
        await node.renew("web", 80, address="10.0.0.7", tags=[ODDEST_TAG])
        ill = discovery_pb2.Instance(service="web", address="10.0.0.8", port=80, health=instances.UNHEALTHY, cause=EVIL)
        write(node, instances.key_of(ill, "a"), ill)
        for key, instance in wrong().items():
            write(node, key, instance)
        yield node


async def test_dns_omits_invalid_instances(node: Node) -> None:
    assert data(await ask_dns(node, query("web.service.gossip", "SRV"))) == ["0 1 80 0a000007.addr.gossip."]
    for label in ("web;id", "web/../api", "$(id)", "web\0", "a.b"):
        name: Any = [label.encode(), b"service", b"gossip"]
        assert data(await ask_dns(node, query(name, "SRV"))) == []


async def test_prometheus_gets_only_valid_addresses_and_labels(node: Node) -> None:
    found = json.loads((await ask(node.http_address, "/sd/prometheus")).text)
    assert [one["targets"] for one in found] == [["10.0.0.7:80"], ["10.0.0.8:80"]]
    for one in found:
        assert all(re.fullmatch(r"[a-zA-Z_][a-zA-Z0-9_]*", name) for name in one["labels"])


@pytest.mark.real
async def test_template_addresses_and_plain_tags_have_no_shell_or_nginx_metacharacters(
    node: Node, tmp_path: Path
) -> None:
    out = tmp_path / "out"
    template = "{% for one in service('web') %}server {{ one }}; # {{ one.tags[0] }}\n{% endfor %}"
    assert await rendered(node, template, out) == (0, "")
    assert out.read_text() == f"server 10.0.0.7:80; # {ODDEST_TAG}\n"
    assert shlex.quote(ODDEST_TAG) == ODDEST_TAG
    assert subprocess.check_output(["sh", "-c", f"echo {ODDEST_TAG}"], text=True) == f"{ODDEST_TAG}\n"  # noqa: ASYNC221
    assert not set(ODDEST_TAG) & set(" \t\n;{}#$'\"\\")  # nginx metacharacters


@pytest.mark.long
async def test_the_web_ui_shows_malicious_values_as_text(node: Node, browser: Any) -> None:
    page = await browser.new_page()
    page.set_default_timeout(MILLISECONDS)
    dialogs: list[str] = []
    page.on("dialog", lambda dialog: dialogs.append(dialog.message))
    await page.goto(f"http://{node.http_address}/")
    await page.get_by_role("link", name="Services").click()
    await page.get_by_text(EVIL).wait_for()
    assert await page.locator("img[src=x]").count() == 0
    await page.get_by_role("link", name="web", exact=True).click()
    await page.get_by_role("row").nth(2).wait_for()  # the overview has only two rows
    await page.get_by_role("row", name="unhealthy").get_by_text(EVIL).wait_for()
    assert await page.get_by_role("row").count() == 3  # the header, and two instances
    assert (await page.locator("img[src=x]").count(), dialogs) == (0, [])
