"""The table of member statuses, row by row."""

import pytest

from gossip_grpc.core.members.status import Evidence, MemberState, derive_status

TIMEOUT_AT = 10.0


@pytest.mark.parametrize(
    ("evidence", "before_timeout", "at_timeout"),
    [
        (Evidence(has_left=True, accusers=2, witnesses=2), "LEFT", "LEFT"),
        (Evidence(), "ALIVE", "ALIVE"),
        (Evidence(was_dead=True), "ALIVE", "ALIVE"),
        (Evidence(is_unverified=True), "SUSPECT", "SUSPECT"),
        (Evidence(accusers=1, was_dead=True), "DEAD", "DEAD"),
        (Evidence(accusers=2, witnesses=2), "DEAD", "DEAD"),
        (Evidence(is_cut_off=True, witnesses=2), "DEAD", "DEAD"),
        (Evidence(accusers=2, witnesses=1), "SUSPECT", "DEAD"),
        (Evidence(accusers=1, has_sole_monitor=True), "SUSPECT", "DEAD"),
        (Evidence(is_cut_off=True, witnesses=1), "SUSPECT", "DEAD"),
        (Evidence(accusers=1, witnesses=1), "SUSPECT", "SUSPECT"),
    ],
)
def test_the_status_follows_from_the_evidence(evidence: Evidence, before_timeout: str, at_timeout: str) -> None:
    evidence = evidence._replace(timeout_at=TIMEOUT_AT)
    assert derive_status(evidence, TIMEOUT_AT - 0.001) is MemberState(before_timeout)
    assert derive_status(evidence, TIMEOUT_AT) is MemberState(at_timeout)
