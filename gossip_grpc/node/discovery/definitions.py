"""Reads the services file, which has services that cannot register themselves, and checks of the machine.

It is a TOML file, or the files of a Consul agent (`consul_folder.py`).
The file is part of the node's configuration, so its checks may run commands, which checks from clients may not.
"""

import os
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gossip_grpc.common import consul_files, input_files, parsing, paths
from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT, MAX_WEIGHT
from gossip_grpc.errors import ConfigError, LocalError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import StoredCheck, StoredRegistration
from gossip_grpc.node.discovery import check_plans, consul_folder, instances, labels, rows
from gossip_grpc.node.discovery.instances import MAX_INSTANCES
from gossip_grpc.node.discovery.state import Definition
from gossip_grpc.node.discovery.table import MAX_CHECKS, MAX_MACHINE_CHECKS
from gossip_grpc.process.config import addresses
from gossip_grpc.process.config.rules import Number, Rule

MAX_STORED_PATH_LENGTH = 200

_KEYS = {"name", "port", "address", "tags", "check", "checks", "zone", "id", "metadata", "weight", "warning_weight"}
_PORT = Number(kind=int, low=0, high=65535)
_WEIGHT, _WARNING_WEIGHT = Number(kind=int, low=1, high=MAX_WEIGHT), Number(kind=int, low=0, high=MAX_WEIGHT)
_THRESHOLD = Number(kind=int, low=0, high=check_plans.MAX_THRESHOLD)
_CHECK_DURATIONS: dict[str, Rule] = {
    "interval": check_plans.INTERVAL_RULE,
    "timeout": check_plans.TIMEOUT_RULE,
    "heartbeat": check_plans.HEARTBEAT_RULE,
}
_CHECK_THRESHOLDS = "failures", "successes", "failures_before_warning"
_CHECK_TYPES: dict[str, type] = {
    **dict.fromkeys(("target", "id", "name", "notes", "method", "body", "tls_server_name"), str),
    **dict.fromkeys(("follows_redirects", "has_warnings", "verifies_certificate", "resolves_host"), bool),
}


def read_services(path: str, address: str) -> list[Definition]:
    """Validate a services file, and return its services. `address` is their default address.

    Raises:
        ConfigError: the file is invalid; the message has one line per error.
    """
    return parse_services(path, read_texts(path), address)[0][1:]


def read_texts(path: str) -> consul_files.Texts:
    """Read the file, or the folder. A pipe is rejected, because opening it would block until there is a writer."""
    place = Path(path)
    if path != os.devnull and paths.exists(place) and not (paths.is_file(place) or paths.is_dir(place)):
        raise ConfigError(f"services_file: {path}: is not a regular file")
    return consul_files.read_texts(path)


def parse_services(path: str, texts: consul_files.Texts, address: str) -> tuple[list[Definition], list[str]]:
    """Return the checks of the machine as one definition followed by the services, and what in the files is ignored.

    Raises:
        ConfigError: a file is invalid.
    """
    if [name for name, _ in texts] == [path] and not path.endswith(consul_files.SUFFIXES):
        found, ignored = _parse_toml(path, texts[0][1], address), list[str]()
    else:
        found, ignored = consul_folder.parse_files(texts, address)
    if len(found) - 1 > MAX_INSTANCES:
        raise ConfigError(
            f"services_file: {path}: has {len(found) - 1:,} services, but a node accepts at most {MAX_INSTANCES:,}; "
            "register the others at another node"
        )
    for one in found[1:]:
        one.stored.file = parsing.escape_controls(one.stored.file or path)[-MAX_STORED_PATH_LENGTH:]
    return found, ignored


def _parse_toml(path: str, text: str, address: str) -> list[Definition]:
    table = input_files.parse_toml(path, text)
    if not table and path != os.devnull:
        raise ConfigError(
            f"services_file: {path}: is empty or has only comments, as if writing it had failed; if it should have no "
            "services, write `service = []` into it"
        )
    given, of_machine = table.get("service", []), table.get("check", [])
    if table.keys() - {"service", "check"} or not (_is_list_of_tables(given) and _is_list_of_tables(of_machine)):
        raise ConfigError(f"services_file: {path}: the file may contain only [[service]] and [[check]] tables")
    found: dict[str, Definition] = {}
    problems = []
    for number, one in enumerate(given, 1):
        try:
            definition = _parse_service(one, address)
            if (earlier := found.setdefault(definition.id, definition)) != definition:
                place = describe_instance(earlier.stored.instance)
                raise ValueError(
                    f"{place} has the same id; give each service its own"
                    if definition.stored.instance.id
                    else f"{place} is in the file twice, with different definitions; remove one, or give each an id"
                )
        except (LocalError, ValueError) as error:
            name = str(one.get("name", "without a name"))[:80]
            problems.append(f"services_file: {path}: service {number} ({name}): {error}")
    machine = Definition("", StoredRegistration(), [])
    try:
        machine.checks.extend(_parse_checks(of_machine, "", address, 0))
        names = Counter(one.check.id for each in (machine, *found.values()) for one in each.checks)
        if repeated := [name for name, count in names.items() if count > 1]:
            raise ValueError(f"several checks have the id {repeated[0]!r}; give each its own")
    except (LocalError, ValueError) as error:
        problems.append(f"services_file: {path}: check: {error}")
    if problems:
        raise ConfigError("\n".join(map(parsing.escape_controls, problems)))
    return [machine, *found.values()]


