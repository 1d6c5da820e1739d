"""Python, Go and stock gRPC services that know only the Service's address, while the nodes behind it fail and change.

Each service gets ten visits and five queries a second. A table for each phase counts the failed visits, the queries
without an answer, and the times that a service was missing from a list of instances.
"""

import base64
import contextlib
import http.client
import re
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import yaml

from gossip_grpc import Client, ClusterKeyFile, GossipError
from tests.kubernetes.commands import (
    CHART,
    PYTHON,
    ROOT,
    WAIT_TIMEOUT,
    apply,
    ask,
    helm,
    kubectl,
    of,
    pods,
    run,
    shown,
    step,
    wait_for_rollout,
    wait_until,
)
from tests.stock_clients.shops import visit_shop
from tests.support import releases

CONNECTION_AGE = 30
ISOLATION_SECONDS = 40
"""Longer than the connection age, and than the grace period of a registration."""

COMMANDS = {
    "python": [PYTHON, "-c", (Path(__file__).parent / "shops/shop.py").read_text()],
    "go": ["./go-shop"],
    "typescript": ["node", "--input-type=module", "--eval", (Path(__file__).parent / "shops/shop.mjs").read_text()],
}
RESPONDERS = ("python", "go")
COLUMNS = ("calls", "failed", "queries", "unanswered", "missing")
LIMITERS = """
import sys
from gossip_grpc import CertificateFiles, Client
security = CertificateFiles(ca="/tls/ca.crt", cert="/tls/client.crt", key="/tls/client.key", name="gossip-grpc")
addresses = sys.argv[1].split(",")
for _ in range(10):
    with Client(addresses, security=security) as client, client.counter.limiter(on_outage="raise") as limiter:
        limiter.hit("login", 100)
"""


def start_shop(language):
    """Start a service in the pod that the manual shows, and return its address."""
    spec = yaml.safe_load(shown("shop.yaml"))["spec"]
    [container] = spec["containers"]
    container["image"] = "localhost/gossip-grpc:test" if language == "python" else "localhost/shop:test"
    container["command"] = COMMANDS[language]
    apply("Pod", language, spec={**spec, "restartPolicy": "Never"})
    kubectl("wait", "--for=condition=Ready", f"pod/{language}", f"--timeout={WAIT_TIMEOUT}")
    return of(language, ".status.podIP")


class Traffic:
    """Visits, queries and watches the services, and counts the outcomes by phase and language."""

    def __init__(self, client, addresses):
        self.client = client
        self.addresses = addresses
        self.counts = Counter()
        self.violations = []
        self._lock = threading.Lock()
        self._banners = {}
        self._has_stopped = threading.Event()

    @contextlib.contextmanager
    def running(self):
        with ThreadPoolExecutor(200) as pool, contextlib.closing(self.client.watch_service("shop")) as lists:
            tasks = [pool.submit(self._visit, language) for language in self.addresses]
            tasks += [pool.submit(self._schedule_queries, pool), pool.submit(self._watch, lists)]
            try:
                self.wait_for_flag()
                yield
            finally:
                self._has_stopped.set()
        for task in tasks:
            task.result()

    @contextlib.contextmanager
    def phase(self, name, *forbidden):
        """Print the counts of a phase, and record a violation if a forbidden outcome has occurred."""
        with self._lock:
            before = self.counts.copy()
        with step(name):
            yield
            self.wait_for_flag()
            time.sleep(6)  # until the phase's last queries have timed out
        with self._lock:
            counts = self.counts - before
        for language in self.addresses:
            print(f"  {language:<11}", *(f"{column} {counts[language, column]:<5}" for column in COLUMNS), flush=True)
            self.violations += [(name, language, column) for column in forbidden if counts[language, column]]

    def wait_for_flag(self):
        """Change the flag, and wait until every service shows it."""
        banner = str(time.time())
        self.client.kv.put("flags/banner", banner)
        wait_until(lambda: self._banners == dict.fromkeys(self.addresses, banner))

    def find_node(self, language):
        """Return the node at which a service is registered, or None."""
        nodes = {instance.address: instance.node_id for instance in self.client.resolve("shop")}
        return nodes.get(self.addresses[language])

    def _record(self, language, column, detail=""):
        with self._lock:
            self.counts[language, column] += 1
            if detail:
                print(f"{time.strftime('%T')}     {language} {column}: {detail}", flush=True)

    def _record_missing(self, listed, observer):
        for language, address in self.addresses.items():
            if address not in listed:
                self._record(language, "missing", f"in the list of {observer}")

    def _watch(self, lists):
        for instances in lists:
            self._record_missing({instance.address for instance in instances}, "the test")

    def _visit(self, language):
        previous = set()
        while not self._has_stopped.wait(0.1):
            self._record(language, "calls")
            try:
                self._banners[language], peers = visit_shop(self.addresses[language])
            except OSError as error:
                self._record(language, "failed", repr(error))
                continue
            if peers != previous:
                self._record_missing(peers, language)
            previous = peers

    def _schedule_queries(self, pool):
        # At a fixed rate, so that a query which times out does not hide those that would follow it.
        queries = []
        while not self._has_stopped.wait(0.2):
            with contextlib.suppress(RuntimeError):  # the pool has just shut down
                queries += [pool.submit(self._ask, language) for language in RESPONDERS]
        for query in queries:
            query.result()

    def _ask(self, language):
        self._record(language, "queries")
        try:
            statuses = [str(answer.status) for answer in self.client.query.ask(language)]
        except GossipError as error:
            statuses = [repr(error)]
        if "ok" not in statuses:
            self._record(language, "unanswered", " ".join(statuses))


