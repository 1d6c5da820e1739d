"""Unary calls of a stock gRPC client to three nodes with disks, beside etcd and the floor.

The *floor* is three empty grpc.aio processes (empty_server.py), which shows how much of a call's cost is gRPC's. All
clusters run at once and take turns, so that a change in the machine's speed affects them alike.
"""

import asyncio
import base64
import contextlib
import json
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

from bench import processes
from bench.children import find_free_port, run_process, run_worker
from bench.cluster import Cluster
from bench.peers import programs, servers
from bench.results import Benchmark, Measurement, at_least, divide_by_median
from gossip_grpc.gen.gossip.v1 import common_pb2, counter_pb2, kv_pb2
from gossip_grpc.node.embedding.node import run_loop

OURS, ETCD, FLOOR = "gossip-grpc", "etcd", "floor"

KEYS = 50
SLICE_SECONDS = 0.6
SETTLE_SECONDS = 0.05
"""The pause after a slice, in which the replicas finish their work."""

LONE_PAUSE = 0.01
"""Seconds between two lone calls, so that they share no commit or frame."""


class Case(NamedTuple):
    """One kind of load. A `pause` follows each call."""

    name: str
    operation: str
    callers: int = 32
    keys: int = KEYS
    pause: float = 0.0
    is_secure: bool = False
    seconds: float = SLICE_SECONDS


PUTS = Case("puts, 32 callers", "put")
GETS = Case("gets, 32 callers", "get")
INCREMENTS = Case("increments, 32 callers", "add")
ONE_COUNTER = Case("increments of one counter, 32 callers", "add", keys=1)
RATE_CASES = (
    Case("puts, 1 caller", "put", 1),
    Case("puts, 2 callers", "put", 2),
    Case("puts, 4 callers", "put", 4),
    PUTS,
    Case("puts with TLS and tokens, 32 callers", "put", is_secure=True),
    INCREMENTS,
    ONE_COUNTER,
    Case("increments with TLS and tokens, 32 callers", "add", is_secure=True),
    GETS,
    Case("gets with TLS and tokens, 32 callers", "get", is_secure=True),
)
LONE_CASES = (Case("a lone put", "put", 1, pause=LONE_PAUSE), Case("a lone get", "get", 1, pause=LONE_PAUSE))
CPU_CASES = (PUTS, INCREMENTS, ONE_COUNTER, GETS, *LONE_CASES)

MIN_RATIOS_TO_ETCD = {PUTS: 1.1, GETS: 1.4, INCREMENTS: 0.8}
"""The targets, which refer to etcd 3.4."""


class System(NamedTuple):
    """A running cluster. The first process is the one that is called."""

    name: str
    server: servers.Server
    ca: str = ""
    token: str = ""


class Sample(NamedTuple):
    """One slice: its calls per second, and the CPU seconds per call of all processes that work on a call."""

    rate: float
    cpu: float


def _encode_etcd_request(operation: str, key: str) -> tuple[str, bytes]:
    """Reads are serializable, and so local like ours. A put stands in for an increment."""
    key_field = b"\x0a" + bytes([len(key)]) + key.encode()
    if operation == "get":
        return "/etcdserverpb.KV/Range", key_field + b"\x38\x01"
    return "/etcdserverpb.KV/Put", key_field + b"\x12" + bytes([len(servers.VALUE)]) + servers.VALUE.encode()


def _encode_request(operation: str, key: str) -> tuple[str, bytes]:
    if operation == "get":
        return "/gossip.v1.KeyValueService/Get", kv_pb2.KeyValueServiceGetRequest(key=key).SerializeToString()
    if operation == "list":
        return "/gossip.v1.KeyValueService/List", kv_pb2.KeyValueServiceListRequest(page_size=1000).SerializeToString()
    if operation == "add":
        return "/gossip.v1.CounterService/Add", counter_pb2.CounterServiceAddRequest(
            key=key, amount=1
        ).SerializeToString()
    put = kv_pb2.KeyValueServicePutRequest(key=key, value=common_pb2.Value(text=servers.VALUE))
    return "/gossip.v1.KeyValueService/Put", put.SerializeToString()


def _describe_job(system: System, case: Case) -> str:
    """Return the input line for the Go program."""
    encode = _encode_etcd_request if system.name == ETCD else _encode_request
    calls = [encode(case.operation, f"key/{number}") for number in range(case.keys)]
    has_request_id = case.operation == "add" and system.name != ETCD
    job = {
        "Address": system.server.address,
        "CA": system.ca,
        "Token": system.token,
        "Method": calls[0][0],
        "Requests": [base64.b64encode(request).decode() for _, request in calls],
        "RequestIDField": counter_pb2.CounterServiceAddRequest.REQUEST_ID_FIELD_NUMBER * has_request_id,
        "Callers": case.callers,
        "Seconds": case.seconds,
        "Pause": case.pause,
    }
    return json.dumps(job)


