"""Communication with other nodes: the peer protocol, its gRPC transport, and seed resolution."""
