"""The lifecycle of a release on a real Kubernetes: `cluster DIR python life.py`, as `make test-kubernetes` calls it.

It talks to the cluster as an operator does, with kubectl and helm, and prints each step with the time and how long it
took. Clients call without a break from pods of their own; none of their calls may fail.
"""

import base64
import contextlib
import datetime
import json
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import yaml

from gossip_grpc.process.security.cluster_key import Authority, new_key, parse_keys
from gossip_grpc.version import __version__
from tests.deploy.alerts import Prometheus
from tests.kubernetes.branch import check_branch
from tests.kubernetes.commands import (
    CHART,
    IMAGE,
    PYTHON,
    ROOT,
    WAIT_TIMEOUT,
    apply,
    ask,
    helm,
    kubectl,
    members,
    of,
    pods,
    run,
    secret,
    shown,
    step,
    wait_for_job,
    wait_for_rollout,
    wait_until,
)
from tests.kubernetes.locks import check_locks
from tests.kubernetes.one_address import check_one_address
from tests.kubernetes.production import check_production
from tests.kubernetes.upgrade import check_upgrade
from tests.kubernetes.voters import check_voters
from tests.support import releases

LOOKS = 6
"""Seconds within which nodes and clients see that a file has changed."""

POD = """
automountServiceAccountToken: false
securityContext: {{runAsNonRoot: true, fsGroup: 1, seccompProfile: {{type: RuntimeDefault}}}}
containers:
  - name: {name}
    image: localhost/gossip-grpc:test
    imagePullPolicy: Never
    command: {command}
    securityContext: {{allowPrivilegeEscalation: false, capabilities: {{drop: [ALL]}}}}
    env: {env}
    volumeMounts: [{{name: files, mountPath: /files}}]
volumes: [{{name: files, projected: {{defaultMode: 0440, sources: {files}}}}}]
"""
"""The pod of a program that is not ours."""

FOREIGN = {
    "PodMonitor": "monitoring.coreos.com",
    "PrometheusRule": "monitoring.coreos.com",
    "Certificate": "cert-manager.io",
}
"""Kinds that others bring along, and whose they are."""


def assert_no_deaths() -> None:
    """Assert that no node has ever declared another one dead."""
    for pod in pods():
        log = kubectl("logs", pod)
        assert "member is dead" not in log, log


@contextlib.contextmanager
def assert_no_alerts() -> Iterator[None]:
    """Assert that no alert fires in a Prometheus that has the chart's rules and scrapes like a PodMonitor."""
    made = run("helm", "template", "gossip-grpc", CHART, "--set=monitoring.alerts=true")
    [rules] = [each["spec"] for each in yaml.safe_load_all(made) if each and each["kind"] == "PrometheusRule"]
    is_over = threading.Event()

    def follow() -> None:
        nodes = "--selector=statefulset.kubernetes.io/pod-name"
        while not is_over.wait(3):
            prometheus.scrape(kubectl("get", "pods", nodes, "--output=jsonpath={.items[*].status.podIP}").split())

    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor() as pool:
        prometheus = Prometheus(Path(folder))
        with prometheus.running(json.dumps(rules), "default/gossip-grpc"):
            following = pool.submit(follow)
            try:
                yield
            finally:
                is_over.set()
            following.result()
            scraped = prometheus.ask("series?match[]=gossip_ready")
            fired = [alert for alert in prometheus.ask("series?match[]=ALERTS") if alert["alertstate"] == "firing"]
    print(f"  Prometheus has scraped {len(scraped)} pods; alerts: {fired}")
    assert len(scraped) > len(pods()), "it has missed the new pods"
    assert not fired


# --- clients ---


def load(name: str, service: str, secrets: list[str], **env: str) -> None:
    """Start a pod of clients that call continuously. Its Secrets are mounted in /files."""
    apply("ConfigMap", "load", data={"load.py": (ROOT / "tests/deploy/load.py").read_text()})
    sources = [{"configMap": {"name": "load"}}, *({"secret": {"name": each}} for each in secrets)]
    command = [PYTHON, "/files/load.py", f"{service}:7947"]
    variables = [{"name": f"GOSSIP_{key.upper()}", "value": value} for key, value in env.items()]
    spec = yaml.safe_load(POD.format(name="load", command=command, env=variables, files=sources))
    # Not on the machine that is drained.
    apply("Pod", name, spec={**spec, "restartPolicy": "Never", "nodeSelector": {"kubernetes.io/hostname": "machine-1"}})
    kubectl("wait", "--for=condition=Ready", f"pod/{name}", f"--timeout={WAIT_TIMEOUT}")


