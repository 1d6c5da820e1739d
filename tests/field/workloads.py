"""The clients. Each uses only the public library, and records its calls and their results."""

import asyncio
import json
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from random import Random, uniform
from typing import Any

from dnslib import RCODE, DNSRecord

from gossip_grpc.client import (
    AsyncClient,
    AsyncRegistration,
    CounterEventKind,
    Deletion,
    GossipError,
    KeyNotFoundError,
    KeyValueEventKind,
    MemberEventKind,
    PermissionDeniedError,
    Session,
    SetEventKind,
    SubscriptionEventKind,
    UnavailableError,
)
from gossip_grpc.errors import Reason
from tests.field.consumers import BeatWriter, Consumer, MirrorSampler
from tests.field.history import (
    Addition,
    Change,
    Content,
    Element,
    Instance,
    Lease,
    Listing,
    Outcome,
    Probe,
    Publication,
    Read,
    Sighting,
    Told,
    Write,
    now,
)
from tests.field.records import BatchWatcher, RecordWorker
from tests.field.short_lived import ShortLivedWorker
from tests.field.world import DNS_PORT, HTTP_PORT, World

PAUSE = 0.02
"""Seconds between two calls of one client: the faults are the point, not the load."""

SINGLE_NODE_TIMEOUT, FAILOVER_TIMEOUT = 2.0, 5.0
"""Call timeouts in seconds, for clients with one address and with all addresses."""

ROUTINE_TIMEOUT = 60.0
"""Seconds for a call that must not fail, however busy the machine is."""

DIGITS = 31
"""The number of increments that can be told apart in one counter's value."""


async def attempt(change: Change, call: Awaitable[object]) -> GossipError | None:
    """Perform a write, and record its outcome."""
    change.begun = now()
    try:
        answer = await call
    except GossipError as error:
        change.outcome = Outcome.UNKNOWN if error.may_have_taken_effect else Outcome.NOTHING
        return error
    else:
        # Where nothing was found to delete, nothing was written.
        change.outcome = Outcome.UNKNOWN if isinstance(answer, Deletion) and not answer.found else Outcome.DONE
        session = answer.session if isinstance(answer, Deletion) else answer
        if isinstance(session, Session) and session.dots:
            change.dot = str(session.dots[-1])
        return None
    finally:
        change.ended = now()


