"""The rows of the libraries' contract that need no network faults. `make clients` runs this file."""

import asyncio
import contextlib
import os
import re
import signal
import ssl
import subprocess
import sys
import tempfile
import time

import pytest

from gossip_grpc import AsyncClient, Node
from gossip_grpc.errors import ResourceExhaustedError
from gossip_grpc.node.server.access import certificates
from gossip_grpc.process.security.access import Role, format_entry
from gossip_grpc.process.security.cluster_key import new_key
from tests.stock_clients.contract_programs import run_program
from tests.stock_clients.nginx import DRAIN_SECONDS, run_nginx
from tests.stock_clients.rules import CALLS, SETTINGS, TOKEN, with_port_of
from tests.stock_clients.shops import ROOT, list_tls_variables
from tests.support.engines import ENGINES
from tests.support.networks import eventually
from tests.support.nodes import agree as agree_in_process
from tests.support.nodes import cluster, config, read_into, until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE, agree

OLD_TOKEN, NEW_TOKEN = "o" * 40, "n" * 40
RELOAD_SECONDS = 15
"""Within this time, a client has moved to its new files, and has ended the overlap of its registrations."""
CLOSE_SECONDS = 8
"""A leaked socket may close too, but later, when its handshake times out."""


@pytest.fixture
async def node(stack):
    return await stack.enter_async_context(Node(config()))


async def call_each(programs, *words):
    return await asyncio.gather(*(program.call(*words) for program in programs))


def open_streams(programs, *words):
    return {program: program.send(*words) for program in programs}


async def expect_last(streams, *words, after=None):
    """Wait until these words are the last item of every stream. `after` is awaited before each look."""

    async def has_arrived():
        if after:
            await after()
        return all(items and set(items[-1].words) == set(words) for items in streams.values())

    await eventually(has_arrived, lambda: f"not {words}: { {one: items[-1:] for one, items in streams.items()} }")


@contextlib.asynccontextmanager
async def expect_no_failed_call(programs, callers=1, value="value"):
    ended = asyncio.Event()

    async def put(program):
        while not ended.is_set():
            await asyncio.gather(*(program.call("put", "key", value) for _ in range(callers)))
            await asyncio.sleep(0.05)

    async with asyncio.TaskGroup() as writers:
        for program in programs:
            writers.create_task(put(program))
        yield
        ended.set()


@contextlib.asynccontextmanager
async def expect_steady_instances(programs, node):
    """Each program registers an instance, which must stay listed, and at its first node."""
    lists = []
    for port, program in enumerate(programs, 8000):
        await program.call("register", "shop", "192.0.2.1", port)
    watcher = asyncio.create_task(read_into(lists, node.watch_service("shop")))
    await until(lambda: lists and len(lists[-1]) == len(programs))
    del lists[:-1]
    yield
    watcher.cancel()
    assert len({frozenset((one.port, one.node_id) for one in instances) for instances in lists}) == 1, lists


async def wait_until_closed(program, sockets):
    """Return the seconds until a program has closed these sockets."""

    async def are_closed():
        return not program.list_sockets() & sockets

    return await eventually(are_closed, lambda: f"{program} keeps a socket open")


async def expect_log(programs, text):
    await until(lambda: all(any(text in line for line in program.log) for program in programs))


def replace_file(path, *lines):
    new = path.with_suffix(".new")
    new.touch(0o600)
    new.write_text("\n".join(lines))
    return str(new.replace(path))


async def test_each_library_extends_a_session_and_revives_none(node, connect):
    for program in await connect(node.client_address):
        await node.kv.put("session", "ann", ttl=60)
        before = (await node.kv.get("session")).expires_at
        assert list((await program.attempt("touch", "session")).words) == ["true"], program
        assert (await node.kv.get("session")).expires_at > before + 3_000
        await node.kv.delete("session")
        assert list((await program.attempt("touch", "session")).words) == ["false"], program


