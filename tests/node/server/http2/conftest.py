import pytest

from tests.support.engines import ENGINES, use_engine


@pytest.fixture(params=ENGINES)
def engine(request, monkeypatch):
    """Runs a test on both engines, so that grpcio confirms what it expects. Request it before `node`."""
    use_engine(monkeypatch, request.param)
    return request.param


@pytest.fixture
def nghttp2(monkeypatch):
    use_engine(monkeypatch, "nghttp2")
