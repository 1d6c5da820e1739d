"""Selects the engine of the client port for all nodes of a test, or of a run: `pytest --client-engine nghttp2`."""

import zlib

import pytest

from gossip_grpc.node.embedding.node import Node

ENGINES = ("grpcio", "nghttp2")

SELECT_FOR_EMBEDDED = Node._select_client_engine  # noqa: SLF001
"""The shipped rule, for its own test."""


def choose_engine(test: str) -> str:
    """Give each engine about half of the tests. A test gets the same one when it runs alone."""
    return ENGINES[zlib.crc32(test.encode()) % len(ENGINES)]


def use_engine(patch: pytest.MonkeyPatch, engine: str) -> None:
    """Most tests use an embedded node in place of a daemon, so this overrides the rule that those keep grpcio."""
    patch.setattr(Node, "_select_client_engine", lambda _: engine)
    patch.setenv("GOSSIP_CLIENT_ENGINE", engine)
