"""The harness finds no difference between two clusters of real Consul, and finds each one that is planted."""

import re
import shutil
import signal
from collections.abc import Iterable, Iterator
from itertools import count, islice

import pytest

from tests.consul.agents import Cluster, Request, Response, plan_consul
from tests.consul.sequences.conftest import SHORT_RUN
from tests.consul.sequences.playing import Failure, Player
from tests.consul.sequences.steps import draw_sequence
from tests.consul.sequences.targets import Targets

REWRITES = {
    "a warning passes": ("check/warn/", "check/pass/"),
    "old checks stay": (r"\?replace-existing-checks", ""),
    "maintenance loses its reason": ("&reason=disk", ""),
    "an external node is always updated": ('"SkipNodeUpdate": true', '"SkipNodeUpdate": false'),
    "a filter is ignored": (r"\?filter=.*", ""),
    "a probe lacks its header": ("X-Probe", "X-Other"),
    "a condition is ignored": (r"\?cas=\d+", ""),
    "a session keeps its keys": (r'("session .", "LockDelay": "0s"), "Behavior": "delete"', r"\1"),
    "a transaction changes a value": ('"Value": "Mg=="', '"Value": "MQ=="'),
}
"""Each fault changes the path or the body of the requests to the second cluster."""


@pytest.fixture(scope="module")
def twin(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with plan_consul(tmp_path_factory.mktemp("twin")).run() as cluster:
        yield cluster


@pytest.fixture
def impatient(consul: Cluster, twin: Cluster, targets: Targets) -> Player:
    return Player(consul, twin, targets, timeout=5)


def plant_rewrite(patch: pytest.MonkeyPatch, cluster: Cluster, pattern: str, replacement: str) -> None:
    send = cluster.send

    def rewrite(member: str, requests: Iterable[Request]) -> list[Response]:
        return send(member, [Request(*(re.sub(pattern, replacement, part) for part in one)) for one in requests])

    patch.setattr(cluster, "send", rewrite)


def find_failure(player: Player, trigger: str) -> tuple[int, Failure]:
    """Play the first sequences that have a step with this pattern, until one fails."""
    seeds = (seed for seed in count() if any(re.search(trigger, str(step)) for step in draw_sequence(seed)))
    for seed in islice(seeds, 12):
        if failure := player.play(draw_sequence(seed)):
            assert any(re.search(trigger, str(step)) for step in failure.steps), failure.describe(seed)
            return seed, failure
    pytest.fail("the planted fault was not found")


def test_the_short_run_has_every_kind_of_step():
    text = "\n".join(str(step) for seed in SHORT_RUN for step in draw_sequence(seed))
    kinds = """service/register.*Checks replace-existing service/deregister check/register check/deregister check/warn
        check/update service/maintenance agent/maintenance catalog/register catalog/deregister filter= cas= acquire txn
        session/destroy "HTTP" "TCP" Switch.*http Switch.*tcp ExpireCheck ExpireSession Restart.*n0 Restart.*n1
        SIGTERM SIGKILL"""
    assert [kind for kind in kinds.split() if not re.search(kind, text)] == []


def test_consul_responds_to_a_sequence_as_consul_does(consul: Cluster, twin: Cluster, targets: Targets, seed: int):
    if report := Player(consul, twin, targets).check(seed):
        pytest.fail(report, pytrace=False)


@pytest.mark.parametrize("fault", REWRITES)
def test_a_changed_request_is_found(impatient: Player, twin: Cluster, monkeypatch: pytest.MonkeyPatch, fault: str):
    plant_rewrite(monkeypatch, twin, *REWRITES[fault])
    find_failure(impatient, REWRITES[fault][0].replace(r"\d+", ""))


def test_a_ttl_that_ends_early_is_found(impatient: Player, twin: Cluster, monkeypatch: pytest.MonkeyPatch):
    plant_rewrite(monkeypatch, twin, '"TTL": "1s"}', '"TTL": "200ms"}')
    _, failure = find_failure(impatient, "ExpireCheck")
    assert failure.differences[0].ours == "expired early"


def test_a_restart_that_loses_heartbeats_is_found(impatient: Player, twin: Cluster, monkeypatch: pytest.MonkeyPatch):
    restart = twin.restart

    def forget(member: str, stop: signal.Signals) -> None:
        shutil.rmtree(twin.folder / member / "checks" / "state", ignore_errors=True)
        restart(member, stop)

    monkeypatch.setattr(twin, "restart", forget)
    find_failure(impatient, "Restart")


def test_an_index_that_never_moves_is_found(impatient: Player, twin: Cluster, monkeypatch: pytest.MonkeyPatch):
    send = twin.send
    monkeypatch.setattr(twin, "send", lambda *given: [one._replace(index_header="1") for one in send(*given)])
    _, failure = find_failure(impatient, "service/register")
    assert {one.ours for one in failure.differences} == {"the same index"}


def test_a_report_has_the_seed_the_shortest_sequence_and_the_difference(
    impatient: Player, twin: Cluster, monkeypatch: pytest.MonkeyPatch
):
    plant_rewrite(monkeypatch, twin, *REWRITES["a warning passes"])
    seed, failure = find_failure(impatient, "check/warn/")
    shortest = impatient.shrink(failure)
    assert len(shortest.steps) == 2 < len(failure.steps)
    report = shortest.describe(seed)
    assert f"--seeds {seed}..{seed}" in report
    assert re.search(r"1\. n.: PUT agent/\w+/register.*\n +2\. n.: PUT agent/check/warn/", report)
    assert 'Status: Consul has "warning", and we have "passing"' in report
