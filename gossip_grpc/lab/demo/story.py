"""The demo's workload: its steps, and the checks after each step.

`Story` updates the board and prints nothing. It records each acknowledged write in `expected`, reads the data back from
the nodes, and compares the two with checks.py.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Protocol

from gossip_grpc.client import GossipError, Instance, KeyNotFoundError, Query, Status, Value
from gossip_grpc.client.groups import AsyncCounters, AsyncKeyValue, AsyncSets
from gossip_grpc.client.queries import AsyncQueries
from gossip_grpc.lab.demo import checks
from gossip_grpc.lab.demo.agreement import ConvergenceTracker, ReplicaState
from gossip_grpc.lab.demo.board import Board, NodeRow, NodeState, StepState, StoryStep, format_duration
from gossip_grpc.lab.demo.checks import ExpectedData, ObservedData
from gossip_grpc.lab.demo.nodes import NodeProcessError
from gossip_grpc.lab.demo.services import ListedService, ServiceList

COUNTER = "demo/additions"
TOTAL_INCREMENTS = 1000
"""Total number of concurrent increments, divided evenly among the nodes."""

OUTAGE_INCREMENTS = 50
"""Increments at each surviving node while one node is down."""

NEW_KEYS = 20
"""New registers that are written while one node is down."""

AGREE_TIMEOUT = 30.0
"""Seconds without any state change after which nodes that still differ count as a failure.

On loopback they converge within milliseconds to about two seconds. A slow machine may take longer, as long as it makes
progress.
"""

REGISTRATION_TTL = 86_400.0
"""TTL in seconds of the nodes' service registrations."""

_MAX_IN_FLIGHT = 4
"""Concurrent calls per node."""

_POLL_INTERVAL = 0.02
"""Seconds between polls while the nodes converge. This is the resolution of the displayed times."""

_EXIT_TIMEOUT = 2.0
"""Seconds to wait for the exit of a process that has stopped responding."""

_REFRESH_INTERVAL = 0.15
"""Seconds between polls for the table of nodes."""


class DemoClient(Protocol):
    """The part of the client API that the demo uses. `Node` implements it too."""

    kv: AsyncKeyValue
    counter: AsyncCounters
    set: AsyncSets
    query: AsyncQueries

    def status(self) -> Coroutine[Any, Any, Status]:
        """The node's status."""
        ...

    def renew(self, service: str, port: int, *, ttl: float) -> Coroutine[Any, Any, Instance]:
        """Register a service instance with a TTL."""
        ...


class DemoCluster(Protocol):
    """The demo's nodes, addressed by name."""

    @property
    def names(self) -> Sequence[str]:
        """The names of all nodes."""
        ...

    async def start(self, node: str) -> str:
        """Start a node that joins the others. Returns its client address."""
        ...

    async def kill(self, node: str) -> None:
        """Kill a node without letting it leave."""
        ...

    def client(self, node: str) -> DemoClient:
        """The client of a started node."""
        ...

    def page(self, node: str) -> str:
        """The URL of a node's web UI."""
        ...

    def exit_code(self, node: str) -> int | None:
        """The exit code of a node that exited unexpectedly; otherwise None."""
        ...


type Job = Callable[[DemoClient], Awaitable[None]]
type Work = Callable[[StoryStep], Awaitable[None]]
type StepCallback = Callable[[StoryStep], Awaitable[None]]


