"""Runs acts one after another, and checks each at its end."""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pathlib import Path

from gossip_grpc.client import AsyncClient
from gossip_grpc.client.results import MemberStatus
from tests.field.faults import Fault, acts, carry_out
from tests.field.history import Content, History, now
from tests.field.promises import AGREEMENT, PROMISES, RECOVERY, STALENESS, Promise, gaps
from tests.field.short_lived import read_windows
from tests.field.workloads import Workloads, workloads
from tests.field.world import World, world
from tests.support.networks import Network

WORK_AFTER_FAULTS = 1.0
"""Seconds that clients continue after the last fault: some guarantees cover only writes after the last kill."""

WINDOW, STALL = 0.5, 0.3
"""A node that waits for the CPU for the share `STALL` of `WINDOW` seconds is too slow to detect failures."""

MAX_DEADLINE_EXTENSIONS = 10
"""How many times a deadline is extended while nodes are starved of CPU."""

WATCH_CATCH_UP_TIMEOUT = 15.0
"""Seconds for watchers to receive the last changes."""

MAX_SHOWN_VIOLATIONS = 5
"""Violations that are printed per guarantee and act, so that one guarantee cannot hide the others."""

SETTINGS: tuple[dict[str, str], ...] = (
    {},
    {"GOSSIP_TOMBSTONE_RETENTION": "3"},
    {"GOSSIP_TOMBSTONE_RETENTION": "3", "GOSSIP_REAP_AFTER": "3"},
    {"GOSSIP_EVENT_RETENTION": "3"},
)
"""The nodes' settings, by seed: the defaults, or to drop deletions, dead members or events while others are away."""

PLANTED = Path(__file__).parent / "planted"
"""Plants a fault in the nodes that have it in PYTHONPATH."""


@dataclass(slots=True)
class Report:
    """The result of a run.

    Attributes:
        acts: the number of acts.
        tried: the number of checks, by guarantee.
        broken: the violations, by guarantee.
        agreed: seconds until convergence, for each act.
    """

    acts: int = 0
    tried: Counter[str] = field(default_factory=Counter)
    broken: dict[str, list[str]] = field(default_factory=dict)
    agreed: list[float] = field(default_factory=list)

    def judge(
        self, history: History, strict: Collection[str] = (), promises: Iterable[Promise] = PROMISES
    ) -> list[str]:
        """Check an act, and return the first violations of each guarantee. CPU stalls do not excuse `strict` ones."""
        without_stalls = copy(history)
        without_stalls.stalls = []
        self.acts += 1
        if history.agreed_after is not None:
            self.agreed.append(history.agreed_after)
        found = []
        for promise in promises:
            name = promise.__name__
            verdicts = list(promise(without_stalls if name in strict else history))
            self.tried[name] += len(verdicts)
            broken = [problem for problem in verdicts if problem]
            if broken:
                self.broken.setdefault(name, []).extend(broken)
                found += [f"{name}: {problem}" for problem in broken[:MAX_SHOWN_VIOLATIONS]]
        return found


def _waited(pid: int) -> int:
    """Nanoseconds for which a process was ready to run and did not; 0 if it has ended."""
    try:
        return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1])
    except OSError:
        return 0


async def notice_stalls(world: World) -> None:
    """Record each time that a node is starved of CPU."""
    waited: dict[int, int] = {}
    while True:
        await asyncio.sleep(WINDOW)
        for node in world.nodes.processes.values():
            total = _waited(node.process.pid)
            if total - waited.get(node.process.pid, total) > WINDOW * 1e9 * STALL:
                world.history.stalls.append(now())
            waited[node.process.pid] = total


