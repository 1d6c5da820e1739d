"""Calls every RPC, the Python client, HTTP and some commands on real nodes, and prints what a program can observe.

    python node_calls.py SECONDS ADDRESS...

The output is a JSON object with one observation for each call. The last one is the status of a lone daemon, SECONDS
after a job has left it. The daemons listen on the six addresses. The script also runs on past releases, so it uses only
their public API, imports nothing from the tests, and leaves out the calls that a release does not have.
"""

from __future__ import annotations

import base64
import dataclasses
import importlib
import json
import logging
import os
import pkgutil
import re
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from itertools import islice

import grpc
from click.testing import CliRunner
from google.protobuf import json_format, message_factory
from google.rpc import error_details_pb2
from grpc_status import rpc_status

from gossip_grpc import BlockingNode, Client, Config, GossipError
from gossip_grpc.cli.root import root
from gossip_grpc.gen.gossip import v1

TIMEOUT = 120.0

LOADED_KEYS, WORK_SAMPLES = 20_000, 15

VARYING = re.compile(
    r"(.*_)?(clock|generation|sequence|incarnation|version|address|token|hash|fingerprint|id|bytes|number|at|dot)|.*seconds"
    r"|phi|detail|since|uptime|remaining|retry_after|reset_after"
)
"""The names of the fields that differ between two runs. Only their presence is compared."""

STABLE = {"node_id", "request_id", "node_ids"}

STATUS_FIELDS = {"node_id", "cluster", "ready", "members", "members_alive", "problems", "only_at_node", "only_at_site"}
"""The other fields of a status are measurements, of which only the names are compared."""

OVERLOAD_PROBLEMS = "This node is slow", "This node is saturated"
"""These depend on the other tests that share the machine."""

WINDOW = f"{7 * 86400}s"


def list_methods():
    """Return the descriptor of each RPC by a name such as `KeyValueService.Put`."""
    names = [module.name for module in pkgutil.iter_modules(v1.__path__) if module.name.endswith("_pb2")]
    files = [importlib.import_module(f"{v1.__name__}.{name}").DESCRIPTOR for name in names]
    services = [service for file in files for service in file.services_by_name.values()]
    return {f"{service.name}.{method.name}": method for service in services for method in service.methods}


METHODS = list_methods()


def is_between_nodes(name):
    return name.startswith("Peer")


def describe(value, name=""):
    """Turn a message, a result or JSON into plain data. An absent field is None, so that it is no added field later."""
    is_sentence = name in ("cause", "problem") and isinstance(value, str)
    if is_sentence or (name not in STABLE and VARYING.fullmatch(name)):
        return "present" if value is not None else None
    if hasattr(value, "DESCRIPTOR"):
        if value.DESCRIPTOR.name in ("Timestamp", "Duration"):
            return "present"
        return {
            field.name: describe(getattr(value, field.name), field.name)
            if not field.has_presence or value.HasField(field.name)
            else None
            for field in value.DESCRIPTOR.fields
        }
    if dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if hasattr(value, "items"):
        return {key: describe(item, key) for key, item in value.items()}
    if isinstance(value, str | int | float | None):
        return value
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, set | frozenset):
        return sorted(value)
    return [describe(item) for item in value] if isinstance(value, Sequence) else type(value).__name__


def describe_status(status):
    found = {name: value if name in STATUS_FIELDS else "present" for name, value in describe(status).items()}
    problems = [one for one in found["problems"] if not one.startswith(OVERLOAD_PROBLEMS)]
    return found | {"problems": [re.sub(r"\d[\d,.:-]*", "N", problem) for problem in problems]}


def describe_error(error):
    """Messages may be reworded, so only their code and reason count."""
    if not isinstance(error, grpc.RpcError):
        reason = getattr(error, "reason", None)
        return {"classes": {one.__name__: True for one in type(error).__mro__}, "reason": reason and str(reason)}
    info = error_details_pb2.ErrorInfo()
    for detail in getattr(rpc_status.from_call(error), "details", ()):
        detail.Unpack(info)
    return {"code": error.code().name, "reason": info.reason}


def wait_until(condition):
    deadline = time.monotonic() + TIMEOUT
    while not (found := condition()):
        assert time.monotonic() < deadline, "the condition has not become true"
        time.sleep(0.05)
    return found


def text(value):
    return {"text": value}


