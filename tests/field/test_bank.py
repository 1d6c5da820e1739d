"""Clients move money through one address while real nodes fail. Porcupine accepts the history, and the total stays."""

import asyncio
import faulthandler
import itertools
import random
import sys
import time

import pytest

from gossip_grpc import AsyncClient, ConditionFailedError, GossipError
from tests.field.linearizability import History
from tests.field.strict_site import (
    CALL_TIMEOUT,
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
from tests.support.nodes import until

ACCOUNTS = [f"accounts/{number}" for number in range(8)]
BALANCE, CLIENTS = 100, 6
FAULTS = (kill, stop, stall, cut_off, replace, shut_down, kill_all, break_link)


def read_balance(value):
    return int(value.split()[0]) if value else BALANCE


class Bank:
    """Clients that transfer, create, delete, and write one key on the condition of another."""

    def __init__(self, address):
        self.address = address
        self.history = History()
        self.is_over = False
        self._serials = itertools.count()

    async def run_client(self, rng):
        while not self.is_over:
            # New connections keep the clients spread over the nodes.
            async with AsyncClient(self.address, timeout=CALL_TIMEOUT, sessions=rng.random() < 0.5) as client:
                for _ in itertools.takewhile(lambda _: not self.is_over, range(40)):
                    await asyncio.sleep(rng.uniform(0, 0.3))
                    await self._make_call(client, rng)

    async def _make_call(self, client, rng):
        kind, serial = rng.choice(["transfer"] * 6 + ["create", "delete", "guarded"]), f"#{next(self._serials)}"
        first, second = rng.sample(ACCOUNTS if kind == "transfer" else ["job", "result", "owner"], 2)
        try:
            entries = (
                {first: None}
                if kind == "create"
                else {key: await client.kv.get(key, default=None) for key in (first, second)}
            )
        except GossipError:
            return
        read = {key: entry.value if entry else "" for key, entry in entries.items()}
        writes = {first: "" if kind == "delete" else serial}
        if kind == "transfer":
            amount = rng.randint(1, 50)
            writes = {
                key: f"{read_balance(read[key]) + change} {serial}"
                for key, change in ((first, -amount), (second, amount))
            }
        called, outcome, conflict = time.monotonic(), "ok", ""
        try:
            await client.kv.apply(conditions=entries, **{"delete": [first]} if kind == "delete" else {"put": writes})
        except ConditionFailedError as error:
            outcome, conflict = "conflict", error.metadata["key"]
        except GossipError as error:
            outcome = "unknown" if error.may_have_taken_effect else str(error.reason)
        self.history.add_call(called, time.monotonic(), read, writes, outcome, conflict)

    async def wait_for_updates(self):
        count = self.history.counts["ok"]
        await until(lambda: self.history.counts["ok"] >= count + 3 * CLIENTS)


@pytest.mark.parametrize("minutes", [pytest.param(0, marks=pytest.mark.long), pytest.param(20, marks=pytest.mark.soak)])
async def test_the_history_is_linearizable_and_the_total_is_unchanged(network, tmp_path, minutes):
    site, rng = Site(network, tmp_path, {"GOSSIP_STRICT_CONDITIONS": "on"}), random.Random(minutes)
    faulthandler.dump_traceback_later(60 * (minutes + 15), exit=True, file=sys.__stderr__)  # replaces the usual limit
    bank, faults = Bank(site.address), 0
    try:
        await asyncio.gather(*map(site.start, NAMES))
        site.start_load_balancer()
        await asyncio.gather(*map(site.wait_for_vote, NAMES))
        end = time.monotonic() + 60 * minutes
        async with asyncio.TaskGroup() as tasks:
            for number in range(CLIENTS):
                tasks.create_task(bank.run_client(random.Random(number)))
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
    assert sum(read_balance(values.get(key)) for key in ACCOUNTS) == BALANCE * len(ACCOUNTS)
    bank.history.add_final_read(time.monotonic(), values)
    assert await asyncio.to_thread(bank.history.is_linearizable)
