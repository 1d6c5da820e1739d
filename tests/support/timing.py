"""Tests keep the shipped intervals on virtual time, where a wait is free, and change them only on real time."""

import asyncio
import sys
import time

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


def lengthen(monkeypatch: pytest.MonkeyPatch, *target) -> None:
    """Keep a timeout of the package from expiring on real time, where a busy machine can exceed it."""
    if not IS_VIRTUAL:
        monkeypatch.setattr(*target, DEADLINE)


async def outlast(monkeypatch: pytest.MonkeyPatch, module, name: str) -> None:
    """Let a period of the package pass. On real time, the period becomes zero instead."""
    if IS_VIRTUAL:
        await asyncio.sleep(getattr(module, name) + 0.001)
    else:
        monkeypatch.setattr(module, name, 0.0)


async def mark_time() -> float:
    """Return a Unix time that is clearly between the earlier writes and the later ones, also in milliseconds."""
    await asyncio.sleep(0.01)
    moment = time.time()
    await asyncio.sleep(0.01)
    return moment
