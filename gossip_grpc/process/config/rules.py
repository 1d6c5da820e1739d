"""Validation rules for configuration values, one class per type of value.

A rule knows neither its setting nor the source of the value. It accepts text (see parsing.py) or a typed value from
TOML or a keyword argument, and returns the value as `Config` stores it. For an invalid value it raises ValueError with
a clause that explains the problem, or with no message if `allowed` is explanation enough.
"""

import json
import os
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Protocol

from gossip_grpc.common import parsing
from gossip_grpc.common.srv_names import is_srv_name, parse_srv_name
from gossip_grpc.core.model.limits import is_name
from gossip_grpc.process.config import addresses


class Rule(Protocol):
    """Validates one type of value."""

    @property
    def allowed(self) -> str:
        """A description of the valid values, as a phrase that follows "expected"."""
        ...

    def check(self, value: object) -> object:
        """Return the normalized value. Raises ValueError if it is invalid."""
        ...


@dataclass(frozen=True, kw_only=True)
class SettingRule:
    """The rule and the documentation of one setting, stored in the metadata of its field.

    Attributes:
        rule: validates the value.
        help: describes the setting's effect.
        trade_off: the consequences of a value that is too low, too high or badly chosen; empty if another page covers
            them.
        flag: the flag of `gossip-grpc node`; empty if there is none.
        default: a description of the default, if the value alone is not clear.
        live: whether a running node applies a new value when it reloads its configuration.
        alike: whether the value should match on all nodes of a cluster.
    """

    rule: Rule
    help: str
    trade_off: str = ""
    flag: str = ""
    default: str = ""
    live: bool = False
    alike: bool = False


@dataclass(frozen=True, kw_only=True)
class Number:
    """A finite number in an inclusive range. An integer is accepted as a float, but a boolean is never a number."""

    kind: type[int] | type[float]
    low: float
    high: float
    unit: str = ""

    @property
    def allowed(self) -> str:
        article = "an integer" if self.kind is int else "a number"
        unit = " bytes, optionally with KiB or MiB" if self.unit == "bytes" else self.unit and f" {self.unit}"
        return f"{article} from {self.low} to {self.high}{unit}"

    def check(self, value: object) -> object:
        """Reject other types, and numbers out of range. NaN is always out of range."""
        if isinstance(value, str):
            value = parsing.parse_size(value) if self.unit == "bytes" else parsing.parse_integer(value)
        if type(value) is not int and type(value) is not self.kind:
            raise ValueError(f"its type is {type(value).__name__}")
        # Compare before converting, since an integer may be too large for a float.
        if not self.low <= value <= self.high:
            raise ValueError
        return self.kind(value)


@dataclass(frozen=True, kw_only=True)
class Time:
    """A duration in seconds, in an inclusive range: a number, or text with a unit."""

    low: float
    high: float

    @property
    def allowed(self) -> str:
        return f"a number from {self.low} to {self.high} {parsing.DURATION_SYNTAX}"

    def check(self, value: object) -> object:
        if isinstance(value, str):
            value = parsing.parse_duration(value)
        return Number(kind=float, low=self.low, high=self.high).check(value)


@dataclass(frozen=True, kw_only=True)
class TextRule:
    """Text that satisfies `accepts` after `normalize` has been applied."""

    accepts: Callable[[str], bool]
    allowed: str
    normalize: Callable[[str], str] = str
    is_list: bool = False

    def check(self, value: object) -> object:
        """Reject other types, and text that does not match. With `is_list`, a list becomes comma-separated text."""
        if self.is_list and isinstance(value, list | tuple):
            value = ",".join(map(_require_string, value))
        text = self.normalize(_require_string(value))
        if parsing.has_controls(text) or not self.accepts(text):
            raise ValueError
        return text


_NO_PATH = re.compile(r"\$|%\w+%|[A-Za-z]:[\\/]|\w+://")
"""Matches the start of an unexpanded variable, a Windows path or a URL."""


