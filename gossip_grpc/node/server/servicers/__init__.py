"""The implementations of the gRPC services."""
