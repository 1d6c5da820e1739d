"""Recognizes exports of other tools that `kv load` does not read, and says how to convert them."""

from __future__ import annotations

import json
import re
from base64 import b64decode
from codecs import BOM_UTF16_BE, BOM_UTF16_LE

from gossip_grpc.common.input_files import CONSUL_SERVICE_ADVICE, is_consul_service

_GZIP_MAGIC, _ZIP_MAGIC = b"\x1f\x8b", b"PK\x03\x04"

# jq gets only strings to pass on, because it would round a number.
# With `flags`, an entry counts as Consul's: its base64 value becomes text, or bytes if it is not UTF-8.
# jq would replace the invalid bytes of a key, so that different keys overwrite each other.
_FROM_ETCD = (
    """jq 'if any(.kvs[].key; . != (@base64d | @base64)) then error("a key is not UTF-8") """
    "else .kvs[] | {key: (.key | @base64d), flags: 0, value} end' FILE"
)
_FROM_CONSUL_API = "jq '.[] | {key: .Key, flags: 0, value: .Value}' FILE"
_FROM_CONSUL_IMPORT = "jq '(arrays[] // objects) + {flags: 0}' FILE"


def decode_start(start: bytes) -> str:
    """Decode the first bytes of a file, which may end within a character."""
    return start.decode("utf-16" if start.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) else "utf-8-sig", "ignore")


def describe_foreign_format(start: bytes, load_command: str) -> str | None:
    """Name the format of a file from its first bytes, and say how to load it. None if the format is unknown.

    Args:
        load_command: the command that loads the converted file from standard input.
    """
    text = re.sub(r"\A(\s*#.*\n)*\s*", "", decode_start(start))
    fields = _read_field_names(text)
    caveat = ""
    if start.startswith(_GZIP_MAGIC):
        name, converter = "compressed with gzip", "gunzip -c FILE"
    elif start.startswith(_ZIP_MAGIC):
        return "the file is a ZIP archive or a spreadsheet; save it as CSV in UTF-8, with the columns key and value"
    elif is_consul_service(text):
        return f"the file is a Consul service definition, and has no keys; {CONSUL_SERVICE_ADVICE}"
    elif "header" in fields and '"cluster_id"' in text:
        name, converter = "the JSON output of etcdctl", _FROM_ETCD
        caveat = ". That output has no expiry times, so a key with a lease gets no TTL"
    elif {"Key", "Flags"} <= fields or {"Key", "ModifyIndex"} <= fields:
        name, converter = "a response of Consul's HTTP API", _FROM_CONSUL_API
    elif text.startswith("{") and fields and not {"key", "value"} & {field.lower() for field in fields}:
        return f"the file is a JSON map of keys to values; load it with `cat FILE | {load_command} --map`"
    elif re.match(r"(export +)?[\w./-]+ *=", text):
        # No converter, because the shell, Docker, dotenv and Java each have their own rules for quotes and comments.
        return (
            "the file is a list of KEY=VALUE lines, which `kv load` does not read. Parse it with the library that your "
            'application uses, and write each value as a line such as {"key": "MODE", "value": "live"}'
        )
    elif re.match(r"---\s|[\w./-]+:\s", text):
        return f"the file looks like YAML; convert it to a JSON map, and load that with `{load_command} --map`"
    elif re.match(r"[^{\[\0-\x1f][^\0-\x1f]*[,;\t]|(?i:key|value)\s", text):
        return "the file looks like CSV, but its first row must name the columns key and value"
    else:
        return None
    return f"the file is {name}, which `kv load` does not read; convert it with `{converter} | {load_command}`{caveat}"


def _read_field_names(text: str) -> set[str]:
    """Return the fields of the first JSON object, or all names of fields if the text ends within that object."""
    try:
        found, _ = json.JSONDecoder().raw_decode(text)
    except (ValueError, RecursionError):
        found = None
    return set(found if isinstance(found, dict) else re.findall(r'"([^"\n]*)"\s*:', text))


class ConsulImportDetector:
    """Detects a file for `consul kv import` that omits `flags`. Only its base64 values tell it from our own format."""

    def __init__(self, load_command: str) -> None:
        self._load_command = load_command
        self._is_possible = True
        self._text_majority = 0

    def observe(self, entry: dict[str, object]) -> None:
        """Take a valid entry into account."""
        value = entry.get("value")
        if not self._is_possible or value == "":
            return
        if entry.keys() != {"key", "value"} or not isinstance(value, str):
            self._is_possible = False
            return
        try:
            is_text = "".join(b64decode(value, validate=True).decode().split()).isprintable()
        except UnicodeDecodeError:
            is_text = False
        except ValueError:
            self._is_possible = is_text = False
        self._text_majority += 1 if is_text else -1

    @property
    def warning(self) -> str | None:
        """The warning if all values are base64, and most of them decode to text."""
        if not self._is_possible or self._text_majority <= 0:
            return None
        return (
            "all values look like base64, as in a file for `consul kv import`, but they are taken as text. To decode "
            f"them, load the file with `{_FROM_CONSUL_IMPORT} | {self._load_command}`"
        )