@dataclass(frozen=True)
class DirectoryPath:
    """A directory path, stored as an absolute path. `~` is the home directory."""

    allowed: str = "empty, or the path of a directory"

    def check(self, value: object) -> object:
        """Reject other types, and text that is unlikely to be a path."""
        text = _require_string(os.fspath(value) if isinstance(value, os.PathLike) else value)
        if parsing.has_controls(text):
            if re.match("[A-Za-z]:", text):  # such as "C:\temp"
                raise ValueError("a backslash was read as an escape; double it, or use forward slashes")
            raise ValueError
        if _is_misnamed(str(value)):
            return str(Path(str(value)).absolute())
        if _is_no_path(text):
            raise ValueError(
                f"this would be a relative path under {Path.cwd()}; give a plain path, or prefix it with ./"
            )
        return text and str(Path(expand_home(text)).absolute())


def _is_no_path(text: str) -> bool:
    return _NO_PATH.match(text) is not None and not Path(text).is_absolute()


def _is_misnamed(path: str) -> bool:
    """Whether a path exists with its quotes or its unexpanded variable, and so may hold stored data."""
    return (parsing.unquote(path) != path or _is_no_path(path)) and os.path.lexists(path)


@dataclass(frozen=True)
class FilePath(DirectoryPath):
    """A file path, normalized like a directory path."""

    allowed: str = "empty, or the path of a file"


def expand_home(path: str) -> str:
    """Expand `~` or `~user` at the start of a path. Raises ValueError if that home directory is unknown."""
    result = os.path.expanduser(path)  # noqa: PTH111 - pathlib would also expand ./~
    if result.startswith("~"):
        raise ValueError(f"no home directory is known for {path.partition('/')[0]}; write ./~ for a literal ~")
    return result


@dataclass(frozen=True, kw_only=True)
class Choice:
    """One of a fixed list of words, converted to `enum` if that is given."""

    words: tuple[str, ...]
    enum: type[StrEnum] | None = None

    @property
    def allowed(self) -> str:
        return f"one of {', '.join(self.words)}"

    def check(self, value: object) -> object:
        """Reject any other word. An on/off choice also accepts a boolean."""
        is_switch = set(self.words) == {"off", "on"} and isinstance(value, int)
        word = parsing.match_choice(str(value) if is_switch else _require_string(value), self.words)
        if word is None:
            raise ValueError
        return self.enum(word) if self.enum else word


@dataclass(frozen=True, kw_only=True)
class AddressText:
    """A HOST:PORT address, stored as text.

    `socket` also allows unix:/PATH, `srv` srv:NAME, `bare` only HOST, and `selector` an interface or a subnet.
    """

    empty: bool = False
    wildcard: bool = False
    port_zero: bool = False
    bare: bool = False
    socket: bool = False
    srv: bool = False
    selector: bool = False

    @property
    def allowed(self) -> str:
        port = "0 to 65535" if self.port_zero else "1 to 65535"
        host = "" if self.wildcard else " other than a wildcard"
        socket = ", or unix:/PATH" if self.socket else ""
        selector = ", or interface:NAME, or a subnet" if self.selector else ""
        form = "HOST or HOST:PORT" if self.bare else "HOST:PORT"
        return f"{'empty or ' if self.empty else ''}{form} with a host{host} and a port from {port}{socket}{selector}"

    def check(self, value: object) -> object:
        """Reject malformed addresses, and forms that this setting does not allow."""
        text = parsing.normalize_address(_require_string(value))
        if parsing.strip_tls_scheme(text) != text:
            raise ValueError("a scheme does not enable TLS; remove it, and use a cluster key or certificates")
        if self.empty and not text:
            return text
        if self.socket and addresses.is_socket(text):
            addresses.check_socket(text)
            return text
        if self.srv and is_srv_name(text):
            parse_srv_name(text)
            return text
        if self.selector and addresses.parse_selector(text):
            return text
        if self.bare:
            text = addresses.with_port(text)
        address = addresses.parse(text)
        if address.is_wildcard and not self.wildcard:
            raise ValueError(f"{address.host} means all interfaces, and cannot be connected to")
        if not address.port and not self.port_zero:
            raise ValueError("port 0 cannot be connected to")
        return text


