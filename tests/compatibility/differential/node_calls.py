"""Calls every RPC, the Python client, HTTP and some commands on real nodes, and prints what a program can observe.

    python node_calls.py SECONDS ADDRESS...

The output is a JSON object with one observation for each call. The last one is the status of a lone daemon, SECONDS
after a job has left it. The daemons listen on the six addresses. The script also runs on past releases, so it uses only
their public API, and leaves out the calls that a release does not have.
"""

import json
import logging
import re
import sys
import time
from contextlib import ExitStack

import grpc
from google.protobuf import message_factory

from tests.compatibility.differential.callers import WINDOW, Caller, Daemon, embed, encode, text, wait_until
from tests.compatibility.differential.client_calls import use_client_methods
from tests.compatibility.differential.fields import METHODS, is_between_nodes
from tests.compatibility.differential.list_calls import use_second_items
from tests.compatibility.differential.observations import describe, describe_status
from tests.compatibility.differential.option_calls import list_displaced, use_new_fields, use_options, wait_for_copies
from tests.compatibility.differential.watches import watch_everything

LOADED_KEYS = 20_000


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
    batch = [{"id": 2, "method": "/gossip.v1.KeyValueService/Get", "timeout_ms": 60_000}]
    call(
        "PipelineService.Call",
        "invalid",
        None,
        lambda response: [(one.id, one.WhichOneof("outcome")) for one in response.answers],
        calls=batch,
        cancelled_ids=[1],
    )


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
    call("DiscoveryService.Hold", "again", 1, registration=instance | {"service": "db", "port": 8002}, report_sync=True)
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
    with watch_everything(node):
        for step in call_keys, reread_changed_keys, call_counters, call_sets_and_events, call_registry:
            step(node)
        call_cluster(node, member)
        use_other_interfaces(node)
        use_options(node)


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
    seen, daemons = {}, [Daemon(stack, "single", addresses[:3]), Daemon(stack, "a", addresses[3:], is_voter=True)]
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
    wait_for_copies(cluster)
    cluster.call("ClusterService.ForgetMember", node_id="c")
    wait_until(lambda: b.client.kv.get("page/050a", default=None))
    b.call("KeyValueService.List", prefix="fruit/")
    b.call("CounterService.List")
    b.call("SetService.List")
    use_second_items(cluster, b)
    b.client.set_tags({"turn": "last"})  # the last release would let b decide, whose record is the older one
    wait_until(lambda: cluster.client.status().deciding_member == "a")
    use_client_methods(cluster)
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
    list_displaced(single)
    use_new_fields(single)
    return seen


def main(linger, addresses):
    logging.disable()
    with ExitStack() as stack:
        json.dump(run(stack, linger, addresses), sys.stdout)


if __name__ == "__main__":
    main(float(sys.argv[1]), sys.argv[2:])
