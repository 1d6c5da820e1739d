"""The application's services: their instances, and every way to find and call them.

| service | instances |
| --- | --- |
| `shop` | two on each machine, which a deploy replaces one at a time |
| `billing` | one, which a deploy stops before it starts the successor |
| `database` | one on another machine, from the services file of a node |
| `mailer` | the Go program of each machine |
"""

import asyncio
import itertools
import json
import socket
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial

import grpc
from dnslib import RCODE, DNSRecord

from gossip_grpc import AsyncClient, Client
from gossip_grpc.client import AsyncRegistration
from tests.field.application.recorder import TIMEOUT, Recorder, Result, Settings

SERVICES = ("shop", "billing", "database", "mailer")

METHOD = "/Shop/GetPort"

RETRY_POLICY = {
    "maxAttempts": 3,
    "initialBackoff": "0.1s",
    "maxBackoff": "1s",
    "backoffMultiplier": 2,
    "retryableStatusCodes": ["UNAVAILABLE"],
}

MAX_DISAGREEMENT = 15.0
"""Seconds for which a watch may differ from `resolve`."""

BALANCE_WINDOW = 5
"""So many successive calls to `shop` must not all reach one instance."""

BURST = 5
"""Calls of each form that start while an instance stops, which can fail calls for only a few milliseconds."""

REPLACEMENTS = 12
"""How many instances of `shop` each machine replaces in a deploy."""

STARTUP_TIMEOUT = 120.0
"""Seconds for the first instance of a service to appear."""


@dataclass(slots=True)
class Server:
    """A running instance."""

    service: str
    port: int
    server: grpc.aio.Server
    registration: AsyncRegistration


class Instances:
    """The gRPC servers of this machine. The harness learns when each starts and stops, to judge the lookups."""

    def __init__(self, settings: Settings, recorder: Recorder, on_stop: Callable[[], None]) -> None:
        self._settings = settings
        self._recorder = recorder
        self._on_stop = on_stop
        self._client = AsyncClient.from_env()
        self._ports = itertools.count(10_000 + 1_000 * settings.number)
        self._shops: deque[Server] = deque()
        self._billing: Server | None = None

    async def start(self) -> None:
        for _ in range(2):
            self._shops.append(await self._start_server("shop"))
        if self._settings.number == self._settings.machines - 1:
            self._billing = await self._start_server("billing")

    async def replace_shop(self) -> None:
        """Start a new instance, and then stop the oldest one gracefully."""
        self._shops.append(await self._start_server("shop"))
        await asyncio.sleep(0.5)
        await self._stop_server(self._shops.popleft())

    async def recreate_billing(self) -> None:
        if self._billing is not None:
            await self._stop_server(self._billing)
            await asyncio.sleep(4)
            self._billing = await self._start_server("billing")

    async def _start_server(self, service: str) -> Server:
        port = next(self._ports)

        async def get_port(_request: bytes, _context: object) -> bytes:
            return str(port).encode()

        handlers = {"GetPort": grpc.unary_unary_rpc_method_handler(get_port)}
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Shop", handlers)])
        server.add_insecure_port(f"{self._settings.address}:{port}")
        await server.start()
        registration = self._client.register(service, port, address=self._settings.address, wait=TIMEOUT)
        with self._recorder.measure("register") as result:
            await registration.start()
            result.problem = "failed" if registration.problem else ""
        self._recorder.send(started=port, service=service, at=time.monotonic())
        return Server(service, port, server, registration)

    async def _stop_server(self, server: Server) -> None:
        self._recorder.send(stopped=server.port, at=time.monotonic())
        stopping = asyncio.gather(server.server.stop(TIMEOUT), server.registration.close())
        self._on_stop()
        await stopping


