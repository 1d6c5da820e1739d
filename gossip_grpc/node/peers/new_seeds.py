"""Makes a running node contact seeds that are not in its configuration, for `members join`."""

import asyncio
from contextlib import suppress

from gossip_grpc.core.members.membership import MemberState, Peer
from gossip_grpc.errors import ConfigError, LocalError, ProtocolError, Reason
from gossip_grpc.gen.gossip.v1 import cluster_pb2, peer_pb2
from gossip_grpc.node.peers.channels import PROBE
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.peers.member_calls import MemberCallError, RejectedError, UnsupportedError
from gossip_grpc.node.peers.routes import advertise_by_seed_route, look_up_or_empty
from gossip_grpc.process.config import Config, addresses
from gossip_grpc.process.security import tls

MAX_NEW_SEEDS = 32
"""The most seeds in one call, and the most addresses that are tried for each."""

CONTACT_TIMEOUT = 2.5
"""Seconds within which a seed must respond, unless the profile tolerates a longer silence."""

SYNC_WAIT, SYNC_POLL_INTERVAL = 2.0, 0.05
"""Seconds for which a call waits until the seeds are in the member list, and between its checks."""


async def join_seeds(
    driver: Driver, config: Config, seeds: list[str], max_seconds: float
) -> list[cluster_pb2.SeedContact]:
    """Contact all addresses of the seeds, and start to gossip with those that accept this node within `max_seconds`.

    Raises:
        LocalError: no seed has accepted this node.
    """
    deadline = driver.now() + max_seconds
    # unsupervised: awaited here
    resolved = dict(zip(seeds, await asyncio.gather(*map(look_up_or_empty, seeds)), strict=True))
    if not config.advertise and addresses.parse(config.peer_listen).is_loopback:
        try:
            advertise_by_seed_route(config, resolved)
        except ConfigError as error:
            raise LocalError(str(error), field="addresses") from None
    found = dict.fromkeys(address for some in resolved.values() for address in some[:MAX_NEW_SEEDS])
    timeout = min(max(CONTACT_TIMEOUT, driver.engine.settings.timeouts.ack), deadline - driver.now())
    # unsupervised: awaited here
    contacts = await asyncio.gather(*(_contact_seed(driver, address, timeout) for address in found))
    unresolved = [seed for seed in seeds if not resolved[seed]]
    contacts += [cluster_pb2.SeedContact(address=seed, error="the name cannot be resolved") for seed in unresolved]
    joined = {contact.node_id for contact in contacts if not contact.error} - {config.node_id}
    problems = "; ".join(f"{contact.address}: {contact.error}" for contact in contacts if contact.error)
    if problems and not joined:
        raise LocalError(f"no seed has accepted this node: {problems}", reason=Reason.JOIN_FAILED)
    if joined:
        driver.step(driver.engine.on_join_command)
    with suppress(TimeoutError):  # a large sync continues in the background
        async with asyncio.timeout(min(SYNC_WAIT, deadline - driver.now())):
            while not all(_is_alive(driver, name) for name in joined):
                await driver.calls.wait_for_call(SYNC_POLL_INTERVAL)
    return contacts


def _is_alive(driver: Driver, node_id: str) -> bool:
    info = driver.engine.view.membership.member_info(node_id)
    return info is not None and info.status is MemberState.ALIVE


async def _contact_seed(driver: Driver, address: str, seconds: float) -> cluster_pb2.SeedContact:
    own = driver.engine.store.origin
    request, deadline = peer_pb2.ProbeRequest(target_node_id=own.node_id), driver.now() + seconds
    try:
        response = await driver.members.call_address(Peer(address), PROBE, request, peer_pb2.ProbeResponse, deadline)
        origin, _ = driver.step(lambda _: driver.protocol.check_sender(response.sender))
    except (MemberCallError, ProtocolError) as failure:
        is_foreign = isinstance(failure, RejectedError) and failure.rejection.reason is Reason.FOREIGN_CLUSTER
        error = str(failure)
        if is_foreign or isinstance(failure, UnsupportedError):
            error = f"it is not a peer port of this cluster ({error})"
        return cluster_pb2.SeedContact(address=address, error=tls.explain_tls_failure(error) or error)
    if origin.node_id != own.node_id:
        driver.seeds.add(origin, address)
    elif origin != own:
        return cluster_pb2.SeedContact(address=address, error=f"it is also named {own.node_id}; change one node_id")
    return cluster_pb2.SeedContact(address=address, node_id=origin.node_id)
