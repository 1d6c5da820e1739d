"""Uses the optional fields of the requests, each in a situation where that field changes the result."""

import time
from datetime import UTC, datetime, timedelta

from google.protobuf.json_format import MessageToDict

from gossip_grpc import BlockingNode, Config
from tests.compatibility.differential.callers import WINDOW, WINDOW_SECONDS, encode, text, wait_until
from tests.compatibility.differential.fields import METHODS
from tests.compatibility.differential.watches import Watch, is_current, is_kind

DURABILITIES = "DURABILITY_MEMORY", "DURABILITY_DISK"

DAY = "86400s"


def format_time(hours):
    return (datetime.now(UTC) + timedelta(hours=hours)).isoformat()


def read_dot(node, key):
    return MessageToDict(node.start("KeyValueService.Get", key=key).result().entry.dot)


def create_session(node):
    response = node.start("KeyValueService.Put", key="session", value=text("")).result()
    dot = read_dot(node, "session")
    return {"clock": response.session.clock, "dots": [dot], "complete": [dot]}


def read_two_pages(node, name, label="", **fields):
    if page := node.call(name, f"{label} page 1".strip(), page_size=1, **fields):
        node.call(name, f"{label} page 2".strip(), page_size=1, page_token=page.next_page_token, **fields)


def write_with_each_durability(node, session):
    key, value = {"key": "fruit/plum"}, {"value": {"data": encode(b"\xff\0")}}
    window, elements = key | {"window": WINDOW}, key | {"elements": [text("stone")]}
    for durability in DURABILITIES:
        for name, fields in {
            "KeyValueService.Put": key | value | {"node_bound": True},
            "KeyValueService.Delete": key,
            "KeyValueService.PutMany": {"entries": [key | value | {"ttl": DAY, "node_bound": True}]},
            "KeyValueService.DeleteMany": {"entries": [key]},
            "KeyValueService.Apply": {"puts": [key | value | {"ttl": DAY}]},
            "CounterService.Add": key | {"amount": 2},
            "CounterService.Compact": key,
            "CounterService.Reset": key,
            "CounterService.Delete": key,
            "CounterService.AddWindow": window | {"amount": 2},
            "CounterService.Limit": window | {"limit": 5},
            "CounterService.ResetWindow": window | {"skip_reports": True},
            "SetService.Add": elements,
            "SetService.Remove": elements,
            "SetService.AddEphemeral": elements | {"node_bound": True},
        }.items():
            node.call(name, durability, **fields, durability=durability, session=session)
            service, method = name.split(".")
            read, scope = ("GetWindow", window) if "window" in fields else ("Get", key)
            node.call(f"{service}.{read}", f"after {method} with {durability}", **scope, session=session)


def apply_conditions(node, session):
    key = "fruit/pear"
    node.call("KeyValueService.Put", "before conditions", key=key, value=text("first"), ttl=DAY)
    first = {"conditions": [{"key": key, "dot": read_dot(node, key)}]}
    for label, change in {
        "current": first | {"puts": [{"key": key, "value": text("second"), "keep_expiry": True}]},
        "stale": first | {"puts": [{"key": key, "value": text("stale")}]},
        "stale with its conflict": first | {"deletes": [key], "return_conflict": True},
        "without an expiry": {"puts": [{"key": key, "value": text("third")}]},
        "with a delete": {"puts": [{"key": "fruit/quince", "value": text("moved")}], "deletes": [key]},
        "deleted": first | {"puts": [{"key": key, "value": text("late")}], "return_conflict": True},
    }.items():
        node.call("KeyValueService.Apply", label, **change)
        node.call("KeyValueService.Get", f"after the condition {label}", key=key)


def read_history(node, session):
    for label, nodes in {"here": {"node_id": node.node_id}, "everywhere": {"all_nodes": True}}.items():
        read_two_pages(node, "HistoryService.Get", label, key="fruit/pear", session=session, **nodes)
        for hours in -1, 1:
            scope = {"prefix": "fruit/", "since_time": format_time(hours), "with_values": True, "session": session}
            read_two_pages(node, "HistoryService.ListChanges", f"{label} since {hours}", **scope, **nodes)
    node.call("HistoryService.ListChanges", "without values", prefix="fruit/pear")


