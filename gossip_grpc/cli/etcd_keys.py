"""Reads the JSON output of `etcdctl get`, for `kv load`.

That output names the lease of a key, but not its TTL. So the input may also have the output of `etcdctl lease
timetolive` for each lease, in any order.
"""

import json
import re
from base64 import b64decode
from collections.abc import Iterator
from typing import IO, Any

from gossip_grpc.cli import show
from gossip_grpc.cli.store_reader import StoreReader
lazy from gossip_grpc.client import Item
lazy from gossip_grpc.core.model.limits import Limits

MAX_EXPORT_BYTES = 256 << 20
"""The size of an export, which is held in memory because etcdctl prints it as one object."""

_CONTENT = re.compile(r"\S")
_EXPECTED = "expected the output of `etcdctl get --write-out json` and `etcdctl lease timetolive --write-out json`"


class EtcdReader(StoreReader):
    """Yields nothing unless the whole export is valid."""

    def __init__(self, file: IO[bytes], prefix: str, limits: Limits) -> None:
        super().__init__(prefix, limits)
        self._file = file
        self._entries: list[tuple[bytes, bytes, int]] = []  # key, value and lease
        self._ttls: dict[int, float | None] = {0: None}

    def items(self) -> Iterator[Item]:
        self.error = self._read_export()
        for key, value, lease in () if self.error else self._entries:
            if not key.startswith(self._prefix):
                continue
            if lease in self._ttls:
                yield from self._convert(key, value, self._ttls[lease])
            else:
                self._omit(key, "whose lease has no output of `etcdctl lease timetolive` in the input")

    def _read_export(self) -> str | None:
        """Return the problem of an invalid export."""
        if len(content := self._file.read(MAX_EXPORT_BYTES + 1)) > MAX_EXPORT_BYTES:
            return f"the export is larger than {MAX_EXPORT_BYTES >> 20} MiB; export one prefix at a time"
        try:
            text, end = content.decode("utf-8-sig"), 0
            while start := _CONTENT.search(text, end):
                response, end = json.JSONDecoder().raw_decode(text, start.start())
                self._read_response(response)
        except UnicodeDecodeError:
            return f"the input is not UTF-8; {_EXPECTED}"
        except json.JSONDecodeError as error:
            return f"line {error.lineno}: the JSON is invalid or truncated at column {error.colno}; {_EXPECTED}"
        except ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError:
            return f"the input is not an export of etcd; {_EXPECTED}"
        if self._entries and not any(value for _, value, _ in self._entries):
            return "every value is empty, which would erase those here; export the keys without --keys-only"
        return None

    def _read_response(self, response: Any) -> None:
        if "header" not in response:
            self._ttls[int(response["id"])] = float(int(response["ttl"]))  # -1 once it has expired
            return
        found = response.get("kvs") or []
        for each in found:
            key, value = (b64decode(text, validate=True) for text in (each["key"], each.get("value", "")))
            self._entries.append((key, value, int(each.get("lease", 0))))
        if (missing := int(response.get("count", 0)) - len(found)) > 0:
            self._gaps.append(f"cannot load {show.format_count(missing, 'key')} that the export lacks; omit --limit")
