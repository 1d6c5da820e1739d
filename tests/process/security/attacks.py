"""Attacks on real nodes: `python -m tests.process.security.attacks [--only NAME ...] [--seconds N]`.

Three enemies try to do harm: a *stranger* who reaches the ports, a *client* with the least rights, and a *member* that
lies, with a certificate of its own. Each attack goes on for some seconds, in processes of its own. Meanwhile an honest
client writes and reads at every node. Afterwards all nodes must run, agree, and take each other to be alive, none may
have grown by more than `GROWTH`, and no honest call may have failed.
"""

import argparse
import asyncio
import contextlib
import itertools
import os
import resource
import ssl
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from gossip_grpc import AsyncClient, CertificateFiles, ClusterKeyFile, GossipError
from gossip_grpc.gen.gossip.v1 import (
    cluster_pb2,
    common_pb2,
    event_pb2,
    kv_pb2,
    peer_pb2,
    pipeline_pb2,
    set_pb2,
)
from gossip_grpc.node.wire.links import PROTOCOL_VERSION
from gossip_grpc.process.security import cluster_key, tls
from gossip_grpc.process.security.access import Role, format_entry, new_token
from tests.support.processes import NodeProcess

NODES = 3
GROWTH = 1_000
"""MiB that a node may take more than before, at most, while it is attacked."""

MEMBER = "mallory"
MOST = 2**64 - 1


@dataclass(frozen=True)
class Target:
    """What an attacker knows."""

    client: str
    peer: str
    http: str
    dns: str
    ca: str
    token: str
    key: str


Attack = Callable[[Target], Awaitable[None]]
ATTACKS: dict[str, Attack] = {}


def attack(who: str) -> Callable[[Attack], Attack]:
    """Marks an attack. It is run again and again until its time is up."""

    def mark(function: Attack) -> Attack:
        ATTACKS[f"{who}: {function.__name__.replace('_', ' ')}"] = function
        return function

    return mark


async def each(works: Iterable[Awaitable[Any]]) -> None:
    """Do all at once, whatever comes of it."""
    await asyncio.gather(*works, return_exceptions=True)


# A stranger: has reached the ports, and has neither key nor token


