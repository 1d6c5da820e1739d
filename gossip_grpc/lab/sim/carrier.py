"""The base of simulated RPCs (calls.py) and links (connections.py): moves bytes from one host to another.

The two take the place of gRPC and the kernel in a simulated node. They only decide whether and when bytes arrive; the
node's real `PeerProtocol` interprets them.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.messages import HostProbe
from gossip_grpc.core.model.records import UnreachableReason
from gossip_grpc.lab.sim.events import EventQueue
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.links import SimulatedNetwork
from gossip_grpc.lab.sim.stats import SimulationStats
from gossip_grpc.lab.sim.trace import TraceRecorder


@dataclass
class SimulatedTransport:
    """Delivers messages between the hosts of a world.

    Attributes:
        events: the event queue, which keeps virtual time.
        network: decides latency and loss.
        stats: counts messages.
        trace: records messages; None if tracing is off.
        at_address: the host at each address.
        pump: must be called after every input to a host's protocol.
    """

    events: EventQueue
    network: SimulatedNetwork
    stats: SimulationStats
    trace: TraceRecorder | None
    at_address: dict[str, SimulatedHost]
    pump: Callable[[SimulatedHost], None]

    def arrival_time(self, source: SimulatedHost, target: SimulatedHost, size: int) -> float | None:
        """The arrival time of a message of `size` bytes that is sent now; None if it is lost."""
        return self.network.send(source.name, target.name, size, self.events.now, source.random)

    def deliver_at(self, time: float, host: SimulatedHost, callback: Callable[..., object], *args: Any) -> None:
        """Schedule an input for a host; see `SimulatedHost.handle_input`."""
        self.events.at(time, host.handle_input, self.events, callback, *args)

    def _on_host_result(
        self, host: SimulatedHost, engine: Engine, probe: HostProbe, failure: UnreachableReason | None
    ) -> None:
        if host.engine is engine:
            engine.on_host_result(probe, failure, host.monotonic_time(self.events.now))
            self.pump(host)
