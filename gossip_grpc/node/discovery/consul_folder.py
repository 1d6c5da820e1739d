"""Turns the files of a Consul agent into registrations, by Consul's rules.

The files apply in order, all services before the checks outside them. A later service or check replaces one with its
ID, and a replaced service keeps its other checks. The agent's own settings are ignored.
"""

from collections.abc import Callable
from typing import Any

from gossip_grpc.common import consul_files, hcl, parsing
from gossip_grpc.common.consul_files import DEFINITION_KEYS
from gossip_grpc.errors import ConfigError, LocalError
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import StoredCheck, StoredRegistration
from gossip_grpc.node.discovery import check_plans, consul_definitions, rows
from gossip_grpc.node.discovery.consul_definitions import CHECK_FIELDS, SERVICE_FIELDS, Fields, unsupported_error
from gossip_grpc.node.discovery.folding import CHECK_ID_PREFIX
from gossip_grpc.node.discovery.state import Definition
from gossip_grpc.node.discovery.table import MAX_CHECKS, MAX_MACHINE_CHECKS

MAX_MESSAGES = 20
"""Of errors, and of ignored parts."""

_SERVICE_FIELDS = "Name", *SERVICE_FIELDS, "Check", "Checks", "Token", "Locality"
_CHECK_FIELDS = "ID", "Token", *CHECK_FIELDS
"""A file is trusted, so its tokens are not needed."""

_DURATIONS = "ttl", "interval", "timeout", "deregistercriticalserviceafter"
_MISPLACED = "name", "id", "port", "address", "tags", "meta", "http", "tcp", "ttl", "args", "interval"


def parse_files(texts: consul_files.Texts, address: str) -> tuple[list[Definition], list[str]]:
    """Like `definitions.parse_services`. Each error names its file and line."""
    folder, documents = _Folder(address), []
    for path, text in texts:
        try:
            documents.append((path, consul_files.parse_file(path, text)))
        except ConfigError as error:
            folder.problems.append(str(error))
    for path, document in documents:
        folder.note_settings(path, document)
        folder.add_each(path, document, ("services", "service"), folder.add_service)
    for path, document in () if folder.problems else documents:  # a check of a rejected service would add an error
        folder.add_each(path, document, ("checks", "check"), folder.add_separate_check)
    if folder.problems:
        raise ConfigError("\n".join(f"services_file: {one}" for one in _shorten(folder.problems)))
    return list(folder.definitions.values()), _shorten(folder.ignored)


class _Folder:
    """The definitions so far, by ID. The first has the checks of the machine."""

    def __init__(self, address: str) -> None:
        self.definitions = {"": Definition("", StoredRegistration(), [])}
        self.problems: list[str] = []
        self.ignored: list[str] = []
        self._address = address
        self._owners: dict[str, str] = {}  # the ID of each check's definition

    def note_settings(self, path: str, document: hcl.Block) -> None:
        """A misspelled `service` must not pass for a setting, because a reload would then deregister it."""
        settings = [name for name in document if name not in DEFINITION_KEYS]
        for name in settings:
            if meant := parsing.find_misspelled(name, DEFINITION_KEYS):
                self.problems.append(f"{path}: {name!r} is unknown; did you mean {meant}?")
        if misplaced := [name for name in settings if name in _MISPLACED]:
            self.problems.append(f"{path}: {misplaced[0]} is at the top level; put it inside a service or a check")
        if settings:
            self.ignored.append(f"{path}: the agent's settings {', '.join(settings)[:1_000]}")

    def add_each(
        self, path: str, document: hcl.Block, keys: tuple[str, str], add: Callable[[str, hcl.Block], None]
    ) -> None:
        for key in keys:
            if (blocks := hcl.list_blocks(document.get(key))) is None:
                self.problems.append(f"{path}: {key} must be an object, or a list of objects")
            for block in blocks or ():
                try:
                    add(path, block)
                except _CheckError as error:
                    self.problems.append(f"{path}, line {error.line}: {error}")
                except (LocalError, ValueError) as error:  # protobuf raises ValueError for a lone surrogate
                    self.problems.append(f"{path}, line {block.line}: {error}")

    def add_service(self, path: str, block: hcl.Block) -> None:
        given = _normalize(block, ("meta", "weights", "taggedaddresses"))
        nested = [*_pop_blocks(given, "checks"), *_pop_blocks(given, "check")]
        if isinstance(weights := given.get("weights"), hcl.Block):
            given["weights"] = {"passing": 1, "warning": 1} | _normalize(weights)
        fields = Fields(given, _SERVICE_FIELDS)
        stored = consul_definitions.convert_service(fields, "Name")
        stored.file, stored.is_from_local_caller = path, True
        instance = stored.instance
        instance.address = instance.address or self._address
        if (earlier := self.definitions.get(instance.id)) is not None:
            self.ignored.append(f"{earlier.stored.file}: the service {instance.id}, which {path} defines again")
        self.definitions[instance.id] = Definition(instance.id, stored, earlier.checks if earlier else [])
        for number, one in enumerate(nested, 1):
            try:
                check = _convert_check(one)[1]
                default_id = CHECK_ID_PREFIX + instance.id + (f":{number}" if len(nested) > 1 else "")
                check.check.id = check.check.id or default_id
                check.check.name = check.check.name or consul_definitions.name_check(instance.service)
                self._add_check(path, instance.id, check)
            except (LocalError, ValueError) as error:
                raise _CheckError(one.line, f"a check of {instance.id}: {error}") from None

    def add_separate_check(self, path: str, block: hcl.Block) -> None:
        service_id, check = _convert_check(block)
        check.check.id = check.check.id or check.check.name
        if not check.check.id:
            raise LocalError("a check outside a service needs an id or a name")
        if service_id not in self.definitions:
            raise LocalError(f"service_id is {service_id[:80]!r}, but no file has a service with that ID")
        self._add_check(path, service_id, check)

    def _add_check(self, path: str, owner: str, stored: StoredCheck) -> None:
        definition, name = self.definitions[owner], rows.check_unreserved(stored.check.id)
        instance = definition.stored.instance
        check_plans.plan_check(stored.check, instance.address or self._address, instance.port, "", stored.command)
        if name in self._owners:
            former = self.definitions[self._owners[name]].checks
            former[:] = [one for one in former if one.check.id != name]
            self.ignored.append(f"an earlier check {name}, which {path} defines again")
        if len(definition.checks) >= (limit := MAX_CHECKS if owner else MAX_MACHINE_CHECKS):
            raise LocalError(f"{'a service' if owner else 'a machine'} may have {limit} checks; remove some")
        self._owners[name] = owner
        definition.checks.append(stored)


