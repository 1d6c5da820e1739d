"""An operator's main jobs work in Firefox too."""

import shutil
import time

import pytest

from gossip_grpc import BlockingNode
from tests.conftest import skip_or_fail
from tests.node.web.firefox import ENTER, run_firefox
from tests.support.nodes import config

pytestmark = pytest.mark.long


@pytest.fixture
def firefox(tmp_path):
    if (program := shutil.which("firefox-esr") or shutil.which("firefox")) is None:
        skip_or_fail("Firefox is missing")
    with run_firefox(program, tmp_path) as opened:
        yield opened
        assert opened.errors == []


def test_the_main_jobs(firefox):
    tab = firefox
    with BlockingNode(config()) as node:
        node.counter.add("visits", 41)
        node.renew("web", 8080, ttl=3_600)
        page = f"http://{node.http_address}/"
        tab.open(page)
        tab.focus("#node", "sees 1 of 1 members alive")
        tab.type(".member", ENTER)
        tab.focus("aside", "the connected node")

        tab.open(f"{page}#keys")
        tab.click("button", "New key")
        tab.type("dialog input[placeholder=never]", "5m")
        tab.type("dialog input[required]", "flag")
        tab.type("dialog textarea", "on")
        tab.click("button", "Save")
        tab.focus("#result", "Saved")
        entry = node.kv.get("flag")
        assert (entry.value, entry.expires_at) == ("on", pytest.approx(time.time() + 300, abs=100))
        tab.click("button", "flag")
        tab.click("button", "Delete")
        tab.click("[role=alertdialog] .danger")
        tab.focus("#result", "Deleted")
        assert node.kv.get("flag", default=None) is None

        tab.open(f"{page}#counters")
        tab.click("button", "+1")
        tab.focus("td", "42")
        assert tab.evaluate("document.activeElement.textContent") == "+1"

        tab.open(f"{page}#services")
        tab.click("tbody a", "web")
        tab.focus("tbody", "8080")

        with node.lock("nightly"):
            tab.open(f"{page}#locks")
            tab.focus("tbody", "nightly")

        tab.open(f"{page}#events")
        node.event.publish("news", "extra")
        tab.focus(".events", "extra")

        tab.open(f"{page}#members")
        tab.focus("tbody", "this node")
