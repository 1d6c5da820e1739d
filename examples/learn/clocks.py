"""Versions with Lamport clocks: three nodes write a document in turn, and their wall clocks differ.

python examples/learn/clocks.py     draws clocks.svg
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from gossip_grpc.lab.epidemics.plots import Panel, Series, draw
from gossip_grpc.testing import cluster

WRONG_BY = (0, 7, -4)
"""The error of each node's wall clock, in seconds."""

VERSIONS = range(1, 13)
wall, lamport = [], []

with cluster(3, clock="logical") as nodes, ThreadPoolExecutor() as pool:
    for version in VERSIONS:
        turn = version % 3
        written = nodes[turn].kv.put("document", f"version {version}")
        wall.append(version + WRONG_BY[turn])  # one version a second
        lamport.append(nodes[turn].kv.get("document").clock)
        for node in nodes:
            node.reach(written)  # so the next writer has seen this version

    # Now all nodes write concurrently. None has seen the others' versions, yet all choose the same winner.
    for written in list(pool.map(lambda node: node.kv.put("document", f"by {node.config.node_id}"), nodes)):
        for node in nodes:
            node.reach(written)
    chosen = {node.kv.get("document").value for node in nodes}

lost = sum(clock < max(wall[:number], default=clock) for number, clock in enumerate(wall))
print(f"by wall clocks {lost} of {len(wall)} versions would be lost, by Lamport clocks none")
print("written at the same time, and chosen by all:", *chosen)
panels = [
    Panel("version", "clock of its write", [Series("wall clocks", VERSIONS, wall, colour=1)]),
    Panel("version", "clock of its write", [Series("Lamport clocks", VERSIONS, lamport)]),
]
draw(Path("clocks.svg"), "A newer version must have a greater clock", panels)
