"""The contract of the client libraries. `make clients` runs this file, because it needs their toolchains.

Every language runs twice, behind one address and with a list, and all programs meet the same fault at the same time.
"""

import asyncio
import contextlib
import itertools
import re
import signal
import socket
import subprocess
import sys
import time
from collections import Counter

import pytest

from gossip_grpc import Node
from gossip_grpc.gen.gossip.v1.common_pb2 import SYNC_STATUS_ISOLATED
from gossip_grpc.node.server.servicers.discovery import DiscoveryServicer
from tests.stock_clients.contract_programs import LANGUAGES, run_program
from tests.stock_clients.nginx import run_nginx
from tests.stock_clients.service_address import ServiceAddress
from tests.stock_clients.shops import list_tls_variables
from tests.support.networks import CLIENT_PORT, Cluster, Network, eventually
from tests.support.nodes import cluster, config, read_into, until
from tests.support.ports import free_ports

FAILOVER_SECONDS = {"killed": 3, "hung": 12, "isolated": 12}
PER_CALL_PROXY_SECONDS = 20
OVERLAP_SECONDS = 5
"""For how long a client holds its registration at both nodes."""
DEADLINE_SECONDS, TOLERANCE_SECONDS = 2, 2
"""The deadline of a call that must fail, and by how much its error may be late."""