def end_load(name: str) -> int:
    """Stop the clients, and assert that no call failed. Returns their total increments."""
    kubectl("exec", name, "--", PYTHON, "-c", "import os; os.kill(1, 15)")
    kubectl("wait", "--for=jsonpath={.status.phase}=Succeeded", f"pod/{name}", f"--timeout={WAIT_TIMEOUT}")
    log = kubectl("logs", name)
    verdict = json.loads(log.splitlines()[-1])
    print(f"  {name}: {verdict}")
    assert not verdict["failed"], log
    return int(verdict["added"])


def has_file(pod: str, path: str, text: str) -> None:
    """Wait until the kubelet has updated a mounted file."""
    wait_until(lambda: kubectl("exec", pod, "--", PYTHON, "-c", f"print(open('{path}').read())") == text.strip())


# --- steps ---


def validate_manifests() -> None:
    """The API server accepts the committed manifests, also as an upgrade, and rejects a misspelt field."""
    strictly = ("apply", "--dry-run=server", "--validate=strict", "--filename", "-")
    for kind in ("statefulset", "daemonset"):
        text = (ROOT / "deploy/kubernetes" / kind / "manifests.yaml").read_text()
        kubectl(*strictly, text=text)
        assert "periodSecond" in kubectl(*strictly, text=text.replace("periodSeconds", "periodSecond"), fails=True)

    path = "deploy/kubernetes/statefulset/manifests.yaml"
    kubectl("create", "namespace", "upgrade")
    for text in (run("git", "-C", ROOT, "show", f"{releases.LAST}:{path}"), (ROOT / path).read_text()):
        text = text.replace("replicas: 3", "replicas: 0")  # noqa: PLW2901  # only later steps need pods
        kubectl("--namespace", "upgrade", "apply", "--validate=strict", "--filename", "-", text=text)
    kubectl("delete", "namespace", "upgrade", "--wait=false")


def token(name: str) -> tuple[str, str]:
    """A new token, and its entry for the access file."""
    with tempfile.TemporaryDirectory() as folder:
        access = Path(folder, "access.toml")
        return run(
            "gossip-grpc", "token", "new", "--role=write", "--name", name, "--access-file", access
        ), access.read_text()


def authorities(keys: str) -> bytes:
    """The CA certificates for clients with a token."""
    return b"".join(Authority(key).pem for key in parse_keys(keys))


def install_release() -> tuple[str, str]:
    """Three replicas of the last release form a cluster, on both machines; returns a client's token, and its entry."""
    first = token("first")
    secret("access", {"access.toml": first[1]})
    watched = [f"--set=monitoring.{each}=true" for each in ("podMonitor", "alerts", "dashboard")]
    with tempfile.TemporaryDirectory() as folder:
        releases.unpack(releases.LAST, Path(folder), "deploy/helm")
        old = Path(folder, CHART.relative_to(ROOT))
        helm("install", "gossip-grpc", "--set=security.accessSecret=access,image.tag=released", *watched, chart=old)
    assert_running("released")
    print(kubectl("get", "pods,pvc,pdb,services,podmonitors,prometheusrules,configmaps,secrets", "--output=wide"))
    found = members("gossip-grpc-0")
    assert len(found) == 3
    assert set(found.values()) == {"zone-1", "zone-2"}
    return first


def upgrade_chart() -> None:
    """Upgrade to this chart with the old values and those of the docs: first the last pod, then the others."""
    values = yaml.safe_load(shown("values.yaml"))
    del values["image"], values["replicas"]
    apply(
        "ConfigMap",
        "gossip-services",
        data={"services.toml": "[[service]]\nname = 'db'\naddress = '10.9.9.9'\nport = 1"},
    )
    before = {pod: of(pod, ".metadata.uid") for pod in pods()}
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        file.write(json.dumps(values))
        file.flush()
        for partition in (2, 0):
            strategy = f"--set=updateStrategy.rollingUpdate.partition={partition}"
            helm("upgrade", "gossip-grpc", "--reset-then-reuse-values", "--values", file.name, strategy)
            wait_for_rollout()
            replaced = {pod for pod in pods() if of(pod, ".metadata.uid") != before[pod]}
            assert replaced == {f"gossip-grpc-{number}" for number in range(partition, 3)}
    assert ask("gossip-grpc-0", "service", "resolve", "db") == "10.9.9.9:1"
    print(run("helm", "test", "gossip-grpc", "--logs", "--timeout", WAIT_TIMEOUT))