async def test_each_library_registers_permanently_and_follows_the_weights(node, connect):
    for program in await connect(node.client_address):
        for port, weight in (1, 65_535), *((port, 1) for port in range(2, 12)):
            await program.call("enrol", program.name, port, weight)
            assert await program.call("beat", program.name, port, "''") == ["true"], program
        [heavy] = [one for one in await node.resolve(program.name) if one.weight > 1]
        assert (heavy.port, heavy.metadata, heavy.is_permanent) == (1, {"port": "1"}, True), program
        watches = [program.send("watch", program.name) for _ in range(4)]
        await until(lambda watches=watches: all(watches))
        assert sum(lists[0].words[0] == str(heavy) for lists in watches) >= 3, program  # each is so 99.98 % of the time
        await program.call("beat", program.name, 1, "stuck")
        assert [one.cause async for one in node.instances(program.name) if one.port == 1] == ["stuck"], program
        assert await program.call("beat", program.name, 99, "''") == ["false"], program


async def test_each_library_writes_flags_and_lists_through_the_voters(node, connect, monkeypatch):
    programs = await connect(node.client_address)
    for program in programs:
        assert await program.call("flag", f"{program}/key", 7) == ["7"], program
        await program.call("append", f"{program}/key", "word")
        assert (await node.kv.get(f"{program}/key")).flags == 7, program
    monkeypatch.delattr("gossip_grpc.node.server.servicers.keys.read_entry_page")  # so a local listing would fail
    for program in programs:
        assert await program.call("audit", f"{program}/") == [f"{program}/key"], program


async def test_each_library_rejects_the_bad_calls(node, connect):
    await node.kv.put("key", "old")
    for program in await connect(node.client_address):
        for name, rule in CALLS.items():
            response = await program.attempt(*rule.library.split())
            assert response.kind == "error", (program, name)
            assert re.search(rule.error, " ".join(response.words)), (program, name, response.words)
    assert (await node.kv.get("key")).value == "old"


@pytest.mark.parametrize(("variables", "error"), SETTINGS.values(), ids=SETTINGS)
async def test_each_library_rejects_unsafe_settings(node, commands, variables, error):
    for language, command in commands.items():
        env = os.environ | with_port_of(node, variables, language)
        options = {"input": "", "capture_output": True, "text": True, "timeout": DEADLINE}
        done = await asyncio.to_thread(subprocess.run, command, env=env, check=False, **options)
        assert (done.stdout, error in done.stderr) == ("", True), (language, done.stderr)


async def test_https_means_tls_and_plaintext_for_a_token_can_be_chosen(node, stack, connect, commands, cluster_key):
    secured = await stack.enter_async_context(Node(config(cluster_key_file=str(cluster_key))))
    await connect(f"https://{secured.client_address}/", **list_tls_variables(cluster_key))
    variables = {"GOSSIP_ADDRESS": "REMOTE:PORT", "GOSSIP_TOKEN": TOKEN, "GOSSIP_INSECURE": "on"}
    for language, command in commands.items():
        async with run_program(language, command, with_port_of(node, variables, language)) as program:
            await program.call("put", "key", "value")


async def test_a_listing_has_all_pages_and_a_counter_can_be_read(node, connect):
    keys = [f"k/{number:04}" for number in range(2_100)]
    await node.kv.put_many(dict.fromkeys([*keys, "other"], ""))
    await node.counter.add("visits", 2**60 + 1)
    for program in await connect(node.client_address):
        assert await program.call("list", "k/") == keys
        assert await program.call("list", "none/") == []
        assert await program.call("counter", "visits") == [str(2**60 + 1)]
        assert await program.call("counter", "none") == ["0"]


