"""Workers in four languages move money under one lock, while they and real nodes fail. No two holds overlap."""

import asyncio
import faulthandler
import random
import sys
import time

import pytest

from gossip_grpc import Client
from tests.field.lock_bank import LockBank, LoggedHold, build_workers, check_holds
from tests.field.test_bank import FAULTS
from tests.field.voter_site import NAMES, Site


@pytest.mark.parametrize(
    "second", [(2, 1.5, 3), (2, 0, 0.5), (1, 3, 4)], ids=["overlap", "smaller-token", "same-token"]
)
def test_the_checker_rejects_wrong_holds(second):
    first = LoggedHold(1, "go", 1, 2)
    check_holds([LoggedHold(2, "java", 3, 4), first])
    with pytest.raises(AssertionError, match="two holds"):
        check_holds([LoggedHold(second[0], "java", *second[1:]), first])


@pytest.mark.soak
@pytest.mark.parametrize("minutes", [3, 20], ids=["short", "full"])
async def test_no_two_holds_overlap_and_the_total_is_unchanged(network, tmp_path, minutes):
    faulthandler.dump_traceback_later(60 * (minutes + 15), exit=True, file=sys.__stderr__)  # replaces the usual limit
    site, rng = Site(network, tmp_path, {"GOSSIP_INITIAL_VOTERS": ",".join(NAMES)}), random.Random(minutes)
    bank, faults = LockBank(build_workers(tmp_path / "workers"), {"GOSSIP_ADDRESS": site.address}), []
    try:
        await asyncio.gather(*map(site.start, NAMES))
        site.start_load_balancer()
        await asyncio.gather(*map(site.wait_for_vote, NAMES))
        end = time.monotonic() + 60 * minutes
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(bank.run_clients())
            while time.monotonic() < end:
                for fault in rng.sample(FAULTS, len(FAULTS)):
                    deciding = await site.find_deciding_member()
                    await bank.wait_for_updates()
                    await fault(site, deciding if rng.random() < 0.75 else rng.choice(NAMES), bank)
                    faults.append(fault.__name__)
            await site.find_deciding_member()
            await bank.wait_for_updates()
            bank.is_over = True
        print(f"{len(faults)} faults of nodes; {bank.describe()}")  # noqa: T201  pytest -s
        with Client(site.address, timeout=30) as client:
            await asyncio.to_thread(bank.check_history, client)
        assert bank.history.counts["LOCK_LOST"], "no paused worker has tried to write"
    finally:
        await site.nodes.close()
