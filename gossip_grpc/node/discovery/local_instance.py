"""One service instance at one node: the claims of its holders, and its health. It knows no store and no time."""

import math
from copy import copy
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple, cast

from gossip_grpc.common.instance_lists import UNCHECKED, UNCONFIRMED
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.node.discovery import instances, merge
from gossip_grpc.node.discovery.check_plans import CheckPlan
from gossip_grpc.node.discovery.labels import with_tags_of

TTL_CLAIM, RECONNECT_CLAIM = "time to live", "reconnect"
"""Holders that are not calls: an instance's TTL, and the grace period in which its client reconnects."""

TIMED_CLAIMS = TTL_CLAIM, RECONNECT_CLAIM

MAX_MORE_HOLDS = 8
"""The holds of locks in a record, besides the newest one."""


class InstanceClaim(NamedTuple):
    """One holder's definition of an instance.

    Attributes:
        instance: the instance to register. Its health field only says whether it is draining.
        check: the health check; None for no check.
        check_spec: the check as the holder specified it, compared to detect a changed check.
        caller: the holder's name, or else its connection; empty if neither is known.
        holder_ids: the holders for which the claim stands in the instance's record.
        is_in_process: whether the holder is part of the node's process.
        is_unique: whether no later registration has the same holder, so that a deregistration is final for it.
        is_local: whether the holder is on the node's machine, so that its host name may resolve to a loopback address.
    """

    instance: discovery_pb2.Instance
    check: CheckPlan | None
    check_spec: object
    caller: str = ""
    holder_ids: frozenset[int] = frozenset([merge.UNNAMED_HOLDER])
    is_in_process: bool = True
    is_unique: bool = False
    is_local: bool = False

    @property
    def is_draining(self) -> bool:
        """Whether the holder accepts no new requests."""
        return self.instance.health == instances.DRAINING

    @property
    def rank(self) -> tuple[bool, float]:
        """Orders claims by precedence. One that depends on no lock comes first, and then the newest hold."""
        return not self.is_draining, self.instance.hold.token or math.inf


class Phase(Enum):
    """Where an instance is in its life at one node. `registrations.py` has the transitions."""

    HELD = auto()
    """A holder has registered the instance since the node started."""
    RESTORED = auto()
    """The instance is from the node's disk, and waits for the calls that held it."""
    ENDED = auto()
    ADDRESS_LOST = auto()
    """Ended, because the machine no longer has the instance's address. Its holders should register again."""


class Health(NamedTuple):
    """The verdict of an instance's health check."""

    is_healthy: bool = False
    cause: str = ""
    cause_code: discovery_pb2.InstanceCause.ValueType = discovery_pb2.INSTANCE_CAUSE_UNSPECIFIED


HEALTHY = Health(is_healthy=True)
AWAITING_CHECK = Health(cause=UNCHECKED, cause_code=instances.UNVERIFIED)
AWAITING_HOLDER = Health(cause=UNCONFIRMED, cause_code=instances.UNVERIFIED)


@dataclass(frozen=True, slots=True, eq=False)
class ActiveCheck:
    """A health check that should be running. It is replaced whenever the check must start over."""

    plan: CheckPlan
    spec: object