async def test_a_key_watch_and_a_drained_instance_move_to_the_next_node(stack, connect):
    first, second = await stack.enter_async_context(cluster(2))
    programs = await connect(first.client_address, second.client_address)
    await first.kv.put("k/a", "1")
    watches = open_streams(programs, "keys", "k/")
    await expect_last(watches, "k/a=1")
    await first.kv.delete("k/a")
    await expect_last(watches, "k/a=")
    for port, program in enumerate(programs, 8000):
        await program.call("register", "shop", "192.0.2.1", port)
        await program.call("drain", "shop", "192.0.2.1", port)
        assert await program.call("resolve", "shop") == []

    await first.stop()
    await second.kv.put("k/b", "2")
    await expect_last(watches, "k/b=2")

    async def have_moved():
        instances = await second.resolve("shop", include_unhealthy=True)
        return [(one.node_id, one.health) for one in instances] == [("n1", "draining")] * len(programs)

    await eventually(have_moved, lambda: "the instances are not draining at the second node")


async def test_a_drained_registration_does_not_hide_a_newer_one_after_a_move(stack, connect):
    first, second = await stack.enter_async_context(cluster(2))
    programs = await connect(first.client_address, second.client_address)
    for port, program in enumerate(programs, 8000):
        for verb in ("register", "drain", "register"):
            await program.call(verb, "shop", "192.0.2.1", port)
    await first.stop()

    def count_holders():  # with a shared holder, the result would depend on the order of the calls
        instances = second.registry.state.registrations.instances.values()
        return [len({claim.caller for claim in held.claims.values()}) for held in instances]

    await until(lambda: count_holders() == [2] * len(programs))
    assert len(await second.resolve("shop")) == len(programs)


async def test_a_drain_includes_the_earlier_registration_of_its_instance(node, connect):
    for port, program in enumerate(await connect(node.client_address), 8000):
        if program.name != "python":  # whose registrations have always been independent
            for verb in ("register", "register", "drain"):
                await program.call(verb, "shop", "192.0.2.1", port)
            assert await program.call("resolve", "shop") == [], program.name


async def test_a_reconnect_does_not_undo_a_deregistration(stack, connect, monkeypatch):
    first, second = await stack.enter_async_context(cluster(2))
    programs = await connect(first.client_address, second.client_address)
    for port, program in enumerate(programs, 8000):
        await program.call("register", "shop", "192.0.2.1", port)
    await agree_in_process(first, second)
    monkeypatch.setattr(first.registry.catalog, "listeners", [])  # as if it hung
    for port, _ in enumerate(programs, 8000):
        await second.deregister("shop", port, address="192.0.2.1", scope="all")
    await first.stop()
    await expect_log(
        [one for one in programs if one.name != "python"], "deregistered"
    )  # tests/node/discovery has Python
    assert await second.resolve("shop") == []


@pytest.mark.parametrize("engine", ENGINES)
async def test_a_graceful_stop_under_load_fails_no_call(start_node, commands, engine):
    other = await start_node("other", GOSSIP_CLIENT_ENGINE=engine)

    async def put_until(program, stopped):
        while not stopped.done():
            await program.call("put", "key", "value")

    for language, command in [*commands.items()] * 2:  # one at a time, because each needs all the CPU for a backlog
        node = await start_node("stopping", "--join", other.peer_address, GOSSIP_CLIENT_ENGINE=engine)
        await agree([other, node], members=2)
        variables = {"GOSSIP_ADDRESS": f"{node.client_address},{other.client_address}"}
        async with run_program(language, command, variables) as program:
            await program.call("put", "key", "value")
            asyncio.get_running_loop().call_later(2, node.terminate)
            stopped = asyncio.create_task(node.wait())
            await asyncio.gather(*(put_until(program, stopped) for _ in range(100)))


async def test_the_updates_of_one_client_take_turns_and_may_be_nested(stack, connect):
    nodes = await stack.enter_async_context(cluster(3, has_voters=True))
    for program in await connect(nodes[2].client_address):
        attempts = await asyncio.gather(*(program.call("append", program, number) for number in range(40)))
        assert sum(int(count) for [count] in attempts) <= 80, program
        await program.call("nest", f"nested/{program}")
        await program.call("copies", 2)
        assert (await program.call("get", program))[0].count(",") == 40
        assert await program.call("get", f"nested/{program}") == ["inner,outer"]