class Fleet:
    """The nodes a, b and c, with disks and TLS, and the programs. Every program first connects to a."""

    def __init__(self, nodes, cluster_key, commands, stack):
        self.nodes = nodes
        self.programs, self.services = [], []
        self.mirrors, self.watches, self.subscriptions = {}, {}, {}
        self.instances = set()
        self.settings = {"GOSSIP_INITIAL_VOTERS": "a,b,c"}
        self._cluster_key = cluster_key
        self._commands = commands
        self._stack = stack
        self._flags = itertools.count()

    async def start_nodes(self, *names):
        """Start nodes, and wait until all are in sync. They may never converge, because the programs keep writing."""
        starts = (self.nodes.start(name, None, "--data-dir", self._data(name), env=self.settings) for name in names)
        await asyncio.gather(*starts)

        async def are_in_sync():
            statuses = await asyncio.gather(*(self.nodes.client(name).status() for name in "abc"))
            return all(one.ready and one.members_alive == 3 and one.sync.status == "in_sync" for one in statuses)

        await eventually(are_in_sync, lambda: "the nodes are not in sync")

    def _data(self, name):
        return str(self._cluster_key.with_name(name))

    async def start_programs(self):
        runs = []
        for language, command in self._commands.items():
            self.services.append(service := ServiceAddress(self.nodes.hosts))
            service.route("a")
            server = await asyncio.start_server(service.forward, "127.0.0.1", 0)
            self._stack.callback(server.close)
            addresses = {
                "service": f"127.0.0.1:{server.sockets[0].getsockname()[1]}",
                "list": ",".join(f"{host.address}:{CLIENT_PORT}" for host in self.nodes.hosts.values()),
            }
            for kind, address in addresses.items():
                variables = list_tls_variables(self._cluster_key) | {"GOSSIP_ADDRESS": address}
                runs.append(run_program(f"{language}-{kind}", command, variables))
        self.programs = await asyncio.gather(*map(self._stack.enter_async_context, runs))

    async def start_stale_gate(self, language, name):
        """Return an address that leads to a node once a mirror is stale. Polling could miss a briefer staleness."""
        service = ServiceAddress(self.nodes.hosts)
        service.route(name)

        async def forward(reader, writer):
            [items] = (items for program, items in self.mirrors.items() if program.name == language)
            await until(lambda: items and items[-1].words[0] == "stale")
            await service.forward(reader, writer)

        server = await asyncio.start_server(forward, "127.0.0.1", 0)
        self._stack.callback(server.close)
        return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    def route(self, *names):
        for service in self.services:
            service.route(*names)

    async def each(self, act):
        return await asyncio.gather(*map(act, self.programs))

    async def wait_for_each(self, check, problem):
        async def has_passed():
            return all(map(check, self.programs))

        await eventually(has_passed, lambda: f"{problem}: {[one for one in self.programs if not check(one)]}")

    async def register_and_mirror(self):
        self.mirrors = {program: program.send("mirror", "flags/") for program in self.programs}
        ports = {program: port for port, program in enumerate(self.programs, 8000)}
        self.instances = {f"192.0.2.1:{port}" for port in ports.values()}
        await self.each(lambda program: program.call("register", "shop", "192.0.2.1", ports[program]))

    async def watch_and_subscribe(self):
        await self.wait_for_registrations("abc")
        self.watches = {program: program.send("watch", "shop") for program in self.programs}
        self.subscriptions = {program: program.send("subscribe", "news") for program in self.programs}
        await self.wait_for_each(self.watches.get, "no list of instances")
        await self.wait_for_events()

    async def wait_for_registrations(self, names):
        """Wait until all running nodes among these list every instance, as registered at one of them."""
        found = {}

        async def has_all():
            for name in set(names) & set(self.nodes.processes):
                found.clear()
                found.update({str(one): one.node_id for one in await self.nodes.client(name).resolve("shop")})
                if set(found) != self.instances or not set(found.values()) <= set(names):
                    return False
            return True

        await eventually(has_all, lambda: f"the instances of {self.programs} are at {found}")

    async def wait_for_events(self):
        """Publish until every subscription has received a new event."""
        sent = set()

        async def has_arrived():
            sent.add(text := f"probe-{time.monotonic()}")
            await self.nodes.client("b").event.publish("news", text)
            return all(any(event.words[0] in sent for event in events) for events in self.subscriptions.values())

        await eventually(has_arrived, lambda: "a subscription receives nothing")

    async def change_flags(self, name):
        """Write a batch at a node, and return when each program's mirror had it."""
        value = next(self._flags)
        await self.nodes.client(name).kv.put_many({f"flags/{number}": str(value) for number in range(20)})

        def find_arrival(program):
            matches = (item for item in self.mirrors[program] if {"current", f"flags/0={value}"} <= set(item.words))
            return next((item.arrived_at for item in matches), None)

        await self.wait_for_each(find_arrival, "the mirror is not current")
        return {program: find_arrival(program) for program in self.programs}

    async def check_streams_and_close(self):
        for program in self.programs:
            for item in (*self.mirrors[program], *self.watches[program], *self.subscriptions[program]):
                assert item.kind == "item", (program, item)
            for item in self.mirrors[program]:
                values = Counter(word.partition("=")[2] for word in item.words[1:])
                assert list(values.values()) in ([], [20]), f"{program} has shown a part of a batch"
            assert not find_repeated(event.words[0] for event in self.subscriptions[program]), program
        await self.each(lambda program: program.close())

    @contextlib.asynccontextmanager
    async def expect_all_instances(self):
        """No program's watch may lack an instance, however briefly."""
        marks = {program: len(lists) - 1 for program, lists in self.watches.items()}
        yield
        missed = {
            program: sorted({one for item in lists[marks[program] :] for one in self.instances - set(item.words)})
            for program, lists in self.watches.items()
        }
        assert not any(missed.values()), f"missed instances, whose ports are in the order of {self.programs}: {missed}"

    @contextlib.asynccontextmanager
    async def expect_exact_writes(self):
        """Every program keeps writing. Afterwards, each increment must count once, and no update twice."""
        is_running, increments, outcomes = True, Counter(), {}

        async def add(program):
            while is_running:
                await program.call("add", f"visits/{program}", 1)
                increments[f"visits/{program}"] += 1
                await asyncio.sleep(0.1)

        async def append_and_publish(program):
            for number in itertools.takewhile(lambda _: is_running, itertools.count()):
                word = f"{program}-{number}"
                response = await program.attempt("append", "log", word)
                outcomes[word] = "ok" if response.kind == "ok" else response.words[1]
                await program.call("publish", "news", word)
                await asyncio.sleep(0.5)

        async with asyncio.TaskGroup() as writers:
            for program, write in itertools.product(self.programs, (add, append_and_publish)):
                writers.create_task(write(program))
            await self.wait_for_each(lambda program: f"{program}-0" in outcomes, "no update")
            yield
            is_running = False
        await self.nodes.wait_converged()
        client = self.nodes.client("b")
        assert {key: await client.counter.get(key) for key in increments} == increments
        words = (await client.kv.get("log")).value.split(",")[:-1]
        assert words
        assert not find_repeated(words)
        assert not [word for word in words if outcomes[word] == "no"], "applied, although reported as without effect"


