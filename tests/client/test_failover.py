"""Address selection, failover order and backoff, tested in virtual time without a network."""

from contextlib import suppress

import grpc
import pytest
from google.protobuf.message import Message
from grpc_health.v1.health_pb2 import HealthCheckResponse

from gossip_grpc.client import Attempt, GossipError, InvalidArgumentError, UnavailableError
from gossip_grpc.client.transport.breaker import CircuitBreaker
from gossip_grpc.client.transport.failover import (
    AVOID_BACKOFF,
    PROBE_TIMEOUT,
    REJECTED_BACKOFF,
    RETRY_BACKOFF,
    Attempts,
    NextStep,
    Targets,
)
from gossip_grpc.client.transport.failures import Failure, Obstacle, failure_of, unreachable_failure
from gossip_grpc.client.transport.probes import read_health
from gossip_grpc.client.transport.retries import RULES, FailureClass, classify_reason, is_idempotent, is_write
from gossip_grpc.errors import Reason
from gossip_grpc.gen.gossip.v1 import cluster_pb2, common_pb2, counter_pb2, event_pb2, kv_pb2, set_pb2
from tests.client.fake_node import SERVICES

READ = kv_pb2.KeyValueServiceGetRequest(key="k")
WRITE = kv_pb2.KeyValueServicePutRequest(key="k")
NAMED = counter_pb2.CounterServiceAddRequest(key="c", amount=1, request_id="once")


def refused() -> Failure:
    return unreachable_failure("x", "connection refused")


class World:
    """Targets in virtual time."""

    def __init__(self, *addresses: str) -> None:
        self.now = 100.0
        self.targets = Targets(addresses, clock=lambda: self.now)

    def attempts(self, request: Message = READ, **more: float | bool) -> Attempts:
        return Attempts(self.targets, request, **{"timeout": 5.0, **more})  # type: ignore[arg-type]

    def answer(self, *, at: str = "") -> str:
        """Make one call that succeeds at address `at`, or else at the first one.

        Returns the addresses tried, in order.
        """
        attempts, asked = self.attempts(), ""
        while True:
            step = attempts.next_step()
            if step.target is None:
                self.now += step.timeout
                continue
            asked += step.target.address
            if not at or step.target.address == at:
                attempts.on_success(step.target)
                return asked
            attempts.on_failure(step.target, refused())


def failure(effect: FailureClass, reason: str | None = None, retry_after: float | None = None) -> Failure:
    return Failure(UnavailableError("the node's words", reason=reason), effect, "no luck", retry_after)


def asked(step: NextStep) -> str:
    assert step.target is not None, step
    return step.target.address


# Address selection


def test_calls_stay_with_one_node() -> None:
    world = World("a", "b", "c")
    assert [world.answer() for _ in range(3)] == ["a", "a", "a"]


def test_after_a_failure_calls_go_to_the_next_node_and_stay_there() -> None:
    world = World("a", "b", "c")
    assert world.answer(at="b") == "ab"
    world.now += 1000
    assert world.answer() == "b"  # although the backoff of "a" has expired


def test_a_failed_address_is_avoided_for_a_while() -> None:
    world = World("a", "b")
    assert world.answer(at="b") == "ab"
    assert world.answer(at="a") == "ba"  # the failed address is tried as a last resort
    assert world.answer(at="b") == "ab"


def test_a_failed_address_is_avoided_for_twice_as_long_each_time_up_to_a_limit() -> None:
    world = World("a", "b")
    [first, _] = world.targets.in_preferred_order()
    found = []
    for _ in range(8):
        world.targets.report_failure(first)
        found.append(first.avoided_until - world.now)
        world.now = first.avoided_until + 1
    for number, period in enumerate(found):
        assert period == pytest.approx(min(AVOID_BACKOFF.initial * 2**number, AVOID_BACKOFF.maximum), rel=0.25)
    assert len(set(found)) == len(found)  # jitter
    world.targets.report_success(first)
    world.targets.report_failure(first)
    assert first.avoided_until - world.now < AVOID_BACKOFF.initial * 1.3


@pytest.mark.parametrize(("has_served", "waits"), [(True, True), (True, False), (False, True)])
def test_a_call_waits_for_a_restart_only_if_asked_and_a_node_has_served(has_served: bool, waits: bool) -> None:
    world = World("a")
    breaker = CircuitBreaker(lambda: None, lambda: world.now)
    if has_served:
        world.attempts(breaker=breaker).on_success(world.targets.current)
    attempts = world.attempts(breaker=breaker, waits_for_restart=waits)
    with suppress(UnavailableError):
        while True:
            if (step := attempts.next_step()).target is None:
                world.now += step.timeout
            else:
                attempts.on_failure(step.target, refused())
    assert (world.now > 103.9) is (has_served and waits)
    assert breaker.problem is not None


