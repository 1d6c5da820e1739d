"""A stream ends when the credential that opened it is withdrawn."""

import asyncio
import time
from collections.abc import Callable
from contextlib import aclosing
from dataclasses import replace
from enum import IntEnum, auto
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from gossip_grpc import ClusterKeyFile, Node
from gossip_grpc.node.calls import stream_checks
from gossip_grpc.node.server.access import certificates
from gossip_grpc.process.security import Credentials, tls
from gossip_grpc.process.security.access import Data, Role, format_entry
from tests.process.security.test_security import KEYS, Office, write
from tests.safety.cases import CASES, list_names
from tests.safety.test_permissions import find_need
from tests.safety.transports import Http, Json, SingleCalls, connect, fill_queue, method_table, path_of
from tests.support.nodes import config, until
from tests.support.processes import DEADLINE

TOKEN, OTHER_ENTRY = "gossip-token-1.admin", format_entry("other", "gossip-token-1.other", Role.ADMIN, {})

ENDINGS = "UNAVAILABLE", "UNAUTHENTICATED", "PERMISSION_DENIED"

STREAMS = [case for case in CASES if not case.option and (case.method.client_streaming or case.method.server_streaming)]

[PUT] = [case for case in CASES if case.name == "KeyValueService.Put" and not case.option]


class Need(IntEnum):
    """What a stream needs of its caller."""

    CONNECTION = auto()
    IDENTITY = auto()
    PERMISSION = auto()


class Credential(NamedTuple):
    """The streams that need at least `lost` end after `withdraw`. Without that function, the credential expires."""

    settings: dict[str, str]
    withdraw: Callable[[], object] | None
    token: str = ""
    tls: Credentials | None = None
    lost: Need = Need.IDENTITY


def list_in_access_file(folder, entry, *remaining, **settings):
    file = folder / "access.toml"
    settings["access_file"] = write(file, entry, OTHER_ENTRY)
    return Credential(settings, lambda: write(file, *remaining, OTHER_ENTRY))


def issue_token(folder, *remaining):
    return list_in_access_file(folder, format_entry("admin", TOKEN, Role.ADMIN, {}), *remaining)._replace(token=TOKEN)


def grant_permissions(folder):
    remaining = format_entry("admin", TOKEN, Role.READ, {Data.KV: ["unused"]})
    return issue_token(folder, remaining)._replace(lost=Need.PERMISSION)


def admit_anyone(folder):
    return list_in_access_file(folder, '[[client]]\nanyone = true\nrole = "admin"')


def issue_listed_certificate(folder):
    office, entry = Office(folder), '[[client]]\ncertificate = "app.test"\nrole = "admin"'
    files = replace(office.issue("app", "app.test"), name="localhost")
    return list_in_access_file(folder, entry, **office.settings("a"))._replace(tls=files.load())


def issue_certificate_of_second_ca(folder):
    (folder / "second").mkdir()
    office, second, file = Office(folder), Office(folder / "second"), folder / "clients.crt"
    first_ca, second_ca = Path(office.ca).read_text(), Path(second.ca).read_text()
    own = replace(second.issue("app"), ca=office.ca, name="localhost").load()
    settings = office.settings("a") | {"client_tls_ca": write(file, first_ca, second_ca)}
    return Credential(settings, lambda: write(file, first_ca), tls=own, lost=Need.CONNECTION)


def issue_expiring_certificate(folder):
    return issue_certificate_of_second_ca(folder)._replace(withdraw=None)


def issue_cluster_key(folder):
    file, own = folder / "cluster.key", ClusterKeyFile(write(folder / "client.key", KEYS[0])).load()
    settings = {"cluster_key_file": write(file, *KEYS)}
    return Credential(settings, lambda: write(file, KEYS[1]), own.tokens[0], own, Need.CONNECTION)


def issue_token_of_cluster_key(folder):
    key, access = issue_cluster_key(folder), {"access_file": write(folder / "access.toml", OTHER_ENTRY)}
    return key._replace(settings=key.settings | access, lost=Need.IDENTITY)


TOKENS = [issue_token, grant_permissions, admit_anyone, issue_cluster_key, issue_token_of_cluster_key]
CERTIFICATES = [issue_listed_certificate, issue_certificate_of_second_ca, issue_expiring_certificate]
"""The HTTP port asks for none of these."""


async def withdraw(credential, node, monkeypatch):
    if credential.withdraw is None:
        later = SimpleNamespace(time=lambda: time.time() + 30 * 86_400, monotonic=time.monotonic)
        monkeypatch.setattr(tls, "time", later)
    else:
        version = node.running.guard.read_version()
        credential.withdraw()
        await until(lambda: node.running.guard.read_version() != version)


