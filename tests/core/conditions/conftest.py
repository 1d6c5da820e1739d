import pytest


@pytest.fixture
def without_locks(monkeypatch):
    """Lost voters can be forgotten at once. test_locks.py has the wait."""
    monkeypatch.setattr("gossip_grpc.core.conditions.lost_voters.MAX_LOCK_TTL", 0)