def test_many_calls_that_fail_together_count_as_one_failure() -> None:
    world = World("a", "b")
    [first, _] = world.targets.in_preferred_order()
    for _ in range(50):
        world.targets.report_failure(first)
    assert first.avoided_until - world.now < AVOID_BACKOFF.initial * 1.3


def test_if_all_addresses_are_avoided_the_one_that_expires_first_is_tried() -> None:
    world = World("a", "b")
    first, second = world.targets.in_preferred_order()
    world.targets.report_failure(first)
    world.now += 0.5
    world.targets.report_failure(second)
    assert asked(world.attempts().next_step()) == "a"


def test_shuffled_clients_start_at_any_address() -> None:
    begun = {Targets("abc", shuffle=True).current.address for _ in range(100)}
    assert begun == {"a", "b", "c"}


# Retries and failover


def test_a_call_tries_all_addresses_with_backoff_until_its_deadline() -> None:
    world = World("a", "b")
    attempts, seen, pauses = world.attempts(), "", []

    def go_on() -> str:
        step = attempts.next_step()
        if step.target is None:
            pauses.append(step.timeout)
            world.now += step.timeout
            return "-"
        attempts.on_failure(step.target, refused())
        return asked(step)

    with pytest.raises(UnavailableError) as caught:  # noqa: PT012 - whichever of many steps it is
        while True:
            seen += go_on()
    assert [sorted(one) for one in seen.split("-")[:3]] == [["a", "b"]] * 3
    assert all(later > 0 for later in pauses)
    assert pauses[0] <= RETRY_BACKOFF.initial < max(pauses) <= 1.0
    assert 104 < world.now <= 105
    assert len(caught.value.attempts) == len(seen.replace("-", ""))
    assert caught.value.attempts[:2] == (Attempt("a", "connection refused"), Attempt("b", "connection refused"))
    count = len(caught.value.attempts)
    assert str(caught.value) == f"all attempts failed: a, b: connection refused ({count} times)"


def test_with_one_address_a_refused_connection_fails_immediately() -> None:
    world = World("a")
    attempts = world.attempts()
    [target] = world.targets.in_preferred_order()
    assert attempts.next_step() == NextStep(target, 5.0)  # the whole timeout, and no health check first
    attempts.on_failure(target, refused())
    with pytest.raises(UnavailableError, match=r"^cannot reach x: connection refused$"):
        attempts.next_step()


def test_with_one_address_a_call_waits_for_a_node_that_has_responded_before() -> None:
    world = World("a")
    world.answer()
    attempts = world.attempts()
    while world.now < 102:  # it restarts
        step = attempts.next_step()
        if step.target is None:
            world.now += step.timeout
        else:
            attempts.on_failure(step.target, refused())
    assert any(asked(step) == "a" for step in [attempts.next_step(), attempts.next_step()] if step.target)


@pytest.mark.parametrize("addresses", ["a", "ab"])
def test_a_stream_with_an_infinite_timeout_never_gives_up(addresses: str) -> None:
    world = World(*addresses)
    attempts = world.attempts(timeout=float("inf"), patient=True)
    while world.now < 3600.0:
        step = attempts.next_step()
        if step.target is None:
            world.now += step.timeout
        else:
            attempts.on_failure(step.target, refused())


def test_a_rejected_stream_backs_off_exponentially() -> None:
    world = World("a", "b")
    attempts = world.attempts(timeout=float("inf"), patient=True)
    pauses: list[float] = []
    while len(pauses) < 12:
        step = attempts.next_step()
        if step.target is None:
            pauses.append(step.timeout)
            world.now += step.timeout
        else:
            attempts.on_failure(step.target, failure(FailureClass.NOT_YET, "UNAUTHENTICATED"))
    assert pauses[0] <= RETRY_BACKOFF.initial
    assert REJECTED_BACKOFF / 2 <= pauses[-1] <= REJECTED_BACKOFF


def test_a_node_is_not_retried_before_its_retry_delay() -> None:
    world = World("a")
    attempts = world.attempts(WRITE)
    [target] = world.targets.in_preferred_order()
    attempts.next_step()
    attempts.on_failure(target, failure(FailureClass.LATER, "NOT_READY", 1.5))
    step = attempts.next_step()
    assert step.target is None
    assert step.timeout == pytest.approx(1.5)
    world.now += 1.5
    assert attempts.next_step().target is target