class SessionClient:
    """Moves between nodes with one session, and writes and reads keys, sets and leases."""

    def __init__(self, world: World, name: str, rng: Random) -> None:
        self._world = world
        self._name = name
        self._rng = rng
        self._clients = {at: world.keys.client(at, timeout=SINGLE_NODE_TIMEOUT) for at in world.places}
        self._node = rng.choice(world.names)
        self._session = Session()
        self._seen: defaultdict[str, frozenset[Write]] = defaultdict(frozenset)
        self._elements: list[Element] = []
        self._count = 0

    def begin(self) -> None:
        """A new act, and a new session."""
        self._session = Session()
        self._forget()

    def _forget(self) -> None:
        """Drop the session, and the expectations that come with it."""
        self._seen.clear()
        self._elements.clear()

    async def step(self) -> None:
        """One call."""
        if self._rng.random() < 0.3:
            self._node = self._rng.choice(self._world.names)
        client = self._clients[self._world.addresses[self._node]]
        client.session = self._session
        actions = [self._put, self._put_many, self._delete, self._get, self._add, self._remove, self._lease]
        [action] = self._rng.choices(actions, WEIGHTS)
        error = await action(client)
        self._session = client.session
        if error is None or error.reason == Reason.KEY_NOT_FOUND:
            return
        self._node = self._rng.choice(self._world.names)
        if error.reason == Reason.SESSION_LOST:
            self._forget()  # some of the session's writes are lost, and the client got that error

    async def close(self) -> None:
        for client in self._clients.values():
            await client.close()

    def _key(self) -> str:
        """A key that only this client writes, or a shared one."""
        owner = self._name if self._rng.random() < 0.7 else "all"
        return f"keys/{self._world.act}/{owner}/{self._rng.randrange(3)}"

    def _new(self) -> str:
        self._count += 1
        return f"{self._name}-{self._world.act}-{self._count}"

    def _durability(self) -> str | None:
        """By default DISK where there is one."""
        return "memory" if self._rng.random() < 0.2 else None

    async def _write(
        self, key: str, value: str | None, call: Callable[..., Awaitable[object]], *args: str
    ) -> GossipError | None:
        durability = self._durability()
        durable = durability is None and self._world.has_disk(self._node)
        write = Write(key=key, value=value, node=self._node, seen=self._seen[key], durable=durable, begun=now())
        self._world.history.writes[key].append(write)
        error = await attempt(write, call(*args, durability=durability))
        if write.outcome is Outcome.DONE:
            self._seen[key] |= {write}
        return error

    async def _put(self, client: AsyncClient) -> GossipError | None:
        key, value = self._key(), self._new()
        return await self._write(key, value, client.kv.put, key, value)

    async def _put_many(self, client: AsyncClient) -> GossipError | None:
        """Several keys in one call, which take effect together."""
        history, node = self._world.history, self._node
        writes = [
            Write(key=key, value=self._new(), node=node, seen=self._seen[key], durable=self._world.has_disk(node))
            for key in {self._key() for _ in range(4)}
        ]
        for write in writes:
            write.begun = now()
            history.writes[write.key].append(write)
        first = writes[0]
        error = await attempt(first, client.kv.put_many({write.key: str(write.value) for write in writes}))
        first.dot = ""  # that of the last entry, or of none
        for write in writes:
            write.ended, write.outcome = first.ended, first.outcome
            if write.outcome is Outcome.DONE:
                self._seen[write.key] |= {write}
        return error

    async def _delete(self, client: AsyncClient) -> GossipError | None:
        key = self._key()
        return await self._write(key, None, client.kv.delete, key)

    async def _get(self, client: AsyncClient) -> GossipError | None:
        key, history = self._key(), self._world.history
        seen, begun = self._seen[key], now()
        try:
            value = (await client.kv.get(key)).value
        except KeyNotFoundError:
            history.reads.append(Read(self._node, key, None, seen, now()))
            return None
        except GossipError as error:
            return error
        found = next((write for write in history.writes[key] if write.value == value), None)
        if found is None:
            history.misfits.append(f"{self._node} showed {value!r} as {key}, which nobody wrote")
            return None
        found.sights.append((self._node, begun))
        history.reads.append(Read(self._node, key, found, seen, now()))
        self._seen[key] = seen | found.seen | {found}
        return None

    async def _add(self, client: AsyncClient) -> GossipError | None:
        element = Element(
            key=f"bag/{self._world.act}", name=self._new(), node=self._node, durable=self._world.has_disk(self._node)
        )
        self._world.history.elements.append(element)
        error = await attempt(element, client.set.add(element.key, element.name))
        if error is None:
            self._elements.append(element)
        return error

    async def _remove(self, client: AsyncClient) -> GossipError | None:
        if not self._elements:
            return None
        element = self._elements.pop(self._rng.randrange(len(self._elements)))
        element.removed = Change(node=self._node, durable=self._world.has_disk(self._node))
        return await attempt(element.removed, client.set.remove(element.key, element.name))

    async def _lease(self, client: AsyncClient) -> GossipError | None:
        if self._node in self._world.wrong:
            return None  # the TTL would be as wrong as the node's clock
        ttl, node_bound = self._rng.choice([(2.0, False), (3.0, True), (600.0, False), (0.0, True)])
        if "GOSSIP_REAP_AFTER" in self._world.settings:
            node_bound = False  # the value would end when its node is reaped
        lease = Lease(
            key=f"lease/{self._new()}",
            ttl=ttl,
            node_bound=node_bound,
            node=self._node,
            durable=self._world.has_disk(self._node),
        )
        self._world.history.leases.append(lease)
        if self._rng.random() < 0.5:
            key = f"presence/{self._world.act}"
            return await attempt(lease, client.set.add(key, lease.key, ttl=ttl or None, node_bound=node_bound))
        return await attempt(lease, client.kv.put(lease.key, "x", ttl=ttl or None, node_bound=node_bound))


WEIGHTS = (30, 5, 10, 30, 10, 5, 6)
"""Weights of put, put many, delete, get, set add, set remove, and put with a TTL."""


