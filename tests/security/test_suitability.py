"""A start loads the certificates that a reload would reject, and logs their flaws."""

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from structlog.testing import capture_logs

from gossip_grpc.server.access.certificates import Certificates
from tests.security.test_renewal import CA_KEY, NODE_KEY, issue
from tests.security.test_security import write
from tests.support.nodes import config


@pytest.mark.parametrize(
    ("key", "first_day_of_ca", "flaw"),
    [(NODE_KEY, -1, ""), (Ed25519PrivateKey.generate(), -1, "type of key"), (NODE_KEY, -100, "outside its validity")],
)
def test_a_start_warns_of_a_flaw_for_each_listener(tmp_path, key, first_day_of_ca, flaw):
    ca = write(tmp_path / "ca.pem", issue(CA_KEY, first_day=first_day_of_ca))
    own = write(tmp_path / "node.pem", issue(key))
    files = {f"{listener}_tls_{part}": own for listener in ("peer", "client") for part in ("cert", "key")}
    with capture_logs() as logs:
        Certificates(config(**files, peer_tls_ca=ca, client_tls_ca=ca, peer_tls_name="nodes"))
    assert [flaw in line["error"] for line in logs] == ([True, True] if flaw else [])