def _is_list_of_tables(given: object) -> bool:
    return isinstance(given, list) and all(isinstance(one, dict) for one in given)


def describe_instance(instance: discovery_pb2.Instance) -> str:
    return f"{instance.service} at {addresses.join(instance.address, instance.port)}"


def _parse_service(given: Mapping[str, Any], address: str) -> Definition:
    _reject_unknown_keys(given, _KEYS)
    if "port" not in given:
        raise ValueError("port is missing; give it, or write `port = 0` for a service without one")
    port = _parse_number("port", given["port"], _PORT)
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
    stored = StoredRegistration(instance=instance, has_node_address="address" not in given, is_from_local_caller=True)
    if "warning_weight" in given:
        stored.warning_weight = _parse_number("warning_weight", given["warning_weight"], _WARNING_WEIGHT)
    if not isinstance(checks := given.get("checks", []), list):
        raise ValueError("checks must be a list; use check for a single one")
    checks, name = [given["check"], *checks] if "check" in given else checks, instances.id_of(instance)
    return Definition(name, stored, _parse_checks(checks, name, instance.address, instance.port))


def _parse_checks(given: list[object], registration_id: str, address: str, port: int) -> list[StoredCheck]:
    """Parse the checks of a service, or without its ID those of the machine."""
    if len(given) > (limit := MAX_CHECKS if registration_id else MAX_MACHINE_CHECKS):
        raise ValueError(f"there are {len(given)} checks; at most {limit} are allowed")
    found = list(map(_parse_check, given))
    if not (registration_id or all(one.check.id for one in found)):
        raise ValueError("a check of the machine needs an id")
    for stored, named in zip(found, rows.name_checks(registration_id, [one.check for one in found]), strict=True):
        stored.check.id = rows.check_unreserved(named.id)
        check_plans.plan_check(stored.check, address, port, "", stored.command)
    return found


def _parse_check(given: object) -> StoredCheck:
    """Parse a check by the same rules as for clients, except that it may run a command."""
    given = {"target": given} if isinstance(given, str) else given
    if not isinstance(given, Mapping):
        raise ValueError('check must be a string such as "http:///health", or a table')
    _reject_unknown_keys(given, {"command", "headers", *_CHECK_TYPES, *_CHECK_DURATIONS, *_CHECK_THRESHOLDS})
    if "heartbeat" in given and given.keys() - {"heartbeat", "id", "name", "notes"}:
        raise ValueError("a check with a heartbeat has no other settings")
    if len(given.keys() & {"target", "command", "heartbeat"}) != 1:
        raise ValueError("check must have either a target or a command, or a heartbeat")
    stored = StoredCheck(is_from_file=True, command=_parse_command(given["command"]) if "command" in given else ())
    for name, value in given.items():
        if name in _CHECK_DURATIONS:
            getattr(stored.check, name).FromNanoseconds(round(1e9 * _parse_number(name, value, _CHECK_DURATIONS[name])))
        elif name in _CHECK_THRESHOLDS:
            is_whole = isinstance(value, float) and value.is_integer()
            setattr(stored.check, name, _parse_number(name, int(value) if is_whole else value, _THRESHOLD))
        elif name in _CHECK_TYPES:
            if not isinstance(value, kind := _CHECK_TYPES[name]):
                raise ValueError(f"the check's {name} must be {'a string' if kind is str else 'true or false'}")
            setattr(stored.check, name, value)
    if not isinstance(headers := given.get("headers", {}), dict) or not all(
        isinstance(one, str) for one in headers.values()
    ):
        raise ValueError('headers must be a table of strings, such as {Authorization = "Bearer abc"}')
    stored.check.headers.extend(discovery_pb2.CheckHeader(name=name, value=value) for name, value in headers.items())
    return stored


def _parse_command(given: object) -> list[str]:
    if not isinstance(given, list) or not given or not all(isinstance(word, str) for word in given):
        raise ValueError('command must be a list of strings such as ["pg_isready", "-q"]')
    return given


def _parse_number(name: str, given: object, rule: Rule) -> Any:
    try:
        return rule.check(given)
    except ValueError as error:
        why = f" ({error})" if str(error) else ""
        raise ValueError(f"{name} is {given!r}{why}; expected {rule.allowed}") from None


def _reject_unknown_keys(given: Mapping[str, Any], known: set[str]) -> None:
    for name in sorted(given.keys() - known):
        raise ValueError(parsing.unknown_name_message(name, known))
