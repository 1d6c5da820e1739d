"""Parses the access file, which identifies clients by token or certificate and grants them permissions.

This module knows nothing about calls: the schema names the permission that each method needs, and
`server/access/guard.py` enforces it.
"""

import hashlib
import re
import secrets
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from gossip_grpc.common import input_files, parsing
from gossip_grpc.common.parsing import has_controls
from gossip_grpc.common.platforms.permissions import permission_bits
from gossip_grpc.errors import ConfigError

TOKEN_PREFIX = "gossip-token-1."  # noqa: S105  a public prefix, not a secret
"""The prefix of every token, which lets secret scanners find it."""

TOKEN_BYTES = 32

MAX_WARNINGS = 20
"""The most warnings about an access file, which may have thousands of similar entries."""

ANYONE = "anyone"
"""The entry for clients that present neither a token nor a known certificate."""

WILDCARD = "*"
"""Allows all names of a data type. At the end of a service name, it makes that name a prefix."""

END_OF_NAME = "\0"
"""Ends a service name wherever it is compared with prefixes, so that an exact name is a prefix of only itself."""


class Role(StrEnum):
    """A client's role. Each role includes the permissions of the previous ones."""

    READ = "read"
    WRITE = "write"
    ADMIN = "admin"


class Data(StrEnum):
    """The data types, each with its own key space. Events have topics as keys; services and queries have names."""

    KV = "kv"
    COUNTER = "counter"
    SET = "set"
    EVENT = "event"
    SERVICE = "service"
    QUERY = "query"
    RESPOND = "respond"


Prefixes = Mapping[Data, tuple[str, ...]]
"""The permitted key prefixes by data type. They are sorted, and none is a prefix of another."""

_ALL: Prefixes = dict.fromkeys(Data, ("",))
_MAX_COMPARED_ENTRIES = 20  # of one client, because each is compared with all of its entries
_KEYS = {"name", "token_sha256", "certificate", "anyone", "role", "prefixes", *Data}


@dataclass(frozen=True, slots=True)
class Rights:
    """The permissions of one client.

    Attributes:
        name: identifies the client in logs and errors.
        reads: the key prefixes that it may read.
        writes: the key prefixes that it may write.
        is_admin: whether it may call the methods that administer the node and the cluster.
    """

    name: str
    reads: Prefixes
    writes: Prefixes
    is_admin: bool = False


def matches_prefix(prefixes: Sequence[str], key: str) -> bool:
    """Whether a key starts with one of the sorted prefixes. Only the last prefix that sorts before it can match."""
    at = bisect_right(prefixes, key)
    return at > 0 and key.startswith(prefixes[at - 1])


def matches_service(prefixes: Sequence[str], name: str) -> bool:
    """Whether a service is one of those that the sorted prefixes permit. Its case does not matter."""
    return matches_prefix(prefixes, name.lower() + END_OF_NAME)


def prefixes_under(prefixes: Sequence[str], start: str) -> Sequence[str]:
    """Return those of the sorted prefixes that start with `start`."""
    return prefixes[bisect_left(prefixes, start) : bisect_right(prefixes, start, key=lambda each: each[: len(start)])]


def admin_rights(name: str) -> Rights:
    """Return unrestricted permissions for a client."""
    return Rights(name, _ALL, _ALL, is_admin=True)


