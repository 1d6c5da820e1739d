"""Real nodes lose no acknowledged update and give no name twice, whatever fails."""

import asyncio
import itertools
from collections import Counter, defaultdict

import pytest

from gossip_grpc import AsyncClient, ConditionFailedError, GossipError
from tests.field.voter_site import CALL_TIMEOUT, LISTS, NAMES, Site, cut_off, kill, replace, stall
from tests.support.nodes import until
from tests.support.releases import LAST, unpack

WRITERS = 4


class Writers:
    """Clients that append unique words to lists, and claim names that the others claim too."""

    def __init__(self, address):
        self.address = address
        self.appended = defaultdict(set)
        self.rejected = set()
        self.owners = defaultdict(set)
        self.errors = Counter()
        self.count = 0
        self.is_over = False

    async def write(self, writer):
        async with AsyncClient(self.address, timeout=CALL_TIMEOUT, sessions=False) as client:
            for number in itertools.count():
                if self.is_over:
                    return
                word = f"{writer}-{number}"
                await self._append(client, LISTS[number % len(LISTS)], word)
                await self._claim(client, f"names/{self.count // WRITERS}", word)
                await asyncio.sleep(0.05)  # leaves CPU time to the nodes

    async def _append(self, client, key, word):
        try:
            await client.kv.update(key, lambda words: [*words, word], default=[], retry_for=CALL_TIMEOUT)
        except GossipError as error:
            self.errors[error.reason] += 1
            if not error.may_have_taken_effect:
                self.rejected.add(word)
        else:
            self.appended[key].add(word)
            self.count += 1

    async def _claim(self, client, key, word):
        try:
            await client.kv.create(key, word)
        except ConditionFailedError:
            pass
        except GossipError as error:
            self.errors[error.reason] += 1
        else:
            self.owners[key].add(word)

    async def wait_for_updates(self):
        count = self.count
        await until(lambda: self.count >= count + 2 * WRITERS)


async def inject_faults(site, writers, _old):
    for fault in (kill, stall, cut_off, replace):
        await writers.wait_for_updates()
        await fault(site, await site.find_deciding_member(), writers)


async def upgrade_and_roll_back(site, writers, old):
    """The deciding member is cut off in each mixture of the two releases."""
    for variables in ({}, old):
        for name in NAMES:
            await site.nodes.stop(name)
            await site.start(name, **variables)
            await writers.wait_for_updates()
            await cut_off(site, await site.find_deciding_member(), writers)
            await site.find_deciding_member()
            statuses = [await site.nodes.client(each).status() for each in NAMES]
            assert {(one.has_strict_conditions, one.has_linearizable_conditions) for one in statuses} == {(True, True)}


RUNS = {
    "this release": (inject_faults, None),
    "from declared voters and back": (upgrade_and_roll_back, {}),
}


@pytest.mark.long
@pytest.mark.parametrize("run", RUNS)
async def test_no_update_is_lost_and_no_name_is_given_twice_behind_one_address(network, tmp_path, run):
    site, (events, mode), old = Site(network, tmp_path), RUNS[run], {}
    if mode is not None:
        unpack(LAST, tmp_path, "gossip_grpc")
        old = {"PYTHONPATH": str(tmp_path), "PYTHONSAFEPATH": "1"} | mode
    writers = Writers(site.address)
    try:
        await asyncio.gather(*(site.start(name, **old) for name in NAMES))
        site.start_load_balancer()
        await site.nodes.wait_converged()
        async with asyncio.TaskGroup() as tasks:
            for writer in range(WRITERS):
                tasks.create_task(writers.write(writer))
            await writers.wait_for_updates()
            await events(site, writers, old)
            await site.find_deciding_member()
            await writers.wait_for_updates()
            writers.is_over = True
        await site.nodes.wait_converged()
        stored = {entry.key: entry async for entry in site.nodes.client(NAMES[0]).kv.list()}
    finally:
        await site.nodes.close()
    print(f"{writers.count} updates, {len(writers.owners)} names, errors: {dict(writers.errors)}")  # noqa: T201  pytest -s
    for key in LISTS:
        words = stored[key].json()
        assert writers.appended[key] - set(words) == set()
        assert len(words) == len(set(words))
        assert writers.rejected & set(words) == set()
    assert writers.owners
    assert writers.owners == {key: {stored[key].value} for key in writers.owners}
