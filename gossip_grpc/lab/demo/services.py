"""The demo's input: a list of network services in the format of services(5).

http    80/tcp    www    # WorldWideWeb HTTP
"""

import re
from dataclasses import dataclass
from importlib import resources
from pathlib import Path

from gossip_grpc.common import input_files
from gossip_grpc.common.parsing import has_controls
from gossip_grpc.errors import ConfigError

DEFAULT_FILE = Path("/etc/services")

_LINE = re.compile(r"(?P<name>\S+)\s+(?P<port>[0-9]{1,5})/(?P<protocol>[A-Za-z0-9-]+)(?P<aliases>(?:\s+\S+)*)")
_MAX_NAME = 400
"""Maximum name length in bytes, so that the derived keys stay below a node's limit of 512."""


@dataclass(frozen=True, slots=True)
class ListedService:
    """One line of the file: a name and protocol, their port, and optional aliases."""

    name: str
    port: int
    protocol: str
    aliases: frozenset[str] = frozenset()

    @property
    def key(self) -> str:
        """The register that holds the port."""
        return f"services/{self.name}/{self.protocol}"

    @property
    def alias_key(self) -> str:
        """The set that holds the aliases."""
        return f"aliases/{self.name}/{self.protocol}"


@dataclass(frozen=True, slots=True)
class ServiceList:
    """The parsed content of a services file.

    Attributes:
        items: the services in file order, one per name and protocol.
        source: a description of the file, for display.
        odd: the number of malformed lines, which were skipped.
        repeated: the number of lines with a duplicate name and protocol. The first wins, as in getservbyname(3).
    """

    items: tuple[ListedService, ...]
    source: str
    odd: int = 0
    repeated: int = 0


def load_services(file: Path | None) -> ServiceList:
    """Read a services file. With None, read /etc/services, or fall back to the bundled list.

    Raises:
        ConfigError: the given file cannot be read.
    """
    if file is not None:
        return parse_services(_read_text(file), str(file))
    try:
        found = parse_services(_read_text(DEFAULT_FILE), str(DEFAULT_FILE))
    except ConfigError:
        found = None
    return found if found and found.items else bundled_services()


def bundled_services() -> ServiceList:
    """A short list of well-known services, for machines without one."""
    file = resources.files("gossip_grpc.lab.demo") / "services.txt"
    return parse_services(file.read_text(encoding="utf-8"), "a bundled list")


def _read_text(file: Path) -> str:
    return input_files.read_text(file, errors="surrogateescape")


def parse_services(content: str, source: str) -> ServiceList:
    """Parse the text of a services file. Malformed lines are skipped and counted."""
    items: dict[str, ListedService] = {}
    odd = repeated = 0
    for line in content.splitlines():
        text = line.partition("#")[0].strip()
        if not text:
            continue
        service = _parse_line(text)
        if service is None:
            odd += 1
        elif service.key in items:
            repeated += 1
        else:
            items[service.key] = service
    return ServiceList(tuple(items.values()), source, odd, repeated)


def _parse_line(text: str) -> ListedService | None:
    found = _LINE.fullmatch(text)
    # Reject unprintable text, which includes bytes that are not UTF-8.
    if not found or has_controls(text.replace("\t", " ")):
        return None
    name, port = found["name"], int(found["port"])
    if port > 65535 or len(name.encode()) + len(found["protocol"]) > _MAX_NAME:
        return None
    return ListedService(name, port, found["protocol"], frozenset(found["aliases"].split()))