async def test_mirrors_work_at_a_branch_that_has_restarted_offline(start_node, connect, tmp_path):
    office, [address] = await start_node("office"), free_ports(1)
    flags = "--join", office.peer_address, "--client-listen", address, "--data-dir", tmp_path / "data"
    branch = await start_node("branch", *flags)
    await agree([office, branch], members=2)
    programs = await connect(address)
    running = open_streams(programs, "mirror", "tea")
    await programs[0].call("put", "tea", 3)
    await expect_last(running, "current", "tea=3")
    await office.close()
    await branch.close()

    await start_node("branch", *flags, GOSSIP_BOOTSTRAP_WINDOW="1s")
    opened = open_streams(programs, "mirror", "tea")
    await expect_last(opened, "stale", "tea=3")
    await programs[0].call("put", "tea", 4)
    for mirrors in (running, opened):
        await expect_last(mirrors, "stale", "tea=4")


async def test_a_mirror_serves_no_key_past_its_expiry_in_an_outage(node, connect):
    programs = await connect(node.client_address)
    await node.kv.put("grants/owner", "admin")
    mirrors = open_streams(programs, "mirror", "grants/")
    await expect_last(mirrors, "current", "grants/owner=admin")
    await node.kv.put("grants/visitor", "admin", ttl=8)
    expires_at = (await node.kv.get("grants/visitor")).expires_at
    await expect_last(mirrors, "current", "grants/owner=admin", "grants/visitor=admin")
    await node.stop()
    assert time.time() < expires_at, "the node may have reported the expiry"
    await until(lambda: time.time() > expires_at)
    assert await call_each(programs, "peek", "grants/visitor") == [[]] * len(programs)
    assert await call_each(programs, "peek", "grants/owner") == [["admin"]] * len(programs)


@pytest.fixture
async def lone_node(start_node):
    """A node's address, and a function that replaces that node with an empty cluster."""
    alone = await start_node("a", "--client-listen", address := free_ports(1)[0])

    async def lose_writes(programs):
        await alone.close()
        empty = await start_node("a", "--client-listen", address)
        await agree([empty, await start_node("b", "--join", empty.peer_address)], members=2)
        await call_each(programs, "get", "key")

    return address, lose_writes


async def test_each_caller_of_a_shared_client_learns_of_its_lost_write(lone_node, connect):
    address, lose_writes = lone_node
    programs = await connect(address)
    callers = {"first": "receipt-put", "second": "receipt-put", "stream": "receipt-upload", "part": "failed-upload"}
    sales = {key: open_streams(programs, "sell", key, mode) for key, mode in callers.items()}
    for streams in sales.values():
        await expect_last(streams, "written")
    await lose_writes(programs)

    async def expect_outcome(key, outcome, count):
        await call_each(sales[key], "proceed", key)
        await until(lambda: all(len(items) >= count for items in sales[key].values()))
        found = {one: set(items[1 if count == 3 else 3].words) for one, items in sales[key].items()}
        assert found == dict.fromkeys(sales[key], frozenset([outcome])), key

    for key in sales:
        await expect_outcome(key, "SESSION_LOST", 3)
        await expect_outcome(key, "confirmed", 4)  # although the writes of later callers are still lost


async def test_a_wait_for_copies_reports_an_event_that_was_lost_in_a_restart(start_node, connect, tmp_path):
    flags = "--client-listen", (address := free_ports(1)[0]), "--data-dir", tmp_path / "a"
    alone, programs = await start_node("a", *flags), await connect(address)
    sales = open_streams(programs, "sell", "orders", "publish")
    await expect_last(sales, "written")
    alone.process.terminate()  # its disk then covers the events' sequences, so only their ranges show the loss
    await alone.process.wait()
    restarted = await start_node("a", *flags)
    await agree([restarted, await start_node("b", "--join", restarted.peer_address)], members=2)
    for count, outcome in ((2, "SESSION_LOST"), (4, "confirmed")):
        await call_each(programs, "proceed", "orders")
        await until(lambda count=count: all(len(items) >= min(count + 1, 4) for items in sales.values()))
        assert {one: items[count - 1].words[-1] for one, items in sales.items()} == dict.fromkeys(programs, outcome)