class AccessList:
    """The clients defined in an access file.

    Args:
        tokens: permissions by `token_hash` of a token.
        certificates: permissions by a name in a certificate.
        anyone: the permissions of clients that present neither; None to reject them.
        warnings: the parts of the file that do not have the effect that they suggest.
    """

    def __init__(
        self,
        tokens: Mapping[str, Rights],
        certificates: Mapping[str, Rights],
        anyone: Rights | None,
        warnings: Sequence[str] = (),
    ) -> None:
        self._tokens = tokens
        self._certificates = certificates
        self._anyone = anyone
        self._warnings = warnings

    def list_warnings(self, path: str, *, sees_certificates: bool) -> list[str]:
        """Return the file's warnings at a node that requests client certificates, or at one that does not."""
        found = list(self._warnings[:MAX_WARNINGS])
        if len(self._warnings) > MAX_WARNINGS:
            found.append(f"{len(self._warnings) - MAX_WARNINGS} more warnings are left out")
        if self._certificates and not sees_certificates:
            found.append(
                f"the entries with a certificate, such as {next(iter(self._certificates))!r}, have no effect, because "
                "the node requests no client certificates; set client_tls_ca, or use tokens"
            )
        return [f"{path}: {warning}" for warning in found]

    def list_rights(self) -> list[Rights]:
        """Return the permissions of each client."""
        return [*self._tokens.values(), *self._certificates.values(), *filter(None, [self._anyone])]

    def reject_issuers(self, names: Iterable[str]) -> None:
        """Raise ConfigError if a client's own certificate is among these trusted ones, which can issue others."""
        for name in names:
            if _normalize_name(name) in self._certificates:
                raise ConfigError(
                    f"the certificate of the client {name!r} is in client_tls_ca without CA:FALSE, so that client can "
                    "issue itself the certificate of any other; create it again with: openssl req -x509 -addext "
                    "basicConstraints=critical,CA:FALSE ..."
                )

    def find_rights(self, token: str, names: Iterable[str]) -> Rights | None:
        """Return a client's permissions; None if the client is unknown.

        Args:
            token: the client's token; empty for none. If there is one, it alone identifies the client.
            names: the names in the client's certificate.
        """
        if token:
            return self._tokens.get(token_hash(token))
        known = map(self._certificates.get, map(_normalize_name, names))
        return next(filter(None, known), self._anyone)


@dataclass(frozen=True, slots=True)
class AccessFile:
    """The TOML file that defines the clients. `gossip-grpc token new` appends to it."""

    path: str

    @property
    def files(self) -> tuple[str, ...]:
        """The files to watch for changes."""
        return (self.path,)

    @property
    def renew_after(self) -> float:
        """Infinite: only a change of the file causes a reload."""
        return float("inf")

    def load(self) -> AccessList:
        """Read the file.

        Raises:
            ConfigError: the file is invalid or world-writable. The message has one line for each problem.
        """
        text = input_files.read_text(self.path)
        if permission_bits(self.path) & 0o002:
            raise ConfigError(f"{self.path}: is writable by every user of this machine; run: chmod o-w {self.path}")
        return parse_access_file(self.path, text)


def new_token() -> str:
    return TOKEN_PREFIX + secrets.token_urlsafe(TOKEN_BYTES)


def token_hash(token: str) -> str:
    """Return the hash that an access file stores for a token. Tokens are long and random, so a fast hash is safe."""
    return hashlib.sha256(token.encode(errors="replace")).hexdigest()


def format_entry(name: str, token: str, role: Role, prefixes: Mapping[str, Sequence[str]]) -> str:
    """Return the TOML that adds a client with a token to an access file.

    Args:
        name: the client's name.
        prefixes: the permitted key prefixes by data type, or under "prefixes" for all types. Empty for all keys.
    """
    lines = [f"name = {_quote_toml(name)}", f'token_sha256 = "{token_hash(token)}"', f'role = "{role}"']
    lines += [f"{kind} = [{', '.join(map(_quote_toml, given))}]" for kind, given in prefixes.items() if given]
    return "\n".join(["[[client]]", *lines, ""])


def _quote_toml(text: str) -> str:
    """Quote text as a TOML basic string."""
    escaped = "".join(f"\\U{ord(each):08x}" if each in '"\\' or has_controls(each) else each for each in text)
    return f'"{escaped}"'


