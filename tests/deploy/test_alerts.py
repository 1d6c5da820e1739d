"""An operator's week against the alerts of deploy/: who is called, how soon, and who is left alone.

promtool plays what Prometheus would scrape, every 15, 30 and 60 s, from nodes that are modelled here.
`python -m tests.deploy.alerts` does some of it with real ones.
"""

import json
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.conftest import IN_CI

RULES = Path(__file__).parents[2] / "deploy" / "prometheus" / "alerts.yaml"
RUNBOOK = Path(__file__).parents[2] / "docs" / "alerts.md"

TICK = 5
"""Seconds of a step. Scrapes of the nodes are that far apart."""

BEGIN = 600
"""Seconds until the event: windows of rates are full by then."""

ON_TIME = 'gossip_event_loop_lag_seconds_bucket{le="0.1"}'

Scrape = Mapping[str, float]
"""What a node says of itself: series, and their values."""


@dataclass(frozen=True)
class Event:
    """Something that happens in the week.

    Attributes:
        says: what a node says beyond the usual, by its number and the seconds since the event; None if it is down.
        alerts: those that must fire, each with the latest second and what it says.
        may: others that may fire.
        nodes: how many there are.
        lasts: seconds that are looked at.
    """

    says: Callable[[int, int], Scrape | None]
    alerts: Mapping[str, tuple[int, str]]
    may: tuple[str, ...] = ()
    nodes: int = 5
    lasts: int = 900


def usual(node: int, second: int, nodes: int) -> dict[str, float]:
    """What a healthy node says."""
    return {
        f'gossip_node_info{{node_id="n{node}", cluster="shop", version="1"}}': 1,
        "gossip_ready": 1,
        "gossip_out_of_sync_seconds": 0,
        "gossip_has_majority": 1,
        'gossip_members{status="alive"}': nodes,
        "gossip_last_round_age_seconds": 1,
        "gossip_heals_total": 0,
        "gossip_messages_refused_total": 0,
        'gossip_setting{setting="reap_after"}': 86_400,
        "gossip_disk_failing": 0,
        "gossip_disk_commit_seconds_sum": second * 0.01,
        "gossip_disk_commit_seconds_count": second,
        'gossip_records{state="live"}': 10,
        "gossip_records_limit": 100,
        "gossip_event_loop_lag_seconds_sum": second * 0.001,
        "gossip_event_loop_lag_seconds_count": second / 2,
        ON_TIME: second / 2,
        'gossip_work_failures_total{work="housekeeping"}': 0,
        f'gossip_monitored_clock_ahead_seconds{{member="n{(node + 1) % nodes}"}}': 0,
        f'gossip_monitored_clock_ahead_seconds{{member="n{(node + 2) % nodes}"}}': 0,
        'gossip_certificate_expiry_timestamp_seconds{listener="peer"}': 6 * 86_400,
    }


def restart(nodes: int, cycle: int, away: int) -> Event:
    """An orderly restart of all nodes, one after the other: each says goodbye, and nobody takes it for dead."""

    def is_away(node: int, second: int) -> bool:
        return node * cycle <= second < node * cycle + away

    def says(node: int, second: int) -> Scrape | None:
        if is_away(node, second):
            return None
        return {'gossip_members{status="alive"}': nodes - sum(is_away(other, second) for other in range(nodes))}

    return Event(says, {}, nodes=nodes, lasts=nodes * cycle + 300)


def killed(*dead: int) -> Callable[[int, int], Scrape | None]:
    """Nodes are killed, and stay away."""

    def says(node: int, second: int) -> Scrape | None:
        if second < 0:
            return {}
        if node in dead:
            return None
        gone = {f'gossip_member_dead_seconds{{member="n{one}", address="10.0.0.{one}:7946"}}': second for one in dead}
        return {'gossip_members{status="alive"}': 5 - len(dead), **gone}

    return says


