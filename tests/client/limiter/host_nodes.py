"""Runs the nodes of host tables in threads, which saves a second of CPU time for each, and lets tests patch them."""

import threading

from gossip_grpc.client.limiter.host import holder
from gossip_grpc.node.host_node import node
from tests.support.timing import shorten


def run_nodes_in_threads(monkeypatch):
    def run(config, directory, stopping, sweep):
        runner = node.HostNode(config, directory, holder.get_holder(config).table, stopping.is_set, sweep)
        threading.Thread(target=lambda: (stopping.wait(), runner.interrupt()), daemon=True).start()
        runner.run()

    monkeypatch.setattr(holder, "run_node_process", run)
    shorten(monkeypatch, node, "BATCH_INTERVAL", 0.1)
