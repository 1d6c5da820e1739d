"""With the chart's default values, workers in four languages share a lock and a semaphore while pods fail."""

import base64
import json
import os
import signal
import tempfile
import time
from pathlib import Path

from gossip_grpc import Client, ClusterKeyFile
from tests.field.lock_bank import LockBank
from tests.kubernetes.commands import of, run, step
from tests.kubernetes.one_address import isolate
from tests.kubernetes.upgrade import install_last_release, upgrade
from tests.kubernetes.voters import (
    FAULTS,
    FIRST_PODS,
    kill_nodes,
    own_namespace,
    run_under_faults,
    wait_for_voters,
)
from tests.stock_clients.shops import list_tls_variables

FAULT_SECONDS = 20
"""Longer than the detection of a failure, and than several holds."""


def pause(pods):
    kill_nodes(pods[:1], signal.SIGSTOP)
    time.sleep(FAULT_SECONDS)
    kill_nodes(pods[:1], signal.SIGCONT)


def partition(pods):
    with isolate(pods[0]):
        time.sleep(FAULT_SECONDS)


def upgrade_once(_pods):
    if of("gossip-grpc", ".spec.template.spec.containers[0].image", "statefulset").endswith(":released"):
        upgrade()


@own_namespace()
def check_locks():
    with step("install the last release with its default values"):
        install_last_release()
        wait_for_voters(FIRST_PODS)
    with tempfile.TemporaryDirectory() as folder:
        key, address = Path(folder, "cluster.key"), f"{of('gossip-grpc', '.spec.clusterIP', 'service')}:7947"
        key.touch(0o600)
        key.write_bytes(base64.b64decode(of("gossip-grpc-key", ".data.cluster\\.key", "secret")))
        run("gossip-grpc", "key", "client", folder, "--cluster-key-file", key)
        # `run` has built the workers, because the cluster's namespaces cannot download their dependencies.
        bank = LockBank(json.loads(os.environ["LOCK_WORKERS"]), list_tls_variables(key) | {"GOSSIP_ADDRESS": address})
        run_under_faults(bank, (upgrade_once, pause, partition, *FAULTS))
        with step(f"check the logs: {bank.describe()}"), Client(address, security=ClusterKeyFile(str(key))) as client:
            bank.check_history(client)
