import pytest

from tests.node.server.http2.conftest import engine  # noqa: F401
from tests.safety.transports import TRANSPORTS


@pytest.fixture(params=TRANSPORTS)
def transport(request, engine):  # noqa: F811
    """Runs a test for each transport on each engine."""
    return TRANSPORTS[request.param]
