"""The conversion of Consul's policies and tokens. `tests/consul/conversions.py` compares it with real Consul."""

from itertools import product
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.cli.consul.access_entries import ANONYMOUS_TOKEN, MANAGEMENT_POLICY, AccessEntries
from gossip_grpc.errors import ConfigError
from gossip_grpc.process.security.access import AccessList, Data, matches_prefix, matches_service, parse_access_file

NODES = 'node_prefix "" { policy = "read" }\n'
EVERYTHING = "".join(f'{kind}_prefix "" {{ policy = "write" }}\n' for kind in ("key", "service", "node", "session"))


class RecordedConsul:
    """The responses of a Consul with some tokens, each given by its secret."""

    def __init__(self, tokens: dict[str, dict[str, Any]], policies: dict[str, str], **settings: object) -> None:
        listed = [{"AccessorID": f"id-{secret}", "SecretID": secret, **fields} for secret, fields in tokens.items()]
        self.documents: dict[str, Any] = {
            "agent/self": {"Config": {"Datacenter": "dc1", "Server": True}, "DebugConfig": settings},
            "acl/tokens": listed,
            **{f"acl/token/{one['AccessorID']}": one for one in listed},
            **{f"acl/policy/{name}": {"ID": name, "Name": name, "Rules": rules} for name, rules in policies.items()},
        }

    def get(self, path: str) -> Any:
        return self.documents[path]

    def may_list(self, secret: str, prefix: str) -> bool:
        return not self.documents["agent/self"]["DebugConfig"].get("is_list_policy_on_at_servers")

    def convert(self, default_secret: str = "") -> tuple[AccessList, str]:
        text = (entries := AccessEntries(self)).format_file(default_secret)  # type: ignore[arg-type]  it only reads
        return parse_access_file("access.toml", text), "\n".join(entries.warnings)


def link(*names: str) -> dict[str, Any]:
    return {"Policies": [{"ID": name} for name in names]}


def convert(*policies: str, **settings: object) -> tuple[AccessList, str]:
    named = {f"p{number}": rules for number, rules in enumerate(policies)}
    return RecordedConsul({"t": link(*named)}, named, **settings).convert()


def find_level(access: AccessList, kind: str, name: str, secret: str = "t") -> str:  # noqa: S107  made up
    data, matches = (Data.KV, matches_prefix) if kind == "key" else (Data.SERVICE, matches_service)
    if (rights := access.find_rights(secret, ())) is None:
        return "unknown"
    is_allowed = [matches(prefixes.get(data, ()), name) for prefixes in (rights.reads, rights.writes)]
    return ("deny", "read", "write")[sum(is_allowed)]


LEVELS = "deny", "read", "write"
RULES = st.lists(st.tuples(st.text("ab*", max_size=3), st.booleans(), st.sampled_from(LEVELS)), max_size=6)


@given(st.sampled_from(["key", "service"]), RULES, st.sampled_from(["deny", "allow"]))
def test_no_name_gets_a_wider_right_and_few_get_a_narrower_one(
    kind: str, rules: list[tuple[str, bool, str]], default: str
) -> None:
    texts = [f'{kind}{"_prefix" * is_prefix} "{name}" {{ policy = "{level}" }}' for name, is_prefix, level in rules]
    access, _ = convert(NODES, *texts, ACLDefaultPolicy=default)
    for name in ("".join(one) for length in range(1, 5) for one in product("abc", repeat=length)):
        matching = [one for one in rules if (name.startswith(one[0]) if one[1] else name == one[0])]
        best = max(((not is_prefix, len(start)) for start, is_prefix, _ in matching), default=None)
        levels = {level for start, is_prefix, level in matching if (not is_prefix, len(start)) == best}
        expected = "deny" if "deny" in levels else max(levels, default="write" if default == "allow" else "deny")
        found = find_level(access, kind, name)
        assert LEVELS.index(found) <= LEVELS.index(expected), name
        assert found == expected or (kind == "key" and any(one[0].startswith(name) for one in rules)), name


