"""Data directories written by real nodes in each disk format, with everything that a client read from them.

`FORMAT-COMMIT.tar.xz` has the directories that the nodes of a commit left, and `FORMAT-COMMIT.json` has their contents.
Where the form of records has changed since, the fingerprints are the current ones.
`python -m tests.compatibility.stored` adds a recording of the checkout.
"""

from collections.abc import Iterable
from dataclasses import asdict
from hashlib import sha256
from pathlib import Path
from typing import Any

from gossip_grpc import AsyncClient, Node
from gossip_grpc.core.model.changes import Area
from gossip_grpc.core.model.records import Kind
from gossip_grpc.node.storage import backups

FOLDER = Path(__file__).parent

WINDOW = 366 * 86_400
"""Seconds of the recorded windowed counters."""

LONG = 300
"""The length from which a value is recorded as its hash."""


def read_own_address(directory: Path) -> str:
    """The address that the recorded node advertised. At another one it could be a clone, and begin a new generation."""
    own = Kind.MEMBER, backups.inspect(directory).head.node_id, Area.SLOT
    [address] = [
        kept.record.content.peer_address
        for kept in backups.read_stored_records(directory)
        if (kept.record.kind, kept.record.slot, kept.area) == own
    ]
    return str(address)


async def read(client: AsyncClient | Node) -> dict[str, Any]:
    """Return everything that a client can read, in JSON form."""
    status = await client.status()
    windows = {counter.key: counter.value async for counter in client.counter.list(window=WINDOW)}
    return ({"window": windows} if windows else {}) | {
        "kv": {
            entry.key: [_spell(entry.value), entry.expires_at and round(entry.expires_at), entry.node_bound]
            async for entry in client.kv.list()
        },
        "counter": {counter.key: counter.value async for counter in client.counter.list()},
        "set": {found.key: sorted(map(_spell, await client.set.get(found.key))) async for found in client.set.list()},
        "fingerprint": status.fingerprint,
        "records": status.records,
        "tombstones": status.tombstones,
    }


async def read_history(client: AsyncClient | Node, keys: Iterable[str]) -> dict[str, Any]:
    """Return the versions of some keys below `h/`, and the displaced versions and the clocks of all, in JSON form."""
    return {
        "versions": {key: list(map(_describe_version, await client.kv.history(key))) for key in keys},
        "displaced": list(map(_describe_version, await client.kv.displaced("h/"))),
        "clocks": {entry.key: entry.clock async for entry in client.kv.list("h/")},
    }


async def read_site(client: AsyncClient | Node) -> dict[str, Any]:
    """Return the keys and the maintenance of a site, in JSON form."""
    return {
        "kv": (await read(client))["kv"],
        "maintenance": [asdict(found) async for found in client.list_maintenance()],
    }


def _describe_version(version: Any) -> dict[str, Any]:
    return {
        "key": version.key,
        "value": f"b:{version.value.hex()}" if isinstance(version.value, bytes) else version.value,
        "is_delete": version.is_delete,
        "dot": str(version.dot),
        "clock": version.clock,
        "author": version.author and version.author.name,
        "state": str(version.state),
        "replaced_by": version.replaced_by and str(version.replaced_by),
    }


def _spell(value: str | bytes) -> str:
    if isinstance(value, bytes):
        return "b:" + (value.hex() if len(value) < LONG else sha256(value).hexdigest())
    return value if len(value) < LONG else sha256(value.encode()).hexdigest()
