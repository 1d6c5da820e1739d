"""The state of an inquiry into one member. probing.py sends its probes, and makes these transitions.

| state      | event                                                             | next state                 |
| ---------- | ----------------------------------------------------------------- | -------------------------- |
| `SCOUTING` | the host accepts a connection, or its silence proves nothing      | the inquiry ends           |
| `SCOUTING` | the host refuses a connection, or the member is missed            | `PROBING`                  |
| any        | a heartbeat or a successful call                                  | the inquiry ends           |
| any        | `accusation_due`                                                  | the member is accused      |

A time is infinite if its event is not scheduled, or has not happened.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf

from gossip_grpc.core.messages import Call, HostProbe
from gossip_grpc.core.model.records import Origin, UnreachableReason


class InquiryState(Enum):
    """Whether only the member's host is in doubt, or its process too."""

    SCOUTING = auto()
    PROBING = auto()


class HostState(Enum):
    """How a host has reacted to connection attempts. A silent host may still respond."""

    AWAITED = auto()
    SILENT = auto()
    RESPONDED = auto()


@dataclass(slots=True)
class HostProbes:
    """The connection attempts of an inquiry.

    Attributes:
        contact_at: when any other host was first heard during `probe`, which rules out a local outage.
    """

    state: HostState = HostState.AWAITED
    probe: HostProbe | None = None
    contact_at: float = inf


@dataclass(slots=True)
class DirectProbes:
    """The calls of an inquiry to the member.

    Attributes:
        due: when to send the next call.
        end: when the member has been unresponsive for too long to be merely stalled.
    """

    call: Call | None = None
    due: float = inf
    end: float = inf
    has_retried: bool = False


@dataclass(slots=True)
class IndirectProbes:
    """The calls of an inquiry to helpers.

    Attributes:
        due: when to send the next calls.
        end: when to stop waiting for the helpers.
    """

    calls: list[Call] = field(default_factory=list)
    due: float = inf
    end: float = inf
    first_sent_at: float = inf


@dataclass(slots=True, eq=False)
class Inquiry:
    """The probes of one member, and their evidence.

    Attributes:
        heartbeat_due: a member that cannot be dialled may still send heartbeats, so it is not accused before this.
        outage_end: nor before this time, by which it would have recovered from an `acceptable_outage`.
        reason: the conclusive evidence, if any. It makes waiting for the direct probes unnecessary.
    """

    target: Origin
    started_at: float
    heartbeat_due: float
    outage_end: float
    state: InquiryState = InquiryState.SCOUTING
    reason: UnreachableReason | None = None
    host: HostProbes = field(default_factory=HostProbes)
    direct: DirectProbes = field(default_factory=DirectProbes)
    indirect: IndirectProbes = field(default_factory=IndirectProbes)

    @property
    def accusation_due(self) -> float:
        """When the member is accused, unless it responds."""
        probes_end = self.direct.end if self.reason is None else min(self.direct.end, self.indirect.end)
        return max(self.heartbeat_due, self.outage_end, probes_end)
