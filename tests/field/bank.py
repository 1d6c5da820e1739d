"""Clients that move money with conditional writes, and record their history."""

import asyncio
import itertools
import random
import time

from gossip_grpc import AsyncClient, ConditionFailedError, GossipError
from tests.field.linearizability import History
from tests.field.voter_site import CALL_TIMEOUT
from tests.support.nodes import until

ACCOUNTS = [f"accounts/{number}" for number in range(8)]
BALANCE, CLIENTS = 100, 6


def read_balance(value):
    return int(value.split()[0]) if value else BALANCE


class Bank:
    """Clients that transfer, create, delete, and write one key on the condition of another."""

    def __init__(self, address, security=None):
        self.address = address
        self.security = security
        self.history = History()
        self.is_over = False
        self._serials = itertools.count()

    async def run_clients(self):
        await asyncio.gather(*(self._run_client(random.Random(number)) for number in range(CLIENTS)))

    async def _run_client(self, rng):
        while not self.is_over:
            # New connections keep the clients spread over the nodes.
            options = {"security": self.security, "timeout": CALL_TIMEOUT, "sessions": rng.random() < 0.5}
            async with AsyncClient(self.address, **options) as client:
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

    def check_history(self, values):
        """Check the calls against the values that the nodes have converged on."""
        assert sum(read_balance(values.get(key)) for key in ACCOUNTS) == BALANCE * len(ACCOUNTS)
        self.history.add_final_read(time.monotonic(), values)
        assert self.history.is_linearizable()