async def test_a_python_client_never_forgets_a_lost_write(lone_node, connect):
    address, lose_writes = lone_node
    programs = [one for one in await connect(address) if one.name == "python"]  # the others need a receipt
    await call_each(programs, "put", "note", "never-repeated")
    await lose_writes(programs)
    for program in programs * 2:
        assert (await program.attempt("own-copies", 1)).words[:1] == ["SESSION_LOST"], program
        await program.call("deposit", "other", "1", 1)


async def test_a_write_with_copies_returns_only_once_a_member_has_it(start_node, connect):
    a = await start_node("a")
    await agree([a, b := await start_node("b", "--join", a.peer_address)], members=2)
    programs = await connect(a.client_address)
    missing = await asyncio.gather(*(one.attempt("deposit", one, "first", 2, seconds=3) for one in programs))
    assert {tuple(response.words[:2]) for response in missing} == {("COPIES_MISSING", "maybe")}
    await asyncio.gather(*(one.call("deposit", one, "second", 1) for one in programs))
    await a.close()
    async with AsyncClient(b.client_address) as reader:
        assert {(await reader.kv.get(one.name)).value for one in programs} == {"second"}


async def test_streams_follow_the_prefixes_of_their_token(stack, connect, tmp_path, monkeypatch):
    def allow(*names):
        entry = format_entry("shop", OLD_TOKEN, Role.READ, {"prefixes": [f"flags/{name}/" for name in names]})
        return replace_file(tmp_path / "access.toml", entry)

    monkeypatch.setattr(certificates, "CREDENTIALS_POLL_INTERVAL", 0.1)
    node = await stack.enter_async_context(Node(config(access_file=allow("own"))))
    await node.kv.put_many({f"flags/{name}/a": "1" for name in ("own", "all", "new")})
    programs = await connect(node.client_address, GOSSIP_TOKEN=OLD_TOKEN)
    mirrors, subscriptions = open_streams(programs, "mirror", "flags/"), open_streams(programs, "subscribe", "flags/*")
    gaps, denied = open_streams(programs, "gaps", "flags/*"), open_streams(programs, "gaps", "flags/own/*")
    for names in (["own"], ["own", "all"], ["own"], ["new"]):
        assert not any(denied.values())
        allow(*names)
        await expect_last(mirrors, "current", *(f"flags/{name}/a=1" for name in names))
        await expect_last(
            subscriptions, names[-1], after=lambda last=names[-1]: node.event.publish(f"flags/{last}/a", last)
        )
    await expect_last(gaps, "gap")
    await until(lambda: all([one.words[0] for one in items] == ["PERMISSION_DENIED"] for items in denied.values()))


async def test_a_watch_ends_with_its_last_prefix_and_a_mirror_waits_for_it(stack, connect, tmp_path, monkeypatch):
    def allow(*prefixes):
        entry = format_entry("shop", OLD_TOKEN, Role.READ, {"prefixes": ["flags/", *prefixes]})
        return replace_file(tmp_path / "access.toml", entry)

    monkeypatch.setattr(certificates, "CREDENTIALS_POLL_INTERVAL", 0.1)
    node = await stack.enter_async_context(Node(config(access_file=allow("k/a", "k/b", "shop"))))
    await node.kv.put("k/a", "1")
    programs = await connect(node.client_address, GOSSIP_TOKEN=OLD_TOKEN)
    keys, mirrors = open_streams(programs, "keys", "k/"), open_streams(programs, "mirror", "k/")
    services = open_streams(programs, "watch", "shop")
    await expect_last(keys, "k/a=1")
    await expect_last(services)
    allow("k/a", "k/c", "shop")
    await node.kv.put("k/c", "2")
    await expect_last(keys, "k/c=2")
    await expect_last(mirrors, "current", "k/a=1", "k/c=2")

    allow()
    await expect_last(mirrors, "stale", "k/a=1", "k/c=2")
    ending = [*keys.values(), *services.values()]
    await until(lambda: all(items[-1].words[:1] == ["PERMISSION_DENIED"] for items in ending))

    allow("k/")
    await node.kv.put("k/d", "3")
    await expect_last(mirrors, "current", "k/a=1", "k/c=2", "k/d=3")


