"""Runs a node inside a Python process.

Each class builds on the one after it:

- `BlockingNode` (blocking.py) runs a `Node` in a background thread, for synchronous code.
- `Node` (node.py) adds the client methods to a `BareNode`, and serves them in-process on the application's event loop.
- `BareNode` (node/bare_node.py) wires the engine, the disk and the listeners together, and starts and stops them. The
  daemon runs one directly, and so imports no client code.
- `RunningNode` (node/server/running_node.py) is the interface that a started `BareNode` gives to its gRPC servicers.

Applications import `Node` and `BlockingNode` from `gossip_grpc`.
"""
