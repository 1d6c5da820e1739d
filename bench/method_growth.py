"""Measures how the cost of every method of the API grows with its job, and with data that does not concern it.

The rows come from the schema, so a new method is measured without a change here. The node and a stock client share one
thread, whose lines of Python are counted, because that gives the same result on a busy machine. CPU time is reported
too, since a scan inside a built-in function takes only one line.
"""

import asyncio
import importlib
import pkgutil
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import grpc
from google.protobuf.descriptor import Descriptor, MethodDescriptor
from google.protobuf.json_format import ParseDict
from google.protobuf.message_factory import GetMessageClass

from bench.results import Benchmark, Measurement, at_most
from gossip_grpc import AsyncClient, Config, Node
from gossip_grpc.gen.gossip import v1
from gossip_grpc.gen.gossip.v1 import common_pb2

USUAL_JOB, USUAL_OTHERS = 10, 300
"""The items of each data type that a call concerns, and those that it does not."""

MAX_JOB_GROWTH, MAX_UNRELATED_GROWTH = 11, 1.5

WINDOW_SECONDS = 366 * 86_400

WHOLE_STORE = {"ClusterService.Backup", "ClusterService.Diagnose"}
"""The methods whose job is all data."""

NOT_MEASURED = {
    "ClusterService.Leave": "stops the node",
    "ClusterService.LeaveAfterHandover": "stops the node",
    "ClusterService.ForgetMember": "needs a dead member",
    "ClusterService.Join": "needs another cluster",
    "ClusterService.WaitForCopies": "needs another member",
    "PipelineService.Call": "carries other methods",
    "QueryService.Answer": "is part of the row of Ask",
}


class Cost(NamedTuple):
    lines: int
    milliseconds: float


def list_methods() -> dict[str, MethodDescriptor]:
    """Return the methods that clients may call, by a name such as `KeyValueService.Put`."""
    names = [module.name for module in pkgutil.iter_modules(v1.__path__) if module.name.endswith("_pb2")]
    files = [importlib.import_module(f"{v1.__name__}.{name}").DESCRIPTOR for name in names]
    methods = [method for file in files for service in file.services_by_name.values() for method in service.methods]
    return {
        f"{method.containing_service.name}.{method.name}": method
        for method in methods
        if method.GetOptions().Extensions[common_pb2.rule].right
    }


