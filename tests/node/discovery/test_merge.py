"""An instance that is registered at several nodes drains, renews and deregisters as it does at one."""

import asyncio
import itertools
from contextlib import AsyncExitStack, aclosing

import pytest
from click.testing import CliRunner

from gossip_grpc import AsyncClient, Node
from gossip_grpc.cli.root import root
from gossip_grpc.core.model.records import Kind, Origin, Record
from gossip_grpc.errors import InvalidArgumentError, LocalError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.copies.requests import CopyRequests
from gossip_grpc.node.discovery import instances, merge, registrations
from tests.core.crdt.test_leases import B, C, lease
from tests.node.discovery.catalogs import catalog_of
from tests.support.callers import Caller
from tests.support.nodes import agree, blocking_cluster, cluster, config, read_into, servicers, until, wait_until
from tests.support.timing import CALL_TIMEOUT, shorten

REMOTE = "192.0.2.7"


def listed(*nodes):
    """The health of the only instance, if all nodes agree on it."""
    found = {tuple(one.health for _, one in node.registry.catalog.iter_instances()) for node in nodes}
    return (
        {(): "gone", (instances.HEALTHY,): "healthy", (instances.DRAINING,): "draining"}.get(found.pop())
        if len(found) == 1
        else None
    )


async def hold(node, holder, *, is_holder_unique=False, **fields):
    """Open a Hold call as a stock client would. Closing the result ends it."""
    registration = discovery_pb2.Registration(service="web", address=REMOTE, port=80, holder=holder, **fields)
    call = servicers(node).discovery.Hold(
        discovery_pb2.DiscoveryServiceHoldRequest(registration=registration, is_holder_unique=is_holder_unique),
        Caller(),
    )
    await anext(call)
    return call


def test_every_combination_of_records_has_a_winner_that_does_not_depend_on_their_order():
    holders = [{merge.UNNAMED_HOLDER: 1}, {merge.TTL_HOLDER: 2}, {5: 1}, {5: 2, 6: 1}, {5: 1, 6: 2}]
    kinds = list(itertools.product(holders, (False, True), (False,), (False, True)))
    for chosen in itertools.product(kinds, repeat=3):
        records = [
            merge.NodeRecord(Record(Kind.REGISTER, "", Origin(f"n{clock}", 1), 1, clock, b""), *kind)
            for clock, kind in enumerate(chosen)
        ]
        assert merge.merge_records(records) == merge.merge_records(records[::-1])


@pytest.mark.parametrize("has_left", [False, True])
def test_a_moved_instance_stays_healthy_until_the_first_check_at_a_node_that_had_not_heard_of_it(has_left):
    store, catalog = catalog_of(B, C)

    def write(origin, sequence, **health):
        stored = discovery_pb2.Instance(
            service="web", address=REMOTE, port=80, stored_is_checked=True, stored_holders=[7], **health
        )
        key = instances.key_of(stored, origin.node_id)
        store.merge([lease(key, instances.encode_instance(stored), origin, sequence, node_bound=True)], 0.0)
        return [one.health for _, one in catalog.iter_instances()]

    write(B, 2, health=instances.HEALTHY)
    store.leases.set_down("b", 0.0, down=has_left, lately=True)
    assert write(C, 3, health=instances.UNHEALTHY, cause_code=instances.UNVERIFIED) == [instances.HEALTHY]
    assert write(C, 4, health=instances.UNHEALTHY, cause="connection refused") == [instances.UNHEALTHY]


def test_a_record_lists_a_bounded_number_of_holders():
    found = merge.list_holders(range(2, 1000))
    assert (len(found), merge.UNNAMED_HOLDER in found) == (merge.MAX_LISTED_HOLDERS, True)


@pytest.mark.parametrize("names", [("one", "two"), ("", "")])
async def test_an_instance_drains_when_its_workers_at_all_nodes_do(names):
    async with cluster(2) as (a, b), aclosing(await hold(a, names[0])) as serving:
        await agree(a, b)
        async with aclosing(await hold(b, names[1], draining=True)):
            await agree(a, b)
            assert listed(a, b) == "healthy"
            await serving.aclose()
            await until(lambda: listed(a, b) == "draining")