async def test_a_rotated_token_fails_no_call_and_drops_no_instance(stack, connect, tmp_path, monkeypatch):
    monkeypatch.setattr(certificates, "CREDENTIALS_POLL_INTERVAL", 0.1)
    old, new = (format_entry(token[0], token, Role.WRITE, {}) for token in (OLD_TOKEN, NEW_TOKEN))
    node = await stack.enter_async_context(Node(config(access_file=replace_file(tmp_path / "access", old, new))))
    programs = await connect(node.client_address, GOSSIP_TOKEN_FILE=replace_file(tmp_path / "token", OLD_TOKEN))
    async with expect_steady_instances(programs, node), expect_no_failed_call(programs):
        replace_file(tmp_path / "token", NEW_TOKEN)
        await asyncio.sleep(RELOAD_SECONDS)
        replace_file(tmp_path / "access", new)
        await asyncio.sleep(3)  # the node checks idle streams once a second


async def test_a_rotated_cluster_key_fails_no_call_and_drops_no_instance(stack, connect, cluster_key, monkeypatch):
    monkeypatch.setattr(certificates, "CREDENTIALS_POLL_INTERVAL", 0.1)
    old, new = cluster_key.read_text().strip(), new_key()
    node = await stack.enter_async_context(Node(config(cluster_key_file=str(cluster_key))))
    programs = await connect(node.client_address, **list_tls_variables(cluster_key))
    command = [sys.executable, "-m", "gossip_grpc", "key", "client", cluster_key.parent, "--cluster-key-file"]
    async with expect_steady_instances(programs, node), expect_no_failed_call(programs):
        for of_node, of_clients in (([old, new], [old, new]), ([new, old], [new])):
            replace_file(cluster_key, *of_node)
            await asyncio.to_thread(
                subprocess.check_call, [*command, replace_file(cluster_key.with_name("issuer"), *of_clients)]
            )
        await asyncio.sleep(RELOAD_SECONDS)
        replace_file(cluster_key, new)
        await asyncio.sleep(3)  # the node checks idle streams once a second


async def test_a_rotated_certificate_fails_no_call_and_drops_no_instance(
    stack, connect, cluster_key, foreign_key, monkeypatch
):
    """The client's CA file stays the same. The old certificate has another issuer, so that the node can revoke it."""
    monkeypatch.setattr(certificates, "CREDENTIALS_POLL_INTERVAL", 0.1)
    kept, revoked = cluster_key.read_text(), foreign_key.read_text()
    node = await stack.enter_async_context(Node(config(cluster_key_file=replace_file(cluster_key, kept, revoked))))
    variables = list_tls_variables(foreign_key) | {"GOSSIP_TLS_CA": cluster_key.with_name("ca.crt")}
    programs = await connect(node.client_address, **variables)
    async with expect_steady_instances(programs, node), expect_no_failed_call(programs):
        # Python closes a replaced connection only after a garbage collection, so it gets a fixed time to move.
        old_sockets = {one: one.list_sockets() for one in programs if one.name != "python"}
        cluster_key.with_name("client.crt").replace(variables["GOSSIP_TLS_CERT"])
        await asyncio.sleep(3)  # the clients meanwhile find a certificate that does not match its key
        cluster_key.with_name("client.key").replace(variables["GOSSIP_TLS_KEY"])
        await asyncio.gather(asyncio.sleep(RELOAD_SECONDS), *(wait_until_closed(*one) for one in old_sockets.items()))
        replace_file(cluster_key, kept)
        await asyncio.sleep(3)  # the node checks idle streams once a second


