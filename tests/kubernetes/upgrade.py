"""The last release with its production values is upgraded and rolled back by the steps of the changelog."""

import json
import tempfile
from pathlib import Path

import yaml

from tests.kubernetes.commands import (
    CHART,
    IMAGE,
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

OLD_VALUES = ("declareVoters", "optionalEngine")
OLD_SETTINGS = ("strict_conditions", "http_tls", "stay_retired")
NODES = [f"gossip-grpc-{number}" for number in range(3)]


def roll_back_image(*settings):
    """Replace only the image, after adding the settings that the last release needs for the same behaviour."""
    variables = [f"DEFAULT_GOSSIP_{setting}" for setting in ("STRICT_CONDITIONS=on", *settings)]
    assert all(variable in (ROOT / "CHANGELOG.md").read_text() for variable in variables)
    kubectl("set", "env", "statefulset/gossip-grpc", *variables)
    kubectl("set", "image", "statefulset/gossip-grpc", "node=localhost/gossip-grpc:released")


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


def upgrade_with_edited_values(file):
    values = yaml.safe_load(run("helm", "get", "values", "gossip-grpc", "--output", "yaml"))
    for name in OLD_VALUES:
        del values[name]
    for name in OLD_SETTINGS:
        del values["settings"][name]
    file.write_text(json.dumps(values))
    helm("upgrade", "gossip-grpc", "--values", str(file))


def check_upgrade():
    kubectl("create", "namespace", "changelog")
    kubectl("config", "set-context", "--current", "--namespace=changelog")
    stages = []
    with tempfile.TemporaryDirectory() as folder:
        with step("the last release with its production values"):
            releases.unpack(releases.LAST, Path(folder), "deploy/helm")
            old = Path(folder, CHART.relative_to(ROOT))
            values = f"--values={old / 'values-production.yaml'}", "--set=image.tag=released"
            helm("install", "gossip-grpc", *values, chart=old)
            check_stage("released", stages)
        with step("an upgrade that keeps the removed values changes nothing"):
            error = run("helm", "upgrade", "gossip-grpc", CHART, "--reset-then-reuse-values", *IMAGE, fails=True)
            assert all(name in error for name in (*OLD_VALUES, *OLD_SETTINGS, "CHANGELOG.md")), error
            assert len(json.loads(run("helm", "history", "gossip-grpc", "--output=json"))) == 1
        with step("an upgrade without them, and a lock"):
            upgrade_with_edited_values(Path(folder, "values.yaml"))
            check_stage("test", stages)
            assert ask(NODES[0], "lock", "job", "--wait=2m", "--", PYTHON, "-c", "print('held')") == "held"
        with step("a rollback by Helm"):
            run("helm", "rollback", "gossip-grpc")
            check_stage("released", stages)
        with step("another upgrade, and a rollback by `kubectl set image`"):
            upgrade_with_edited_values(Path(folder, "values.yaml"))
            check_stage("test", stages)
            roll_back_image("HTTP_TLS=except-loopback", "STAY_RETIRED=on")
            check_stage("released", stages)
    kubectl("config", "set-context", "--current", "--namespace=default")
    kubectl("delete", "namespace", "changelog", "--wait=false")