class Daemon:
    """A node in its own process, with a disk and an HTTP port."""

    def __init__(self, stack, name, addresses):
        self.peer_address, self.client_address, self.http_address = addresses
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        flags = [
            f"--{port}-listen={address}" for port, address in zip(("peer", "client", "http"), addresses, strict=True)
        ]
        environment = os.environ | (
            {"GOSSIP_HISTORY_PREFIXES": "fruit/"} if hasattr(Config, "history_prefixes") else {}
        )
        command = [sys.executable, "-m", "gossip_grpc", "node", f"--node-id={name}", f"--data-dir={folder}", *flags]
        self.process = stack.enter_context(subprocess.Popen(command, env=environment, stdout=sys.stderr))
        stack.callback(self.process.kill)

    def is_ready(self):
        assert self.process.poll() is None, "a daemon has exited"
        with suppress(GossipError), Client(self.client_address, timeout=1) as client:
            return client.status().ready
        return False

    def read_cpu_time(self):
        return time.clock_gettime(~self.process.pid << 3 | 2)  # Linux's clock of another process


def embed(stack, name, seed, **settings):
    ports = {"peer_listen": "127.0.0.1:0", "client_listen": "127.0.0.1:0"}
    node = stack.enter_context(BlockingNode(Config(node_id=name, join=(seed.peer_address,), **ports, **settings)))
    node.wait_ready()
    return node


class Caller:
    """Calls one node, and records the results under the name of a deployment."""

    def __init__(self, stack, seen, deployment, node):
        self.seen, self.deployment, self.node = seen, deployment, node
        self.channel = stack.enter_context(grpc.insecure_channel(node.client_address))
        self.client = stack.enter_context(Client(node.client_address, timeout=TIMEOUT))

    def record(self, name, observation):
        key = f"{self.deployment}: {name}"
        assert key not in self.seen, f"{key} needs another label"
        self.seen[key] = observation

    def start(self, name, channel=None, /, **fields):
        """Start an RPC with a request in the JSON mapping. Return None if this release cannot express that call."""
        if (method := METHODS.get(name)) is None:
            return None
        request, response = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
        try:
            message = json_format.ParseDict(fields, request())
        except json_format.ParseError:
            return None
        kind = "_".join("stream" if one else "unary" for one in (method.client_streaming, method.server_streaming))
        path = f"/{method.containing_service.full_name}/{method.name}"
        send = getattr(channel or self.channel, kind)(path, request.SerializeToString, response.FromString)
        send = send if method.server_streaming else send.future
        return send(iter([message]) if method.client_streaming else message, timeout=TIMEOUT)

    def finish(self, name, label, call, count=None, view=describe):
        """Record a call's response, the next `count` of its stream, or its error. Return the last response."""
        if call is None:
            return None
        try:
            responses = list(islice(call, count)) if METHODS[name].server_streaming else [call.result()]
        except grpc.RpcError as error:
            return self.record(f"{name} {label}".strip(), {"error": describe_error(error)})
        self.record(f"{name} {label}".strip(), {"responses": list(map(view, responses))})
        return responses[-1] if responses else None

    def call(self, name, label="", count=None, view=describe, /, **fields):
        response = self.finish(name, label, call := self.start(name, **fields), count, view)
        if call is not None:
            call.cancel()
        return response

    def use_client(self, label, operation):
        try:
            self.record(f"client {label}", {"result": describe(operation(self.client))})
        except (GossipError, TypeError, ValueError) as error:
            self.record(f"client {label}", {"error": describe_error(error)})

    def run(self, command):
        result = CliRunner().invoke(root, command.split(), env={"GOSSIP_ADDRESS": self.node.client_address})
        output = describe(json.loads(result.stdout)) if result.stdout and command.endswith("json") else result.stdout
        self.record(f"gossip-grpc {command}", {"exit code": result.exit_code, "output": output})

    def fetch(self, path, body=None):
        data, headers = body and json.dumps(body).encode(), {"content-type": "application/json"}
        request = urllib.request.Request(f"http://{self.node.http_address}{path}", data, headers)
        try:
            response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.read().decode()

    def measure(self, label, operation):
        """Record the node's CPU time for one call. The median leaves out the node's background work."""
        samples = []
        for _ in range(WORK_SAMPLES):
            before = self.node.read_cpu_time()
            operation()
            samples.append(self.node.read_cpu_time() - before)
        self.record(f"work of {label}", {"CPU seconds": statistics.median(samples)})


