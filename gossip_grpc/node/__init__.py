"""The node: everything that runs the core on real sockets and disks, and serves it to clients."""
