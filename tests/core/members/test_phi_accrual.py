"""The phi accrual detector: only direct evidence counts, and outages do not distort the sampling window."""

import math
import statistics

import mpmath
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.core.members.phi_accrual import (
    MAX_PHI,
    SAMPLING_WINDOW_SIZE,
    DetectorSettings,
    Phase,
    PhiAccrualDetector,
    SamplingWindow,
    phi,
)
from gossip_grpc.core.model.records import Origin
from tests.support.samples import B, C

B2 = Origin("b", 2)
BEAT = 0.5


def watching(*origins: Origin, settings: DetectorSettings | None = None) -> PhiAccrualDetector:
    detector = PhiAccrualDetector(settings or DetectorSettings(heartbeat_interval=0.5, acceptable_pause=1.0))
    detector.set_monitored({origin.node_id: (origin, 1) for origin in origins or (B,)}, 0.0)
    return detector


def beat(now: float) -> tuple[int, int]:
    """The incarnation and number of a heartbeat sent at a time."""
    return 1, int(now * 1000)


def beating(detector: PhiAccrualDetector, until: float, *, since: float = 0.0) -> float:
    """Deliver regular heartbeats from b, and return the time of the last."""
    now = since
    while now + BEAT <= until:
        now += BEAT
        detector.report_alive(B, now, beat(now))
    return now


def learned(detector: PhiAccrualDetector) -> tuple[float, float]:
    intervals = detector.peers["b"].intervals
    return intervals.mean, intervals.deviation(0.0)


def test_only_the_assigned_members_and_generations_are_monitored() -> None:
    detector = watching(B, C)
    assert set(detector.peers) == {"b", "c"}
    kept = detector.peers["b"]
    detector.set_monitored({"b": (B, 1)}, 9.0)
    assert detector.peers == {"b": kept}
    detector.set_monitored({"b": (B2, 1)}, 9.0)
    assert detector.peers["b"].origin == B2
    assert detector.peers["b"].silent_since == 9.0


def test_a_detector_without_members_has_no_deadline() -> None:
    detector = PhiAccrualDetector(DetectorSettings(acceptable_pause=1.0))
    assert detector.deadline() == math.inf
    assert detector.take_overdue(1e9) == []


def test_a_member_with_regular_heartbeats_is_never_suspected() -> None:
    detector = watching()
    for number in range(1, 100):
        assert detector.take_overdue(number * BEAT) == []
        detector.report_alive(B, number * BEAT, beat(number * BEAT))
    assert detector.phi("b", 50.0) < 0.1


def test_a_member_is_pinged_once_a_pause_before_its_phi_crosses_the_threshold() -> None:
    detector = watching()
    last = beating(detector, 60.0)
    due = detector.deadline()
    assert detector.phi("b", due + 1.0 - 0.001) < 8.0 <= detector.phi("b", due + 1.0 + 0.001)
    # Mean and 5.6 floored deviations: phi = 8 is the tail of 5.61 sigma.
    assert due - last == pytest.approx(BEAT + 5.61 * 0.05, abs=0.05)
    assert detector.take_overdue(due - 0.001) == []
    assert detector.take_overdue(due) == ["b"]
    assert detector.peers["b"].phase is Phase.PINGING
    assert detector.take_overdue(due + 10.0) == []
    assert detector.deadline() == math.inf, "or the driver would spin"


@pytest.mark.parametrize("threshold", [1.0, 4.0, 8.0, 16.0, 100.0])
def test_the_deadline_is_a_pause_before_phi_crosses_whatever_the_threshold(threshold: float) -> None:
    detector = watching(settings=DetectorSettings(phi_threshold=threshold, acceptable_pause=1.0))
    due = detector.deadline()
    assert detector.phi("b", due + 1.0 - 1e-6) < threshold <= detector.phi("b", due + 1.0 + 1e-6)


def test_a_member_that_never_sent_a_heartbeat_is_suspected() -> None:
    detector = watching()
    assert 0.5 < detector.deadline() < 1.0
    assert detector.take_overdue(3.0) == ["b"]


def test_other_generations_and_unmonitored_members_are_ignored() -> None:
    detector = watching()
    detector.report_alive(B2, 2.0, beat(2.0))
    detector.report_alive(C, 2.0, beat(2.0))
    assert detector.peers["b"].silent_since == 0.0