@dataclass(frozen=True)
class AddressList:
    """A list of addresses to connect to."""

    allowed: str = "a list of HOST:PORT, each with a host other than a wildcard and a port from 1 to 65535, or srv:NAME"

    def check(self, value: object) -> object:
        """Reject anything but addresses. One string may contain several."""
        if not isinstance(value, str | list | tuple):
            raise ValueError(f"its type is {type(value).__name__}")
        one = AddressText(srv=True)
        result: dict[str, None] = {}
        for text in [value] if isinstance(value, str) else value:
            for item in parsing.split_list(text) if isinstance(text, str) else [text]:
                try:
                    result[_require_string(one.check(item))] = None
                except ValueError as error:
                    raise ValueError(f"{format_value(item)}: {error}") from None
        return tuple(result)


@dataclass(frozen=True)
class NameList:
    """A list of node IDs."""

    allowed: str = "a list of node IDs, as `gossip-grpc members` shows them"

    def check(self, value: object) -> object:
        """Reject anything but node IDs. One string may contain several."""
        if not isinstance(value, str | list | tuple):
            raise ValueError(f"its type is {type(value).__name__}")
        texts = [value] if isinstance(value, str) else value
        names = [name for text in texts for name in parsing.split_list(_require_string(text))]
        for number, name in enumerate(names):
            if not is_name(name):
                raise ValueError(f"{format_value(name)} is {'an address, and ' if ':' in name else ''}not a node ID")
            if name in names[:number]:
                raise ValueError(f"{format_value(name)} is listed twice")
        return tuple(names)


@dataclass(frozen=True)
class PrefixList:
    """A list of key prefixes, in which `*` stands for all keys."""

    allowed: str = "a list of key prefixes such as users/, or * for all keys"

    def check(self, value: object) -> object:
        """Accept a text with several prefixes, or a list. Reject patterns, which would match nothing.

        An item of a list may have spaces and semicolons. None has a comma, at which voters join theirs.
        """
        if not isinstance(value, str | list | tuple):
            raise ValueError(f"its type is {type(value).__name__}")
        texts = _split_prefixes(value) if isinstance(value, str) else value
        prefixes = [parsing.unquote(_require_string(text)) for text in texts]
        if not isinstance(value, str) and "" in value:
            raise ValueError("a prefix is empty")
        for prefix in prefixes:
            if parsing.has_controls(prefix):
                raise ValueError(f"{format_value(prefix)} is not printable text")
            if prefix != "*" and ("*" in prefix or prefix.startswith("[")):
                raise ValueError(f"{format_value(prefix)} is a pattern or a list, and not a prefix")
            if "," in prefix:
                raise ValueError(
                    f"{format_value(prefix)} has a comma; make each prefix an item, or end this one before the comma"
                )
        return tuple(dict.fromkeys(filter(None, prefixes)))

    def from_flags(self, flags: Iterable[str]) -> object:
        """Read each flag like an environment variable."""
        return self.check([prefix for flag in flags for prefix in _split_prefixes(flag) or [flag]])


def _split_prefixes(text: str) -> list[str]:
    """Split a list, except at a space after a word: "my flags/" is one prefix, and gets a warning."""
    parts: list[str] = []
    for item in re.findall(r"""\s*(?:"[^"]*"|'[^']*')\s*(?=,|$)|[^,\n]+""", parsing.unquote(text)):
        is_quoted = parsing.unquote(item) != item.strip()
        parts += [item] if is_quoted else re.split(r"[;\t]|(?<![\w ]) +", item)
    return [prefix for part in parts if (prefix := parsing.unquote(part))]


