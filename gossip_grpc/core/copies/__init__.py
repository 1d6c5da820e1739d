"""Confirmed copies: waits for them, the handover before a node leaves, and the count of writes that have none.

These state machines work on top of an engine, and do no IO. A driver carries their queries to other members:
node/copies/ in a node, and lab/sim/copies/ in the simulator.
"""
