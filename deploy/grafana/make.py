"""Writes dashboard.json: `.venv/bin/python deploy/grafana/make.py`. The rows go from symptoms to causes."""

import json
from pathlib import Path
from typing import Any

SOURCE = {"type": "prometheus", "uid": "${source}"}
CLUSTERS = 'gossip_node_info{job=~"$job", cluster=~"$cluster"}'
NODES = CLUSTERS.replace("}", ', node_id=~"$node"}')
MEMBERS = 'gossip_members{status="%s"}'
BAD = {"mode": "absolute", "steps": [{"color": "green", "value": None}, {"color": "red", "value": 1}]}
GOOD = {"mode": "absolute", "steps": [{"color": "red", "value": None}, {"color": "green", "value": 1}]}
PLAIN = {"mode": "absolute", "steps": [{"color": "text", "value": None}]}


def panel(
    kind: str, title: str, text: str, *queries: tuple[str, str], unit: str = "short", **more: Any
) -> dict[str, Any]:
    """One panel; each query has a legend."""
    targets = [
        {"datasource": SOURCE, "expr": query, "legendFormat": legend, "refId": chr(65 + number)}
        for number, (query, legend) in enumerate(queries)
    ]
    defaults = {"unit": unit, "min": 0, **more}
    return {
        "type": kind,
        "title": title,
        "description": text,
        "datasource": SOURCE,
        "targets": targets,
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "options": {"legend": {"displayMode": "list"}} if kind == "timeseries" else {"colorMode": "background"},
    }


def stat(title: str, text: str, query: str, thresholds: dict[str, Any]) -> dict[str, Any]:
    """A figure that is green or red."""
    return panel("stat", title, text, (query, ""), thresholds=thresholds)


def curve(title: str, text: str, *queries: tuple[str, str], unit: str = "short", **more: Any) -> dict[str, Any]:
    """Curves over time."""
    return panel("timeseries", title, text, *queries, unit=unit, **more)


def of(figures: str, nodes: str = NODES) -> str:
    """These figures of the chosen nodes, with their names."""
    return f"{figures} * on (job, instance) group_left (node_id, cluster) {nodes}"


def rate(name: str, by: str = "node_id") -> str:
    """What a counter grows by in a second."""
    return f"sum by ({by}) ({of(f'rate({name}[$__rate_interval])')})"


def quantile(name: str, by: str = "node_id") -> str:
    """What 99 of 100 stay below."""
    return f"histogram_quantile(0.99, sum by (le, {by}) ({of(f'rate({name}_bucket[$__rate_interval])')}))"


