"""Sessions and transactions through Consul's API."""

import asyncio
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest

from gossip_grpc import AsyncClient, Node
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.peer_pb2 import DecideRequest, OwnerCall
from gossip_grpc.node.conditions import listing_hashes, session_checks, session_names
from gossip_grpc.node.conditions.step_messages import decode_owner_call
from gossip_grpc.node.discovery import definitions, services_file
from gossip_grpc.node.web.consul import transactions
from gossip_grpc.process.security.access import Role, format_entry
from tests.node.copies.test_copies import cut_off, heal
from tests.node.web.consul.calls import block, get, put, send, wait_for
from tests.support.levels import announce_level
from tests.support.nodes import agree, cluster, config, until
from tests.support.timing import shorten


async def create(node: Node, token: str = "", **fields: object) -> str:
    reply = await send(node, "PUT", "session/create", {"LockDelay": "0s", **fields}, x_consul_token=token)
    return str(reply.document["ID"])


def step(verb: str, key: str, value: bytes = b"", **fields: object) -> dict[str, Any]:
    return {"KV": {"Verb": verb, "Key": key, "Value": b64encode(value).decode(), **fields}}


async def test_a_session_reports_its_terms_and_lasts_twice_its_ttl(node: Node) -> None:
    one = await create(node, Name='db "é"', TTL="15s", Behavior="delete", LockDelay=1_000_000, Checks=[])
    [info] = await put(node, f"session/renew/{one}")
    terms = {"ID": one, "Name": 'db "é"', "TTL": "15s", "Behavior": "delete", "LockDelay": 10**6, "NodeChecks": []}
    assert terms.items() <= info.items()
    for path in (f"info/{one}", "list", "list?stale", f"node/{node.config.node_id}"):
        assert (await get(node, f"session/{path}")).document == [info]
    assert [hold.ttl for hold in await node.locks()] == [30]
    [plain] = (await get(node, f"session/info/{(await put(node, 'session/create'))['ID']}")).document
    assert (plain["LockDelay"], plain["NodeChecks"], plain["TTL"]) == (15 * 10**9, ["serfHealth"], "")


async def test_a_destroyed_session_is_gone_for_every_call(node: Node) -> None:
    one = await create(node)
    assert [await put(node, f"session/destroy/{one}") for _ in range(2)] == [True, True]
    assert (await get(node, f"session/info/{one}")).document == (await get(node, "session/list")).document == []
    assert (await send(node, "PUT", f"session/renew/{one}")).status == 404
    late = await send(node, "PUT", f"kv/a?acquire={one}")
    assert (late.status, b"invalid session" in late.body) == (500, True)


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ({"Behavior": "keep"}, 400),
        ({"Node": "nobody"}, 400),
        ({"Name": "x" * 5_000}, 400),
        ({"Checks": [1]}, 400),
        ({"TTL": "soon"}, 400),
        ({"TTL": "25h"}, 500),
    ],
)
async def test_an_invalid_session_is_rejected(node: Node, fields: dict[str, object], status: int) -> None:
    assert (await send(node, "PUT", "session/create", fields)).status == status
    assert await node.locks() == []


@pytest.mark.parametrize(
    "fields", [{"action": "CHECK"}, {"ttl_milliseconds": 0}, {"terms": "[]"}, {"name": ""}, {"ttl_milliseconds": 2**63}]
)
def test_the_deciding_member_validates_the_call_of_a_peer(fields: dict[str, Any]) -> None:
    valid = {"action": "ACQUIRE", "name": "s", "ttl_milliseconds": 2_000, "terms": '["a",true,true,0,"","",[]]'}
    decode_owner_call(DecideRequest(owner=OwnerCall(**valid)))  # type: ignore[arg-type]  # mixed values
    with pytest.raises(LocalError):
        decode_owner_call(DecideRequest(owner=OwnerCall(**valid | fields)))


async def test_each_node_sees_a_session_at_once_and_its_end_wakes_the_readers_of_its_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(session_names, "HOLDS_PER_STEP", 1)
    async with cluster(3, has_voters=True) as (first, second, third):
        one, rival = await create(second), await create(third)
        assert {found["ID"] for found in (await get(third, "session/list")).document} == {one, rival}
        assert [await put(third, f"kv/app/leader?acquire={owner}", b"me") for owner in (one, rival)] == [True, False]
        await agree(first, second, third)
        paths = "kv/app/leader?", "kv/app/leader?stale&", "kv/app/?recurse&", "kv/?keys&separator=/&", "session/list?"
        before = [await get(third, path) for path in paths]
        assert before[0].document == before[1].document
        assert before[0].document[0]["Session"] == one
        waiting = [await block(third, path, last) for path, last in zip(paths, before, strict=True)]
        await put(first, f"session/destroy/{one}")
        after = await asyncio.gather(*waiting)
        assert all(new.version > old.version for old, new in zip(before, after, strict=True))
        assert "Session" not in after[0].document[0]
        assert await put(second, f"kv/app/leader?acquire={rival}")