def split(*side: int) -> Callable[[int, int], Scrape | None]:
    """The network is cut between these nodes and the others."""

    def says(node: int, second: int) -> Scrape | None:
        if second < 0:
            return {}
        others = [other for other in range(5) if (other in side) != (node in side)]
        gone = {f'gossip_member_dead_seconds{{member="n{one}", address="10.0.0.{one}:7946"}}': second for one in others}
        stale = {"gossip_out_of_sync_seconds": second if node in side else 0}
        return {'gossip_members{status="alive"}': 5 - len(others), **gone, **stale}

    return says


def at(number: int, series: Callable[[int], Scrape]) -> Callable[[int, int], Scrape]:
    """One node says something else from the event on."""
    return lambda node, second: series(second) if node == number and second >= 0 else {}


def other_clock(node: int, second: int) -> Scrape:
    """The clock of n2 is half a minute behind: its monitors say so, and to itself all others are ahead."""
    monitored = [f"n{(node + step) % 5}" for step in (1, 2)]
    wrong = {name: 30 if node == 2 else -30 for name in monitored if second >= 0 and (node == 2 or name == "n2")}
    return {f'gossip_monitored_clock_ahead_seconds{{member="{name}"}}': far for name, far in wrong.items()}


WEEK: dict[str, Event] = {
    "a rolling restart of 5": restart(5, cycle=30, away=20),
    "a rolling restart of 5, slowly": restart(5, cycle=100, away=70),
    "a rolling restart of 50": restart(50, cycle=30, away=20),
    "one of five is killed": Event(
        killed(3),
        {
            "GossipMemberDead": (380, "n3 at 10.0.0.3:7946 is dead"),
            "GossipNodeDown": (380, "10.0.0.3:7948 does not answer Prometheus"),
        },
    ),
    "one of five is killed, and started again after a minute": Event(
        lambda node, second: killed(3)(node, second) if second < 60 else {}, {}
    ),
    "several are down": Event(
        killed(3, 4),
        {"GossipNodesDown": (270, "2 nodes do not answer Prometheus: 10.0.0.3:7948 10.0.0.4:7948")},
        may=("GossipNodeDown", "GossipMemberDead"),
    ),
    "all are gone": Event(
        killed(0, 1, 2, 3, 4),
        {"GossipClusterDown": (210, "no node answers Prometheus, of the job gossip")},
        may=("GossipNodeDown",),
    ),
    "one is cut off": Event(
        split(1),
        {"GossipClusterSplit": (210, "n1 (10.0.0.1:7948) is cut off from most nodes; alive to it, with itself: 1")},
        may=("GossipMemberDead", "GossipNodeOutOfSync"),
    ),
    "the network is cut in two": Event(
        split(1, 4),
        {"GossipClusterSplit": (210, "n1 (10.0.0.1:7948) is cut off from most nodes; alive to it, with itself: 2")},
        may=("GossipMemberDead", "GossipNodeOutOfSync"),
    ),
    "a node is out of sync": Event(
        at(2, lambda second: {"gossip_out_of_sync_seconds": second}),
        {"GossipNodeOutOfSync": (210, "n2 (10.0.0.2:7948) is out of sync, and may serve stale data")},
    ),
    "the voters are gone": Event(
        at(2, lambda _: {"gossip_has_majority": 0}),
        {"GossipMajorityLost": (210, "Cluster shop has lost its majority, so jobs that need one do not run")},
    ),
    "two voters are stopped": Event(
        at(2, lambda _: {'gossip_voters_down{names="b, c", voters="3"}': 2, "gossip_has_voter_majority": 0}),
        {"GossipVotersDown": (210, "2 of 3 voters are down: b, c. Conditional writes and locks fail")},
    ),
    "one voter is stopped": Event(
        at(2, lambda _: {'gossip_voters_down{names="b", voters="3"}': 1, "gossip_has_voter_majority": 1}),
        {"GossipVoterDown": (690, "1 of 3 voters down: b. The others are still a majority")},
    ),
    "a node is out of sync for a minute": Event(
        at(2, lambda second: {"gossip_out_of_sync_seconds": second if second < 60 else 0}), {}
    ),
    "a disk is full": Event(
        at(2, lambda _: {"gossip_disk_failing": 1, "gossip_last_round_age_seconds": 900}),
        {"GossipDiskFailing": (150, "n2 (10.0.0.2:7948) cannot write to its disk, and refuses writes")},
    ),
    "the history fails": Event(
        at(2, lambda _: {"gossip_history_failing": 1}),
        {"GossipHistoryFailing": (150, "the history of n2 (10.0.0.2:7948) is failing, or has dropped versions")},
    ),
    "a branch keeps its writes": Event(
        at(2, lambda second: {'gossip_unconfirmed_age_seconds{scope="site"}': min(second, 400)}),
        {
            "GossipWritesUnconfirmed": (
                450,
                "n2 (10.0.0.2:7948) has had writes that exist only at this site for 6m 40s",
            )
        },
    ),
    "commits are slow": Event(
        at(2, lambda second: {"gossip_disk_commit_seconds_sum": (BEGIN + second) * 0.01 + second}),
        {"GossipDiskSlow": (600, "the disk of n2 (10.0.0.2:7948) takes 1.01s for a commit")},
    ),
    "a node has too many clients": Event(
        at(2, lambda _: {'gossip_saturated{resource="cpu"}': 1}),
        {"GossipNodeSaturated": (210, "clients exhaust the cpu of n2 (10.0.0.2:7948); add nodes")},
    ),
    "a clock is wrong": Event(
        other_clock, {"GossipClocksDiffer": (210, "the clock of n2 (10.0.0.2:7948) differs from others by 30s")}
    ),
    "an access file is refused": Event(
        at(2, lambda _: {'gossip_file_refused{file="access.toml"}': 1}),
        {
            "GossipFileRefused": (
                150,
                "n2 (10.0.0.2:7948) goes on with what was there before, for access.toml has a mistake",
            )
        },
    ),
    "settings differ": Event(
        at(2, lambda _: {'gossip_setting{setting="reap_after"}': 60}),
        {
            "GossipSettingsDiffer": (
                1900,
                "reap_after is 60 at n2 (10.0.0.2:7948), and not what most nodes of shop have",
            )
        },
        lasts=2000,
    ),
    "a service is unhealthy": Event(
        at(2, lambda _: {'gossip_instance_unhealthy{service="web", address="10.0.0.9:80"}': 1}),
        {"GossipServiceUnhealthy": (390, "web at 10.0.0.9:80 is unhealthy")},
    ),
    "clients are refused": Event(
        at(2, lambda second: {'gossip_client_failures_total{reason="UNAUTHENTICATED"}': 1 + second}),
        {"GossipClientsRefused": (300, "n2 (10.0.0.2:7948) refuses calls of clients: UNAUTHENTICATED")},
    ),
    "somebody mistypes a token": Event(
        at(2, lambda _: {'gossip_client_failures_total{reason="UNAUTHENTICATED"}': 3}), {}
    ),
    "a certificate is near its end": Event(
        at(2, lambda _: {'gossip_certificate_expiry_timestamp_seconds{listener="peer"}': 2 * 86_400}),
        {
            "GossipCertificateExpires": (
                90,
                "the certificate for peers of n2 (10.0.0.2:7948) expires in 1d 23h 48m 30s",
            )
        },
    ),
    "a certificate ends today": Event(
        at(2, lambda _: {'gossip_certificate_expiry_timestamp_seconds{listener="peer"}': 43_200}),
        {
            "GossipCertificateExpires": (
                90,
                "the certificate for peers of n2 (10.0.0.2:7948) expires in 11h 48m 30s",
            )
        },
    ),
    "a node is not ready": Event(
        at(
            2,
            lambda second: {
                "gossip_ready": 0,
                "gossip_out_of_sync_seconds": second,
                'gossip_members{status="alive"}': 1,
            },
        ),
        {"GossipNodeNotReady": (390, "n2 (10.0.0.2:7948) takes no writes")},
    ),
    "a node is halted most of the time": Event(
        at(2, lambda second: {"gossip_event_loop_lag_seconds_sum": 1 + second / 2, ON_TIME: BEGIN / 2 + second / 6}),
        {"GossipEventLoopLate": (240, "n2 (10.0.0.2:7948) comes 1s late to what it has to do")},
    ),
    "a node stands still once": Event(
        at(2, lambda second: {"gossip_event_loop_lag_seconds_sum": 40, ON_TIME: (BEGIN + second) / 2 - 1}), {}
    ),
    "a node does not compare": Event(
        at(2, lambda second: {"gossip_last_round_age_seconds": second}),
        {"GossipSyncStalled": (270, "n2 (10.0.0.2:7948) has not compared its data with a peer for 4m 25s")},
    ),
    "a record was lost": Event(
        at(2, lambda _: {"gossip_heals_total": 1}),
        {
            "GossipStateHealed": (
                90,
                "n2 (10.0.0.2:7948) held other records than a peer that had the same writes",
            )
        },
    ),
    "a stranger calls": Event(
        at(2, lambda _: {"gossip_messages_refused_total": 3}),
        {"GossipPeerRefused": (90, "n2 (10.0.0.2:7948) refuses messages of a peer")},
    ),
    "a node is nearly full": Event(
        at(2, lambda _: {'gossip_records{state="live"}': 90}),
        {"GossipRecordsNearLimit": (390, "n2 (10.0.0.2:7948) holds 90% of the data that it may")},
    ),
    "work fails": Event(
        at(2, lambda _: {'gossip_work_failures_total{work="housekeeping"}': 1}),
        {
            "GossipWorkFails": (
                90,
                "an unexpected error has interrupted housekeeping at n2 (10.0.0.2:7948)",
            )
        },
    ),
}