@pytest.mark.parametrize(
    ("rules", "asked", "expected", "warning"),
    [
        ('key "a" { policy = "write" }', ("key", "ab"), "deny", "the key 'a' is left out"),
        ('key_prefix "*" { policy = "write" }', ("key", "a"), "deny", "left out"),
        ('key_prefix "" { policy = "read" } key_prefix "v/" { policy = "deny" }', ("key", "vw"), "read", "split"),
        ('{"key_prefix": {"a": {"policy": "deny"}, "a": {"policy": "read"}}}', ("key", "a"), "deny", ""),
        ('service_prefix "" { policy = "read" }', ("service", "a"), "deny", "may not read all nodes"),
        (
            NODES + 'service_prefix "" { policy = "read" } service "DB" { policy = "deny" }',
            ("service", "db"),
            "deny",
            "",
        ),
        ('service_prefix "" { policy = "write" }', ("service", "web"), "write", ""),
        (
            'service_prefix "" { policy = "write" } node "a" { policy = "write" }',
            ("service", ""),
            "read",
            "maintenance",
        ),
        (EVERYTHING, ("service", ""), "write", ""),
        ('session_prefix "" { policy = "write" }', ("key", "a"), "deny", "cannot create sessions"),
        ('operator = "write" event_prefix "" { policy = "read" }', ("key", "a"), "deny", "operator, event"),
        (EVERYTHING + 'namespace "x" { }', ("key", "a"), "unknown", "left out"),
        (EVERYTHING + 'key "a" { policy = "never" }', ("key", "b"), "unknown", "not understood"),
        ('key_prefix "" { policy = "WRITE" } key_prefix "" { policy = "read" }', ("key", "a"), "unknown", "understood"),
        ('key_prefix "" { policy = "read" Policy = "write" policy = "deny" }', ("key", "a"), "unknown", "understood"),
    ],
)
def test_what_cannot_be_expressed_is_narrowed_and_named(
    rules: str, asked: tuple[str, str], expected: str, warning: str
) -> None:
    access, warnings = convert(rules)
    assert (find_level(access, *asked), warning in warnings, bool(warnings)) == (expected, True, bool(warning))
    assert not any(one.is_admin or one.reads.get(Data.COUNTER) for one in access.list_rights())


def test_a_key_that_may_be_read_but_not_listed_is_left_out() -> None:
    rules = 'key_prefix "a" { policy = "read" } key_prefix "b" { policy = "list" }'
    access, warnings = convert(rules, is_list_policy_on_at_servers=True)
    assert [find_level(access, "key", name) for name in "ab"] == ["deny", "read"]
    assert "read but not list" in warnings


def test_each_kind_of_token_keeps_its_secret_and_its_rights() -> None:
    tokens = {
        "root": link(MANAGEMENT_POLICY),
        "role": {"Roles": [{"ID": "r"}], "Description": 'a "b"\n[[client]]'},
        "identity": {"ServiceIdentities": [{"ServiceName": "web"}, {"ServiceName": "db", "Datacenters": ["dc2"]}]},
        "legacy": {"Rules": 'key "app/" { policy = "write" }'},
        "expiring": {"ExpirationTime": "2030-01-01T00:00:00Z", **link("app")},
        "anonymous": {"AccessorID": ANONYMOUS_TOKEN},
    }
    consul = RecordedConsul(tokens, {MANAGEMENT_POLICY: EVERYTHING, "app": 'key_prefix "app/" { policy = "read" }'})
    consul.documents["acl/role/r"] = link("app")
    access, warnings = consul.convert()
    assert [find_level(access, "key", "app/x", secret) for secret in (*tokens, "")] == [
        *("write", "read", "deny", "write"),
        *["unknown"] * 3,
    ]
    assert [find_level(access, "service", name, "identity") for name in ("web", "db")] == ["write", "read"]
    assert [one.name for one in access.list_rights() if one.is_admin] == ["token (id-root)"]
    assert "it expires" in warnings
    assert find_level(consul.convert("role")[0], "key", "app/x", "") == "read"
    assert not consul.convert("root")[0].find_rights("", ()).is_admin  # type: ignore[union-attr]


def test_a_legacy_token_gains_nothing_from_rules_in_the_newer_syntax() -> None:
    rules = 'key "a" { policy = "read" } key_prefix "" { policy = "write" }'
    access, warnings = RecordedConsul({"t": {"Rules": rules}}, {}).convert()
    assert [find_level(access, "key", name) for name in ("ab", "b")] == ["read", "deny"]
    assert "Consul ignores" in warnings


def test_the_default_policy_of_a_client_agent_is_not_taken_for_that_of_the_servers() -> None:
    consul = RecordedConsul({"t": {}}, {}, ACLDefaultPolicy="allow")
    consul.documents["agent/self"]["Config"]["Server"] = False
    with pytest.raises(ConfigError, match="name a server"):
        consul.convert()
    consul.documents["agent/self"]["DebugConfig"]["ACLDefaultPolicy"] = "deny"
    assert find_level(consul.convert()[0], "key", "a") == "deny"


def test_hidden_secrets_are_an_error() -> None:
    with pytest.raises(ConfigError, match="hides the secrets"):
        RecordedConsul({"a": {"SecretID": "<hidden>"}}, {}).convert()