class Streams:
    """A client's open streams. Unless they are idle, each gets one more message after `resume`."""

    def __init__(self, node, client, *, is_idle):
        self.calls = {}
        self._node, self._client, self._is_idle = node, client, is_idle
        self._opened, self._resumed, self._next_requests = set(), asyncio.Event(), {}

    async def open_case(self, case):
        table, path = method_table(self._node), path_of(case.method)
        if case.method.client_streaming:
            first, second = (build_write(case, number) for number in (1, 2))
            self._send_requests(path, first, second)
            written = set(list_names(first if case.place else PUT.build_request(1)))
            await until(lambda: written <= set(list_keys(self._node)) or self.calls[path].done())
        else:
            await self._open(table, path, self._client.call(case.method, case.build_request(), is_brief=False))

    async def open_standard_method(self, table, method):
        if method.client_streaming:
            self._send_requests(method.name, method.request(), method.request())
            await until(lambda: table.calls[method.name] or self.calls[method.name].done())
        else:
            await self._open(table, method.name, self._client.call_path(method.name, b"", is_brief=False))

    def resume(self):
        if not self._is_idle:
            self._resumed.set()
            for queue, request in self._next_requests.items():
                queue.put_nowait(request)
                queue.put_nowait(None)

    def _send_requests(self, path, first, second):
        self._next_requests[queue := fill_queue(first)] = second
        self.calls[path] = asyncio.create_task(self._client.send_stream(path, queue))

    async def _open(self, table, path, call):
        """A backup or a query ends by itself, so every stream is made to wait."""

        async def respond(request, caller):
            self._opened.add(path)
            if self._is_idle:
                async with aclosing(served.handler(request, caller)) as responses:
                    async for response in responses:
                        yield response
            await self._resumed.wait()
            yield served.response()

        served = table.find(path)
        table._methods[path] = replace(served, handler=respond)  # noqa: SLF001
        self.calls[path] = asyncio.create_task(call)
        await until(lambda: path in self._opened or self.calls[path].done())


def build_write(case, number):
    request = case.build_request(number)
    if not case.place:
        request.calls.add(id=number, method=path_of(PUT.method), request=PUT.build_request(number).SerializeToString())
    return request


def list_keys(node):
    return list(node.engine.store.registers.keys.after())


@pytest.mark.parametrize("is_idle", [True, False], ids=["idle", "busy"])
@pytest.mark.parametrize(
    ("transport", "issue"),
    [
        *((SingleCalls, issue) for issue in TOKENS + CERTIFICATES),
        *((Http, issue) for issue in TOKENS),
        (Json, TOKENS[0]),
    ],
)
async def test_every_stream_ends_with_its_credential(engine, transport, issue, is_idle, tmp_path, monkeypatch):
    """A busy stream must end at its next message, without the help of the timer."""
    monkeypatch.setattr(certificates, "CREDENTIALS_POLL_INTERVAL", 0.02)
    monkeypatch.setattr(stream_checks, "IDLE_CHECK_INTERVAL", 0.02 if is_idle else 3600)
    credential = issue(tmp_path)
    async with (
        Node(config(data_dir=str(tmp_path / "data"), **credential.settings)) as node,
        connect(transport, node, credential.token, credential.tls) as client,
    ):
        await node.wait_ready()
        streams, standard = Streams(node, client, is_idle=is_idle), node._servers.standard_services[1].methods  # noqa: SLF001
        for case in STREAMS:
            need = Need.IDENTITY if find_need(case) == (Role.READ, None) else Need.PERMISSION
            if transport.can_carry(case.method) and need >= credential.lost:
                await streams.open_case(case)
        for method in list(standard) if transport is SingleCalls else ():
            need = Need.CONNECTION if method.name.startswith("/grpc.health.") else Need.IDENTITY
            if not method.is_unary and need >= credential.lost:
                await streams.open_standard_method(standard, method)
        await client.wait_for_earlier_responses()
        assert {path: call.result() for path, call in streams.calls.items() if call.done()} == {}
        await withdraw(credential, node, monkeypatch)
        streams.resume()
        await asyncio.wait(streams.calls.values(), timeout=DEADLINE)
        assert [path for path, call in streams.calls.items() if not (call.done() and call.result() in ENDINGS)] == []
        assert [key for key in list_keys(node) if key.endswith("-2")] == []
