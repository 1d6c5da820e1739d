"""Finds the locks that stand for Consul's sessions.

A session is named after a prefix that its client may write and that its site decides. Permissions and sites therefore
apply to it as to any lock, and neither the access file nor `conditional_prefixes` needs an entry for sessions.
"""

import asyncio
from collections.abc import AsyncIterator, Collection
from itertools import islice

from gossip_grpc.core.conditions.locks import Hold, decode_hold, iter_hold_records, list_holds
from gossip_grpc.core.conditions.owners import OWNER, OWNER_FOLDER
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.limits import LOCK_PREFIX

HOLDS_PER_STEP = 500
"""The holds that a scan reads before other calls get their turn."""


class SessionNames:
    """The names of sessions for one caller.

    Args:
        permitted: the caller's prefixes, beginning with the one that the fewest other clients share.
        is_uniform: whether all callers have these.
    """

    def __init__(self, engine: Engine, permitted: tuple[str, ...], now: float, *, is_uniform: bool) -> None:
        self._store, self._now = engine.store, now
        self._homes = engine.conditions.keys.list_homes(permitted) or permitted[:1] or [""]
        self._is_uniform = is_uniform

    def name_new(self, session_id: str) -> str:
        """Return the name of a session that the caller creates."""
        return self._homes[0] + OWNER_FOLDER + session_id

    def find_names(self, ids: Collection[str]) -> dict[str, str]:
        """Return a name for each ID. A session that this node lacks may be a new one of the caller."""
        found = {one: name for one in ids if self._is_session(name := self.name_new(one))}
        if len(found) < len(ids) and not (self._is_uniform and self._homes == [""]):
            endings = tuple(OWNER_FOLDER + one for one in ids if one not in found)
            keys = [key for key in self._store.registers.keys.after(LOCK_PREFIX) if key.endswith(endings)]
            names = (key.removeprefix(LOCK_PREFIX) for key in keys)
            found |= {name.rpartition(OWNER_FOLDER)[2]: name for name in names if self._is_session(name)}
        return {one: found.get(one) or self.name_new(one) for one in ids}

    def _is_session(self, name: str) -> bool:
        return any(hold.holder == OWNER for hold in list_holds(self._store, name, self._now))


async def scan_owners(engine: Engine, prefix: str = "") -> AsyncIterator[tuple[str, Hold]]:
    """Yield the name and the hold of each session with a prefix that this node knows."""
    store, name = engine.store, ""
    while records := list(islice(iter_hold_records(store, store.now, prefix, name), HOLDS_PER_STEP)):
        for record in records:
            name, hold = record.slot.removeprefix(LOCK_PREFIX), decode_hold(record)
            if hold.holder == OWNER and engine.conditions.keys.is_claimed(name):
                yield name, hold
        await asyncio.sleep(0)  # lets other calls run during a long listing