def assert_running(tag: str) -> None:
    """Assert that all three nodes run an image, have never crashed, and form one cluster."""
    for pod in pods():
        assert of(pod, ".status.containerStatuses[0].image") == f"localhost/gossip-grpc:{tag}"
        assert of(pod, ".status.containerStatuses[0].restartCount") == "0"
    assert len(members("gossip-grpc-0")) == 3
    assert_no_deaths()


def scale_to(replicas: int) -> None:
    """Scale, and wait until each node sees exactly the new set of members."""
    kubectl("scale", "statefulset/gossip-grpc", f"--replicas={replicas}")
    wait_for_rollout()
    wanted = {f"gossip-grpc-{number}" for number in range(replicas)}
    wait_until(lambda: set(pods()) == wanted and all(set(members(pod)) == wanted for pod in wanted))
    assert_no_deaths()


def rotate_secrets(old: tuple[str, str]) -> None:
    """Rotate the cluster key and a client's token, following docs/security.md."""
    new = token("second")
    old_key = base64.b64decode(of("gossip-grpc-key", ".data.cluster\\.key", "secret")).decode()
    key = new_key()
    for keys, client_token, entries in (
        (f"{old_key}\n{key}", old[0], old[1] + new[1]),
        (f"{key}\n{old_key}", new[0], old[1] + new[1]),
        (key, new[0], new[1]),
    ):
        secret("gossip-grpc-key", {"cluster.key": keys})
        secret("access", {"access.toml": entries})
        secret("client", {"token": client_token, "ca.crt": authorities(keys)})
        for pod in pods():
            has_file(pod, "/security/cluster.key", keys)
            has_file(pod, "/security/access.toml", entries)
        has_file("by-key", "/files/cluster.key", keys)
        has_file("by-token", "/files/token", client_token)
        time.sleep(LOOKS)


def under_load(first: tuple[str, str]) -> str:
    """Upgrade, roll back, scale, rotate secrets and drain under load. Returns the clients' total increments."""
    key = base64.b64decode(of("gossip-grpc-key", ".data.cluster\\.key", "secret")).decode()
    secret("client", {"token": first[0], "ca.crt": authorities(key)})
    load("by-key", "gossip-grpc", ["gossip-grpc-key"], cluster_key_file="/files/cluster.key")
    trust = {"token_file": "/files/token", "tls_ca": "/files/ca.crt", "tls_name": "gossip-grpc"}
    load("by-token", "gossip-grpc", ["client"], **trust)
    with step("an upgrade from the last release's chart and image, which replaces each pod and keeps the key"):
        key = of("gossip-grpc-key", ".data", "secret")
        upgrade_chart()
        assert_running("test")
        assert of("gossip-grpc-key", ".data", "secret") == key
    with step("a rollback to the last release by `kubectl set image`, and forward again"):
        kubectl("set", "image", "statefulset/gossip-grpc", "node=localhost/gossip-grpc:released")
        wait_for_rollout()
        assert_running("released")
        helm("upgrade", "gossip-grpc", "--reset-then-reuse-values", "--force-conflicts")
        wait_for_rollout()
        assert_running("test")
    with step("scale from 3 to 5 to 3"):
        scale_to(5)
        scale_to(3)
    with step("the cluster's key and a client's token are replaced"):
        rotate_secrets(first)
        assert_no_deaths()
        key = of("gossip-grpc-key", ".data", "secret")
    with step("the key is taken from Helm, and stays"):
        helm("upgrade", "gossip-grpc", "--reset-then-reuse-values", "--set=security.keySecret=gossip-grpc-key")
        assert of("gossip-grpc-key", ".data", "secret") == key
        assert "kind: Secret" not in run("helm", "get", "manifest", "gossip-grpc")
    with step("a machine is drained"):
        print(kubectl("drain", "machine-2", "--ignore-daemonsets", "--delete-emptydir-data"))
        wait_for_rollout()
        assert {of(pod, ".spec.nodeName") for pod in pods()} == {"machine-1"}
        assert len(members("gossip-grpc-0")) == 3
        assert_no_deaths()
        kubectl("uncordon", "machine-2")
    return str(end_load("by-key") + end_load("by-token"))


