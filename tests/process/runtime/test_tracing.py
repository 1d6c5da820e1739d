"""Traces: one follows a write from its client to every node that takes it."""

import asyncio
import socket
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from typing import Any

import grpc.aio
import pytest

from gossip_grpc import AsyncClient, Client, KeyNotFoundError, Node
from gossip_grpc.core.messages import Records
from gossip_grpc.core.model.records import Dot, Record
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.peers import stamps
from gossip_grpc.node.peers.stamps import Stamps
from gossip_grpc.node.wire import links as wire
from gossip_grpc.node.wire.links import Stamp
from tests.conftest import IN_CI
from tests.node.web.test_http import ask
from tests.support.nodes import agree, config, silence, until
from tests.support.processes import DEADLINE, NodeProcess
from tests.support.samples import A, register

GET, PUT = "gossip.v1.KeyValueService/Get", "gossip.v1.KeyValueService/Put"

PATIENT = (
    sys.executable,
    "-c",
    (
        "import sys; from gossip_grpc import cli; import gossip_grpc.node.spans as tracing; "
        f"tracing.SPAN_FLUSH_TIMEOUT = {DEADLINE}; del sys.argv[:3]; cli.main()"
    ),
)
"""Before the command of a node: it waits for its last spans however slow the machine is."""


@pytest.fixture(scope="session")
def exporter() -> Iterator[Any]:
    """OpenTelemetry's own exporter for tests. A process can set only one provider."""
    if find_spec("opentelemetry.sdk") is None:
        assert not IN_CI, "opentelemetry-sdk is missing, and CI=true does not allow a test to be skipped"
        pytest.skip("opentelemetry-sdk is missing")
    from opentelemetry import trace  # noqa: PLC0415  it may be missing
    from opentelemetry.sdk.trace import TracerProvider  # noqa: PLC0415
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor  # noqa: PLC0415
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter  # noqa: PLC0415

    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    yield exporter
    provider.shutdown()


@pytest.fixture
def recorded(exporter: Any) -> Any:
    """The spans of this test, whichever tests its process has run before."""
    exporter.clear()
    return exporter


async def only_links(*nodes: Node) -> None:
    """Let writes travel on links alone. A round may overtake a link, and carries neither stamp nor span."""
    await until(lambda: all(len(node.driver.protocol.links.open) == len(nodes) - 1 for node in nodes))
    await agree(*nodes)
    await silence(*nodes)


async def put_traced(http_address: str, **more: str) -> None:
    """Write over HTTP, as a part of a trace."""
    headers = {"content-type": "application/json", "traceparent": f"00-{'a' * 32}-{'b' * 16}-01", **more}
    await ask(http_address, f"/{PUT}", method="POST", body=b'{"key": "k", "value": {"text": "v"}}', headers=headers)


def ways(spans: Any) -> dict[str, list[str]]:
    """For each node that took a write: who had it before, back to the client."""
    by_id = {span.context.span_id: span for span in spans}
    assert len({span.context.trace_id for span in spans}) == 1
    found = {}
    for span in spans:
        if span.name == "take a write":
            way, before = [], span
            while before.parent is not None:
                before = by_id[before.parent.span_id]
                way.append(before.attributes.get("gossip.node", "client"))
            found[span.attributes["gossip.node"]] = way
    return found


async def test_a_trace_leads_from_the_client_over_the_links_to_all_nodes(recorded: Any) -> None:
    async with (
        Node(config(tracing="on", http_listen="")) as a,
        Node(config(node_id="b", tracing="on", http_listen="", join=(a.peer_address,))) as b,
        Node(config(node_id="c", tracing="on", http_listen="", join=(a.peer_address,))) as c,
    ):
        await only_links(a, b, c)
        await a.kv.put("before", "no trace follows it")
        assert recorded.get_finished_spans() == ()
        async with AsyncClient(a.client_address, tracing=True) as client:
            await client.kv.put("k", "v")
        await until(lambda: len(recorded.get_finished_spans()) == 4)
        spans = recorded.get_finished_spans()
        found = ways(spans)
        assert sorted(found) == ["b", "c"]
        assert all(way[-2:] == ["a", "client"] for way in found.values())
        assert sorted(span.kind.name for span in spans if span.name == PUT) == ["CLIENT", "SERVER"]

        recorded.clear()

        def block() -> None:
            with Client(a.client_address, tracing=True) as client:
                client.kv.put("k", "w")

        await asyncio.to_thread(block)
        await until(lambda: len(recorded.get_finished_spans()) == 4)
        assert sorted(ways(recorded.get_finished_spans())) == ["b", "c"]