class Worker:
    """Adds to counters and publishes events, by a client that has all addresses."""

    def __init__(self, world: World, name: str, rng: Random) -> None:
        self._world = world
        self._name = name
        self._clients = [world.keys.client(world.places, timeout=FAILOVER_TIMEOUT, sessions=False) for _ in range(2)]
        self._rng = rng
        self._count = 0

    def begin(self) -> None:
        """A new act: new counters."""
        self._count += -self._count % DIGITS

    async def step(self) -> None:
        """One addition and one event."""
        counter, digit = divmod(self._count, DIGITS)
        self._count += 1
        request = f"{self._name}-{self._count}"
        addition = Addition(key=f"tally/{self._name}/{counter}", digit=digit)
        self._world.history.additions.append(addition)
        await self._call(addition, lambda client: client.counter.add(addition.key, 4**digit, request_id=request))
        event = Publication(payload=f"{self._name}-{self._count}")
        self._world.history.publications.append(event)
        await self._call(event, lambda client: client.event.publish("news", event.payload, request_id=request))

    async def close(self) -> None:
        for client in self._clients:
            await client.close()

    async def _call(self, change: Change, make: Callable[[AsyncClient], Awaitable[object]]) -> None:
        """Make a call, and sometimes retry it from another client at another node, as after a crash."""
        first, second = self._clients
        await attempt(change, make(first))
        change.node = self._world.node_at(first.address)
        change.durable = self._world.has_disk(change.node)
        if change.outcome is not Outcome.NOTHING and self._rng.random() < RETRY_PROBABILITY:
            with suppress(GossipError):
                await make(second)


RETRY_PROBABILITY = 0.1
"""The probability that a worker retries an acknowledged call."""


class Program:
    """Runs as an instance of the service `web` for a while, and then as another; it outlives acts."""

    def __init__(self, world: World, name: str, rng: Random) -> None:
        self._world = world
        self._rng = rng
        self._client = world.keys.client(world.places, timeout=FAILOVER_TIMEOUT, sessions=False)
        self._ports = iter(range(ord(name[0]) * 500, 65536))
        self._instance: Instance | None = None
        self._registration: AsyncRegistration | None = None

    def begin(self) -> None:
        """A new act, and the same program."""
        if self._instance is not None:
            self._world.history.instances.append(self._instance)

    async def step(self) -> None:
        """Begin, go on, or end."""
        if self._instance is None:
            instance = Instance(port=next(self._ports), ttl=self._rng.choice([0.0, 0.0, 3.0]))
            self._world.history.instances.append(instance)
            if instance.ttl:
                await attempt(instance, self._client.renew("web", instance.port, ttl=instance.ttl))
                instance.node = self._world.node_at(self._client.address)
                instance.gone = instance.ended + instance.ttl
            else:
                self._registration = self._client.register("web", instance.port)
                await attempt(instance, self._registration.start())
                self._instance = instance
                if instance.outcome is not Outcome.DONE:
                    await self._end(instance)
        elif self._rng.random() < EXIT_PROBABILITY:
            await self._end(self._instance)
        await asyncio.sleep(0.1)

    async def close(self) -> None:
        if self._instance is not None:
            await self._end(self._instance)
        await self._client.close()

    async def _end(self, instance: Instance) -> None:
        if self._registration is not None:
            await self._registration.close()
        instance.gone, self._instance, self._registration = now(), None, None


EXIT_PROBABILITY = 0.01
"""The probability that a program ends, drawn ten times a second."""


class ServiceResolver:
    """Queries the nodes in turn for instances of `web`, by gRPC, HTTP and DNS."""

    def __init__(self, world: World, rng: Random) -> None:
        self._world = world
        self._rng = rng
        self._clients = {at: world.keys.client(at, timeout=SINGLE_NODE_TIMEOUT, sessions=False) for at in world.places}
        self._ways = (self._grpc, self._http, self._dns)

    def begin(self) -> None:
        """Nothing to forget."""

    async def step(self) -> None:
        """Send one query."""
        await self._ask(self._rng.choice(self._world.names), self._rng.choice(self._ways))

    async def ask_all(self) -> None:
        """Send every kind of query to every node."""
        await asyncio.gather(*(self._ask(node, way) for node in self._world.names for way in self._ways))

    async def _ask(self, node: str, way: Callable[[str], Awaitable[list[int]]]) -> None:
        begun = now()
        try:
            async with asyncio.timeout(SINGLE_NODE_TIMEOUT):
                ports = frozenset(await way(self._world.addresses[node]))
        except GossipError, OSError, EOFError, TimeoutError:
            return
        self._world.history.listings.append(Listing(node, way.__name__[1:], begun, now(), ports))

    async def close(self) -> None:
        for client in self._clients.values():
            await client.close()

    async def _grpc(self, address: str) -> list[int]:
        return [instance.port for instance in await self._clients[address].resolve("web")]

    async def _http(self, address: str) -> list[int]:
        token = f"Authorization: Bearer {self._world.keys.token('workloads')}\r\nConnection: close"
        question = f"GET /sd/prometheus?service=web HTTP/1.1\r\nHost: {address}\r\n{token}\r\n\r\n"
        answer = await _ask(address, HTTP_PORT, question.encode())
        head, _, body = answer.partition(b"\r\n\r\n")
        is_whole = f"content-length: {len(body)}".encode() in head.lower().split(b"\r\n")  # unless it was killed
        if b" 200 " not in head.partition(b"\r\n")[0] or not is_whole:
            raise OSError(head.decode())
        return [int(target.rpartition(":")[2]) for group in json.loads(body) for target in group["targets"]]

    async def _dns(self, address: str) -> list[int]:
        question = bytes(DNSRecord.question("web.service.gossip", "SRV").pack())
        answer = await _ask(address, DNS_PORT, len(question).to_bytes(2, "big") + question, answer_bytes=2)
        response = DNSRecord.parse(answer)
        if response.header.rcode == RCODE.SERVFAIL:
            raise OSError("the node has not synced")
        return [record.rdata.port for record in response.rr]


