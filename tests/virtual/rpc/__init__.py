"""gRPC in memory, with the interface and the error texts of grpcio.

It has connections with backoff and keepalives, ordered messages, deadlines, cancellation, size limits and a fixed
flow-control window. `test_rpc.py` runs on both this and grpcio, and so keeps the two alike.
"""

import sys

import grpc.aio

from tests.virtual.rpc.channels import AsyncChannel, BlockingChannel
from tests.virtual.rpc.servers import AsyncServer, BlockingServer
from tests.virtual.scheduler import scheduler


def _reject_tls(*_, **__):
    scheduler.reject("gRPC over TLS")


def install():
    grpc.insecure_channel, grpc.secure_channel, grpc.server = BlockingChannel, _reject_tls, BlockingServer
    for name, factory in {
        "insecure_channel": AsyncChannel,
        "secure_channel": _reject_tls,
        "server": AsyncServer,
    }.items():
        # The package takes these from the modules that define them.
        setattr(sys.modules[getattr(grpc.aio, name).__module__], name, factory)
        setattr(grpc.aio, name, factory)
