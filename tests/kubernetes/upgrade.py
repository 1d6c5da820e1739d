"""The last release with its production values is upgraded and rolled back."""

import json
import tempfile
from pathlib import Path

from tests.kubernetes.commands import (
    CHART,
    PYTHON,
    ROOT,
    ask,
    helm,
    kubectl,
    of,
    run,
    step,
    wait_for_rollout,
    wait_until,
)
from tests.support import releases

NODES = [f"gossip-grpc-{number}" for number in range(3)]


def check_stage(tag, stages):
    """Assert that all nodes run an image and have their votes. Add a key, and find those of all earlier stages."""
    wait_for_rollout()
    for pod in NODES:
        assert of(pod, ".spec.containers[0].image") == f"localhost/gossip-grpc:{tag}"
        ask(pod, "health", "--wait-for-vote=5m")
        assert json.loads(ask(pod, "status", "--output=json"))["has_linearizable_conditions"]
    stages.append(f"stages/{len(stages)}")
    ask(NODES[0], "kv", "create", stages[-1], tag, "--timeout=2m")
    for pod in NODES:
        wait_until(lambda pod=pod: ask(pod, "kv", "list", "stages/", "--keys-only").split() == stages)


def install_last_release(*files):
    """Install its chart and its image, with some of the chart's files of values."""
    with tempfile.TemporaryDirectory() as folder:
        releases.unpack(releases.LAST, Path(folder), "deploy/helm")
        old = Path(folder, CHART.relative_to(ROOT))
        values = (f"--values={old / name}" for name in files)
        helm("install", "gossip-grpc", *values, "--set=image.tag=released", chart=old)


def upgrade():
    helm("upgrade", "gossip-grpc", "--reset-then-reuse-values")


def check_upgrade():
    kubectl("create", "namespace", "changelog")
    kubectl("config", "set-context", "--current", "--namespace=changelog")
    stages = []
    with step("the last release with its production values"):
        install_last_release("values-production.yaml")
        check_stage("released", stages)
    with step("an upgrade, and a lock"):
        upgrade()
        check_stage("test", stages)
        assert ask(NODES[0], "lock", "job", "--wait=2m", "--", PYTHON, "-c", "print('held')") == "held"
    with step("a rollback by Helm"):
        run("helm", "rollback", "gossip-grpc")
        check_stage("released", stages)
    with step("another upgrade, and a rollback by `kubectl set image`"):
        upgrade()
        check_stage("test", stages)
        kubectl("set", "image", "statefulset/gossip-grpc", "node=localhost/gossip-grpc:released")
        check_stage("released", stages)
    kubectl("config", "set-context", "--current", "--namespace=default")
    kubectl("delete", "namespace", "changelog", "--wait=false")
