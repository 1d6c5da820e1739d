"""Hashes the versions behind a listing of names, so that its index in Consul's API changes whenever they do."""

import asyncio
from collections.abc import Sequence
from itertools import islice

from xxhash import xxh3_64

from gossip_grpc.core.conditions.locks import decode_hold
from gossip_grpc.core.conditions.owners import BINDING
from gossip_grpc.core.model.limits import LOCK_PREFIX
from gossip_grpc.core.replica.store import Store
from gossip_grpc.node.watch.key_views import LAST_RESERVED

KEYS_PER_STEP = 2_000
"""The keys that are hashed before other calls get their turn."""


async def hash_versions(store: Store, prefixes: Sequence[str], seed: int) -> int:
    """Hash the versions and the owners of the keys with some prefixes. Nodes that have the same data agree."""
    digest = xxh3_64(seed=seed)
    for prefix in (*prefixes, *(LOCK_PREFIX + one for one in prefixes)):
        last = "" if (is_lock := prefix.startswith(LOCK_PREFIX)) else LAST_RESERVED
        while keys := list(islice(store.registers.keys.after(prefix, last), KEYS_PER_STEP)):
            records, last = filter(None, map(store.registers.get, keys)), keys[-1]
            if is_lock:
                records = filter(lambda record: decode_hold(record).holder == BINDING, records)
            digest.update("".join([f"{one.slot} {one.clock} {one.origin.node_id} " for one in records]).encode())
            if len(keys) == KEYS_PER_STEP:
                await asyncio.sleep(0)  # lets other calls run during a long listing
    return digest.intdigest()
