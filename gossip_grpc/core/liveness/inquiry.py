"""The state machine of an inquiry into one member. probing.py sends its probes, and reports their results as events.

| state      | event                                                             | next state                 |
| ---------- | ----------------------------------------------------------------- | -------------------------- |
| `SCOUTING` | the host accepts a connection, or its silence proves nothing      | the inquiry ends           |
| `SCOUTING` | the host refuses a connection, or the member is missed            | `PROBING`                  |
| any        | a heartbeat or a successful call                                  | the inquiry ends           |
| any        | `accusation_due`                                                  | the member is accused      |

The three kinds of probe run side by side, and each has states of its own:

| probes   | state                  | event                                       | next state  |
| -------- | ---------------------- | ------------------------------------------- | ----------- |
| host     | `AWAITED`              | no response within `probe_timeout`          | `SILENT`    |
| host     | `AWAITED` or `SILENT`  | the host accepts or refuses a connection    | `RESPONDED` |
| direct   | `UNSENT`               | the first call is sent                      | `SENT`      |
| direct   | `SENT`                 | a call fails without proving anything       | `RETRYING`  |
| indirect | any                    | helpers are asked                           | `WAITING`   |
| indirect | any                    | there is no helper, or all have failed      | `FAILED`    |

Only the methods in this file change a state or a deadline. A time is infinite if its event is not scheduled, or has not
happened.
"""

from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf

from gossip_grpc.core.messages import Call, HostProbe
from gossip_grpc.core.model.records import Origin, UnreachableReason

MIN_RETRY_DELAY = 0.05
"""Minimum seconds before a failed direct probe is retried."""


class InquiryState(Enum):
    """Whether only the member's host is in doubt, or its process too."""

    SCOUTING = auto()
    PROBING = auto()


class HostState(Enum):
    """How a host has reacted to connection attempts. A silent host may still respond."""

    AWAITED = auto()
    SILENT = auto()
    RESPONDED = auto()
    UNDIALABLE = auto()
    """The host is at another site, and this node has no bridge to it. This state is initial and final."""


class DirectState(Enum):
    """How far the calls to the member have got."""

    UNSENT = auto()
    SENT = auto()
    RETRYING = auto()


class IndirectState(Enum):
    """How far the calls to helpers have got."""

    UNASKED = auto()
    WAITING = auto()
    FAILED = auto()


@dataclass(slots=True)
class HostProbes:
    """The connection attempts of an inquiry.

    Attributes:
        contact_at: when any other host was first heard during `probe`, which rules out a local outage.
    """

    state: HostState = HostState.UNDIALABLE
    probe: HostProbe | None = None
    contact_at: float = inf

    def on_sent(self, probe: HostProbe) -> None:
        """A host probe has been sent. A repeated one keeps the state."""
        if self.probe is None:
            self.state = HostState.AWAITED
        self.probe, self.contact_at = probe, inf

    def on_silence(self) -> None:
        """The host has not responded in time."""
        self.state = HostState.SILENT

    def on_response(self) -> None:
        """The host has accepted or refused a connection."""
        self.state = HostState.RESPONDED

    def on_other_contact(self, now: float) -> None:
        """Some other host has been heard."""
        self.contact_at = min(self.contact_at, now)


@dataclass(slots=True)
class DirectProbes:
    """The calls of an inquiry to the member.

    Attributes:
        call: the latest call. The results of earlier ones are ignored.
        due: when to send the next call.
        end: when the member has been unresponsive for too long to be merely stalled.
    """

    state: DirectState = DirectState.UNSENT
    call: Call | None = None
    due: float = inf
    end: float = inf

    def start_period(self, start: float, end: float) -> None:
        """Call the member from `start`, and give it until `end` to respond."""
        self.due, self.end = start, end

    def extend_period(self, end: float) -> None:
        """Give the member at least until `end`."""
        self.end = max(self.end, end)

    def schedule_call(self, due: float) -> None:
        """Send the next call at this time, or with infinity send none."""
        self.due = due

    def on_sent(self, call: Call) -> None:
        """The call that was due has been sent."""
        if self.state is DirectState.UNSENT:
            self.state = DirectState.SENT
        self.call, self.due = call, inf

    def schedule_retry(self, now: float) -> None:
        """Retry soon, and then more often towards the end, because gRPC fails calls at once while it reconnects."""
        delay = (self.end - now) / 2 if self.state is DirectState.RETRYING else 0.0
        self.state, self.due = DirectState.RETRYING, now + max(delay, MIN_RETRY_DELAY)


@dataclass(slots=True)
class IndirectProbes:
    """The calls of an inquiry to helpers.

    Attributes:
        calls: those of the latest batch that are in flight.
        due: when to send the next batch.
        end: when to stop waiting for the helpers.
    """

    state: IndirectState = IndirectState.UNASKED
    calls: list[Call] = field(default_factory=list)
    due: float = inf
    end: float = inf
    first_sent_at: float = inf

    def schedule_batch(self, due: float) -> None:
        """Send the next batch at this time."""
        self.due = due

    def hurry_first_batch(self, now: float) -> None:
        """Ask the helpers now, unless that has been done."""
        if self.state is IndirectState.UNASKED:
            self.due = now

    def on_sent(self, calls: list[Call], now: float, *, wait: float, repeat_after: float) -> None:
        """A batch has been sent, which may be empty. Later batches do not prolong the wait."""
        self.state = IndirectState.WAITING if calls else IndirectState.FAILED
        self.calls, self.due = calls, now + repeat_after
        self.first_sent_at, self.end = min(self.first_sent_at, now), min(self.end, now + wait)

    def on_failed(self, call: Call, now: float) -> None:
        """A helper has not reached the member. The wait ends with the last one."""
        self.calls.remove(call)
        if not self.calls:
            self.state, self.end = IndirectState.FAILED, now

    def limit_wait(self, seconds: float) -> None:
        """Wait at most this long from the first batch."""
        self.end = min(self.end, self.first_sent_at + seconds)

    def extend_wait(self, seconds: float) -> None:
        """Wait longer."""
        self.end += seconds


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

    def on_member_missed(self, heartbeat_due: float) -> None:
        """The member's process is in doubt, and not only its host."""
        self.state, self.heartbeat_due = InquiryState.PROBING, min(self.heartbeat_due, heartbeat_due)

    def on_evidence(self, reason: UnreachableReason) -> None:
        """A probe has shown why the member is unreachable, so only the helpers can still clear it."""
        self.reason = reason

    def on_local_pause(self, late: float, *, response_end: float, outage_timeout: float) -> None:
        """This process has stalled for `late` seconds, so responses may be waiting unread."""
        self.direct.extend_period(response_end)
        self.indirect.extend_wait(late)
        self.outage_end += min(late, outage_timeout)