def call_keys(node):
    call = node.call
    call("KeyValueService.Get", "absent", key="fruit/apple")
    call("KeyValueService.Put", key="fruit/apple", value=text("red"))
    call("KeyValueService.Put", "with a TTL", key="fruit/fig", value=text("ripe"), ttl="3600s")
    call("KeyValueService.Put", "without a key", value=text("red"))
    call("KeyValueService.Get", key="fruit/apple")
    call("KeyValueService.Get", "with a TTL", key="fruit/fig")
    call(
        "KeyValueService.PutMany", entries=[{"key": f"fruit/{name}", "value": text(name)} for name in ("kiwi", "lime")]
    )
    page = call("KeyValueService.List", "first page", prefix="fruit/", page_size=3)
    call("KeyValueService.List", "last page", prefix="fruit/", page_size=3, page_token=encode(page.next_page_token))
    call("KeyValueService.Watch", "snapshot", 1, prefix="fruit/")
    for attempt in "first", "repeated":
        call("KeyValueService.Delete", attempt, key="fruit/fig")
        call("KeyValueService.DeleteMany", attempt, entries=[{"key": "fruit/kiwi"}, {"key": "fruit/none"}])
    call("KeyValueService.Get", "deleted", key="fruit/fig")
    for attempt in "first", "repeated":
        change = {"conditions": [{"key": "lock", "absent": True}], "puts": [{"key": "lock", "value": text(attempt)}]}
        call("KeyValueService.Apply", attempt, **change)
    call("HistoryService.Get", key="fruit/fig")
    call("HistoryService.ListChanges", prefix="fruit/", with_values=True)
    call("HistoryService.ListDisplaced", prefix="fruit/")
    request = message_factory.GetMessageClass(METHODS["KeyValueService.Get"].input_type)(key="fruit/apple")
    batch = [{"id": 1, "method": "/gossip.v1.KeyValueService/Get", "request": encode(request.SerializeToString())}]
    call("PipelineService.Call", "", None, lambda response: [one.id for one in response.answers], calls=batch)


def encode(value):
    return base64.b64encode(value).decode() if isinstance(value, bytes) else value


def reread_changed_keys(node):
    """Every way to read many keys, before and after a change in their middle. A cache must not return the old value."""

    def list_values(response):
        return re.findall(r'text: "(.*)"', str(response))

    node.client.kv.put_many({f"page/{number:03}": f"old {number}" for number in range(200)})
    for change, apply in {
        "nothing": lambda kv: None,
        "an overwrite": lambda kv: kv.put("page/100", "new"),
        "a replacement": lambda kv: (kv.delete("page/050"), kv.put("page/050a", "added")),
    }.items():
        apply(node.client.kv)
        for attempt in "first", "repeated":
            label = f"after {change}, {attempt}"
            node.call("KeyValueService.List", label, None, list_values, prefix="page/", page_size=1000)
            node.call("KeyValueService.Watch", label, 2, list_values, prefix="page/", allow_batches=True)


def call_counters(node):
    call = node.call
    for attempt in "first", "repeated":
        call("CounterService.Add", attempt, key="visits", amount=5, request_id="request")
    call("CounterService.Add", "zero", key="visits", amount=0)
    call("CounterService.Add", "another", key="errors", amount=-2)
    call("CounterService.Get", key="visits")
    call("CounterService.Get", "absent", key="none")
    call("CounterService.List")
    call("CounterService.Watch", "snapshot", 1)
    call("CounterService.Compact", key="visits")
    call("CounterService.AddWindow", key="sales", amount=3, window=WINDOW)
    call("CounterService.GetWindow", key="sales", window=WINDOW)
    call("CounterService.ListWindow", prefix="sales", window=WINDOW)
    for attempt in "first", "repeated":
        call("CounterService.Limit", attempt, key="logins", limit=1, window=WINDOW)
        call("CounterService.LimitBatch", attempt, entries=[{"key": "searches", "limit": 1, "window": WINDOW}])
        call("CounterService.Reset", attempt, key="visits")
        call("CounterService.Delete", attempt, key="errors")
        call("CounterService.ResetWindow", attempt, key="sales", window=WINDOW)
    call("CounterService.Get", "after a reset", key="visits")
    call("CounterService.WatchRecalls", "", 1, prefix="api/", limiter_id="limiter")
    call("CounterService.ReportHits", prefix="api/", limiter_id="limiter", sequence=1)