def find_repeated(words):
    return [word for word, count in Counter(words).items() if count > 1]


@pytest.fixture
def network(networks_possible):
    """Each node has its own share of the CPU, like each program, so that the time limits hold beside other checks."""
    with Network(has_cpu_shares=True) as made:
        yield made


@pytest.fixture
async def fleet(commands, network, cluster_key):
    """Neither the nodes nor the programs run yet."""
    hosts = {name: network.add() for name in "abc"}
    nodes = Cluster(network, [host.peer_address for host in hosts.values()], str(cluster_key))
    nodes.hosts |= hosts
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(nodes.close)
        yield Fleet(nodes, cluster_key, commands, stack)


@pytest.mark.parametrize("fault", FAILOVER_SECONDS)
async def test_clients_leave_a_failed_node_in_time_and_lose_nothing(fleet, network, fault):
    nodes, lists = fleet.nodes, []
    await fleet.start_nodes(*"abc")
    for name in "bc":  # a program that starts slowly would try the next address too
        nodes.hosts[name].reject_clients()
    await fleet.start_programs()
    await fleet.register_and_mirror()
    await fleet.wait_for_registrations("a")
    for name in "bc":
        nodes.hosts[name].reject_clients(is_rejecting=False)
    await fleet.watch_and_subscribe()
    await fleet.change_flags("b")
    bystander = asyncio.create_task(read_into(lists, nodes.client("c").watch_service("shop")))

    async with fleet.expect_all_instances(), fleet.expect_exact_writes():
        fleet.route("a", "b")  # a Service does not know of the fault yet
        if fault == "killed":
            adds = await drop_responses(fleet)
        failed_at = time.monotonic()
        if fault == "killed":
            nodes.processes["a"].kill()
            await nodes.processes["a"].wait()
            for service in fleet.services:
                service.drops_responses = False
        elif fault == "hung":
            nodes.processes["a"].process.send_signal(signal.SIGSTOP)
        else:
            network.split([nodes.hosts["a"]], [nodes.hosts["b"], nodes.hosts["c"]])
        arrivals = await fleet.change_flags("b")
        await fleet.wait_for_registrations("bc")
        if fault == "isolated":
            await expect_no_copies(fleet)
        if fault == "killed":
            await fleet.wait_for_each(adds.get, "the increment has no result")
            await fleet.start_nodes("a")
            assert {response.kind for [response] in adds.values()} == {"ok"}, adds
            assert await nodes.client("b").counter.get("unanswered") == len(adds)
        else:
            nodes.processes["a"].process.send_signal(signal.SIGCONT)
            network.heal()
        await asyncio.sleep(OVERLAP_SECONDS + 1)  # the old calls must end unnoticed
        await fleet.wait_for_events()

    bystander.cancel()
    assert lists
    assert all({str(instance) for instance in instances} == fleet.instances for instances in lists)
    await fleet.each(lambda program: program.call("copies", 2))
    await fleet.check_streams_and_close()
    seconds = {program: round(arrival - failed_at, 1) for program, arrival in arrivals.items()}
    print(f"\nseconds until the mirror is current: {seconds}")  # noqa: T201  pytest -s
    assert max(seconds.values()) <= FAILOVER_SECONDS[fault], seconds