async def test_a_session_list_waits_for_the_writes_that_its_node_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster(3, has_voters=True) as nodes:
        decider = nodes[0].engine.conditions.order.select_member()
        home = next(node for node in nodes if node.config.node_id == decider)
        monkeypatch.setattr(home.engine.broadcast, "push_records", lambda *_: None)
        for _ in range(3):
            one = await create(home)
            for node in nodes:
                assert one in [found["ID"] for found in (await get(node, "session/list")).document]


@pytest.mark.parametrize("change", ["fail/disk", "deregister/disk"])
async def test_a_session_ends_when_its_check_fails_even_briefly(node: Node, change: str) -> None:
    for name in ("disk", "other"):
        await put(node, "agent/check/register", {"Name": name, "TTL": "1h", "Status": "passing"})
    one, spared = await create(node, Checks=["disk"]), await create(node, ServiceChecks=[{"ID": "other"}])
    await put(node, "agent/check/warn/other")
    waiting = await block(node, f"session/info/{one}?", await get(node, f"session/info/{one}"))
    await put(node, f"agent/check/{change}")
    assert (await send(node, "PUT", "session/create", {"Checks": ["disk"]})).status == 500
    await send(node, "PUT", "agent/check/pass/disk")
    assert (await waiting).document == []
    assert [(found["ID"], found["NodeChecks"]) for found in (await get(node, "session/list")).document] == [
        (spared, ["serfHealth", "other"])
    ]


async def test_a_session_ends_when_its_check_fails_before_its_recovery_is_published(node: Node) -> None:
    await put(node, "agent/check/register", {"Name": "disk", "TTL": "1h", "Status": "passing"})
    for change in ("fail", "pass", "fail", "pass"):
        await put(node, f"agent/check/{change}/disk")
    one = await create(node, Checks=["disk"])
    waiting = await block(node, f"session/info/{one}?", await get(node, f"session/info/{one}"))
    for change in ("fail", "pass"):
        await put(node, f"agent/check/{change}/disk")
    assert (await waiting).document == []


async def test_a_restarted_node_still_ends_the_sessions_of_its_checks(tmp_path: Path) -> None:
    async with Node(config(data_dir=str(tmp_path))) as node:
        await put(node, "agent/check/register", {"Name": "disk", "TTL": "1h", "Status": "passing"})
        one = await create(node, Checks=["disk"])
    async with Node(config(data_dir=str(tmp_path))) as node:
        waiting = await block(node, f"session/info/{one}?", await wait_for(node, f"session/info/{one}"))
        for change in ("fail", "pass"):
            await put(node, f"agent/check/{change}/disk")
        assert (await waiting).document == []


@pytest.mark.parametrize("change", ["fail", "deregister"])
async def test_a_failure_counts_while_a_restarted_node_awaits_its_services_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    shorten(monkeypatch, services_file, "FILE_POLL_INTERVAL", 0.01)
    monkeypatch.setattr(session_checks, "SCAN_INTERVAL", 3600)
    file, disk = tmp_path / "services.toml", {"Name": "disk", "TTL": "1h", "Status": "passing"}
    file.write_text('[[service]]\nname = "web"\nid = "web"\nport = 1\ncheck = { heartbeat = "1h" }\n')
    async with Node(config(data_dir=str(tmp_path / "data"), services_file=str(file))) as node:
        await until(lambda: not node.registry.state.publisher.awaits_file)
        await put(node, "agent/check/register", disk)
        await put(node, "agent/check/pass/service:web")
        one, of_file = await create(node, Checks=["disk"]), await create(node, Checks=["service:web"])
    restarted = Node(config(data_dir=str(tmp_path / "data"), services_file=str(file)))
    is_readable = asyncio.Event()

    async def read_late(_: object) -> object:
        await is_readable.wait()
        return definitions.read_texts(str(file))

    monkeypatch.setattr(services_file.ServicesFile, "_read_file", read_late)
    async with restarted as node:
        waiting = await block(node, f"session/info/{one}?", await wait_for(node, f"session/info/{one}"))
        assert (await send(node, "GET", "agent/service/web")).status >= 500
        assert (await send(node, "PUT", "agent/check/register", disk | {"ServiceID": "web"})).status >= 500
        await put(node, f"agent/check/{change}/disk")
        await put(node, "agent/check/register", disk)
        await put(node, "agent/check/pass/disk")
        younger = await create(node, Checks=["disk"])
        is_readable.set()
        assert (await waiting).document == []
        assert {found["ID"] for found in (await get(node, "session/list")).document} == {of_file, younger}
        assert (await send(node, "GET", "agent/service/other")).status == 404


