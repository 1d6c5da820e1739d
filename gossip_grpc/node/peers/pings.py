"""Measures the round-trip time to a member, and the difference between the two wall clocks."""

import asyncio
import math
import time
from typing import NamedTuple

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import Peer
from gossip_grpc.core.messages import Call, ProbeReply, ProbeRequest
from gossip_grpc.core.model.records import Record
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.peers.protocol import ProbeExchange


class PingResult(NamedTuple):
    """The result of pinging a member.

    Attributes:
        seconds: the round-trip time.
        clock_ahead: the seconds by which the member's clock is ahead of ours, accurate to half the round-trip time.
    """

    seconds: float
    clock_ahead: float


def ping_timeout(engine: Engine) -> float:
    """Seconds within which a member must respond to a ping."""
    return engine.settings.timeouts.ack


async def ping(driver: Driver, record: Record, max_seconds: float = math.inf) -> PingResult | None:
    """Ping the member with this record. Returns None if it does not respond, or rejects the call.

    A member of another site is pinged over links, which need no handshake and carry no bulk data.
    """
    engine = driver.engine
    timeout = min(ping_timeout(engine) + engine.view.loop_lag.call_delay, max_seconds)
    read_clock = _relay_to_member if engine.view.membership.is_remote(record.origin.node_id) else probe_directly
    started_at = time.perf_counter()  # the loop's clock does not advance within one iteration
    if (clock := await read_clock(driver, record, timeout)) is None:
        return None
    seconds = time.perf_counter() - started_at
    return PingResult(seconds, clock and clock - (time.time() - seconds / 2))


async def probe_directly(driver: Driver, record: Record, seconds: float) -> float | None:
    """Probe a member with a call of its own. Returns its wall clock, or None if it does not respond."""
    probe, name = ProbeRequest(record.origin), record.origin.node_id
    address = member_of(record).peer_address
    exchange = ProbeExchange(driver.protocol, Call(Peer(address, name), probe, timeout=seconds), probe, relayed=True)
    return exchange.clock if await driver.calls.run_probe(exchange) else None


async def _relay_to_member(driver: Driver, record: Record, seconds: float) -> float | None:
    result: asyncio.Future[float | None] = asyncio.get_running_loop().create_future()

    def on_result(reply: ProbeReply | None, _: float) -> None:
        if not result.done():
            result.set_result(reply.unix_time if reply is not None and reply.reached else None)

    driver.step(lambda now: driver.engine.relay_probe(record.origin, on_result, now, seconds))
    return await result
