"""The commands of the backup CronJobs, without Kubernetes: only a scheduled Job replaces a weekday's file."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
import yaml

from gossip_grpc import BlockingNode
from tests.support.nodes import config
from tests.support.releases import ROOT


def read_command(source):
    if source == "chart":
        return [sys.executable, "-c", (ROOT / "deploy/helm/gossip-grpc/files/backup.py").read_text()]
    _, job = yaml.safe_load_all((ROOT / "deploy/kubernetes/backups/backup.yaml").read_text())
    [keep] = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    return ["sh", "-ec", f"gossip-grpc backup /backups/new.db; {keep['command'][-1]}"]


@pytest.mark.long
@pytest.mark.parametrize("source", ["chart", "manifest"])
def test_a_backup_on_demand_keeps_the_scheduled_one(source, tmp_path):
    def run_job(name):
        """For the files that a Job has written, return whether they are named after a weekday."""
        node.kv.put("job", name)
        variables = {"JOB_NAME": name, "GOSSIP_ADDRESS": node.client_address, "TZ": noon, "LC_ALL": "C"}
        variables["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        subprocess.check_call([word.replace("/backups", str(tmp_path)) for word in read_command(source)], env=variables)
        return {file.name.endswith("day.db") for file in tmp_path.iterdir() if name.encode() in file.read_bytes()}

    noon = f"UTC{time.gmtime().tm_hour - 12}"  # so that the weekday does not change meanwhile
    (old := tmp_path / "manual-20200101-000000.db").touch()
    os.utime(old, (0, 0))
    with BlockingNode(config()) as node:
        assert True in run_job("the-first-one")
        assert run_job(f"shop-backup-{int(time.time() // 60)}") == {True}
        assert run_job("backup-now") == run_job(time.strftime("shop-backup-%Y%m%d")) == {False}
    assert old.exists() == (source == "manifest")