def place(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host, int(port)


async def hold(address: str, said: bytes, count: int, seconds: float = 3.0) -> None:
    """Open connections, say something, and keep them open."""
    found = await asyncio.gather(
        *(asyncio.open_connection(*place(address)) for _ in range(count)), return_exceptions=True
    )
    writers = [one[1] for one in found if isinstance(one, tuple)]
    for writer in writers:
        with contextlib.suppress(OSError):
            writer.write(said)
    await asyncio.sleep(seconds)
    for writer in writers:
        writer.close()


@attack("stranger")
async def keeps_2000_connections_open(target: Target) -> None:
    await each([hold(target.client, b"", 1_000), hold(target.peer, b"", 1_000)])


@attack("stranger")
async def begins_2000_handshakes_and_ends_none(target: Target) -> None:
    said = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"
    await each([hold(target.client, said, 1_000), hold(target.peer, said, 1_000)])


@attack("stranger")
async def makes_handshakes_without_a_pause(target: Target) -> None:
    context = ssl.create_default_context(cafile=target.ca)
    context.set_alpn_protocols(["h2"])

    async def shake() -> None:
        until = time.monotonic() + 3
        while time.monotonic() < until:
            with contextlib.suppress(OSError):
                _, writer = await asyncio.open_connection(
                    *place(target.client), ssl=context, server_hostname=cluster_key.NAME
                )
                writer.transport.abort()

    await each(shake() for _ in range(16))


@attack("stranger")
async def sends_garbage_to_all_ports(target: Target) -> None:
    await each(hold(address, os.urandom(4_096), 50, 0.1) for address in (target.client, target.peer, target.http))


@attack("stranger")
async def sends_500_large_requests_without_a_token(target: Target) -> None:
    await send_large(target, "/gossip.v1.KeyValueService/Put", "", 500)


@attack("stranger")
async def sends_500_large_health_checks(target: Target) -> None:
    await send_large(target, "/grpc.health.v1.Health/Check", "", 500)


@attack("stranger")
async def opens_5000_watches_of_health(target: Target) -> None:
    await open_streams(target, "/grpc.health.v1.Health/Watch", "", 5_000)


@attack("stranger")
async def opens_5000_pipelines_without_a_token(target: Target) -> None:
    await open_streams(target, "/gossip.v1.PipelineService/Call", "", 5_000)


@attack("stranger")
async def keeps_1500_http_requests_unfinished(target: Target) -> None:
    await hold(target.http, b"GET /livez HTTP/1.1\r\nHost: x\r\nX-", 1_500)


@attack("stranger")
async def sends_50_large_http_requests_without_a_token(target: Target) -> None:
    head = "POST /gossip.v1.KeyValueService/Put HTTP/1.1\r\nHost: x\r\nContent-Type: application/proto\r\n"
    await hold(target.http, f"{head}Content-Length: 16000000\r\n\r\n".encode() + bytes(15_999_999), 50)


@attack("stranger")
async def keeps_300_dns_connections_open(target: Target) -> None:
    await hold(target.dns, b"\x00", 300)


# A client with the least rights: it may read what is below one prefix


def channel(target: Target, number: int = 0) -> grpc.aio.Channel:
    options = [
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.primary_user_agent", str(number)),  # channels with the same options may share a connection
        ("grpc.max_send_message_length", -1),
        ("grpc.max_receive_message_length", -1),
    ]
    return tls.connect_async(target.client, options, CertificateFiles(target.ca, name=cluster_key.NAME).load())


def with_token(token: str) -> tuple[tuple[str, str], ...]:
    return (("authorization", f"Bearer {token}"),) if token else ()


async def send_large(target: Target, method: str, token: str, count: int, raw: bytes = bytes(8_000_000)) -> None:
    """Send requests that are as large as gRPC takes, all at once."""
    async with channel(target) as connection:
        call: Any = connection.unary_unary(method)
        await each(call(raw, metadata=with_token(token), timeout=10) for _ in range(count))


async def open_streams(target: Target, method: str, token: str, count: int, raw: bytes = b"") -> None:
    """Open streams, and keep them open."""
    channels = [channel(target, number) for number in range(-(-count // 1_000))]

    async def open_one(connection: grpc.aio.Channel) -> Any:
        call: Any = connection.stream_stream(method)(metadata=with_token(token), timeout=8)
        await call.write(raw)
        await call.read()
        return call

    calls = await asyncio.gather(*(open_one(channels[n // 1_000]) for n in range(count)), return_exceptions=True)
    await asyncio.sleep(2)
    for call in calls:
        if not isinstance(call, BaseException):
            call.cancel()
    await each(one.close() for one in channels)


@attack("client")
async def sends_500_large_requests(target: Target) -> None:
    await send_large(target, "/gossip.v1.KeyValueService/Put", target.token, 500)


@attack("client")
async def opens_3000_watches(target: Target) -> None:
    request = kv_pb2.KeyValueServiceWatchRequest(prefix="public/").SerializeToString()
    await open_streams(target, "/gossip.v1.KeyValueService/Watch", target.token, 3_000, request)


def waiting(number: int, padding: int = 0) -> kv_pb2.KeyValueServiceGetRequest:
    """A request whose session has seen what never comes."""
    origin = common_pb2.Origin(node_id=f"nobody{number}", generation=1)
    session = common_pb2.Session(clock=1, dots=[common_pb2.Dot(origin=origin, sequence=1)])
    return kv_pb2.KeyValueServiceGetRequest(key="public/x" + "x" * padding, session=session)


@attack("client")
async def waits_in_3000_calls_for_what_never_comes(target: Target) -> None:
    async with channel(target, 1) as one, channel(target, 2) as two, channel(target, 3) as three:
        calls: list[Any] = [each.unary_unary("/gossip.v1.KeyValueService/Get") for each in (one, two, three)]
        await each(
            calls[number % 3](waiting(number).SerializeToString(), metadata=with_token(target.token), timeout=5)
            for number in range(3_000)
        )


@attack("client")
async def fills_100_pipelines(target: Target) -> None:
    calls = [
        pipeline_pb2.PipelinedCall(
            id=number, method="/gossip.v1.KeyValueService/Get", request=waiting(number, 7_000_000).SerializeToString()
        )
        for number in (1,)
    ]
    request = pipeline_pb2.PipelineServiceCallRequest(calls=calls).SerializeToString()

    async def fill(connection: grpc.aio.Channel) -> None:
        call: Any = connection.stream_stream("/gossip.v1.PipelineService/Call")(
            metadata=with_token(target.token), timeout=8
        )
        for _ in range(20):
            await call.write(request)

    async with channel(target) as connection:
        await each(fill(connection) for _ in range(100))


def repeated(message: Any, count: int) -> bytes:
    """A message with something repeated as often as it may have."""
    raw: bytes = message.SerializeToString()
    return raw * count


COSTLY: dict[str, bytes] = {
    "KeyValueService/PutMany": repeated(
        kv_pb2.KeyValueServicePutManyRequest(entries=[kv_pb2.PutManyEntry(key="public/a")]), 600_000
    ),
    "SetService/Add": repeated(set_pb2.SetServiceAddRequest(elements=[common_pb2.Value(text="")]), 1_500_000),
    "EventService/Subscribe": repeated(event_pb2.EventServiceSubscribeRequest(topics=["public/*"]), 800_000),
    "ClusterService/ListMembers": repeated(
        cluster_pb2.ClusterServiceListMembersRequest(statuses=[cluster_pb2.MEMBER_STATUS_ALIVE]), 2_600_000
    ),
    "KeyValueService/Get": repeated(waiting(1), 200_000),
}


@attack("client")
async def sends_requests_of_millions_of_parts(target: Target) -> None:
    async with channel(target) as connection:
        for method, raw in COSTLY.items():
            call: Any = connection.stream_stream(f"/gossip.v1.{method}")(metadata=with_token(target.token), timeout=20)
            with contextlib.suppress(grpc.aio.AioRpcError):
                await call.write(raw[: 8 << 20])
                await call.done_writing()
                await call.read()


# A member that lies: it has a certificate, in its own name


def sender(address: str = "127.0.0.1:9") -> peer_pb2.Sender:
    return peer_pb2.Sender(
        cluster="default",
        protocol=PROTOCOL_VERSION,
        node_id=MEMBER,
        generation=int(time.time() * 1000),
        address=address,
    )


@contextlib.asynccontextmanager
async def as_member(target: Target) -> AsyncIterator[grpc.aio.Channel]:
    credentials = ClusterKeyFile(target.key, MEMBER).load()
    options = (("grpc.use_local_subchannel_pool", 1), ("grpc.max_receive_message_length", -1))
    async with tls.connect_async(target.peer, options, credentials) as connection:
        yield connection


async def say(target: Target, frames: Sequence[peer_pb2.LinkFrame], times: int, seconds: float = 3.0) -> None:
    """Open a link, and send a message on it again and again; take what comes back."""
    async with as_member(target) as connection:
        call: Any = connection.stream_stream("/gossip.v1.PeerService/Link")(timeout=seconds + 5)
        hello = peer_pb2.LinkFrame(hello=peer_pb2.LinkHello(sender=sender()))
        await call.write(peer_pb2.LinkRequest(frames=[hello]).SerializeToString())
        raw = peer_pb2.LinkRequest(frames=frames).SerializeToString()

        async def listen() -> None:
            with contextlib.suppress(grpc.aio.AioRpcError):
                while await call.read() is not grpc.aio.EOF:
                    pass

        listening = asyncio.create_task(listen())
        until = time.monotonic() + seconds
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            for _ in range(times):
                if time.monotonic() > until:
                    break
                await call.write(raw)
        call.cancel()
        await each([listening])


async def recent(target: Target) -> peer_pb2.Dots:
    """What the node has spread lately, as it tells a new neighbour."""
    found = peer_pb2.Dots()
    async with as_member(target) as connection:
        call: Any = connection.stream_stream("/gossip.v1.PeerService/Link")(timeout=5)
        hello = peer_pb2.LinkFrame(hello=peer_pb2.LinkHello(sender=sender()))
        await call.write(peer_pb2.LinkRequest(frames=[hello]).SerializeToString())
        with contextlib.suppress(grpc.aio.AioRpcError):
            while (raw := await call.read()) is not grpc.aio.EOF:
                for frame in peer_pb2.LinkResponse.FromString(raw).frames:
                    if frame.HasField("have"):
                        return frame.have
    return found


@attack("member")
async def asks_for_the_same_records_again_and_again(target: Target) -> None:
    dots = await recent(target)
    many = peer_pb2.Dots(
        origins=dots.origins,
        writers=list(itertools.islice(itertools.cycle(dots.writers), 10_000)),
        sequences=list(itertools.islice(itertools.cycle(dots.sequences), 10_000)),
    )
    await say(target, [peer_pb2.LinkFrame(graft=many)] * 20, 100)


@attack("member")
async def asks_for_everything_a_million_times(target: Target) -> None:
    await say(target, [peer_pb2.LinkFrame(graft=peer_pb2.Dots())] * 500_000, 5)


def invented(count: int = 10_000) -> peer_pb2.Dots:
    origins = [common_pb2.Origin(node_id=f"x{number}", generation=1) for number in range(count)]
    return peer_pb2.Dots(origins=origins, writers=range(count), sequences=[1] * count)


@attack("member")
async def announces_writes_that_do_not_exist(target: Target) -> None:
    await say(target, [peer_pb2.LinkFrame(have=invented())] * 20, 1_000)


@attack("member")
async def cuts_itself_out_of_a_million_trees(target: Target) -> None:
    await say(target, [peer_pb2.LinkFrame(prune=invented())] * 20, 1_000)


@attack("member")
async def says_hello_a_hundred_thousand_times(target: Target) -> None:
    frames = [
        peer_pb2.LinkFrame(hello=peer_pb2.LinkHello(sender=sender(f"127.0.0.1:{number % 60_000 + 1}")))
        for number in range(20_000)
    ]
    await say(target, frames, 5)


def registers(count: int, first: int = 1, key: str = "junk/{}") -> peer_pb2.Delta:
    origin = common_pb2.Origin(node_id=MEMBER, generation=int(time.time() * 1000))
    columns = peer_pb2.RegisterColumns(
        origins=[0] * count,
        sequences=range(first, first + 2 * count, 2),
        clocks=[1] * count,
        keys=[key.format(number) for number in range(count)],
        texts=["x"] * count,
    )
    return peer_pb2.Delta(origins=[origin], columns=columns)


async def push(target: Target, requests: Iterable[peer_pb2.PushRequest], seconds: float = 3.0) -> None:
    async with as_member(target) as connection:
        call: Any = connection.unary_unary("/gossip.v1.PeerService/Push")
        until = time.monotonic() + seconds
        for request in requests:
            with contextlib.suppress(grpc.aio.AioRpcError):
                await call(request.SerializeToString(), timeout=10)
            if time.monotonic() > until:
                return


@attack("member")
async def pushes_100000_records_in_a_message(target: Target) -> None:
    await push(target, [peer_pb2.PushRequest(sender=sender(), delta=registers(100_000))] * 20)


@attack("member")
async def makes_a_hundred_thousand_holes(target: Target) -> None:
    await push(
        target,
        (
            peer_pb2.PushRequest(sender=sender(), delta=registers(5_000, first=1 + 10_001 * number))
            for number in range(20)
        ),
    )


@attack("member")
async def compares_digests_of_a_million_ranges(target: Target) -> None:
    ranges = [common_pb2.SequenceRange(first=3 * number + 3, last=3 * number + 3) for number in range(300_000)]
    known = peer_pb2.OriginDigest(origin=common_pb2.Origin(node_id=MEMBER, generation=1), sequence=1, above=ranges)
    request = peer_pb2.PullRequest(sender=sender(), digest=peer_pb2.Digest(origins=[known]))
    async with as_member(target) as connection:
        for _ in range(10):
            pull: Any = connection.unary_stream("/gossip.v1.PeerService/Pull")
            call = pull(request.SerializeToString(), timeout=10)
            with contextlib.suppress(grpc.aio.AioRpcError):
                while await call.read() is not grpc.aio.EOF:
                    pass


@attack("member")
async def fetches_everything_without_a_pause(target: Target) -> None:
    request = peer_pb2.PullRequest(sender=sender(), digest=peer_pb2.Digest()).SerializeToString()

    async def fetch(connection: grpc.aio.Channel) -> None:
        until = time.monotonic() + 3
        while time.monotonic() < until:
            pull: Any = connection.unary_stream("/gossip.v1.PeerService/Pull")
            call = pull(request, timeout=5)
            with contextlib.suppress(grpc.aio.AioRpcError):
                while await call.read() is not grpc.aio.EOF:
                    pass

    async with as_member(target) as connection:
        await each(fetch(connection) for _ in range(50))


@attack("member")
async def accuses_everybody_in_all_names(target: Target) -> None:
    async with as_member(target) as connection:
        pull: Any = connection.unary_stream("/gossip.v1.PeerService/Pull")
        request = peer_pb2.PullRequest(sender=sender(), digest=peer_pb2.Digest())
        found: dict[str, tuple[common_pb2.Origin, int]] = {}
        async for raw in pull(request.SerializeToString(), timeout=10):
            delta = peer_pb2.PullResponse.FromString(raw).delta
            for member in delta.members:
                origin = delta.origins[member.origin]
                found[origin.node_id] = origin, member.incarnation
    real = {name: who for name, who in found.items() if name.startswith("n")}
    for round_ in range(20):
        origins = [who for who, _ in real.values()]
        accusations = [
            peer_pb2.AccusationRecord(
                origin=index,
                sequence=1_000_000 + 1_000 * round_ + 10 * index + number,
                clock=1,
                target_node_id=name,
                target_generation=who.generation,
                target_incarnation=incarnation + round_,
                made_at_seconds=time.time(),
                phi=9,
            )
            for index in range(len(origins))
            for number, (name, (who, incarnation)) in enumerate(real.items())
            if number != index
        ]
        delta = peer_pb2.Delta(origins=origins, accusations=accusations)
        await push(target, [peer_pb2.PushRequest(sender=sender(), delta=delta)])
        await asyncio.sleep(0.1)


@attack("member")
async def fills_the_log(target: Target) -> None:
    def requests() -> Iterable[peer_pb2.PushRequest]:
        for number in itertools.count():
            who = sender()
            who.node_id = f"liar{number}"
            yield peer_pb2.PushRequest(sender=who)

    await push(target, requests())


@attack("member")
async def invents_1000_members(target: Target) -> None:
    now = int(time.time() * 1000)
    names = [f"ghost{number}" for number in range(1_000)]
    members = [
        peer_pb2.MemberRecord(
            origin=number, sequence=1, clock=1, incarnation=1, peer_address="127.0.0.1:9", client_address="127.0.0.1:9"
        )
        for number in range(len(names))
    ]
    origins = [common_pb2.Origin(node_id=name, generation=now) for name in names]
    await push(
        target,
        [peer_pb2.PushRequest(sender=sender(), delta=peer_pb2.Delta(origins=origins, members=members))],
    )


# The cluster, and whoever uses it honestly


@dataclass
class Honest:
    """Writes and reads at each node, and counts."""

    clients: Sequence[AsyncClient]
    http: Sequence[str]
    made: int = 0
    slowest: float = 0.0
    failed: int = 0
    problem: str = ""

    async def work(self) -> None:
        await asyncio.gather(*(self._work(client) for client in self.clients), *map(self._ask_health, self.http))

    async def _work(self, client: AsyncClient) -> None:
        for number in itertools.count():
            await self._count(self._write_and_read(client, f"honest/{number % 100}"))
            await asyncio.sleep(0.02)

    async def _write_and_read(self, client: AsyncClient, key: str) -> None:
        await client.kv.put(key, "v" * 1000)
        await client.kv.get(key)

    async def _ask_health(self, address: str) -> None:
        """As a supervisor does, which would restart the node."""
        while True:
            await self._count(self._live(address))
            await asyncio.sleep(0.2)

    async def _live(self, address: str) -> None:
        async with asyncio.timeout(10):
            reader, writer = await asyncio.open_connection(*place(address))
            writer.write(b"GET /livez HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            answer = await reader.read()
            writer.close()
        if b" 200 " not in answer:
            raise OSError(f"/livez answered {answer[:80]!r}")

    async def _count(self, call: Awaitable[None]) -> None:
        begun = time.monotonic()
        try:
            await call
        except (GossipError, OSError) as error:
            self.failed += 1
            self.problem = f"{type(error).__name__}: {error}"[:300]
        self.made += 1
        self.slowest = max(self.slowest, time.monotonic() - begun)


def memory(node: NodeProcess, *, anew: bool = False) -> int:
    """MiB that a node took at most, since it was asked for `anew`."""
    if anew:
        Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) >> 10


async def run(names: Sequence[str], seconds: float) -> list[str]:
    """Start a cluster, and attack it; returns what must not be."""
    problems = []
    with tempfile.TemporaryDirectory(prefix="gossip-") as folder:
        key, access, ca = (Path(folder) / name for name in ("cluster.key", "access.toml", "ca.crt"))
        key.touch(0o600)
        key.write_text(cluster_key.new_key())
        [secret] = cluster_key.parse_keys(key.read_text())
        ca.write_bytes(cluster_key.Authority(secret).pem)
        least, most = new_token(), new_token()
        access.write_text(
            format_entry("least", least, Role.READ, {"prefixes": ["public/"]})
            + format_entry("most", most, Role.ADMIN, {})
        )
        flags = ("--cluster-key-file", str(key), "--access-file", str(access), "--profile", "local")
        more = ("--http-listen", "127.0.0.1:0", "--dns-listen", "127.0.0.1:0", "--log-format", "json")
        async with contextlib.AsyncExitStack() as stack:
            nodes: list[NodeProcess] = []
            for number in range(NODES):
                join = ("--join", nodes[0].peer_address) if nodes else ()
                nodes.append(await NodeProcess.start("--node-id", f"n{number}", *flags, *more, *join))
                stack.push_async_callback(nodes[-1].close)
            trusted = CertificateFiles(str(ca), name=cluster_key.NAME)
            clients = [
                await stack.enter_async_context(
                    AsyncClient(node.client_address, security=trusted, token=most, retries=False, timeout=30)
                )
                for node in nodes
            ]
            started = [await node.wait_for_log("node started") for node in nodes]
            for client in clients:
                while not (await client.status()).ready:  # noqa: ASYNC110  another process's state
                    await asyncio.sleep(0.05)
            victim = started[0]
            target = [
                *(victim[name] for name in ("client_address", "peer_address", "http_address", "dns_address")),
                *(str(ca), least, str(key)),
            ]
            for name in names:
                honest = Honest(clients, [one["http_address"] for one in started])
                before = [memory(node, anew=True) for node in nodes]
                lines = len(nodes[0].log)
                working = asyncio.create_task(honest.work())
                attacker = await asyncio.create_subprocess_exec(
                    *("nice", sys.executable, "-m", "tests.process.security.attacks", "--against", *target),
                    *("--only", name, "--seconds", str(seconds)),
                )
                code = await attacker.wait()
                working.cancel()
                await asyncio.wait([working])
                grown = max(memory(node) - old for node, old in zip(nodes, before, strict=True))
                begun = time.monotonic()
                found = await harm(nodes, clients)
                if honest.failed:
                    found.append(f"{honest.failed} honest calls failed, the last with {honest.problem}")
                if grown > GROWTH:
                    found.append(f"a node took {grown} MiB more")
                if code:
                    found.append(f"the attack itself failed with exit code {code}")
                print(  # noqa: T201  for whoever runs it
                    f"{'HARM' if found else 'ok  '} {name}: {honest.made} honest calls, {honest.failed} failed, "
                    f"slowest {honest.slowest * 1000:.0f} ms; +{grown} MiB; {len(nodes[0].log) - lines} lines logged; "
                    f"well after {time.monotonic() - begun:.1f} s",
                    *(f"     {problem}" for problem in found),
                    sep="\n",
                    flush=True,
                )
                problems += [f"{name}: {problem}" for problem in found]
    return problems


async def harm(nodes: Sequence[NodeProcess], clients: Sequence[AsyncClient]) -> list[str]:
    """What is still wrong a minute after an attack."""
    if ended := [node.process.pid for node in nodes if node.process.returncode is not None]:
        return [f"{len(ended)} nodes have ended"]
    until = time.monotonic() + 60
    waiting = dict(enumerate(clients))  # those whose write has not been made yet
    while True:
        wrong = []
        try:
            for number, client in list(waiting.items()):
                await client.kv.put(f"well/{number}", str(until))
                del waiting[number]
            for number, client in enumerate(clients):
                states = {member.node_id: member.status.name for member in await client.members()}
                if dead := [f"n{other}" for other in range(NODES) if states.get(f"n{other}") != "ALIVE"]:
                    wrong.append(f"to n{number} {', '.join(dead)} are not alive")
            if len({(await client.status()).fingerprint for client in clients}) > 1:
                wrong.append("the nodes do not agree")
        except GossipError as error:
            wrong.append(f"{type(error).__name__}: {error}"[:300])
        if not wrong or time.monotonic() > until:
            return wrong
        await asyncio.sleep(0.2)


async def strike(name: str, target: Target, seconds: float) -> None:
    """Make one attack again and again."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        await ATTACKS[name](target)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", action="append", default=[], help="attacks whose names have this in them")
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--against", nargs=7, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    names = [name for name in ATTACKS if not arguments.only or any(part in name for part in arguments.only)]
    if not names:
        parser.error(f"no attack has that in its name; there are: {', '.join(ATTACKS)}")
    if arguments.against:
        asyncio.run(strike(names[0], Target(*arguments.against), arguments.seconds))
        return 0
    problems = asyncio.run(run(names, arguments.seconds))
    print(f"{len(names)} attacks, {len(problems)} did harm", *problems, sep="\n")  # noqa: T201  for whoever runs it
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
