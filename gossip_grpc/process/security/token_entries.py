"""Lists and removes the tokens in the text of an access file, and leaves its comments and other entries as they are."""

import re
from collections.abc import Collection
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, NamedTuple

from gossip_grpc.common import input_files
from gossip_grpc.errors import ConfigError
from gossip_grpc.process.security.access import Data, parse_access_file

ID_LENGTH = 8

_TABLE_START = re.compile(r"""^(?=[ \t]*\[\[[ \t]*["']?client["']?[ \t]*\]\])""", re.MULTILINE)
_CREATED = re.compile(r'"([0-9a-f]{64})"[ \t]*# created (\S+)')


class TokenEntry(NamedTuple):
    """One `[[client]]` table with a token. A token with several roles has several.

    Attributes:
        prefixes: the permitted prefixes by data type, or under "prefixes" for all types. Empty for all names.
        created_at: the Unix time of `token new`; None if the entry does not say.
    """

    sha256: str
    name: str
    role: str
    prefixes: dict[str, list[str]]
    created_at: float | None

    @property
    def id(self) -> str:
        return self.sha256[:ID_LENGTH]


def add_creation_time(entry: str) -> str:
    """Date a new entry. The date is a comment, because it is for people, and nodes do not use it."""
    return re.sub(r"(?m)^token_sha256 = .*", rf"\g<0>  # created {datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}", entry)


def list_tokens(path: str, text: str) -> list[TokenEntry]:
    """Return the entries in the order of the file. Raises ConfigError if nodes would reject it."""
    parse_access_file(path, text)
    dates = {}
    for sha256, date in _CREATED.findall(text):
        with suppress(ValueError):
            dates[sha256] = datetime.fromisoformat(date).timestamp()
    return [
        TokenEntry(
            sha256,
            str(client.get("name") or sha256[:16]),
            str(client["role"]).lower(),
            {kind: given for kind, given in client.items() if kind in ("prefixes", *Data)},
            dates.get(sha256),
        )
        for client in _read_clients(path, text)
        if (sha256 := client.get("token_sha256"))
    ]


def remove_tokens(path: str, text: str, hashes: Collection[str]) -> str:
    """Return the text without the entries of some tokens. Raises ConfigError if its layout does not allow that."""
    result, *tables = _TABLE_START.split(text)
    for table in tables:
        is_removed = _read_clients(path, table)[0].get("token_sha256") in hashes
        result += _keep_final_comments(table) if is_removed else table
    kept = [client for client in _read_clients(path, text) if client.get("token_sha256") not in hashes]
    if _read_clients(path, result) != kept:
        raise ConfigError(f"{path}: the token is not in a [[client]] table of its own; remove it with an editor")
    return result


def _keep_final_comments(table: str) -> str:
    """Return the comments below a table, which describe the next one."""
    lines = table.split("\n")
    last = max(number for number, line in enumerate(lines) if line.strip()[:1] not in ("", "#"))
    return "\n".join(lines[last + 1 :]).lstrip("\n")


def _read_clients(path: str, text: str) -> list[dict[str, Any]]:
    return list(input_files.parse_toml(path, text).get("client", []))
