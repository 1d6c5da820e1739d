"""Runs real nodes, their storage and the Python clients on a virtual clock, with the network in memory.

One thread runs at a time, and the clock jumps when all threads wait. A seed decides the turns of the threads, the delay
of each message and all random numbers, so that one seed gives one trace. The package does not know about any of this.

- `scheduler.py` has the clock and the turns, and `runtime.py` puts threads, locks and event loops on them.
- `network.py` has the addresses, delays and faults. `sockets.py` builds sockets on that, and `rpc/` builds gRPC.
- `plugin.py` prepares all of this for each test, and `workload/` is a generated test with faults.

A thread keeps its turn until it waits, so races between two statements do not occur here. Nor do TLS, other
processes, or the bugs of grpcio. `make test-all` therefore runs the same tests on real gRPC too.
"""