def test_a_retry_delay_beyond_the_deadline_fails_the_call_immediately() -> None:
    world = World("a")
    attempts = world.attempts()
    attempts.next_step()
    attempts.on_failure(world.targets.current, failure(FailureClass.LATER, "NOT_READY", 5.0))
    with pytest.raises(UnavailableError):
        attempts.next_step()


def test_other_nodes_are_tried_during_the_retry_delay_of_one() -> None:
    world = World("a", "b")
    attempts = world.attempts(WRITE)
    first, second = world.targets.in_preferred_order()
    assert attempts.next_step().target is first
    attempts.on_failure(first, failure(FailureClass.LATER, "NOT_READY", 1.0))
    assert attempts.next_step().target is second
    attempts.on_failure(second, failure(FailureClass.LATER, "STOPPING", 3.0))
    assert attempts.next_step().timeout == pytest.approx(1.0)
    world.now += 1.0
    assert attempts.next_step().target is first


def test_a_node_that_reported_session_behind_is_not_retried() -> None:
    world = World("a", "b")
    attempts = world.attempts(WRITE)
    first, second = world.targets.in_preferred_order()
    for target in (first, second):
        assert attempts.next_step().target is target
        attempts.on_failure(target, failure(FailureClass.ELSEWHERE, "SESSION_BEHIND"))
    with pytest.raises(UnavailableError) as caught:
        attempts.next_step()
    assert caught.value.reason == "SESSION_BEHIND"
    assert str(caught.value).endswith("; nothing was written")


def test_a_read_reserves_half_of_its_timeout_for_other_nodes_and_a_write_none() -> None:
    world = World("a", "b")
    for target in world.targets.in_preferred_order():
        target.trusted = True
    assert world.attempts(READ).next_step().timeout == 2.5
    assert world.attempts(NAMED).next_step().timeout == 2.5
    assert world.attempts(WRITE).next_step().timeout == 5.0
    assert world.attempts(READ, retries=False).next_step().timeout == 5.0


def test_an_untried_address_gets_a_health_check_first() -> None:
    world = World("a", "b")
    step = world.attempts(WRITE).next_step()
    assert (0 < step.probe <= PROBE_TIMEOUT, step.must_serve) == (True, True)
    world.answer()
    assert world.attempts(WRITE).next_step().probe == 0
    world.targets.require_probe(world.targets.current)
    assert world.attempts(WRITE).next_step().probe > 0


def test_the_second_pass_accepts_any_health_response() -> None:
    world = World("a", "b")
    attempts = world.attempts(READ)
    for target in world.targets.in_preferred_order():
        assert attempts.next_step().must_serve
        attempts.on_failure(target, refused())
    world.now += attempts.next_step().timeout
    assert not attempts.next_step().must_serve


# Which calls are retried


@pytest.mark.parametrize("request_", [READ, NAMED], ids=["a read", "an addition with a request_id"])
def test_idempotent_calls_are_retried_after_an_unknown_outcome(request_: Message) -> None:
    world = World("a", "b")
    attempts = world.attempts(request_)
    first, second = world.targets.in_preferred_order()
    attempts.next_step()
    attempts.on_failure(first, failure(FailureClass.UNKNOWN))
    assert attempts.next_step().target is second


UNNAMED = counter_pb2.CounterServiceAddRequest(key="c", amount=1)


@pytest.mark.parametrize("request_", [WRITE, UNNAMED], ids=["a put", "an addition without a request_id"])
def test_other_writes_are_not_retried_after_an_unknown_outcome_and_the_error_reports_it(request_: Message) -> None:
    world = World("a", "b")
    attempts = world.attempts(request_)
    attempts.next_step()
    with pytest.raises(UnavailableError, match=r"^the node's words; the write may have taken effect$") as caught:
        attempts.on_failure(world.targets.current, failure(FailureClass.UNKNOWN))
    assert caught.value.may_have_taken_effect
    assert caught.value.attempts == (Attempt("a", "no luck"),)