def lose_pods(total: str) -> None:
    """Lose one pod, then all, and check that the counter keeps its value."""
    with step("a pod is deleted by force"):
        address, claim = ".status.podIP", ".spec.volumes[0].persistentVolumeClaim.claimName"
        before = of("gossip-grpc-1", address), of("gossip-grpc-1", claim)
        kubectl("delete", "pod", "gossip-grpc-1", "--grace-period=0", "--force")
        kubectl("wait", "--for=create", "pod/gossip-grpc-1", f"--timeout={WAIT_TIMEOUT}")
        kubectl("wait", "--for=condition=Ready", "pod/gossip-grpc-1", f"--timeout={WAIT_TIMEOUT}")
        after = of("gossip-grpc-1", address), of("gossip-grpc-1", claim)
        print(f"  {before} -> {after}")
        assert before[0] != after[0]
        assert before[1] == after[1]
        assert ask("gossip-grpc-1", "counter", "get", "load") == total
    with step("the release is deleted, and installed again on its volumes"):
        run("helm", "uninstall", "gossip-grpc", "--wait", "--timeout", WAIT_TIMEOUT)
        kubectl(
            "wait",
            "--for=delete",
            "pod",
            "--selector=app.kubernetes.io/instance=gossip-grpc",
            f"--timeout={WAIT_TIMEOUT}",
        )
        helm("install", "gossip-grpc")
        for pod in pods():
            assert ask(pod, "counter", "get", "load") == total


def from_backup(total: str) -> None:
    """Restore the scheduled backup into another release, which gets the data but none of the members."""
    kubectl("apply", "--filename", "-", text=shown("backup.yaml"))
    kubectl("create", "job", "gossip-backup-now", "--from=cronjob/gossip-backup")
    wait_for_job("gossip-backup-now")
    kubectl(
        "apply", "--filename", "-", text=shown("restore.yaml").replace("Monday", time.strftime("%A", time.gmtime()))
    )
    wait_for_job("gossip-restore")
    helm("install", "staging", "--set=replicas=1")
    assert ask("staging-gossip-grpc-0", "counter", "get", "load") == total
    assert set(members("staging-gossip-grpc-0")) == {"staging-gossip-grpc-0"}
    helm("upgrade", "staging", "--reset-then-reuse-values", "--set=replicas=3")
    for number in (1, 2):  # ready only once they have the restored data
        assert ask(f"staging-gossip-grpc-{number}", "counter", "get", "load") == total
    assert "NEW key" not in helm("upgrade", "staging", "--reset-then-reuse-values", "--dry-run=server")
    kubectl("delete", "secret", "staging-gossip-grpc-key")
    assert "NEW key" in helm("upgrade", "staging", "--reset-then-reuse-values", "--dry-run=server")
    run("helm", "uninstall", "staging")


def use_cert_manager() -> None:
    """Use certificates like those of cert-manager, and renew them under load."""
    authority = Authority(b"cert-manager".ljust(32))

    def issue() -> None:
        wanted = json.loads(kubectl("get", "certificate", "own-gossip-grpc-tls", "--output=json"))["spec"]
        now = datetime.datetime.now(datetime.UTC)
        certificate, key = authority.issue_certificate("nodes", wanted["dnsNames"], now, datetime.timedelta(days=90))
        secret(wanted["secretName"], {"tls.crt": certificate, "tls.key": key, "ca.crt": authority.pem})

    shown, entry = token("web")
    secret("own-access", {"access.toml": entry})
    secret("own-client", {"token": shown, "ca.crt": authority.pem})
    values = ("--set=security.issuer.name=ca", "--set=security.accessSecret=own-access", "--set=replicas=2", *IMAGE)
    run("helm", "install", "own", CHART, *values)  # the pods wait for the certificate
    issue()
    wait_for_rollout("statefulset/own-gossip-grpc")
    trust = {"token_file": "/files/token", "tls_ca": "/files/ca.crt", "tls_name": "own-gossip-grpc.default.nodes"}
    load("by-certificate", "own-gossip-grpc", ["own-client"], **trust)
    issue()
    for pod in pods("own"):
        wait_until(lambda pod=pod: "reloaded security files" in kubectl("logs", pod))
        assert of(pod, ".status.containerStatuses[0].restartCount") == "0"
    end_load("by-certificate")
    run("helm", "uninstall", "own")


def withhold_dns(service: str) -> None:
    """Make names.py hide a headless service, until the ConfigMap is deleted."""
    apply("ConfigMap", service)
    kubectl("label", "configmap", service, "withhold-dns=yes")


