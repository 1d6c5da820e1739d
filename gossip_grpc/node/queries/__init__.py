"""Queries inside a node. They read the member list, and never touch the engine's state or the disk.

The asking node (asking.py) sends a query down a tree of the existing links, and the answers return along that tree
(relay.py). That is only the fast path: the asking node calls a member directly if the tree cannot reach it, or if its
answer is large or late. A member may therefore receive a query twice, and runs it once (responders.py).

Deadlines need no synchronized clocks. Neighbours exchange readings of their monotonic clocks, and a sender converts the
deadline to the receiver's clock, so that a delay or a drift can only make it earlier.
"""