class Lookups:
    """Finds the instances with `resolve`, with watches and with DNS."""

    def __init__(self, settings: Settings, recorder: Recorder, client: AsyncClient) -> None:
        self._settings = settings
        self._recorder = recorder
        self._client = client
        self._watched: dict[tuple[str, str], set[int]] = {}
        self._differences: dict[tuple[str, str], dict[int, float]] = {}

    def start(self) -> None:
        for service in SERVICES:
            self._recorder.run_forever(self._watch(service))
            self._recorder.repeat(2.0, partial(self._resolve, service))
        self._recorder.repeat(1.0, self._record_watches)
        self._recorder.repeat(2.0, self._ask_dns_for_instances)
        self._recorder.repeat(1.0, self._ask_dns_for_unknown_name)

    def update(self, consumer: str, service: str, ports: Iterable[int]) -> None:
        """Store the list that a watch of this process, or of a child, now has."""
        self._watched[consumer, service] = set(ports)

    async def _watch(self, service: str) -> None:
        async for instances in self._client.watch_service(service):
            self.update("watch", service, (instance.port for instance in instances))

    async def _record_watches(self) -> None:
        for (consumer, service), ports in self._watched.items():
            self._recorder.record(f"{consumer} of {service}", Result(service=service, ports=ports))

    async def _resolve(self, service: str) -> None:
        with self._recorder.measure(f"resolve of {service}") as result:
            resolved = {instance.port for instance in await self._client.resolve(service)}
            result.service, result.ports = service, resolved
            for (consumer, watched), ports in self._watched.items():
                if watched == service:
                    self._compare(consumer, service, ports ^ resolved)

    def _compare(self, consumer: str, service: str, different: set[int]) -> None:
        now, known = time.monotonic(), self._differences.get((consumer, service), {})
        since = self._differences[consumer, service] = {port: known.get(port, now) for port in different}
        lasting = [port for port, begun in since.items() if now - begun > MAX_DISAGREEMENT]
        result = Result("differs", f"ports {lasting} of {service}") if lasting else Result()
        self._recorder.record(f"{consumer} against resolve", result)

    async def _ask_dns_for_instances(self) -> None:
        with self._recorder.measure("DNS lookup of shop") as result:
            response = await self._ask_dns("shop")
            result.service, result.ports = "shop", [record.rdata.port for record in response.rr]

    async def _ask_dns_for_unknown_name(self) -> None:
        """A resolver with a search domain asks for names that are no service."""
        with self._recorder.measure("DNS lookup of an unknown name"):
            await self._ask_dns("intranet")

    async def _ask_dns(self, service: str) -> DNSRecord:
        question = DNSRecord.question(f"{service}.service.gossip", "SRV").pack()
        async with asyncio.timeout(TIMEOUT):
            reader, writer = await asyncio.open_connection(self._settings.dns, self._settings.dns_port)
            try:
                writer.write(len(question).to_bytes(2, "big") + question)
                response = DNSRecord.parse(await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big")))
            finally:
                writer.close()
        if response.header.rcode not in {RCODE.NOERROR, RCODE.NXDOMAIN}:
            raise socket.gaierror(RCODE[response.header.rcode])
        return response


class Callers:
    """Calls `shop` and `billing` through `client.channel`, in each call form."""

    def __init__(self, recorder: Recorder, client: AsyncClient) -> None:
        self._recorder = recorder
        self._client = client
        self._shop_calls: list[partial] = []

    async def start(self, stack: AsyncExitStack) -> None:
        async with asyncio.timeout(STARTUP_TIMEOUT):
            while not await self._client.resolve("billing"):  # noqa: ASYNC110 - it starts on another machine
                await asyncio.sleep(0.2)
        config = json.dumps({"methodConfig": [{"name": [{"service": "Shop"}], "retryPolicy": RETRY_POLICY}]})
        retrying = self._client.channel("shop", options=[("grpc.service_config", config)])
        self._repeat("shop", "with a retry policy", (await stack.enter_async_context(retrying)).unary_unary(METHOD))
        blocking_client = Client.from_env()
        for service in ("shop", "billing"):
            method = (await stack.enter_async_context(self._client.channel(service))).unary_unary(METHOD)
            self._repeat(service, "plain", method)
            self._repeat(service, "with wait_for_ready", partial(method, wait_for_ready=True))
            blocking = await asyncio.to_thread(stack.enter_context, blocking_client.channel(service))
            self._repeat(service, "blocking", partial(asyncio.to_thread, blocking.unary_unary(METHOD)))

    def send_burst(self) -> None:
        """Call `shop` several times in each form."""
        for call in BURST * self._shop_calls:
            self._recorder.start_call(call())

    def _repeat(self, service: str, form: str, method) -> None:
        ports: deque[bytes] = deque(maxlen=BALANCE_WINDOW)
        call = partial(self._call, f"channel to {service}, {form}", method, ports if service == "shop" else None)
        self._recorder.repeat(2.0 if service == "shop" else 1.0, call)
        if service == "shop":
            self._shop_calls.append(call)

    async def _call(self, activity: str, method, ports: deque[bytes] | None) -> None:
        with self._recorder.measure(activity) as result:
            port = await method(b"", timeout=TIMEOUT)
            if ports is not None:
                ports.append(port)
                result.problem = "unbalanced" if ports.count(port) == BALANCE_WINDOW else ""
