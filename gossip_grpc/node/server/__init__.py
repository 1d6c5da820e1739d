"""Serves the gRPC calls of clients and peers."""