def install_without_dns() -> None:
    """Pods without volumes wait for DNS, which tells them whether they are alone, and then form one cluster."""
    sizes = {"late": 3, "single": 1}
    for release, replicas in sizes.items():
        withhold_dns(f"{release}-gossip-grpc-peers")
        values = f"--set=replicas={replicas},persistence.enabled=false,settings.bootstrap_window=1"
        run("helm", "install", release, CHART, *IMAGE, values)
    for pod in *pods("late"), *pods("single"):
        has_started = "--for=jsonpath={.status.containerStatuses[0].started}=true"
        kubectl("wait", has_started, f"pod/{pod}", f"--timeout={WAIT_TIMEOUT}")
        assert "does not resolve" in ask(pod, "status")
    assert of("late-gossip-grpc", ".status.readyReplicas", "statefulset") in ("", "0")
    kubectl("delete", "configmap", "--selector=withhold-dns")
    for release in sizes:
        wait_for_rollout(f"statefulset/{release}-gossip-grpc")
    assert len(members("late-gossip-grpc-0")) == 3
    run("helm", "uninstall", *sizes)  # its `--wait` can fail early on a Service that is still terminating
    selector = f"--selector=app.kubernetes.io/instance in ({','.join(sizes)})"
    wait_until(lambda: "pod/" not in kubectl("get", "pod", selector, "--output=name"))


def use_plain_manifests() -> None:
    """The plain StatefulSet keeps its data through a rolling restart, a scale-down and a restart with pods missing."""
    kubectl("create", "namespace", "plain")
    kubectl("config", "set-context", "--current", "--namespace=plain")
    secret("gossip-grpc-key", {"cluster.key": new_key()})
    manifests = kubectl("kustomize", str(ROOT / "deploy/kubernetes/statefulset"))
    kubectl("apply", "--filename", "-", text=manifests.replace(f"gossip-grpc:{__version__}", "gossip-grpc:test"))
    wait_for_rollout()
    assert len(members("gossip-grpc-0")) == 3
    load("plain", "gossip-grpc", ["gossip-grpc-key"], cluster_key_file="/files/cluster.key")
    before = {of(pod, ".metadata.uid") for pod in pods()}
    kubectl("rollout", "restart", "statefulset/gossip-grpc")
    wait_for_rollout()
    assert before.isdisjoint(of(pod, ".metadata.uid") for pod in pods())
    scale_to(2)
    total = str(end_load("plain"))

    scale_to(0)
    withhold_dns("gossip-grpc-peers")
    kubectl("scale", "statefulset/gossip-grpc", "--replicas=1")
    wait_for_rollout()
    assert "cannot be resolved" in kubectl("logs", "gossip-grpc-0")
    assert ask("gossip-grpc-0", "counter", "get", "load") == total
    kubectl("delete", "configmap", "--selector=withhold-dns")
    kubectl("config", "set-context", "--current", "--namespace=default")
    kubectl("delete", "namespace", "plain", "--wait=false")


def on_openshift() -> None:
    """Pods run as any user and group that OpenShift assigns, and do not join the other release in the namespace."""
    made = run(
        "helm", "template", "other", CHART, "--api-versions=security.openshift.io/v1", "--set=replicas=2", *IMAGE
    )
    for each in filter(None, yaml.safe_load_all(made)):
        if each["kind"] == "StatefulSet":
            each["spec"]["template"]["spec"]["securityContext"] |= {"runAsUser": 1000680000, "fsGroup": 1000680000}
        if each["kind"] != "Pod":  # that is the chart's own test
            kubectl("apply", "--filename", "-", text=json.dumps(each))
    wait_for_rollout("statefulset/other-gossip-grpc")
    assert set(members("other-gossip-grpc-0")) == {"other-gossip-grpc-0", "other-gossip-grpc-1"}
    assert len(members("gossip-grpc-0")) == 3
    kubectl("delete", "statefulset", "other-gossip-grpc")


