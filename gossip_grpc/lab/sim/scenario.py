"""A simulated cluster and the events in it, as data. schedule.py reads and writes their text form."""

from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, NamedTuple

from gossip_grpc.core.engine import EngineSettings
from gossip_grpc.core.members.peer_selection import SelectorKind
from gossip_grpc.core.model.timeouts import LAN_TIMEOUTS, WAN_TIMEOUTS
from gossip_grpc.core.replica.digests import Strategy
from gossip_grpc.lab.sim.links import LinkQuality
from gossip_grpc.lab.sim.sites.network import PathSpec, SiteSpec

NON_VOTER = "non-voter"
"""An argument of a `join` whose node asks for no vote, and the option of a `site` whose nodes ask for none."""

ANY = "any"
"""In place of a node name: a live node, chosen by the seed."""

CLIENT_VERBS = (
    "put",
    "delete",
    "touch",
    "add",
    "reset",
    "set-add",
    "set-remove",
    "fill",
    "batch",
    "publish",
    "get",
    "counter-delete",
    "window-add",
    "limit",
    "set-lease",
)
"""The operations that clients can call on a node."""

SERIES_VERBS = ("fill", "batch", "publish")
"""The client operations that take a count and a size, and write that many keys or events."""

SERVICE_VERBS = ("hold", "release", "renew", "deregister", "unhealthy")
"""The actions of the service registry."""

CATALOG_VERBS = ("register", "unregister", "fail", "attach", "announce-restart", "downgrade", "upgrade")
"""The actions of catalog/workload.py."""

COPY_VERBS = ("write", "write-event", "wait-for-copies", "retire")
"""The actions of copies/workload.py."""

CONDITION_VERBS = ("update", "update-if", "create", "remove", "transfer", "read-many")
"""The actions of conditions/workload.py."""

HOLD_VERB, SESSION_VERB = "lock", "session"
"""The action of conditions/locks.py."""

OPERATOR_VERBS = ("declare", "reload", "claim", "move", "readdress", "resolve", "forget-absent")
"""The actions of conditions/operator.py."""

_DEFAULTS = EngineSettings()


class ClockKind(StrEnum):
    """The values of `Config.clock`."""

    HYBRID = "hybrid"
    LOGICAL = "logical"


class Profile(StrEnum):
    """The values of `Config.profile`."""

    LAN = "lan"
    WAN = "wan"
    LOCAL = "local"


PROFILE_DEFAULTS = {Profile.LAN: (1.0, 1.0, 4.0), Profile.WAN: (2.0, 1.0, 8.0), Profile.LOCAL: (0.5, 0.1, 2.0)}
"""The `interval`, `heartbeat` and `pause` of each profile, as in `Config`."""


class StartMode(StrEnum):
    """How a cluster starts."""

    FORMED = "formed"
    COLD = "cold"


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """One cluster: `cluster NAME COUNT option=value ...`. Its nodes are NAME1, NAME2, ...

    Attributes:
        nodes: the initial number of nodes.
        name: the cluster name, which is sent with every message and is the prefix of the node names. Letters only.
        strategy: see `Config.strategy`. The following options also mirror `Config`.
        selector: how peers are selected.
        named: whether its messages have that name. All other clusters share the default name.
        seeds: whether its nodes have seeds. Without them, a node uses the addresses that its disk remembers.
        links: whether neighbours have links. Without them, records replicate by anti-entropy alone.
        interval: seconds between rounds.
        heartbeat: `heartbeat_interval` in seconds; an hour effectively disables heartbeats.
        threshold: `phi_threshold`.
        pause: `acceptable_pause` in seconds.
        outage: `acceptable_outage` in seconds.
        gather: `rumor_interval`, the seconds for which new writes are batched.
        retention: seconds for which tombstones are kept.
        busy: whether its nodes have room for tombstones only while a member is away, as after many deletes.
        evict: the age in seconds at which two of three nodes evict all tombstones, as if they had no room; 0 for never.
        bootstrap: `bootstrap_window`, the seconds that a node waits for a seed before it accepts writes.
        timeout: seconds that a peer may take to respond.
        syncs: `max_inbound_syncs`, the number of syncs that a node serves concurrently.
        chunk: approximate bytes per chunk of a delta.
        room: `max_data_bytes`; 0 for the default.
        zones: the number of zones, to which nodes are assigned round-robin.
        start: `formed` if all nodes know each other from the start; `cold` if they join through the first three nodes.
        preload: the number of registers `preload/1` ... that every node of a formed cluster starts with.
        reap: `reap_after`, the seconds after which dead members are reaped.
        clock: `hybrid` or `logical`.
        retire: the fewest origins that are retired together.
        cpu: each node's share of a core; 0 for no limit. Inputs queue when a node has used it up.
        cores: the cores that all nodes share, as on one test machine; 0 if each node has its own.
        profile: in a scenario, it also sets the defaults of `interval`, `heartbeat`, `pause` and `timeout`.
        declared: whether `initial_voters` lists the first nodes of each site.
    """

    nodes: int
    name: str = "n"
    strategy: Strategy = _DEFAULTS.strategy
    selector: SelectorKind = _DEFAULTS.selector
    links: bool = True
    interval: float = _DEFAULTS.gossip_interval
    heartbeat: float = _DEFAULTS.detector.heartbeat_interval
    threshold: float = _DEFAULTS.detector.phi_threshold
    pause: float = _DEFAULTS.detector.acceptable_pause
    gather: float = _DEFAULTS.rumor_interval
    retention: float = _DEFAULTS.tombstone_retention
    bootstrap: float = _DEFAULTS.bootstrap_window
    timeout: float = LAN_TIMEOUTS.call
    syncs: int = _DEFAULTS.limits.max_inbound_syncs
    chunk: int = _DEFAULTS.limits.chunk_bytes
    zones: int = 1
    start: StartMode = StartMode.FORMED
    preload: int = 0
    reap: float = _DEFAULTS.detector.reap_after
    clock: ClockKind = ClockKind.HYBRID
    retire: int = _DEFAULTS.min_retired_origins
    cpu: float = 0.0
    cores: int = 0
    outage: float = _DEFAULTS.detector.acceptable_outage
    profile: Profile = Profile.LAN
    named: bool = True
    seeds: bool = True
    declared: bool = False
    evict: float = 0.0
    busy: bool = False
    room: int = 0


