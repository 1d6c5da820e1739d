"""The shop moves one machine at a time, switches Consul off, goes back, and moves again, while customers order."""

import shutil
import signal
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from time import strftime

import pytest

from tests.consul.agents import wait_until
from tests.consul.leaving.machines import Machine
from tests.consul.leaving.shop import Shop
from tests.support.networks import WAIT_TIMEOUT, Network

SYNC, KEY = "gossip-grpc-consul-sync", "/etc/gossip-grpc/cluster.key"

WEB = ["10.0.0.2:8080", "10.0.0.3:8080", "10.0.0.5:8080"]

SOLD = 200, "sold"

CUSTOMERS, ORDER_INTERVAL = 2, 0.3


@pytest.fixture
def shop(network: Network, tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(network, tmp_path)
    with ExitStack() as stack:
        for machine in shop.machines:
            stack.callback(machine.power_off)
        shop.open()
        yield shop


@contextmanager
def ordering(shop: Shop) -> Iterator[Counter[tuple[int, str]]]:
    """Count the responses to orders."""
    responses: Counter[tuple[int, str]] = Counter()
    stopped = threading.Event()

    def order() -> None:
        while not stopped.wait(ORDER_INTERVAL):
            responses[response := shop.fetch("/order")] += 1
            if response != SOLD:
                print(strftime("%X"), "an order has failed:", response, flush=True)  # noqa: T201 - among the commands

    customers = [threading.Thread(target=order) for _ in range(CUSTOMERS)]
    for customer in customers:
        customer.start()
    try:
        yield responses
    finally:
        stopped.set()
        for customer in customers:
            customer.join()
        print(dict(responses))  # noqa: T201 - pytest -s


def check(shop: Shop, writer: Machine, banner: str) -> None:
    """A new banner reaches NGINX, and both NGINX and Prometheus have all instances."""
    shop.set_banner(writer, banner)
    wait_until(lambda: shop.fetch("/banner") == (200, banner), f"the banner {banner!r}", WAIT_TIMEOUT)
    wait_until(lambda: sorted(set(shop.list_upstreams())) == WEB, "all upstreams", WAIT_TIMEOUT)
    wait_until(lambda: shop.list_scraped() == {*WEB, "10.0.0.5:8081"}, "all targets", WAIT_TIMEOUT)


def prepare(shop: Shop) -> None:
    first, *others = shop.machines
    first.follow("1. Create the secrets")
    for machine in others:
        shutil.copy2(first.path(KEY), machine.path(KEY))
    for machine in shop.machines:
        machine.write_shown_files("2. Convert each agent's configuration")
    with ThreadPoolExecutor(len(shop.machines)) as pool:
        list(pool.map(lambda machine: machine.follow("2. Convert each agent's configuration"), shop.machines))
    for machine in shop.machines[:3]:
        machine.follow("3. Start the voters")
    first.write_shown_files("4. Start the sync")
    first.follow("4. Start the sync")


def move(shop: Shop, *, kills_sync: bool) -> None:
    first, second, third, edge, last = shop.machines
    for machine in (edge, last):
        machine.follow("5. Move a machine")
        if kills_sync and machine is last:  # the only instance of stock leaves Consul while the copies are frozen
            (killed := first.services.pop(SYNC)).kill()
            killed.wait()
        machine.follow("5. Move a machine", 1)
        first.control("enable", "--now", SYNC)  # if it was killed, systemd would have restarted it long since
        check(shop, first, f"{machine.name}-has-moved")
    first.follow("6. Move the writers of keys")
    check(shop, last, "written-at-a-node")
    for machine in (third, second):
        machine.follow("5. Move a machine", 1)
        check(shop, last, f"{machine.name}-has-moved")
    first.follow("7. Switch Consul off")
    check(shop, first, "consul-is-off")
    assert [list(machine.services) for machine in shop.machines] == [["gossip-grpc"]] * 5
    wait_until(lambda: shop.list_upstreams() == WEB, "no instance to be listed twice", WAIT_TIMEOUT)
    assert "-copy" not in edge.run("consul catalog nodes")


def go_back(shop: Shop) -> None:
    first, second, third, edge, last = shop.machines
    first.follow("Going back")
    first.follow("Going back", 1)
    for machine in (second, third):
        machine.follow("Going back")
    for machine in (edge, last):
        machine.follow("Going back")
        if machine is edge:
            shop.template.send_signal(signal.SIGHUP)  # the guide says to reload the watchers
        machine.follow("Going back", 2)
        if machine is edge:
            check(shop, last, "from-a-node-to-consul")
    first.follow("Going back", 3)
    check(shop, last, "back-at-consul")
    assert [list(machine.services) for machine in (edge, last)] == [["consul"]] * 2
    assert edge.run("consul operator raft list-peers").count("server-") == 3


def test_a_shop_leaves_consul_by_the_guide_and_fails_no_order(shop: Shop) -> None:
    check(shop, shop.machines[0], "before")
    files = shop.read_files()
    with ordering(shop) as responses:
        prepare(shop)
        move(shop, kills_sync=True)
        go_back(shop)
        move(shop, kills_sync=False)
    assert responses.keys() == {SOLD}
    assert shop.read_files() == files