def on_every_machine() -> None:
    """Programs register at the node of their own machine, and find each other by DNS."""
    # Use another namespace, because the default one forbids host ports.
    namespace = "--namespace=machines"
    helm("install", "daemon", namespace, "--create-namespace", "--set=kind=DaemonSet", "--set=dns.enabled=true")
    command = ["gossip-grpc", "service", "register", "web", "8080", "--check=http://", "--host=$(POD_IP)", "--"]
    env = [
        {"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
        {"name": "HOST_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}}},
        {"name": "GOSSIP_ADDRESS", "value": "$(HOST_IP):7947"},
        {"name": "GOSSIP_CLUSTER_KEY_FILE", "value": "/files/cluster.key"},
    ]
    server = [PYTHON, "-m", "http.server", "8080", "--directory=/tmp"]
    key = [{"secret": {"name": "daemon-gossip-grpc-key"}}]
    spec = yaml.safe_load(POD.format(name="web", command=command + server, env=env, files=key))
    program = {
        "selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": spec},
    }
    kubectl("config", "set-context", "--current", namespace)  # for the following commands
    apply("DaemonSet", "web", "apps/v1", spec=program)
    wait_for_rollout("daemonset/web")
    servers = kubectl("get", "pods", "--selector=app=web", "--output=name").split()
    addresses = sorted(of(pod.removeprefix("pod/"), ".status.podIP") for pod in servers)
    asked = "import socket; print(*sorted({each[4][0] for each in socket.getaddrinfo('web.service.gossip', 8080)}))"
    for pod in servers:
        for options in ((), ("--address=daemon-gossip-grpc:7947",)):
            status = json.loads(kubectl("exec", pod, "--", "gossip-grpc", "status", "--output=json", *options))
            assert status["node_id"] == of(pod.removeprefix("pod/"), ".spec.nodeName")
        wait_until(lambda pod=pod: len(ask(pod, "service", "resolve", "web", container="web").split()) == len(servers))
        assert kubectl("exec", pod, "--", PYTHON, "-c", asked) == " ".join(addresses)
    print(kubectl("exec", servers[0], "--", "gossip-grpc", "service", "list"))
    kubectl("config", "set-context", "--current", "--namespace=default")


def in_each_pod() -> None:
    """A node as a sidecar of each pod of a program."""
    folder = ROOT / "build" / "sidecar"
    folder.mkdir(parents=True, exist_ok=True)
    sleeps = [PYTHON, "-c", "import signal; signal.sigwait([signal.SIGTERM])"]
    spec = yaml.safe_load(POD.format(name="web", command=sleeps, env=[], files=[]))
    template = {"metadata": {"labels": {"app": "web"}}, "spec": spec}
    program = {"replicas": 2, "selector": {"matchLabels": {"app": "web"}}, "template": template}
    web = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": program}
    (folder / "web.yaml").write_text(json.dumps(web))
    (folder / "kustomization.yaml").write_text(
        "resources: [web.yaml]\ncomponents: [../../deploy/kubernetes/sidecar]\n"
        "images: [{name: localhost/gossip-grpc, newTag: test}]\n"
    )
    secret("gossip-sidecar-key", {"cluster.key": new_key()})
    kubectl("apply", "-k", str(folder))
    wait_for_rollout("deployment/web")
    first, second = kubectl("get", "pods", "--selector=app=web", "--output=name").split()
    ask(first, "kv", "put", "from", "web", container="web")
    wait_until(lambda: len(members(second, "web")) == 2)


def check_installs() -> None:
    with step("the API server judges the manifests"):
        validate_manifests()
    with step("a new install while DNS is late"):
        install_without_dns()
    with step("the plain manifests: a rolling restart, a scale-down, and a restart of one pod without DNS"):
        use_plain_manifests()


def check_lifecycle() -> None:
    with step("helm install"):
        known = install_release()
    with assert_no_alerts():
        total = under_load(known)
    lose_pods(total)
    with step("a backup is made, and begins another cluster"):
        from_backup(total)
    with step("a second release in the same namespace, as OpenShift runs it"):
        on_openshift()


def check_modes() -> None:
    with step("certificates of cert-manager"):
        use_cert_manager()
    with step("a node on every machine, and services found by DNS"):
        on_every_machine()
    with step("a node in each pod"):
        in_each_pod()


PARTS = {
    "production": check_production,
    "upgrade": check_upgrade,
    "installs": check_installs,
    "lifecycle": check_lifecycle,
    "modes": check_modes,
    "clients": check_one_address,
    "branch": check_branch,
}
SOAK_PARTS = {"voters": check_voters, "locks": check_locks}
"""These run only by name: `make soak-kubernetes`."""

if __name__ == "__main__":
    kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
    for kind, group in FOREIGN.items():
        names = {"kind": kind, "plural": f"{kind.lower()}s"}
        anything = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        version = {"name": "v1", "served": True, "storage": True, "schema": anything}
        spec = {"group": group, "scope": "Namespaced", "names": names, "versions": [version]}
        apply("CustomResourceDefinition", f"{names['plural']}.{group}", "apiextensions.k8s.io/v1", spec=spec)
    for check in [(PARTS | SOAK_PARTS)[name] for name in sys.argv[1:] or PARTS]:
        check()
