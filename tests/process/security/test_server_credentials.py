"""How a grpcio listener gets its new certificate. The crash that a pause avoids takes thousands of reloads to show."""

from types import SimpleNamespace

import grpc
import pytest

from gossip_grpc.process.security import Credentials, tls


@pytest.mark.parametrize(("idle", "pause"), [(0.0, tls.RELOAD_PAUSE), (60.0, 0.0)])
def test_a_new_certificate_waits_only_for_a_connection_that_has_just_arrived(monkeypatch, idle, pause):
    now, pauses = 0.0, []
    monkeypatch.setattr(tls, "time", SimpleNamespace(monotonic=lambda: now, sleep=pauses.append))
    monkeypatch.setattr(grpc, "dynamic_ssl_server_credentials", lambda _, fetch, **__: fetch)
    watched = SimpleNamespace(current=Credentials(b"old", b"key", b"ca", "", None))
    fetch = tls.server_credentials(watched)
    assert fetch() is None
    now, watched.current = idle, Credentials(b"new", b"key", b"ca", "", None)
    assert fetch() is not None
    assert fetch() is None
    assert sum(pauses) == pause
