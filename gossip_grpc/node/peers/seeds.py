"""The addresses through which a node finds its cluster: the configured seeds, and the members that it remembers."""

import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.node.addressing import list_remembered_members
from gossip_grpc.node.peers.peer_errors import PeerErrors
from gossip_grpc.node.peers.protocol import PeerProtocol, Step
from gossip_grpc.node.peers.routes import look_up_address
from gossip_grpc.process.runtime.tasks import TaskSupervisor

SEED_RESOLVE_INTERVAL = 5.0
"""Seconds between DNS lookups of a seed."""

SEED_RETRY_INTERVAL = 0.5
"""Seconds between DNS lookups of a seed that has never been resolved."""

MAX_REMEMBERED_SEEDS = 32
"""The most members from the data directory that are used as additional seeds."""


class Seeds:
    """Keeps the engine's seeds current.

    Args:
        seeds: the configured seeds as HOST:PORT or SRV names. They are resolved periodically.
        resolved: called with the addresses of each seed, periodically and before a new address is contacted.
    """

    def __init__(
        self,
        protocol: PeerProtocol,
        step: Step,
        errors: PeerErrors,
        seeds: tuple[str, ...],
        resolved: Callable[[Mapping[str, Sequence[str]]], None],
    ) -> None:
        self._engine = protocol.engine
        self._addressing = protocol.addressing
        self._step = step
        self._errors = errors
        self._seeds = seeds
        self._on_resolved = resolved
        self._resolved: dict[str, list[str]] = {}
        self._remembered: dict[str, str] = {}

    def start(self, background: TaskSupervisor, sleep: Callable[[float], Awaitable[None]]) -> None:
        """Start the lookups. Each seed is contacted as soon as its name resolves."""
        for seed in self._seeds:
            background.run("looking up seeds", partial(self._resolve_loop, seed, sleep), seed=seed)

    def is_configured(self, address: str) -> bool:
        """Whether a configured seed resolves to the address."""
        return any(address in resolved for resolved in self._resolved.values())

    def refresh(self) -> None:
        """Pass the current addresses on."""
        self._on_resolved(self._resolved)
        self._step(self._set_seeds)

    def add(self, origin: Origin, address: str) -> None:
        """Use a node as an additional seed, until it is reaped or newer ones displace it."""
        self._addressing.accept_cluster(origin)
        self._remembered = dict([*self._remembered.items(), (origin.node_id, address)][-MAX_REMEMBERED_SEEDS:])
        self._on_resolved({**self._resolved, address: [address]})
        self._step(self._set_seeds)

    def drop_removed(self, node_id: str, now: float) -> None:
        """Stop using a remembered member as a seed once it has retired, or has been reaped."""
        record = self._engine.store.members().get(node_id)
        if node_id in self._remembered and (record is None or member_of(record).is_retired):
            del self._remembered[node_id]
            self._set_seeds(now)

    def remember_members(self, now: float) -> None:
        """Use the members loaded from disk as additional seeds, since no configured seed may exist any more."""
        members = list(list_remembered_members(self._engine.store).items())
        chosen = set(random.sample(members, min(len(members), MAX_REMEMBERED_SEEDS)))
        self._remembered = dict(filter(chosen.__contains__, members))  # the newest member at an address counts
        self._set_seeds(now)

    async def _resolve_loop(self, seed: str, sleep: Callable[[float], Awaitable[None]]) -> None:
        while True:
            await self._resolve_seed(seed)
            is_resolved = seed in self._resolved
            await sleep(SEED_RESOLVE_INTERVAL if is_resolved else SEED_RETRY_INTERVAL)

    async def _resolve_seed(self, seed: str) -> None:
        """Resolve a seed and pass its addresses to the engine. If the lookup fails, the previous addresses are kept."""
        try:
            resolved = await look_up_address(seed)
        except OSError as error:
            self._errors.log_peer_error("a seed's name cannot be resolved; trying again", seed, str(error))
            return
        if seed not in resolved:
            self._errors.forget(seed)
        has_changed = self._resolved.get(seed) != resolved
        self._resolved[seed] = resolved
        if has_changed:
            self.refresh()

    def _set_seeds(self, now: float) -> None:
        resolved = [address for seed_addresses in self._resolved.values() for address in seed_addresses]
        unresolved = sum(seed not in self._resolved for seed in self._seeds)
        self._addressing.set_seeds(resolved, self._remembered)
        remembered = self._remembered.values()
        self._engine.set_seeds(resolved, now, remembered=remembered, unresolved=unresolved)