@pytest.mark.parametrize("fault", ["hung", "isolated"])
async def test_streams_leave_a_failed_node_that_a_proxy_has_picked_for_them(
    fleet, network, commands, cluster_key, fault
):
    """Each language's first mirror, subscription and registration go to a. All other calls go to b."""
    nodes, addresses = fleet.nodes, dict(zip(commands, free_ports(len(commands)), strict=True))
    await fleet.start_nodes(*"abc")
    a, b = (f"{nodes.hosts[name].address}:{CLIENT_PORT}" for name in "ab")
    gates = {language: await fleet.start_stale_gate(language, "b") for language in commands}
    servers = "grpc_read_timeout 1h; grpc_ssl_certificate client.crt; grpc_ssl_certificate_key client.key;" + "".join(
        f"""upstream {language} {{ server {a}; server {gates[language]}; }}
        upstream {language}-events {{ server {a}; server {b}; }}
        upstream {language}-holds {{ server {a}; server {b}; }}
        server {{
            listen {address} http2;
            location / {{ grpc_pass grpcs://{b}; }}
            location /gossip.v1.KeyValueService/Watch {{ grpc_pass grpcs://{language}; }}
            location /gossip.v1.EventService/Subscribe {{ grpc_pass grpcs://{language}-events; }}
            location /gossip.v1.DiscoveryService/Hold {{ grpc_pass grpcs://{language}-holds; }}
        }}"""
        for language, address in addresses.items()
    )
    async with run_nginx(cluster_key.parent, servers), contextlib.AsyncExitStack() as stack:
        for language, address in addresses.items():
            program = await stack.enter_async_context(
                run_program(language, commands[language], {"GOSSIP_ADDRESS": address})
            )
            fleet.programs.append(program)
        await fleet.register_and_mirror()
        await fleet.wait_for_registrations("a")
        await fleet.watch_and_subscribe()
        await fleet.change_flags("b")
        failed_at = time.monotonic()
        if fault == "hung":
            nodes.processes["a"].process.send_signal(signal.SIGSTOP)
        else:
            network.split([nodes.hosts["a"]], [nodes.hosts["b"], nodes.hosts["c"]])
        arrivals = await fleet.change_flags("b")
        await fleet.wait_for_registrations("b")
        await fleet.wait_for_events()
    seconds = {program: round(arrival - failed_at, 1) for program, arrival in arrivals.items()}
    print(f"\nseconds until the mirror is current: {seconds}")  # noqa: T201  pytest -s
    for program, items in fleet.mirrors.items():
        assert any({"stale", "flags/0=0"} <= set(one.words) for one in items if one.arrived_at > failed_at), program
    assert min(seconds.values()) > 1, f"a mirror was not at the failed node: {seconds}"
    assert max(seconds.values()) <= PER_CALL_PROXY_SECONDS, seconds


async def drop_responses(fleet):
    """Behind the one address, a write of each program takes effect, and its response is lost."""
    client = fleet.nodes.client("b")
    for service in fleet.services:
        service.drops_responses = True
    adds = {program: program.send("add", "unanswered", 1) for program in fleet.programs}

    async def has_counted():
        return await client.counter.get("unanswered") == len(adds)

    await eventually(has_counted, lambda: "the increments have not arrived")
    return adds


async def expect_no_copies(fleet):
    """The programs have written at the isolated node, so their new node cannot vouch for those writes."""
    programs = [one for one in fleet.programs if one.name.startswith("python")]  # the others have no receipt here
    responses = await asyncio.gather(*(one.attempt("own-copies", 1, seconds=DEADLINE_SECONDS) for one in programs))
    assert {response.kind for response in responses} <= {"error"}


