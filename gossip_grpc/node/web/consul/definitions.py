"""Parses the JSON bodies of requests. `discovery/consul_definitions.py` converts the services and checks in them."""

import json
from collections.abc import Collection
from contextlib import suppress

from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Check
from gossip_grpc.gen.gossip.v1.peer_discovery_pb2 import StoredRegistration
from gossip_grpc.node.discovery.consul_definitions import (
    CHECK_FIELDS,
    SERVICE_FIELDS,
    Fields,
    convert_check,
    convert_service,
    list_checks,
    name_check,
)
from gossip_grpc.node.server.servicers.permanent import check_reachable


def parse_body(body: bytes, known: Collection[str]) -> Fields:
    """Parse a request's JSON, or raise LocalError."""
    try:
        document = json.loads(body)
        json.dumps(document, ensure_ascii=False).encode()  # protobuf cannot hold a lone surrogate
    except (ValueError, RecursionError) as error:
        raise LocalError(f"the body is not valid JSON: {str(error)[:200]}") from None
    return Fields(document, known)


def guess_names(body: bytes) -> tuple[str, str]:
    """Return the name and the ID in a definition that may be malformed, for a log."""
    with suppress(ValueError, RecursionError, AttributeError):
        given = {name.lower(): value for name, value in json.loads(body).items()}
        if isinstance(given.get("service"), dict):
            given = {name.lower(): value for name, value in given["service"].items()}
        name, registration_id = given.get("name") or given.get("service") or "", given.get("id") or ""
        return ascii(name).strip("'"), ascii(registration_id).strip("'")
    return "", ""


def parse_registration(body: bytes, caller_address: str | None) -> tuple[StoredRegistration, list[Check]]:
    """Convert the body of `agent/service/register`. The table validates the checks.

    Raises:
        LocalError: the definition is invalid, or has a part that a node cannot honour.
    """
    service = parse_body(body, ("Name", *SERVICE_FIELDS, "Check", "Checks"))
    checks = [convert_check(Fields(one, CHECK_FIELDS, "Check.")) for one in list_checks(service)]
    stored = convert_service(service, "Name")
    if not stored.has_node_address:
        check_reachable(service.read("Address", str), caller_address, "Address")
    for check in checks:
        check.name = check.name or name_check(stored.instance.service)
    return stored, checks


def parse_separate_check(body: bytes) -> tuple[str, Check]:
    """Convert the body of `agent/check/register`. Returns the ID of its service, which is empty for the machine."""
    fields = parse_body(body, ("ID", *CHECK_FIELDS))
    if not (check := convert_check(fields)).name:
        raise LocalError("Name is missing; give the check a name", field="Name")
    check.id = fields.read("ID", str) or check.id or check.name
    return fields.read("ServiceID", str), check