def list_displaced(node):
    """A node that started alone overwrites two keys, and then joins."""
    keys = "fruit/lost-1", "fruit/lost-2"
    node.client.kv.put_many(dict.fromkeys(keys, "earlier"))
    with BlockingNode(Config(node_id="late", peer_listen="127.0.0.1:0", client_listen="127.0.0.1:0")) as other:
        other.wait_ready()
        other.kv.put_many(dict.fromkeys(keys, "later"))
        other.join(node.node.peer_address)
        wait_until(lambda: node.client.kv.get(keys[1]).value == "later")
        scope = {
            "prefix": "fruit/lost",
            "since_time": format_time(-1),
            "with_values": True,
            "session": create_session(node),
        }
        read_two_pages(node, "HistoryService.ListDisplaced", "here", node_id=node.node_id, **scope)
        read_two_pages(node, "HistoryService.ListDisplaced", "everywhere", all_nodes=True, **scope)


def let_values_expire(node, session):
    for service, method, content, ending in [
        ("KeyValueService", "Put", {"value": text("brief")}, "EXPIRED"),
        ("SetService", "AddEphemeral", {"elements": [text("brief")]}, "REMOVED"),
    ]:
        watch = Watch(node, f"{service}.Watch", "of an expiry", prefix="fruit/brief", session=session)
        watch.record_until("start", is_current)
        node.call(f"{service}.{method}", "with a short TTL", key="fruit/brief", ttl="1s", **content)
        watch.record_until("end", lambda event, ending=ending: is_kind(event, ending))
        watch.close()
        node.call(f"{service}.Get", "expired", key="fruit/brief")


def list_pages(node, session):
    for number, key in enumerate(("shelf/a", "shelf/b", "shelf/c"), 1):
        node.client.counter.add(key, number)
        node.client.counter.add(key, 10 * number, window=WINDOW_SECONDS)
        node.call("SetService.Add", f"shelf {number}", key=key, elements=[text("x"), text("y"), text("z")][:number])
    scope = {"prefix": "shelf/", "session": session}
    read_two_pages(node, "CounterService.List", **scope)
    read_two_pages(node, "CounterService.ListWindow", window=WINDOW, **scope)
    read_two_pages(node, "SetService.List", **scope)
    read_two_pages(node, "SetService.Get", key="shelf/c")
    node.call("SetService.Contains", key="shelf/b", elements=[text("x"), text("z")], session=session)
    node.call("CounterService.ListWindow", "earlier", window=WINDOW, ago=1, **scope)
    node.call("CounterService.GetWindow", "earlier", key="shelf/a", window=WINDOW, ago=1)
    node.call("KeyValueService.List", "hidden", prefix="fruit/", only_hidden=True, session=session)
    for service, prefix in {"CounterService": "shelf/b", "SetService": "shelf/b", "KeyValueService": "fruit/"}.items():
        watch = Watch(node, f"{service}.Watch", "of a prefix", prefix=prefix, session=session)
        watch.record_until("snapshot", is_current)
        watch.close()


