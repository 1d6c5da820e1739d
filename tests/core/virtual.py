"""A simulated cluster of engines with arbitrary settings, for protocol tests without a network."""

import random
from collections.abc import Callable
from dataclasses import replace

from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.members.phi_accrual import DetectorSettings
from gossip_grpc.core.messages import Call, Message, Notice
from gossip_grpc.core.model.records import Member, Origin
from gossip_grpc.lab.sim.host import START_UNIX_TIME, SimulatedHost
from gossip_grpc.lab.sim.links import Latency, LinkQuality
from gossip_grpc.lab.sim.scenario import ClusterSpec, Schedule
from gossip_grpc.lab.sim.world import World
from gossip_grpc.node.peers.links import WriteFrames
from gossip_grpc.node.peers.protocol import Exchange, Output

SILENT = DetectorSettings(heartbeat_interval=1e9)
"""Disables heartbeats, for tests of replication. Failure detection has its own tests."""

STEP = 0.002
"""Seconds between checks of a condition."""


class VirtualCluster(World):
    """Engines n0, n1, ... that reach each other by their addresses.

    Args:
        seed: decides everything.
        loss: share of the messages that are lost.
        links: whether there are links between neighbours; without them records spread by anti-entropy alone.
    """

    def __init__(self, seed: int = 0, *, loss: float = 0.0, links: bool = True) -> None:
        spec = ClusterSpec(0, links=links, timeout=1.0)
        super().__init__(Schedule((spec,), LinkQuality(Latency(0.001, 0.001), loss)), seed)
        self.engines: dict[str, Engine] = {}
        self.sends: list[tuple[str, Message]] = []
        self.calls: list[tuple[str, Call]] = []
        self.told: list[tuple[str, Notice]] = []
        self._rng = random.Random(seed)

    def add(
        self,
        name: str,
        settings: EngineSettings | None = None,
        *,
        generation: int = 1,
        seeds: tuple[str, ...] = (),
        zone: str = "",
    ) -> Engine:
        """Start a node; its seeds are names of nodes."""
        settings = replace(settings or EngineSettings(), has_seeds=bool(seeds), detector=SILENT)
        rng = random.Random(self._rng.random())
        engine = Engine(Origin(name, generation), Member(0, f"{name}:1", zone=zone), settings, rng, self.now)
        engine.membership.directory.set_seeds(f"{seed}:1" for seed in seeds)
        self.adopt(name, engine)
        return engine

    def adopt(self, name: str, engine: Engine) -> None:
        """Run this engine as a node, replacing the node's previous engine if there is one."""
        if name in self.hosts:
            self.kill(name)
            host = self.hosts[name]
        else:
            (spec,) = self.schedule.clusters
            host = self._register_host(SimulatedHost(name, len(self.hosts), spec, f"{name}:1", [], self.seed))
            host.step_wall_clock(-START_UNIX_TIME, self.now)  # generations are small here
        self.engines[name] = engine
        host.attach_engine(engine, self.now)
        self._on_host_start(host, "by a test")

    def grow(self, count: int, settings: EngineSettings | None = None) -> list[Engine]:
        """Start n0 ... n<count-1>, all joining through n0."""
        return [self.add(f"n{i}", settings, seeds=() if i == 0 else ("n0",)) for i in range(count)]

    @property
    def down(self) -> set[str]:
        """The nodes that are not running."""
        return {host.name for host in self.hosts.values() if not host.up}

    def silence(self, *names: str) -> None:
        """Stop nodes (all by default) from starting rounds. They still respond and broadcast."""
        for name in names or self.engines:
            self.engines[name].scheduler.timer.deadline = float("inf")

    def alias(self, name: str, other: str) -> None:
        """Add another address for a node."""
        self._at_address[f"{other}:1"] = self.hosts[name]

    def values(self, key: str) -> dict[str, object]:
        """A register's value at each running node, or None where it is absent."""
        records = {host.name: host.store.registers.get(key) for host in self.live_hosts()}
        return {name: None if record is None else record.content for name, record in records.items()}

    def have(self, key: str, value: object) -> Callable[[], bool]:
        """Whether all nodes that are up have the value, as a condition for `pass_time`."""
        return lambda: set(self.values(key).values()) == {value}

    def kill(self, name: str) -> None:
        """Stop a node that closes its links gracefully, but writes no leave record."""
        if self.hosts[name].up:
            self._stop_host(self.hosts[name], "leave")

    def act(self, name: str, action: Callable[[Engine, float], object]) -> None:
        """Do something at a node now."""
        try:
            action(self.engines[name], self.now)
        finally:
            self.pump(self.hosts[name])

    def pass_time(self, seconds: float, until: Callable[[], bool] | None = None) -> bool:
        """Advance time, and return whether `until` became true."""
        end = self.now + seconds
        while not (came := until is not None and until()) and self.now < end:
            self.run_until(end if until is None else min(self.now + STEP, end))
        assert not self.failures, self.failures
        return came

    def partition(self, *side: str) -> None:
        """Partition these nodes from the others."""
        self.network.cut([side, self.engines.keys() - set(side)])

    def lose(self, share: float) -> None:
        """Lose this share of the messages from now on."""
        self.network.default = replace(self.network.default, loss=share)
        self.network.heal()

    def _dispatch_effect(self, host: SimulatedHost, engine: Engine, effect: Output) -> None:
        if isinstance(effect, Exchange):
            self.calls.append((host.name, effect.call))
        elif isinstance(effect, WriteFrames) and effect.message is not None:
            self.sends.append((host.name, effect.message))
        elif isinstance(effect, Notice):
            self.told.append((host.name, effect))
        super()._dispatch_effect(host, engine, effect)