class LocalInstance:
    """One instance that is registered at this node.

    Attributes:
        instance: the merged definition of all holders.
        claims: the claim of each holder, oldest first. The instance is deregistered with the last one.
        first_caller: the non-draining client that has held the instance longest with a call; empty if there is none.
        is_local: whether its address belonged to this machine when it was registered.
        ip: the IP address of its host name; empty if it has no name, or none is known yet.
        counted_bytes: the memory that the store's usage has for it.
        is_checked: whether it has a check, or had one before the node restarted.
        called_at: the clock of each holder's last call.
        stamps: the stamp of each holder in the record. A call that changes nothing, such as a renewal, keeps it.
        restored_since: the Unix time since which only restarts have kept it registered; 0 after a holder's call.
        served_at: the clock of the last call that was not draining; 0 if there was none since the node started.
    """

    def __init__(self, key: str, instance: discovery_pb2.Instance, health: Health, *, is_local: bool) -> None:
        self.key = key
        self.instance = instance
        self.phase = Phase.HELD
        self.claims: dict[object, InstanceClaim] = {}
        self.health = health
        self.check: ActiveCheck | None = None
        self.first_caller = ""
        self.is_local = is_local
        self.ip = ""
        self.counted_bytes = 0
        self.is_checked = False
        self.called_at: dict[int, int] = {}
        self.stamps: dict[int, int] = {}
        self.restored_since = 0.0
        self.served_at = 0

    @property
    def is_deregistered(self) -> bool:
        """Whether the instance has ended at this node. A new registration creates a new object."""
        return self.phase in (Phase.ENDED, Phase.ADDRESS_LOST)

    @property
    def holder_ids(self) -> set[int]:
        """The holders of all claims."""
        return {one for claim in self.claims.values() for one in claim.holder_ids}

    def current_instance(self) -> discovery_pb2.Instance:
        """Return the instance to replicate, with its current health."""
        current = discovery_pb2.Instance()
        current.CopyFrom(self.instance)
        current.ip = self.ip
        if current.health != instances.DRAINING:
            current.health = instances.HEALTHY if self.health.is_healthy else instances.UNHEALTHY
            current.cause, current.cause_code = self.health.cause, self.health.cause_code
        return current

    def encode_record(self, first_incarnation: int, *, are_clients_local: bool = False) -> bytes:
        """Return the value of the instance's record. `are_clients_local` says that all run on the node's machine."""
        stored, claims = self.current_instance(), self.claims.values()
        serving = [claim for claim in claims if not claim.is_draining]
        stamps = {one: self.stamps[one] for claim in serving or claims for one in claim.holder_ids}
        stored.stored_holders.extend(merge.list_holders(stamps))
        latest = max(stamps.values())  # stands for the holders that do not fit
        stored.stored_stamps.update({one: stamps.get(one, latest) for one in stored.stored_holders})
        if stored.HasField("hold"):  # then all these claims have one
            more = {(one.instance.hold.token, one.instance.hold.name) for one in serving or claims}
            for token, name in sorted(more - {(stored.hold.token, stored.hold.name)})[-MAX_MORE_HOLDS:]:
                stored.stored_more_holds.add(name=name, token=token)
        stored.stored_is_local, stored.stored_is_checked = self.is_local, self.is_checked
        stored.stored_first_incarnation, stored.stored_restored_since = first_incarnation, self.restored_since
        stored.stored_is_unattended = self.phase is Phase.RESTORED
        stored.stored_is_in_process = all(claim.is_in_process for claim in claims)
        stored.stored_is_in_container = are_clients_local and not (self.is_local or stored.stored_is_in_process)
        if (timed := self.claims.get(TTL_CLAIM)) and timed.check_spec:  # no client resends this check after a restart
            stored.stored_check.CopyFrom(cast("discovery_pb2.Check", timed.check_spec))
        return instances.encode_instance(stored)

    def merge_claims(self) -> bool:
        """Adopt the newest of the claims with the highest `rank`, and the tags of all of those.

        Returns whether `check` or `first_caller` has changed.
        """
        before = self.check, self.first_caller
        for ended in self.called_at.keys() - self.holder_ids:
            del self.called_at[ended], self.stamps[ended]
        ranked = sorted(self.claims.values(), key=lambda claim: claim.rank)
        if self.instance.health == instances.DRAINING and not ranked[-1].is_draining:
            self.check, self.health = None, AWAITING_CHECK  # the results were those of a drained process
        self.instance = with_tags_of(
            ranked[-1].instance, (one.instance for one in ranked if one.rank == ranked[-1].rank)
        )
        if not self.instance.id and (stated := max(one.instance.id for one in ranked)):
            self.instance = copy(self.instance)
            self.instance.id = stated
        checked = next((claim for claim in reversed(ranked) if claim.check is not None), ranked[-1])
        if checked.check is None:
            self.check, self.health = None, HEALTHY
        elif self.check is None or self.check.spec != checked.check_spec:
            self.check = ActiveCheck(checked.check, checked.check_spec)
        self.is_checked = self.check is not None
        calls = (claim for holder, claim in self.claims.items() if holder not in TIMED_CLAIMS)
        self.first_caller = next((claim.caller for claim in calls if not claim.is_draining), "")
        return before != (self.check, self.first_caller)
