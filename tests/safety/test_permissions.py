"""Each call needs exactly one permission, and a rejected call changes nothing."""

import asyncio
from contextlib import AsyncExitStack
from itertools import product

import pytest

from gossip_grpc import Node
from gossip_grpc.gen.gossip.v1 import discovery_pb2, lock_pb2
from gossip_grpc.process.security.access import Data, Role, format_entry
from tests.safety.cases import CASES, METHODS, NAME_FIELDS, OWN, SHARED, create_data
from tests.safety.transports import SmallCalls, connect, method_table, path_of
from tests.support.nodes import config
from tests.support.processes import DEADLINE

DATA = {
    "KeyValueService": Data.KV,
    "HistoryService": Data.KV,
    "LockService": Data.KV,
    "CounterService": Data.COUNTER,
    "SetService": Data.SET,
    "EventService": Data.EVENT,
    "DiscoveryService": Data.SERVICE,
    "QueryService": Data.RESPOND,
    "QueryService.Ask": Data.QUERY,
    "ClusterService": None,
    "PipelineService": None,
}
"""The type of data that a service or a method works on."""

ADMIN_READS = "ClusterService.ListClients", "ClusterService.Backup", "ClusterService.Diagnose"

MACHINE_WRITES = "DiscoveryService.RegisterMachineCheck", "DiscoveryService.DeregisterMachineCheck"
"""These affect every service of a node, so a permission for some names is not enough."""

MACHINE_READS = ("DiscoveryService.ListMachineChecks",)
"""These explain the health of any service, so a permission for any name is enough."""

REJECTIONS = "PERMISSION_DENIED", "UNAUTHENTICATED"


def find_need(case):
    """Return the role and the type of data. This ignores the schema's `right`, so that a wrong one is found."""
    data = DATA.get(case.name) or DATA[case.name.partition(".")[0]]
    if data is None:
        return Role.ADMIN if case.is_write or case.name in ADMIN_READS else Role.READ, None
    is_write = (case.is_write and case.place != "conditions") or case.name == "CounterService.WatchRecalls"
    return Role.WRITE if is_write else Role.READ, data


def list_tokens(role, data):
    """Return the entries of a token with only this permission, and those of the tokens with every other one."""
    if data is None:
        least = [(role, {} if role is Role.ADMIN else {Data.KV: ["unused"]})]
        return least, {"without-admin": [(Role.WRITE, {})]} if role is Role.ADMIN else {}
    others = [(Role.WRITE, {other: ["*"] for other in Data if other is not data})]
    others += [(Role.READ, {})] * (role is Role.WRITE)
    suffix = "*" if data is Data.SERVICE else ""
    own = (Role.WRITE, {data: [OWN + suffix]})
    return [own, (role, {data: [SHARED + suffix]})], {"without-type": others, "without-name": [*others, own]}


def name_token(need, kind):
    return f"gossip-token-1.{need[0]}-{need[1]}-{kind}"


@pytest.fixture
async def node(transport, tmp_path):
    entries = []
    for need in set(map(find_need, CASES)):
        least, insufficient = list_tokens(*need)
        sufficient = {"least": least, "role": [*least[:-1], (need[0], {})], "admin": [(Role.ADMIN, {})]}
        for kind, grants in (sufficient | insufficient).items():
            entries += [format_entry(kind, name_token(need, kind), *grant) for grant in grants]
    (file := tmp_path / "access.toml").write_text("\n".join(entries))
    async with Node(config(access_file=str(file))) as node:
        await node.wait_ready()
        yield node


def read_state(node):
    node.running.flush_hits()
    return node.engine.digest_hash(), node.engine.store.coverage.sequence(node.engine.store.origin)