def call_sets_and_events(node):
    call = node.call
    call("SetService.Add", key="team", elements=[text("ann"), text("bob")])
    call("SetService.AddEphemeral", key="team", elements=[text("guest")], ttl="3600s")
    for attempt in "first", "repeated":
        call("SetService.Remove", attempt, key="team", elements=[text("ann")])
    call("SetService.Get", key="team")
    call("SetService.Get", "absent", key="none")
    call("SetService.List")
    call("SetService.Watch", "snapshot", 1)
    stream = node.start("EventService.Subscribe", topics=["orders"])
    node.finish("EventService.Subscribe", "start", stream, 1)
    call("EventService.Publish", topic="orders", payload=text("one"))
    call("EventService.Publish", "without a topic", payload=text("one"))
    node.finish("EventService.Subscribe", "event", stream, 1)
    stream.cancel()
    queries = node.start("QueryService.Respond", name="uptime")
    node.finish("QueryService.Respond", "start", queries, 1)
    asked = node.start("QueryService.Ask", name="uptime", node_ids=[node.client.status().node_id], timeout="20s")
    query = node.finish("QueryService.Respond", "query", queries, 1).query
    call("QueryService.Answer", name="uptime", id=query.id, payload=text("long"))
    node.finish("QueryService.Ask", "", asked)
    queries.cancel()


def call_registry(node):
    call, instance = node.call, {"service": "web", "address": "127.0.0.1"}
    call("DiscoveryService.Register", registration=instance | {"port": 8001, "tags": ["blue"]}, ttl="600s")
    call("DiscoveryService.Register", "without a port", registration=instance, ttl="600s")
    held = node.start("DiscoveryService.Hold", registration=instance | {"service": "db", "port": 8002})
    node.finish("DiscoveryService.Hold", "", held, 1)
    call("DiscoveryService.Resolve", service="web")
    call("DiscoveryService.Resolve", "with another tag", service="web", tags=["green"])
    call("DiscoveryService.Watch", "", 1, service="web")
    call("DiscoveryService.List")
    held.cancel()
    call("DiscoveryService.DeregisterScoped", **instance, port=8003, scope="DEREGISTER_SCOPE_NODE")
    for attempt in "first", "repeated":
        call("DiscoveryService.Deregister", attempt, **instance, port=8001)


def call_cluster(node, member):
    call = node.call
    call("ClusterService.SetTags", tags={"role": "web"})
    call("ClusterService.ListMembers")
    call("ClusterService.ExplainMember", "", None, lambda found: describe(found.member), node_id=member)
    call("ClusterService.ExplainMember", "unknown", node_id="nobody")
    call("ClusterService.Ping", node_id=member)
    call("ClusterService.ForgetMember", "alive", node_id=member)
    call("ClusterService.Join", "without an address")
    call("ClusterService.WatchMembers", "", 1)
    call("ClusterService.WatchNode", "", 1, lambda state: state.is_ready)
    call("ClusterService.ListClients", "", None, lambda found: dict.fromkeys(describe(found), "present"))
    call("ClusterService.Backup", "", 1, lambda part: part.data[:15].decode())
    call("ClusterService.Diagnose", "", 1, lambda part: dict.fromkeys(describe(part), "present"))


def call_peer_port(node):
    """The cluster's own traffic has the valid calls. These come last, because the node reports them as a problem."""
    with grpc.insecure_channel(node.node.peer_address) as channel:
        for name in filter(is_between_nodes, METHODS):
            node.finish(name, "from a stranger", node.start(name, channel), 1, lambda _: "present")


def use_other_interfaces(node):
    for label, operation in {
        "get": lambda client: client.kv.get("fruit/apple"),
        "get absent": lambda client: client.kv.get("none"),
        "put without a key": lambda client: client.kv.put("", "value"),
        "put too much": lambda client: client.kv.put("large", "x" * 5_000_000),
        "list": lambda client: list(client.kv.list("fruit/")),
        "delete absent": lambda client: client.kv.delete("none"),
        "add to a counter": lambda client: client.counter.add("client", 2),
        "read a set": lambda client: client.set.get("team"),
        "remove from a set": lambda client: client.set.remove("team", "nobody"),
        "resolve nothing": lambda client: list(client.resolve("none")),
    }.items():
        node.use_client(label, operation)
    for command in (
        "kv get fruit/apple",
        "kv get fruit/apple --output json",
        "kv get none",
        "kv get",
        "kv list fruit/ --output json",
        "counter get client",
        "counter limit cli 1 --window 7d --output json",
        "counter limit cli 1 --window 168h --output json",
        "set get team",
        "service resolve none",
        "members explain nobody",
        "members forget nobody",
        "health",
    ):
        node.run(command)
    for label, path, body in [
        ("readiness", "/readyz", None),
        ("absent page", "/none", None),
        ("get", "/gossip.v1.KeyValueService/Get", {"key": "fruit/apple"}),
        ("get absent", "/gossip.v1.KeyValueService/Get", {"key": "none"}),
    ]:
        status, content = node.fetch(path, body)
        found = json.loads(content) if body else {}
        node.record(
            f"HTTP {label}", {"status": status, "value": found.get("entry", {}).get("value"), "code": found.get("code")}
        )
    metrics = re.findall(r"^# TYPE (gossip_\S+) (\S+)", node.fetch("/metrics")[1], re.MULTILINE)
    node.record("metrics", dict(metrics))


