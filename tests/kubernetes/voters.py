"""With the production values, conditional writes stay linearizable while pods crash, move, lose volumes and scale."""

import asyncio
import base64
import contextlib
import json
import os
import random
import signal
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from gossip_grpc import Client, ClusterKeyFile
from tests.field.bank import CLIENTS, Bank
from tests.kubernetes.commands import CHART, IMAGE, ask, helm, kubectl, of, run, step, wait_for_rollout, wait_until

NAMESPACE = "bank"
PODS = [f"gossip-grpc-{number}" for number in range(5)]
FIRST_PODS, ADDED_PODS = PODS[:3], PODS[3:]


def read_status(pod):
    """Empty while the pod's node does not run."""
    with contextlib.suppress(AssertionError):
        return json.loads(ask(pod, "status", "--output=json"))
    return {}


def wait_for_voters(pods):
    wait_for_rollout()
    for pod in pods:
        wait_until(
            lambda pod=pod: (status := read_status(pod)).get("site_voters") == pods and not status["absent_members"]
        )
        ask(pod, "health", "--wait-for-vote=5m")


def kill_nodes(pods, number=signal.SIGKILL):
    """Kubernetes itself would send SIGTERM first."""
    for path in Path("/proc").glob("[0-9]*/environ"):
        with contextlib.suppress(OSError):
            variables = set(path.read_text(errors="replace").split("\0"))
            if any({f"POD_NAMESPACE={NAMESPACE}", f"GOSSIP_NODE_ID={pod}"} <= variables for pod in pods):
                os.kill(int(path.parent.name), number)


def replace_pods(pods):
    """The wait of kubectl itself can miss a deletion if the StatefulSet creates the pod again at once."""
    before = {of(pod, ".metadata.uid") for pod in pods}
    kubectl("delete", "pod", "--grace-period=1", "--wait=false", *pods)
    wait_until(lambda: before.isdisjoint(kubectl("get", "pods", "--output=jsonpath={..metadata.uid}").split()))


def crash(pods):
    """The container restarts at the same address."""
    restarts = of(pods[0], ".status.containerStatuses[0].restartCount")
    kill_nodes(pods[:1])
    wait_until(lambda: of(pods[0], ".status.containerStatuses[0].restartCount") != restarts)


def crash_and_move(pods):
    addresses = [of(pod, ".status.podIP") for pod in pods]
    kill_nodes(pods)
    replace_pods(pods)
    wait_for_voters(FIRST_PODS)
    assert all(of(pod, ".status.podIP") != old for pod, old in zip(pods, addresses, strict=True))


def crash_and_move_two(pods):
    crash_and_move(pods[:2])


def delete_volumes(pods):
    kubectl("delete", "pvc", "--wait=false", *(f"data-{pod}" for pod in pods))
    kill_nodes(pods)
    replace_pods(pods)


@contextlib.contextmanager
def keep_down(pods):
    for pod in pods:
        kubectl("set", "image", f"pod/{pod}", "node=localhost/missing")
    kill_nodes(pods)
    yield
    replace_pods(pods)


def lose_volume(pods):
    delete_volumes(pods[:1])


def scale(replicas):
    run(
        "helm",
        "upgrade",
        "gossip-grpc",
        CHART,
        "--reuse-values",
        f"--set=replicas={replicas},voters={replicas}",
        *IMAGE,
    )


def scale_in_outage(pods):
    """The new pods find only each other, and one of the first pods, which has lost its volume. They all wait."""
    with keep_down(pods[1:]):
        delete_volumes(pods[:1])
        scale(len(PODS))
        for pod in (pods[0], *ADDED_PODS):
            wait_until(lambda pod=pod: "of initial_voters" in read_status(pod).get("not_ready_reason", ""))
        error = kubectl("exec", ADDED_PODS[0], "--", "gossip-grpc", "kv", "create", "job", "second", fails=True)
        assert all(pod in error for pod in pods[1:]), error
    wait_for_voters(PODS)
    scale(len(FIRST_PODS))
    wait_for_voters(FIRST_PODS)
    kubectl("delete", "pvc", *(f"data-{pod}" for pod in ADDED_PODS))