def test_an_unknown_outcome_is_remembered_through_the_attempts_that_follow() -> None:
    world = World("a", "b")
    attempts = world.attempts(NAMED)
    first, second = world.targets.in_preferred_order()
    attempts.next_step()
    attempts.on_failure(first, failure(FailureClass.UNKNOWN))
    attempts.next_step()
    with pytest.raises(GossipError, match=r"; the write may have taken effect$") as caught:
        attempts.on_failure(second, failure(FailureClass.REFUSED, "INVALID_ARGUMENT"))
    assert caught.value.may_have_taken_effect


def test_a_failed_read_is_never_reported_as_possibly_applied() -> None:
    world = World("a", "b")
    attempts = world.attempts(READ, retries=False)
    attempts.next_step()
    with pytest.raises(UnavailableError, match=r"^the node's words$") as caught:
        attempts.on_failure(world.targets.current, failure(FailureClass.UNKNOWN))
    assert not caught.value.may_have_taken_effect


@pytest.mark.parametrize("effect", [FailureClass.REFUSED, FailureClass.STANDS])
def test_an_error_that_every_node_would_give_is_not_retried(effect: FailureClass) -> None:
    world = World("a", "b")
    attempts = world.attempts(WRITE)
    attempts.next_step()
    with pytest.raises(UnavailableError, match=r"^the node's words$") as caught:
        attempts.on_failure(world.targets.current, failure(effect, "RECORD_LIMIT"))
    assert caught.value.may_have_taken_effect is (effect is FailureClass.STANDS)
    assert world.answer() == "a"  # the node is not marked as failed


def test_the_final_error_prefers_a_reason_from_a_node() -> None:
    world = World("a", "b")
    attempts = world.attempts(READ)
    first, second = world.targets.in_preferred_order()
    attempts.next_step()
    attempts.on_failure(first, failure(FailureClass.LATER, "STOPPING", 10.0))
    attempts.next_step()
    attempts.on_failure(second, refused())
    world.now += 4.99
    with pytest.raises(UnavailableError) as caught:
        attempts.next_step()
    assert caught.value.reason == "STOPPING"
    assert str(caught.value) == "all attempts failed: a: no luck; b: connection refused"


@pytest.mark.parametrize(
    "request_", [cluster_pb2.ClusterServiceLeaveRequest(), cluster_pb2.ClusterServiceSetTagsRequest()]
)
def test_a_node_local_call_requires_a_single_address(request_: Message) -> None:
    assert World("a").attempts(request_).next_step().target is not None
    with pytest.raises(InvalidArgumentError, match="address must be a single address"):
        World("a", "b").attempts(request_)


# Classification of methods and errors


def test_every_rpc_has_a_retry_rule() -> None:
    names = {method.input_type.full_name for service in SERVICES for method in service.methods}
    assert {request.DESCRIPTOR.full_name for request in RULES} == names
    assert common_pb2.RETRY_UNSPECIFIED not in RULES.values()


def test_a_request_id_makes_a_call_idempotent() -> None:
    for request, rule in RULES.items():
        assert (rule == common_pb2.RETRY_WITH_REQUEST_ID) == ("request_id" in request.DESCRIPTOR.fields_by_name)
    assert not is_idempotent(event_pb2.EventServicePublishRequest())
    assert is_idempotent(event_pb2.EventServicePublishRequest(request_id="x"))
    assert not is_idempotent(set_pb2.SetServiceAddRequest())


def test_only_calls_that_read_are_free_of_effects() -> None:
    reads = {request.DESCRIPTOR.name for request in RULES if not is_write(request())}
    verbs = (
        "Get",
        "List",
        "Watch",
        "Subscribe",
        "Resolve",
        "Explain",
        "Ping",
        "Backup",
        "Diagnose",
        "Wait",
        "Contains",
    )
    assert all(any(verb in name for verb in verbs) for name in reads)


@pytest.mark.parametrize(
    ("reason", "effect"),
    [
        (Reason.NOT_READY, FailureClass.LATER),
        (Reason.STOPPING, FailureClass.LATER),
        (Reason.SESSION_BEHIND, FailureClass.ELSEWHERE),
        (Reason.WATCH_LIMIT, FailureClass.ELSEWHERE),
        (Reason.NOT_IMPLEMENTED, FailureClass.ELSEWHERE),
        (Reason.FOREIGN_CLUSTER, FailureClass.ELSEWHERE),
        (Reason.NOT_ON_DISK, FailureClass.STANDS),
        (Reason.UNAUTHENTICATED, FailureClass.NOT_YET),
        (Reason.INVALID_ARGUMENT, FailureClass.REFUSED),
        ("OF_A_LATER_VERSION", FailureClass.REFUSED),
    ],
)
def test_each_reason_has_the_right_failure_class(reason: str, effect: FailureClass) -> None:
    assert classify_reason(reason, written=0, retry_after=None) is effect