def call_everything(node, member):
    for step in call_keys, reread_changed_keys, call_counters, call_sets_and_events, call_registry:
        step(node)
    call_cluster(node, member)
    use_other_interfaces(node)


def measure_work(node):
    def call(name, **fields):
        return lambda: node.start(name, **fields).result()

    node.measure("a status", call("ClusterService.GetStatus"))
    node.measure("a scrape", lambda: node.fetch("/metrics"))
    node.measure("a list of members", call("ClusterService.ListMembers"))
    node.measure("a get", call("KeyValueService.Get", key="load/00100"))
    node.measure("a put", call("KeyValueService.Put", key="load/00100", value=text("new")))
    node.measure("a page", call("KeyValueService.List", prefix="load/1", page_size=100))
    node.measure("an increment", call("CounterService.Add", key="work", amount=1))
    node.measure("a lookup", call("DiscoveryService.Resolve", service="web"))


def load(node):
    node.client.kv.put_many({f"load/{number:05}": "value" for number in range(LOADED_KEYS)})


def wait_for_members(node, count):
    wait_until(lambda: node.client.status().members_alive == count)


def wait_for_round(node):
    """A node has no metric for the age of its last round until one has succeeded, and a peer can leave before that."""
    wait_until(lambda: node.client.status().last_round_peer)


def run(stack, linger, addresses):
    seen, daemons = {}, [Daemon(stack, "single", addresses[:3]), Daemon(stack, "a", addresses[3:])]
    wait_until(lambda: all(daemon.is_ready() for daemon in daemons))
    single, cluster = Caller(stack, seen, "single daemon", daemons[0]), Caller(stack, seen, "cluster", daemons[1])
    single.call("ClusterService.GetStatus", "at the start", None, describe_status)
    with ExitStack() as visit:
        embed(visit, "job", single.node, voter="off")
        wait_for_members(single, 2)
        wait_for_round(single)
    wait_for_members(single, 1)
    load(single)
    lingers_until = time.monotonic() + linger
    call_everything(single, "single")
    measure_work(single)

    b, c = (Caller(stack, seen, f"cluster, at {name}", embed(stack, name, cluster.node)) for name in "bc")
    for node in cluster, b, c:  # the response to a leave counts the peers that the leaving node knows
        wait_for_members(node, 3)
    wait_for_round(cluster)
    c.call("ClusterService.Leave")
    for node in cluster, b:
        wait_for_members(node, 2)
    cluster.call("ClusterService.GetStatus", "after a member has left", None, describe_status)
    call_everything(cluster, "b")
    cluster.call("ClusterService.Join", addresses=[b.node.peer_address])
    cluster.call("ClusterService.WaitForCopies", nodes=1, all_writes=True, timeout="20s")
    cluster.call("ClusterService.ForgetMember", node_id="c")
    wait_until(lambda: b.client.kv.get("page/050a", default=None))
    b.call("KeyValueService.List", prefix="fruit/")
    load(cluster)
    wait_until(lambda: b.client.kv.get(f"load/{LOADED_KEYS - 1}", default=None))
    measure_work(cluster)
    if b.call("ClusterService.LeaveAfterHandover", timeout="20s") is None:
        b.client.leave()
    wait_for_members(cluster, 1)
    cluster.deployment = "last member"
    measure_work(cluster)
    call_peer_port(cluster)
    time.sleep(max(lingers_until - time.monotonic(), 0))
    single.call("ClusterService.GetStatus", "at the end", None, describe_status)
    return seen


def main(linger, addresses):
    logging.disable()
    with ExitStack() as stack:
        json.dump(run(stack, linger, addresses), sys.stdout)


if __name__ == "__main__":
    main(float(sys.argv[1]), sys.argv[2:])
