"""The modules of gRPC's health service."""

from grpc_health.v1 import health_pb2, health_pb2_grpc

__all__ = ["health_pb2", "health_pb2_grpc"]
