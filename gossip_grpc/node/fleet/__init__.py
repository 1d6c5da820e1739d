"""Keeps many clients at healthy nodes: heartbeats, rebalancing, and sending clients away from a partitioned node."""