def default_spec(nodes: int, name: str, profile: Profile) -> ClusterSpec:
    """Return the settings of a cluster whose scenario names only this profile."""
    interval, heartbeat, pause = PROFILE_DEFAULTS[profile]
    timeout = (WAN_TIMEOUTS if profile is Profile.WAN else LAN_TIMEOUTS).call
    return ClusterSpec(nodes, name, interval=interval, heartbeat=heartbeat, pause=pause, timeout=timeout)


class Action(NamedTuple):
    """One timed action of a schedule. The table gives `nodes` and `args` for each `verb`.

    | verb                        | nodes            | args                                             |
    | --------------------------- | ---------------- | ------------------------------------------------ |
    | put                         | (node or `any`,) | (key, text), or (key, text, seconds, node-bound)  |
    | delete, reset               | (node or `any`,) | (key,)                                           |
    | touch                       | (node or `any`,) | (key, seconds of the TTL)                        |
    | add                         | (node or `any`,) | (key, amount), or (key, amount, request_id)      |
    | set-add, set-remove         | (node or `any`,) | (key, element, ...)                              |
    | counter-delete              | (node or `any`,) | (key,)                                           |
    | window-add, limit           | (node or `any`,) | (key, amount or limit, seconds of the window)    |
    | set-lease                   | (node or `any`,) | (key, element), or the same and a lease as in put |
    | fill                        | (node or `any`,) | (prefix, count), or (prefix, count, bytes of a value) |
    | batch, publish              | (node or `any`,) | as for fill; the prefix of publish is the topic  |
    | get                         | (node or `any`,) | (key,); of a session                             |
    | crash                       | (node,)          | (keeps its disk,): a bool                        |
    | leave                       | (node,)          | (True,) if it keeps its disk, else ()            |
    | restart, pause, resume, snapshot, forget | (node,) | ()                                           |
    | restore                     | (node,)          | (as an unmarked copy: a bool,)                   |
    | join                        | (node,)          | (name of the seed,) or ()                        |
    | slow                        | (node,)          | (seconds that each input takes,)                 |
    | disk                        | (node,)          | (seconds that each commit takes, or None if it fails,) |
    | skew                        | (node,)          | (seconds that its wall clock jumps by,)          |
    | drift                       | (node,)          | (rate of its monotonic clock,)                    |
    | rot                         | (node,)          | (key of a register,)                             |
    | swap                        | (node, node)     | ()                                               |
    | cut                         | ()               | (one way: a bool, group of names, group, ...)    |
    | down, up                    | ()               | (site, site)                                     |
    | nat-reset                   | ()               | (site,)                                          |
    | heal, check                 | ()               | ()                                               |
    | link                        | (node,) or two   | (one way: a bool, ((attribute of LinkQuality, value), ...)) |
    | hold, release               | (node,)          | (service, worker, drains or was sent away: a bool) |
    | renew                       | (node,)          | (service, seconds of the TTL)                    |
    | deregister                  | (node,)          | (service, only at that node: a bool)             |
    | unhealthy                   | (node,)          | (service,)                                       |
    | write, write-event          | (node,)          | (client,)                                        |
    | wait-for-copies             | (node,)          | (client, number of members)                      |
    | retire                      | (node,)          | (seconds of the timeout,)                        |
    | update, create              | (node,)          | (must succeed: a bool, key, ...)                 |
    | lock                        | (node,)          | (name, seconds, limit, option)                   |
    | declare, reload, resolve    | (node, ...)      | ()                                               |
    | claim, move                 | (node,)          | (zone,)                                          |
    | readdress, forget-absent    | (node,)          | ()                                               |
    | agree                       | ()               | (seconds,)                                       |
    """

    time: float
    verb: str
    nodes: tuple[str, ...] = ()
    args: tuple[Any, ...] = ()
    session: str = ""
    """The name of the client's session, if it has one."""


class RepeatedAction(NamedTuple):
    """A client action that repeats from `action.time` to `until`. `{i}` in its arguments counts from 1."""

    every: float
    until: float
    action: Action


@dataclass(frozen=True, slots=True)
class Schedule:
    """A parsed scenario."""

    clusters: tuple[ClusterSpec, ...] = (ClusterSpec(5),)
    network: LinkQuality = field(default_factory=LinkQuality)
    repeats: tuple[RepeatedAction, ...] = ()
    actions: tuple[Action, ...] = ()
    end: float = 60.0
    title: str = ""
    sites: tuple[SiteSpec, ...] = ()
    paths: tuple[PathSpec, ...] = ()

    def node_names(self) -> list[str]:
        """The names of the initial nodes."""
        return [f"{spec.name}{number}" for spec in self.clusters for number in range(1, spec.nodes + 1)]

    def with_nodes(self, nodes: int) -> Schedule:
        """The same scenario with the first cluster resized."""
        first, *others = self.clusters
        return replace(self, clusters=(replace(first, nodes=nodes), *others))