async def test_a_call_needs_its_own_permission_and_changes_nothing_without_it(transport, node):
    async def call(token):
        if token not in clients or token in unknown:  # the pipeline of an unknown caller ends
            clients[token] = await stack.enter_async_context(connect(transport, node, token))
        return await asyncio.wait_for(clients[token].call(case.method, request), DEADLINE)

    clients, unknown = {}, ["", "gossip-token-1.unknown"]
    cases = [case for case in CASES if transport.can_carry(case.method)]
    requests = {case: case.build_request(number) for number, case in enumerate(cases)}
    for request in requests.values():
        await create_data(node, request)
    async with AsyncExitStack() as stack:
        for case, request in requests.items():  # noqa: B007
            need, before = find_need(case), read_state(node)
            kinds = {*list_tokens(*need)[1], *["least"] * (case.name in MACHINE_WRITES)}
            kinds -= {"without-name"} if case.name in MACHINE_READS else set()
            for token in [*unknown, *(name_token(need, kind) for kind in sorted(kinds))]:
                expected = "UNAUTHENTICATED" if token in unknown else "PERMISSION_DENIED"
                assert (await call(token), read_state(node)) == (expected, before), f"{case} with {token!r}"
        for case in sorted(cases, key=lambda case: case.name.endswith(".Leave")):  # the node stops then
            request, need = requests[case], find_need(case)
            kinds = ["role", "admin"] if case.name in MACHINE_WRITES else ["least", "role", "admin"]
            for kind in ["least"] if need[0] is Role.ADMIN else kinds:
                assert await call(name_token(need, kind)) not in REJECTIONS, f"{case} with the {kind} token"


async def test_a_renewal_of_several_holds_needs_the_permission_for_each(transport, node):
    async with connect(transport, node, name_token((Role.WRITE, Data.KV), "without-name")) as client:
        for owner in OWN, SHARED:
            request = lock_pb2.LockServiceLockRequest(name=OWN, token=1, more_names=[OWN, owner], more_tokens=[2, 3])
            if transport.can_carry(method := METHODS["LockService.Lock"]):
                status = await asyncio.wait_for(client.call(method, request), DEADLINE)
                assert (status == "PERMISSION_DENIED") == (owner == SHARED)


async def test_a_read_of_all_names_omits_those_that_its_token_does_not_allow(transport, node):
    async def sees_hidden_name(case, kind):
        (request := case.build_request()).ClearField(case.place)
        async with connect(transport, node, name_token(find_need(case), kind)) as client:
            await asyncio.wait_for(client.call(case.method, request), DEADLINE)
        return b"hidden" in client.received

    # This name sorts before the permitted ones, so it would be in a stream's first response.
    await create_data(node, discovery_pb2.DiscoveryServiceDeregisterRequest(service="hidden", address="::1", port=80))
    await node.start_maintenance("hidden", 81, address="::1", reason="why")
    reads = [case for case in CASES if case.place and find_need(case)[0] is Role.READ and not case.is_write]
    listings = [case for case in reads if transport.can_carry(case.method) and await sees_hidden_name(case, "admin")]
    assert {"KeyValueService.List", "CounterService.ListWindow", "DiscoveryService.List"} <= {c.name for c in listings}
    assert [str(case) for case in listings if await sees_hidden_name(case, "least")] == []


async def test_of_the_standard_services_only_health_needs_no_token(engine, tmp_path):
    (file := tmp_path / "access.toml").write_text(format_entry("reader", "reader" * 6, Role.READ, {}))
    async with Node(config(access_file=str(file))) as node:
        paths = [method.name for method in node._servers.standard_services[1].methods]  # noqa: SLF001
        assert len(paths) == 5
        for token, path in product(["", "reader" * 6], paths):
            async with connect(SmallCalls, node, token) as client:
                status = await client.call_path(path, b"", is_brief=True)
            assert (status in REJECTIONS) == (not token and not path.startswith("/grpc.health.")), path


async def test_the_cases_have_every_method_of_the_client_port():
    async with Node(config()) as node:
        served = {method.name for method in method_table(node)}
    assert {path_of(case.method) for case in CASES} == served


def test_the_cases_have_every_name_that_a_write_can_change():
    assert [str(case) for case in CASES if find_need(case)[1] and not case.place] == [*MACHINE_WRITES, *MACHINE_READS]
    writes = [METHODS[case.name].input_type for case in CASES if case.is_write and find_need(case)[1]]
    lists = {one.name for write in writes for one in write.fields if one.is_repeated and one.type == one.TYPE_STRING}
    assert lists - set(NAME_FIELDS) == {"node_ids", "more_names"}, "if a new field has keys, add it to NAME_FIELDS"