async def test_spans_follow_the_rpc_semantic_conventions(recorded: Any) -> None:
    from opentelemetry.semconv.attributes import error_attributes, rpc_attributes  # noqa: PLC0415  it may be missing
    from opentelemetry.trace import StatusCode  # noqa: PLC0415

    known = {str(value) for module in (rpc_attributes, error_attributes) for value in vars(module).values()}
    async with Node(config(tracing="on", http_listen="")) as a:
        async with AsyncClient(a.client_address, tracing=True) as client:
            with pytest.raises(KeyNotFoundError):
                await client.kv.get("none")
        await until(lambda: len(recorded.get_finished_spans()) == 2)
        spans = {span.kind.name: span for span in recorded.get_finished_spans()}
        called = {"rpc.system.name": "grpc", "rpc.method": GET, "rpc.status_code": "NOT_FOUND"}
        host, _, port = a.client_address.rpartition(":")
        assert spans["SERVER"].attributes == {**called, "gossip.node": "a"}
        own = {"error.type": "NOT_FOUND", "server.address": host, "server.port": int(port)}
        assert spans["CLIENT"].attributes == {**called, **own}
        assert {*called, "error.type"} <= known
        # A key that does not exist is no fault of the node.
        assert spans["SERVER"].status.status_code is StatusCode.UNSET
        assert spans["CLIENT"].status.status_code is StatusCode.ERROR


async def test_tracestate_travels_with_a_write_to_all_nodes(recorded: Any) -> None:
    async with (
        Node(config(tracing="on")) as a,
        Node(config(node_id="b", tracing="on", http_listen="", join=(a.peer_address,))) as b,
    ):
        await only_links(a, b)
        await put_traced(a.http_address, tracestate="vendor=x,other=y")
        await until(lambda: len(recorded.get_finished_spans()) == 2)
        states = [span.context.trace_state.to_header() for span in recorded.get_finished_spans()]
        assert states == ["vendor=x,other=y"] * 2


@pytest.mark.real
@pytest.mark.usefixtures("recorded")
async def test_a_standalone_node_exports_its_spans_to_a_collector() -> None:
    from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as otlp  # noqa: PLC0415  it may be missing

    taken: asyncio.Queue[Any] = asyncio.Queue()

    async def export(request: Any, _: object) -> Any:
        await taken.put(request)
        return otlp.ExportTraceServiceResponse()

    collector = grpc.aio.server()
    handler = grpc.unary_unary_rpc_method_handler(
        export, otlp.ExportTraceServiceRequest.FromString, otlp.ExportTraceServiceResponse.SerializeToString
    )
    service = "opentelemetry.proto.collector.trace.v1.TraceService"
    collector.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, {"Export": handler}),))
    port = collector.add_insecure_port("127.0.0.1:0")
    await collector.start()
    env = {"GOSSIP_TRACING": "on", "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{port}"}
    node = await NodeProcess.start("--node-id", "a", "--http-listen", "127.0.0.1:0", env=env, command=PATIENT)
    try:
        await put_traced((await node.wait_for_log("node started"))["http_address"])
        node.terminate()
        async with asyncio.timeout(DEADLINE):
            [resource] = (await taken.get()).resource_spans
        assert await node.wait() == 0
        facts = {fact.key: fact.value.string_value for fact in resource.resource.attributes}
        assert (facts["service.name"], facts["service.instance.id"]) == ("gossip-grpc", "a")
        [span] = resource.scope_spans[0].spans
        assert (span.name, span.trace_id.hex()) == (PUT, "a" * 32)
    finally:
        await node.close()
        await collector.stop(None)


@pytest.mark.long
@pytest.mark.usefixtures("recorded")
async def test_an_unresponsive_collector_does_not_block_shutdown() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        env = {
            "GOSSIP_TRACING": "on",
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{silent.getsockname()[1]}",
            "OTEL_EXPORTER_OTLP_TIMEOUT": "3600",
        }
        node = await NodeProcess.start("--http-listen", "127.0.0.1:0", env=env)
        try:
            await put_traced((await node.wait_for_log("node started"))["http_address"])
            node.terminate()
            assert await node.wait() == 0
        finally:
            await node.close()


