"""An invalid JSON request is rejected quickly, with the name of the field and the expected form."""

import json
import tracemalloc

import pytest

from gossip_grpc import Node
from gossip_grpc.core.model.limits import MAX_BATCH
from gossip_grpc.gen.gossip.v1 import kv_pb2, set_pb2
from gossip_grpc.node.web.requests import from_json
from tests.node.web.test_calls import KV, call

HUGE = "1" + "0" * 400


@pytest.mark.parametrize(
    ("method", "fields", "field", "expected"),
    [
        ("KeyValueService/Put", '"value": "hello"', "value", 'is "hello"; expected {"text": "..."} or {"'),
        ("KeyValueService/Put", '"value": 5', "value", 'expected {"text"'),
        ("KeyValueService/Put", '"value": {"text": 5}', "value.text", "expected a string"),
        ("KeyValueService/Put", '"session": "token"', "session", "expected an object with the fields"),
        ("KeyValueService/Put", '"nodeBound": "maybe"', "nodeBound", "expected true or false"),
        ("KeyValueService/Put", '"durability": 1e999', "durability", "expected one of"),
        *(
            ("KeyValueService/Put", f'"ttl": {ttl}', "ttl", "seconds, optionally with a unit")
            for ttl in (HUGE, f'"{HUGE}s"', "9" * 5000, "NaN", "1e300", "true", "[5]", '{"seconds": 5}')
        ),
        ("CounterService/Add", f'"amount": {HUGE}', "amount", "is out of range; expected an integer from"),
        ("CounterService/Add", '"amount": "five"', "amount", "expected an integer from"),
        ("SetService/Add", '"elements": "red"', "elements", "expected a list"),
        ("SetService/Add", '"elements": [{"text": "a"}, "b"]', "elements[1]", 'expected {"text"'),
        ("SetService/Add", f'"elements": {json.dumps([{"text": "a"}] * 1001)}', "elements", "at most 1000"),
        ("ClusterService/SetTags", '"tags": ["a=b"]', "tags", "expected an object"),
    ],
    ids=lambda text: text[:30],
)
async def test_an_error_names_the_field_and_its_form(
    node: Node, method: str, fields: str, field: str, expected: str
) -> None:
    response = await call(node, f"/gossip.v1.{method}", f"{{{fields}}}".encode())
    error = json.loads(response.text)
    assert response.status == 400
    assert error["message"].startswith(f"{field} ")
    assert expected in error["message"]
    assert error["details"][1]["debug"]["fieldViolations"][0]["field"] == field


@pytest.mark.long
@pytest.mark.parametrize("item", [b'{"text":"a"}', b"[]"])
def test_a_huge_list_is_rejected_before_it_is_parsed(item: bytes) -> None:
    raw = b'{"key": "a", "elements": [' + b",".join([item] * 800_000) + b"]}"
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match="elements has too many items; send at most 1000"):
            from_json(set_pb2.SetServiceAddRequest, raw, is_strict=True)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_a_full_batch_is_accepted_even_if_its_values_contain_json() -> None:
    entry = {"key": "k", "value": {"text": json.dumps(["a"] * 20)}, "ttl": "5s", "nodeBound": False}
    raw = json.dumps({"entries": [entry] * MAX_BATCH}).encode()
    request = from_json(kv_pb2.KeyValueServicePutManyRequest, raw, is_strict=True)
    assert isinstance(request, kv_pb2.KeyValueServicePutManyRequest)
    assert len(request.entries) == MAX_BATCH


