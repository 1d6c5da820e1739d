"""What people build on stays: the list of it is fresh, and nothing leaves it by accident."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from tests.compatibility.surface.__main__ import FACTS
from tests.compatibility.surface.promises import broken
from tests.support.releases import ROOT

PAGE = """
| `python` | Programs call these |
| `metric` | Alerts ask for these |
| `setting` | Nodes start with these |

| <!-- was: metric old_total --> | 0.2 | `new_total` |
| <!-- was: setting pause --> | 0.3 | 5 s notice less |
| <!-- was: python *() takes reconnect=60 --> | 0.3 | for ever |
| <!-- was: python *.list() -> --> | 0.3 | a subclass |
"""


@pytest.mark.long
def test_nothing_that_was_released_is_lost() -> None:
    command = [sys.executable, "-m", "tests.compatibility.surface", "--check"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_json_of_every_command_is_listed() -> None:
    facts = FACTS.read_text(encoding="utf-8")
    printing = r"^command gossip-grpc (.+?)(?: --output json|, with the options of all commands)$"
    able = set(re.findall(printing, facts, re.MULTILINE))
    groups = {name for name in able if any(other.startswith(f"{name} ") for other in able)}
    silent = {name for name in able - groups if f"\njson {name} " not in facts}
    assert silent == {"kv edit", "service deregister", "template", "query respond", "event handle", "members handle"}, (
        "add the others to tests/compatibility/surface/shown.py"
    )


@pytest.mark.parametrize(
    ("before", "now", "what"),
    [
        ("metric a_total: counter", "metric b_total: counter", "lost: metric a_total: counter"),
        ("python f(key)", "python f(name)", "lost: python f() takes key"),
        ("python f(key, ttl=0)", "python f(ttl=0, key=1)", "lost: python f() takes key at place 1"),
        ("python f(key)", "python f(key, value)", "asks for more: python f() needs value"),
        ("python f(ttl=0)", "python f(ttl=1)", "changed: python f() takes ttl=0, now python f() takes ttl=1"),
        ("setting beat = 1", "setting beat = 2", "changed: setting beat = 1, now setting beat = 2"),
    ],
)
def test_a_breaking_change_is_reported_with_its_guarantee(before: str, now: str, what: str) -> None:
    told = dict(each.split("\n") for each in broken([before], [now], PAGE))
    assert told[what].startswith("  This breaks a promise: ")


@pytest.mark.parametrize(
    ("before", "now"),
    [
        ("python f(key)", "python f(key=1, more=2) -> int"),
        ("python f(key, value)", "python f(key, value=None)"),
        ("json status .phi", "json status .phi: number"),
    ],
)
def test_additions_break_nothing(before: str, now: str) -> None:
    assert not list(broken([before], [before, "metric more"], PAGE))
    assert not list(broken([before], [now], PAGE))


def test_no_row_of_the_page_allows_a_removal() -> None:
    assert list(broken(["metric old_total: counter"], ["metric new_total: counter"], PAGE))
    assert list(broken(["python f.watch(reconnect=60)"], ["python f.watch()"], PAGE))


def test_a_python_type_may_widen_if_the_page_says_so() -> None:
    assert not list(broken(["python f.list() -> list"], ["python f.list() -> InstanceList"], PAGE))
    assert list(broken(["python f.get() -> list"], ["python f.get() -> InstanceList"], PAGE))
    assert list(broken(["python f.list() -> list"], [], PAGE))


def test_a_default_may_change_at_once_if_the_page_says_so() -> None:
    assert not list(broken(["setting pause: float = 4"], ["setting pause: float = 5"], PAGE))
    assert not list(broken(["python f.watch(reconnect=60)"], ["python f.watch(reconnect=1)"], PAGE))
    assert list(broken(["setting pause: float = 4"], [], PAGE))
