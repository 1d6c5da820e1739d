"""Compares the entries of `kv load` with a node's, and prints the difference."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import click

from gossip_grpc.cli import dry_runs, show, watching
from gossip_grpc.cli.values import count_bytes
from gossip_grpc.common.prefixes import find_common_prefix
from gossip_grpc.core.replica.usage import estimate_key_bytes
lazy from gossip_grpc.client import Client, Dot, Entry, Item, Status, Value

_EXPIRY_TOLERANCE = 1.0
"""Seconds by which two expiry times may differ and count as equal, since a load turns them into TTLs."""


class Change(NamedTuple):
    """The effect of a load on one key.

    Attributes:
        kind: create, overwrite, expiry, delete, or add for a set.
        details: the values or expiry times, as text.
        item: the entry to write, if any.
        replaces: the write that the node has for the key, if any.
    """

    key: str
    kind: str
    details: str
    item: Item | None = None
    replaces: Dot | None = None


class LoadPlan:
    """The effect that a load would have. Of several entries for one key, the last one counts.

    Args:
        prefix: the keys to compare with. By default the entries' common prefix, to which a token may be limited.
        is_pruned: whether to delete a key with that prefix that the entries lack.
        linearizable: whether the voters confirm the node's entries.

    Attributes:
        keys: the keys of the entries.
        changes: the keys that would change, with the deletes last.
        unchanged: the number of keys that the node has already.
    """

    def __init__(
        self,
        client: Client,
        items: Iterable[Item],
        prefix: str = "",
        is_pruned: Callable[[str], bool] = lambda _: False,
        *,
        linearizable: bool = False,
    ) -> None:
        loaded = {item.key: (item, time.time() + item.ttl if isinstance(item.ttl, float) else 0.0) for item in items}
        self.keys = list(loaded)
        self.changes = {key: Change(key, "create", _format_new_entry(*new), new[0]) for key, new in loaded.items()}
        self.unchanged = 0
        self._new_keys = len(loaded)
        self._added_bytes = sum(count_bytes(item.value) for item, _ in loaded.values())
        self._key_bytes = sum(estimate_key_bytes(key, has_ttl=bool(end)) for key, (_, end) in loaded.items())
        prefix = prefix or find_common_prefix(loaded)
        for entry in client.kv.list(prefix, 10_000, linearizable=linearizable) if loaded else ():
            if entry.key in loaded:
                self._compare(entry, *loaded[entry.key])
            elif is_pruned(entry.key):
                details = watching.format_value(entry.value)
                self.changes[entry.key] = Change(entry.key, "delete", details, None, entry.dot)

    def _compare(self, entry: Entry, item: Item, expires_at: float) -> None:
        self._new_keys -= 1
        self._added_bytes -= count_bytes(entry.value)
        self._key_bytes -= estimate_key_bytes(entry.key, has_ttl=bool(entry.expires_at))
        details = []
        if entry.value != item.value:
            details.append(f"{watching.format_value(entry.value)} -> {watching.format_value(item.value)}")
        if entry.flags != item.flags:
            details.append(f"flags {entry.flags} -> {item.flags}")
        if entry.node_bound != item.node_bound or abs((entry.expires_at or 0) - expires_at) > _EXPIRY_TOLERANCE:
            old_expiry = _format_expiry(entry.expires_at, is_node_bound=entry.node_bound)
            details.append(f"expires {old_expiry} -> {_format_expiry(expires_at, is_node_bound=item.node_bound)}")
        if details:
            kind = "expiry" if (entry.value, entry.flags) == (item.value, item.flags) else "overwrite"
            self.changes[entry.key] = Change(entry.key, kind, "; ".join(details), item, entry.dot)
        else:
            del self.changes[entry.key]
            self.unchanged += 1

    def compare_sets(self, client: Client, sets: Iterable[tuple[str, list[Value], float | None]]) -> None:
        """Add the sets that would gain elements."""
        added: Counter[str] = Counter()
        for key, elements, _ in sets:
            found = client.set.contains_many(key, *elements)
            new = [element for element, is_found in zip(elements, found, strict=True) if not is_found]
            added[key] += len(new)
            self._new_keys += len(new)
            self._added_bytes += sum(map(count_bytes, new))
        for key, count in added.items():
            if count:
                self.changes[key] = Change(key, "add", f"{show.format_count(count, 'element')} of a set")
            else:
                self.unchanged += 1

    def predict_errors(self, client: Client, status: Status, written_keys: Sequence[str]) -> None:
        """Warn or exit if the real run would fail."""
        dry_runs.warn_if_unwritable(client, written_keys)
        if written_keys or self.changes:
            dry_runs.check_capacity(status, self._new_keys, self._added_bytes, self._key_bytes)

    def as_json(self) -> dict[str, object]:
        listed = [{"key": change.key, "change": change.kind} for change in self.changes.values()]
        return {"changes": listed, "unchanged": self.unchanged}

    def print_preview(self, *, as_json: bool) -> None:
        if as_json:
            show.as_json(self.as_json())
            return
        if self.changes:
            rows = ((change.kind, show.format_cell(change.key), change.details) for change in self.changes.values())
            show.print_table(["change", "key", "value"], rows, cut=True)
        click.echo(
            f"{show.format_count(len(self.changes), 'key')} would change, and {self.unchanged:,} would not; "
            "nothing was written"
        )


def _format_new_entry(item: Item, expires_at: float) -> str:
    value = watching.format_value(item.value)
    if expires_at or item.node_bound:
        return f"{value}; expires {_format_expiry(expires_at, is_node_bound=item.node_bound)}"
    return value


def _format_expiry(expires_at: float | None, *, is_node_bound: bool) -> str:
    causes = [f"in {show.format_duration(max(0.0, expires_at - time.time()))}"] if expires_at else []
    return " or ".join([*causes, "with its node"] if is_node_bound else causes) or "never"
