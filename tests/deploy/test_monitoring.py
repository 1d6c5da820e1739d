"""The alerts and the dashboard of deploy/: they are sound, explained, and ask for metrics that there are."""

import asyncio
import json
import re
import runpy
from pathlib import Path

import pytest
import yaml

from gossip_grpc import Node
from gossip_grpc.node.discovery import services_file
from gossip_grpc.node.server.access import certificates
from tests.node.web.test_http import ask
from tests.support.nodes import config
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE

DEPLOY = Path(__file__).parents[2] / "deploy"
RULES = DEPLOY / "prometheus" / "alerts.yaml"
DASHBOARD = DEPLOY / "grafana" / "dashboard.json"


def queries() -> list[str]:
    """All that alerts and dashboard ask Prometheus for."""
    rules = yaml.safe_load(RULES.read_text())["groups"][0]["rules"]
    panels = json.loads(DASHBOARD.read_text())["panels"]
    return [rule["expr"] for rule in rules] + [
        target["expr"] for panel in panels for target in panel.get("targets", ())
    ]


def test_the_dashboard_is_what_its_program_writes() -> None:
    made = runpy.run_path(str(DEPLOY / "grafana" / "make.py"))["dashboard"]()
    assert json.loads(DASHBOARD.read_text()) == made, "run .venv/bin/python deploy/grafana/make.py"


async def test_alerts_and_dashboard_ask_for_metrics_that_there_are(tmp_path: Path) -> None:
    async with Node(config(data_dir=str(tmp_path / "d"), history_prefixes="*")) as node:
        await node.kv.put("k", "v")
        text = (await ask(node.http_address, "/metrics")).text
        assert (never := "gossip_last_backup_timestamp_seconds 0.0") in text
        assert [data async for data in node.backup()]
        assert never not in (await ask(node.http_address, "/metrics")).text
    there = set(re.findall(r"^# HELP (\w+)", text, re.MULTILINE)) | {"gossip_certificate_expiry_timestamp_seconds"}
    there |= {f"{name}_{part}" for name in there for part in ("sum", "count", "bucket")}
    # One that is only there once a round has ended well.
    asked = set(re.findall(r"\b(?:gossip|process)_\w+", " ".join(queries()))) - {"gossip_last_round_age_seconds"}
    assert asked <= there


async def test_a_diagnosis_has_all_that_a_report_needs_and_no_data_of_clients(tmp_path: Path) -> None:
    async with Node(config(data_dir=str(tmp_path / "d"), http_listen="")) as node:
        await node.kv.put("a secret key", "a secret value")
        found = {name: text async for name, text in node.diagnose()}
    names = "versions.txt status.json configuration.json members.json metrics.txt log.txt tasks.txt"
    assert " ".join(found) == names
    assert json.loads(found["configuration.json"])["node_id"] == "a"
    assert json.loads(found["members.json"])["explained"][0]["member"]["nodeId"] == "a"
    assert 'gossip_records{state="live"} 1.0' in found["metrics.txt"]
    assert "test_a_diagnosis" in found["tasks.txt"]
    assert "a secret" not in "".join(found.values())


async def test_files_that_cannot_be_used_and_ill_services_are_named_until_they_are_mended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(services_file, "FILE_POLL_INTERVAL", 0.02)
    monkeypatch.setattr(certificates, "CREDENTIALS_POLL_INTERVAL", 0.02)
    services, access = tmp_path / "services.toml", tmp_path / "access.toml"
    services.write_text(f'[[service]]\nname = "web"\nport = {closed_port().rpartition(":")[2]}\ncheck = "tcp://"\n')
    access.touch()
    async with Node(config(services_file=str(services), access_file=str(access), insecure="on")) as node:

        async def named(*series: str) -> None:
            async with asyncio.timeout(DEADLINE):
                while True:
                    text = (await ask(node.http_address, "/metrics")).text
                    found = re.findall(r"^(gossip_(?:file|instance)_\w+{.*?}) 1.0$", text, re.MULTILINE)
                    if len(found) == len(series) and all(part in one for part, one in zip(series, found, strict=True)):
                        return
                    await asyncio.sleep(0.02)  # between two scrapes

        await named('service="web"')
        for file in (services, access):
            file.write_text("oops =")
        await named("access.toml", "services.toml", 'service="web"')
        services.write_text("service = []")
        access.write_text("")
        await named()
