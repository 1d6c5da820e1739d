"""A branch whose key is rejected backs off, both sides name the cause, and the branch returns with the new key."""

import asyncio
from contextlib import AsyncExitStack
from itertools import product

import pytest

from gossip_grpc import Node
from gossip_grpc.common.backoff import Backoff
from gossip_grpc.node.peers import handshakes
from gossip_grpc.node.peers.handshakes import HandshakeBackoff
from gossip_grpc.node.server.access import certificates
from gossip_grpc.node.server.diagnostics.problems import list_problems
from gossip_grpc.process.security import tls
from tests.process.security.test_security import KEYS, write
from tests.support.nodes import agree, config, until
from tests.support.ports import closed_port

REJECTED = "failed to connect to all addresses; last error: CERTIFICATE_VERIFY_FAILED: unable to get local issuer"


@pytest.mark.parametrize(("addresses", "times"), [(1, [0, 4, 44, 119, 194]), (2, [0, 4, 44, 194])])
def test_attempts_at_addresses_that_reject_the_key_become_rare(addresses, times):
    backoff, attempts = HandshakeBackoff(lambda _: True), []
    for now, address in product(range(200), ["office:1", "office:2"][:addresses]):
        if not backoff.check_attempt(address, now):
            attempts.append(now)
            backoff.record_failure(address, REJECTED, now)
            backoff.record_failure(address, REJECTED, now)  # a concurrent call
    assert attempts == sorted(times * addresses)
    assert backoff.check_attempt("office:1", 200) == REJECTED
    assert not backoff.check_attempt("office:3", 200)


def test_another_failure_ends_the_backoff_and_an_unmetered_address_has_none():
    backoff = HandshakeBackoff(lambda address: address == "office:1")
    assert backoff.record_failure("office:1", REJECTED, 0)
    assert not backoff.record_failure("office:1", "Connection refused", 0)
    assert not backoff.record_failure("till:1", REJECTED, 0)
    assert backoff.check_attempt("office:1", 0) == backoff.check_attempt("till:1", 0) == ""


@pytest.mark.long
async def test_a_branch_that_has_missed_a_key_rotation(tmp_path, monkeypatch):
    monkeypatch.setattr(certificates, "CREDENTIALS_POLL_INTERVAL", 0.02)
    monkeypatch.setattr(handshakes, "HANDSHAKE_BACKOFF", Backoff(3600.0, 3600.0))
    office_key, shop_key = (write(tmp_path / f"{name}.key", KEYS[0]) for name in ("office", "shop"))
    async with AsyncExitStack() as stack:
        office = Node(config("hub", profile="wan", zone="office", cluster_key_file=office_key))
        await stack.enter_async_context(office)
        settings = {"profile": "wan", "zone": "shop", "voter": "off", "advertise": closed_port()}
        shop = await stack.enter_async_context(Node(config("till", office, cluster_key_file=shop_key, **settings)))
        await until(lambda: [site.is_reached for site in office.engine.view.sites.describe_sites()] == [True])
        await asyncio.to_thread(write, tmp_path / "office.key", KEYS[1])
        await until(lambda: has_new_key(office, shop))
        shop.driver.renew_connections()
        await until(lambda: "same cluster key" in " ".join(list_problems(shop.running)))

        dials, connect = [], tls.connect_async

        def count_dial(address, *rest):
            dials.append(address)
            return connect(address, *rest)

        monkeypatch.setattr(tls, "connect_async", count_dial)
        await shop.kv.put("sale", "1")
        await until(
            lambda: "key file has changed since the last contact with shop" in " ".join(list_problems(office.running))
        )
        assert office.peer_address not in dials

        await asyncio.to_thread(write, tmp_path / "shop.key", KEYS[1])
        await agree(office, shop)
        await until(lambda: "key file" not in " ".join(list_problems(office.running)))


def has_new_key(office, shop):
    return office.running.certificates.peers.current.key_ids != shop.running.certificates.peers.current.key_ids
