"""Small programs that end, fork or lose their cluster. They use only the public API, so that any release can run them.

Usage: python programs.py NAME CLIENT_ADDRESS PEER_ADDRESS

Each program counts under its own name. test_programs.py compares their output and their counts.
"""

import asyncio
import atexit
import multiprocessing
import os
import sys
import threading
import time

from gossip_grpc import BlockingNode, Client, Config, GossipError, Node

YEAR, HITS, TIMEOUT = 366 * 86_400, 1_500, 60
NAME, ADDRESS, SEED = sys.argv[1:]


def show(*values):
    print(*values, flush=True)  # noqa: T201  the result


def configure():
    return Config(node_id=NAME, peer_listen="127.0.0.1:0", client_listen="127.0.0.1:0", join=(SEED,))


def add_all(node):
    for _ in range(HITS):
        node.counter.add(NAME)


def hit(count=HITS, limit=10**6):
    limiter = Client(ADDRESS).counter.limiter(timeout=TIMEOUT)
    return sum(limiter.hit(NAME, limit, YEAR).allowed for _ in range(count))


async def start_and_add():
    await (node := Node(configure())).start()
    await node.wait_ready()
    for _ in range(HITS):
        await node.counter.add(NAME)
    return node


def node_exits():
    (node := BlockingNode(configure())).start()
    node.wait_ready()
    add_all(node)
    return node


def node_stops():
    node_exits().stop()


def node_counts_in_an_exit_handler():
    atexit.register(lambda: add_all(node))
    node = node_exits()


def node_exits_in_a_forked_worker():
    multiprocessing.get_context("fork").Process(target=node_exits).start()


def event_loop_ends():
    asyncio.run(start_and_add())


def event_loop_is_abandoned():
    asyncio.set_event_loop(loop := asyncio.new_event_loop())
    loop.run_until_complete(start_and_add())


def stopped_node_is_read():
    async def main():
        await (node := await start_and_add()).stop()
        show((await node.status()).sync.status)

    asyncio.run(main())


def limiter_exits():
    hit()


def limiter_outlives_the_main_thread():
    def serve():
        threading.main_thread().join()
        hit(3 * HITS)
        with Client(ADDRESS, timeout=TIMEOUT) as client:
            show("batched" if count_writes(client) - before < 2 * HITS else "unbatched")

    def count_writes(client):
        status = client.status()
        return status.coverage[status.node_id, status.generation]

    with Client(ADDRESS, timeout=TIMEOUT) as client:
        before = count_writes(client)
    threading.Thread(target=serve).start()


def short_forked_jobs_share_a_limit():
    admitted, exit_now = 0, os._exit
    for _ in range(6):
        if not os.fork():
            exit_now(hit(100, 500))
        admitted += os.waitstatus_to_exitcode(os.wait()[1])
    show(admitted)


def long_forked_job_exits():
    if not os.fork():
        os._exit(hit() != HITS)
    os.wait()


def clients_are_partitioned():
    """Its input says when the first node is isolated. It continues until a client without a session has moved."""
    writer, reader = Client(ADDRESS, shuffle=False), Client(ADDRESS, shuffle=False, sessions=False)
    first, total, problems, deadline = reader.status().node_id, writer.counter.add(NAME), set(), None
    show("ready")
    input()
    while deadline is None or time.monotonic() < deadline:
        if deadline is None and reader.status().node_id != first:
            deadline = time.monotonic() + 12  # the writer's checks may lag, and a lost session takes a call's timeout
        try:
            before, total = total, writer.counter.add(NAME)
            problems |= {"went back"} if total <= before else set()
        except GossipError as error:
            problems.add(type(error).__name__)
        time.sleep(0.1)
    show(sorted(problems))


globals()[NAME]()
