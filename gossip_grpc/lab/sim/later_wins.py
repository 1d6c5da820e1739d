"""Checks that the later of two writes of a key wins, as far as the wall clocks allow.

A hybrid clock is never ahead of the fastest wall clock that has stamped a write. So a write must win over an earlier
one if its node's wall clock is past every wall clock reading up to that earlier write. With correct clocks, this is
every later write. The rule holds whatever happens in between: partitions, clock steps, restarts and restores.
"""

from collections import defaultdict
from collections.abc import Iterator

from gossip_grpc.core.model.limits import MAX_CLOCK_SKEW
from gossip_grpc.core.model.records import Kind, Record
from gossip_grpc.lab.sim.checkers.records import format_record, record_rank
from gossip_grpc.lab.sim.history import ClientWrite
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.scenario import ClockKind, Schedule

MAX_COMPARED_WRITES = 50
"""The earlier writes of a key that a write is compared with, which keeps long scenarios linear."""

TICK_ALLOWANCE = 0.01
"""Seconds by which a clock may lead because of writes in the same instant, each of which adds a microsecond."""


class LaterWinsCheck:
    """Compares each acknowledged write with the earlier writes of its key."""

    def __init__(self, schedule: Schedule) -> None:
        steps = sum(abs(action.args[0]) for action in schedule.actions if action.verb == "skew")
        self._may_distrust_clocks = steps > MAX_CLOCK_SKEW or any(one.verb == "drift" for one in schedule.actions)
        self._fastest_clock = 0.0
        self._earlier: dict[tuple[str, str], list[tuple[float, Record]]] = defaultdict(list)
        """For each cluster and key: its latest writes, each with the fastest wall clock reading until then."""

    def record_stamp(self, host: SimulatedHost, now: float) -> float:
        """Note that a host's wall clock has stamped a write, also one of its registry. Returns that clock's time."""
        wall_time = host.monotonic_time(now) + host.store.wall_offset
        self._fastest_clock = max(self._fastest_clock, wall_time)
        return wall_time

    def check_write(self, host: SimulatedHost, write: ClientWrite) -> Iterator[str]:
        """Yield a violation if a write that the host has just made loses to a clearly earlier one."""
        if host.engine is None or host.spec.clock is ClockKind.LOGICAL or not write.records:
            return
        wall_time = self.record_stamp(host, write.time)
        is_excused = self._may_distrust_clocks and not host.engine.write_order.is_wall_clock_trusted
        for record in write.records:
            if record.kind is not Kind.REGISTER or record.lineage is not None:  # it ranks with an earlier write
                continue
            earlier = self._earlier[host.cluster, record.slot]
            for fastest, other in () if is_excused else earlier:
                if wall_time > fastest + TICK_ALLOWANCE and record_rank(record) < record_rank(other):
                    yield (
                        f"{host.name} wrote {format_record(record)} {wall_time - fastest:.3f} s after "
                        f"{format_record(other)}, and loses to it"
                    )
                    break
            earlier.append((self._fastest_clock, record))
            del earlier[:-MAX_COMPARED_WRITES]
