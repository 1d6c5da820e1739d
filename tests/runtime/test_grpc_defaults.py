"""gRPC starts with a workaround in the versions whose blocking channels never reconnect."""

import os

import grpc
import pytest

from gossip_grpc.runtime import fork_safety


@pytest.mark.parametrize(
    ("version", "given", "expected"),
    [
        *((version, None, "-event_engine_client") for version in ("1.68.1", "1.70.0", "1.71.0", "1.72.1", "1.73.0")),
        *((version, None, None) for version in ("1.67.1", "1.71.2", "1.73.1", "1.86.1")),
        ("1.71.0", "own", "own"),
    ],
)
def test_only_affected_versions_get_the_workaround_and_no_subprocess_inherits_it(monkeypatch, version, given, expected):
    seen = {}
    monkeypatch.delenv("GRPC_EXPERIMENTS", raising=False)
    if given:
        monkeypatch.setenv("GRPC_EXPERIMENTS", given)
    monkeypatch.setattr(grpc, "__version__", version)
    monkeypatch.setattr(fork_safety._forks, "anchor", None)  # noqa: SLF001  gRPC starts only once per process
    monkeypatch.setattr(fork_safety.tls, "connect", lambda *_: seen.update(os.environ))
    fork_safety.use_system_resolver()
    assert seen.get("GRPC_EXPERIMENTS") == expected
    assert ("GRPC_CLIENT_CHANNEL_BACKUP_POLL_INTERVAL_MS" in seen) == (version != "1.86.1")
    assert os.environ.get("GRPC_EXPERIMENTS") == given