def count_hits(node, session):
    call, rule = node.call, {"limit": 5, "window": WINDOW, "amount": 2}
    report = {"limit": 100, "window_milliseconds": 1000 * WINDOW_SECONDS, "sliding": True, "suffix": "/week"}
    report |= {"window_number": int(time.time() // WINDOW_SECONDS), "keys": ["hits/ann"], "hits": [3], "cursor": 1}
    for label, number in {"first": 1, "repeated": 1, "second": 2, "beyond the limit": 3}.items():
        label, request = f"of two, {label}", {"request_id": f"hit-{number}"}  # noqa: PLW2901
        call("CounterService.Limit", label, key="uploads", sliding=True, round_down=True, **rule, **request)
        call("CounterService.LimitBatch", label, entries=[rule | {"key": "downloads", "sliding": True}])
        call("CounterService.AddWindow", label, key="views", keep=f"{3 * WINDOW_SECONDS}s", **rule, **request)
        reports = [report | {"wants_allowance": True}]
        call("CounterService.ReportHits", label, prefix="hits/", limiter_id="web", sequence=number, reports=reports)
    call("CounterService.ListWindow", "reported", prefix="hits/", window=WINDOW)


def replay_events(node, session):
    for label, name in {"first": "a", "repeated": "a", "second": "b"}.items():
        event = {"topic": "audit", "payload": text(name), "ordering_key": "user", "request_id": name}
        node.call("EventService.Publish", f"with an ID, {label}", **event, session=session)
    scope = {"topics": ["audit"], "session": session, "report_position": True}
    retained = Watch(node, "EventService.Subscribe", "retained", start="SUBSCRIPTION_START_RETAINED", **scope)
    first = retained.record_until("first", lambda response: response.HasField("event"))
    position = {"resume_token": first.resume_token, "before": [MessageToDict(first.event.dot)]} if first else {}
    resumed = Watch(node, "EventService.Subscribe", "from a position", **position, **scope)
    fresh = Watch(node, "EventService.Subscribe", "from now", start="SUBSCRIPTION_START_NOW", **scope)
    for watch in retained, resumed, fresh:
        watch.record_until("rest", is_current)
        watch.close()


def list_ports(response):
    """A lookup shuffles its instances."""
    return sorted((instance.port, instance.health) for instance in response.instances)


def change_instances(node, session):
    call, scope = node.call, {"service": "api", "session": session}
    wanted = scope | {"tags": ["blue"], "include_unhealthy": True, "zone": "east"}
    options = {"allow_parts": True, "allow_deltas": True, "report_sync": True}
    watches = [
        Watch(node, "DiscoveryService.Watch", "kept open", **wanted),
        Watch(node, "DiscoveryService.Watch", "with deltas", **wanted, **options),
    ]

    def observe(step):
        for watch in watches:  # a watch merges changes, so each is read before the next one
            watch.record_until(step)
        call("DiscoveryService.Resolve", f"all, {step}", None, list_ports, **wanted)
        call("DiscoveryService.Resolve", f"healthy, {step}", None, list_ports, **scope)

    observe("empty")
    route = {"sources": ["127.0.0.1"], "targets": [node.node.client_address]}
    for port, more in enumerate([{"zone": "west"}, {"zone": "east", "holder": "process"}, {"draining": True}], 9001):
        registration = {"service": "api", "port": port, "tags": ["blue"], "route": route, **more}
        call("DiscoveryService.Register", str(port), registration=registration, ttl=DAY, session=session)
        observe(f"with {port}")
    read_two_pages(node, "DiscoveryService.List", include_unreachable=True, **scope)
    for port, method, more in [
        (9001, "Deregister", {}),
        (9002, "DeregisterScoped", {"scope": "DEREGISTER_SCOPE_ALL"}),
        (9003, "DeregisterScoped", {"scope": "DEREGISTER_SCOPE_NODE", "node_id": node.node_id}),
    ]:
        call(f"DiscoveryService.{method}", str(port), address="127.0.0.1", port=port, **scope, **more)
        observe(f"without {port}")
    for watch in watches:
        watch.close()


def check_instance(node, session):
    watch = Watch(node, "DiscoveryService.Watch", "of a checked instance", service="checked")
    check = {"target": f"http://{node.node.http_address}/readyz", "interval": "10s", "timeout": "10s"}
    instance = {"service": "checked", "address": "127.0.0.1", "port": 9004}
    registration = instance | {"check": check | {"failures": 2, "successes": 1}}
    node.call("DiscoveryService.Register", "checked", None, lambda _: "present", registration=registration, ttl=DAY)
    watch.record_until("healthy", is_wanted=lambda found: found.instances)
    watch.close()
    node.call("DiscoveryService.Deregister", "checked", **instance)


def select_members(node, session):
    call = node.call
    for status in "ALIVE", "SUSPECT", "DEAD", "LEFT":
        call("ClusterService.ListMembers", status, statuses=[f"MEMBER_STATUS_{status}"])
    call("ClusterService.ListMembers", "of another zone", zone="west")
    call("ClusterService.ListMembers", "with a tag", tags={"role": "web"})
    read_two_pages(node, "ClusterService.ListMembers")
    call("ClusterService.WatchNode", "rebalancing", 1, lambda state: state.should_rebalance, can_rebalance=True)
    call("ClusterService.ListClients", "one", None, lambda found: len(found.clients), limit=1)


def reject_queries(node, session):
    queries = node.start("QueryService.Respond", name="flush")
    node.finish("QueryService.Respond", "start of rejections", queries, 1)
    for label, answer in {"failed": {"error": "no cache"}, "busy": {"is_busy": True}}.items():
        asked = node.start("QueryService.Ask", name="flush", payload=text("all"), tags={"role": "web"}, timeout="20s")
        query = node.finish("QueryService.Respond", label, queries, 1).query
        node.call("QueryService.Answer", label, name="flush", id=query.id, node_id=node.node_id, **answer)
        node.finish("QueryService.Ask", label, asked)
    queries.cancel()


def wait_for_copies(node):
    """The other member has no disk, and is in the same zone."""
    session = create_session(node)
    node.call("ClusterService.WaitForCopies", "in memory", session=session, durability=DURABILITIES[0], timeout="20s")
    for name, value in {"durability": DURABILITIES[1], "nodes": 2, "other_site": True, "zone": "west"}.items():
        node.call(
            "ClusterService.WaitForCopies", f"impossible {name}", session=session, timeout="0.2s", **{name: value}
        )


def use_new_batches(node):
    for durability in DURABILITIES:
        node.call(
            "KeyValueService.Touch",
            durability,
            key="new/expiry",
            ttl="60s",
            durability=durability,
            session={"clock": 1},
        )
    node.call("CounterService.Add", "before a batch", key="new/counter", amount=1)
    batch = {"entries": [{"key": "new/counter"}], "durability": "DURABILITY_MEMORY", "session": {"clock": 1}}
    node.call("CounterService.DeleteMany", **batch)
    node.call("CounterService.DeleteMany", "on the disk", **batch | {"durability": "DURABILITY_DISK"})
    holds = [node.call("LockService.Lock", name, name=f"new/{name}", holder="both") for name in ("first", "second")]
    if all(holds):
        first, second = (one.hold.token for one in holds)
        node.call(
            "LockService.Lock", "both", name="new/first", token=first, more_names=["new/second"], more_tokens=[second]
        )


def use_several_checks(node, session):
    if "DiscoveryService.ListMachineChecks" not in METHODS:  # that release would reject the names
        return
    call, instance = node.call, {"service": "Several_Checks", "address": "127.0.0.1", "port": 0}
    probe = {"target": f"http://{node.node.http_address}/readyz", "id": "probe", "name": "Probe", "notes": "why"}
    probe |= {"method": "POST", "headers": [{"name": "Accept", "value": "*/*"}], "body": "{}", "interval": "3600s"}
    probe |= {"follows_redirects": True, "has_warnings": True, "verifies_certificate": True, "resolves_host": True}
    probe |= {"tls_server_name": "example.com", "failures_before_warning": 1}
    beats = [
        {"id": status, "heartbeat": "3600s", "initial_status": f"CHECK_STATUS_{status}"}
        for status in ("PASSING", "WARNING", "CRITICAL")
    ]
    for name, checks in ("probed", [probe]), ("beating", beats):
        registration = instance | {"service": f"{name}.checks", "id": name, "checks": checks, "warning_weight": 1}
        call("DiscoveryService.Register", name, None, lambda _: "present", registration=registration, is_permanent=True)
    beating = instance | {"service": "beating.checks", "id": "beating"}
    call("DiscoveryService.Heartbeat", "warning", **beating, check_id="CRITICAL", problem="slow", is_warning=True)
    call("DiscoveryService.List", "with checks", service="BEATING.checks", include_registrations=True)
    call("DiscoveryService.Register", "external", registration=instance, is_permanent=True, external_node="hosted")
    for one in instance, beating, instance | {"service": "probed.checks", "id": "probed"}:
        call("DiscoveryService.DeregisterScoped", one["service"], **one, scope="DEREGISTER_SCOPE_ALL")
    for check in beats:
        call("DiscoveryService.RegisterMachineCheck", check["id"], check=check)
    read_two_pages(node, "DiscoveryService.ListMachineChecks", session=session)
    for check in beats:
        call("DiscoveryService.DeregisterMachineCheck", check["id"], id=check["id"])


def use_new_fields(node):
    """The last release leaves these calls out, so nothing else may read their writes."""
    put = {"key": "new/expiry", "value": text(""), "ttl": DAY, "expire_time": format_time(12)}
    node.call("KeyValueService.Apply", "with an exact expiry", puts=[put])
    node.call("KeyValueService.Get", "with a partial session", key="new/expiry", session={"is_partial": True})
    flagged = {"key": "new/flags", "value": text(""), "flags": 7}
    node.call("KeyValueService.Put", "with flags", **flagged)
    node.call("KeyValueService.PutMany", "with flags", entries=[flagged])
    node.call("KeyValueService.Apply", "with flags", puts=[flagged])
    use_new_batches(node)
    node.call("KeyValueService.List", "linearizable", prefix="new/flags", linearizable=True)
    node.call("KeyValueService.List", "in columns", prefix="new/flags", allow_columns=True)
    node.call("KeyValueService.Watch", "in columns", 2, prefix="new/flags", allow_columns=True)
    registration = {"service": "new", "address": "127.0.0.1", "port": 9005, "holder": "unique"}
    node.call("DiscoveryService.Hold", "with a unique holder", 1, registration=registration, is_holder_unique=True)
    node.call("KeyValueService.List", "one level", separator="/", keys_only=True, reverse=True)
    node.call("SetService.Get", "hidden", key="team", only_hidden=True)
    node.call("SetService.List", "hidden", only_hidden=True)
    found = node.call("KeyValueService.Get", "linearizable", key="new/expiry", linearizable=True)
    for name in "new/other", "new/lock":
        held = node.call("LockService.Lock", name, name=name, holder="one", ttl="60s", value="here")
    if held is not None:
        hold = {"name": "new/lock", "token": held.hold.token}
        node.call("LockService.Lock", "renewal", **hold)
        node.call("LockService.GetLock", name="new/lock", after_token=1, wait="1s")
        page = node.call("LockService.ListLocks", "first", prefix="new/", page_size=1)
        node.call("LockService.ListLocks", "second", prefix="new/", page_token=page.next_page_token)
        conditions = [{"key": "new/lock", "hold": hold["token"]}]
        node.call("KeyValueService.Apply", "with a hold", conditions=conditions, deletes=["new/none"])
        leader = registration | {"port": 9006, "hold": hold, "draining": True, "serves_under_hold": True}
        node.call("DiscoveryService.Hold", "under a hold", 1, registration=leader)
        node.call("LockService.Unlock", **hold)
        node.call("LockService.Unlock", "by its holder", name="new/other", holder="one")
        for holder in "one", "two", "three":
            waiting = {"wait": "0.1s", "age": "1s", "keep_place": True}
            node.call("LockService.Lock", f"shared by {holder}", name="new/shared", holder=holder, limit=2, **waiting)
        node.call("LockService.GetLock", "shared", name="new/shared", after_count=1, wait="1s")
    session = {"dots": [MessageToDict(found.entry.dot)]} if found else {}
    node.call("KeyValueService.GetMany", keys=["new/expiry"], linearizable=True, session=session)
    events = [{"origin": {"node_id": node.node_id, "generation": 1}, "first": 1, "last": 1}]
    node.call("KeyValueService.List", "with events in the session", prefix="none/", session={"events": events})
    instance = {"service": "new", "address": "127.0.0.1", "port": 1}
    for name, target in ("instance", instance), ("node", {"node_id": node.node_id}):
        node.call("DiscoveryService.StartMaintenance", name, **target, reason="why", session=session)
    read_two_pages(node, "DiscoveryService.ListMaintenance", service="new", session=session)
    for name, target in ("instance", instance), ("node", {"node_id": node.node_id}):
        node.call("DiscoveryService.EndMaintenance", name, **target, session=session)
    check = {"heartbeat": "3600s", "deregister_after": "3600s"}
    lasting = instance | {"id": "one", "metadata": {"version": "2"}, "weight": 5, "check": check}
    node.call("DiscoveryService.Register", "permanent", registration=lasting, is_permanent=True)
    node.call("DiscoveryService.Heartbeat", **instance, problem="why", session=session)
    node.call("DiscoveryService.List", "by its ID", local_id="one")
    node.call("DiscoveryService.StartMaintenance", "with an end", **instance, reason="why", ends_with_instance=True)
    node.call("DiscoveryService.Deregister", "permanent", **instance)
    use_several_checks(node, session)


def use_options(node):
    session = create_session(node)
    for step in (
        write_with_each_durability,
        apply_conditions,
        read_history,
        let_values_expire,
        list_pages,
        count_hits,
        replay_events,
        change_instances,
        check_instance,
        select_members,
        reject_queries,
    ):
        step(node, session)