async def _ask(address: str, port: int, question: bytes, *, answer_bytes: int = 0) -> bytes:
    """Send a request, and read the response until the connection closes, or for the length in its first bytes."""
    reader, writer = await asyncio.open_connection(address.rpartition(":")[0], port)
    try:
        writer.write(question)
        if answer_bytes:
            return await reader.readexactly(int.from_bytes(await reader.readexactly(answer_bytes), "big"))
        return await reader.read()
    finally:
        writer.close()


class ReadOnlyClient:
    """Has read-only access to keys, and attempts forbidden calls and revoked credentials."""

    def __init__(self, world: World, rng: Random) -> None:
        self._world = world
        self._rng = rng

    def begin(self) -> None:
        """Nothing to forget."""

    async def step(self) -> None:
        node, keys = self._rng.choice(self._world.names), self._world.keys
        former = self._rng.choice(keys.former or [{}])
        async with keys.client(self._world.addresses[node], "guest", timeout=SINGLE_NODE_TIMEOUT, **former) as client:
            calls: dict[str, Callable[[], Awaitable[object]]] = {
                "read keys/": lambda: client.kv.get("keys/guest"),
                "write keys/": lambda: client.kv.put("keys/guest", "x"),
                "read lease/": lambda: client.kv.get("lease/guest"),
                "count": lambda: client.counter.add("keys/guest", 1),
                "see services": lambda: client.resolve("web"),
            }
            what = self._rng.choice(list(calls))
            may, refused = what == "read keys/" and not former, False
            try:
                await calls[what]()
            except KeyNotFoundError:
                pass
            except PermissionDeniedError:
                refused = True
            except GossipError:
                return  # an unreachable node rejects nothing
            who = "a guest" if not former else f"somebody with a former {'key' if 'security' in former else 'token'}"
            self._world.history.trespasses.append(
                "" if may is not refused else f"{node} {'refused' if refused else 'allowed'} {who} to {what}"
            )
        await asyncio.sleep(1.0)

    async def close(self) -> None:
        """It has no client of its own."""


class Prober:
    """Continuously writes and reads at one node, without a session."""

    def __init__(self, world: World, node: str) -> None:
        self._world = world
        self._node = node
        self._clients = {at: world.keys.client(at, timeout=FAILOVER_TIMEOUT, sessions=False) for at in world.places}

    def begin(self) -> None:
        """Nothing to forget."""

    async def step(self) -> None:
        begun, error = now(), ""
        client = self._clients[self._world.addresses[self._node]]
        try:
            await client.kv.put(f"probe/{self._node}", "x", durability="memory")
            await client.kv.get(f"probe/{self._node}")
        except GossipError as failure:
            error = str(failure)
        self._world.history.probes.append(Probe(self._node, begun, now(), error))
        await asyncio.sleep(0.3)

    async def close(self) -> None:
        for client in self._clients.values():
            await client.close()