@pytest.mark.parametrize("names", [("old", "new"), ("", "")])
async def test_an_instance_stays_if_its_old_worker_stops_as_soon_as_a_new_one_has_registered(names, monkeypatch):
    monkeypatch.setattr("gossip_grpc.node.server.servicers.discovery.NEW_HOLDER_TIMEOUT", CALL_TIMEOUT)
    async with cluster(2) as (a, b), aclosing(await hold(a, names[0])) as old:
        await agree(a, b)
        async with aclosing(await hold(b, names[1])):
            await old.aclose()
            assert listed(a, b) == "healthy"


async def test_a_new_worker_does_not_depend_on_the_node_of_an_earlier_one(monkeypatch):
    async with cluster(2) as (a, b), aclosing(await hold(a, "old")):
        await agree(a, b)
        monkeypatch.setattr(CopyRequests, "ask_for_copy", lambda *_: asyncio.Future())
        async with asyncio.timeout(CALL_TIMEOUT), aclosing(await hold(b, "new")):
            assert listed(b) == "healthy"


async def test_the_leftover_of_a_move_neither_masks_a_drain_nor_revives_the_instance(monkeypatch):
    async with cluster(2) as (a, b), aclosing(await hold(a, "worker")):
        monkeypatch.setattr(a.registry.catalog, "listeners", [])  # as if it hung
        await agree(a, b)
        async with aclosing(await hold(b, "worker", draining=True)):
            await agree(a, b)
            assert listed(a, b) == "draining"
        await agree(a, b)
        assert listed(a, b) == "gone"


async def test_a_failing_check_counts_although_a_newer_worker_has_none():
    async with cluster(2) as (a, b), a.register("web", 1, check="tcp://"):
        await agree(a, b)
        async with b.register("web", 1):
            await agree(a, b)
            assert await b.resolve("web") == []


async def test_a_renewal_at_any_node_replaces_the_previous_one(monkeypatch):
    async with cluster(2) as (a, b):
        for node, draining in ((a, False), (b, True), (a, False), (b, True)):
            await node.renew("web", 80, ttl=3600, draining=draining)
            await agree(a, b)
            assert listed(a, b) == ("draining" if draining else "healthy")
        await b.renew("web", 80, ttl=1)
        await until(lambda: not len(b.registry))
        await agree(a, b)
        assert listed(a, b) == "gone"
        shorten(monkeypatch, registrations, "RECONNECT_GRACE_PERIOD", 0.01)
        await a.renew("web", 80, ttl=3600)
        await agree(a, b)
        await b.renew("web", 80, ttl=2)
        await agree(a, b)
        await b.stop()
        await until(lambda: not len(a.registry))


async def test_an_instance_that_is_renewed_at_two_nodes_outlives_the_second(monkeypatch):
    shorten(monkeypatch, registrations, "RECONNECT_GRACE_PERIOD", 0.01)
    async with cluster(2) as (a, b):
        for node in (a, b):
            await node.renew("web", 80, ttl=3600)
            await agree(a, b)
        await b.stop()
        await until(lambda: a.engine.store.leases.down)
        await asyncio.sleep(0.1)
        assert (len(a.registry), listed(a)) == (1, "healthy")


async def test_a_fence_lists_only_the_holders_of_its_record(monkeypatch):
    async with cluster(2) as (a, b):
        monkeypatch.setattr(a.registry.catalog, "listeners", [])  # as if it hung
        for worker in range(5):
            async with aclosing(await hold(a, f"worker {worker}")):
                await agree(a, b)
                await (await hold(b, f"worker {worker}", draining=True)).aclose()
        key = instances.key_of(discovery_pb2.Instance(service="web", address=REMOTE, port=80), "n0")
        assert len(b.registry.catalog.fences.list_fences(key)) == 1
        assert list(b.registry.catalog.fences.read_fence(key).holders) == [merge.identify_holder("worker 4")]


async def test_a_full_store_still_deregisters_at_another_node(monkeypatch):
    async with cluster(2) as (a, b):
        await a.renew("web", 80, ttl=3600)
        await agree(a, b)
        monkeypatch.setattr(b.engine.writes.capacity, "max_records", 0)
        monkeypatch.setattr(b.engine.writes.capacity, "_record_reserves", {})
        assert await b.deregister("web", 80)
        assert listed(b) == "gone"


