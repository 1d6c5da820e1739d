"""Copies the keys of a prefix from one system to the other, with their deletes.

A key has no room for a mark, so a ledger at the nodes names the keys that both systems share through the sync: an empty
key under `_consul-sync/NAME/` for each. Only a key in the ledger is ever deleted. Both directions use the same ledger,
so deletes still follow after a prefix is reversed, and nodes that have lost their data delete nothing in Consul. An
entry is written only after its copy, or a reversal would take a copy that has failed for a deleted original.
"""

from collections.abc import Iterator, Sequence
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import quote

from gossip_grpc.cli.consul.api import Api, ApiError, Document, OutageError
from gossip_grpc.cli.consul.sync_report import Report
from gossip_grpc.cli.entry_fields import CONSUL_LOCK_FLAGS

LEDGERS = "_consul-sync/"

MAX_STEPS, MAX_STEP_BYTES = 64, 256 << 10
"""The size of one transaction. Consul takes 64 operations and 512 KiB."""


class KeyFlow(NamedTuple):
    """The keys of a prefix, without those of the longer prefixes in `excluded`, which have flows of their own."""

    prefix: str
    source: Api
    target: Api
    excluded: tuple[str, ...]

    @property
    def task(self) -> str:
        return f"the keys under {self.prefix!r}"

    def has_key(self, key: str) -> bool:
        return not key.startswith((LEDGERS, *self.excluded))


def build_path(prefix: str, parameter: str) -> str:
    return f"kv/{quote(prefix)}?{parameter}"


class KeyCopies:
    """Keeps its state only in the ledger. Threads may copy different flows at the same time."""

    def __init__(self, node: Api, name: str, report: Report, *, is_dry_run: bool = False) -> None:
        self._node = node
        self._ledger = f"{LEDGERS}{name}/"
        self._report = report
        self._is_dry_run = is_dry_run

    def copy_keys(self, flow: KeyFlow, problems: list[str]) -> None:
        """Make the target's keys equal the source's. A key that is a lock in either system is left alone."""
        originals, present = _read_keys(flow.source, flow), _read_keys(flow.target, flow)
        shared = set(filter(flow.has_key, self._read_ledger(flow.prefix)))
        locks = {key for entries in (originals, present) for key, one in entries.items() if _is_lock(one)}
        puts = [
            {"Verb": "cas", "Key": key, "Value": one["Value"], "Flags": one["Flags"], "Index": _index_of(present, key)}
            for key, one in originals.items()
            if key not in locks and _content_of(one) != _content_of(present.get(key))
        ]
        failed = {step["Key"] for step in puts}
        for key in self._write(flow.target, puts, problems):
            failed.remove(key)
            self._report.add_change(flow.target, "put", "key", key)
        self._change_ledger("set", sorted(originals.keys() - shared - locks - failed), problems)
        # A listing lacks the keys that the token may not read, whereas this test fails for them.
        tests = [{"Verb": "check-not-exists", "Key": key} for key in sorted(shared - originals.keys() - locks)]
        gone = _run_steps(flow.source, tests, problems)
        deletes = [{"Verb": "delete-cas", "Key": key, "Index": _index_of(present, key)} for key in gone]
        deleted = self._write(flow.target, deletes, problems)
        for key in filter(present.__contains__, deleted):
            self._report.add_change(flow.target, "delete", "key", key)
        self._change_ledger("delete", deleted, problems)
        if foreign := sorted(present.keys() - originals.keys() - shared - locks):
            problems.append(
                f"{flow.target.name} has keys that are no copies, and that {flow.source.name} does not list, such as "
                f"{foreign[0]!r}; they stay until you move or delete them"
            )

    def delete_ledger(self, problems: list[str]) -> None:
        self._change_ledger("delete", self._read_ledger(""), problems)

    def _read_ledger(self, prefix: str) -> list[str]:
        entries = self._node.get(build_path(self._ledger + prefix, "keys")) or ()
        return [entry.removeprefix(self._ledger) for entry in entries]

    def _change_ledger(self, verb: str, keys: Sequence[str], problems: list[str]) -> list[str]:
        steps = [{"Verb": verb, "Key": self._ledger + key} for key in keys]
        return [entry.removeprefix(self._ledger) for entry in self._write(self._node, steps, problems)]

    def _write(self, target: Api, steps: Sequence[Document], problems: list[str]) -> list[str]:
        return [step["Key"] for step in steps] if self._is_dry_run else _run_steps(target, steps, problems)


def _read_keys(system: Api, flow: KeyFlow) -> dict[str, Document]:
    return {one["Key"]: one for one in system.get(build_path(flow.prefix, "recurse")) or () if flow.has_key(one["Key"])}


def _is_lock(entry: Document) -> bool:
    """A copy would name a holder that the other system does not know. The state of a semaphore has only the flags."""
    return bool(entry.get("Session")) or entry["Flags"] in CONSUL_LOCK_FLAGS


def _content_of(entry: Document | None) -> tuple[str, int] | None:
    return None if entry is None else (entry["Value"] or "", entry["Flags"])


def _index_of(entries: dict[str, Document], key: str) -> int:
    """Each write has this condition, so that it spares a key which a session has just acquired."""
    return int(entries[key]["ModifyIndex"]) if key in entries else 0


def _run_steps(system: Api, steps: Sequence[Document], problems: list[str]) -> list[str]:
    """Run independent steps in few transactions, and return the keys of those that have succeeded."""
    return [key for batch in _split(steps) for key in _run_batch(system, batch, problems)]


def _run_batch(system: Api, steps: Sequence[Document], problems: list[str]) -> list[str]:
    try:
        system.put("txn", [{"KV": step} for step in steps])
    except ApiError as error:
        if not HTTPStatus.BAD_REQUEST <= error.status < HTTPStatus.TOO_MANY_REQUESTS:
            raise OutageError(str(error), error.status) from None
        if len(steps) > 1:  # one bad step fails them all
            half = len(steps) // 2
            return _run_batch(system, steps[:half], problems) + _run_batch(system, steps[half:], problems)
        if steps[0]["Verb"] == "check-not-exists":
            problems.append(f"the copy of {steps[0]['Key']!r} stays, because its original may exist: {error}")
        else:
            problems.append(f"cannot write the key {steps[0]['Key']!r}: {error}")
        return []
    return [step["Key"] for step in steps]


def _split(steps: Sequence[Document]) -> Iterator[list[Document]]:
    batch: list[Document] = []
    size = 0
    for step in steps:
        step_size = len(step["Key"]) + len(step.get("Value") or "")
        if batch and (len(batch) == MAX_STEPS or size + step_size > MAX_STEP_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(step)
        size += step_size
    if batch:
        yield batch