async def test_an_unknown_field_is_rejected_in_every_form_of_json(node: Node) -> None:
    request = {"key": "a", "value": {"text": "b"}}
    assert "the nearest is 'ttl'" in (await call(node, f"{KV}/Put", request | {"TTL": "5s"})).text
    assert (await call(node, f"{KV}/Put", request | {"é\r\n": 1})).status == 400
    for wrong in {"ex": 30}, {"ifAbsent": True}, {"overwrite": False}, {"durability": "DISC"}, {"durability": 99}:
        assert (await call(node, f"{KV}/Put", request | wrong, connect_protocol_version="1")).status == 400
    assert (await call(node, f"{KV}/List", {"prefx": "b"}, connect_protocol_version="1")).status == 400
    batch = json.dumps({"entries": [request | {"ex": 30}]}).encode()
    streamed = await call(node, f"{KV}/PutMany", len(batch).to_bytes(5) + batch, "application/connect+json")
    assert "entries[0].ex is not a field" in streamed.text
    assert await node.kv.get("a", default=None) is None


async def test_a_generated_client_can_pass_on_the_session_of_a_newer_node(node: Node) -> None:
    request = {"session": {"clock": "1", "later": [1]}, "puts": [{"key": "a", "value": {"text": "b"}}]}
    assert (await call(node, f"{KV}/Apply", request)).status == 400
    assert (await call(node, f"{KV}/Apply", request, connect_protocol_version="1")).status == 200


async def test_a_write_that_asks_for_a_condition_is_rejected_and_names_apply(node: Node) -> None:
    await node.kv.put("a", "old")
    put = {"key": "a", "value": {"text": "new"}}
    batch = json.dumps({"entries": [put | {"cas": 7}]}).encode()
    responses = [
        await call(node, f"{KV}/Put", put | {"conditions": [{"key": "a", "absent": True}]}),
        await call(node, f"{KV}/Put", put | {"cas": 0}, connect_protocol_version="1"),
        await call(node, f"{KV}/Put?cas=0", put),
        await call(node, f"{KV}/Put", put, if_none_match="*"),
        await call(node, f"{KV}/Apply", {"puts": [put]}, if_match='"7"'),
        await call(node, f"{KV}/Delete", {"key": "a", "ifMatch": "7"}),
        await call(node, f"{KV}/DeleteMany", {"entries": [{"key": "a", "CAS": 7}]}),
    ]
    assert {(response.status, "KeyValueService/Apply" in response.text) for response in responses} == {(400, True)}
    streamed = await call(node, f"{KV}/PutMany", len(batch).to_bytes(5) + batch, "application/connect+json")
    assert "entries[0].cas asks for a condition" in streamed.text
    assert (await node.kv.get("a")).value == "old"
    assert (await call(node, f"{KV}/Get", {"key": "a"}, if_none_match='"7"')).status == 200


async def test_apply_rejects_an_unknown_field_that_may_be_meant_as_a_condition(node: Node) -> None:
    request = {"if": [{"key": "a"}], "puts": [{"key": "a", "value": {"text": "b"}}]}
    response = await call(node, f"{KV}/Apply", request, connect_protocol_version="1")
    assert (response.status, "if is not a field" in response.text) == (400, True)
    assert await node.kv.get("a", default=None) is None


async def test_a_field_in_the_query_is_rejected(node: Node) -> None:
    responses = [
        await call(node, f"{KV}/Put?ttl=30s", {"key": "temporary", "value": {"text": "b"}}),
        await call(node, f"{KV}/List?prefix=cache/", {}),
    ]
    assert {(response.status, "into the body" in response.text) for response in responses} == {(400, True)}
    assert await node.kv.get("temporary", default=None) is None


@pytest.mark.parametrize("session", ["", {}, None])
async def test_a_wait_for_an_empty_session_is_rejected(node: Node, session: object) -> None:
    response = await call(node, "/gossip.v1.ClusterService/WaitForCopies", {"session": session})
    assert (response.status, "session is empty" in response.text) == (400, True)


async def test_a_counter_ignores_the_conditions_of_a_browser_that_a_proxy_passes_on(node: Node) -> None:
    await call(node, "/gossip.v1.CounterService/Add?cas=1", {"key": "views", "amount": 1}, if_none_match='"7"')
    assert await node.counter.get("views") == 1
