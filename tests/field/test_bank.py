"""Clients move money through one address while real nodes fail. Porcupine accepts the history, and the total stays."""

import asyncio
import faulthandler
import random
import sys
import time

import pytest

from tests.field.bank import Bank
from tests.field.voter_site import (
    NAMES,
    Site,
    break_link,
    cut_off,
    kill,
    kill_all,
    replace,
    shut_down,
    stall,
    stop,
)

FAULTS = (kill, stop, stall, cut_off, replace, shut_down, kill_all, break_link)


@pytest.mark.parametrize("minutes", [pytest.param(0, marks=pytest.mark.long), pytest.param(20, marks=pytest.mark.soak)])
async def test_the_history_is_linearizable_and_the_total_is_unchanged(network, tmp_path, minutes):
    site, rng = Site(network, tmp_path, {"GOSSIP_INITIAL_VOTERS": ",".join(NAMES)}), random.Random(minutes)
    faulthandler.dump_traceback_later(60 * (minutes + 15), exit=True, file=sys.__stderr__)  # replaces the usual limit
    bank, faults = Bank(site.address), 0
    try:
        await asyncio.gather(*map(site.start, NAMES))
        site.start_load_balancer()
        await asyncio.gather(*map(site.wait_for_vote, NAMES))
        end = time.monotonic() + 60 * minutes
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(bank.run_clients())
            while not faults or time.monotonic() < end:
                for fault in rng.sample(FAULTS, len(FAULTS)):
                    deciding = await site.find_deciding_member()
                    await bank.wait_for_updates()
                    await fault(site, deciding if rng.random() < 0.75 else rng.choice(NAMES), bank)
                    faults += 1
            await site.find_deciding_member()
            await bank.wait_for_updates()
            bank.is_over = True
        await site.nodes.wait_converged()
        values = {entry.key: entry.value async for entry in site.nodes.client(NAMES[0]).kv.list()}
    finally:
        await site.nodes.close()
    print(f"{faults} faults; calls: {dict(bank.history.counts)}")  # noqa: T201  pytest -s
    await asyncio.to_thread(bank.check_history, values)