async def test_clients_work_from_before_the_first_node_through_a_rolling_restart_and_an_outage(fleet):
    nodes = fleet.nodes
    fleet.settings["GOSSIP_MAX_CONNECTION_AGE"] = "30s"
    await fleet.start_programs()
    await fleet.register_and_mirror()
    await fleet.each(lambda program: program.attempt("put", "key", "value", seconds=1))  # a JVM loads its classes
    await expect_outage(fleet, "put", "key", "value")

    await fleet.start_nodes(*"abc")
    await fleet.change_flags("a")
    await fleet.watch_and_subscribe()
    await check_helpers(fleet)

    async with fleet.expect_all_instances(), fleet.expect_exact_writes():
        for name, successor in ("ab", "bc", "ca"):
            fleet.route(successor)
            await nodes.stop(name)
            await fleet.start_nodes(name)
            await fleet.change_flags(name)

    async with fleet.expect_all_instances():
        await asyncio.gather(*map(nodes.kill, "abc"))
        await fleet.wait_for_each(lambda one: fleet.mirrors[one][-1].words[0] == "stale", "the mirror is not stale")
        await expect_outage(fleet, "get", "key")
        assert all(len(items[-1].words) > 1 for items in fleet.mirrors.values()), "a mirror has lost its contents"
        await fleet.start_nodes(*"abc")
        await fleet.change_flags("a")
        await fleet.wait_for_registrations("abc")
    await fleet.each(lambda program: program.call("add", "recovered", 1))
    await fleet.wait_for_events()
    await fleet.check_streams_and_close()


async def expect_outage(fleet, *request):
    async def check(program):
        message = await expect_error(program, request)
        assert message[1] == "no", (program, message)
        assert re.search(r"\d+\.\d+\.\d+\.\d+:\d+", " ".join(message)), f"{program} names no address: {message}"

    await fleet.each(check)


async def expect_error(program, request):
    """Return the words of an error, which must come within the deadline."""
    started = time.monotonic()
    response = await program.attempt(*request, seconds=DEADLINE_SECONDS)
    assert response.kind == "error", (program, response)
    assert response.arrived_at - started < DEADLINE_SECONDS + TOLERANCE_SECONDS, (program, response)
    return response.words


async def check_helpers(fleet):
    async def check(program):
        key = f"keys/{program}"
        assert await program.call("get", key) == []
        await program.call("put", key, "größe")
        assert await program.call("get", key) == ["größe"]
        assert await program.call("create", key, "second") == ["false"]
        await program.call("delete", key)
        await program.call("copies", 2)  # so that the deciding member knows of the delete
        assert await program.call("create", key, "third") == ["true"]
        assert await program.call("add", key, -(2**40)) == [str(-(2**40))]
        assert set(await program.call("resolve", "shop")) == fleet.instances
        assert (await program.attempt("resolve", "Not_A_Service")).words[:2] == ["INVALID_ARGUMENT", "no"]
        await asyncio.gather(*(program.call("append", "contended", f"{program}-{number}") for number in range(3)))

    await fleet.each(check)
    await fleet.nodes.wait_converged()
    words = (await fleet.nodes.client("a").kv.get("contended")).value.split(",")[:-1]
    assert sorted(words) == sorted(f"{program}-{number}" for program in fleet.programs for number in range(3))


@pytest.mark.parametrize("mistake", ["token", "ca", "closed-port", "peer-port"])
async def test_a_wrong_setting_gives_an_error_that_names_it(commands, cluster_key, foreign_key, mistake):
    access = cluster_key.with_name("access.toml")
    command = [sys.executable, "-m", "gossip_grpc", "token", "new", "--role", "write", "--name", "shop"]
    token = await asyncio.to_thread(subprocess.check_output, [*command, "--access-file", access], text=True)
    async with Node(config(cluster_key_file=str(cluster_key), access_file=str(access))) as node:
        right = {
            "GOSSIP_ADDRESS": node.client_address,
            "GOSSIP_TLS_CA": cluster_key.with_name("ca.crt"),
            "GOSSIP_TLS_NAME": "gossip-grpc",
            "GOSSIP_TOKEN": token.strip(),
        }
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            variable, value, cause = {
                "token": ("GOSSIP_TOKEN", "wrong", "^UNAUTHENTICATED no"),
                "ca": ("GOSSIP_TLS_CA", foreign_key.with_name("ca.crt"), r"^\S+ no .*certificate"),
                "closed-port": ("GOSSIP_ADDRESS", f"127.0.0.1:{closed.getsockname()[1]}", r"^\S+ no .*refused"),
                "peer-port": ("GOSSIP_ADDRESS", node.peer_address, re.escape(node.peer_address)),
            }[mistake]

            async def check(language):
                async with run_program(language, commands[language], right | {variable: value}) as program:
                    await program.attempt("get", "key", seconds=DEADLINE_SECONDS)  # a JVM first loads its classes
                    message = " ".join(await expect_error(program, ("put", "key", "value")))
                    print(f"\n{language}: {message}")  # noqa: T201  pytest -s
                    assert re.search(cause, message, re.IGNORECASE), (language, message)
                    await program.close()

            await asyncio.gather(*map(check, commands))


