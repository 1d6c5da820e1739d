"""The gRPC listeners, and the handlers that pass their calls to the method table."""
