"""Every method that writes goes through the same checks, and gets the same stamp and author."""

import re
import time
from contextlib import aclosing
from pathlib import Path

from google.protobuf.json_format import ParseDict
from google.protobuf.message_factory import GetMessageClass

import gossip_grpc
from gossip_grpc import Node
from gossip_grpc.client.transport.retries import RULES
from gossip_grpc.errors import ProtocolError
from gossip_grpc.gen.gossip.v1 import common_pb2, counter_pb2, discovery_pb2, event_pb2, kv_pb2, set_pb2
from gossip_grpc.node.peers import stamps
from tests.support.callers import Caller
from tests.support.nodes import config, failing_disks, until
from tests.support.samples import register

TEXT, DAY = {"text": "v"}, "86400s"
WEB = {"service": "web", "address": "127.0.0.1"}
HITS = {"key": "hits", "limit": 99, "window": DAY}
REPORT = {"limit": 99, "window_milliseconds": 86_400_000, "keys": ["hits"], "hits": [1]}

WRITES = {
    "kv.Put": {"key": "put", "value": TEXT, "ttl": "3600s"},
    "kv.Touch": {"key": "put", "ttl": DAY},
    "kv.PutMany": {"entries": [{"key": "many", "value": TEXT}]},
    "kv.Apply": {"puts": [{"key": "applied", "value": TEXT}], "conditions": [{"key": "absent", "absent": True}]},
    "kv.Delete": {"key": "put"},
    "kv.DeleteMany": {"entries": [{"key": "many"}]},
    "counter.Add": {"key": "count", "amount": 1},
    "counter.Reset": {"key": "count"},
    "counter.Delete": {"key": "count"},
    "counter.DeleteMany": {"entries": [{"key": "earlier"}]},
    "counter.Compact": {"key": "count"},
    "counter.Limit": HITS,
    "counter.LimitBatch": {"entries": [HITS]},
    "counter.ReportHits": {"limiter_id": "one", "sequence": 1, "reports": [REPORT]},
    "counter.AddWindow": {"key": "window", "amount": 1, "window": DAY},
    "counter.ResetWindow": {"key": "window", "window": DAY},
    "set.Add": {"key": "set", "elements": [TEXT]},
    "set.AddEphemeral": {"key": "online", "elements": [TEXT], "ttl": DAY},
    "set.Remove": {"key": "set", "elements": [TEXT]},
    "event.Publish": {"topic": "topic", "payload": TEXT},
    "discovery.Register": {"registration": WEB | {"port": 1}},
    "discovery.Deregister": WEB | {"port": 1},
    "discovery.Hold": {"registration": WEB | {"port": 2}},
    "discovery.DeregisterScoped": WEB | {"port": 3, "scope": "DEREGISTER_SCOPE_ALL"},
    "discovery.Heartbeat": WEB | {"port": 4},
    "discovery.StartMaintenance": WEB | {"port": 1, "reason": "why"},
    "discovery.EndMaintenance": WEB | {"port": 1},
    "discovery.RegisterMachineCheck": {"check": {"id": "disk", "heartbeat": "3600s"}},
    "discovery.DeregisterMachineCheck": {"id": "disk"},
}
"""A request for each method. In this order, each changes something, except for Compact."""

ADDING_NOTHING = {
    f"discovery.{verb}" for verb in ("Deregister", "DeregisterScoped", "DeregisterMachineCheck", "Heartbeat")
}

SCHEMAS = {"kv": kv_pb2, "counter": counter_pb2, "set": set_pb2, "event": event_pb2, "discovery": discovery_pb2}
METHODS = {
    f"{group}.{method.name}": method
    for group, schema in SCHEMAS.items()
    for service in schema.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


async def call(node, name):
    method, (group, _, verb) = METHODS[name], name.partition(".")
    request = ParseDict(WRITES[name], GetMessageClass(method.input_type)())
    if name == "counter.ReportHits":
        request.reports[0].window_number = int(time.time() // 86_400)

    async def upload():
        yield request

    serve = getattr(getattr(node._servicers, group), verb)  # noqa: SLF001  only a servicer takes a fake caller
    response = serve(upload() if method.client_streaming else request, Caller())
    if not method.server_streaming:
        return await response
    async with aclosing(response):
        return await anext(response)


async def list_rejections(node):
    """Return the reason of each method's error, for the methods that would add data."""
    reasons = {}
    for name in WRITES.keys() - ADDING_NOTHING:
        before = node.engine.store.live_count
        try:
            await call(node, name)
        except ProtocolError as error:
            reasons[name] = error.reason
        assert node.engine.store.live_count == before, name
    return reasons


def test_the_table_has_every_method_that_writes():
    rules = {name: RULES[GetMessageClass(method.input_type)] for name, method in METHODS.items()}
    assert WRITES.keys() == {name for name, rule in rules.items() if rule != common_pb2.RETRY_READ_ONLY} - {
        "counter.WatchRecalls"
    }


def test_only_the_write_path_calls_the_driver():
    package = Path(gossip_grpc.__file__).parent
    callers = [path.name for path in package.rglob("*.py") if re.search(r"driver\.write\b", path.read_text("utf-8"))]
    assert callers == ["running_node.py"]


async def test_every_write_has_a_stamp_and_every_key_an_author(monkeypatch):
    monkeypatch.setattr(stamps, "SAMPLE_INTERVAL", 0.0)
    async with Node(config(history_prefixes=("*",))) as node:
        await node.renew("web", 3, address="127.0.0.1")
        await node.register_permanently("web", 4, address="127.0.0.1", heartbeat=3600)
        await node.counter.add("earlier")
        store, unstamped = node.engine.store, []
        for name in WRITES:
            before = store.coverage.copy()
            await call(node, name)
            written = [  # a conditional write has an origin of its own
                register("", "", origin, one + 1)
                for origin in store.coverage.recent_origins()
                for one in range(before.sequence(origin), store.coverage.sequence(origin))
            ]
            if not node.driver.stamps.for_records(written):
                unstamped.append(name)
        assert unstamped == ["counter.Compact"]
        versions = [version for key in ("put", "many", "applied") for version in await node.kv.history(key)]
        assert [version.author.host for version in versions] == ["127.0.0.1"] * 5


async def test_a_failing_disk_rejects_every_write(tmp_path):
    async with Node(config(data_dir=str(tmp_path))) as node:
        with failing_disks():
            await node.kv.put("first", "", durability="memory")
            node.storage.flush()
            await until(lambda: node.storage.error)
            reasons = await list_rejections(node)
    assert set(reasons.values()) == {"DISK_FAILED"}
    assert len(reasons) == len(WRITES) - len(ADDING_NOTHING)


async def test_a_retiring_node_rejects_every_write():
    async with Node(config()) as node:
        await node.wait_ready()
        node.running.copies.retirements.start(node.driver.now(), float("inf")).set_final(is_final=True)
        reasons = await list_rejections(node)
    assert set(reasons.values()) == {"STOPPING"}
    assert len(reasons) == len(WRITES) - len(ADDING_NOTHING)