def parse_access_file(path: str, text: str) -> AccessList:
    """Parse the text of an access file. `path` is used in errors.

    Raises:
        ConfigError: the text is invalid. The message has one line for each problem.
    """
    table = input_files.parse_toml(path, text)
    entries = table.get("client", [])
    if (
        table.keys() - {"client"}
        or not isinstance(entries, list)
        or not all(isinstance(each, dict) for each in entries)
    ):
        raise ConfigError(f"{path}: expected only [[client]] tables; see docs/security.md")
    found: dict[tuple[str, str], list[Rights]] = {}
    problems, warnings = [], []
    for number, given in enumerate(entries, 1):
        place = f"client {number} ({given.get('name', 'without a name')})"
        try:
            identity, rights = _parse_client(given)
        except ValueError as error:
            problems.append(f"{path}: {place}: {error}")
        else:
            found.setdefault(identity, []).append(rights)
            warnings += [f"{place}: {warning}" for warning in _list_ineffective_parts(given, rights)]
    if problems:
        raise ConfigError("\n".join(problems))

    def of(kind: str) -> dict[str, Rights]:
        return {identity: _merge_rights(rights) for (known_by, identity), rights in found.items() if known_by == kind}

    return AccessList(of("token_sha256"), of("certificate"), of(ANYONE).get(""), [*warnings, *_list_void_limits(found)])


def parse_grant(kind: str, text: str) -> str:
    """Return the prefix that an item of an entry's list permits. Raises ValueError for an empty item."""
    if not text:
        raise ValueError(f"an empty name or prefix grants nothing; give one, or {WILDCARD!r} for all names")
    if kind == Data.SERVICE:
        return (text.removesuffix(WILDCARD) if text.endswith(WILDCARD) else text + END_OF_NAME).lower()
    return "" if text == WILDCARD else text


def describe_pattern(kind: str, text: str) -> str:
    """Return a warning if an item looks like a pattern, a list or a variable; otherwise an empty string."""
    prefix = parse_grant(kind, text)
    if kind == Data.SERVICE:
        is_valid = re.fullmatch("[a-z0-9_.:-]*", prefix.removesuffix(END_OF_NAME))
        return (
            "" if is_valid else f"{text!r} allows no service, because service names have only letters, digits and _.:-"
        )
    if found := re.search(r"\*|^\^|(?<![^./])[>#+]$", prefix):  # also the wildcards of NATS and MQTT
        return f"a prefix is not a pattern, so the {found[0]} in {prefix!r} matches only itself"
    if re.search(r"\$\{|\{\{", prefix):
        return f"{prefix!r} is read literally, because a prefix has no variables"
    if re.search(r"/[,;] ?\w", prefix):
        return f"{prefix!r} is read as one prefix. If it is several, give each separately"
    return f"the prefix {prefix!r} includes its spaces" if prefix != prefix.strip() else ""


def _list_ineffective_parts(given: Mapping[str, Any], rights: Rights) -> Iterator[str]:
    """Yield a warning for each part of a valid entry that allows more or less than it suggests."""
    if "*" in given.get("certificate", ""):
        yield f"a certificate name is not a pattern, so the * in {given['certificate']!r} matches only itself"
    shared = _read_grants(given, "prefixes")
    for kind in ("prefixes", *Data):
        own = _read_grants(given, kind)
        yield from filter(None, (describe_pattern(kind, text) for text in given.get(kind, ())))
        if kind in (Data.QUERY, Data.RESPOND) and own and not rights.writes:
            yield f"{kind} has no effect, because queries need the role write"
        elif kind != "prefixes" and kind in given and shared and all(prefix.startswith(shared) for prefix in own):
            wide = given["prefixes"][0]
            yield f"{kind} has no effect, because it only adds to prefixes, which already allows {wide!r}"


def _list_void_limits(clients: Mapping[tuple[str, str], Sequence[Rights]]) -> Iterator[str]:
    """Yield a warning for each entry that limits a client who gets more from another entry."""
    anyone = clients.get((ANYONE, ""), ())
    for (kind, _), entries in clients.items():
        for entry in entries:
            if any(_exceeds(other, entry) for other in entries[:_MAX_COMPARED_ENTRIES]):
                yield f"the limits of {entry.name!r} have no effect, because the client has another entry with more"
        if kind != ANYONE and anyone and _exceeds(_merge_rights(anyone), _merge_rights(entries)):
            yield f"the limits of {entries[0].name!r} have no effect, because anyone gets more without credentials"


