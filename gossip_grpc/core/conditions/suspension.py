"""Keeps a site from handing out keys after it may have forgotten their owners (owners.py).

A site forgets conditional writes when the operator gives up a majority of its voters, and when it begins again from a
backup. The client of a forgotten lock stops within a minute, so lost_voters.py just waits. But an owner can be trusted
for two days without a renewal, or without any limit, and the surviving data cannot show that no such owner exists.

So the site gets a *suspension*: a hold that nobody renews, and that only an operator releases. While it lasts, no owner
is renewed, acquires a key, or passes a check. It is a plain write that precedes the site's new voters:

| event | writer | why the first deciding member has it |
| --- | --- | --- |
| forgetting | the node that appoints the survivors | it travels with the new voters |
| a restore | the restored node, once all listed nodes run, and most know no voters | that node votes only afterwards |

A restored node that learns of voters has joined a site which has forgotten nothing.
"""

from gossip_grpc.core.conditions.locks import Hold, encode_hold_value
from gossip_grpc.core.conditions.owners import OWNER_FOLDER, SUSPENSION
from gossip_grpc.core.conditions.site_keys import SiteKeys
from gossip_grpc.core.model.limits import LOCK_PREFIX, MAX_TTL
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.writing.writes import Writes
from gossip_grpc.errors import LocalError, Reason

SUSPENSION_NAME = f"{OWNER_FOLDER}suspended"
"""Follows one of the site's prefixes."""

FORGOTTEN_VOTERS, RESTORED_BACKUP = "most voters were forgotten", "the site was restored from a backup"

RESUME_ADVICE = "Stop every program that used a Consul session before, and then run `gossip-grpc locks --end suspended`"


def suspend_owners(store: Store, writes: Writes, keys: SiteKeys, cause: str, now: float) -> list[Record]:
    """Write a suspension, if the site decides any key. Raises `LocalError` if this node cannot write."""
    value = encode_hold_value(Hold(store.clock.tick(store.unix_time), MAX_TTL, SUSPENSION, value=cause))
    homes = keys.list_homes([""])[:1]
    return [
        writes.put(LOCK_PREFIX + home + SUSPENSION_NAME, value, now, ttl=MAX_TTL, needs_room=False) for home in homes
    ]


def build_suspended_error(cause: str) -> LocalError:
    """Return the error for a call that a suspension rejects."""
    return LocalError(
        f"sessions are suspended, because {cause}, so a forgotten session may still hold a key. {RESUME_ADVICE}",
        reason=Reason.LOCK_HELD,
    )
