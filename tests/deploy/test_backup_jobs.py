"""The commands of the backup CronJobs, without Kubernetes: only a scheduled Job discards a scheduled backup."""

import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
import yaml

from gossip_grpc import BlockingNode
from gossip_grpc.node.storage import backups
from tests.support.nodes import DEADLINE, config
from tests.support.releases import ROOT

PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"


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
        """Return the Job that has written each file, by the part of its name that follows the weekday."""
        node.kv.put(f"job/{len(jobs)}", "x")
        jobs.append(name)
        variables = {"JOB_NAME": name, "GOSSIP_ADDRESS": node.client_address, "TZ": noon, "LC_ALL": "C"}
        variables["PATH"] = PATH
        subprocess.check_call([word.replace("/backups", str(tmp_path)) for word in read_command(source)], env=variables)
        return {
            file.name.partition("day")[2]: jobs[len(list(backups.read_stored_records(file, "job/"))) - 1]
            for file in tmp_path.iterdir()
        }

    noon = f"UTC{time.gmtime().tm_hour - 12}"  # so that the weekday does not change meanwhile
    jobs, scheduled = [], [f"shop-backup-{int(time.time() // 60) + minutes}" for minutes in (0, 1)]
    with BlockingNode(config()) as node:
        for name in "the-first-one", scheduled[0]:
            assert run_job(name) == {".db": name}
        for name in "backup-now", time.strftime("shop-backup-%Y%m%d"):
            assert run_job(name) == {".db": name, "-earlier.db": scheduled[0]}
        assert run_job(scheduled[1]) == {".db": scheduled[1]}


@pytest.mark.real
def test_a_terminated_job_stops_its_backup_and_leaves_no_file(tmp_path):
    command = [word.replace("/backups", str(tmp_path)) for word in read_command("chart")]
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(DEADLINE)
        variables = {"PATH": PATH, "GOSSIP_ADDRESS": f"127.0.0.1:{silent.getsockname()[1]}"}
        with subprocess.Popen(command, env=variables) as job, silent.accept()[0]:
            assert list(tmp_path.iterdir())
            job.terminate()
            assert (job.wait(DEADLINE), list(tmp_path.iterdir())) == (128 + signal.SIGTERM, [])
