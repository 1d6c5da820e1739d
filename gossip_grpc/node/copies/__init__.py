"""Runs the state machines of core/copies/: carries their queries, waits for the disk, and saves their evidence.

The nodes ask each other with built-in queries, because those reach members at any site, even behind NAT.
"""