@pytest.mark.parametrize("language", LANGUAGES)
async def test_an_unanswered_registration_overlaps_with_the_next_one(commands, language, monkeypatch):
    """A slow node may have registered the instance, and would remove it when the call ends."""
    hold, starts, ends = DiscoveryServicer.Hold, [], []

    async def answer_all_but_the_first(self, request, context):
        starts.append(time.monotonic())
        is_first = len(starts) == 1
        try:
            async for response in hold(self, request, context):
                if not is_first:
                    yield response
        finally:
            if is_first:
                ends.append(time.monotonic())

    monkeypatch.setattr(DiscoveryServicer, "Hold", answer_all_but_the_first)
    async with cluster(2) as nodes:
        variables = {"GOSSIP_ADDRESS": ",".join(node.client_address for node in nodes)}
        async with run_program(language, commands[language], variables) as program:
            program.send("register", "shop", "192.0.2.1", 8000)  # Java would wait until a keepalive answers the call
            await eventually(lambda: nodes[0].resolve("shop"), lambda: "the instance is not registered")
            (instance,) = await nodes[0].resolve("shop")
            slow = next(node for node in nodes if node.config.node_id == instance.node_id)
            monkeypatch.setattr(slow.running.heartbeats, "send_state", lambda: None)
            await until(lambda: ends and len(starts) > 1)
            assert ends[0] - starts[1] > OVERLAP_SECONDS - 0.1


@pytest.mark.parametrize("fault", ["hung", "isolated"])
@pytest.mark.parametrize("language", LANGUAGES)
async def test_a_registration_stays_at_its_old_node_while_the_new_one_has_a_fault(
    commands, language, fault, monkeypatch
):
    """The new node may not have replicated the instance, which would then vanish with the old call."""
    hold, starts, ends = DiscoveryServicer.Hold, [], []
    has_recovered = asyncio.Event()

    async def record_calls(self, request, context):
        starts.append(time.monotonic())
        try:
            async for response in hold(self, request, context):
                yield response
        finally:
            ends.append(time.monotonic())

    async def stay_silent(*_, **__):
        yield await asyncio.Future()

    monkeypatch.setattr(DiscoveryServicer, "Hold", record_calls)
    async with cluster(2) as nodes:
        variables = {"GOSSIP_ADDRESS": ",".join(node.client_address for node in nodes)}
        async with run_program(language, commands[language], variables) as program:
            await program.call("register", "shop", "192.0.2.1", 8000)
            await eventually(lambda: nodes[0].resolve("shop"), lambda: "the instance is not registered")
            (instance,) = await nodes[0].resolve("shop")
            old, new = (
                one.running.heartbeats for one in sorted(nodes, key=lambda one: one.config.node_id != instance.node_id)
            )
            encode_state, send_state = new._encode_state, new.send_state  # noqa: SLF001

            def encode_patient_state():  # the client then cannot notice the hang before the overlap is over
                state = encode_state()
                state.timeout.FromSeconds(600)
                if fault == "isolated" and len(starts) > 1 and not has_recovered.is_set():
                    state.sync_status = SYNC_STATUS_ISOLATED
                return state

            monkeypatch.setattr(new, "_encode_state", encode_patient_state)
            monkeypatch.setattr(new, "send_state", lambda: (fault != "hung" or has_recovered.is_set()) and send_state())
            monkeypatch.setattr(old, "send_state", lambda: None)
            monkeypatch.setattr(old, "watch_node", stay_silent)  # or the client would return
            await until(lambda: len(starts) > 1)
            await asyncio.sleep(OVERLAP_SECONDS + 1.5)
            assert not ends
            has_recovered.set()
            await until(lambda: ends)
