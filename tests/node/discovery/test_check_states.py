"""How the results of a check become its state, and when other nodes learn of that."""

import math

from gossip_grpc.node.discovery.check_plans import CheckPlan
from gossip_grpc.node.discovery.checks import CheckState
from gossip_grpc.node.discovery.folding import CRITICAL, NO_RESULT, PASSING, WARNING
from gossip_grpc.node.discovery.pacing import PacedResult
from gossip_grpc.node.discovery.probes import Result

STATUSES = {"+": PASSING, "?": WARNING, "-": CRITICAL}


def play(results, *, trusts_first_success=True, **thresholds):
    state, letters = CheckState(CheckPlan(None, **thresholds), trusts_first_success=trusts_first_success), ""
    for letter in results:
        state.record_result(Result(STATUSES[letter]))
        letters += next(name for name, status in STATUSES.items() if status == state.status)
    return letters


def test_the_state_changes_only_after_consecutive_results():
    assert play("+--+---+-++", failures=3, successes=2) == "++++++----+"


def test_the_first_result_decides_and_a_program_that_starts_needs_one_success():
    assert play("--+-", failures=3, successes=2) == "--++"
    assert play("--++", failures=3, successes=2, trusts_first_success=False) == "---+"


def test_a_warning_counts_as_a_success_and_failures_may_warn_first():
    assert play("+?+", failures=3) == "+?+"
    assert play("+----?+", failures=4, failures_before_warning=2, successes=2) == "++??--+"


def report(paced, status, now, output=""):
    paced.last = Result(status, output)
    return paced.try_publish(now)


def test_a_failure_is_published_at_once_and_a_recovery_once_a_second():
    paced = PacedResult(Result(NO_RESULT))
    assert [report(paced, status, 0.0) for status in (CRITICAL, PASSING, WARNING, CRITICAL)] == [True] * 4
    assert (report(paced, PASSING, 0.5), paced.due_at(), paced.try_publish(1.0)) == (False, 1.0, True)
    assert (report(paced, PASSING, 9.0, "12 ms"), paced.published.output, paced.due_at()) == (False, "", math.inf)


def test_an_output_alone_is_published_once_a_minute_and_shortened():
    paced = PacedResult(Result(CRITICAL, "HTTP status 502"))
    assert (report(paced, CRITICAL, 0.0, "x" * 4_000), len(paced.published.output)) == (True, 500)
    assert 60 <= sum(report(paced, CRITICAL, second, f"error at {second}") for second in range(3_600)) < 70