async def test_a_transaction_waits_for_room_for_its_result(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    await put(node, "kv/large", bytes(500_000))
    sizes, responses = [], node.running.clients.responses
    run_steps = transactions.run_steps
    monkeypatch.setattr(transactions, "run_steps", lambda *given: sizes.append(responses.used) or run_steps(*given))  # type: ignore[func-returns-value]
    reply = await send(node, "PUT", "txn", [step("get", "large")] * 4)
    assert sizes[0] >= len(reply.body) > 2_000_000
    await until(lambda: not responses.used)


async def test_a_minority_renews_no_session() -> None:
    async with cluster(3, has_voters=True) as nodes:
        one = await create(nodes[2], TTL="10m", Checks=[])
        await put(nodes[2], f"kv/a?acquire={one}")
        await cut_off(nodes[2], *nodes[:2])
        await until(nodes[2].engine.conditions.rules.list_unreached)
        assert (await send(nodes[2], "PUT", f"session/renew/{one}")).status == 500
        assert [hold.is_unconfirmed for hold in await nodes[2].locks()] == [True, True]
        heal(*nodes)
        await until(lambda: not nodes[2].engine.conditions.rules.list_unreached())
        assert [hold.is_unconfirmed for hold in await nodes[2].locks()] == [False, False]


async def test_a_transaction_is_fenced_by_a_session_and_names_each_failure(node: Node) -> None:
    one = await create(node)
    results = (await put(node, "txn", [step("lock", "a", Session=one), step("set", "b", b"\xff"), step("get", "b")]))[
        "Results"
    ]
    assert [(found["KV"].get("Session"), found["KV"]["Value"]) for found in results] == [
        (one, None),
        (None, None),
        (None, "/w=="),
    ]
    assert results[2]["KV"] == (await get(node, "kv/b")).document[0]
    await put(node, f"session/destroy/{one}")
    failed = await send(
        node, "PUT", "txn", [step("check-session", "a", Session=one), step("delete", "b"), step("get", "b")]
    )
    assert (failed.status, failed.body.count(b"OpIndex")) == (409, 2)
    assert (await get(node, "kv/b")).status == 200


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({}, 400),
        ([step("delete-some", "a")], 400),
        ([step("other", "a")], 400),
        ([step("set", "\0lock/a")], 400),
        ([step("delete", "\0lock/a")], 400),
        ([step("get-tree", "\0")], 400),
        ([step("set", "\ud800")], 400),
        ([step("lock", "a")], 400),
        ([{"Node": {"Verb": "get"}}], 501),
        ([step("get", "a")] * 129, 413),
        ([step("set", key, bytes(200_000)) for key in "ab"], 413),
    ],
)
async def test_an_invalid_transaction_is_rejected(node: Node, body: object, status: int) -> None:
    assert (await send(node, "PUT", "txn", body)).status == status


async def test_an_equal_value_keeps_its_index_and_replaces_what_the_called_node_has_seen() -> None:
    async with cluster(3, has_voters=True) as nodes:
        for node in nodes:
            await put(node, "kv/a", b"same")
            index = (await get(node, "kv/a")).version
            await put(node, "kv/a", b"same")
            assert (await get(node, "kv/a")).version == index
            await node.kv.put("a", "other")
            await put(node, "kv/a", b"same")
            await agree(*nodes)
            assert (await node.kv.get("a")).value == "same"


@pytest.mark.parametrize("path", ["kv/app/?keys&", "kv/?keys&separator=/&stale&"])
async def test_the_index_of_a_list_of_names_follows_the_values(
    node: Node, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing_hashes, "KEYS_PER_STEP", 2)
    await node.kv.put_many({f"app/{name}": "1" for name in "abc"})
    before = await get(node, path)
    async with node.lock("app/job"):
        assert (await get(node, path)).version == before.version
    waiting = await block(node, path, before)
    await put(node, "kv/app/c", b"2")
    after = await waiting
    assert (after.body, after.version > before.version) == (before.body, True)