ROWS: dict[str, list[dict[str, Any]]] = {
    "Health": [
        stat("Nodes up", "Nodes that Prometheus scrapes.", f"count({NODES}) or vector(0)", PLAIN),
        stat("Not ready", "Nodes that accept no writes.", f"count({of('gossip_ready')} == 0) or vector(0)", BAD),
        stat(
            "Dead members",
            "The maximum over all nodes.",
            f"max({of(MEMBERS % 'dead')})",
            BAD,
        ),
        stat(
            "Views that differ",
            "Running nodes that another node does not list as alive.",
            f"max(count by (cluster) ({CLUSTERS}) - min by (cluster) ({of(MEMBERS % 'alive', CLUSTERS)}))",
            BAD,
        ),
        stat(
            "Failing disks",
            "Nodes that reject writes because of their disk.",
            f"sum({of('gossip_disk_failing')}) or vector(0)",
            BAD,
        ),
        stat(
            "Heals",
            "Repairs in the last hour. Look at the log if there are any.",
            f"sum({of('increase(gossip_heals_total[1h])')})",
            BAD,
        ),
    ],
    "Members": [
        curve(
            "Members by status",
            "The maximum over all nodes.",
            (f"max by (status) ({of('gossip_members')})", "{{status}}"),
        ),
        curve(
            "Phi",
            "The suspicion level of a member; at 8 it is probed.",
            (f"max by (member) ({of('gossip_monitored_phi')})", "{{member}}"),
        ),
        curve(
            "Round trip, 99 %",
            "Of probes to monitored members.",
            (quantile("gossip_round_trip_seconds"), "{{node_id}}"),
            unit="s",
        ),
    ],
    "Replication": [
        curve(
            "Arrival of writes, 99 %",
            "By the zone of the writer; clocks must agree.",
            (quantile("gossip_write_arrival_seconds", "zone"), "{{zone}}"),
            unit="s",
        ),
        curve(
            "Clocks",
            "How far the clocks of monitored members are ahead or behind.",
            (f"max by (member) ({of('gossip_monitored_clock_ahead_seconds')})", "{{member}}"),
            unit="s",
            min=None,
        ),
        curve(
            "Out of sync",
            "For how long a node's data may have been stale.",
            (of("gossip_out_of_sync_seconds"), "{{node_id}}"),
            unit="s",
        ),
        curve(
            "Since the last round",
            "Time since the last successful anti-entropy round.",
            (of("gossip_last_round_age_seconds"), "{{node_id}}"),
            unit="s",
        ),
        curve(
            "Gaps",
            "Known missing writes; anti-entropy fetches them.",
            (of("gossip_coverage_holes"), "{{node_id}}"),
        ),
        curve("Traffic", "Between nodes.", (rate("gossip_sent_bytes_total"), "{{node_id}}"), unit="Bps"),
        curve("Frames", "Sent on links.", (rate("gossip_link_frames_sent_total", "kind"), "{{kind}}"), unit="mps"),
        curve("Rounds", "By their result.", (rate("gossip_rounds_total", "result"), "{{result}}"), unit="ops"),
    ],
    "Clients": [
        curve("Calls", "By method.", (rate("gossip_client_calls_total", "method"), "{{method}}"), unit="ops"),
        curve(
            "Failures",
            "By error reason.",
            (rate("gossip_client_failures_total", "reason"), "{{reason}}"),
            unit="ops",
        ),
        curve(
            "Watchers and waiting sessions",
            "Of all nodes.",
            (f"sum({of('gossip_watchers')})", "watchers"),
            (f"sum({of('gossip_sessions_waiting')})", "sessions"),
        ),
        curve(
            "Slowest watcher",
            "How long an event has waited for it.",
            (of("gossip_watcher_lag_seconds"), "{{node_id}}"),
            unit="s",
        ),
    ],
    "Nodes": [
        curve(
            "Records",
            "By state; the maximum over all nodes.",
            (f"max by (state) ({of('gossip_records')})", "{{state}}"),
        ),
        curve(
            "Records by data type",
            "The maximum over all nodes.",
            (f"max by (type) ({of('gossip_data_records')})", "{{type}}"),
        ),
        curve(
            "Memory by data type",
            "Estimated; the maximum over all nodes.",
            (f"max by (type) ({of('gossip_data_memory_bytes')})", "{{type}}"),
            unit="bytes",
        ),
        curve("CPU", "Cores in use.", (rate("process_cpu_seconds_total"), "{{node_id}}")),
        curve("Memory", "Resident.", (of("process_resident_memory_bytes"), "{{node_id}}"), unit="bytes"),
        curve(
            "Event loop lag, 99 %",
            "How late timers fire.",
            (quantile("gossip_event_loop_lag_seconds"), "{{node_id}}"),
            unit="s",
        ),
        curve(
            "Commits",
            "Mean time of a commit to disk.",
            (
                " / ".join(rate(f"gossip_disk_commit_seconds_{part}") for part in ("sum", "count")),
                "{{node_id}}",
            ),
            unit="s",
        ),
        curve("Waiting for the disk", "Changes.", (of("gossip_disk_pending_changes"), "{{node_id}}")),
    ],
}


def choice(name: str, series: str, *, label: str = "") -> dict[str, Any]:
    """A variable: one or several values of a label that these series have, or all."""
    return {
        "name": name,
        "type": "query",
        "datasource": SOURCE,
        "query": f"label_values({series}, {label or name})",
        "refresh": 2,
        "multi": True,
        "includeAll": True,
        "allValue": ".*",
        "current": {"text": "All", "value": "$__all"},
    }


def dashboard() -> dict[str, Any]:
    """The whole of it."""
    panels: list[dict[str, Any]] = []
    top = 0
    for title, row in ROWS.items():
        panels.append({"type": "row", "title": title, "gridPos": {"x": 0, "y": top, "w": 24, "h": 1}, "panels": []})
        top += 1
        width, height = (4, 4) if row[0]["type"] == "stat" else (8, 8)
        for index, one in enumerate(row):
            across, down = index % (24 // width), index // (24 // width)
            panels.append(one | {"gridPos": {"x": across * width, "y": top + down * height, "w": width, "h": height}})
        top += -(-len(row) // (24 // width)) * height
    variables = [
        {"name": "source", "label": "Prometheus", "type": "datasource", "query": "prometheus"},
        choice("job", "gossip_node_info"),
        choice("cluster", 'gossip_node_info{job=~"$job"}'),
        choice("node", CLUSTERS, label="node_id"),
    ]
    return {
        "title": "gossip-grpc",
        "uid": "gossip-grpc",
        "tags": ["gossip-grpc"],
        "schemaVersion": 39,
        "refresh": "10s",
        "time": {"from": "now-30m", "to": "now"},
        "templating": {"list": variables},
        "panels": [one | {"id": number} for number, one in enumerate(panels, 1)],
    }


if __name__ == "__main__":
    Path(__file__).with_name("dashboard.json").write_text(json.dumps(dashboard(), indent=1) + "\n", encoding="utf-8")
