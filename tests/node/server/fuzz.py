"""Fuzzes every method of both listeners: `python -m tests.node.server.fuzz [--messages N] [--seed S]`.

The requests of a small working cluster are recorded, mutated, and passed to a node's handlers as its listeners would.
The node must respond to each within seconds, with a result or a protocol error. A rejected request must change nothing.
Memory must not grow: the node is replaced every `LIFE` messages, and memory use is compared across these nodes.

Addresses in mutated messages are never dialed: all peer connections go to a closed port.
"""

import argparse
import asyncio
import contextlib
import random
import re
import resource
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any
from unittest import mock

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from gossip_grpc import Config, Node
from gossip_grpc.client.results import Value
from gossip_grpc.errors import ProtocolError, Reason
from gossip_grpc.node.discovery import checks
from gossip_grpc.node.server.methods import MethodTable, RpcMethod
from gossip_grpc.process.security import tls

LIFE = 20_000
"""Messages that each node receives before it is replaced."""

PATIENCE = 30.0
"""Seconds that one message may take, even on a slow machine."""

GROWTH = 1.25
"""Allowed memory growth from the third node on. Nodes store the writes that they accept, and those vary."""

LEFT_OUT = {"/gossip.v1.ClusterService/Leave"}
"""Methods that are not fuzzed: Leave has no field to mutate, and stops the node."""

COSTLY = re.compile("/(Backup|Diagnose)$")
"""Methods that read the whole store but little of their request. They are called a hundredth as often."""

NOWHERE = "127.0.0.1:1"

Recorded = list[tuple[str, tuple[bytes, ...]]]
"""Methods with their requests: one, or several for those that take a stream."""


class Caller:
    """A fake call context with a short deadline."""

    def peer(self) -> str:
        return "ipv4:127.0.0.1:1"

    def time_remaining(self) -> float | None:
        return 0.0

    def invocation_metadata(self) -> Iterable[tuple[str, str | bytes]]:
        return ()

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        return {}

    def set_trailing_metadata(self, _: object) -> None:
        pass


def config(name: str, *join: str, **settings: Any) -> Config:
    fixed = {"peer_listen": "127.0.0.1:0", "client_listen": "127.0.0.1:0", "profile": "local"}
    return Config(node_id=name, join=join, **{**fixed, **settings})


def methods_of(node: Node) -> list[MethodTable]:
    """The method tables of both listeners."""
    servers = node._servers  # noqa: SLF001  it calls them without gRPC
    return [servers.client_methods, servers.peer_methods, *(common.methods for common in servers.standard_services)]


async def record() -> Recorded:
    """Record the distinct requests that two nodes and a client make during a workload."""
    found: dict[tuple[str, tuple[bytes, ...]], None] = {}
    accept = MethodTable._decode_request  # noqa: SLF001  every request passes there, however it came

    def accepting(self: MethodTable, method: RpcMethod, request: Any, caller: Any) -> Any:
        raw = request if isinstance(request, bytes) else request.SerializeToString()
        found[method.name, (raw,)] = None
        return accept(self, method, request, caller)

    MethodTable._decode_request = accepting  # type: ignore[method-assign]  # noqa: SLF001  put back below
    try:
        async with Node(config("a")) as a, Node(config("b", a.peer_address)) as b:
            await b.wait_ready()
            await work(a)
            for method in (method for methods in methods_of(a) for method in methods):
                found[method.name, (filled(method.request()).SerializeToString(),)] = None
            async with asyncio.timeout(PATIENCE):
                while b.engine.digest_hash() != a.engine.digest_hash():  # noqa: ASYNC110  another node's state
                    await asyncio.sleep(0.01)
    finally:
        MethodTable._decode_request = accept  # type: ignore[method-assign]  # noqa: SLF001
    return list(found)


async def work(node: Node) -> None:
    """Call every client method once, through the client port."""
    from gossip_grpc import AsyncClient  # noqa: PLC0415  here only

    async with AsyncClient(node.client_address) as client:
        await client.kv.put("a/text", "text", ttl=60)
        await client.kv.put("a/data", b"\x00\xff", node_bound=True)
        await client.kv.put_many({f"a/{number}": "x" * number for number in range(50)})
        await client.kv.get("a/text")
        await client.kv.delete("a/1")
        await client.counter.add("c", 5)
        await client.counter.get("c")
        await client.counter.reset("c")
        elements: Sequence[Value] = ("x", b"y")
        await client.set.add("s", *elements)
        await client.set.remove("s", "x")
        await client.event.publish("topic/a", "payload", ordering_key="k")
        await client.renew("web", 80, address="10.0.0.1", tags=["v2", "a=b"], check="tcp://", ttl=60)
        await client.resolve("web", tags=["v2"])
        await client.deregister("web", 80, address="10.0.0.1")
        await client.set_tags({"role": "db"})
        await client.set.get("s")
        for listing in (client.kv.list("a/"), client.counter.list(), client.set.list(), client.instances("web")):
            async for _ in listing:
                pass
        for watch in (
            client.kv.watch("a/"),
            client.counter.watch(),
            client.set.watch(),
            client.event.subscribe("topic/*"),
            client.watch(),
            client.watch_service("web"),
        ):
            async with contextlib.aclosing(watch):
                await anext(watch)
        await client.members()
        await client.status()
        await client.explain("a")
        for verb in (client.ping, client.forget):
            with contextlib.suppress(Exception):  # only the requests matter, not the results
                await verb("b")