async def test_a_session_belongs_to_the_prefix_that_only_its_team_has(tmp_path: Path) -> None:
    red, blue, wide, reader, admin = (letter * 32 for letter in "rbwoa")
    entries = [
        format_entry("red", red, Role.WRITE, {"kv": ["common/", "red/"]}),
        format_entry("blue", blue, Role.WRITE, {"kv": ["common/", "team-blue/"]}),
        format_entry("wide", wide, Role.WRITE, {"kv": ["r"]}),
        format_entry("reader", reader, Role.READ, {"kv": ["red/"]}),
        format_entry("admin", admin, Role.ADMIN, {}),
        *(format_entry(f"guest{n}", str(n) * 32, Role.READ, {"kv": ["common/"]}) for n in range(2)),
    ]
    (file := tmp_path / "access.toml").write_text("".join(entries))
    async with Node(config(access_file=str(file), http_listen="127.0.0.1:0")) as node:
        one = await create(node, red, Name="secret")

        async def ask(token: str, method: str, path: str) -> int:
            return (await send(node, method, path, x_consul_token=token)).status

        assert (
            await ask(red, "PUT", f"kv/common/a?acquire={one}"),
            await ask(red, "PUT", f"kv/other?acquire={one}"),
        ) == (200, 403)
        uses = (
            f"session/renew/{one}",
            f"kv/common/b?acquire={one}",
            f"kv/common/a?release={one}",
            f"session/destroy/{one}",
        )
        for token in (blue, reader):
            assert [await ask(token, "PUT", path) for path in uses] == [403] * 4
        assert [await ask(token, "GET", f"session/info/{one}") for token in (blue, reader)] == [403, 200]
        lists = [await get(node, "session/list", x_consul_token=token) for token in (blue, reader, admin)]
        assert [len(reply.document) for reply in lists] == [0, 1, 1]
        assert await ask(reader, "PUT", "session/create") == 403
        async with AsyncClient(node.client_address, token=blue) as client:
            [held] = await client.locks()
            assert (held.consul_session.id, held.consul_session.name, held.consul_session.token) == (one, "", 0)  # type: ignore[union-attr]
        assert (
            await ask(wide, "PUT", f"session/renew/{one}") == await ask(admin, "PUT", f"session/destroy/{one}") == 200
        )
        assert await node.locks() == []


async def test_each_site_keeps_sessions_of_its_own() -> None:
    def site(name: str, *join: Node, **settings: Any) -> Node:
        return Node(config(name, *join, profile="wan", http_listen="127.0.0.1:0", **settings))

    async with (
        site("office", zone="office", initial_voters=("office",), conditional_prefixes=("office/",)) as office,
        site("shop", office, zone="shop", initial_voters=("shop",), conditional_prefixes=("shop/",)) as shop,
        site("till", shop, zone="shop", initial_voters=("shop",)) as till,
    ):
        await agree(office, shop, till)
        await until(lambda: office.engine.conditions.rules.voters.clock and till.engine.conditions.rules.voters.clock)
        at_office, at_shop = await create(office), await create(till)
        assert await put(office, f"kv/office/leader?acquire={at_office}")
        assert await put(shop, f"kv/shop/leader?acquire={at_shop}")
        await agree(office, shop, till)
        for path in (f"kv/office/job?acquire={at_shop}", f"kv/shop/job?acquire={at_office}"):
            assert (await send(office, "PUT", path)).status == 500
        assert (await send(office, "PUT", f"session/destroy/{at_shop}")).status == 500
        assert len(await office.locks()) == 4


async def test_during_an_upgrade_keys_work_and_sessions_name_the_old_member() -> None:
    async with cluster(2, has_voters=True) as nodes:
        announce_level(nodes[1], 13)
        await until(lambda: nodes[0].engine.store.marks.levels)
        node = nodes[0]
        for path, body in (("session/create", {}), ("txn", [step("get", "a")])):
            assert b"upgrade n1 first" in (await send(node, "PUT", path, body)).body
        await node.kv.put_many({f"tree/{number}": "v" for number in range(150)})
        await agree(*nodes)
        assert (await get(node, "kv/tree/?keys")).status == 200
        assert (await send(node, "DELETE", "kv/tree/?recurse")).document is True
        assert [await put(node, "kv/a?cas=0", b"1") for _ in range(2)] == [True, False]
        index = (await get(node, "kv/a")).version
        assert [await put(node, f"kv/a?cas={index}", b"2") for _ in range(2)] == [True, False]
        assert (await send(node, "DELETE", f"kv/a?cas={index}")).document is False
        assert (await send(node, "DELETE", "kv/a")).document is True
        assert (await get(node, "kv/?keys")).document == []
