"""Workers in four languages that compete for one lock and move money under it, and the check of their logs.

A worker of lock_workers/ connects by the GOSSIP_ variables. It takes one of the two places of a semaphore, and then the
lock. In each hold it makes five transfers, whose only condition is that hold, so a fault of the lock or of a read
changes the total. After an error it ends its hold, which fences a write whose outcome is unknown. It prints these
lines, with the nanoseconds of the machine's monotonic clock:

    held NAME PLACE TOKEN TIME                                   the hold was still valid after this time
    transfer READ_CALLED READ_RETURNED KEY OLD NEW KEY OLD NEW   a linearizable read, and the write that follows
    outcome TIME ok|unknown|REASON                               of that write

A value is `BALANCE:ID`, and a key without a value reads as `100:`.
"""

import asyncio
import contextlib
import itertools
import os
import random
import signal
import time
from collections import Counter, defaultdict
from dataclasses import dataclass
from pathlib import Path

from tests.field.linearizability import History
from tests.stock_clients.contract_programs import LANGUAGES, build_program
from tests.support.nodes import until

LOCK, TTL = "bank", 3
PLACES = {(LOCK, 0), ("tellers", 0), ("tellers", 1)}
ACCOUNTS = [f"accounts/{number}" for number in range(4)]
UNUSED, BALANCE = "100:", 100
CALM_SECONDS = 10
"""The time between two faults of a worker."""


def build_workers(folder):
    """Return the command of each language."""
    commands = {}
    for language in LANGUAGES:
        (directory := Path(folder, language)).mkdir(parents=True)
        command = build_program(language, directory, Path(__file__).with_name("lock_workers"), "Worker")
        commands[language] = list(map(str, command))
    return commands


@dataclass
class LoggedHold:
    token: int
    language: str
    start: float
    end: float


def check_holds(holds):
    """Each hold begins after the end of the one with the next smaller token."""
    for earlier, later in itertools.pairwise(sorted(holds, key=lambda hold: hold.token)):
        assert earlier.token < later.token, f"two holds have one token: {earlier}, {later}"
        assert earlier.end < later.start, f"two holds overlap, or their tokens have shrunk: {earlier}, {later}"


class LockBank:
    """Runs the workers, and now and then pauses or kills the one that holds the lock. It is used like `Bank`."""

    def __init__(self, commands, variables):
        self.history = History()
        self.holds = defaultdict(list)  # by name and place
        self.transfers, self.faults = Counter(), Counter()
        self.is_over = False
        self._commands = commands
        self._env = os.environ | variables
        self._last_writer = None

    async def run_clients(self):
        async with asyncio.TaskGroup() as tasks:
            workers = [tasks.create_task(self._keep_running(language)) for language in self._commands]
            disturbing = tasks.create_task(self._disturb_holders())
            while not self.is_over:  # noqa: ASYNC110  another thread may set it
                await asyncio.sleep(0.1)
            for task in (disturbing, *workers):
                task.cancel()

    async def _keep_running(self, language):
        while True:
            pipe = asyncio.subprocess.PIPE
            process = await asyncio.create_subprocess_exec(*self._commands[language], env=self._env, stdout=pipe)
            reading = asyncio.create_task(self._read_log(language, process))
            try:
                assert await process.wait() == -signal.SIGKILL, f"the worker in {language} has crashed"
            finally:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await asyncio.gather(reading, process.wait())

    async def _read_log(self, language, process):
        holds, write = {}, None
        async for line in process.stdout:
            match line.decode().split():
                case "held", name, place, token, at:
                    if (hold := holds.get(name)) is None or hold.token != int(token):
                        hold = holds[name] = LoggedHold(int(token), language, int(at) / 1e9, 0)
                        self.holds[name, int(place)].append(hold)
                    hold.end = int(at) / 1e9
                case "transfer", called, returned, *changes:
                    values = ["" if value == UNUSED else value for value in changes[1::3]]
                    read = dict(zip(changes[::3], values, strict=True))
                    self.history.add_read(int(called) / 1e9, int(returned) / 1e9, read)
                    write = int(returned) / 1e9, read, dict(zip(changes[::3], changes[2::3], strict=True))
                    self._last_writer = process
                case "outcome", at, outcome:
                    # As conditions, the values that were read say that nobody else has written under this hold.
                    self.history.add_call(write[0], int(at) / 1e9, *write[1:], outcome)
                    self.transfers[language] += outcome == "ok"
                    write = None
                case words:
                    raise AssertionError(f"the worker in {language} has printed {words}")
        if write:
            self.history.add_call(write[0], time.monotonic(), *write[1:], "unknown")

    async def _disturb_holders(self):
        """A fault hits between a read and its write. Only the longer pause costs the lock."""
        for pause in itertools.cycle([2 * TTL, None, 2 * TTL, TTL / 2]):
            await asyncio.sleep(random.uniform(0.5, 1.5) * CALM_SECONDS)
            self._last_writer = None
            while (process := self._last_writer) is None:  # noqa: ASYNC110
                await asyncio.sleep(0.005)
            self.faults["paused" if pause else "killed"] += 1
            process.send_signal(signal.SIGSTOP if pause else signal.SIGKILL)
            if pause:
                await asyncio.sleep(pause)
                process.send_signal(signal.SIGCONT)

    async def wait_for_updates(self):
        """Wait until each language has moved money."""
        before = self.transfers.copy()
        await until(lambda: all(self.transfers[language] > before[language] for language in self._commands))

    def describe(self):
        counts = {"writes": self.history.counts, "transfers": self.transfers, "workers": self.faults}
        counts["holds"] = {place: len(holds) for place, holds in self.holds.items()}
        return "; ".join(f"{name}: {dict(found)}" for name, found in counts.items())

    def check_history(self, client):
        """Check the logs of the stopped workers. A new hold fences their last writes."""
        with client.lock(LOCK, wait=60):
            entries = client.kv.get_many(ACCOUNTS, linearizable=True)
        values = {key: entry.value for key, entry in entries.items() if entry}
        assert self.holds.keys() == PLACES
        for holds in self.holds.values():
            check_holds(holds)
            assert {hold.language for hold in holds} == set(self._commands)
        assert sum(int(values.get(key, UNUSED).split(":")[0]) for key in ACCOUNTS) == BALANCE * len(ACCOUNTS)
        self.history.add_final_read(time.monotonic(), values)
        assert self.history.is_linearizable()