@pytest.mark.parametrize("name", ["ca.crt", "client.crt", "client.key", "token"])
async def test_an_unusable_file_is_logged_once_and_the_previous_one_stays(stack, connect, cluster_key, name):
    access = replace_file(cluster_key.with_name("access"), format_entry("shop", OLD_TOKEN, Role.WRITE, {}))
    settings = config(cluster_key_file=str(cluster_key), access_file=access, client_listen=free_ports(1)[0])
    token = replace_file(cluster_key.with_name("token"), OLD_TOKEN)
    async with Node(settings) as node:
        programs = await connect(node.client_address, GOSSIP_TOKEN_FILE=token, **list_tls_variables(cluster_key))
        await expect_last(open_streams(programs, "mirror", "tea"), "current")
        replace_file(cluster_key.with_name(name), "\n")
        await expect_log(programs, "keeping the previous")
    await stack.enter_async_context(Node(settings))
    await call_each(programs, "get", "key")
    assert {sum("keeping the previous" in line for line in program.log) for program in programs} == {1}


async def test_a_certificate_that_the_node_rejects_is_logged(stack, connect, cluster_key, foreign_key):
    node = await stack.enter_async_context(Node(config(cluster_key_file=str(cluster_key))))
    programs = await connect(node.client_address, **list_tls_variables(cluster_key))
    await expect_last(open_streams(programs, "mirror", "tea"), "current")
    for name in ("client.crt", "client.key"):
        foreign_key.with_name(name).replace(cluster_key.with_name(name))
    await expect_log(programs, "accepted the new credentials")


@pytest.mark.parametrize("kinds", [("rsa:2048", "ec"), ("ec", "rsa:4096")], ids="-".join)
async def test_keys_in_pkcs1_and_sec1_work_at_the_start_and_as_a_renewal(stack, connect, tmp_path, kinds):
    def openssl(command):
        subprocess.run(["openssl", *command.split()], cwd=tmp_path, check=True, capture_output=True)

    def issue(name, kind, issuer="-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE"):
        curve = "-pkeyopt ec_paramgen_curve:P-256" * (kind == "ec")
        subject = f"-subj /CN={name} -addext subjectAltName=DNS:gossip-grpc"
        openssl(f"req -x509 -nodes -newkey {kind} {curve} {subject} {issuer} -keyout new.key -out {name}.crt")
        openssl(f"pkey -traditional -in new.key -out {name}.key")

    issue("ca", "ec", issuer="")
    issue("node", "ec")
    issue("client", kinds[0])
    files = {"ca": "ca.crt", "cert": "node.crt", "key": "node.key"}
    settings = config(**{f"client_tls_{part}": str(tmp_path / file) for part, file in files.items()})
    node = await stack.enter_async_context(Node(settings))
    programs = await connect(node.client_address, **list_tls_variables(tmp_path / "ca.crt"))
    old_sockets = {one: one.list_sockets() for one in programs if one.name != "python"}
    await asyncio.to_thread(issue, "client", kinds[1])
    await asyncio.gather(*(wait_until_closed(*one) for one in old_sockets.items()))
    await call_each(programs, "put", "key", "value")


async def test_java_starts_with_an_empty_ca_file_and_reads_one_in_der(stack, commands, cluster_key):
    node = await stack.enter_async_context(Node(config(cluster_key_file=str(cluster_key))))
    der = ssl.PEM_cert_to_DER_cert((ca := cluster_key.with_name("ca.crt")).read_text())
    ca.write_bytes(b"")
    variables = list_tls_variables(cluster_key) | {"GOSSIP_ADDRESS": node.client_address}
    async with run_program("java", commands["java"], variables) as program:
        await expect_log([program], node.client_address)
        ca.write_bytes(der)
        await expect_last(open_streams([program], "mirror", "tea"), "current")


async def test_a_client_with_a_list_stays_at_its_node_when_the_connection_ages(stack, connect):
    nodes = await stack.enter_async_context(cluster(2, max_connection_age=20))
    programs = await connect(*(node.client_address for node in nodes))
    async with expect_steady_instances(programs, nodes[0]), expect_no_failed_call(programs):
        await asyncio.sleep(25)