async def run_slice(caller: subprocess.Popen[str], system: System, case: Case) -> Sample:
    if caller.stdout is None:
        raise RuntimeError("the caller has no pipes")
    pids = system.server.pids[: 1 if case.operation == "get" else None]
    before = sum(map(processes.cpu_seconds, pids))
    print(_describe_job(system, case), file=caller.stdin, flush=True)
    calls, seconds = map(float, (await asyncio.to_thread(caller.stdout.readline)).split())
    await asyncio.sleep(SETTLE_SECONDS)
    return Sample(calls / seconds, (sum(map(processes.cpu_seconds, pids)) - before) / calls)


def _run_command(*arguments: str) -> str:
    command = [sys.executable, "-m", "gossip_grpc", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def _create_credentials(directory: Path) -> tuple[dict[str, object], str, str]:
    """Return the settings of nodes that require TLS and tokens, the path of their CA certificate, and a token."""
    key, access, ca = directory / "cluster.key", directory / "access.toml", directory / "ca.crt"
    key.touch(0o600)
    key.write_text(_run_command("key", "new"))
    ca.write_text(_run_command("key", "ca", "--cluster-key-file", str(key)))
    token = _run_command("token", "new", "--role", "write", "--name", "bench", "--access-file", str(access))
    return {"cluster_key_file": key, "access_file": access}, str(ca), token.strip()


@contextlib.asynccontextmanager
async def _start_systems() -> AsyncIterator[list[System]]:
    async with contextlib.AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gossip-bench-")))
        etcd = System(ETCD, await stack.enter_async_context(servers.etcd_leader()))
        address, program = f"127.0.0.1:{find_free_port()}", (sys.executable, "-m", "bench.empty_server")
        roles = (address, str(directory / "floor")), (address,), (address,)
        pids = [stack.enter_context(run_process(*program, *arguments)) for arguments in roles]
        systems: list[System] = []
        for security, ca, token in (({}, "", ""), _create_credentials(directory)):
            settings = {"data_dir": directory / f"{len(systems)}-{{node_id}}", **security}
            nodes = (await stack.enter_async_context(Cluster(servers.NODES, settings))).nodes
            systems.append(
                System(OURS, servers.Server(nodes[0].client_address, [node.pid for node in nodes]), ca, token)
            )
        yield [*systems, etcd, System(FLOOR, servers.Server(address, pids))]


async def _collect_samples(runs: int) -> dict[Case, dict[str, list[Sample]]]:
    samples: dict[Case, dict[str, list[Sample]]] = defaultdict(lambda: defaultdict(list))
    with contextlib.ExitStack() as stack:
        program = await asyncio.to_thread(programs.calls)
        async with _start_systems() as systems:
            caller = stack.enter_context(run_worker([program]))
            for system in systems * 2:  # connects, creates the keys, and forms the broadcast trees
                await run_slice(caller, system, PUTS)
            for case in (*RATE_CASES, *LONE_CASES) * runs:
                for system in systems:
                    if case.is_secure == bool(system.ca):
                        samples[case][system.name].append(await run_slice(caller, system, case))
    return samples


def run(runs: int) -> list[Measurement]:
    try:
        samples = run_loop(_collect_samples(runs))
    except programs.Missing as missing:
        print(f"calls is skipped: {missing}", file=sys.stderr)
        return []
    lines = [
        Measurement(case.name, "calls/s", [sample.rate for sample in slices], who=name)
        for case in RATE_CASES
        for name, slices in samples[case].items()
    ]
    for case, least in MIN_RATIOS_TO_ETCD.items():
        for name, slices in samples[case].items():
            ratios = divide_by_median((own.rate for own in slices), (etcd.rate for etcd in samples[case][ETCD]))
            target = at_least(least) if name == OURS else None
            lines.append(Measurement(f"{case.name}: rate", "x etcd", ratios, target, who=name))
    for case in CPU_CASES:
        for name, slices in samples[case].items():
            ratios = divide_by_median((own.cpu for own in slices), (floor.cpu for floor in samples[case][FLOOR]))
            lines.append(Measurement(f"{case.name}: CPU time", "x floor", ratios, who=name))
    return lines


BENCHMARK = Benchmark("calls", "unary calls of a stock gRPC client, beside etcd and an empty grpc.aio server", run)
