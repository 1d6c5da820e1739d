"""The base of the readers of other stores, for `kv load`. Such a store may hold keys that a node cannot."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator

from gossip_grpc.cli import show
from gossip_grpc.cli.values import decode_if_text
from gossip_grpc.client import Item
from gossip_grpc.core.model.limits import MAX_TTL, Limits
from gossip_grpc.errors import LocalError
lazy from gossip_grpc.client import Value


class StoreReader(ABC):
    """Yields the keys that a node would accept, and counts the others by reason.

    Attributes:
        error: the problem that stopped the reader, if any.
    """

    def __init__(self, prefix: str, limits: Limits) -> None:
        self.error: str | None = None
        self._prefix = prefix.encode(errors="surrogateescape")
        self._limits = limits
        self._count = 0
        self._expired_count = 0
        self._notes: list[str] = []
        self._gaps: list[str] = []  # parts of the store that the reader cannot even see
        self._omitted: Counter[str] = Counter()
        self._examples: dict[str, Value] = {}

    @abstractmethod
    def items(self) -> Iterator[Item]: ...

    def sets(self) -> Iterator[tuple[str, list[Value], float | None]]:
        """Yield the key, some elements and the TTL of each set, after `items` has ended. A large set repeats."""
        return iter(())

    def __len__(self) -> int:
        return self._count

    def locate(self, index: int) -> str:
        """Name an entry for an error message."""
        return f"entry {index + 1:,}"

    @property
    def warnings(self) -> list[str]:
        expired = f"skipped {show.format_count(self._expired_count, 'key')} whose TTL has ended"
        return [*self._notes, expired] if self._expired_count else self._notes

    @property
    def omitted_count(self) -> int:
        return self._omitted.total()

    @property
    def omissions(self) -> list[str]:
        """Describe the data that the copy lacks."""
        return self._gaps + [
            f"cannot load {show.format_count(count, 'key')} {reason}, such as {self._examples[reason][:80]!r}"
            for reason, count in self._omitted.most_common()
        ]

    def _omit(self, key: bytes, reason: str) -> None:
        self._omitted[reason] += 1
        self._examples.setdefault(reason, decode_if_text(key))

    def _accept(self, key: bytes, value_bytes: int = 0, ttl: float | None = None) -> bool:
        """Return whether a node would accept a key, and count it if not."""
        if ttl is not None and ttl <= 0:
            self._expired_count += 1
        elif reason := self._find_obstacle(key, value_bytes, ttl or 0):
            self._omit(key, reason)
        else:
            return True
        return False

    def _find_obstacle(self, key: bytes, value_bytes: int, ttl: float) -> str:
        try:
            self._limits.check_key(key.decode())
        except UnicodeDecodeError:
            return "whose name is not UTF-8"
        except LocalError:
            return f"whose name is empty, begins with U+0000, or exceeds max_key_bytes ({self._limits.max_key_bytes:,})"
        if value_bytes > self._limits.max_value_bytes:
            return f"whose value exceeds max_value_bytes ({self._limits.max_value_bytes:,})"
        return "whose TTL exceeds ten years" if ttl * 1000 > MAX_TTL else ""

    def _convert(self, key: bytes, value: bytes, ttl: float | None) -> Iterator[Item]:
        if self._accept(key, len(value), ttl):
            self._count += 1
            yield Item(key.decode(), decode_if_text(value), ttl)
