"""Repeats a health check, and derives its state from the results."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable

from gossip_grpc.gen.gossip.v1.discovery_pb2 import CheckStatus
from gossip_grpc.node.discovery.check_plans import CheckPlan
from gossip_grpc.node.discovery.folding import CRITICAL, NO_RESULT, PASSING, WARNING
from gossip_grpc.node.discovery.probes import MAX_OUTPUT_LENGTH, CheckFailed, Result

STARTUP_CHECK_INTERVAL = 0.25
"""Initial seconds between checks of a starting instance, so that it gets requests soon. The interval grows by a quarter
of the instance's age.
"""

MAX_CHECKS_PER_SECOND = 500
"""Each check takes 0.3 to 2 ms of CPU time. Checks beyond this rate are delayed."""


class CheckState:
    """The state of a check, which changes only when several consecutive results disagree with it.

    Args:
        status: the state before the first result. Without one, the first result decides alone.
        trusts_first_success: whether one success is enough for an instance that has never had one.

    Attributes:
        is_starting: whether the check is critical and has never succeeded. It then runs more often.
    """

    def __init__(
        self, plan: CheckPlan, status: CheckStatus.ValueType = NO_RESULT, *, trusts_first_success: bool = True
    ) -> None:
        self.status = status
        self.is_starting = status in (NO_RESULT, CRITICAL) and (trusts_first_success or plan.successes == 1)
        self._plan = plan
        self._successes = self._failures = 0

    def record_result(self, result: Result) -> Result | None:
        """Return the check's new state with its output; None if the result has not reached a threshold."""
        plan, is_success = self._plan, result.status != CRITICAL
        self._successes, self._failures = (self._successes + 1, 0) if is_success else (0, self._failures + 1)
        if is_success:
            is_decided = self.status != CRITICAL or self.is_starting or self._successes >= plan.successes
            self.is_starting = False
        else:
            is_decided = self.status in (NO_RESULT, CRITICAL) or self._failures >= plan.failures
            if (
                not is_decided
                and self.status in (PASSING, WARNING)
                and 0 < plan.failures_before_warning <= self._failures
            ):
                is_decided, result = True, result._replace(status=WARNING)
        if not is_decided:
            return None
        self.status = result.status
        return result


class CheckRateLimiter:
    """Spreads the checks of one node over time."""

    def __init__(self) -> None:
        self._next = 0.0

    def reserve_slot(self, weight: int = 1) -> float:
        """Reserve the next slot, and return the seconds until it starts."""
        now = time.monotonic()
        self._next = max(self._next, now) + weight / MAX_CHECKS_PER_SECOND
        return self._next - now


async def run_checks(
    plan: CheckPlan,
    probe: Callable[[], Awaitable[Result]],
    state: CheckState,
    report: Callable[[Result], None],
    limiter: CheckRateLimiter,
    failed: Callable[[Exception], None],
) -> None:
    """Run a check until cancelled. Call `report` with each result that counts, and `failed` on an unexpected error."""
    started_at = time.monotonic()
    while True:
        await asyncio.sleep(limiter.reserve_slot(plan.weight))
        try:
            async with asyncio.timeout(plan.timeout):
                result = await probe()
        except TimeoutError:
            result = Result(CRITICAL, f"no answer within {plan.timeout:g} s")
        except CheckFailed as error:
            result = Result(CRITICAL, str(error))
        except Exception as error:  # noqa: BLE001 - any error counts as a failed check
            failed(error)
            result = Result(CRITICAL, f"{type(error).__name__}: {error}")
        if (decided := state.record_result(Result(result.status, result.output[:MAX_OUTPUT_LENGTH]))) is not None:
            report(decided)
        delay = plan.interval
        if state.is_starting:
            delay = min(delay, STARTUP_CHECK_INTERVAL + (time.monotonic() - started_at) / 4)
        await asyncio.sleep(delay * random.uniform(0.9, 1.1))  # noqa: S311 - jitter spreads checks that started together
