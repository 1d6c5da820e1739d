"""The node's Prometheus metrics, collected at scrape time.

Names and units follow Prometheus conventions. The number of series does not grow with the cluster. Members and service
instances are counted, and get their own series only if they need attention (up to `MAX_LABELLED_SERIES`) or if this
node monitors them (up to 3, plus suspects).
"""

import time
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import accumulate, islice
from typing import Any, cast

from prometheus_client import CollectorRegistry, GCCollector, ProcessCollector
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
    SummaryMetricFamily,
)
from prometheus_client.exposition import choose_encoder
from prometheus_client.utils import floatToGoString

from gossip_grpc.common.responses import DEPARTED_SECONDS
from gossip_grpc.core.conditions.decider import join_names
from gossip_grpc.core.conditions.locks import decode_hold, iter_hold_records, parse_hold_key
from gossip_grpc.core.conditions.owners import OWNER
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.liveness.sync_state import SyncStatus
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.node.discovery.registry import Registry
from gossip_grpc.node.server.diagnostics.absent import list_down_voters
from gossip_grpc.node.server.methods import MethodTable
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.process.config import addresses
from gossip_grpc.process.config.node_settings import SETTINGS
from gossip_grpc.version import __version__

MAX_ZONES = 20
"""Distinct zone labels. Writes from further zones share the label "others"."""

_LATENCY_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0)
_LAG_BUCKETS = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)

MAX_LABELLED_SERIES = 50
"""Members or service instances that get their own series in one metric."""

MAX_COUNTED_HOLDS = 5_000
"""The holds that a scrape reads. With many more, it would stall a deciding member until that loses its role."""

Sample = tuple[str, float]
"""A label value and the sample's value."""


class Histogram:
    """A histogram of durations.

    prometheus_client's own would write files if PROMETHEUS_MULTIPROC_DIR is set for the host application.

    Args:
        buckets: the upper bounds, in seconds.
        label: the name of the label; empty for none.
    """

    def __init__(
        self, registry: CollectorRegistry, name: str, text: str, buckets: tuple[float, ...], label: str = ""
    ) -> None:
        self._family = (name, text, [label] if label else [])
        self._buckets = (*buckets, float("inf"))
        self._counts: dict[str, Counter[int]] = {} if label else {"": Counter()}
        self._sums: dict[str, float] = defaultdict(float)
        self._created: dict[str, float] = dict.fromkeys(self._counts, time.time())
        registry.register(cast("Any", self))

    def observe(self, seconds: float, value: str = "") -> None:
        """Record a duration under a label value."""
        self._counts.setdefault(value, Counter())[bisect_left(self._buckets, seconds)] += 1
        self._sums[value] += seconds
        self._created.setdefault(value, time.time())

    def collect(self) -> Iterator[HistogramMetricFamily]:
        name, text, labels = self._family
        family = HistogramMetricFamily(name, text, labels=labels)
        for value, counts in self._counts.items():
            totals = accumulate(counts[number] for number in range(len(self._buckets)))
            buckets = list(zip(map(floatToGoString, self._buckets), totals, strict=True))
            family.add_metric([value] if labels else [], buckets, self._sums[value])
            family.add_sample(f"{name}_created", dict.fromkeys(labels, value), self._created[value])
        yield family


