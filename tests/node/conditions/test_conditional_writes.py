"""Conditional writes on real nodes: the checks, and the forwarding to the deciding member."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from gossip_grpc import AsyncClient, ConditionFailedError, GossipError, InvalidArgumentError, Node
from gossip_grpc.client import Item
from gossip_grpc.core.messages import Records
from gossip_grpc.errors import PermissionDeniedError, Reason
from gossip_grpc.node.conditions.forwarding import ConditionalWrites
from gossip_grpc.process.security.access import Role, format_entry
from tests.support.nodes import agree, cluster, config, failing_disks, until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT


def increment(value):
    return str(int(value) + 1)


async def add_ones(caller, count):
    for _ in range(count):
        await caller.kv.update("n", increment, default="0", timeout=DEADLINE)


@pytest.fixture
async def nodes():
    """The first node decides."""
    async with cluster(3, has_voters=True) as nodes:
        await agree(*nodes)
        assert {(await node.status()).deciding_member for node in nodes} == {"n0"}
        yield nodes


async def test_writers_at_different_nodes_lose_no_update(nodes):
    async with AsyncClient(nodes[2].client_address) as client:
        await asyncio.gather(*(add_ones(caller, 25) for caller in (nodes[0], nodes[1], client)))
    await agree(*nodes)
    assert (await nodes[1].kv.get("n")).value == "75"


async def test_update_parses_json_if_its_default_is_no_text(nodes):
    def add_card(cards):
        cards.append(f"K-{len(cards)}")
        return cards

    empty = []
    for node in nodes[:2]:
        await node.kv.update("cards", add_card, default=empty)
    assert ((await nodes[1].kv.get("cards")).json(), empty) == (["K-0", "K-1"], [])
    assert [(await nodes[1].kv.update("n", lambda n: n + 1, default=0)).value for _ in range(2)] == ["1", "2"]
    await nodes[1].kv.put("cards", "no JSON")
    with pytest.raises(InvalidArgumentError, match="is not JSON"):
        await nodes[1].kv.update("cards", add_card, default=[])


async def test_update_keeps_an_expiry_time_and_rejects_a_node_bound_key(nodes):
    node = nodes[1]
    await node.kv.put("session", "a", ttl=600)
    expires_at = (await node.kv.get("session")).expires_at
    assert (await node.kv.update("session", str.upper)).expires_at == expires_at
    assert (await node.kv.get("session")).expires_at == pytest.approx(expires_at, abs=0.01)
    await node.kv.update("session", str.lower, ttl=6000)
    assert (await node.kv.get("session")).expires_at > expires_at + 5000
    await node.kv.put("presence", "a", node_bound=True)
    with pytest.raises(InvalidArgumentError, match="node-bound"):
        await node.kv.update("presence", str.upper)


async def test_only_one_node_creates_a_key(nodes):
    results = await asyncio.gather(*(node.kv.create("login", "taken") for node in nodes), return_exceptions=True)
    failures = [result for result in results if isinstance(result, ConditionFailedError)]
    assert len(failures) == 2
    assert all(error.metadata["key"] == "login" and not error.may_have_taken_effect for error in failures)


async def test_a_rename_changes_all_its_keys_or_none(nodes):
    async with AsyncClient(nodes[1].client_address) as client, client.kv.mirror("logins/") as mirror:
        ann = (await client.kv.create("logins/ann", "7")).dot
        await client.kv.put("logins/bob", "8")
        with pytest.raises(ConditionFailedError, match="'logins/bob' has failed"):
            await client.kv.apply(
                conditions={"logins/ann": ann, "logins/bob": None}, put={"logins/bob": "7"}, delete=["logins/ann"]
            )
        assert dict(mirror) == {"logins/ann": "7", "logins/bob": "8"}
        applied = await client.kv.apply(
            conditions={"logins/ann": str(ann), "logins/anna": None},
            put=[Item("logins/anna", "7", ttl=600)],
            delete=["logins/ann", "logins/never"],
        )
        assert dict(mirror) == {"logins/anna": "7", "logins/bob": "8"}
    assert list(applied.dots) == ["logins/ann", "logins/anna"]
    entry = await nodes[1].kv.get("logins/anna")
    assert entry.dot == applied.dots["logins/anna"]
    assert entry.expires_at


async def test_a_caller_without_a_session_reads_its_forwarded_write(nodes, monkeypatch):
    # Without rumors, only the forwarding node's own fetch brings the write in time.
    monkeypatch.setattr(nodes[0].engine.broadcast, "push_records", lambda *_: None)
    written = await nodes[1].kv.update("n", increment, default="41")
    assert await nodes[1].kv.get("n") == written


async def test_the_condition_sees_a_put_that_only_the_forwarding_node_has(nodes, monkeypatch):
    monkeypatch.setattr(nodes[1].engine.broadcast, "push_records", lambda *_: None)
    await nodes[1].kv.put("login", "ann")
    with pytest.raises(ConditionFailedError):
        await nodes[1].kv.create("login", "bob")


async def test_the_next_member_decides_only_once_it_has_the_writes_of_its_predecessor(nodes, monkeypatch):
    first, second, third = nodes
    successor = min((second, third), key=lambda node: first.engine.store.members()[node.config.node_id].clock)
    send = first.driver.protocol.links.send

    def send_only_member_records(name, message):
        if not isinstance(message, Records) or all(record.slot == "n0" for record in message.records):
            send(name, message)

    monkeypatch.setattr(first.driver.protocol.links, "send", send_only_member_records)
    await first.kv.create("login", "ann")
    await asyncio.sleep(2 * first.engine.settings.rumor_interval)  # the next record must get a frame of its own
    await first.set_tags({"role": "past"})
    await until(lambda: successor.engine.conditions.order.select_member() != "n0")
    with pytest.raises(ConditionFailedError):
        await successor.kv.create("login", "bob", timeout=DEADLINE)


async def test_a_lost_response_is_reported_and_not_applied_twice(nodes, monkeypatch):
    decide = ConditionalWrites.decide_for_peer

    async def decide_and_hang(self, request, context):
        await decide(self, request, context)
        await asyncio.Event().wait()

    monkeypatch.setattr(ConditionalWrites, "decide_for_peer", decide_and_hang)
    async with AsyncClient([node.client_address for node in nodes[1:]]) as client:
        await client.status()
        with pytest.raises(GossipError, match="n0 did not respond") as caught:
            await client.kv.update("n", increment, default="0", timeout=2)
    assert (caught.value.reason, caught.value.may_have_taken_effect) == (Reason.OUTCOME_UNKNOWN, True)
    assert (await nodes[0].kv.get("n")).value == "1"


async def test_a_deciding_member_with_a_failing_disk_passes_the_role_on(tmp_path):
    voters = {"initial_voters": ("full", "b", "c")}
    async with (
        Node(config("full", data_dir=str(tmp_path), **voters)) as full,
        Node(config("b", full, **voters)) as b,
        Node(config("c", full, **voters)) as c,
    ):
        await agree(full, b, c)
        assert (await b.kv.create("first", "1", timeout=DEADLINE)).dot.origin.node_id == "full"
        with failing_disks():
            with pytest.raises(GossipError):
                await full.kv.put("key", "unsaved")
            await until(lambda: full.storage.error)
            created = await b.kv.create("login", "ann", timeout=DEADLINE)
    assert created.dot.origin.node_id != "full"


async def test_a_write_that_a_member_without_a_disk_decides_is_on_the_disk_of_the_called_node(tmp_path):
    async with (
        Node(config("worker", initial_voters=("worker",))) as worker,
        Node(config("server", worker, data_dir=str(tmp_path))) as server,
    ):
        await agree(worker, server)
        created = await server.kv.create("login", "ann", durability="disk")
        assert created.dot.origin.node_id == "worker"
        assert any(b"login" in file.read_bytes() for file in tmp_path.glob("state.db-wal"))


@pytest.mark.long
async def test_a_rolling_restart_loses_no_update(tmp_path):
    async with AsyncExitStack() as stack:
        nodes = []
        for name in ("a", "b", "c"):
            peer, client = free_ports(2)
            settings = config(name, *nodes, data_dir=str(tmp_path / name), peer_listen=peer, client_listen=client)
            settings = replace(settings, initial_voters=("a", "b", "c"))
            nodes.append(await stack.enter_async_context(Node(settings)))
        await agree(*nodes)
        addresses = [node.client_address for node in nodes]
        done, unknown, is_over = [], [], False

        async def write(first):
            async with AsyncClient(
                addresses[first:] + addresses[:first], shuffle=False, timeout=CALL_TIMEOUT
            ) as client:
                while not is_over:
                    try:
                        done.append((await client.kv.update("n", increment, default="0")).value)
                    except GossipError as error:
                        assert error.may_have_taken_effect, error  # noqa: PT017  only some calls fail
                        unknown.append(error)

        writers = [asyncio.create_task(write(first)) for first in range(3)]
        for index, node in enumerate(nodes * 2):
            count, old = len(done), nodes[index % 3]
            await until(lambda: len(done) > count + 20)  # noqa: B023  awaited here
            await old.stop()
            nodes[index % 3] = await stack.enter_async_context(Node(node.config))
            await nodes[index % 3].wait_ready()
        is_over = True
        await asyncio.gather(*writers)
        await agree(*nodes)
        assert len(set(done)) == len(done)
        assert len(done) <= int((await nodes[0].kv.get("n")).value) <= len(done) + len(unknown)
        assert len(unknown) <= 3, unknown


async def test_update_gives_up_after_its_time_without_writing():
    async with Node(config()) as node:

        async def lose_the_race(_):
            await node.kv.put("n", "theirs")
            return "ours"

        with pytest.raises(ConditionFailedError, match="nothing was written"):
            await node.kv.update("n", lose_the_race, retry_for=0.05)
        assert (await node.kv.get("n")).value == "theirs"


async def test_invalid_changes_are_rejected_before_anything_is_written():
    async with Node(config()) as node:
        for problem, arguments in {
            "give 1 to 100": {"conditions": {"a": None}},
            "101 items": {"put": {str(number): "" for number in range(101)}},
            "the same key": {"put": {"a": "1"}, "delete": ["a"]},
            "would not receive as a whole": {"put": {"a": bytes(200_000), "b": bytes(200_000)}},
            "must be a list of keys": {"delete": "abc"},
            "must be a write ID": {"conditions": {"a": "old value"}, "put": {"a": "1"}},
            "node-bound": {"put": [Item("a", "1", node_bound=True)]},
            r"deletes\[0\]": {"put": {"a": "1"}, "delete": ["\0service"]},
        }.items():
            with pytest.raises(InvalidArgumentError, match=problem):
                await node.kv.apply(**arguments)
        with pytest.raises(InvalidArgumentError, match="must return the new value"):
            await node.kv.update("a", lambda _: None)
        assert [entry async for entry in node.kv.list()] == []
        assert (await node.kv.update("large", lambda _: bytes(1_000_000))).value == bytes(1_000_000)


async def test_conditions_need_read_access_and_changes_need_write_access(tmp_path):
    file, token = tmp_path / "access.toml", "t" * 32
    file.write_text(format_entry("editor", token, Role.WRITE, {"kv": ["mine/"]}))
    async with Node(config(access_file=str(file))) as node, AsyncClient(node.client_address, token=token) as client:
        await client.kv.create("mine/a", "1")
        for field, arguments in {
            "conditions[0].key": {"conditions": {"theirs/a": None}, "put": {"mine/b": ""}},
            "puts[1].key": {"put": {"mine/b": "", "theirs/a": ""}},
            "deletes[0]": {"delete": ["theirs/a"]},
        }.items():
            with pytest.raises(PermissionDeniedError) as caught:
                await client.kv.apply(**arguments)
            assert list(caught.value.fields) == [field]


async def test_the_history_of_the_deciding_member_names_the_client_of_a_forwarded_write():
    async with (
        cluster(2, has_voters=True, history_prefixes="*") as nodes,
        AsyncClient(nodes[1].client_address, client_name="desk") as client,
    ):
        await agree(*nodes)
        await client.kv.create("login", "ann")
        (version,) = await nodes[0].kv.history("login")
    assert (version.dot.origin.node_id, version.node_id, version.author.name) == ("n0", "n1", "desk")


async def test_an_embedded_call_does_not_wait_to_be_found_for_longer_than_its_timeout(monkeypatch):
    monkeypatch.setattr("gossip_grpc.core.conditions.fitness.RECONNECT_SECONDS", 100 * DEADLINE)
    monkeypatch.setattr("gossip_grpc.node.calls.session_waits.DEFAULT_WAIT_TIMEOUT", 1000 * DEADLINE)
    (peer,) = free_ports(1)
    async with Node(config(peer_listen=peer)) as node:
        with pytest.raises(GossipError, match="may still be found"):
            await node.kv.create("key", "1", timeout=1)


async def test_an_embedded_call_may_wait_for_all_of_its_timeout(monkeypatch, nodes):
    monkeypatch.setattr("gossip_grpc.node.calls.session_waits.DEFAULT_WAIT_TIMEOUT", 0.0)
    created = await nodes[1].kv.create("key", "1", timeout=DEADLINE)
    assert created.dot.origin.node_id == "n0"