def test_any_error_with_a_retry_delay_is_retryable() -> None:
    assert classify_reason("OF_A_LATER_VERSION", written=0, retry_after=1.0) is FailureClass.LATER


def test_a_partly_written_upload_is_not_retried() -> None:
    assert classify_reason(Reason.STOPPING, written=1_000, retry_after=1.0) is FailureClass.STANDS


class Failed:
    """A call that failed without an error reason from a node."""

    def __init__(self, code: grpc.StatusCode, details: str) -> None:
        self._code, self._details = code, details

    def code(self) -> grpc.StatusCode:
        return self._code

    def details(self) -> str:
        return self._details

    def trailing_metadata(self) -> None:
        return None


@pytest.mark.parametrize(
    ("code", "details", "effect"),
    [
        (
            "UNAVAILABLE",
            "failed to connect to all addresses; last error: UNKNOWN: Failed to connect to remote host: Timeout (110)",
            FailureClass.UNREACHABLE,
        ),
        ("UNAVAILABLE", "failed to connect to all addresses; last error: FD Shutdown", FailureClass.UNREACHABLE),
        ("UNAVAILABLE", "DNS resolution failed for a:1: no such host", FailureClass.UNREACHABLE),
        ("UNAVAILABLE", "Socket closed", FailureClass.UNKNOWN),
        ("UNAVAILABLE", "recvmsg:Connection reset by peer", FailureClass.UNKNOWN),
        ("CANCELLED", "", FailureClass.UNKNOWN),
        ("CANCELLED", "CANCELLED", FailureClass.LATER),  # the server stopped before it had begun the call
        ("DEADLINE_EXCEEDED", "Deadline Exceeded", FailureClass.UNKNOWN),
        ("UNAVAILABLE", "Received RST_STREAM with error code 7", FailureClass.LATER),
        ("UNIMPLEMENTED", "Method not found!", FailureClass.ELSEWHERE),
        ("INTERNAL", "Received RST_STREAM with error code 2", FailureClass.UNKNOWN),
        ("UNKNOWN", "Stream removed", FailureClass.UNKNOWN),
        ("FAILED_PRECONDITION", "it may be NOT_ON_DISK, with the reason lost", FailureClass.UNKNOWN),
        ("RESOURCE_EXHAUSTED", "Received message larger than max (1 vs. 2)", FailureClass.REFUSED),
    ],
)
def test_without_a_reason_only_calls_that_never_started_count_as_not_executed(
    code: str, details: str, effect: FailureClass
) -> None:
    call: grpc.Call = Failed(grpc.StatusCode[code], details)  # type: ignore[assignment]
    assert failure_of(call, address="a:1", timeout=1.0).effect is effect


def test_a_write_that_times_out_says_only_once_that_it_may_have_taken_effect() -> None:
    call: grpc.Call = Failed(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")  # type: ignore[assignment]
    attempts = World("a").attempts(WRITE)
    target = attempts.next_step().target
    assert target is not None
    with pytest.raises(GossipError) as caught:
        attempts.on_failure(target, failure_of(call, address="a:1", timeout=1.0))
    assert str(caught.value).count("taken effect") == 1


@pytest.mark.parametrize("is_starting", [False, True])
def test_a_node_that_is_not_serving_yet_counts_as_found(is_starting: bool) -> None:
    response = HealthCheckResponse(status=HealthCheckResponse.NOT_SERVING)
    attempts = World("a", "b").attempts()
    target, failed = attempts.next_step().target, read_health("a", response, {}) if is_starting else refused()
    assert target is not None
    assert failed is not None
    attempts.on_failure(target, failed)
    assert attempts.has_found_no_node() is not is_starting


@pytest.mark.parametrize(
    ("details", "obstacle"),
    [
        ("errors resolving box.local:7947: [field:hostname lookup error]", Obstacle.UNRESOLVED),
        ("Failed to connect to remote host: connect: Connection refused (111)", Obstacle.REFUSED),
        ("Failed to connect to remote host: connect: No route to host (113)", None),
    ],
)
def test_a_connection_failure_names_its_obstacle(details: str, obstacle: Obstacle | None) -> None:
    call: grpc.Call = Failed(grpc.StatusCode.UNAVAILABLE, details)  # type: ignore[assignment]
    assert failure_of(call, address="a:1", timeout=1.0).obstacle is obstacle