def filled(message: Any, depth: int = 4) -> Any:
    """Set every field of a message."""
    for field in message.DESCRIPTOR.fields:
        is_map = field.message_type is not None and field.message_type.GetOptions().map_entry
        if is_map or (field.message_type is not None and not depth):
            continue
        content = getattr(message, field.name)
        if field.message_type is not None:
            content = content.add() if field.is_repeated else content
            content.SetInParent()
            filled(content, depth - 1)
            continue
        value: Any = EXAMPLES.get(field.type, 1)
        if field.is_repeated:
            content.append(value)
        else:
            setattr(message, field.name, value)
    return message


EXAMPLES = {FieldDescriptor.TYPE_STRING: "a", FieldDescriptor.TYPE_BYTES: b"a", FieldDescriptor.TYPE_BOOL: True}


def reworded(rng: random.Random, message: Any) -> None:
    """Change some fields, keeping the message well-formed."""
    for field, content in message.ListFields():
        if rng.random() < 0.15:
            message.ClearField(field.name)
        elif field.message_type is not None:
            if field.message_type.GetOptions().map_entry:
                continue
            for each in content if field.is_repeated else (content,):
                reworded(rng, each)
            if field.is_repeated and len(content) < 1_000 and rng.random() < 0.1:
                content.extend(list(content))
        elif rng.random() < 0.2:
            values = WORDS if field.type == FieldDescriptor.TYPE_STRING else NUMBERS
            value = rng.choice(values)
            with contextlib.suppress(
                ValueError, TypeError, OverflowError
            ):  # too large for this field, or of another type
                if field.is_repeated:
                    content[rng.randrange(len(content))] = value
                else:
                    setattr(message, field.name, value)


WORDS = ("", "a", "b", "x" * 5_000, "\0", "é" * 200, "default", "0.0.0.0:0", "[::1]:1", "*", "18446744073709551616")
NUMBERS = (
    0,
    1,
    2,
    127,
    2**31 - 1,
    2**32,
    2**53,
    2**62,
    2**63 - 1,
    2**63,
    2**64 - 1,
    -1,
    -(2**63),
    0.5,
    1e300,
    float("nan"),
)


def mutated(rng: random.Random, raw: bytes, others: Sequence[bytes], kind: type[Message]) -> bytes:
    """Corrupt a message in a few ways that tend to break parsers, or the handlers behind them."""
    if rng.random() < 0.6:
        message = kind.FromString(raw)
        reworded(rng, message)
        return message.SerializeToString()
    data = bytearray(raw)
    for _ in range(rng.choice((1, 1, 2, 4))):
        at = rng.randrange(len(data) + 1)
        end = min(len(data), at + rng.choice((1, 2, 8, 64)))
        match rng.randrange(8):
            case 0 if at < len(data):
                data[at] ^= 1 << rng.randrange(8)
            case 1:
                data[at:end] = rng.choice(EXTREMES)
            case 2:
                del data[at:end]
            case 3:
                data[at:at] = data[at:end] * rng.choice((1, 3, 100))
            case 4:
                data += rng.choice(others)  # protobuf merges concatenated messages
            case 5:
                data[at:end] = rng.randbytes(end - at)
            case 6:
                other = rng.choice(others)
                data[at:] = other[rng.randrange(len(other) + 1) :]
            case _:
                data[at:end] = b"\x7f" * (end - at)
    return bytes(data)


EXTREMES = (
    b"\x00",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",  # 2^64 - 1
    b"\x80\x80\x80\x80\x80\x80\x80\x80\x80\x01",  # 2^63
    b"\xff\xff\xff\xff\x0f",
    b"\xff\xff\xff\xff\xff\xff\xef\x7f",  # as a double: the greatest
    b"\x00\x00\x00\x00\x00\x00\xf8\x7f",  # NaN
    "\ud7ff\uffff".encode(),
    b"\xed\xa0\x80",  # a lone surrogate
)


