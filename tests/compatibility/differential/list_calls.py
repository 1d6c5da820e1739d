"""Gives each repeated field of a request two items, of which the second decides the result.

Each scenario runs twice, with both items and with only the first. The comparison requires that the two results differ.
"""

import time

import grpc
from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.message_factory import GetMessageClass

from tests.compatibility.differential.callers import TIMEOUT, WINDOW, WINDOW_SECONDS, encode, text, wait_until
from tests.compatibility.differential.fields import METHODS, list_repeated_fields
from tests.compatibility.differential.observations import describe_error
from tests.compatibility.differential.watches import is_current
from tests.support.ports import closed_port

SECOND_ITEM = "second item of"

FOREIGN_IPS = "127.0.0.201", "127.0.0.202"
"""A node takes these for other machines, because its routes to them have another source."""

ABSENT_WRITE = {"origin": {"node_id": "nobody", "generation": 1}, "sequence": 1}


def build_request(name, **fields):
    return ParseDict(fields, GetMessageClass(METHODS[name].input_type)())


class Trial:
    """One run of a scenario.

    Attributes:
        name: a key, topic or service that no other run uses.
        keys: two such keys.
    """

    def __init__(self, node, other, number, count):
        self.node, self.other, self.client, self._count = node, other, node.client, count
        self.name = f"list-{number}-{count}"
        self.keys = [f"{self.name}/first", f"{self.name}/second"]

    def pick(self, items):
        """Return those of two items that this run sends."""
        return dict([*items.items()][: self._count]) if isinstance(items, dict) else items[: self._count]

    def call(self, name, /, **fields):
        """Return the response, or the first one of a stream."""
        call = self.node.start(name, **fields)
        try:
            return next(call) if METHODS[name].server_streaming else call.result()
        finally:
            call.cancel()

    def list_keys(self):
        return [entry.key.removeprefix(self.name) for entry in self.client.kv.list(f"{self.name}/")]

    def register(self, **fields):
        return self.call(
            "DiscoveryService.Register", registration={"service": self.name, "port": 80, **fields}, ttl="600s"
        )

    def send_pipelined(self, *messages):
        """Return the kind of each answer by its ID."""
        method = METHODS["PipelineService.Call"]
        path, response = f"/{method.containing_service.full_name}/Call", GetMessageClass(method.output_type)
        requests = [build_request("PipelineService.Call", **fields).SerializeToString() for fields in messages]
        responses = self.node.channel.stream_stream(path, None, response.FromString)(iter(requests), timeout=TIMEOUT)
        return sorted((one.id, one.WhichOneof("outcome")) for each in responses for one in each.answers)


def build_pipelined_list(number, **fields):
    request = encode(build_request("KeyValueService.List", prefix="none", **fields).SerializeToString())
    return {"id": number, "method": "/gossip.v1.KeyValueService/List", "request": request, "timeout_ms": 3000}


def put_keys(trial, method, field):
    trial.call(method, **{field: trial.pick([{"key": key, "value": text("new")} for key in trial.keys])})
    return trial.list_keys()


def delete_keys(trial, method, field, items):
    trial.client.kv.put_many(dict.fromkeys(trial.keys, "old"))
    trial.call(method, **{field: trial.pick(items)})
    return trial.list_keys()


def check_conditions(trial):
    trial.client.kv.put(trial.keys[1], "old")
    conditions = trial.pick([{"key": key, "absent": True} for key in trial.keys])
    trial.call("KeyValueService.Apply", conditions=conditions, puts=[{"key": trial.keys[0], "value": text("new")}])
    return trial.list_keys()


def get_keys(trial):
    trial.client.kv.put_many(dict.fromkeys(trial.keys, "old"))
    return len(trial.call("KeyValueService.GetMany", keys=trial.pick(trial.keys)).entries)


def change_set(trial, method, **fields):
    if method == "Remove":
        trial.client.set.add(trial.name, "a", "b", "c")
    trial.call(f"SetService.{method}", key=trial.name, elements=trial.pick([text("a"), text("b")]), **fields)
    return sorted(trial.client.set.get(trial.name))


def find_elements(trial):
    trial.client.set.add(trial.name, "b")
    return list(trial.call("SetService.Contains", key=trial.name, elements=trial.pick([text("a"), text("b")])).found)


def count_hits(trial):
    return [trial.client.counter.get(key, window=WINDOW_SECONDS) for key in trial.keys]


def limit_in_a_batch(trial):
    entries = [{"key": key, "limit": 5, "window": WINDOW} for key in trial.keys]
    trial.call("CounterService.LimitBatch", entries=trial.pick(entries))
    return count_hits(trial)


def delete_counters(trial):
    for key in trial.keys:
        trial.client.counter.add(key)
    trial.call("CounterService.DeleteMany", entries=trial.pick([{"key": key} for key in trial.keys]))
    return [trial.client.counter.get(key) for key in trial.keys]