@pytest.mark.long
@pytest.mark.usefixtures("recorded")
async def test_otel_variables_override_the_resource_attributes_of_a_node() -> None:
    if find_spec("opentelemetry.exporter.otlp.proto.http") is None:
        assert not IN_CI, "opentelemetry-exporter-otlp-proto-http is missing, and CI=true allows no test to be skipped"
        pytest.skip("opentelemetry-exporter-otlp-proto-http is missing")
    from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as otlp  # noqa: PLC0415  it may be missing

    taken: asyncio.Queue[bytes] = asyncio.Queue()

    async def collect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        await taken.put(await reader.readexactly(int(head.split(b"content-length: ")[1].split(b"\r\n")[0])))
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
        writer.close()

    collector = await asyncio.start_server(collect, "127.0.0.1", 0)
    env = {
        "GOSSIP_TRACING": "on",
        "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf",
        "OTEL_EXPORTER_OTLP_ENDPOINT": "http://{}:{}".format(*collector.sockets[0].getsockname()),
        "OTEL_RESOURCE_ATTRIBUTES": "service.name=mine,service.instance.id=first",
    }
    node = await NodeProcess.start("--node-id", "a", "--http-listen", "127.0.0.1:0", env=env, command=PATIENT)
    try:
        await put_traced((await node.wait_for_log("node started"))["http_address"])
        node.terminate()
        async with asyncio.timeout(DEADLINE):
            [resource] = otlp.ExportTraceServiceRequest.FromString(await taken.get()).resource_spans
        facts = {fact.key: fact.value.string_value for fact in resource.resource.attributes}
        assert (facts["service.name"], facts["service.instance.id"]) == ("mine", "first")
    finally:
        await node.close()
        collector.close()


def record(sequence: int) -> Record:
    return register(f"k{sequence}", "v", A, sequence)


def test_one_write_per_second_is_stamped_and_its_latency_measured_once(monkeypatch: pytest.MonkeyPatch) -> None:
    writer, reader = Stamps(lambda *_: True, None), Stamps(lambda *_: False, None)
    writer.on_local_write(*record(1).dot)
    writer.on_local_write(*record(2).dot)
    assert writer.for_records([record(2)]) == []
    [stamp] = writer.for_records([record(1), record(2)])
    seen: list[tuple[str, float]] = []
    reader.on_receive([stamp], "b")  # nobody measures
    reader.on_latency = lambda name, seconds: seen.append((name, seconds))
    reader.on_receive([stamp, stamp._replace(dot=record(3).dot, at=stamp.at + 1000)], "b")
    assert seen == [("a", 0.0)]  # the clock of its writer is ahead
    assert reader.for_records([record(1)]) == [stamp]
    monkeypatch.setattr(stamps, "MAX_STAMPS", 2)
    reader.on_receive([stamp._replace(dot=record(4).dot)], "b")
    assert reader.for_records([record(1), record(3)]) == [stamp._replace(dot=record(3).dot, at=stamp.at + 1000)]


def test_a_node_that_has_a_write_already_measures_nothing() -> None:
    reader = Stamps(lambda *_: True, None)
    reader.on_latency = lambda *_: pytest.fail("it came by another way before")
    reader.on_receive([Stamp(Dot(A, 1), 0.0)], "b")
    assert reader.for_records([record(1)]) == []


async def test_propagation_latency_is_labelled_with_the_zone_of_the_writer() -> None:
    async with Node(config(zone="east")) as a, Node(config(node_id="b", join=(a.peer_address,))) as b:
        await only_links(a, b)
        await a.kv.put("k", "v")
        await until(lambda: b.engine.store.registers.get("k") is not None)
        text = (await ask(b.http_address, "/metrics")).text
        assert 'gossip_write_arrival_seconds_count{zone="east"} 1.0' in text


def test_a_frame_carries_the_stamps_of_its_records() -> None:
    stamp = Stamp(Dot(A, 1), 1_700_000_000.25, "00-1-2-01", "vendor=x")
    [raw] = wire.encode_message(Records([record(1)]), 1000, [stamp])
    [frame] = peer_pb2.LinkRequest.FromString(raw).frames
    assert wire.decode_stamps(frame) == [stamp]
    assert wire.decode_frame(frame) == Records([record(1)])