class _CheckError(Exception):
    """An error in a check inside a service, which has a line of its own."""

    def __init__(self, line: int, message: str) -> None:
        super().__init__(message)
        self.line = line


def _convert_check(block: hcl.Block) -> tuple[str, StoredCheck]:
    """Return the `service_id` of a check, and the check."""
    given = _normalize(block, ("header",))
    given["args"] = given.pop("scriptargs", None) or given.get("args")
    for name in _DURATIONS:
        if not isinstance(given.get(name), str | None):  # the API would take a number for nanoseconds
            raise LocalError(f'{name} must be a string with a unit, such as "10s"')
    for name in ("tcp", "grpc"):
        if isinstance(target := given.get(name), str) and target.startswith(":"):
            given[name] = f"localhost{target}"
    fields = Fields(given, _CHECK_FIELDS)
    if "Script" in fields:
        raise unsupported_error("script, which Consul 1.1 has removed,", "use args")
    if "DockerContainerID" in fields:
        raise unsupported_error("a check inside a container", 'use args = ["docker", "exec", ...]')
    if not all(isinstance(word, str) and "\0" not in word for word in fields.read("Args", list)):
        raise LocalError('args must be a list of strings, such as ["pg_isready", "-q"]')
    check = consul_definitions.convert_check(fields, allows_scripts=True)
    check.id = fields.read("ID", str) or check.id
    return fields.read("ServiceID", str), StoredCheck(check=check, is_from_file=True, command=fields.read("Args", list))


def _normalize(block: hcl.Block, objects: tuple[str, ...] = ()) -> dict[str, Any]:
    """Fold the names of fields, and take `80.0` for 80. Each of `objects` may be written as several blocks."""
    found = hcl.Block(block.line)
    for name, value in block.items():
        folded = name.lower().replace("_", "")
        if folded in objects and isinstance(value, list) and (parts := hcl.list_blocks(value)):
            found[folded] = hcl.Block(parts[0].line, (item for part in parts for item in part.items()))
        else:
            key = folded if folded in _FOLDED_FIELDS else name  # an error must spell an unknown one as the file does
            found.add(key, int(value) if isinstance(value, float) and value.is_integer() else value)
    return found


_FOLDED_FIELDS = {name.lower() for name in (*_SERVICE_FIELDS, *_CHECK_FIELDS, "Passing", "Warning")}


def _pop_blocks(given: dict[str, Any], name: str) -> list[hcl.Block]:
    if (blocks := hcl.list_blocks(given.pop(name, None))) is None:
        raise LocalError(f"{name} must be an object, or a list of objects")
    return [one for one in blocks if one]


def _shorten(messages: list[str]) -> list[str]:
    more = [f"and {len(messages) - MAX_MESSAGES:,} more"] if len(messages) > MAX_MESSAGES else []
    return [*map(parsing.escape_controls, messages[:MAX_MESSAGES]), *more]