class FailoverProber:
    """Continuously increments, writes and reads back, through a client with all addresses and a session."""

    def __init__(self, world: World) -> None:
        self._world = world
        # A session cannot move across a thin link without long waits, so the client stays at the first site there.
        first, *_ = nodes = world.deployment.nodes
        near = [node for node in nodes if node.zone == first.zone or not world.deployment.bandwidth]
        self._client = world.keys.client([world.addresses[node.name] for node in near], timeout=ROUTINE_TIMEOUT)
        self._count = 0

    def begin(self) -> None:
        """A new session, because an earlier fault may have lost writes of the old one."""
        self._client.session = Session()

    async def step(self) -> None:
        if self._world.history.has_faults:
            return  # any call may fail
        await self._probe()
        while any(trouble.ended > now() - 3 for trouble in self._world.history.troubles):  # until the last restart
            await asyncio.sleep(0.1)
            await self._probe()

    async def _probe(self) -> None:
        self._count += 1
        begun, error, value = now(), "", str(self._count)
        try:
            await self._client.counter.add("probe/any", 1)
            await self._client.kv.put("probe/any", value)
            if (found := (await self._client.kv.get("probe/any")).value) != value:
                error = f"it wrote {value}, and read {found}"
        except GossipError as failure:
            # The node that stops is of the earlier release, which decides when to cancel the calls in progress.
            if failure.may_have_taken_effect and self._world.history.is_upgrade:
                return
            error = str(failure)
        self._world.history.probes.append(Probe("", begun, now(), error))

    async def close(self) -> None:
        await self._client.close()


class Watcher:
    """Watches all data through a client with all addresses, and keeps a copy from the events."""

    def __init__(self, world: World, name: str) -> None:
        self.name = name
        self.known = Content()
        self._world = world
        self._client = world.keys.client(world.places, timeout=FAILOVER_TIMEOUT, sessions=False)

    async def keys(self, begun: asyncio.Event) -> None:
        known = self.known.registers
        async for event in self._client.kv.watch("keys/", reconnect=math.inf):
            begun.set()
            match event.kind:
                case KeyValueEventKind.RESET:
                    known.clear()
                case KeyValueEventKind.CURRENT:
                    continue
                case KeyValueEventKind.SNAPSHOT:
                    pass
                case _:
                    self._fits(event.key, event.old_value, known.get(event.key))
            if event.entry is not None:
                known[event.key] = str(event.entry.value)
            else:
                known.pop(event.key, None)

    async def counters(self, begun: asyncio.Event) -> None:
        known = self.known.counters
        async for event in self._client.counter.watch("tally/", reconnect=math.inf):
            begun.set()
            if event.kind is CounterEventKind.RESET:
                known.clear()
            if event.counter is None:
                continue
            if event.kind is CounterEventKind.CHANGED:
                self._fits(event.counter.key, event.old_value, known.get(event.counter.key, 0))
            known[event.counter.key] = event.counter.value

    async def sets(self, begun: asyncio.Event) -> None:
        known = self.known.sets
        async for event in self._client.set.watch("bag/", reconnect=math.inf):
            begun.set()
            if event.kind is SetEventKind.RESET:
                known.clear()
            if event.element is None:
                continue
            elements = known.setdefault(event.key, set())
            if event.kind is SetEventKind.REMOVED:
                self._fits(event.key, event.element, event.element if event.element in elements else None)
                elements.discard(str(event.element))
            else:
                if event.kind is SetEventKind.ADDED:
                    self._fits(event.key, None, event.element if event.element in elements else None)
                elements.add(str(event.element))
            if not elements:
                del known[event.key]

    async def events(self, begun: asyncio.Event) -> None:
        async for event in self._client.event.subscribe("news", reconnect=math.inf):
            begun.set()
            told = self._world.history.told.setdefault(self.name, [])
            if event.kind is SubscriptionEventKind.RESET:
                told.append(None)
            elif event.event is not None:
                dot = event.event.dot
                told.append(Told(str(event.event.payload), str(dot.origin), dot.sequence, now()))

    async def close(self) -> None:
        await self._client.close()

    def _fits(self, key: str, told: object, known: object) -> None:
        """Check that an event's previous value matches the watcher's copy."""
        history = self._world.history
        history.watched += 1
        if told != known:
            history.misfits.append(f"{self.name} knew {key} as {known!r}, and was told that it was {told!r}")


