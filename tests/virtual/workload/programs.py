"""The clients of the workload. Each runs on its own host, and fails at once if it sees a guarantee broken."""

import asyncio
import itertools
import random
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from threading import Thread

from gossip_grpc import AsyncClient, Client, GossipError, SessionLostError, UnavailableError

MAX_STALENESS = 30.0
"""Seconds by which a mirror without a problem may be behind, also if its node's host is silent; see the guarantees."""


@dataclass
class Writes:
    """The names of the writes of one kind, by their results. `confirmed` has the time at which each had a copy."""

    acknowledged: set = field(default_factory=set)
    unknown: set = field(default_factory=set)
    rejected: set = field(default_factory=set)
    confirmed: dict = field(default_factory=dict)


class History:
    def __init__(self):
        self.batches, self.events, self.increments, self.deletes = Writes(), Writes(), Writes(), Writes()
        self.errors = []


class Writer:
    """Writes a batch, an event and an increment in each round, reads the batch back, and sometimes waits for a copy."""

    def __init__(self, name, machines, history):
        self.name, self._history, self._random = name, history, random.Random()
        self._machines = {machine.name: machine for machine in machines}
        self._unconfirmed = []

    def run(self, addresses, stopping):
        with Client(addresses) as client:
            request = client.with_receipt()
            for number in itertools.count():
                if stopping.wait(self._random.uniform(0, 1)):
                    return
                try:
                    self._run_round(request, f"{self.name}-{number}")
                except GossipError as error:
                    self._history.errors.append(error)
                    if isinstance(error, SessionLostError):  # the client has said so, and owes these writes no more
                        self._unconfirmed.clear()
                if not self._unconfirmed:
                    request = client.with_receipt()

    def _run_round(self, client, name):
        history = self._history
        self._write(history.batches, name, client.kv.put_many, {f"left/{name}": name, f"right/{name}": name})
        self._write(history.events, name, client.event.publish, "orders", name)
        self._write(history.increments, name, client.counter.add, "orders")
        batches = [name for writes, name in self._unconfirmed if writes is history.batches]
        for batch in batches[-2:]:
            assert client.kv.get(f"left/{batch}", default=None), f"the session does not read its write {batch}"
        if self._random.random() < 0.2:
            client.kv.put(f"draft/{name}", name)
            self._write(history.deletes, name, client.kv.delete, f"draft/{name}")
        if self._random.random() < 0.3:
            self._confirm_writes(client, batches)

    def _write(self, writes, name, call, *args):
        try:
            call(*args)
        except GossipError as error:
            (writes.unknown if error.may_have_taken_effect else writes.rejected).add(name)
            raise
        writes.acknowledged.add(name)
        self._unconfirmed.append((writes, name))

    def _confirm_writes(self, client, batches):
        nodes = {name: machine.node for name, machine in self._machines.items()}  # a later one may have a new disk
        copies = client.wait_for_copies()
        assert copies
        for writes, name in self._unconfirmed:
            writes.confirmed[name] = time.monotonic()
        self._unconfirmed.clear()
        for copy, batch in itertools.product(copies, batches):
            with suppress(UnavailableError):  # that node has stopped since
                node = nodes[copy.node_id]
                assert not node or node.kv.get(f"left/{batch}", default=None), f"{copy} lacks {batch}"


class Service:
    """Registers one instance, and keeps a mirror, a subscription and a watch of all instances.

    Attributes:
        lists: the time and the ports of each list that the watch has delivered.
    """

    def __init__(self, name, address, port, history):
        self.name, self.port, self._address, self._history = name, port, address, history
        self.mirror, self.events, self.has_gap, self.is_subscribed, self.lists = None, Counter(), False, False, []
        self._torn_batches = []

    def _on_batch(self, changes):
        left, right = ({key.split("/")[1] for key in changes if key.startswith(side)} for side in ("left", "right"))
        self._torn_batches += left ^ right

    def _on_message(self, message):
        self.is_subscribed = True
        self.has_gap |= message.reset_cause == "events_may_be_lost"
        if message.event is not None:
            self.events[message.event.payload] += 1

    def _on_instances(self, instances):
        self.lists.append((time.monotonic(), sorted(instance.port for instance in instances)))

    def _check(self):
        assert not self._torn_batches, "the mirror has shown half of a batch"
        assert not [name for name, count in self.events.items() if count > 1], "an event has arrived twice"
        if not self.mirror.problem:
            due = time.monotonic() - MAX_STALENESS
            confirmed = [name for name, at in self._history.batches.confirmed.items() if at < due]
            assert not [name for name in confirmed if f"left/{name}" not in self.mirror], "the mirror hides its age"


class BlockingService(Service):
    def run(self, addresses, stopping):
        def follow(stream, handle):
            for item in stream:
                handle(item)

        with (
            Client(addresses) as client,
            client.register("web", self.port, address=self._address),
            client.kv.mirror(on_batch=self._on_batch) as self.mirror,
            client.event.subscribe("orders") as messages,
            client.watch_service("web") as lists,
        ):
            for args in (messages, self._on_message), (lists, self._on_instances):
                Thread(target=follow, args=args).start()
            while not stopping.wait(1):
                self._check()


class AsyncService(Service):
    def run(self, addresses, stopping):
        asyncio.run(self._serve(addresses, stopping))

    async def _serve(self, addresses, stopping):
        async def follow(stream, handle):
            async for item in stream:
                handle(item)

        async with (
            AsyncClient(addresses) as client,
            client.register("web", self.port, address=self._address),
            client.kv.mirror(on_batch=self._on_batch) as self.mirror,
            client.event.subscribe("orders") as messages,
            client.watch_service("web") as lists,
            asyncio.TaskGroup() as group,
        ):
            readers = follow(messages, self._on_message), follow(lists, self._on_instances)
            tasks = list(map(group.create_task, readers))
            while not stopping.is_set():
                await asyncio.sleep(1)
                self._check()
            for task in tasks:
                task.cancel()