def _fill_fields(message: Descriptor, size: int, index: int = 0) -> dict[str, Any]:
    """Return the fields of a request about the data under `own/`. Its lists have `size` items."""
    keys = [f"own/{number}" for number in range(size)]
    samples: dict[str, Any] = {
        **dict.fromkeys(("key", "name", "topic"), f"own/{index}"),
        **{name: {"text": "v" * 100} for name in ("value", "payload")},
        **dict.fromkeys(("holder", "limiter_id", "service"), "own"),
        "address": "127.0.0.1",
        "amount": 1,
        "elements": [{"text": key} for key in keys],
        "keys": keys,
        "limit": 1_000,
        "port": 1,
        "prefix": "own/",
        "reason": "a benchmark",
        "scope": "DEREGISTER_SCOPE_ALL",
        "sequence": time.monotonic_ns(),
        "topics": ["own/*"],
        "window": f"{WINDOW_SECONDS}s",
        "ClusterServiceExplainMemberRequest.node_id": "a",
        "ClusterServicePingRequest.node_id": "a",
        "ClusterServiceSetTagsRequest.tags": {"role": str(time.monotonic_ns())},
        "HitReport.hits": [1] * size,
        "HitReport.window_milliseconds": 1000 * WINDOW_SECONDS,
        "HitReport.window_number": int(time.time() // WINDOW_SECONDS),
        "DiscoveryServiceRegisterRequest.ttl": "3600s",
        "EventServiceSubscribeRequest.start": "SUBSCRIPTION_START_RETAINED",
        "KeyValueServiceTouchRequest.ttl": "3600s",
        "LockServiceLockRequest.ttl": "60s",
        "LockServiceLockRequest.value": "v",
        "SetServiceAddEphemeralRequest.ttl": "3600s",
    }
    found: dict[str, Any] = {}
    for field in message.fields:
        if field.message_type and field.name in ("entries", "puts"):
            found[field.name] = [_fill_fields(field.message_type, 1, number) for number in range(size)]
        elif field.message_type and field.name == "reports":
            found[field.name] = [_fill_fields(field.message_type, size)]
        elif field.message_type and field.name == "registration":
            found[field.name] = _fill_fields(field.message_type, size)
        elif (value := samples.get(f"{message.name}.{field.name}", samples.get(field.name))) is not None:
            found[field.name] = value
    return found


async def _call(channel: grpc.aio.Channel, method: MethodDescriptor, request: Any) -> Any:
    """Make a call. An endless stream is read up to the end of its snapshot, or else to its first response."""
    kind = f"{'stream' if method.client_streaming else 'unary'}_{'stream' if method.server_streaming else 'unary'}"
    call = getattr(channel, kind)(
        f"/{method.containing_service.full_name}/{method.name}",
        type(request).SerializeToString,
        GetMessageClass(method.output_type).FromString,
    )(iter([request]) if method.client_streaming else request, timeout=60)
    if not method.server_streaming:
        return await call
    field = method.output_type.fields_by_name.get("kind")
    kinds = field.enum_type.values if field and field.enum_type else ()
    current = [value.number for value in kinds if value.name.endswith("_CURRENT")]
    async for response in call:
        if method.name not in ("Ask", "Backup", "Diagnose") and (not current or response.kind in current):
            call.cancel()
            break
    return None


async def _write_data(node: Node, owner: str, size: int, services: Sequence[str]) -> None:
    """Give an owner `size` items of the data type of each service."""
    keys = [f"{owner}/{number}" for number in range(size)]
    if {"KeyValueService", "HistoryService"} & set(services):
        await node.kv.put_many(dict.fromkeys(keys, "old"))
    for number, key in enumerate(keys):
        if "CounterService" in services:
            await node.counter.add(key, durability="memory")
            await node.counter.add(key, window=WINDOW_SECONDS, durability="memory")
        if "SetService" in services:
            await node.set.add(keys[0], key, durability="memory")
            await node.set.add(key, keys[0], durability="memory")
        if "DiscoveryService" in services:
            await node.renew(
                owner if owner == "own" else f"{owner}{number // 10}", number + 1, address="127.0.0.1", ttl=3600
            )
        if "EventService" in services:
            await node.event.publish(key, "payload")
    await node.kv.put("flush", "so that no measured call saves these writes")


async def _count_lines(call: Callable[[], Any]) -> int:
    lines, previous = 0, sys.gettrace()

    def trace(_frame: object, event: str, _argument: object) -> Any:
        nonlocal lines
        lines += event == "line"
        return trace

    sys.settrace(trace)
    try:
        await call()
    finally:
        sys.settrace(previous)
    return lines


async def measure_costs(size: int, others: int, runs: int) -> dict[str, Cost]:
    """Return the lowest cost of each method, because timers add their work to some calls."""
    methods = {name: method for name, method in list_methods().items() if name not in NOT_MEASURED}
    services = sorted({method.containing_service.name for method in methods.values()})
    costs = {}
    with tempfile.TemporaryDirectory() as directory:
        free = "127.0.0.1:0"
        config = Config(node_id="a", peer_listen=free, client_listen=free, data_dir=directory, history_prefixes=("*",))
        async with Node(config) as node, grpc.aio.insecure_channel(node.client_address) as channel:

            def prepare(name: str, /, **fields: Any) -> Callable[[], Any]:
                method = methods[name]
                request = ParseDict(
                    _fill_fields(method.input_type, size) | fields, GetMessageClass(method.input_type)()
                )
                return lambda: _call(channel, method, request)

            async def restore_and_prepare(name: str) -> Callable[[], Any]:
                service, _, method = name.partition(".")
                if method.startswith(("Delete", "Remove", "Reset", "Deregister")) or name == "KeyValueService.List":
                    await _write_data(node, "own", size, [service])
                if method == "Heartbeat":
                    instance = {"service": "beating", "address": "127.0.0.1", "port": 1}
                    checked = instance | {"check": {"heartbeat": "3600s"}}
                    await prepare("DiscoveryService.Register", registration=checked, ttl="0s", is_permanent=True)()
                    return prepare(name, **instance)
                if method == "Unlock":
                    hold = {"name": "own/released", "holder": str(time.monotonic_ns())}  # each hold needs a new ID
                    return prepare(name, **hold, token=(await prepare("LockService.Lock", **hold)()).hold.token)
                return prepare(name)

            await node.wait_ready()
            for owner, count in ("other", others), ("own", size):
                await _write_data(node, owner, count, services)
                for number in range(count // 10):
                    await prepare("LockService.Lock", name=f"{owner}/held{number}")()
            async with AsyncClient(node.client_address) as client, client.query.respond("own/0", lambda _: "answer"):
                # Reads come first, so that they find the data as it was written.
                for name in sorted(methods, key=lambda name: _is_write(methods[name])):
                    samples = []
                    for _ in range(runs):
                        lines = await _count_lines(await restore_and_prepare(name))
                        call, begun = await restore_and_prepare(name), time.process_time()
                        await call()
                        samples.append((lines, 1000 * (time.process_time() - begun)))
                    costs[name] = Cost(min(lines for lines, _ in samples), min(took for _, took in samples))
    return costs


def _is_write(method: MethodDescriptor) -> bool:
    return bool(method.GetOptions().Extensions[common_pb2.rule].retry != common_pb2.RETRY_READ_ONLY)


async def measure_growth(runs: int) -> list[Measurement]:
    usual = await measure_costs(USUAL_JOB, USUAL_OTHERS, runs)
    larger = await measure_costs(10 * USUAL_JOB, USUAL_OTHERS, runs)
    crowded = await measure_costs(USUAL_JOB, 10 * USUAL_OTHERS, runs)
    rows = []
    for name, cost in sorted(usual.items()):
        rows.append(Measurement(name, "lines", [cost.lines], note=f"{cost.milliseconds:.2f} ms", who="usual"))
        for who, grown, limit in (
            ("ten times the job", larger[name], MAX_JOB_GROWTH),
            (
                "ten times the other data",
                crowded[name],
                MAX_JOB_GROWTH if name in WHOLE_STORE else MAX_UNRELATED_GROWTH,
            ),
        ):
            note = f"{grown.milliseconds:.2f} ms"
            rows.append(Measurement(name, "x", [grown.lines / cost.lines], at_most(limit), note, who=who))
    return rows


BENCHMARK = Benchmark(
    "methods",
    "every method of the API with a larger job, and beside more data",
    lambda runs: asyncio.run(measure_growth(runs)),
)
