"""Simulated clients that carry a session between nodes. Each makes one call at a time, and waits for missing writes."""

from typing import Any

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.records import Kind, Record
from gossip_grpc.core.replica.session import Session
from gossip_grpc.errors import ProtocolError
from gossip_grpc.lab.sim.history import SessionResponse
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.world import World

SESSION_WAIT_TIMEOUT = 3.0
"""Virtual seconds after which a client stops waiting for missing writes."""

SESSION_POLL_INTERVAL = 0.02
"""Virtual seconds between two checks whether a node covers a session."""

MAX_SESSION_DOTS = 2
"""Individual dots that a session keeps. Real clients keep more, but short schedules must exercise compaction too."""


class SessionClients:
    """The sessions of all clients in a world, by name."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._sessions: dict[str, Session] = {}
        self._busy: set[str] = set()

    def start_call(self, name: str, node: str, verb: str, args: tuple[Any, ...]) -> None:
        """Call a node. A no-op if the client still has a call in flight, or the node is down or paused."""
        host = self._world.hosts.get(node)
        if name in self._busy or host is None or host.engine is None or host.paused:
            return
        self._busy.add(name)
        self._try_call(name, host, host.engine, verb, args, self._world.now + SESSION_WAIT_TIMEOUT)

    def _try_call(
        self, name: str, host: SimulatedHost, engine: Engine, verb: str, args: tuple[Any, ...], end: float
    ) -> None:
        world = self._world
        session = self._sessions.get(name, Session())
        missing = session.missing_from(host.store.coverage)
        if host.engine is engine and (host.paused or missing.dots or missing.complete) and world.now < end:
            if not host.paused:
                engine.scheduler.fetch_for_session(missing, host.monotonic_time(world.now))
                world.pump(host)
            world.events.at(world.now + SESSION_POLL_INTERVAL, self._try_call, name, host, engine, verb, args, end)
            return
        self._busy.discard(name)
        if host.engine is not engine or host.paused or missing.dots or missing.complete:
            if world.trace is not None:
                world.trace.add_event(
                    world.now, "behind", host.name, what=f"{name}: {' '.join(missing.describe_writes())}".rstrip()
                )
            return
        try:
            host.store.clock.witness_session(session.clock, host.store.unix_time)
        except ProtocolError as error:
            world.record_failure(f"sessions: {name} was refused by {host.name}: {error}")
            return
        records = (
            self._read_register(name, host, args[0]) if verb == "get" else world.write(host.name, verb, *args).records
        )
        if records:
            token = Session(records[-1].clock, tuple(record.dot for record in records))
            self._sessions[name] = session.merge(token, MAX_SESSION_DOTS)
        elif verb in ("get", "delete"):
            self._sessions[name] = session.merge(Session(complete=host.store.list_purged_writes()), MAX_SESSION_DOTS)
        response = SessionResponse(name, args[0] if verb in ("get", "put", "delete") else None, records, verb != "get")
        for hook in world.after_call:
            hook(host, response)

    def _read_register(self, name: str, host: SimulatedHost, key: str) -> tuple[Record, ...]:
        record = host.store.get(Kind.REGISTER, key)
        if self._world.trace is not None:
            shown = "nothing" if record is None or record.is_tombstone else repr(record.content)
            self._world.trace.add_event(self._world.now, "read", host.name, what=f"{name}: {key} is {shown}")
        return () if record is None else (record,)