class Metrics:
    """The metrics of one node. Each node has its own registry, because a process may run several nodes."""

    def __init__(self, node: RunningNode, methods: MethodTable, registry: Registry) -> None:
        self._registry = CollectorRegistry(auto_describe=False)
        self._node = node
        self._zones: set[str] = set()
        text = "Round-trip time of probes to monitored members."
        self._round_trip = Histogram(self._registry, "gossip_round_trip_seconds", text, _LATENCY_BUCKETS)
        text = "Replication latency by both nodes' clocks, sampled once per second for each writer."
        self._arrival = Histogram(self._registry, "gossip_write_arrival_seconds", text, _LATENCY_BUCKETS, "zone")
        self._registry.register(cast("Any", _NodeCollector(node, methods, registry)))
        ProcessCollector(registry=self._registry)
        GCCollector(registry=self._registry)
        text = "Scheduling delay of the node's event loop."
        self._lag = Histogram(self._registry, "gossip_event_loop_lag_seconds", text, _LAG_BUCKETS)

    def render(self, accept: str) -> tuple[bytes, str]:
        """Return the metrics and their content type: OpenMetrics or Prometheus text, as the Accept header selects."""
        encode, form = choose_encoder(accept)
        return encode(self._registry), form

    def start_observing(self) -> None:
        """Start recording the histograms."""
        self._node.driver.stamps.on_latency = self._on_write_arrival
        self._node.vitals.on_loop_lag.append(self._lag.observe)
        self._node.vitals.on_round_trip.append(self._round_trip.observe)

    def _on_write_arrival(self, writer: str, seconds: float) -> None:
        self._arrival.observe(seconds, self._zone_label(writer))

    def _zone_label(self, writer: str) -> str:
        record = self._node.engine.store.members().get(writer)
        zone = member_of(record).zone if record else ""
        if len(self._zones) < MAX_ZONES:
            self._zones.add(zone)
        return zone if zone in self._zones else "others"


def _metric_family(kind: Any, name: str, text: str, samples: float | Iterable[Sample], label: str = "") -> Metric:
    family = kind(name, text, labels=[label] if label else None)
    for value, figure in [("", samples)] if isinstance(samples, float | int) else samples:
        family.add_metric([value] if label else [], figure)
    return cast("Metric", family)


_counter = partial(_metric_family, CounterMetricFamily)
_gauge = partial(_metric_family, GaugeMetricFamily)


def _labelled_gauge(name: str, text: str, what: str, samples: Iterable[tuple[str, str, float]]) -> Metric:
    """Build a gauge of members or instances that need attention, from tuples of name, address and value."""
    family = GaugeMetricFamily(name, text, labels=[what, "address"])
    for called, address, figure in islice(samples, MAX_LABELLED_SERIES):
        family.add_metric([called, address], figure)
    return family