@dataclass(frozen=True)
class Tags:
    """Node tags: a mapping of names to values."""

    allowed: str = "printable NAME=VALUE pairs with unique, non-empty names that contain no ="

    def check(self, value: object) -> dict[str, str]:
        """Accept a mapping of printable text, a list of tags, or a text with comma-separated tags or a JSON object."""
        if isinstance(value, str):
            text = parsing.unquote(value)
            value = _json_object(text) if re.match(r'\{\s*"', text) else re.split(r"[,\n]", text)
        if isinstance(value, list | tuple):
            value = _parse_tags(map(_trim_tag, value))
        if not isinstance(value, Mapping):
            raise ValueError(f"its type is {type(value).__name__}")
        for name, content in value.items():
            for text in (name, content):
                if not isinstance(text, str) or parsing.has_controls(text):
                    raise ValueError(f"{format_value(text)} is not printable text")
            if not name or "=" in name:
                raise ValueError(f"{format_value(name)} is not a valid tag name")
        return dict(value)

    def from_flags(self, flags: Iterable[str]) -> dict[str, str]:
        """Read one tag from each flag, literally: the shell has already removed its own quotes."""
        return self.check(_parse_tags(flags))

    @staticmethod
    def size(tags: Mapping[str, str]) -> int:
        """Return the total bytes of names and values, which `max_tags_bytes` limits."""
        return sum(len(text.encode()) for pair in tags.items() for text in pair)


def _json_object(text: str) -> object:
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        raise ValueError("it is not a valid JSON object") from None


def _trim_tag(item: object) -> str:
    """Strip the spaces and quotes around one tag of a list, and the spaces in `NAME = VALUE`."""
    name, sign, content = (tag := _require_string(item)).partition("=")
    return tag if parsing.unquote(name) == name else f"{parsing.unquote(name)}{sign}{parsing.unquote(content)}"


def _parse_tags(tags: Iterable[str]) -> dict[str, str]:
    """Parse tags of the form NAME=VALUE into a mapping."""
    pairs: dict[str, str] = {}
    for tag in filter(str.strip, tags):
        name, sign, content = tag.partition("=")
        if not sign or not name:
            raise ValueError(f"{format_value(tag)} is not of the form NAME=VALUE")
        if name in pairs:
            raise ValueError(f"{format_value(name)} is given twice")
        pairs[name] = content
    return pairs


def likely_mistake(rule: Rule, given: object, value: object) -> str:
    """Return a warning if the user probably meant something other than the parsed `value`; otherwise empty."""
    if isinstance(rule, Time) and isinstance(given, str):
        return parsing.duration_warning(given, rule.high)
    if isinstance(rule, DirectoryPath) and _is_misnamed(str(given)):
        return f"{format_value(given)} is read literally, because {value} exists. Move it, and correct the setting"
    if isinstance(rule, PrefixList) and isinstance(value, tuple):
        for prefix in value:
            if len(parsing.split_list(prefix)) > 1:
                return f"{format_value(prefix)} is read as one prefix. If it is several, separate them with commas"
    if isinstance(value, Mapping) and not isinstance(given, Mapping):
        for name, content in value.items():
            if re.match(r"[^=]*[,;\s][A-Za-z_][^\s,;=]*=", content):
                return (
                    f"the tag {format_value(name)} has the value "
                    f"{format_value(content)}. For several tags, give each separately"
                )
            if name != name.strip():
                return f"the name of the tag {format_value(name)} includes its spaces"
    return ""


def format_value(value: object) -> str:
    """Format a value for an error message: on one line, and truncated if it is long."""
    try:
        text = repr(value)
    except ValueError:  # Python refuses to print an integer with very many digits
        text = f"{type(value).__name__} with too many digits to show"
    return text if len(text) <= 120 else f"{text[:100]}... ({len(text):,} characters)"


def _require_string(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError(f"its type is {type(value).__name__}")
    return parsing.unquote(value)