async def test_deregistering_writes_no_key_of_another_node(monkeypatch):
    async with cluster(2) as (a, b), aclosing(await hold(a, "worker")):
        monkeypatch.setattr(a.registry.catalog, "listeners", [])
        await agree(a, b)
        assert await b.deregister("web", 80, address=REMOTE)
        await agree(a, b)
        assert listed(a, b) == "gone"
        assert len(a.engine.store.leases.bound_to(a.engine.store.origin, 0.0)) == 1


async def test_deregistering_at_any_node_ends_the_registrations_at_all():
    async with cluster(3) as (a, b, c), a.register("web", 80) as held:
        await b.renew("web", 80, ttl=3600)
        await agree(a, b, c)
        assert await c.deregister("web", 80)
        assert listed(c) == "gone"
        await until(lambda: held.problem == "the instance was deregistered" and not len(b.registry))
        assert not await c.deregister("web", 80)
        await b.renew("web", 80, ttl=3600)
        await until(lambda: listed(a, b, c) == "healthy")


@pytest.mark.parametrize(
    ("scope", "node_id", "found", "left"),
    [
        ("all", "", True, ()),
        ("node", "", True, ("n1",)),
        ("node", "n0", True, ("n1",)),
        ("node", "n1", True, ("n0",)),
        ("node", "n9", False, ("n0", "n1")),
    ],
)
async def test_a_stated_scope_is_never_guessed(scope, node_id, found, left):
    async with cluster(2) as (a, b), AsyncClient(a.client_address) as at_a:
        await at_a.renew("web", 80, ttl=3600)
        await agree(a, b)
        await b.renew("web", 80, ttl=3600)
        await agree(a, b)
        result = await at_a.deregister("web", 80, scope=scope, node_id=node_id)
        assert (bool(result), result.listed_at) == (found, left)
        await until(lambda: tuple(node.config.node_id for node in (a, b) if len(node.registry)) == left)


async def test_an_invalid_scope_is_rejected(node):
    for arguments, field in (({"scope": "here"}, "scope"), ({"node_id": "a"}, "node_id")):
        with pytest.raises(InvalidArgumentError, match=field):
            await node.deregister("web", 80, **arguments)
    for fields, field in (({}, "scope"), ({"scope": discovery_pb2.DEREGISTER_SCOPE_ALL, "node_id": "a"}, "node_id")):
        request = discovery_pb2.DiscoveryServiceDeregisterScopedRequest(service="web", port=80, **fields)
        with pytest.raises(LocalError, match=f"^{field}"):
            await servicers(node).discovery.DeregisterScoped(request, Caller())


def test_the_command_says_where_an_instance_stays_listed():
    with blocking_cluster(2) as (a, b):

        def deregister(*options):
            words = ["--address", a.client_address, "service", "deregister", "web", "80", "--host", REMOTE, *options]
            result = CliRunner().invoke(root, words)
            assert "--host" not in result.stderr  # the address is right
            return result.exit_code, f"registered at {b.config.node_id}" in result.stderr

        for node in (a, b):
            renewed = node.renew("web", 80, address=REMOTE, ttl=3600)
            wait_until(lambda: a.resolve("web") == b.resolve("web") == [renewed])  # noqa: B023  called at once
        assert deregister("--node-id", "x") == (2, False)
        assert deregister("--scope", "node") == (0, True)
        assert deregister("--scope", "node") == (1, True)
        assert deregister("--scope", "all") == (0, False)


async def test_a_client_deregisters_its_own_write_at_another_node_immediately():
    async with cluster(2) as (a, b), AsyncClient(b.client_address) as at_b, AsyncClient(a.client_address) as at_a:
        for port in range(1, 11):
            await at_a.renew("web", port)
            at_b.adopt(at_a.session)
            assert await at_b.deregister("web", port)