class Story:
    """Runs the steps of the demo.

    Args:
        cluster: the nodes, not started yet.
        services: the input.
        rng: chooses the writers, the deleted keys and the killed node.
        on_step: called with each finished step.
    """

    def __init__(self, cluster: DemoCluster, services: ServiceList, rng: random.Random, on_step: StepCallback) -> None:
        names = cluster.names
        self.expected = ExpectedData()
        self.board = Board(rows={name: NodeRow(name) for name in names})
        self._cluster = cluster
        self._services = services.items
        self._rng = rng
        self._on_step = on_step
        self._victim = rng.choice(names)
        self._registered_at: dict[ListedService, str] = {}
        self._work: list[tuple[StoryStep, Work]] = []
        self._additions = TOTAL_INCREMENTS // len(names)
        tenth = _one_tenth(len(self._services))
        self._add_step("start", f"Start {len(names)} nodes", self._start_cluster)
        self._add_step("register", f"Write {len(self._services):,} keys", self._write_services)
        self._add_step("read back", "Read on other nodes", self._read_back)
        self._add_step("query", "Ask for all versions", self._ask_versions)
        self._add_step("count", f"Increment {len(names)} x {self._additions} times", self._increment_counter)
        self._add_step("delete", f"Delete {tenth:,} keys", self._delete_services)
        self._add_step("kill", f"Kill {self._victim}, keep writing", self._kill_victim)
        self._add_step("rejoin", f"Restart {self._victim} empty", self._restart_victim)

    async def run(self) -> None:
        """Run all steps, and record failures on the board. A failing node ends the run early."""
        watcher = asyncio.create_task(self.refresh_board())
        try:
            for step, work in self._work:
                if not await self._run_step(step, work):
                    break
        finally:
            watcher.cancel()
            await asyncio.gather(watcher, return_exceptions=True)
        await self._poll_nodes(self._running_nodes())
        for row in self.board.rows.values():
            self._tally_traffic(row)

    async def refresh_board(self) -> None:
        """Keep the table up to date until no node is left."""
        while any(row.life not in (NodeState.KILLED, NodeState.ENDED) for row in self.board.rows.values()):
            self._detect_exits()
            await self._poll_nodes(self._running_nodes())
            await asyncio.sleep(_REFRESH_INTERVAL)

    def _add_step(self, name: str, title: str, work: Work) -> None:
        step = StoryStep(name, title)
        self.board.steps.append(step)
        self._work.append((step, work))

    async def _run_step(self, step: StoryStep, work: Work) -> bool:
        """Run one step. Returns False if the demo cannot continue."""
        loop = asyncio.get_running_loop()
        start = loop.time()
        step.progress = StepState.RUNNING
        broken = False
        try:
            await work(step)
        except NodeProcessError as error:
            step.problems.append(str(error))
            broken = True
        except GossipError as error:
            step.problems += [str(error), *await self._wait_for_exits()]
            broken = True
        step.seconds = loop.time() - start
        step.progress = StepState.FAILED if step.problems else StepState.DONE
        await self._on_step(step)
        return not broken

    # Steps

    async def _start_cluster(self, step: StoryStep) -> None:
        first, *others = self._cluster.names
        step.total = len(others) + 1
        await self._start_node(step, first)
        await _run_concurrently(self._start_node(step, node) for node in others)
        await self._wait_converged(step, self._cluster.names)
        await _run_concurrently(self._register_instance(node) for node in self._cluster.names)
        survivor = next(node for node in self._cluster.names if node != self._victim)
        step.detail = f"open {self._cluster.page(survivor)} in a browser"

    async def _write_services(self, step: StoryStep) -> None:
        services = list(self._services)
        self._rng.shuffle(services)
        jobs = self._empty_queues(self._cluster.names)
        for number, service in enumerate(services):
            node = self._cluster.names[number % len(jobs)]
            self._registered_at[service] = node
            jobs[node].append(partial(self._put_key, service.key, str(service.port)))
            if service.aliases:
                jobs[node].append(partial(self._add_set, service.alias_key, service.aliases))
        await self._run_jobs(step, jobs)
        await self._wait_converged(step, self._cluster.names)
        step.detail = f"and {len(self.expected.sets):,} sets of aliases"

    async def _read_back(self, step: StoryStep) -> None:
        jobs = self._empty_queues(self._cluster.names)
        for service, writer in self._registered_at.items():
            reader = self._rng.choice([node for node in self._cluster.names if node != writer])
            jobs[reader].append(partial(self._compare_key, step, service.key, reader))
            if service.aliases:
                jobs[reader].append(partial(self._compare_set, step, service.alias_key, reader))
        await self._run_jobs(step, jobs)
        step.detail = f"all {step.total:,} correct"

    async def _increment_counter(self, step: StoryStep) -> None:
        await self._run_jobs(step, {node: [self._add_one] * self._additions for node in self._cluster.names})
        await self._wait_converged(step, self._cluster.names)
        for node in self._cluster.names:
            value = await self._cluster.client(node).counter.get(COUNTER)
            self.board.tally.reads += 1
            wrong = checks.compare_counter(self.expected.counter, value)
            step.problems += [f"{node}: {wrong}"] if wrong else []
        step.detail = f"{self.expected.counter:,} on each node"

    async def _delete_services(self, step: StoryStep) -> None:
        jobs = self._empty_queues(self._cluster.names)
        for service in self._sample_services(_one_tenth(len(self._services))):
            self._queue_deletion(service, jobs)
        await self._run_jobs(step, jobs)
        await self._wait_converged(step, self._cluster.names)
        await self._verify_nodes(step, self._cluster.names)
        step.detail = "gone from every node"

    async def _ask_versions(self, step: StoryStep) -> None:
        async def report_version(client: DemoClient, _: Query) -> str:
            return (await client.status()).version

        clients = [self._cluster.client(node) for node in self._cluster.names]
        async with AsyncExitStack() as responders:
            for client in clients:
                await responders.enter_async_context(client.query.respond("version", partial(report_version, client)))
            result = await clients[0].query.ask("version", nodes=self._cluster.names, timeout=AGREE_TIMEOUT)
        step.problems += [f"{answer.node_id}: {answer.error}" for answer in result if not answer.ok]
        versions = [str(answer.payload) for answer in result if answer.ok]
        step.detail = f"one query, {len(versions)} answers: {', '.join(sorted(set(versions)))}"

    async def _kill_victim(self, step: StoryStep) -> None:
        row = self.board.rows[self._victim]
        await self._poll_nodes([self._victim])
        self._tally_traffic(row)
        row.life, row.status = NodeState.KILLED, None
        await self._cluster.kill(self._victim)
        self.board.tally.kills += 1
        left = [node for node in self._cluster.names if node != self._victim]
        jobs = self._empty_queues(left)
        tenth = _one_tenth(len(self._services))
        chosen = self._sample_services(2 * tenth)
        for service in chosen[:tenth]:
            self._queue_deletion(service, jobs)
        for service in chosen[tenth:]:
            node = self._rng.choice(left)
            jobs[node].append(partial(self._put_key, service.key, f"{service.port}, written again at {node}"))
        for number in range(NEW_KEYS):
            jobs[self._rng.choice(left)].append(partial(self._put_key, f"missed/by-{self._victim}/{number}", "hello"))
        for node in left:
            jobs[node] += [self._add_one] * OUTAGE_INCREMENTS
            self._rng.shuffle(jobs[node])
        await self._run_jobs(step, jobs)
        await self._wait_converged(step, left)
        await self._verify_nodes(step, left)
        puts, deletions = len(chosen[tenth:]) + NEW_KEYS, len(chosen[:tenth])
        step.detail = f"{puts:,} puts, {deletions:,} deletions, {len(left) * OUTAGE_INCREMENTS:,} increments"

    async def _restart_victim(self, step: StoryStep) -> None:
        step.detail = "starting a new process without data"
        await self._start_node(step, self._victim, NodeState.CATCHING_UP)
        await self._wait_converged(step, self._cluster.names)
        await self._verify_nodes(step, self._cluster.names)
        await self._register_instance(self._victim)
        if caught_up := step.agreed:
            # The registration is a write too, and the final table must include it
            await self._wait_converged(step, self._cluster.names)
            step.agreed = caught_up
            self.board.rows[self._victim].life = NodeState.UP
            step.detail = f"caught up in {format_duration(step.agreed[self._victim])}, no deleted key returned"

    # Operations

    def _empty_queues(self, nodes: Iterable[str]) -> dict[str, list[Job]]:
        return {node: [] for node in nodes}

    def _sample_services(self, count: int) -> list[ListedService]:
        """Choose random services that have not been deleted."""
        left = [service for service in self._services if service.key in self.expected.values]
        return self._rng.sample(left, min(count, len(left)))

    def _queue_deletion(self, service: ListedService, jobs: dict[str, list[Job]]) -> None:
        """Queue the deletion of a service and its aliases at a random node."""
        node = self._rng.choice(list(jobs))
        jobs[node].append(partial(self._delete_key, service.key))
        if service.aliases:
            jobs[node].append(partial(self._remove_set, service.alias_key, service.aliases))

    async def _run_jobs(self, step: StoryStep, jobs: Mapping[str, Sequence[Job]]) -> None:
        """Run the jobs of all nodes concurrently, with up to `_MAX_IN_FLIGHT` calls per node."""
        step.detail = ""
        step.total = sum(map(len, jobs.values()))

        async def work(node: str, queue: Iterator[Job]) -> None:
            client = self._cluster.client(node)
            for job in queue:
                await job(client)
                step.done += 1

        queues = [(node, iter(queue)) for node, queue in jobs.items()]
        await _run_concurrently(work(node, queue) for node, queue in queues for _ in range(_MAX_IN_FLIGHT))

    async def _put_key(self, key: str, value: Value, client: DemoClient) -> None:
        await client.kv.put(key, value)
        self.expected.put(key, value)
        self.board.tally.writes += 1

    async def _delete_key(self, key: str, client: DemoClient) -> None:
        await client.kv.delete(key)
        self.expected.delete(key)
        self.board.tally.writes += 1

    async def _add_set(self, key: str, elements: frozenset[str], client: DemoClient) -> None:
        await client.set.add(key, *elements)
        self.expected.sets[key] = frozenset(elements)
        self.board.tally.writes += 1

    async def _remove_set(self, key: str, elements: frozenset[str], client: DemoClient) -> None:
        await client.set.remove(key, *elements)
        del self.expected.sets[key]
        self.board.tally.writes += 1

    async def _add_one(self, client: DemoClient) -> None:
        await client.counter.add(COUNTER, 1)
        self.expected.counter += 1
        self.board.counter = self.expected.counter
        self.board.tally.writes += 1

    async def _compare_key(self, step: StoryStep, key: str, node: str, client: DemoClient) -> None:
        wrong = checks.compare_value(key, self.expected.values[key], await self._get_value(client, key))
        step.problems += [f"{node}: {wrong}"] if wrong else []

    async def _compare_set(self, step: StoryStep, key: str, node: str, client: DemoClient) -> None:
        self.board.tally.reads += 1
        wrong = checks.compare_set(key, self.expected.sets[key], frozenset(await client.set.get(key)))
        step.problems += [f"{node}: {wrong}"] if wrong else []

    async def _get_value(self, client: DemoClient, key: str) -> Value | None:
        self.board.tally.reads += 1
        try:
            return (await client.kv.get(key)).value
        except KeyNotFoundError:
            return None

    # Checks

    async def _verify_nodes(self, step: StoryStep, nodes: Sequence[str]) -> None:
        """Read all data from each node, and compare it with the expected data."""
        step.detail = "verifying the data on each node"
        sightings = await asyncio.gather(*(self._read_all_data(node) for node in nodes))
        step.problems += checks.find_problems(self.expected, sightings)

    async def _read_all_data(self, node: str) -> ObservedData:
        client, tally = self._cluster.client(node), self.board.tally
        values = {entry.key: entry.value async for entry in client.kv.list()}
        keys = [summary.key async for summary in client.set.list()]
        sets = {key: frozenset(await client.set.get(key)) for key in keys}
        counter = await client.counter.get(COUNTER)
        tally.reads += len(values) + len(sets) + 1
        # A direct read may still find a key that the listing omits.
        answered = [key for key in sorted(self.expected.deleted) if await self._get_value(client, key) is not None]
        return ObservedData(node, values, sets, counter, frozenset(answered))

    async def _wait_converged(self, step: StoryStep, nodes: Sequence[str]) -> None:
        """Wait until the nodes converge. Timing starts now, when the last write has been acknowledged."""
        loop = asyncio.get_running_loop()
        start = loop.time()
        step.detail = "waiting for convergence"
        agreement = ConvergenceTracker(nodes, members=len(self._cluster.names))
        while not agreement.observe(await self._poll_nodes(nodes), loop.time() - start):
            if ended := self._detect_exits():
                raise NodeProcessError("\n".join(ended))
            if loop.time() - start - agreement.changed > AGREE_TIMEOUT:
                problems = agreement.list_problems()
                step.problems += [f"not converged, and no change for {AGREE_TIMEOUT:g} s: {line}" for line in problems]
                return
            await asyncio.sleep(_POLL_INTERVAL)
        step.agreed = agreement.convergence_times()

    # Nodes

    def _running_nodes(self) -> list[str]:
        return [node for node, row in self.board.rows.items() if row.life in (NodeState.UP, NodeState.CATCHING_UP)]

    async def _start_node(self, step: StoryStep, node: str, life: NodeState = NodeState.UP) -> None:
        row = self.board.rows[node]
        row.life = NodeState.STARTING
        row.address = await self._cluster.start(node)
        row.life = life
        step.done += 1

    async def _register_instance(self, node: str) -> None:
        """Register the node's client port as a service instance, so that the web UI has a service to show."""
        port = int(self.board.rows[node].address.rpartition(":")[2])
        await self._cluster.client(node).renew("demo", port, ttl=REGISTRATION_TTL)
        self.board.tally.writes += 1

    async def _poll_nodes(self, nodes: Iterable[str]) -> dict[str, ReplicaState]:
        """Poll the nodes and update their rows. Returns the states of those that respond."""
        asked = list(nodes)
        answers = await asyncio.gather(*(self._poll_node(node) for node in asked))
        # Update all rows together: rows from different moments could show converged nodes as differing, or the reverse.
        for node, (status, counter) in zip(asked, answers, strict=True):
            row = self.board.rows[node]
            if row.life in (NodeState.UP, NodeState.CATCHING_UP):
                row.status, row.counter = status, counter
        told = zip(asked, answers, strict=True)
        return {node: ReplicaState.from_status(status) for node, (status, _) in told if status is not None}

    async def _poll_node(self, node: str) -> tuple[Status | None, int]:
        client = self._cluster.client(node)
        try:
            status, counter = await asyncio.gather(client.status(), client.counter.get(COUNTER))
        except GossipError:
            return None, 0
        return status, counter

    def _detect_exits(self) -> list[str]:
        """Mark nodes that exited unexpectedly in the table, and return one line for each."""
        codes = {node: self._cluster.exit_code(node) for node in self._cluster.names}
        ended = {node: code for node, code in codes.items() if code is not None}
        for node in ended:
            self.board.rows[node].life, self.board.rows[node].status = NodeState.ENDED, None
        return [f"{node} exited unexpectedly with code {code}" for node, code in ended.items()]

    async def _wait_for_exits(self) -> list[str]:
        """Wait for `_detect_exits` after a failed call: a dying process closes its connections before it exits."""
        for _ in range(int(_EXIT_TIMEOUT / _POLL_INTERVAL)):
            if ended := self._detect_exits():
                return ended
            await asyncio.sleep(_POLL_INTERVAL)
        return []

    def _tally_traffic(self, row: NodeRow) -> None:
        if row.status is not None:
            self.board.tally.bytes += row.status.gossip.bytes_sent


async def _run_concurrently(jobs: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run coroutines concurrently. The first exception cancels the others, and is raised unwrapped."""
    tasks = [asyncio.create_task(job) for job in jobs]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _one_tenth(count: int) -> int:
    return max(1, count // 10)
