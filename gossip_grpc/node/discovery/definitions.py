"""Registers the services listed in a TOML file, for applications that cannot register themselves.

The file is part of the node's configuration, so its checks may run commands, which checks from clients may not.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from gossip_grpc.common import input_files, parsing, paths
from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT, MAX_WEIGHT
from gossip_grpc.errors import ConfigError, LocalError, ProtocolError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import checks, instances, labels
from gossip_grpc.node.discovery.check_urls import check_storable
from gossip_grpc.node.discovery.checks import CheckPlan
from gossip_grpc.node.discovery.local_instance import InstanceClaim, LocalInstance
from gossip_grpc.node.discovery.registrations import MAX_INSTANCES
from gossip_grpc.node.discovery.registry import Registry
from gossip_grpc.process.config import addresses
from gossip_grpc.process.config.rules import Number, Rule
from gossip_grpc.process.runtime.logs import get_logger
from gossip_grpc.process.runtime.tasks import TaskSupervisor, run_in_daemon_thread

FILE_POLL_INTERVAL = 1.0
"""Seconds between reads of the file. A change applies after two identical reads, in case the file is being written."""

FILE_READ_TIMEOUT = 10.0
"""Seconds after which a slow read of the file is reported."""

_KEYS = {"name", "port", "address", "tags", "check", "zone", "id", "metadata", "weight"}
_PORT = Number(kind=int, low=0, high=65535)
_WEIGHT = Number(kind=int, low=1, high=MAX_WEIGHT)
_CHECK_NUMBERS: dict[str, Rule] = {
    "interval": checks.INTERVAL_RULE,
    "timeout": checks.TIMEOUT_RULE,
    "failures": Number(kind=int, low=1, high=checks.MAX_THRESHOLD),
    "successes": Number(kind=int, low=1, high=checks.MAX_THRESHOLD),
}


def read_services(path: str, address: str) -> list[InstanceClaim]:
    """Read a services file. `address` is the default address of its services.

    Raises:
        ConfigError: the file is invalid; the message has one line per error.
    """
    return _parse_services(path, _read_text(path), address)


def _read_text(path: str) -> str:
    """Read the file. A pipe is rejected, because opening it would block until there is a writer."""
    place = Path(path)
    if path != os.devnull and paths.exists(place) and not (paths.is_file(place) or paths.is_dir(place)):
        raise ConfigError(f"services_file: {path}: is not a regular file")
    return input_files.read_text(path)


def _parse_services(path: str, text: str, address: str) -> list[InstanceClaim]:
    table = input_files.parse_toml(path, text)
    if not table and path != os.devnull:
        raise ConfigError(
            f"services_file: {path}: is empty or has only comments, as if writing it had failed; if it should have no "
            "services, write `service = []` into it"
        )
    given = table.get("service", [])
    if table.keys() - {"service"} or not isinstance(given, list) or not all(isinstance(one, dict) for one in given):
        raise ConfigError(f"services_file: {path}: the file may contain only [[service]] tables")
    found: dict[str, InstanceClaim] = {}
    tables: dict[str, Mapping[str, Any]] = {}
    places: dict[str, str] = {}
    problems = []
    for number, one in enumerate(given, 1):
        try:
            definition = _parse_service(one, address)._replace(file=path, is_local=True)
            place = _describe_instance(definition.instance)
            if tables.setdefault(place, one) != one:
                raise ValueError(f"{place} is in the file twice, with different definitions; remove one of them")
            if definition.local_id and places.setdefault(definition.local_id, place) != place:
                raise ValueError(f"{places[definition.local_id]} has the same id; give each service its own")
            found[place] = definition
        except (LocalError, ValueError) as error:
            name = str(one.get("name", "without a name"))[:80]
            problems.append(f"services_file: {path}: service {number} ({name}): {error}")
    if len(found) > MAX_INSTANCES:
        problems.append(
            f"services_file: {path}: has {len(found):,} services, but a node accepts at most {MAX_INSTANCES:,}; "
            "register the others at another node"
        )
    if problems:
        raise ConfigError("\n".join(map(parsing.escape_controls, problems)))
    return list(found.values())


class ServicesFile:
    """Keeps the services of a file registered. If the file becomes invalid, the previous services stay registered.

    Args:
        address: returns the current default address of services.
        background: the node's task supervisor, which records rejected files.
    """

    def __init__(
        self, path: str, address: Callable[[], Awaitable[str]], registry: Registry, background: TaskSupervisor
    ) -> None:
        self._path = path
        self._address = address
        self._registry = registry
        self._registered: set[LocalInstance] = set()
        self._content: str | None = None
        self._applied: tuple[str, str] | None = None
        self._reading: asyncio.Future[str] | None = None
        self._refused = background.rejected_files
        self._log = get_logger(node_id=background.node_id)

    async def watch_file(self, ready: Callable[[], Awaitable[object]]) -> None:
        """Wait for `ready`, which returns once the node accepts writes, and then poll the file until cancelled."""
        await ready()
        logged = ""
        while True:
            problem = ""
            try:
                await self._poll_file()
            except (ConfigError, ProtocolError) as error:
                problem = str(error)
            if problem:
                self._refused[self._path] = problem
            else:
                self._refused.pop(self._path, None)
            if problem not in ("", logged):
                self._log.error(
                    "cannot load the services file; keeping the previous services and retrying", error=problem
                )
            logged = problem
            await asyncio.sleep(FILE_POLL_INTERVAL)

    async def _poll_file(self) -> None:
        """Apply a changed file or address, and restore services that were deregistered while this node seemed down."""
        before, self._content = self._content, await self._read_file()
        present = self._content, await self._address()
        is_new = present != self._applied
        ended = [registration for registration in self._registered if registration.is_deregistered]
        if self._registry.is_closed or not (is_new or ended) or (self._applied is not None and self._content != before):
            return
        gone = self._sync_registrations(_parse_services(self._path, *present))
        self._applied = present
        if is_new:
            self._log.info("registered the services of a file", file=self._path, services=len(self._registered))
        else:
            back = ", ".join(sorted(_describe_instance(registration.instance) for registration in ended))
            self._log.warning(
                "re-registered services of the file; to deregister them, remove them from the file",
                file=self._path,
                services=back,
            )
        if gone:
            self._log.warning("deregistered services that were removed from the file", file=self._path, services=gone)

    async def _read_file(self) -> str:
        """Read the file in a thread. While the disk hangs, later calls share that one thread."""
        reading = self._reading = self._reading or run_in_daemon_thread(
            "read the services file", partial(_read_text, self._path)
        )
        try:
            async with asyncio.timeout(FILE_READ_TIMEOUT):
                return await asyncio.shield(reading)
        except TimeoutError:
            raise ConfigError(
                f"{self._path}: reading it takes more than {FILE_READ_TIMEOUT:g} s; check its disk"
            ) from None
        finally:
            if reading.done():
                self._reading = None

    def _sync_registrations(self, definitions: list[InstanceClaim]) -> str:
        """Make the registered services match `definitions`, and return a description of the removed ones."""
        wanted, errors = set(), []
        for one in definitions:
            try:
                registration = self._registry.register(one, self)
            except LocalError as error:  # a service that needs upgraded members must not hold up the others
                errors.append(error)
            else:
                wanted.add(registration)
                self._registered.add(registration)
        if errors:
            raise errors[0]
        obsolete = self._registered - wanted
        removed = sorted(
            _describe_instance(registration.instance) for registration in obsolete if not registration.is_deregistered
        )
        for registration in obsolete:
            self._registry.release(registration, self)
        self._registered = wanted
        return ", ".join(removed)


def _describe_instance(instance: discovery_pb2.Instance) -> str:
    return f"{instance.service} at {addresses.join(instance.address, instance.port)}"


def _parse_service(given: Mapping[str, Any], address: str) -> InstanceClaim:
    _reject_unknown_keys(given, _KEYS)
    port = _parse_number("port", given.get("port", 0), _PORT)
    tags = given.get("tags", [])
    tags = parsing.split_list(tags) if isinstance(tags, str) else tags
    if not isinstance(tags, list) or not all(isinstance(tag, str) for tag in tags):
        raise ValueError("tags must be a list of strings")
    metadata = given.get("metadata", {})
    if not isinstance(metadata, dict) or not all(isinstance(value, str) for value in metadata.values()):
        raise ValueError('metadata must be a table of strings, such as {version = "2"}')
    instance = discovery_pb2.Instance(
        service=instances.check_service(str(given.get("name", "")), "name"),
        address=instances.check_host(str(given.get("address", address))),
        port=instances.check_port(port),
        tags=labels.check_tags(tags),
        health=instances.HEALTHY,
        zone=instances.check_zone(str(given.get("zone", ""))),
        id=str(given.get("id", "")),
        metadata=metadata,
        weight=labels.check_weight(_parse_number("weight", given.get("weight", DEFAULT_WEIGHT), _WEIGHT)),
    )
    labels.check_labels(instance)
    check = given.get("check")
    if check is None:
        return InstanceClaim(instance, None, "")
    asked = {"target": check} if isinstance(check, str) else check
    if not isinstance(asked, Mapping):
        raise ValueError('check must be a string such as "http:///health", or a table')
    return InstanceClaim(instance, _parse_check(asked, instance), repr(asked))


def _parse_check(given: Mapping[str, Any], instance: discovery_pb2.Instance) -> CheckPlan:
    """Parse a check by the same rules as for clients, except that it may run a command."""
    _reject_unknown_keys(given, {"target", "command", "heartbeat", *_CHECK_NUMBERS})
    if "heartbeat" in given:
        if len(given) > 1:
            raise ValueError("a check with a heartbeat has no other settings")
        return CheckPlan(None, heartbeat=_parse_number("heartbeat", given["heartbeat"], checks.HEARTBEAT_RULE))
    command = given.get("command")
    if (command is None) is ("target" not in given):
        raise ValueError("check must have either a target or a command, or a heartbeat")
    given = {**given}
    for name in given.keys() & {"failures", "successes"}:
        if isinstance(given[name], float) and given[name].is_integer():
            given[name] = int(given[name])
        if given[name] in (0, "0"):  # selects the default, as in the API
            del given[name]
    numbers = {name: _parse_number(name, given[name], rule) for name, rule in _CHECK_NUMBERS.items() if name in given}
    asked = discovery_pb2.Check(target=str(given.get("target", "tcp://")))
    check_storable(asked)
    check = checks.decode_check(asked, instance.address, instance.port, is_local=True)._replace(**numbers)
    if command is None:
        return check
    if not isinstance(command, list) or not command or not all(isinstance(word, str) for word in command):
        raise ValueError('command must be a list of strings such as ["pg_isready", "-q"]')
    return check._replace(probe=checks.command_probe(command))


def _parse_number(name: str, given: object, rule: Rule) -> Any:
    try:
        return rule.check(given)
    except ValueError as error:
        why = f" ({error})" if str(error) else ""
        raise ValueError(f"{name} is {given!r}{why}; expected {rule.allowed}") from None


def _reject_unknown_keys(given: Mapping[str, Any], known: set[str]) -> None:
    for name in sorted(given.keys() - known):
        raise ValueError(parsing.unknown_name_message(name, known))
