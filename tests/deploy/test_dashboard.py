"""The dashboard shows what was chosen: its queries run in Prometheus' own language."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.conftest import IN_CI

DASHBOARD = Path(__file__).parents[2] / "deploy" / "grafana" / "dashboard.json"
NODES = {"a": "shop", "b": "shop", "c": "bank"}


def query(title: str, **chosen: str) -> str:
    """A panel's query, with the dashboard's variables filled in."""
    [panel] = [each for each in json.loads(DASHBOARD.read_text())["panels"] if each["title"] == title]
    text: str = panel["targets"][0]["expr"].replace("$__rate_interval", "2m")
    for name in ("job", "cluster", "node"):
        text = text.replace(f"${name}", chosen.get(name, ".*"))
    assert "$" not in text
    return text


def test_the_dashboard_shows_the_chosen_clusters_and_nodes(tmp_path: Path) -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        assert not IN_CI, "promtool is not on PATH, and CI=true does not allow a test to be skipped"
        pytest.skip("promtool is not on PATH")
    series = []
    for node, cluster in NODES.items():
        at = f'job="gossip", instance="10.0.0.{ord(node)}:7948"'
        series += [
            {"series": f'gossip_node_info{{{at}, node_id="{node}", cluster="{cluster}"}}', "values": "1x20"},
            {"series": f'gossip_members{{{at}, status="alive"}}', "values": f"{1 + (node != 'c')}x20"},
            {"series": f"gossip_sent_bytes_total{{{at}}}", "values": "0+600x20"},
        ]

    def shown(title: str, *samples: tuple[str, int], **chosen: str) -> dict[str, Any]:
        wanted = [{"labels": labels, "value": value} for labels, value in samples]
        return {"expr": query(title, **chosen), "eval_time": "10m", "exp_samples": wanted}

    cases = [
        shown("Nodes up", ("{}", 3)),
        shown("Nodes up", ("{}", 1), cluster="bank"),
        shown("Views that differ", ("{}", 0)),
        shown("Views that differ", ("{}", 0), node="a"),
        shown("Members by status", ('{status="alive"}', 1), cluster="bank"),
        shown("Traffic", ('{node_id="a"}', 10), ('{node_id="b"}', 10), cluster="shop"),
        shown("Traffic", ('{node_id="b"}', 10), cluster="shop", node="b"),
    ]
    file = tmp_path / "test.yaml"
    file.write_text(json.dumps({"tests": [{"interval": "1m", "input_series": series, "promql_expr_test": cases}]}))
    done = subprocess.run([promtool, "test", "rules", file], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
