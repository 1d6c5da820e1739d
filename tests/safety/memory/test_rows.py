"""No method and no route can be left out of the tables."""

from gossip_grpc.node.web.consul import routes
from tests.safety.cases import METHODS
from tests.safety.memory.rows import ROWS, UNREPEATABLE, list_missing_routes


def test_each_method_and_each_route_has_a_row():
    assert METHODS.keys() - ROWS.keys() == UNREPEATABLE.keys()
    assert list_missing_routes() == [], "add them to WRITES in rows.py"
    for row in ROWS.values():
        assert row.build("name", False) is not None
        assert not row.needs or row.needs in ROWS


def test_a_new_route_is_missed(monkeypatch):
    monkeypatch.setitem(routes.ROUTES, "new", routes.ROUTES["txn"])
    assert list_missing_routes() == ["PUT /v1/new"]
