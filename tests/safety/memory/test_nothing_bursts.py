"""One client, and then many, send each call at its largest to a full node. It refuses, lives, and serves the others."""

import asyncio
import os
from collections import Counter
from contextlib import suppress

import pytest
import pytest_asyncio

from gossip_grpc import ResourceExhaustedError
from gossip_grpc.common.platforms.file_limit import raise_file_limit
from gossip_grpc.node.memory_budget import MIN_LONE_BYTES, divide_memory
from gossip_grpc.node.server.fairness.clients import REQUEST_COPIES
from gossip_grpc.node.server.methods import MAX_DATA_REQUEST_BYTES
from gossip_grpc.node.server.transport.buffers import fit_request_bytes
from tests.safety.cases import Case
from tests.safety.memory.callers import (
    REFUSALS,
    Addresses,
    Ending,
    Load,
    list_senders,
    request_once,
    send_grpc,
    send_json,
    send_pipelined,
)
from tests.safety.memory.rows import LARGEST_VALUE, LISTED_PREFIX, ROWS, STORED_KEY, STORED_PREFIX, HttpRequest
from tests.support.engines import ENGINES
from tests.support.processes import NodeProcess
from tests.support.tiny_items import list_repeated_paths

pytestmark = [pytest.mark.soak, pytest.mark.asyncio(loop_scope="module")]

LIMIT = int(os.environ.get("SAFETY_MEBIBYTES", "256")) << 20

GRPC_CALLS, HTTP_CALLS, LARGEST_CALLS, CLIENTS = 12_000, 2_500, 48, 16
"""Each is more than fits into the node. Calls that end by themselves need fewer to fill its queue."""

PATIENCE = 4.0

ADMITTED_BYTES = MIN_LONE_BYTES // REQUEST_COPIES
"""The largest request that even a full node decodes."""


async def fill(node):
    """Give the node large values, the largest listing, instances, and then as many small keys as it takes."""
    async with node.client() as client:
        for number in range(LIMIT // LARGEST_VALUE // 3):
            await client.kv.put(f"{STORED_KEY[:-1]}{number}", bytes(LARGEST_VALUE), timeout=60)
        await client.kv.put_many({f"{LISTED_PREFIX}{number}": bytes(2_000) for number in range(3_700)}, timeout=60)
        for number in range(100):
            await request_once(node.addresses.http, ROWS["PUT /v1/agent/service/register"].build(f"s{number}", True))
        with suppress(ResourceExhaustedError):
            for batch in range(LIMIT):
                entries = {f"{STORED_PREFIX}small/{batch}/{number}": bytes(2_000) for number in range(400)}
                await client.kv.put_many(entries, timeout=60)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def find_node(tmp_path_factory):
    """Keeps a full node for each engine. `ulimit -d` raises MemoryError where a container would be killed."""
    nodes = {}

    async def find(engine):
        if engine in nodes and has_failed(nodes[engine]):
            await nodes.pop(engine).close()
        if engine not in nodes:
            flags = f"--data-dir={tmp_path_factory.mktemp(engine)}", "--log-format=json"
            cap = "prlimit", f"--data={LIMIT}", f"--stack={1 << 20}", "--core=0"
            node = nodes[engine] = await NodeProcess.start(
                *flags, "--http-listen=127.0.0.1:0", command=cap, env={"GOSSIP_CLIENT_ENGINE": engine}
            )
            node.addresses = Addresses(node.client_address, (await node.wait_for_log("node started"))["http_address"])
            await fill(node)
        return nodes[engine]

    raise_file_limit()
    yield find
    for node in nodes.values():
        await node.close()


def has_failed(node):
    return node.process.returncode is not None or "MemoryError" in f"{node.log}{node.other}"


async def ask_as_bystander(node, statuses):
    """Probe and delete until cancelled."""
    while True:
        for request in HttpRequest("GET", "/livez"), HttpRequest("DELETE", "/v1/kv/absent"):
            try:
                statuses[request.method, (await request_once(node.addresses.http, request))[0]] += 1
            except OSError, ValueError:
                statuses[request.method, "no response"] += 1
        await asyncio.sleep(0.5)


def is_lasting(row):
    return row.label.endswith(" wait") or (row.method is not None and row.method.server_streaming)


def list_loads(engine, row, send):
    """The clients of a read never take its response, because that is what it costs the node most."""
    most = (GRPC_CALLS if send in (send_grpc, send_pipelined) else HTTP_CALLS) // (1 if is_lasting(row) else 4)
    is_read = row.label.startswith("GET") or is_lasting(row) or (row.method and not Case(row.label).is_write)
    never_ends = row.label.endswith((".Watch", ".Subscribe", ".Lock wait")) and send is not send_pipelined
    max_bytes = MAX_DATA_REQUEST_BYTES
    if engine == "grpcio":
        max_bytes = fit_request_bytes(max_bytes, divide_memory(LIMIT))
    if row.method is not None and send is not send_json:
        for path in list_repeated_paths(row.method.input_type):
            if path[0].name != "session" or row.label == "KeyValueService.Put":  # which is the same in each request
                yield Load(row, ["tiny"], is_largest=True, patience=PATIENCE, max_bytes=ADMITTED_BYTES, tiny_items=path)
    for clients in 1, CLIENTS:
        for count, is_largest in (max(int(most * row.share), 1), False), (LARGEST_CALLS, True):
            names = ["busy" if row.needs.endswith("Lock") else f"n{number}" for number in range(count)]
            ending = Ending.RESET if is_read else Ending.NORMAL
            yield Load(row, names, ending, is_largest, clients, PATIENCE, never_ends and not is_largest, max_bytes)


@pytest.mark.parametrize(
    ("engine", "row"),
    [(engine, row) for engine in ENGINES for row in ROWS.values() if list_senders(row, engine)],
    ids=str,
)
async def test_nothing_bursts(find_node, engine, row):
    node, statuses = await find_node(engine), Counter()
    bystander = asyncio.create_task(ask_as_bystander(node, statuses))
    try:
        for send in list_senders(row, engine):
            for load in list_loads(engine, row, send):
                if row.needs.endswith("Lock"):
                    await send_grpc(node.addresses, Load(ROWS[row.needs], ["busy"]))
                outcomes = await send(node.addresses, load)
                described = f"{send.__name__}, {len(load.names)} calls of {load.clients} clients: {dict(outcomes)}"
                print(described, measure_memory(node))  # noqa: T201  for `pytest -s`
                assert not has_failed(node), (described, node.log[-1], node.other[-5:])
                assert not load.must_overflow or outcomes.keys() & REFUSALS, described
                assert not [line for line in node.log if line.get("level") in ("error", "critical")], described
    finally:
        bystander.cancel()
    assert statuses.keys() == {("GET", 200), ("DELETE", 200)}, statuses


def measure_memory(node):
    """Return the process's size and peak, for `pytest -s`."""
    with suppress(OSError), open(f"/proc/{node.process.pid}/status", encoding="ascii") as status:  # noqa: PTH123
        return [" ".join(line.split()) for line in status if line.startswith(("VmData", "VmHWM"))]
