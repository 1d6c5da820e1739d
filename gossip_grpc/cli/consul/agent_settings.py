"""The settings in the files of a Consul agent, merged as the agent merges them."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from gossip_grpc.common import consul_files, hcl, paths
from gossip_grpc.errors import ConfigError

_WHOLE = "node_meta", "watches", "config_entries", "connect", "telemetry", "auto_config"
"""Settings whose parts are not told apart."""

_TYPE_NAMES = {str: "a string", int: "an integer", bool: "true or false", list: "a list"}


class AgentSettings:
    """The settings by dotted name, such as `ports.http`. A later value wins, and lists are joined.

    Attributes:
        service_paths: the given paths that define services or checks.

    Raises:
        ConfigError: a file is unreadable or invalid, or there is none.
    """

    def __init__(self, given: Sequence[str]) -> None:
        self.service_paths: list[str] = []
        self._values: dict[str, Any] = {}
        self._files: dict[str, str] = {}
        self._taken: set[str] = set()
        for path in dict.fromkeys(given):
            if not (texts := consul_files.read_texts(path)) and len(given) == 1:
                raise ConfigError(f"{path}: has no file that ends in .json or .hcl; name the agent's -config-dir")
            documents = [(file, consul_files.parse_file(file, text)) for file, text in texts]
            if any(key in document for _, document in documents for key in consul_files.DEFINITION_KEYS):
                self.service_paths.append(path)
            for file, document in documents:
                self._merge(file, document)
        self.service_paths = self.service_paths or [path for path in given if paths.is_dir(Path(path))][-1:]

    def take[T](self, kind: type[T], *names: str) -> T | None:
        """Return the first of some settings that is set, and count them all as converted. Raises ConfigError."""
        self._taken.update(names)
        name = next((name for name in names if self._values.get(name) not in (None, "")), None)
        if name is None:
            return None
        value: Any = self._values[name]
        value = int(value) if isinstance(value, float) and value.is_integer() else value
        if type(value) is not kind:
            raise ConfigError(f"{self._files[name]}: {name} must be {_TYPE_NAMES[kind]}")
        return value

    def take_all(self, *prefixes: str) -> list[str]:
        """Count the settings with these prefixes as converted, and return the names of those that are not off."""
        found = [name for name in self._values if name.startswith(prefixes) and name not in self._taken]
        self._taken.update(found)
        return [name for name in found if self._values[name]]

    def list_untaken(self) -> list[str]:
        return [name for name in self._values if name not in self._taken]

    def _merge(self, file: str, document: hcl.Block) -> None:
        for name, value in _iter_leaves("", document):
            if name not in consul_files.DEFINITION_KEYS and value is not None:  # in Consul, null replaces nothing
                known = self._values.get(name)
                self._values[name] = known + value if isinstance(known, list) and isinstance(value, list) else value
                self._files[name] = file


def _iter_leaves(prefix: str, block: hcl.Block) -> Iterator[tuple[str, object]]:
    for key, value in block.items():
        name = prefix + key.lower()
        if not (parts := hcl.list_blocks(value)):
            yield name, value
        elif name in (*_WHOLE, *consul_files.DEFINITION_KEYS):
            yield name, list(parts)
        else:
            for part in parts:
                yield from _iter_leaves(f"{name}.", part)