def scraped(event: Event, every: int) -> Iterator[dict[str, str]]:
    """What Prometheus gets of all nodes, as promtool wants it."""
    seconds = range(0, BEGIN + event.lasts, TICK)
    for node in range(event.nodes):
        series: dict[str, list[str]] = {}
        for step, second in enumerate(seconds):
            if second % every != node * TICK % every:
                continue
            extra = event.says(node, second - BEGIN)
            found = {"up": 0.0} if extra is None else {"up": 1, **usual(node, second, event.nodes), **extra}
            for name in found.keys() | series.keys():
                values = series.setdefault(name, [])
                values += ["_"] * (step - len(values))
                values.append(f"{found[name]:g}" if name in found else "stale")
        for name, values in series.items():
            metric, _, labels = name.rstrip("}").partition("{")
            mine = f'job="gossip", instance="10.0.0.{node}:7948"{labels and ", "}{labels}'
            yield {"series": f"{metric}{{{mine}}}", "values": " ".join(values)}


def played(event: Event, every: int) -> dict[str, Any]:
    """The test for promtool: when which alerts fire, and that no others do."""
    fires = "|".join([*event.alerts, *event.may])
    wrong = f'count(ALERTS{{alertstate="firing", alertname!~"{fires}"}}) or vector(0)'
    looks = [
        {"expr": wrong, "eval_time": f"{second}s", "exp_samples": [{"labels": "{}", "value": 0}]}
        for second in range(BEGIN - 60, BEGIN + event.lasts, 15)
    ]
    looks += [
        {
            "expr": f'count(ALERTS{{alertstate="firing", alertname="{alert}"}}) > bool 0',
            "eval_time": f"{BEGIN + latest}s",
            "exp_samples": [{"labels": "{}", "value": 1}],
        }
        for alert, (latest, _) in event.alerts.items()
    ]
    return {"interval": f"{TICK}s", "input_series": list(scraped(event, every)), "promql_expr_test": looks}