class Observer:
    """Watches the members at one address, whichever node is there."""

    def __init__(self, world: World, address: str) -> None:
        self._address = address
        self._world = world
        self._client = world.keys.client(address, timeout=FAILOVER_TIMEOUT)

    async def members(self, begun: asyncio.Event) -> None:
        if not self._world.node_at(self._address):
            begun.set()
        while True:
            with suppress(UnavailableError):  # no node has ever run at this address
                await self._follow(begun)
            await asyncio.sleep(0.1)

    async def _follow(self, begun: asyncio.Event) -> None:
        statuses = self._world.statuses[self._address]
        async for event in self._client.watch(reconnect=math.inf):
            begun.set()
            if event.kind is MemberEventKind.RESET:
                statuses.clear()
            if event.member is not None:
                member, status = event.member.node_id, event.member.status.value
                statuses[member] = status
                observer = self._world.node_at(self._address)
                self._world.history.sightings.append(Sighting(observer, member, status, now()))

    async def close(self) -> None:
        await self._client.close()


class Workloads:
    """All clients of a run.

    Args:
        world: the cluster.
        seed: the seed of the clients' random choices.
        pause: seconds between two calls of one client.
    """

    def __init__(self, world: World, seed: int, pause: float) -> None:
        self.ended_streams: list[asyncio.Task[None]] = []
        """The watches and subscriptions that have ended by themselves, which none may."""
        self._pause = pause
        rng = Random(f"people of {seed}")
        self.watchers = [Watcher(world, name) for name in ("walter", "wanda")]
        self.observers = [Observer(world, address) for address in world.places]
        self.consumers = [Consumer(world, addresses) for addresses in (*([at] for at in world.places), world.places)]
        self.batch_watchers = [BatchWatcher(world, address) for address in world.places]
        self.resolver = ServiceResolver(world, Random(rng.random()))
        self._world = world
        self._workers: list[Any] = [
            *(SessionClient(world, name, Random(rng.random())) for name in ("anna", "bert", "cleo", "dora")),
            *(Worker(world, name, Random(rng.random())) for name in ("emil", "fred")),
            *(Program(world, name, Random(rng.random())) for name in ("gina", "hugo", "ida")),
            self.resolver,
            ReadOnlyClient(world, Random(rng.random())),
            *(Prober(world, node) for node in world.names),
            *(BeatWriter(world, node) for node in world.names),
            ShortLivedWorker(world, Random(rng.random())),
            MirrorSampler(world, self.consumers),
            FailoverProber(world),
            RecordWorker(world, Random(rng.random())),
        ]
        self._working = asyncio.Event()

    async def work(self, until: asyncio.Event) -> None:
        """Run all clients until the event is set, and let each finish its current call."""

        async def go_on(worker: Any) -> None:
            worker.begin()
            while not until.is_set():
                await worker.step()
                # Most clients make several calls in a step, and these make one.
                pause = max(PAUSE, self._pause / 3) if isinstance(worker, SessionClient) else self._pause
                with suppress(TimeoutError):
                    await asyncio.wait_for(until.wait(), pause * uniform(0.5, 1.5))

        async with asyncio.TaskGroup() as tasks:
            for worker in self._workers:
                tasks.create_task(go_on(worker))

    async def close(self) -> None:
        """Close all clients."""
        for one in [*self._workers, *self.watchers, *self.observers, *self.consumers, *self.batch_watchers]:
            await one.close()


@asynccontextmanager
async def workloads(world: World, seed: int, pause: float = PAUSE) -> AsyncIterator[Workloads]:
    """Create the clients of a run. The watches run for the whole time."""
    made = Workloads(world, seed, pause)
    streams = [stream for one in made.watchers for stream in (one.keys, one.counters, one.sets, one.events)]
    streams += [one.members for one in made.observers]
    streams += [stream for one in made.consumers for stream in (one.follow_keys, one.follow_events)]
    streams += [one.follow for one in made.batch_watchers]
    begun = [asyncio.Event() for _ in streams]
    tasks = [asyncio.create_task(stream(event)) for stream, event in zip(streams, begun, strict=True)]
    for task in tasks:
        task.add_done_callback(made.ended_streams.append)
    try:
        # A stream that has started resumes by itself after any fault.
        all_begun = asyncio.gather(*(event.wait() for event in begun))
        await asyncio.wait([all_begun, *tasks], return_when=asyncio.FIRST_COMPLETED)
        if not all_begun.done():
            all_begun.cancel()
            await asyncio.gather(*(task for task in tasks if task.done()))  # raises the stream's error
            raise AssertionError("a stream has ended before all had begun")
        yield made
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await made.close()