@pytest.mark.parametrize("limits", ["", "keepalive_requests 50;"], ids=["reload", "request-limit"])
async def test_no_call_fails_when_a_proxy_sends_goaway(start_node, stack, connect, tmp_path, limits):
    node, [address] = await start_node("a"), free_ports(1)
    server = f"{limits} server {{ listen {address} http2; location / {{ grpc_pass grpc://{node.client_address}; }} }}"
    nginx = await stack.enter_async_context(run_nginx(tmp_path, server))
    async with expect_no_failed_call(await connect(address), callers=8):
        for _ in range(2):
            await asyncio.sleep(1)
            nginx.send_signal(signal.SIGHUP)
            await asyncio.sleep(DRAIN_SECONDS + 1)


async def test_python_rejects_a_stream_beyond_its_limit_and_calls_keep_working(node):
    # Python's program would need a polling thread for each stream, so the asyncio client stands in for it.
    async with AsyncClient(node.client_address) as client, contextlib.AsyncExitStack() as mirrors:
        for _ in range(990):
            await mirrors.enter_async_context(client.kv.mirror("flags/"))
        with pytest.raises(ResourceExhaustedError, match="create another client"):
            await mirrors.enter_async_context(client.kv.mirror("flags/"))
        await client.kv.put("key", "value")


async def open_watches(program, count):
    streams = []
    while len(streams) < count:
        streams.extend(program.send("watch", "shop") for _ in range(min(50, count - len(streams))))
        await until(lambda: all(streams))
    assert {items[0].kind for items in streams} == {"item"}, program


@pytest.mark.parametrize(("transport", "languages"), [("tcp", "go typescript java"), ("unix", "go typescript")])
async def test_a_stream_beyond_the_limit_fails_and_calls_keep_working(stack, commands, transport, languages):
    path = f"unix:{stack.enter_context(tempfile.TemporaryDirectory())}/socket"
    node = await stack.enter_async_context(Node(config(client_listen=path) if transport == "unix" else config()))
    for language in commands.keys() & languages.split():
        async with run_program(language, commands[language], {"GOSSIP_ADDRESS": node.client_address}) as program:
            await open_watches(program, 995)
            assert (await program.attempt("subscribe", "news")).words[:2] == ["MESSAGE_LIMIT", "no"], program
            await program.call("put", "key", "value")
            await program.close()


async def test_the_nginx_recipe_carries_more_streams_than_a_direct_connection(node, stack, connect, tmp_path):
    [address] = free_ports(1)
    recipe = re.search(r"```nginx\n(.*?\n})", (ROOT / "docs/proxies.md").read_text(), re.DOTALL)[1]
    server = recipe.replace("127.0.0.1:7947", node.client_address).replace("listen 17947", f"listen {address}")
    await stack.enter_async_context(run_nginx(tmp_path, server))
    for program in await connect(address):
        await open_watches(program, 140 if program.name == "python" else 1_010)
        await program.call("put", "key", "value")
        await program.close()


async def test_a_close_at_a_hung_node_leaves_no_socket_and_the_program_exits(start_node, connect, cluster_key):
    node = await start_node("a", "--cluster-key-file", cluster_key)
    programs = await connect(node.client_address, **list_tls_variables(cluster_key))
    mirrors = open_streams(programs, "mirror", "tea")
    await expect_last(mirrors, "current")
    for port, program in enumerate(programs, 8000):  # a registration outlasts its link
        await program.call("register", "shop", "192.0.2.1", port)
        assert program.list_sockets()
    node.process.send_signal(signal.SIGSTOP)
    await expect_last(mirrors, "stale")
    await asyncio.gather(*(program.attempt("get", "key", seconds=2) for program in programs))  # the client dials again

    async def close(program):
        await program.call("close", "client")
        assert await wait_until_closed(program, program.list_sockets()) < CLOSE_SECONDS, program
        assert not program.list_sockets(), program
        await program.close()

    await asyncio.gather(*map(close, programs))