def promtool(folder: Path, *tests: Mapping[str, Any], every: str = "15s") -> subprocess.CompletedProcess[str]:
    """Run tests of the rules."""
    command = shutil.which("promtool")
    if command is None:
        assert not IN_CI, "promtool is not on PATH, and CI=true does not allow a test to be skipped"
        pytest.skip("promtool is not on PATH")
    file = folder / "week.yaml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": every, "tests": tests}))
    return subprocess.run([command, "test", "rules", str(file)], capture_output=True, text=True, check=False)


@pytest.mark.long
@pytest.mark.parametrize("every", [15, 30, 60])
@pytest.mark.parametrize("name", WEEK)
def test_only_the_expected_alerts_fire_and_in_time(name: str, every: int, tmp_path: Path) -> None:
    found = promtool(tmp_path, played(WEEK[name], every))
    assert found.returncode == 0, (found.stdout + found.stderr)[:5_000]


@pytest.mark.long
@pytest.mark.parametrize(("samples", "hour"), [("0x400", 26), ("0x24 7200x3 0x400", 28)], ids=["never", "restarted"])
def test_a_backup_is_missed_after_26_hours(tmp_path: Path, samples: str, hour: int) -> None:
    fires = 'count(ALERTS{alertstate="firing", alertname="GossipBackupMissing"})'
    looks = [
        {"expr": fires, "eval_time": f"{hour}h", "exp_samples": []},
        {"expr": fires, "eval_time": f"{hour}h15m", "exp_samples": [{"labels": "{}", "value": 1}]},
    ]
    series = [{"series": 'gossip_last_backup_timestamp_seconds{job="gossip", instance="a"}', "values": samples}]
    found = promtool(tmp_path, {"interval": "5m", "input_series": series, "promql_expr_test": looks}, every="5m")
    assert found.returncode == 0, found.stdout + found.stderr