@contextlib.contextmanager
def isolate(pod):
    """Drop a pod's peer traffic. Clients and the kubelet still reach it, so it stays in the Service."""
    address = of(pod, ".status.podIP")
    entries = (("nsenter", f"--net={path}") for path in Path("/run/netns").glob("cni-*"))
    inside = next(entry for entry in entries if f" {address}/" in run(*entry, "ip", "address"))
    chain = "chain input { type filter hook input priority 0; tcp dport 7946 drop; tcp sport 7946 drop; }"
    run(*inside, "nft", "-f", "-", text=f"table inet isolation {{\n{chain}\n}}")
    yield
    run(*inside, "nft", "delete table inet isolation")
    wait_until(lambda: all(ask(node, "members").count("alive") == 3 for node in pods()))


def wait_for_planned_move():
    """Wait until the TypeScript client has changed its node, so that its next move comes after a partition is detected.

    A move into or out of an undetected partition hides the instance from one side, as docs/clients.md says.
    """

    def count_moves():
        return kubectl("logs", "typescript", "--container=shop").count("maximum age")

    before = count_moves()
    wait_until(lambda: count_moves() > before)
    time.sleep(6)  # the overlap of the registrations


def check_limiters():
    """Limiters with the manual's addresses all call the first node."""
    [variable] = yaml.safe_load(shown("limiter.yaml"))["env"]
    kubectl("exec", "python", "--", PYTHON, "-c", LIMITERS, variable["value"])
    for pod in pods():
        with contextlib.closing(http.client.HTTPConnection(of(pod, ".status.podIP"), 7948, timeout=60)) as connection:
            connection.request("GET", "/metrics")
            metrics = connection.getresponse().read().decode()
        calls = re.findall(r"^gossip_client_calls_total.*(?:Limit|ReportHits).* [1-9]", metrics, re.MULTILINE)
        assert bool(calls) == (pod == "gossip-grpc-0"), (pod, calls)


def run_phases(traffic):
    # A query runs at most once, so it stays unanswered while its responder is between two nodes.
    with traffic.phase("an upgrade from the last release", "failed", "missing"):
        helm("upgrade", "gossip-grpc", "--reset-then-reuse-values")
        wait_for_rollout()
    with traffic.phase("three connection ages", "failed", "unanswered", "missing"):
        check_limiters()
        time.sleep(3 * CONNECTION_AGE)
    with traffic.phase("the node of each service is deleted", "failed", "missing"):
        for language in COMMANDS:
            kubectl("delete", "pod", traffic.find_node(language))
            wait_for_rollout()
    with traffic.phase("the node of each service is isolated", "failed", "missing"):
        for language in COMMANDS:
            wait_for_planned_move()
            with isolate(traffic.find_node(language)):
                time.sleep(ISOLATION_SECONDS)
                traffic.wait_for_flag()
    with traffic.phase("a rollback to the last release", "failed"):
        run("helm", "rollback", "gossip-grpc", "1", "--wait", "--timeout", WAIT_TIMEOUT)
        wait_for_rollout()
        assert {of(pod, ".spec.containers[0].image") for pod in pods()} == {"localhost/gossip-grpc:released"}


def check_one_address():
    kubectl("create", "namespace", "shops")
    kubectl("config", "set-context", "--current", "--namespace=shops")
    with tempfile.TemporaryDirectory() as folder:
        with step("the last release's default install, and a service in three languages"):
            releases.unpack(releases.LAST, Path(folder), "deploy/helm")
            values = f"--set=image.tag=released,settings.max_connection_age={CONNECTION_AGE}"
            helm("install", "gossip-grpc", values, chart=Path(folder, CHART.relative_to(ROOT)))
            addresses = {language: start_shop(language) for language in COMMANDS}
            run("bash", "-c", "kubectl exec python -- gossip-grpc proto - | tar -tf - proto/gossip/v1/kv.proto")
        key = Path(folder, "cluster.key")
        key.touch(0o600)
        key.write_bytes(base64.b64decode(of("gossip-grpc-key", ".data.cluster\\.key", "secret")))
        service = of("gossip-grpc", ".spec.clusterIP", "service")
        with Client(f"{service}:7947", security=ClusterKeyFile(str(key))) as client:
            traffic = Traffic(client, addresses)
            wait_until(lambda: all(map(traffic.find_node, addresses)))
            with traffic.running():
                run_phases(traffic)
            visits = sum(traffic.counts[language, "calls"] for language in addresses)
            print(f"  {visits} visits, of which {client.counter.get('visits')} are counted", flush=True)
            assert not traffic.violations, traffic.violations
            wait_until(lambda: client.counter.get("visits") == visits)
    kubectl("config", "set-context", "--current", "--namespace=default")
    kubectl("delete", "namespace", "shops", "--wait=false")
