"""Small programs that would notice a change in clients, commands or the host table.

Usage: python clients.py NAME

Each program starts its own nodes, of the same release. test_programs.py compares the output.
"""

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import grpc
from limits import parse, storage, strategies

import gossip_grpc.integrations.limits  # noqa: F401  registers the URI schemes
from gossip_grpc import AsyncClient, Client, testing
from gossip_grpc.gen.gossip.v1 import discovery_pb2, discovery_pb2_grpc, kv_pb2, kv_pb2_grpc

CLI = sys.executable, "-m", "gossip_grpc"


def wait_until(condition):
    while not condition():
        time.sleep(0.02)


def stock_watch_gets_one_key_per_message(node):
    node.kv.put_many({"a": "1", "b": "2"})
    with grpc.insecure_channel(node.client_address) as channel:
        watch = kv_pb2_grpc.KeyValueServiceStub(channel).Watch(kv_pb2.KeyValueServiceWatchRequest())
        keys = [next(watch).key for _ in range(3)]
        node.kv.put_many({"c": "3", "d": "4"})
        return keys + [next(watch).key for _ in range(2)]


def stock_watch_gets_whole_service_lists(node):
    with grpc.insecure_channel(node.client_address) as channel, node.register("web", 1):
        request = discovery_pb2.DiscoveryServiceWatchRequest(service="web")
        watch = discovery_pb2_grpc.DiscoveryServiceStub(channel).Watch(request)
        lists = [next(watch)]
        with node.register("web", 2):
            lists.append(next(watch))
        lists.append(next(watch))
    return [sorted(instance.port for instance in one.instances) for one in lists]


def watch_gets_every_write_of_a_burst(node):
    with Client(node.client_address) as client:
        watch = iter(client.kv.watch())
        next(watch)
        for number in range(200):
            node.kv.put("key", str(number))
        return [next(watch).entry.value for _ in range(200)] == list(map(str, range(200)))


def watch_continues_past_the_connection_age(_):
    with testing.cluster(1, max_connection_age=2) as (node,), Client(node.client_address) as client:
        watch, kinds = iter(client.kv.watch()), set()
        next(watch)
        for _ in range(12):
            client.kv.put("key", "value")
            kinds.add(str(next(watch).kind))
            time.sleep(0.5)  # three connection ages in all
    return kinds


def local_instance_vanishes_with_its_node(_):
    with testing.cluster(2) as (first, second), Client(first.client_address) as client, client.register("web", 1):
        wait_until(lambda: second.resolve("web"))
        first.stop()
        stopped_at = time.monotonic()
        wait_until(lambda: not second.resolve("web"))
        return time.monotonic() - stopped_at < 20  # an instance on another machine stays for 30 s


def closed_client_leaves_no_task(node):
    async def main():
        async with AsyncClient(node.client_address) as client, client.register("web", 1):
            await asyncio.sleep(1)  # no public event says that background tasks have started
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)
        return len(asyncio.all_tasks())

    return asyncio.run(main())


def open_client_does_not_delay_the_exit(node):
    before = set(threading.enumerate())
    with Client(node.client_address) as client, client.register("web", 1):
        time.sleep(1)  # no public event says that background threads have started
        return [thread.name for thread in set(threading.enumerate()) - before if not thread.daemon]


def stubborn_handler_is_killed(node):
    script = "trap '' TERM; echo $$; exec sleep 1000"
    options = "--address", node.client_address, "--command-timeout", "1s"
    with subprocess.Popen(
        [*CLI, "members", "handle", *options, "--", "sh", "-c", script], stdout=subprocess.PIPE
    ) as cli:
        os.set_blocking(cli.stdout.fileno(), False)
        while not (line := cli.stdout.readline().strip()).isdigit():
            node.set_tags({"time": str(time.time())})
            time.sleep(0.5)
        wait_until(lambda: not Path(f"/proc/{int(line)}").exists())
        cli.terminate()
    return "killed"


def lone_host_does_not_wait_for_others(_):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        _, port = listener.getsockname()
    with tempfile.TemporaryDirectory() as folder:
        table = storage.storage_from_string(f"gossip+embedded://127.0.0.1:{port}?data_dir={folder}&timeout=1000")
        with contextlib.closing(table):
            return sum(strategies.FixedWindowRateLimiter(table).hit(parse("5/year"), "user") for _ in range(9))


with testing.cluster(1) as (only,):
    print(globals()[sys.argv[1]](only))  # noqa: T201  the result
