"""Turns the rules of Consul's ACL policies into the prefixes of an access file, which never allow more.

In Consul, a rule for the exact name decides, or else that with the longest prefix, so a rule can take rights away. An
access file only grants. A prefix with an exception is therefore split: `a/` without `a/b` becomes `a/a`, `a/c`, `a/d`
and so on, for the usual characters of names.
"""

import string
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple

from gossip_grpc.common import hcl
from gossip_grpc.errors import ConfigError

MAX_NAME_LENGTH = 512

_KEY_CHARACTERS = string.ascii_letters + string.digits + "-./:@_"
_SERVICE_CHARACTERS = string.ascii_lowercase + string.digits + "-.:_"
_CONVERTED = "key", "service", "node", "session"


class Level(IntEnum):
    """Each level includes those before it."""

    DENY = 0
    READ = 1
    LIST = 2
    WRITE = 3


type Rules = dict[tuple[str, bool], Level]
"""The levels of one kind of resource, by a name and whether that is a prefix."""


class Grants(NamedTuple):
    """The lists of an access file's entry. `*` stands for all names, and ends a prefix of services."""

    kv: list[str]
    service: list[str]


class Permissions:
    """The merged policies of one token.

    Args:
        allows_by_default: whether `default_policy` is `allow`.
        may_list: asks Consul whether the token may list a prefix, which depends on `enable_key_list_policy`.

    Attributes:
        notes: what the access file cannot express, once `convert` has run.
    """

    def __init__(self, *, allows_by_default: bool, may_list: Callable[[str], bool]) -> None:
        self.notes: list[str] = []
        self._default = Level.WRITE if allows_by_default else Level.DENY
        self._may_list = may_list
        self._rules: dict[str, Rules] = {kind: {} for kind in _CONVERTED}
        self._others: dict[str, None] = {}

    def add_policy(self, name: str, text: str, *, is_legacy: bool = False) -> None:
        """Add a policy's rules. In the syntax before Consul 1.4, every name is a prefix.

        Raises:
            ConfigError: the rules cannot be read completely, so one that denies something may be missed.
        """
        for key, value in hcl.parse(f"the policy {name!r}", text).items():
            kind = key.lower().removesuffix("_prefix")
            if kind in ("namespace", "partition"):
                raise ConfigError(f"the policy {name!r} has rules for a {kind}")
            if kind not in _CONVERTED:
                self._others[kind] = None
                continue
            if is_legacy and kind != key.lower():
                self.notes.append(f"its {key} rules are left out, because Consul ignores those in a legacy token")
                continue
            for resource, level in _iter_rules(name, value):
                self.add_rule(kind, resource, level, is_prefix=is_legacy or kind != key.lower())

    def add_rule(self, kind: str, name: str, level: Level, *, is_prefix: bool = False) -> None:
        """Of two rules for one name, one that denies wins, and otherwise the wider one."""
        known = self._rules[kind].get((name, is_prefix), level)
        self._rules[kind][name, is_prefix] = min(known, level) and max(known, level)

    def convert(self) -> tuple[Grants, Grants]:
        """Return what the token may read, and what it may write."""
        readable = [
            name for (name, is_prefix), level in self._rules["key"].items() if is_prefix and level is Level.READ
        ]
        least = Level.LIST if readable and not self._may_list(min(readable, key=len)) else Level.READ
        if least is Level.LIST:
            self.notes.append("keys that it may read but not list are left out, because a node has one right for both")
        writes = Grants(self._grant_keys(Level.WRITE), self._grant_services(Level.WRITE))
        reads = Grants(self._grant_keys(least), self._grant_services(Level.READ))
        if reads.service != writes.service and not self._covers_all("node", Level.READ):
            self.notes.append("it may not read all nodes, so it sees only the services that it may write")
            reads = reads._replace(service=writes.service)
        if writes.service == ["*"] and not self._covers_all("node", Level.WRITE):
            # `*` would also allow the maintenance and the checks of every machine.
            writes = writes._replace(service=[f"{first}*" for first in _SERVICE_CHARACTERS])
        if writes.service != ["*"] and Level.WRITE in self._rules["node"].values():
            self.notes.append("it cannot change a machine's checks or maintenance, which needs all services and nodes")
        if not writes.kv and Level.WRITE in self._rules["session"].values():
            self.notes.append("it cannot create sessions, which need the right to write some keys")
        if self._others:
            self.notes.append(f"its rules for {', '.join(self._others)} have no equivalent")
        self.notes = list(dict.fromkeys(self.notes))
        return reads, writes

    def _covers_all(self, kind: str, least: Level) -> bool:
        return min([self._rules[kind].get(("", True), self._default), *self._rules[kind].values()]) >= least

    def _grant_keys(self, least: Level) -> list[str]:
        found = []
        for name, is_prefix in self._split("key", self._rules["key"], least, _KEY_CHARACTERS):
            if is_prefix and name != "*":
                found.append(name or "*")
            elif (name, is_prefix) in self._rules["key"]:
                self.notes.append(f"the rule for the key {name!r} is left out, because a node grants only prefixes")
        return found

    def _grant_services(self, least: Level) -> list[str]:
        """A node ignores the case of services, so the narrower of two spellings counts."""
        rules: Rules = {}
        for (name, is_prefix), level in self._rules["service"].items():
            rules[name.lower(), is_prefix] = min(level, rules.get((name.lower(), is_prefix), level))
        found = self._split("service", rules, least, _SERVICE_CHARACTERS)
        valid = ((name, is_prefix) for name, is_prefix in found if not name.strip(_SERVICE_CHARACTERS))
        return [name + "*" * is_prefix for name, is_prefix in valid if name or is_prefix]

    def _split(self, kind: str, rules: Rules, least: Level, characters: str) -> list[tuple[str, bool]]:
        """Return the prefixes and the exact names that have a level, each with whether it is a prefix."""
        found: list[tuple[str, bool]] = []

        def visit(start: str, names: Sequence[tuple[str, bool]], *, is_allowed: bool) -> None:
            """`names` are the rules that begin with `start`."""
            is_allowed = rules[start, True] >= least if (start, True) in rules else is_allowed
            exceptions = sorted(name for name, is_prefix in names if rules[name, is_prefix] < least)
            if is_allowed and not exceptions:
                found.append((start, True))
                return
            if rules[start, False] >= least if (start, False) in rules else is_allowed:
                found.append((start, False))
            if is_allowed and kind == "key" and ((start, True) in rules or not start):
                self.notes.append(
                    f"the keys under {start!r} are split to leave out {', '.join(map(repr, exceptions[:5]))}; that "
                    "also leaves out a key that is the beginning of such a name, or differs from it by a rare character"
                )
            following = {name[len(start)] for name, _ in names if name != start}
            for character in sorted(following.union(characters if is_allowed else ())):
                longer = start + character
                visit(longer, [one for one in names if one[0].startswith(longer)], is_allowed=is_allowed)

        visit("", list(rules), is_allowed=self._default >= least)
        return found


def _iter_rules(policy: str, value: object) -> Iterator[tuple[str, Level]]:
    """Yield the names and levels in blocks such as `key "a" { policy = "read" }`."""
    invalid = ConfigError(f"the policy {policy!r} has a rule that is not understood")
    if (blocks := hcl.list_blocks(value)) is None:
        raise invalid
    for name, bodies in (item for block in blocks for item in block.items()):
        for body in hcl.list_blocks(bodies) or [hcl.Block(0)]:
            fields = {field.lower(): given for field, given in body.items()}
            # Consul accepts other spellings too, but may then merge two rules to the narrower one.
            level = next((one for one in Level if one.name.lower() == fields.get("policy")), None)
            if level is None or len(fields) < len(body) or "sentinel" in fields or len(name) > MAX_NAME_LENGTH:
                raise invalid
            yield name, level