@pytest.mark.parametrize("heartbeat", [(1, 5), None], ids=["a heartbeat", "an answer"])
def test_proof_of_liveness_ends_probing_and_reports_an_accusation_to_withdraw(
    heartbeat: tuple[int, int] | None,
) -> None:
    detector = watching()
    for phase in (Phase.LISTENING, Phase.PINGING, Phase.ASKING):
        detector.peers["b"].phase = phase
        assert not detector.report_alive(B, 3.0, heartbeat)
        detector.peers["b"].last_heartbeat_id = (0, 0)
        assert detector.peers["b"].phase is Phase.LISTENING
    detector.peers["b"].phase = Phase.ACCUSING
    assert detector.report_alive(B, 3.0, heartbeat)
    assert detector.deadline() > 3.5


def test_late_heartbeats_are_learned() -> None:
    detector = watching()
    beating(detector, 20.0)
    before = learned(detector)
    detector.report_alive(B, 21.5, beat(21.5))
    assert learned(detector) > before


def test_a_thirty_second_pause_and_then_a_burst_does_not_poison_the_window() -> None:
    detector = watching()
    last = beating(detector, 60.0)
    before = learned(detector)
    for name in detector.take_overdue(last + 5.0):
        detector.peers[name].phase = Phase.ACCUSING
    for late in range(60):
        detector.report_alive(B, last + 30.0 + late / 1000, beat(last + 30.0 + late / 1000))
    assert learned(detector) == before
    beating(detector, last + 60.0, since=last + 30.5)
    assert learned(detector)[0] == pytest.approx(BEAT, rel=0.1)
    assert detector.peers["b"].heartbeat_count == 60 / BEAT + 60 + 59


def test_a_gap_that_probes_bridged_is_no_sample() -> None:
    detector = watching()
    last = beating(detector, 60.0)
    before = learned(detector)
    for second in range(3, 31, 3):  # heartbeats are lost, but probes succeed
        assert detector.take_overdue(last + second) == ["b"]
        detector.report_alive(B, last + second)
    detector.report_alive(B, last + 30.5, beat(last + 30.5))
    assert learned(detector) == before


def test_a_probe_response_between_heartbeats_does_not_change_the_samples() -> None:
    detector = watching()
    last = beating(detector, 20.0)
    before = learned(detector)
    detector.report_alive(B, last + 0.1)
    detector.report_alive(B, last + 1.0, beat(last + 1.0))
    assert learned(detector)[0] > before[0]


def test_a_local_pause_restarts_the_measurement_and_is_not_sampled() -> None:
    detector = watching(B, C)
    beating(detector, 60.0)
    before = learned(detector)
    detector.peers["c"].phase = Phase.ACCUSING
    detector.discount_local_pause(130.0, 60.0)
    assert detector.peers["b"].phase is Phase.LISTENING
    assert detector.peers["c"].phase is Phase.ACCUSING, "what has been said must be withdrawn"
    assert detector.take_overdue(130.5) == []
    detector.report_alive(B, 130.5, beat(130.5))
    assert learned(detector) == before


def test_a_constantly_overloaded_node_eventually_suspects_an_unresponsive_member() -> None:
    detector = watching(B)
    now = 0.0
    while not detector.take_overdue(now):
        now += 1.0
        detector.discount_local_pause(now, 0.5)
    assert 60.0 < now < 180.0


def test_phi_is_finite_for_a_silence_of_any_length() -> None:
    """Through the detector. The formula alone is tested below."""
    detector = watching()
    levels = [detector.phi("b", 10.0**power) for power in range(10)]
    assert levels == sorted(levels)
    assert levels[-1] == MAX_PHI


@pytest.mark.parametrize(
    "replayed", [(1, 2000), (1, 1500), (0, 9000)], ids=["the last", "an older one", "a former life"]
)
def test_a_replayed_heartbeat_does_not_prove_liveness(replayed: tuple[int, int]) -> None:
    detector = watching()
    detector.report_alive(B, 1.5, (1, 1500))
    detector.report_alive(B, 2.0, (1, 2000))
    assert detector.take_overdue(9.0) == ["b"]
    detector.peers["b"].phase = Phase.ACCUSING
    assert not detector.report_alive(B, 10.0, replayed)
    assert (detector.peers["b"].silent_since, detector.peers["b"].phase) == (2.0, Phase.ACCUSING)
    assert detector.report_alive(B, 11.0, (2, 1)), "a later incarnation counts anew"


