"""What the clients of a simulation know about their permanent registrations, and what has happened to the nodes."""

import math
from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

REMOTE_ADDRESS, PORT = "192.0.2.1", 80
"""The endpoint of a service on a machine without a node. The workers of `services.py` have the same one."""

PROBE_SECONDS, PROBE_INTERVAL = 3, 4
"""How long the first probe of a check takes, and the time between the later ones."""

HEARTBEAT_TTL, HEARTBEAT_INTERVAL = 12, 8


class Name(NamedTuple):
    """A permanent registration."""

    node: str
    service: str
    role: str

    @classmethod
    def from_id(cls, node: str, registration_id: str) -> Name:
        """Return the name of a node's row."""
        service, _, role = registration_id.partition(":")
        return cls(node, service, role)

    @property
    def id(self) -> str:
        """The ID of its row, and of its check."""
        return f"{self.service}:{self.role}"

    @property
    def is_local(self) -> bool:
        """Whether it runs on the machine of its node, which the name of its service says."""
        return self.service.startswith("local")

    @property
    def process(self) -> Name:
        """What runs. Several nodes may have registered one that is on another machine."""
        return self if self.is_local else self._replace(node="")


@dataclass(slots=True)
class Registered:
    """The last acknowledged registration under a name.

    Attributes:
        replaced_at: when it was registered, if an earlier one with its name had been deregistered.
        is_ending: whether a deregistration at another node has seen it.
        is_certain: False once a lost disk, a rollback or a reaping leaves open whether it exists.
    """

    stamp: int
    replaced_at: float = -math.inf
    is_ending: bool = False
    is_certain: bool = True


@dataclass(slots=True)
class Outage:
    """A time in which a node did not serve.

    Attributes:
        is_announced: whether the node said that it would restart.
        is_plain: whether it has returned with its own disk, and both processes were of this release.
    """

    start: float
    is_announced: bool
    end: float = math.inf
    is_plain: bool = True


@dataclass(slots=True)
class Truth:
    """The history that the checks compare with the nodes' lists.

    Attributes:
        failed_at: when each process has failed. None recovers.
        disturbed_at: the last time at which the network had a fault.
    """

    registered: dict[Name, Registered] = field(default_factory=dict)
    failed_at: dict[Name, float] = field(default_factory=dict)
    outages: defaultdict[str, list[Outage]] = field(default_factory=lambda: defaultdict(list))
    disturbed_at: float = -math.inf

    def list_outages(self, node: str, since: float) -> list[Outage]:
        """Return a node's outages that had not ended before a time."""
        return [one for one in self.outages[node] if one.end >= since]