@pytest.mark.parametrize("ending", ["release", "deregister"])
async def test_a_returning_node_does_not_revive_a_stopped_instance(tmp_path, ending):
    async with Node(config("b")) as b, AsyncExitStack() as stack:
        a = Node(config("a", b, data_dir=str(tmp_path)))
        async with a:
            await a.wait_ready()
            await stack.enter_async_context(aclosing(await hold(a, "worker")))
            await agree(a, b)
        await until(lambda: "a" in b.engine.store.leases.down)
        if ending == "release":
            await (await hold(b, "restarted worker")).aclose()
        else:
            assert await b.deregister("web", 80, address=REMOTE)
        lists = []
        watch = asyncio.create_task(read_into(lists, b.watch_service("web")))
        async with a:
            await agree(a, b)
            assert (listed(a, b), any(lists)) == ("gone", False)
        watch.cancel()


async def test_a_draining_worker_does_not_hide_one_that_is_failing_over():
    async with cluster(2) as (a, b), aclosing(await hold(a, "failing over")):
        await agree(a, b)
        async with aclosing(await hold(b, "recycled", draining=True)):
            await a.stop()
            await until(lambda: "n0" in b.engine.store.leases.down)
            assert listed(b) == "healthy"
            async with aclosing(await hold(b, "failing over", draining=True)):
                assert listed(b) == "draining"


async def test_an_instance_in_its_nodes_process_gets_no_failover_grace():
    async with cluster(2, failover_grace=3600) as (a, b), aclosing(await hold(a, "remote")):
        await a.renew("embedded", 80, address=REMOTE, ttl=3600)
        await agree(a, b)
        await a.stop()
        await until(lambda: listed(b) == "healthy")
        assert await b.resolve("web")


async def test_a_loopback_address_is_another_instance_on_each_host():
    async with Node(config("a")) as a:
        await a.wait_ready()
        async with Node(config("b", a, advertise="other-host.invalid:7946")) as b:
            await b.wait_ready()
            for node in (a, b):
                await node.renew("agent", 80, address="127.0.0.1", ttl=3600)
            await agree(a, b)
            assert [(await node.resolve("agent"))[0].node_id for node in (a, b)] == ["a", "b"]
            await b.deregister("agent", 80, address="127.0.0.1")
            await agree(a, b)
            assert [instance.node_id for instance in await a.resolve("agent")] == ["a"]


async def test_a_registration_that_misses_its_deregistration_learns_of_it_at_the_next_node(monkeypatch):
    async with cluster(2) as (a, b), AsyncClient([a.client_address, b.client_address]) as client:
        registration = client.register("web", 80, address=REMOTE)
        async with registration:
            await agree(a, b)
            monkeypatch.setattr(a.registry.catalog, "listeners", [])  # as if it hung
            await b.deregister("web", 80, address=REMOTE, scope="all")
            await a.stop()
            await until(lambda: registration.problem == "the instance was deregistered")
            assert listed(b) == "gone"
        async with registration:
            assert listed(b) == "healthy"


async def test_a_drain_does_not_undo_a_deregistration_that_is_on_its_way(monkeypatch):
    async with cluster(2) as (a, b), a.register("web", 80, address=REMOTE) as registration:
        await agree(a, b)
        monkeypatch.setattr(a.registry.catalog, "listeners", [])
        await b.deregister("web", 80, address=REMOTE, scope="all")
        await agree(a, b)
        await asyncio.wait_for(registration.drain(0), 10)
        assert registration.problem == "the instance was deregistered"
        assert listed(b) == "gone"


async def test_a_late_deregistration_ends_only_the_call_of_its_holder():
    async with cluster(2) as (a, b), b.register("web", 80, address=REMOTE) as new:
        old = await hold(b, "old", is_holder_unique=True)
        key = instances.key_of(discovery_pb2.Instance(service="web", address=REMOTE, port=80), "n0")
        mark = instances.key_of_holder(
            instances.endpoint_in(key), merge.identify_holder("old")
        )  # as a node writes it that knew only `old`
        a.registry.apply_write(lambda now: a.engine.writes.put(mark, registrations.DEREGISTERED, now, ttl=60_000))
        await asyncio.wait_for(read_into([], old), 10)
        await agree(a, b)
        assert (new.problem, listed(a, b)) == (None, "healthy")