def test_a_burst_proves_liveness() -> None:
    detector = watching()
    detector.report_alive(B, 1.0, beat(1.0))
    detector.report_alive(B, 1.01, beat(1.01))
    assert (detector.peers["b"].silent_since, detector.peers["b"].heartbeat_count) == (1.01, 2)


# The formula: accurate within the range of a double, and finite, clamped and monotonic beyond it

seconds = st.floats(0.0, 1e9)
deviations = st.floats(1e-6, 1e6)


def reference(elapsed: float, mean: float, deviation: float) -> mpmath.mpf:
    """Phi for exactly these doubles, computed with 400 digits."""
    with mpmath.workdps(400):
        z = (mpmath.mpf(elapsed) - mpmath.mpf(mean)) / mpmath.mpf(deviation)
        return -mpmath.log10(mpmath.erfc(z / mpmath.sqrt(2)) / 2)


@given(st.floats(-30.0, 36.0), st.floats(0.01, 100.0), st.floats(0.001, 10.0))
def test_phi_is_the_logarithm_of_the_normal_tail(z: float, mean: float, deviation: float) -> None:
    # The test is about the tail at z, so computing z from the other arguments must not lose precision.
    elapsed = mean + z * deviation
    if elapsed < 0 or abs(z) < 1e-3:
        return
    expected = float(reference(elapsed, mean, deviation))
    sensitive = 1e-16 * (abs(elapsed) + abs(mean)) / deviation * (abs(z) + 1) * 100
    assert math.isclose(phi(elapsed, mean, deviation), expected, rel_tol=1e-6 + sensitive)


def test_phi_matches_a_high_precision_reference_over_the_range_of_doubles() -> None:
    worst = 0.0
    for step in range(-380, 371, 7):
        z = step / 10
        expected = reference(z, 0.0, 1.0)
        if expected > 2.3e-308:
            worst = max(worst, abs(phi(z, 0.0, 1.0) / float(expected) - 1.0))
    assert worst < 1e-9


@given(seconds, seconds, seconds, deviations)
def test_phi_is_finite_clamped_and_never_falls_as_time_goes_by(
    earlier: float, later: float, mean: float, deviation: float
) -> None:
    earlier, later = sorted((earlier, later))
    assert 0.0 <= phi(earlier, mean, deviation) <= phi(later, mean, deviation) <= MAX_PHI


def test_an_infinite_silence_has_the_maximum_phi() -> None:
    assert phi(1e9, 0.5, 0.1) == MAX_PHI
    assert phi(40.0, 0.0, 1.0) == MAX_PHI


def test_at_the_mean_one_suspicion_in_two_is_wrong() -> None:
    assert math.isclose(phi(2.0, 2.0, 0.1), math.log10(2))


def test_a_new_window_starts_with_the_configured_interval() -> None:
    window = SamplingWindow(0.5, 0.125)
    assert window.mean == 0.5
    assert math.isclose(window.deviation(0.0), 0.125)


@given(st.lists(st.floats(0.0, 1e9) | st.floats(0.0, 1e-6) | st.just(0.5), max_size=3 * SAMPLING_WINDOW_SIZE))
def test_the_window_keeps_mean_and_deviation_of_the_last_intervals(intervals: list[float]) -> None:
    window = SamplingWindow(0.5, 0.125)
    kept = [0.375, 0.625]
    for interval in intervals:
        window.add(interval)
        kept = [*kept, interval][-SAMPLING_WINDOW_SIZE:]
    scale = max(kept)
    assert math.isclose(window.mean, statistics.fmean(kept), rel_tol=1e-9, abs_tol=1e-9 * scale)
    assert math.isclose(window.deviation(0.0), statistics.pstdev(kept), rel_tol=1e-6, abs_tol=1e-6 * scale)


def test_the_deviation_has_a_floor() -> None:
    window = SamplingWindow(0.5, 0.125)
    for _ in range(SAMPLING_WINDOW_SIZE):
        window.add(0.5)
    assert window.deviation(0.1) == 0.1


def test_one_huge_gap_leaves_no_trace_in_the_window() -> None:
    window = SamplingWindow(0.5, 0.125)
    for interval in [1e6, *[0.5] * SAMPLING_WINDOW_SIZE]:
        window.add(interval)
    assert window.mean == 0.5
    assert window.deviation(0.0) < 1e-9