FAULTS = (crash, crash_and_move_two, crash_and_move, lose_volume, scale_in_outage)


def wait_for_updates(bank, clients):
    count = bank.history.counts["ok"]
    wait_until(lambda: clients.done() or bank.history.counts["ok"] >= count + 10 * CLIENTS)
    assert not clients.done(), clients.result()


def inject_faults(bank, clients, minutes, faults):
    rng, end, count = random.Random(minutes), time.monotonic() + 60 * minutes, 0
    while count < len(faults) or time.monotonic() < end:
        wait_for_updates(bank, clients)
        deciding = read_status(FIRST_PODS[0])["deciding_member"]
        pods = sorted(rng.sample(FIRST_PODS, 3), key=lambda pod: pod != deciding)
        fault, count = faults[count % len(faults)], count + 1
        with step(f"{fault.__name__.replace('_', ' ')}; calls so far: {dict(bank.history.counts)}"):
            fault(pods)
            wait_for_voters(FIRST_PODS)
    wait_for_updates(bank, clients)


def run_under_faults(bank, faults):
    with ThreadPoolExecutor(1) as pool:
        clients = pool.submit(asyncio.run, bank.run_clients())
        try:
            inject_faults(bank, clients, int(os.environ.get("BANK_MINUTES", "0")), faults)
        finally:
            bank.is_over = True
    clients.result()


def read_converged_values(client):
    wait_until(lambda: len({read_status(pod).get("fingerprint", pod) for pod in FIRST_PODS}) == 1)
    return {entry.key: entry.value for entry in client.kv.list()}


def lose_most_volumes():
    survivor, *lost = FIRST_PODS
    delete_volumes(lost)
    for pod in lost:
        wait_until(lambda pod=pod: read_status(pod).get("ready", False))
    for pod in FIRST_PODS:
        error = kubectl("exec", pod, "--", "gossip-grpc", "kv", "create", "after", pod, fails=True)
        assert f"have lost their disks: {', '.join(lost)}" in " ".join(error.split()), error
    print(error, flush=True)
    print(ask(survivor, "members", "forget", "--absent"), flush=True)
    ask(lost[0], "kv", "create", "after", "forgotten", "--timeout=1m")
    wait_for_voters(FIRST_PODS)


@contextlib.contextmanager
def own_namespace():
    kubectl("delete", "namespace", NAMESPACE, "--ignore-not-found")  # an earlier part's may still be terminating
    kubectl("create", "namespace", NAMESPACE)
    kubectl("config", "set-context", "--current", f"--namespace={NAMESPACE}")
    yield
    kubectl("config", "set-context", "--current", "--namespace=default")
    kubectl("delete", "namespace", NAMESPACE, "--wait=false")


@own_namespace()
def check_voters():
    with step("install with the production values"):
        helm("install", "gossip-grpc", "--values", str(CHART / "values-production.yaml"))
        wait_for_voters(FIRST_PODS)
        assert read_status(FIRST_PODS[0])["initial_voters"] == FIRST_PODS
    with tempfile.NamedTemporaryFile() as key:
        Path(key.name).write_bytes(base64.b64decode(of("gossip-grpc-key", ".data.cluster\\.key", "secret")))
        bank = Bank(f"{of('gossip-grpc', '.spec.clusterIP', 'service')}:7947", ClusterKeyFile(key.name))
        run_under_faults(bank, FAULTS)
        with step(f"Porcupine checks the calls: {dict(bank.history.counts)}"):
            with Client(bank.address, security=bank.security) as client:
                values = read_converged_values(client)
            bank.check_history(values)
        with step("two of three volumes are lost"):
            lose_most_volumes()
            with Client(bank.address, security=bank.security) as client:
                assert read_converged_values(client) == values | {"after": "forgotten"}