def test_nodes_are_missed_of_which_no_series_is_left(tmp_path: Path) -> None:
    fires = 'count(ALERTS{alertstate="firing", alertname="GossipClusterDown"})'
    look = {"expr": fires, "eval_time": "150s", "exp_samples": [{"labels": "{}", "value": 1}]}
    found = promtool(tmp_path, {"interval": "15s", "input_series": [], "promql_expr_test": [look]})
    assert found.returncode == 0, found.stdout + found.stderr


@pytest.mark.long
def test_alerts_name_the_node_and_its_address(tmp_path: Path) -> None:
    expected = {(alert, text) for event in WEEK.values() for alert, (_, text) in event.alerts.items()}
    tests = [
        {
            "interval": f"{TICK}s",
            "input_series": list(scraped(event, 15)),
            # None is expected, so promtool fails, and prints what there is.
            "alert_rule_test": [
                {"eval_time": f"{BEGIN + latest}s", "alertname": alert, "exp_alerts": []}
                for alert, (latest, _) in event.alerts.items()
            ],
        }
        for event in WEEK.values()
        if event.alerts
    ]
    printed = promtool(tmp_path, *tests)
    said = re.findall(r'alertname="(\w+)".*?summary="(.*?)"}', printed.stdout + printed.stderr, re.DOTALL)
    assert expected <= set(said)


def test_each_alert_is_played_and_has_a_section_in_the_runbook() -> None:
    rules = yaml.safe_load(RULES.read_text())["groups"][0]["rules"]
    sections = set(re.findall(r"^### (Gossip\w+)$", RUNBOOK.read_text(), re.MULTILINE))
    tested = {"GossipBackupMissing", *(alert for event in WEEK.values() for alert in event.alerts)}
    assert {rule["alert"] for rule in rules} == tested == sections
    critical = {rule["alert"] for rule in rules if rule["labels"]["severity"] == "critical"}
    assert critical == {
        "GossipClusterDown",
        "GossipNodesDown",
        "GossipClusterSplit",
        "GossipVotersDown",
        "GossipDiskFailing",
        "GossipCertificateExpires",  # on its last day
    }
    assert all(rule["annotations"]["runbook_url"].endswith(f"#{rule['alert'].lower()}") for rule in rules)