def _exceeds(wide: Rights, narrow: Rights) -> bool:
    """Whether `wide` has all permissions of `narrow`, and more."""

    def includes(one: Rights, other: Rights) -> bool:
        return one.is_admin >= other.is_admin and all(
            prefix.startswith(ours.get(data, ()))
            for ours, theirs in ((one.reads, other.reads), (one.writes, other.writes))
            for data, prefixes in theirs.items()
            for prefix in prefixes
        )

    return wide is not narrow and includes(wide, narrow) and not includes(narrow, wide)


def _parse_client(given: Mapping[str, Any]) -> tuple[tuple[str, str], Rights]:
    """Return a client's identity, as kind and value, and its permissions. Raises ValueError for an invalid entry."""
    for name in sorted(given.keys() - _KEYS):
        raise ValueError(parsing.unknown_name_message(name, _KEYS))
    known_by = [name for name in ("token_sha256", "certificate", ANYONE) if name in given]
    if len(known_by) != 1:
        raise ValueError("set exactly one of token_sha256, certificate and anyone = true")
    [kind] = known_by
    identity = "" if given[kind] is True and kind == ANYONE else given[kind]
    if not isinstance(identity, str) or (not identity) is not (kind == ANYONE):
        raise ValueError(f"{kind} is {given[kind]!r}, expected {'true' if kind == ANYONE else 'text'}")
    if kind == "certificate":
        identity = _normalize_name(identity)
    if kind == "token_sha256" and not re.fullmatch("[0-9a-f]{64}", identity):
        raise ValueError("token_sha256 is not a SHA-256 hash; create a token with `gossip-grpc token new`")
    role = parsing.match_choice(str(given.get("role")), Role)
    if role is None:
        raise ValueError(f"role is {given.get('role')!r}, expected one of {', '.join(Role)}")
    name = str(given.get("name") or identity[:16] or ANYONE)
    limits = [kind for kind in ("prefixes", *Data) if kind in given]
    if role == Role.ADMIN:
        if limits:
            raise ValueError(f"an admin cannot be restricted; remove {limits[0]}, or use another role")
        return (kind, identity), admin_rights(name)
    prefixes = (
        {data: (*_read_grants(given, "prefixes"), *_read_grants(given, data)) for data in Data} if limits else _ALL
    )
    return (kind, identity), Rights(name, prefixes, prefixes if role == Role.WRITE else {})


def _normalize_name(name: str) -> str:
    """Normalize a certificate name for comparison. Only URIs are case-sensitive."""
    return name if ":" in name else name.lower()


def _read_grants(given: Mapping[str, Any], name: str) -> tuple[str, ...]:
    texts = given.get(name, [])
    if not isinstance(texts, list) or not all(isinstance(text, str) for text in texts):
        raise ValueError(f'{name} is {texts!r}, expected a list of strings such as ["services/"]')
    try:
        return tuple(parse_grant(name, text) for text in texts)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None


def _merge_rights(entries: Sequence[Rights]) -> Rights:
    """Return the union of the permissions in a client's entries."""
    reads, writes = _merge_prefixes([one.reads for one in entries]), _merge_prefixes([one.writes for one in entries])
    return Rights(entries[0].name, reads, writes, any(one.is_admin for one in entries))


def _merge_prefixes(parts: Sequence[Prefixes]) -> Prefixes:
    joined = {}
    for data in {data for part in parts for data in part}:
        kept: list[str] = []
        for prefix in sorted(prefix for part in parts for prefix in part.get(data, ())):
            if not kept or not prefix.startswith(kept[-1]):
                kept.append(prefix)
        joined[data] = tuple(kept)
    return joined