def report_hits(trial, *reports):
    window = {"window_milliseconds": 1000 * WINDOW_SECONDS, "window_number": int(time.time() // WINDOW_SECONDS)}
    reports = [window | {"limit": 100 + number} | report for number, report in enumerate(reports)]
    trial.call("CounterService.ReportHits", prefix=trial.name, limiter_id=trial.name, sequence=1, reports=reports)
    return count_hits(trial)


def report_keys(trial):
    return report_hits(trial, {"keys": trial.pick(trial.keys), "hits": trial.pick([2, 3])})


def find_by_tags(trial, method):
    trial.register(tags=["blue"])
    return len(trial.call(f"DiscoveryService.{method}", service=trial.name, tags=trial.pick(["blue", "new"])).instances)


def register_with_metadata(trial):
    trial.register(metadata=dict.fromkeys(trial.pick(["blue", "new"]), "value"))
    return sum("new" in getattr(one, "metadata", ()) for one in trial.client.resolve(trial.name))


def register_with_tags(trial):
    trial.register(tags=trial.pick(["blue", "new"]))
    return len(trial.client.resolve(trial.name, tags=["new"]))


def register_with_checks(trial):
    checks = [{"heartbeat": "600s", "initial_status": f"CHECK_STATUS_{one}"} for one in ("PASSING", "CRITICAL")]
    registration = {"service": trial.name, "port": 80, "checks": trial.pick(checks)}
    trial.call("DiscoveryService.Register", registration=registration, is_permanent=True)
    return len(trial.client.resolve(trial.name))


def register_with_headers(trial):
    """A check may have only one header Host."""
    headers = trial.pick([{"name": "Host", "value": host} for host in ("first.example", "second.example")])
    registration = {"service": trial.name, "port": 1, "check": {"target": "http://", "headers": headers}}
    return trial.call("DiscoveryService.Register", registration=registration, is_permanent=True).instance.port


def register_by_route(trial, **route):
    trial.register(route=route)
    return [instance.address for instance in trial.client.resolve(trial.name)]


def register_by_targets(trial):
    own = trial.node.node.client_address
    return register_by_route(
        trial, sources=FOREIGN_IPS[:1], targets=trial.pick([own, f"{FOREIGN_IPS[1]}:{own.rpartition(':')[2]}"])
    )


def read_retained(trial, **fields):
    stream = trial.node.start("EventService.Subscribe", start="SUBSCRIPTION_START_RETAINED", **fields)
    events = []
    while not is_current(response := next(stream)):
        events += [response.event] if response.HasField("event") else []
    stream.cancel()
    return events


def subscribe_to_topics(trial):
    for topic in trial.keys:
        trial.client.event.publish(topic, "event")
    return len(read_retained(trial, topics=trial.pick(trial.keys)))


def skip_received_events(trial):
    for node in trial.node, trial.other:
        node.client.event.publish(trial.name, "event")
    wait_until(lambda: len(read_retained(trial, topics=[trial.name])) == 2)
    dots = [MessageToDict(event.dot) for event in read_retained(trial, topics=[trial.name])]
    return len(read_retained(trial, topics=[trial.name], before=trial.pick(dots)))


def wait_for_session(trial, field):
    trial.client.kv.put(trial.name, "")
    written = MessageToDict(trial.call("KeyValueService.Get", key=trial.name).entry.dot)
    return trial.send_pipelined(
        {"calls": [build_pipelined_list(1, session={field: trial.pick([written, ABSENT_WRITE])})]}
    )


def wait_for_events(trial):
    published = MessageToDict(trial.call("EventService.Publish", topic=trial.name, payload=text("")).session)
    absent = {"origin": ABSENT_WRITE["origin"], "first": 1, "last": 1}
    session = published | {"events": trial.pick([*published["events"], absent])}
    return len(trial.call("ClusterService.WaitForCopies", session=session, timeout="2s").copies)


def cancel_calls(trial):
    waiting = build_pipelined_list(1, session={"dots": [ABSENT_WRITE]})
    return trial.send_pipelined({"calls": [waiting]}, {"cancelled_ids": trial.pick([9, 1])})


def select_members(trial, method, **fields):
    trial.client.set_tags({"role": "web"})
    response = trial.call(method, **fields)
    return sorted(response.node_ids if method.endswith("Ask") else (one.node_id for one in response.members))


def set_tags(trial):
    trial.call("ClusterService.SetTags", tags=trial.pick({"role": "web", "tier": "front"}))
    return [member.node_id for member in trial.client.members(tags={"tier": "front"})]


def join_seeds(trial):
    response = trial.call("ClusterService.Join", addresses=trial.pick([closed_port(), trial.other.node.peer_address]))
    return sorted(seed.node_id for seed in response.seeds)


TWO_TAGS = {"role": "web", "tier": "none"}


def renew_locks(trial):
    first, second = (trial.call("LockService.Lock", name=key, holder="one").hold for key in trial.keys)
    more = {"more_names": trial.pick([second.name, "unheld"]), "more_tokens": trial.pick([second.token, 1])}
    failed = trial.call("LockService.Lock", name=first.name, token=first.token, **more).renewals.failed_tokens
    for hold in first, second:
        trial.call("LockService.Unlock", name=hold.name, token=hold.token)
    return list(failed)


SCENARIOS = {
    "KeyValueServicePutManyRequest.entries": lambda trial: put_keys(trial, "KeyValueService.PutMany", "entries"),
    "KeyValueServiceApplyRequest.puts": lambda trial: put_keys(trial, "KeyValueService.Apply", "puts"),
    "KeyValueServiceApplyRequest.deletes": lambda trial: delete_keys(
        trial, "KeyValueService.Apply", "deletes", trial.keys
    ),
    "KeyValueServiceApplyRequest.conditions": check_conditions,
    "KeyValueServiceGetManyRequest.keys": get_keys,
    "KeyValueServiceDeleteManyRequest.entries": lambda trial: delete_keys(
        trial, "KeyValueService.DeleteMany", "entries", [{"key": key} for key in trial.keys]
    ),
    "LockServiceLockRequest.more_names": renew_locks,
    "LockServiceLockRequest.more_tokens": renew_locks,
    "SetServiceAddRequest.elements": lambda trial: change_set(trial, "Add"),
    "SetServiceAddEphemeralRequest.elements": lambda trial: change_set(trial, "AddEphemeral", ttl="3600s"),
    "SetServiceContainsRequest.elements": find_elements,
    "SetServiceRemoveRequest.elements": lambda trial: change_set(trial, "Remove"),
    "CounterServiceDeleteManyRequest.entries": delete_counters,
    "CounterServiceLimitBatchRequest.entries": limit_in_a_batch,
    "CounterServiceReportHitsRequest.reports": lambda trial: report_hits(
        trial, *trial.pick([{"keys": [key], "hits": [2]} for key in trial.keys])
    ),
    "HitReport.keys": report_keys,
    "HitReport.hits": report_keys,
    "DiscoveryServiceResolveRequest.tags": lambda trial: find_by_tags(trial, "Resolve"),
    "DiscoveryServiceWatchRequest.tags": lambda trial: find_by_tags(trial, "Watch"),
    "Registration.tags": register_with_tags,
    "Registration.metadata": register_with_metadata,
    "Registration.checks": register_with_checks,
    "Check.headers": register_with_headers,
    "Route.sources": lambda trial: register_by_route(trial, sources=trial.pick([FOREIGN_IPS[0], "127.0.0.1"])),
    "Route.targets": register_by_targets,
    "EventServiceSubscribeRequest.topics": subscribe_to_topics,
    "EventServiceSubscribeRequest.before": skip_received_events,
    "Session.dots": lambda trial: wait_for_session(trial, "dots"),
    "Session.complete": lambda trial: wait_for_session(trial, "complete"),
    "Session.events": wait_for_events,
    "PipelineServiceCallRequest.calls": lambda trial: trial.send_pipelined(
        {"calls": trial.pick([build_pipelined_list(1), build_pipelined_list(2)])}
    ),
    "PipelineServiceCallRequest.cancelled_ids": cancel_calls,
    "QueryServiceAskRequest.node_ids": lambda trial: select_members(
        trial, "QueryService.Ask", name="none", node_ids=trial.pick([trial.node.node_id, trial.other.node_id])
    ),
    "QueryServiceAskRequest.tags": lambda trial: select_members(
        trial, "QueryService.Ask", name="none", tags=trial.pick(TWO_TAGS)
    ),
    "ClusterServiceListMembersRequest.tags": lambda trial: select_members(
        trial, "ClusterService.ListMembers", tags=trial.pick(TWO_TAGS)
    ),
    "ClusterServiceListMembersRequest.statuses": lambda trial: select_members(
        trial, "ClusterService.ListMembers", statuses=trial.pick(["MEMBER_STATUS_DEAD", "MEMBER_STATUS_ALIVE"])
    ),
    "ClusterServiceSetTagsRequest.tags": set_tags,
    "ClusterServiceJoinRequest.addresses": join_seeds,
}
"""For each repeated field, a function that returns what a program observes. That must not contain a run's own names."""


def use_second_items(node, other):
    """Run the scenarios of those fields that this release has. The other node is a member of the same cluster."""
    for number, (field, scenario) in enumerate(SCENARIOS.items()):
        results = {}
        for label, count in {"one": 1, "two": 2}.items() if field in list_repeated_fields() else ():
            try:
                results[label] = scenario(Trial(node, other, number, count))
            except grpc.RpcError as error:
                results[label] = describe_error(error)
        if results:
            node.record(f"{SECOND_ITEM} {field}", results)