class _NodeCollector:
    """A Prometheus collector that reads the node's components."""

    def __init__(self, node: RunningNode, methods: MethodTable, registry: Registry) -> None:
        self._node = node
        self._methods = methods
        self._registry = registry

    def collect(self) -> Iterator[Metric]:
        yield from self._identity_metrics()
        yield from self._sync_metrics()
        yield from self._member_metrics()
        yield from self._zone_metrics()
        yield from self._unconfirmed_metrics()
        yield from self._instance_metrics()
        yield from self._lock_metrics()
        yield from self._gossip_metrics()
        yield from self._store_metrics()
        yield from self._client_metrics()
        yield from self._disk_metrics()
        yield from self._history_metrics()
        yield from self._certificate_metrics()

    def _identity_metrics(self) -> Iterator[Metric]:
        node = self._node
        config, engine = node.config, node.engine
        info = InfoMetricFamily("gossip_node", "The node's identity and version.")
        facts = {"node_id": config.node_id, "cluster": config.cluster, "zone": config.zone, "version": __version__}
        info.add_metric([], facts)
        yield info
        now = node.driver.now()
        yield _gauge("gossip_ready", "1 if the node accepts writes.", int(engine.ready and not engine.leaving))
        yield _gauge("gossip_start_time_seconds", "When the node started.", time.time() - now + node.started)
        failures = [(work, failed.count) for work, failed in sorted(node.driver.background.failures.items())]
        text = "Unexpected errors in background tasks, such as health checks."
        yield _counter("gossip_work_failures", text, failures, "work")
        refused = [(file, 1) for file in sorted(node.driver.background.rejected_files)]
        text = "1 for each changed file, or changed configuration, that was rejected."
        yield _gauge("gossip_file_refused", text, refused, "file")
        alike = [(name, getattr(config, name)) for name, setting in SETTINGS.items() if setting.alike]
        yield _gauge("gossip_setting", "Settings that should match on all nodes.", alike, "setting")

    def _sync_metrics(self) -> Iterator[Metric]:
        state = self._node.sync_state
        statuses = [(status.lower(), int(status is state.status)) for status in SyncStatus]
        yield _gauge("gossip_sync_status", "1 for the node's sync status, 0 for the others.", statuses, "status")
        seconds = 0.0 if state.is_in_sync else self._node.driver.now() - state.since
        yield _gauge(
            "gossip_out_of_sync_seconds", "For how long the node's data may have been stale; 0 in sync.", seconds
        )
        text = "1 if the node has synced, and reaches most counted members."
        yield _gauge("gossip_has_majority", text, int(state.has_majority))
        text = "Times that the node may have missed events, and sent RESET to its subscribers."
        yield _counter("gossip_event_gaps", text, self._node.keys.notices.gaps)

    def _member_metrics(self) -> Iterator[Metric]:
        node = self._node
        membership, records = node.engine.view.membership, node.engine.store.members()
        now = node.driver.now()
        standings = [standing for name in records if (standing := membership.member_info(name)) is not None]
        states = [
            standing.status
            for standing in standings
            if standing.status is not MemberState.LEFT
            or (now - standing.since <= DEPARTED_SECONDS and standing.record.slot not in membership.stopped)
        ]
        counted = [(str(state).lower(), states.count(state)) for state in MemberState]
        yield _gauge(
            "gossip_members",
            "Members by status, as this node sees them. Members that left permanently count for one minute.",
            [*counted, ("stopped", len(membership.stopped))],
            "status",
        )
        down, voters = list_down_voters(node.engine), node.engine.conditions.rules.voters.list_names()
        text = "Voters of this node's site that are dead or stopped, with their names and the number of all voters."
        family = GaugeMetricFamily("gossip_voters_down", text, labels=["names", "voters"])
        family.add_metric([join_names(down), str(len(voters))], len(down))
        yield family
        text = "0 while too few voters of this node's site run for conditional writes and locks."
        yield _gauge("gossip_has_voter_majority", text, int(not node.engine.conditions.rules.list_missing_voters()))
        dead = (
            (standing.record.origin.node_id, member_of(standing.record).peer_address, now - standing.gone_at)
            for standing in standings
            if standing.status is MemberState.DEAD and standing.gone_at is not None
        )
        yield _labelled_gauge("gossip_member_dead_seconds", "For how long a member has been dead.", "member", dead)
        unreachable = sum(name in records for name in membership.directory.unreachable_nodes())
        yield _gauge("gossip_members_unreachable", "Members that recently did not respond to this node.", unreachable)
        detection = node.engine.view.failure_detection
        watches = detection.detector.peers
        phi = [(name, phi) for name in watches if (phi := detection.phi(name, now)) is not None]
        yield _gauge("gossip_monitored_phi", "Phi accrual suspicion level of a monitored member.", phi, "member")
        beats = [
            (name, now - watch.last_heartbeat_at)
            for name, watch in watches.items()
            if watch.last_heartbeat_at is not None
        ]
        text = "Time since the last heartbeat of a monitored member."
        yield _gauge("gossip_monitored_heartbeat_age_seconds", text, beats, "member")
        text = "How far the clock of a monitored member is ahead of this node's."
        clocks = [(name, ahead) for name, ahead in node.vitals.clocks.items() if name in watches]
        yield _gauge("gossip_monitored_clock_ahead_seconds", text, clocks, "member")
        text = "How far this node's clock is ahead of most peers' clocks. Beyond 10 s it rejects TTLs and windows."
        yield _gauge("gossip_clock_skew_seconds", text, node.engine.writes.clock_skew)
        order = node.engine.view.write_order
        text = "1 if the node's writes carry the current time, so that the later of two concurrent writes wins."
        yield _gauge("gossip_orders_by_time", text, int(order.is_by_time))
        text = "How far the Lamport clock is ahead of the wall clock, usually because a node's clock was ahead."
        yield _gauge("gossip_lamport_clock_ahead_seconds", text, order.clock_lead)

    def _unconfirmed_metrics(self) -> Iterator[Metric]:
        unconfirmed = self._node.unconfirmed
        places = {"node": unconfirmed.count_only_at_node(), "site": unconfirmed.count_only_at_site()}
        found = {place: one for place, one in places.items() if one is not None}
        text = "Writes that are known to exist only at this node, or only at its site."
        yield _gauge("gossip_unconfirmed_writes", text, [(place, one.writes) for place, one in found.items()], "scope")
        text = "How long the oldest of those writes has been waiting; 0 without any."
        ages = [(place, one.age) for place, one in found.items()]
        yield _gauge("gossip_unconfirmed_age_seconds", text, ages, "scope")

    def _is_secured(self) -> bool:
        """Whether to omit what clients have written, such as a lock's name, because a scrape needs no token."""
        config, has_tls = self._node.config, self._node.certificates.clients is not None
        return has_tls or bool(config.access_file) or addresses.is_socket(config.client_listen)

    def _lock_metrics(self) -> Iterator[Metric]:
        records = islice(iter_hold_records(self._node.engine.store, self._node.driver.now()), MAX_COUNTED_HOLDS)
        holds = ((parse_hold_key(record.slot)[0], decode_hold(record)) for record in records)
        text = "The locks that a client holds, for the first ones by name. A secured node leaves `name` empty."
        held = GaugeMetricFamily("gossip_lock_held", text, labels=["name", "client"])
        is_secured = self._is_secured()
        is_claimed = self._node.engine.conditions.keys.is_claimed
        holds = (one for one in holds if one[1].holder != OWNER and is_claimed(one[0]))  # each session has a new name
        counts = Counter(("" if is_secured else name, hold.client) for name, hold in holds)
        for labels, count in islice(counts.items(), MAX_LABELLED_SERIES):
            held.add_metric(labels, count)
        yield held

    def _zone_metrics(self) -> Iterator[Metric]:
        if not (sites := self._node.engine.view.sites.describe_sites()):
            return
        sites = sorted(sites, key=lambda site: (site.is_reached, not site.missing_writes))[:MAX_LABELLED_SERIES]
        text = "1 if bridges lead to another site. `via` is the first zone on the way, unless the bridge is direct."
        reached = GaugeMetricFamily("gossip_zone_reached", text, labels=["zone", "via"])
        for site in sites:
            reached.add_metric([site.zone, site.via or ""], int(site.is_reached))
        yield reached
        trips = [(site.zone, site.round_trip) for site in sites if site.round_trip is not None]
        yield _gauge(
            "gossip_zone_round_trip_seconds", "Round-trip time of this node's bridge to a site.", trips, "zone"
        )
        sent = [(site.zone, site.bytes_sent) for site in sites]
        yield _counter("gossip_zone_sent_bytes", "Bytes of this node's messages to another site.", sent, "zone")
        received = [(site.zone, site.bytes_received) for site in sites]
        yield _counter("gossip_zone_received_bytes", "Bytes of messages from another site.", received, "zone")
        missing = [(site.zone, site.missing_writes) for site in sites]
        yield _gauge(
            "gossip_zone_missing_writes", "Known writes of another site that this node lacks.", missing, "zone"
        )

    def _instance_metrics(self) -> Iterator[Metric]:
        yield _gauge("gossip_instances", "Service instances registered at this node.", len(self._registry))
        unhealthy = (
            (instance.service, addresses.join(instance.address, instance.port), 1)
            for instance in self._registry.unhealthy_instances()
        )
        text = "1 for each unhealthy service instance registered at this node."
        yield _labelled_gauge("gossip_instance_unhealthy", text, "service", unhealthy)
        yield self._maintenance_metric()

    def _maintenance_metric(self) -> Metric:
        text = "For how long an instance or a member has been in maintenance. A secured node leaves `reason` empty."
        ages = GaugeMetricFamily(
            "gossip_maintenance_age_seconds", text, labels=["service", "address", "member", "reason"]
        )
        store, is_secured = self._node.engine.store, self._is_secured()
        # Equal addresses on several machines have the same labels, and a series must be unique. The oldest one counts.
        found = (one for _, one in self._registry.state.list_maintenance())
        latest_first = sorted(islice(found, MAX_LABELLED_SERIES), key=lambda one: -one.start_time.ToMilliseconds())
        for (*_, reason), one in {
            (one.service, one.address, one.port, one.node_id, "" if is_secured else one.reason): one
            for one in latest_first
        }.items():
            address = addresses.join(one.address, one.port) if one.service else ""
            age = store.unix_time - one.start_time.ToMilliseconds() / 1000
            ages.add_metric([one.service, address, one.node_id, reason], max(age, 0.0))
        return ages

    def _gossip_metrics(self) -> Iterator[Metric]:
        engine = self._node.engine
        stats = engine.stats
        differed = stats.rounds - stats.rounds_agreed - stats.rounds_failed
        rounds = [("agreed", stats.rounds_agreed), ("differed", max(differed, 0)), ("failed", stats.rounds_failed)]
        yield _counter("gossip_rounds", "Anti-entropy rounds started by this node.", rounds, "result")
        sent = [("push", stats.pushes_sent), ("pull", stats.pulls_sent), ("heartbeat", stats.heartbeats_sent)]
        yield _counter("gossip_messages_sent", "Messages to peers.", sent, "kind")
        received = [
            ("push", stats.pushes_received),
            ("pull", stats.pulls_received),
            ("heartbeat", stats.heartbeats_received),
        ]
        yield _counter("gossip_messages_received", "Messages from peers.", received, "kind")
        driver = self._node.driver
        links = driver.streams
        yield _gauge("gossip_links", "Open links to neighbours.", len(driver.protocol.links.open))
        yield _counter("gossip_link_frames_sent", "Frames sent on links.", sorted(links.sent.items()), "kind")
        yield _counter("gossip_link_sent_bytes", "Bytes sent on links.", sorted(links.sent_bytes.items()), "kind")
        yield _counter(
            "gossip_link_frames_received", "Frames received on links.", sorted(links.received.items()), "kind"
        )
        yield _counter("gossip_sent_bytes", "Bytes of messages to peers.", stats.bytes_sent)
        yield _counter("gossip_received_bytes", "Bytes of messages from peers.", stats.bytes_received)
        yield _counter("gossip_records_sent", "Records sent to neighbours as rumors.", stats.records_sent)
        merged = [("new", stats.records_merged), ("known", stats.records_ignored)]
        yield _counter("gossip_records_received", "Records received from peers.", merged, "novelty")
        text = "Received writes of keys that lost to a concurrent write of this node."
        yield _counter("gossip_writes_discarded", text, stats.writes_discarded)
        yield _counter("gossip_full_syncs", "Full states received instead of deltas.", stats.full_syncs)
        yield _counter("gossip_heals", "Repairs of records that differed at equal coverage.", stats.backstop_heals)
        text = "Repairs received, by what was wrong at this node: missing or older records, or nothing."
        yield _counter("gossip_repairs", text, sorted(stats.repairs.items()), "damage")
        yield _counter("gossip_messages_refused", "Rejected messages from peers.", stats.refused)
        last = engine.view.scheduler.last_success
        if last is not None:
            age = self._node.driver.now() - last[0]
            yield _gauge("gossip_last_round_age_seconds", "Time since the last successful round.", age)

    def _store_metrics(self) -> Iterator[Metric]:
        engine = self._node.engine
        store, stats = engine.store, engine.stats
        text = "Records held, and the extra records that large values count as."
        yield _gauge("gossip_records", text, list(store.size.items()), "state")
        usage = store.usage.by_type().items()
        records = [(str(data_type), used.records) for data_type, used in usage]
        yield _gauge("gossip_data_records", "Records held by data type, including tombstones.", records, "type")
        memory = [(str(data_type), used.memory_bytes) for data_type, used in usage]
        yield _gauge("gossip_data_memory_bytes", "Estimated memory of the records, by data type.", memory, "type")
        parts = list(self._node.memory.by_part().items())
        yield _gauge("gossip_memory_bytes", "Estimated memory of the process, by part.", parts, "part")
        yield _gauge("gossip_records_limit", "The setting max_records.", self._node.limits.max_records)
        text = "The setting max_data_bytes, or its default, which follows the memory limit."
        yield _gauge("gossip_data_memory_limit_bytes", text, self._node.engine.writes.capacity.data_limit)
        yield _gauge("gossip_tombstones_blocked", "Tombstones kept only for an unresponsive node.", store.purge_blocked)
        yield _counter("gossip_records_expired", "Values that have expired.", stats.expired)
        yield _counter("gossip_tombstones_purged", "Tombstones purged.", stats.purged)
        text = "Request IDs of finished calls that had no room during an outage."
        yield _counter("gossip_receipts_evicted", text, stats.receipts_evicted)
        coverage = store.coverage
        holes = coverage.gap_count
        yield _gauge("gossip_coverage_holes", "Gaps in the received writes, which anti-entropy fills.", holes)

    def _client_metrics(self) -> Iterator[Metric]:
        node = self._node
        yield _gauge("gossip_watchers", "Open watches and subscriptions.", node.watchers.count)
        yield _gauge("gossip_watchers_limit", "The setting max_watchers.", node.limits.max_watchers)
        yield _gauge("gossip_clients", "Client connections that receive this node's heartbeats.", len(node.heartbeats))
        saturated = [(name, int(name in node.saturation.problems)) for name in node.saturation.RESOURCES]
        yield _gauge("gossip_saturated", "1 for each resource that the clients nearly exhaust.", saturated, "resource")
        now = node.driver.now()
        lag = max(node.keys.log.lag(now), node.members.log.lag(now))
        yield _gauge("gossip_watcher_lag_seconds", "How long an event has waited for the slowest watcher.", lag)
        text = "Calls waiting for this node to catch up with their session."
        yield _gauge("gossip_sessions_waiting", text, node.sessions.waiting)
        calls = [(name.rpartition(".")[2], count) for name, count in sorted(self._methods.calls.items())]
        yield _counter("gossip_client_calls", "Client calls, including watches.", calls, "method")
        text = "Failed client calls, by error reason."
        yield _counter("gossip_client_failures", text, sorted(self._methods.failures.items()), "reason")

    def _disk_metrics(self) -> Iterator[Metric]:
        storage = self._node.storage
        if storage is not None or self._node.backed_up_at:
            text = "When the node last sent a whole backup; 0 if it has sent none since its start."
            yield _gauge("gossip_last_backup_timestamp_seconds", text, self._node.backed_up_at)
        if storage is None:
            return
        is_failing = bool(self._node.disk.problem)
        yield _gauge("gossip_disk_failing", "1 if the last write to disk failed, or is overdue.", int(is_failing))
        yield _gauge("gossip_disk_pending_changes", "Changes that wait for the disk.", storage.pending)
        yield _gauge("gossip_disk_used_bytes", "Size of the database and its log.", storage.file_bytes)
        commits = SummaryMetricFamily("gossip_disk_commit_seconds", "How long commits to disk took.")
        commits.add_metric([], storage.commits, storage.commit_seconds)
        yield commits

    def _history_metrics(self) -> Iterator[Metric]:
        if (journal := self._node.journal) is None:
            return
        text = "Writes of this node that another node has replaced or deleted, under history_prefixes."
        yield _counter("gossip_history_displaced_writes", text, journal.displaced_rows)
        text = "Updates that the history journal had no room for. They leave a gap."
        yield _counter("gossip_history_dropped_updates", text, journal.dropped_rows)
        yield _gauge(
            "gossip_history_failing", "1 if the history journal's file fails or hangs.", int(journal.is_failing)
        )
        text = "Memory of the updates that wait for the history journal."
        yield _gauge("gossip_history_pending_bytes", text, journal.queued_bytes)
        text = "Size of the history journal, which history_max_bytes limits."
        yield _gauge("gossip_history_used_bytes", text, journal.used_bytes)

    def _certificate_metrics(self) -> Iterator[Metric]:
        if expiries := self._node.certificates.expiry_times():
            text = "When a listener's certificate expires."
            yield _gauge("gossip_certificate_expiry_timestamp_seconds", text, expiries.items(), "listener")