async def play(
    world: World, clients: Workloads, number: int, script: Callable[[], Awaitable[None]], *, has_faults: bool
) -> History:
    """Run one act: clients work while a script injects and heals faults, and then all data is read."""
    former = world.history
    world.act = number
    world.history = history = History(world.names)
    history.has_faults, history.spread = has_faults, world.deployment.spread
    history.former = former.content
    history.stalls = [stall for stall in former.stalls if stall > now() - 2 * STALENESS] or former.stalls[-1:]
    history.samples = [sample for sample in former.samples if sample[0] > now() - 2 * STALENESS]
    history.keeps_events = "GOSSIP_EVENT_RETENTION" not in world.settings
    history.troubles += [trouble for trouble in former.troubles if trouble.ended > now() - 2 * RECOVERY]
    over = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(clients.work(over))
        await script()
        await asyncio.sleep(WORK_AFTER_FAULTS)
        over.set()
    await world.revive()
    mended = now()

    async def agree() -> None:
        await world.nodes.wait_converged()
        await world.nodes.wait_for_status(MemberStatus.ALIVE, world.names)

    if await _in_time(history, agree, AGREEMENT):
        history.agreed_after = now() - mended
    history.looked_at = now()
    clients_of_all = [
        world.keys.client(at, timeout=MAX_DEADLINE_EXTENSIONS * WATCH_CATCH_UP_TIMEOUT, sessions=False)
        for at in world.addresses.values()
    ]
    journaled = list(history.writes) if world.keeps_history else []
    contents = await asyncio.gather(*(read(client, number, history.begun, journaled) for client in clients_of_all))
    history.contents = dict(zip(world.names, contents, strict=True))
    await clients.resolver.ask_all()
    due = {event.payload for event in history.publications if history.is_heard(event)}

    for consumer in clients.consumers:
        consumer.record_subscription()

    # A planted gap is never reported, so extending the deadline for it would only cost time.
    is_gap_planted = "gaps" in world.settings.get("FIELD_PLANTED", "")
    gaps_deadline = now() + WATCH_CATCH_UP_TIMEOUT if is_gap_planted else float("inf")

    async def follow() -> None:
        while (now() < gaps_deadline and any(gaps(history))) or not all(  # noqa: ASYNC110 - streams set no event
            one.known == history.content and due <= {told.payload for told in history.told.get(one.name, ()) if told}
            for one in clients.watchers
        ):
            await asyncio.sleep(0.05)

    await _in_time(history, follow, WATCH_CATCH_UP_TIMEOUT)
    for one in clients.watchers:
        history.mirrors[one.name] = one.known.copy()
    history.misfits += [f"a stream has ended: {task}" for task in clients.ended_streams]
    clients.ended_streams.clear()
    return history


async def _in_time(history: History, do: Callable[[], Awaitable[None]], seconds: float) -> bool:
    """Whether `do` finishes within `seconds`. The deadline is extended while nodes are starved of CPU."""
    for _ in range(MAX_DEADLINE_EXTENSIONS):
        begun = now()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await do()
                return True
        if not history.is_stalled(begun, now()):
            break
    return False


async def read(client: AsyncClient, act: int, begun: float, journaled: Iterable[str]) -> Content:
    """Read all data of a node, and the history of some keys, at the end of an act that started at `begun`."""
    content = Content()
    async with client:
        async for entry in client.kv.list("keys/"):
            content.registers[entry.key] = str(entry.value)
        for key in journaled:
            content.journal |= {str(version.value) for version in await client.kv.history(key)}
        for prefix in ("ledger/", "copied/"):
            content.records |= {entry.key: str(entry.value) async for entry in client.kv.list(prefix)}
        content.leases = {entry.key async for entry in client.kv.list("lease/")}
        content.leases |= set(map(str, await client.set.get(f"presence/{act}")))
        content.windows = await read_windows(client, act, begun)
        content.deleted_counters = {one.key: one.value async for one in client.counter.list(f"deleted/{act}/")}
        async for counter in client.counter.list("tally/"):
            content.counters[counter.key] = counter.value
        async for one in client.set.list("bag/"):
            content.sets[one.key] = {str(element) for element in await client.set.get(one.key)}
    return content


async def run(
    seed: int,
    *,
    seconds: float = float("inf"),
    first: int = 1,
    schedule: Iterable[list[Fault]] | None = None,
    plant: str = "",
    strict: Collection[str] = (),
    tell: Callable[[str], None],
) -> Report:
    """Play the acts of a seed (or those given) until so many seconds have passed.

    `plant` names a fault of planted/sitecustomize.py, which the run must then report. `strict` names the guarantees
    that CPU stalls do not excuse.
    """
    report, begun = Report(), time.monotonic()
    settings = SETTINGS[seed % len(SETTINGS)]
    if plant:
        settings = settings | {"PYTHONPATH": str(PLANTED), "FIELD_PLANTED": plant}
    with Network() as network:
        async with world(network, settings) as nodes, workloads(nodes, seed) as clients:
            tell(f"5 nodes agree after {time.monotonic() - begun:.1f} s {settings or ''}".rstrip())
            aside = [asyncio.create_task(notice_stalls(nodes)), asyncio.create_task(nodes.keys.replace())]
            for number, faults in enumerate(islice(schedule or acts(seed, nodes.names), first - 1, None), first):
                started = now()
                history = await play(nodes, clients, number, partial(carry_out, nodes, faults), has_faults=True)
                problems = report.judge(history, strict)
                agreed = "never" if history.agreed_after is None else f"after {history.agreed_after:.1f} s"
                tell(f"act {number}: {'; '.join(map(str, faults))}; {now() - started:.0f} s, all agreed {agreed}")
                for problem in problems:
                    tell(f"  BROKEN {problem}")
                if time.monotonic() - begun >= seconds:
                    break
            for task in aside:
                assert not task.done(), task
                task.cancel()
    return report
