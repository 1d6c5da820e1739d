"""The input that every client must reject. test_rules.py tries the CLI and HTTP, and operations.py the libraries."""

from typing import NamedTuple

from tests.compatibility.differential import fields

TOKEN = "t" * 40


class Rule(NamedTuple):
    """A call in each form, and a pattern that its error must match."""

    library: str
    cli: tuple[str, ...]
    http: tuple[str, dict]
    error: str


def _put_with_ttl(seconds):
    request = {"key": "key", "value": {"text": "value"}, "ttl": float(seconds)}
    command = ("kv", "put", "key", "value", "--ttl", seconds)
    return Rule(f"expire key {seconds}", command, ("KeyValueService/Put", request), "ttl")


CALLS = {
    "a TTL of 0": _put_with_ttl("0"),
    "a TTL of 30 ns": _put_with_ttl("0.00000003"),
    "a TTL below 1 ms": _put_with_ttl("0.0009"),
    "a negative TTL": _put_with_ttl("-1"),
    "an empty service to watch": Rule(
        "watch ''", ("service", "watch", ""), ("DiscoveryService/Watch", {"service": ""}), "is empty"
    ),
    "an empty service to resolve": Rule(
        "resolve ''", ("service", "resolve", ""), ("DiscoveryService/Resolve", {"service": ""}), "service|NAME"
    ),
    "an empty topic": Rule(
        "subscribe ''", ("event", "subscribe", ""), ("EventService/Subscribe", {"topics": [""]}), "topic|TOPIC"
    ),
    "an empty key": Rule("delete ''", ("kv", "delete", ""), ("KeyValueService/Delete", {"key": ""}), "key|KEY"),
}

SETTINGS = {
    "https without TLS": ({"GOSSIP_ADDRESS": "https://127.0.0.1:PORT"}, "asks for TLS"),
    "grpcs in a list without TLS": ({"GOSSIP_ADDRESS": "127.0.0.1:PORT,GRPCS://localhost:PORT/"}, "asks for TLS"),
    "a token for another machine": (
        {"GOSSIP_ADDRESS": "127.0.0.1:PORT,REMOTE:PORT", "GOSSIP_TOKEN": TOKEN},
        "in plaintext",
    ),
    "a token with the choice off": (
        {"GOSSIP_ADDRESS": "REMOTE:PORT", "GOSSIP_TOKEN": TOKEN, "GOSSIP_INSECURE": "off"},
        "in plaintext",
    ),
    "an unclear choice": ({"GOSSIP_ADDRESS": "127.0.0.1:PORT", "GOSSIP_INSECURE": "maybe"}, "maybe"),
}
"""The variables with which no client starts, and a part of the error."""


def with_port_of(node, variables, language=""):
    """Fill in PORT, and as REMOTE a host that the client takes for another machine, although it leads to the node."""
    remote = "[::ffff:127.0.0.1]" if language == "java" else "0.0.0.0"  # noqa: S104
    port = node.client_address.rpartition(":")[2]
    return {name: value.replace("REMOTE", remote).replace("PORT", port) for name, value in variables.items()}


def list_fields(message, path=()):
    """Yield the path of each field that a request of this type can have, with its descriptor."""
    for field in message.fields:
        yield (*path, field), field
        inner = field.message_type
        if inner and inner.file.package == "gossip.v1" and not inner.GetOptions().map_entry and field not in path:
            yield from list_fields(inner, (*path, field))


def nest(path, value):
    """Return the JSON of a request that has only this value."""
    for field in reversed(path):
        value = {field.json_name: [value] if field.is_repeated else value}
    return value


METHODS = {name: method for name, method in fields.METHODS.items() if not fields.is_between_nodes(name)}
