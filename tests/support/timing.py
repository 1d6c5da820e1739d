"""Tests keep the shipped intervals on virtual time, where a wait is free, and shorten them only on real time."""

import sys

import pytest

from gossip_grpc.client.transport.connections import DEFAULT_TIMEOUT
from tests.support.processes import DEADLINE

IS_VIRTUAL = "tests.virtual.plugin" in sys.modules

CALL_TIMEOUT = DEFAULT_TIMEOUT if IS_VIRTUAL else DEADLINE
"""The timeout of a call that must succeed. On real time, a busy machine can exceed the default."""


def shorten(monkeypatch: pytest.MonkeyPatch, *target_and_seconds) -> None:
    """Replace an interval of the package on real time. The arguments are those of `monkeypatch.setattr`."""
    if not IS_VIRTUAL:
        monkeypatch.setattr(*target_and_seconds)