class Victim:
    """A node that receives mutated messages.

    Attributes:
        outcomes: the number of calls with each outcome.
        problems: the violations found.
    """

    def __init__(self, node: Node, outcomes: Counter[str], problems: list[str]) -> None:
        self._node = node
        self.methods = {method.name: (methods, method) for methods in methods_of(node) for method in methods}
        self.outcomes = outcomes
        self.problems = problems

    def state(self) -> tuple[int, int]:
        return self._node.engine.digest_hash(), self._node.engine.store.live_count

    async def hit(self, name: str, raws: Sequence[bytes]) -> None:
        """Send one call."""
        methods, method = self.methods[name]
        before = self.state()
        request: Any = each(raws) if method.client_streaming else raws[0]
        outcome = "answered"
        try:
            async with asyncio.timeout(PATIENCE):
                if method.server_streaming:
                    await self._first(methods, name, request)
                else:
                    await methods.handle_unary(name, request, Caller())
        except ProtocolError as error:
            outcome = str(error.reason)
            if error.reason is Reason.INTERNAL:
                self.problems.append(f"{name} has failed by itself: {error.__cause__!r} on {raws!r}"[:2000])
            if method.client_streaming:
                before = self.state()  # the requests before the invalid one stay applied
            partly = error.metadata.get("written", "0") != "0" or error.reason is Reason.NOT_ON_DISK
            waited = error.reason in (
                Reason.SESSION_BEHIND,
                Reason.SESSION_LOST,
                Reason.MEMBER_UNREACHABLE,
                Reason.JOIN_FAILED,
            )
            # Other tasks may change the state while a call waits
            if self.state() != before and not partly and not waited:
                self.problems.append(f"{name} was refused ({error}), and has changed the state: {raws!r}"[:2000])
        except TimeoutError:
            self.problems.append(f"{name} took more than {PATIENCE:g} s: {raws!r}"[:2000])
        self.outcomes[outcome] += 1

    async def _first(self, methods: MethodTable, name: str, request: Any) -> None:
        """Read the first responses of a stream, if they arrive immediately."""
        async with contextlib.aclosing(methods.handle_stream(name, request, Caller())) as responses:
            with contextlib.suppress(StopAsyncIteration, TimeoutError):
                async with asyncio.timeout(0.0005):
                    for _ in range(3):
                        await anext(responses)


async def each(raws: Iterable[bytes]) -> AsyncIterator[bytes]:
    for raw in raws:
        yield raw


@contextlib.contextmanager
def nothing_leaves() -> Iterator[None]:
    """Redirect all peer connections to a closed port, and disable service health checks."""
    connect, check = tls.connect_async, checks.run_checks
    tls.connect_async = lambda address, options, credentials, **how: connect(NOWHERE, options, credentials, **how)
    checks.run_checks = unchecked  # type: ignore[assignment]  # it takes whatever that takes
    try:
        with mock.patch("gossip_grpc.node.peers.new_seeds.look_up_or_empty", resolve_nowhere):
            yield
    finally:
        tls.connect_async, checks.run_checks = connect, check


async def resolve_nowhere(_: str) -> list[str]:
    return [NOWHERE]


async def unchecked(*_: object) -> None:
    """A no-op replacement for health checks."""
    await asyncio.Event().wait()


def memory() -> int:
    """The current resident memory of this process, in bytes."""
    with open("/proc/self/statm", encoding="ascii") as file:  # noqa: PTH123  quick
        return int(file.read().split()[1]) * resource.getpagesize()


def say_at_once(line: str) -> None:
    """Print a line and flush it, to show the progress of a long run."""
    print(line, flush=True)  # noqa: T201  as above


async def fuzz(messages: int, seed: int, *, say: Callable[[str], None] = say_at_once) -> list[str]:
    """Send `messages` mutated messages, and return the violations found."""
    rng = random.Random(seed)
    recorded = [one for one in await record() if one[0] not in LEFT_OUT]
    by_method: dict[str, list[bytes]] = {}
    for name, requests in recorded:
        by_method.setdefault(name, []).extend(requests)
    names = sorted(by_method) * 100
    names = [name for number, name in enumerate(names) if not COSTLY.search(name) or number < len(by_method)]
    outcomes: Counter[str] = Counter()
    problems: list[str] = []
    sizes: list[int] = []
    begun = time.monotonic()
    with nothing_leaves():
        for first in range(0, messages, LIFE):
            async with Node(config(f"v{first}", gossip_interval=3600.0, heartbeat_interval=60.0)) as node:
                await node.wait_ready()
                victim = Victim(node, outcomes, problems)
                for _ in range(min(LIFE, messages - first)):
                    name = rng.choice(names)
                    others = by_method[name if rng.random() < 0.9 else rng.choice(names)]
                    kind = victim.methods[name][1].request
                    raws = [
                        mutated(rng, rng.choice(by_method[name]), others, kind) for _ in range(rng.choice((1, 1, 3)))
                    ]
                    await victim.hit(name, raws)
                await node.kv.put("still", "there")
                sizes.append(memory())
            done = min(first + LIFE, messages)
            say(f"{done:,} messages, {done / (time.monotonic() - begun):,.0f}/s, {sizes[-1] >> 20} MiB")
    if len(sizes) > 3 and sizes[-1] > GROWTH * sizes[2]:
        problems.append(f"memory has grown from {sizes[2] >> 20} to {sizes[-1] >> 20} MiB")
    say(f"{len(by_method)} methods; {', '.join(f'{reason} {count:,}' for reason, count in outcomes.most_common())}")
    return problems


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    problems = asyncio.run(fuzz(arguments.messages, arguments.seed))
    print(*problems[:20], f"seed {arguments.seed}: {len(problems)} problems", sep="\n")  # noqa: T201  for who runs it
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
